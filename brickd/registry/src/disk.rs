//! The registry database, `registry.redb`, and its single writer thread.
//!
//! The database is read once at startup and only written afterwards. Writes are applied in
//! submission order, batched into transactions, and fsynced before they are acknowledged. Raft's
//! threads therefore never wait for the disk.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

use mortar_sys::Mutex;
use redb::backends::InMemoryBackend;
use redb::{
    Database, DatabaseError, ReadableDatabase, ReadableTable, StorageBackend, StorageError,
    TableDefinition, TableError,
};
use tokio::sync::oneshot;

use super::generations::NewerGeneration;
use super::preallocated_file::PreallocatedFile;
use super::rollback_detection::Position;
use super::types::{Entry, IoFlushed, LogId, PoolMeta, SnapshotMeta, Vote};

const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");

/// Capacity of the write queue; submitters block when it is full.
const QUEUE_MAX: usize = 1024;
/// Maximum number of writes per transaction.
const BATCH_MAX: usize = 512;
/// How long a lazy write may stay in memory, in milliseconds.
const LAZY_MS: u64 = 50;
/// Size of redb's page cache. Small, because the file is only read at startup.
const CACHE_BYTES: usize = 1 << 20;

/// One database mutation within a write.
pub enum Put {
    /// Stores a log entry at an index.
    Entry(u64, Vec<u8>),
    /// Deletes the log entries at and after this index.
    DropFrom(u64),
    /// Deletes the log entries up to and including this index.
    DropUpTo(u64),
    /// Sets a metadata value.
    Meta(Key, Vec<u8>),
    /// Deletes the whole log and all metadata.
    Clear,
}

/// Keys of the metadata table.
#[derive(Clone, Copy)]
pub enum Key {
    Pool,
    Vote,
    Committed,
    Purged,
    SnapshotMeta,
    Snapshot,
    Seen,
    Levels,
    LeftBehind,
}

impl Key {
    fn name(self) -> &'static str {
        match self {
            Key::Pool => "pool",
            Key::Vote => "vote",
            Key::Committed => "committed",
            Key::Purged => "purged",
            Key::SnapshotMeta => "snapshot_meta",
            Key::Snapshot => "snapshot",
            Key::Seen => "seen",
            Key::Levels => "levels",
            Key::LeftBehind => "left_behind",
        }
    }
}

/// How the completion of a write is reported.
pub enum Completion {
    /// Not reported. The write is flushed with the next one, or after a short delay.
    Lazy,
    /// Through Raft's flush callback for log entries.
    Flushed(IoFlushed),
    /// Through a channel to a waiting caller.
    Done(oneshot::Sender<io::Result<()>>),
}

impl Completion {
    fn complete(self, result: &io::Result<()>) {
        let result = || match result {
            Ok(()) => Ok(()),
            Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
        };
        match self {
            Completion::Lazy => {}
            Completion::Flushed(flushed) => flushed.io_completed(result()),
            // The caller may have been cancelled.
            Completion::Done(done) => drop(done.send(result())),
        }
    }
}

struct Write {
    instance: u64,
    puts: Vec<Put>,
    then: Completion,
}

/// The database contents loaded at startup.
#[derive(Default)]
pub struct Stored {
    pub pool: Option<PoolMeta>,
    pub vote: Option<Vote>,
    pub committed: Option<LogId>,
    pub purged: Option<LogId>,
    pub entries: BTreeMap<u64, Entry>,
    pub snapshot: Option<(SnapshotMeta, Vec<u8>)>,
    pub seen: BTreeMap<u64, Position>,
    pub levels: BTreeMap<u64, u32>,
    pub left_behind: Option<NewerGeneration>,
}

/// Handle to the writer thread.
///
/// A stopped Raft instance may still have writes in flight when its successor starts on the wiped
/// database. Each handle therefore carries an instance number, and writes from an earlier instance
/// are rejected.
#[derive(Clone)]
pub struct Disk {
    shared: Arc<Shared>,
    instance: u64,
}

struct Shared {
    queue: Mutex<Option<SyncSender<Write>>>,
    thread: Mutex<Option<JoinHandle<()>>>,
    instance: Arc<AtomicU64>,
}

impl Disk {
    /// Opens or creates the database, starts the writer thread, and returns its handle with the
    /// loaded contents.
    pub fn open(path: &Path) -> Result<(Self, Stored), String> {
        let file = mortar_common::private::file().read(true).open(path);
        let file = PreallocatedFile::new(file.map_err(|error| error.to_string())?);
        let database = open_database(file.map_err(|error| error.to_string())?)?;
        let stored = read(&database)?;
        let (queue, writes) = sync_channel(QUEUE_MAX);
        let instance = Arc::new(AtomicU64::new(1));
        let current = Arc::clone(&instance);
        let thread = mortar_sys::spawn("registry-disk", move || {
            run_writer(database, writes, &current)
        })
        .map_err(|error| error.to_string())?;
        let shared = Shared {
            queue: Mutex::new(Some(queue)),
            thread: Mutex::new(Some(thread)),
            instance,
        };
        Ok((
            Disk {
                shared: Arc::new(shared),
                instance: 1,
            },
            stored,
        ))
    }

