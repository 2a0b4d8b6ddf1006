//! The history that the checker verifies: each client operation with its times and its result.

use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Nanoseconds since the start of the history.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Time(pub u64);

/// Identifies one mount and the workloads that use it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ClientId(pub u8);

/// A value that is written only once in a history and identifies its writer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Token(pub u64);

/// A group of names whose operations are checked together.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Namespace {
    /// Regular files, spread over two directories.
    Files,
    /// Directories that each contain one file.
    Trees,
}

/// A directory entry that the workloads operate on.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Name {
    /// The namespace of the entry.
    pub space: Namespace,
    /// The index of the entry within its namespace.
    pub index: u8,
}

/// A range of a file that is always overwritten as a whole.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Cell(pub u16);

/// A kind of lock. Each kind is taken on its own file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Lock {
    /// A `flock` lock.
    Flock,
    /// An `fcntl` record lock.
    Fcntl,
}

/// A locked file, and the other files that its lock protects.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Guard(pub u8);

/// One acquisition of a guard's lock by a separate process, until it closes its descriptors.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Hold(pub Guard, pub Token);

/// The way in which a lock holder writes a record.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Access {
    /// Appends to the locked file.
    Locked,
    /// Appends to the guard's second file, which it opened before it took the lock.
    SecondOpen,
    /// Opens the second file and appends to it.
    SecondByPath,
    /// Overwrites and syncs a file that only this client uses, so the write can be buffered.
    Private,
}

/// The writes through one descriptor up to its next fsync or close.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Batch(pub Token);

/// An operation issued by a workload.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Op {
    /// Creates a name exclusively: a file with `O_EXCL`, or a directory by renaming a complete one
    /// into place.
    Create(Name, Token),
    /// Writes the content of a newly created file.
    Fill(Token),
    /// Renames a complete file over the name.
    Replace(Name, Token),
    /// Removes the file or directory.
    Remove(Name),
    /// Renames an entry. A file replaces an existing target; a directory does not.
    Rename(Name, Name),
    /// Opens the name and reads its content.
    Lookup(Name),
    /// Lists all names of a namespace.
    List(Namespace),
    /// Overwrites a cell.
    Write(Cell, Token),
    /// Opens the cell file and reads one cell.
    Read(Cell),
    /// Appends one record to the journal.
    Append(Token),
    /// Opens the journal and reads all of it.
    ReadJournal,
    /// Runs a critical section: takes the lock, reads the value, writes a new one and unlocks.
    CriticalSection(Lock, Token),
    /// Runs a transaction that inserts a row and increments the row counter.
    Insert(Token),
    /// Reads the whole database.
    ReadRows,
    /// Reads the journal's new records through a descriptor that stays open.
    FollowJournal,
    /// Overwrites a cell through a descriptor that stays open. The mount may buffer the write.
    BufferedWrite(Batch, Cell, Token),
    /// Ends a batch with fsync or close.
    Flush(Batch),
    /// Takes a lock, and counts the records in the locked file.
    Acquire(Hold),
    /// Writes a record, and relies on the lock to do so.
    Guarded(Hold, Access, Token),
    /// Reads all records of a guard's locked file.
    ReadLocked(Guard),
    /// Reads all records of a guard's second file.
    ReadSecond(Guard),
    /// Any other operation. The checker only requires that it does not fail.
    Other(&'static str),
}

/// The result of an operation that completed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum OpResult {
    /// The operation succeeded.
    Done,
    /// The name already exists.
    Exists,
    /// The name does not exist.
    NotFound,
    /// The file is empty.
    Empty,
    /// The content that was read.
    Token(Token),
    /// The names that were listed.
    Names(Vec<Name>),
    /// A prefix of the journal, summarized by its length and [`checksum_of`].
    Prefix {
        /// Number of records read.
        records: usize,
        /// Checksum of the records read.
        sum: u64,
    },
    /// All records of a file.
    Records(Vec<Token>),
    /// A critical section ran at least until its write was acknowledged.
    Section(LockHold),
    /// The counter value that the transaction produced, or the number of records in a locked file.
    Number(u64),
    /// All rows, and the value of the row counter.
    Rows(Vec<Token>, u64),
    /// Data that no workload wrote, with a description.
    Torn(String),
}

/// The record of one critical section.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LockHold {
    /// When the lock call returned.
    pub since: Time,
    /// When the write under the lock was acknowledged. The lock was held until then.
    pub until: Time,
    /// The value read under the lock.
    pub read: Token,
}