    /// Queues the database writes `puts` for the writer thread, blocking while the queue is full.
    /// The completion `then` is notified once they are durable or have failed. With
    /// `Completion::Lazy`, no one is notified and the commit may be delayed.
    pub fn write(&self, puts: Vec<Put>, then: Completion) {
        let queue = self.shared.queue.lock().clone();
        let write = Write {
            instance: self.instance,
            puts,
            then,
        };
        let left = match queue {
            Some(queue) => queue.send(write).err().map(|refused| refused.0),
            None => Some(write),
        };
        if let Some(write) = left {
            write
                .then
                .complete(&Err(io::Error::other("the registry database is closed")));
        }
    }

    /// Writes `puts` and waits until they are durable.
    pub async fn write_durable(&self, puts: Vec<Put>) -> io::Result<()> {
        let (done, completion) = oneshot::channel();
        self.write(puts, Completion::Done(done));
        completion
            .await
            .unwrap_or_else(|_| Err(io::Error::other("the registry database is closed")))
    }

    /// Wipes the database, stores the pool metadata `pool` if given, and returns a handle for the
    /// next Raft node. Writes through earlier handles fail from then on.
    pub async fn reset(&self, pool: Option<&PoolMeta>) -> io::Result<Self> {
        let instance = self.shared.instance.fetch_add(1, Ordering::SeqCst) + 1;
        let disk = Disk {
            shared: Arc::clone(&self.shared),
            instance,
        };
        let mut puts = vec![Put::Clear];
        if let Some(pool) = pool {
            puts.push(Put::Meta(Key::Pool, to_json(pool)?));
        }
        disk.write_durable(puts).await?;
        Ok(disk)
    }

    /// Flushes the queued writes, closes the database and joins the writer thread.
    pub fn close(&self) {
        self.shared.queue.lock().take();
        if let Some(thread) = self.shared.thread.lock().take() {
            // A panic in the thread has already been reported.
            drop(thread.join());
        }
    }
}

/// Returns the contents of the database at `path`, and leaves the file as it is. redb writes when it
/// opens a database, so it gets a copy in memory. A missing file has no contents.
pub fn read_only(path: &Path) -> Result<Stored, String> {
    let copy = InMemoryBackend::new();
    let copied = std::fs::read(path).and_then(|bytes| {
        copy.set_len(bytes.len() as u64)?;
        copy.write(0, &bytes)
    });
    match copied {
        Ok(()) => read(&open_database(copy)?),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Stored::default()),
        Err(error) => Err(error.to_string()),
    }
}

fn open_database(backend: impl StorageBackend) -> Result<Database, String> {
    Database::builder()
        .set_cache_size(CACHE_BYTES)
        // Otherwise redb verifies its checksums only after a crash.
        .set_check_integrity_on_open(true)
        .create_with_backend(backend)
        .map_err(describe_open_error)
}

fn describe_open_error(error: DatabaseError) -> String {
    let is_damaged = match &error {
        DatabaseError::Storage(StorageError::Corrupted(_)) => true,
        DatabaseError::Storage(StorageError::Io(error)) => {
            error.kind() == io::ErrorKind::InvalidData
        }
        _ => false,
    };
    match is_damaged {
        true => format!(
            "{error}. Move this host's data directory away, start brickd, and run 'mortar peer \
             probe' for it on another peer; its bricks keep their data"
        ),
        false => error.to_string(),
    }
}

/// Serializes `value` as JSON, the registry's encoding for stored data and Raft messages.
pub fn to_json<T: serde::Serialize>(value: &T) -> io::Result<Vec<u8>> {
    serde_json::to_vec(value).map_err(io::Error::other)
}