/// How an operation ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The operation has not returned.
    Pending,
    /// The operation returned this result.
    Completed(OpResult),
    /// The operation failed with this error, and may or may not have taken effect.
    Failed(String),
}

/// One recorded operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    /// The client that issued the operation.
    pub client: ClientId,
    /// Time just before the call.
    pub start: Time,
    /// Time just after the return, or `None` while pending.
    pub end: Option<Time>,
    /// The operation and its arguments.
    pub op: Op,
    /// The result or error.
    pub outcome: Outcome,
}

/// The operations of one round, ordered by start time.
#[derive(Debug)]
pub struct History {
    began: Instant,
    entries: Mutex<Vec<Entry>>,
}

/// Handle of an operation that has been started.
#[derive(Clone, Copy, Debug)]
pub struct EntryId(usize);

impl Default for History {
    fn default() -> Self {
        History {
            began: Instant::now(),
            entries: Mutex::default(),
        }
    }
}

impl History {
    /// Returns the time elapsed since the start of the history.
    pub fn now(&self) -> Time {
        Time(u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX))
    }

    /// Records the start of an operation. Call this before its first system call.
    pub fn begin(&self, client: ClientId, op: Op) -> EntryId {
        let mut entries = self.lock();
        entries.push(Entry {
            client,
            start: self.now(),
            end: None,
            op,
            outcome: Outcome::Pending,
        });
        EntryId(entries.len() - 1)
    }

    /// Records the end time and outcome of operation `id`. Call this after its last system call.
    pub fn end(&self, id: EntryId, outcome: Outcome) {
        let now = self.now();
        let mut entries = self.lock();
        entries[id.0].end = Some(now);
        entries[id.0].outcome = outcome;
    }

    /// Returns a copy of all operations recorded so far.
    pub fn entries(&self) -> Vec<Entry> {
        self.lock().clone()
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Entry>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Entry {
    /// Returns the latest time at which the operation can have taken effect: its end time, or
    /// [`Time::NEVER`] if it is pending or failed.
    pub fn effect_until(&self) -> Time {
        match self.outcome {
            Outcome::Completed(_) => self.end.unwrap_or(Time::NEVER),
            Outcome::Pending | Outcome::Failed(_) => Time::NEVER,
        }
    }

    /// Returns the operation's result, or `None` if it is pending or failed.
    pub fn result(&self) -> Option<&OpResult> {
        match &self.outcome {
            Outcome::Completed(answer) => Some(answer),
            Outcome::Pending | Outcome::Failed(_) => None,
        }
    }
}

impl Time {
    /// A time later than all others.
    pub const NEVER: Time = Time(u64::MAX);

    /// Returns this time minus `by`, saturating at zero.
    pub fn before(self, by: Duration) -> Time {
        Time(self.0.saturating_sub(nanos(by)))
    }

    /// Returns this time plus `by`, saturating at [`Time::NEVER`].
    pub fn after(self, by: Duration) -> Time {
        Time(self.0.saturating_add(nanos(by)))
    }

    /// Returns the duration from `earlier` to this time, or zero if `earlier` is later.
    pub fn since(self, earlier: Time) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// Returns an order-sensitive checksum of `records`.
pub fn checksum_of(records: &[Token]) -> u64 {
    records
        .iter()
        .fold(0, |sum, record| extend_checksum(sum, *record))
}

/// Returns the checksum `sum` extended by one more record.
pub fn extend_checksum(sum: u64, record: Token) -> u64 {
    let bytes = [sum.to_le_bytes(), record.0.to_le_bytes()].concat();
    xxhash_rust::xxh3::xxh3_64(&bytes)
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Time::NEVER => f.write_str("never"),
            Time(nanos) => write!(
                f,
                "{}.{:06}",
                nanos / 1_000_000_000,
                nanos / 1000 % 1_000_000
            ),
        }
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let end = self.end.unwrap_or(Time::NEVER);
        write!(
            f,
            "{}–{end} client {} {:?}",
            self.start, self.client.0, self.op
        )?;
        match &self.outcome {
            Outcome::Pending => f.write_str(": pending"),
            Outcome::Completed(OpResult::Records(records)) => {
                write!(f, ": {} records", records.len())
            }
            Outcome::Completed(OpResult::Rows(rows, counted)) => {
                write!(f, ": {} rows, {counted} counted", rows.len())
            }
            Outcome::Completed(answer) => write!(f, ": {answer:?}"),
            Outcome::Failed(error) => write!(f, ": failed ({error})"),
        }
    }
}