/// Deserializes a value written by [`to_json`].
pub fn from_json<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    serde_json::from_slice(bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

fn read(database: &Database) -> Result<Stored, String> {
    let describe = |error: &dyn std::fmt::Display| error.to_string();
    let transaction = database.begin_read().map_err(|error| describe(&error))?;
    let mut stored = Stored::default();
    let meta = match transaction.open_table(META) {
        Ok(meta) => meta,
        Err(TableError::TableDoesNotExist(_)) => return Ok(stored),
        Err(error) => return Err(describe(&error)),
    };
    fn get<T: serde::de::DeserializeOwned>(
        meta: &impl ReadableTable<&'static str, &'static [u8]>,
        key: Key,
    ) -> Result<Option<T>, String> {
        let value = meta.get(key.name()).map_err(|error| error.to_string())?;
        value
            .map(|bytes| from_json(bytes.value()))
            .transpose()
            .map_err(|error| {
                format!(
                    "metadata key '{}' in the registry database is corrupt: {error}",
                    key.name()
                )
            })
    }
    stored.pool = get(&meta, Key::Pool)?;
    stored.vote = get(&meta, Key::Vote)?;
    stored.committed = get(&meta, Key::Committed)?;
    stored.purged = get(&meta, Key::Purged)?;
    stored.seen = get(&meta, Key::Seen)?.unwrap_or_default();
    stored.levels = get(&meta, Key::Levels)?.unwrap_or_default();
    stored.left_behind = get(&meta, Key::LeftBehind)?.flatten();
    if let Some(of) = get(&meta, Key::SnapshotMeta)? {
        let bytes = meta
            .get(Key::Snapshot.name())
            .map_err(|error| describe(&error))?;
        let bytes = bytes
            .ok_or("the registry database has Raft snapshot metadata but no snapshot data")?
            .value()
            .to_vec();
        stored.snapshot = Some((of, bytes));
    }
    let log = match transaction.open_table(LOG) {
        Ok(log) => log,
        Err(TableError::TableDoesNotExist(_)) => return Ok(stored),
        Err(error) => return Err(describe(&error)),
    };
    for row in log.iter().map_err(|error| describe(&error))? {
        let (index, bytes) = row.map_err(|error| describe(&error))?;
        let entry = from_json(bytes.value())
            .map_err(|error| format!("Raft log entry {} is corrupt: {error}", index.value()))?;
        stored.entries.insert(index.value(), entry);
    }
    Ok(stored)
}

/// Runs the registry database's writer thread: commits queued writes in batches and reports the
/// results, until the queue closes. After one failed commit, all later writes fail. `instance`
/// counts database resets, so that late writes from a Raft node that predates a reset are rejected.
fn run_writer(database: Database, writes: Receiver<Write>, instance: &AtomicU64) {
    // After a failed write the file lags behind Raft's state, so all later writes must fail too.
    let mut failed: Option<io::Error> = None;
    let mut lazy: Vec<Write> = Vec::new();
    loop {
        let first = if lazy.is_empty() {
            writes.recv().map_err(|_| RecvTimeoutError::Disconnected)
        } else {
            writes.recv_timeout(Duration::from_millis(LAZY_MS))
        };
        let open = !matches!(first, Err(RecvTimeoutError::Disconnected));
        let waited_out = first.is_err();
        lazy.extend(first.ok());
        while lazy.len() < BATCH_MAX
            && let Ok(write) = writes.try_recv()
        {
            lazy.push(write);
        }
        let urgent = lazy
            .iter()
            .any(|write| !matches!(write.then, Completion::Lazy));
        if urgent || waited_out || lazy.len() >= BATCH_MAX {
            let batch = std::mem::take(&mut lazy);
            let current = instance.load(Ordering::SeqCst);
            let (batch, stale): (Vec<_>, Vec<_>) = batch
                .into_iter()
                .partition(|write| write.instance == current);
            for write in stale {
                write.then.complete(&Err(io::Error::other(
                    "write rejected: the registry database was reset since this Raft node \
                         started",
                )));
            }
            let result = match &failed {
                None => commit(&database, &batch),
                Some(error) => Err(io::Error::new(error.kind(), error.to_string())),
            };
            if let (None, Err(error)) = (&failed, &result) {
                tracing::error!("cannot write the registry database: {error}");
                failed = Some(io::Error::new(error.kind(), error.to_string()));
            }
            for write in batch {
                write.then.complete(&result);
            }
        }
        if !open {
            return;
        }
    }
}

fn commit(database: &Database, batch: &[Write]) -> io::Result<()> {
    if batch.is_empty() {
        return Ok(());
    }
    // With redb's default durability, the file is fsynced before commit returns.
    let transaction = database.begin_write().map_err(io::Error::other)?;
    {
        let mut log = transaction.open_table(LOG).map_err(io::Error::other)?;
        let mut meta = transaction.open_table(META).map_err(io::Error::other)?;
        for put in batch.iter().flat_map(|write| &write.puts) {
            match put {
                Put::Entry(index, bytes) => {
                    log.insert(index, bytes.as_slice())
                        .map_err(io::Error::other)?;
                }
                Put::DropFrom(from) => {
                    log.retain_in(*from.., |_, _| false)
                        .map_err(io::Error::other)?;
                }
                Put::DropUpTo(to) => {
                    log.retain_in(..=*to, |_, _| false)
                        .map_err(io::Error::other)?;
                }
                Put::Meta(key, bytes) => {
                    meta.insert(key.name(), bytes.as_slice())
                        .map_err(io::Error::other)?;
                }
                Put::Clear => {
                    log.retain(|_, _| false).map_err(io::Error::other)?;
                    meta.retain(|_, _| false).map_err(io::Error::other)?;
                }
            }
        }
    }
    transaction.commit().map_err(io::Error::other)
}
