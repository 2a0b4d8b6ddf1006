//! The queue of one change log. A change merges only into the last entry, or a crash would leave no prefix.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use mortar_client::records::{Kept, Record};
use mortar_client::session::open_state::OpenState;
use mortar_common::Gfid;
use mortar_common::placement::SetIndex;
use mortar_proto::UPDATE_BYTES_MAX;
use mortar_proto::data::op::Op;
use mortar_proto::data::{self, Link, Logged, Presence, SetAttr, SetTime, Time};
use mortar_proto::delegation::BATCH_ENTRIES_MAX;
use mortar_proto::mount::{Backlog, Resumable};

use super::objects_of;
use super::prediction::Prediction;
use crate::fs::locking::buffer_writers::Writers;
use crate::fs::losses::LostChanges;
use crate::fs::restart::unsent::{InheritedChange, SentBatch, StoredChange, Stream};

/// Callers block while the log has more than this.
const ENTRIES_MAX: usize = 2 * BATCH_ENTRIES_MAX;
const BYTES_MAX: usize = 4 << 20;
/// The age at which a batch is sent although it is not full.
const BATCH_AGE_MS: u64 = 10;
/// Nothing is logged while a batch has been due for this long.
const OVERDUE_MS: u64 = 100;
/// Timestamps increase strictly, unless the primary's clock steps back by more than this.
const STEP_BACK_NS: i128 = 2_000_000_000;

#[derive(Debug)]
struct Entry {
    op: Op,
    logged: Logged,
    /// The second name of a new file. It is sent as an operation of its own, unless the removal of
    /// the first name makes it a rename.
    link: Option<Box<(Link, Logged)>>,
    data: Vec<u8>,
    since_ms: u64,
    open: Option<Handle>,
    /// The records of the changes that it stands for.
    stored: Vec<StoredChange>,
    /// Who has made the first of them.
    user: u32,
}

/// Keeps the release of a new file from overtaking its create.
#[derive(Debug)]
struct Handle(Arc<OpenState>, Option<Gfid>);

impl Drop for Handle {
    fn drop(&mut self) {
        self.1.inspect(|it| self.0.close(*it));
    }
}

/// The content of one request.
#[derive(Default)]
pub struct Batch {
    pub ops: Vec<data::Op>,
    pub logged: Vec<Logged>,
    pub data: Vec<Vec<u8>>,
    pub since_ms: u64,
    pub writers: Writers,
    pub stored: Vec<StoredChange>,
    /// Set if a previous client process has sent these entries. Its request replaces the operations.
    pub sent: Option<SentBatch>,
}

/// Entries are numbered from 1.
#[derive(Debug, Default)]
pub struct Entries {
    queue: VecDeque<Entry>,
    /// The number of the last entry that has left the queue, and when.
    retired: u64,
    retired_ms: u64,
    /// How many entries are in flight, and their bytes.
    sent: usize,
    sent_bytes: usize,
    bytes: usize,
    awaited: u64,
    changes: u64,
    last_time_ns: i128,
    /// Makes a successor of this process send the stored changes.
    backlog: Record,
    resumable: Resumable,
    /// The number of the last entry of a previous client process.
    inherited: u64,
    /// That process may have sent the first entries in this batch.
    inherited_batch: Option<SentBatch>,
    /// The processes that have logged a change since the queue was last empty.
    pub writers: Writers,
}

impl Entry {
    fn add_record(&mut self, stored: StoredChange) {
        if self.stored.is_empty() {
            self.user = stored.user;
        }
        self.stored.push(stored);
    }

    fn new(op: Op, logged: Logged, data: Vec<u8>, since_ms: u64) -> Self {
        Entry {
            op,
            logged,
            link: None,
            data,
            since_ms,
            open: None,
            stored: Vec::new(),
            user: 0,
        }
    }

    /// Returns the directory and the name that this entry changes.
    fn place(&self) -> Backlog {
        let name = match &self.op {
            Op::Create(it) => it.name.to_vec(),
            Op::Link(it) => it.name.to_vec(),
            Op::Unlink(it) => it.name.to_vec(),
            Op::Rmdir(it) => it.name.to_vec(),
            Op::Rename(it) => it.to_name.to_vec(),
            _ => Vec::new(),
        };
        Backlog {
            directory: self.logged.directory,
            name,
            ..Backlog::default()
        }
    }

    /// Returns the file that this entry creates and opens.
    fn opened_file(&self) -> Option<Gfid> {
        let Op::Create(create) = &self.op else {
            return None;
        };
        create.gfid.filter(|_| create.open)
    }

    /// Tries to merge `change` into this log entry, such as a write that continues the entry's
    /// write. Returns whether the change was merged.
    fn absorb(&mut self, change: &Prediction) -> bool {
        let (object, logged) = (&change.objects[0], &mut self.logged);
        if let (Op::Write(last), Op::Write(next)) = (&mut self.op, &change.op)
            && (last.gfid, last.offset + u64::from(last.len)) == (next.gfid, next.offset)
        {
            (last.len, logged.time) = (last.len + next.len, Some(change.time));
            return true;
        }
        let Op::Create(create) = &mut self.op else {
            return false;
        };
        if create.gfid != object.gfid || !logged.renamed_to.is_empty() {
            return false;
        }
        // The steps after the create share one time, so an earlier write needs its mtime stated.
        let attributes = SetAttr {
            atime: object.atime.map(SetTime::at),
            mtime: object.mtime.map(SetTime::at),
            ..SetAttr::default()
        };
        match &change.op {
            Op::Unlink(unlink) if self.link.is_some() && unlink.name == create.name => {
                logged.renamed_to = self.link.take().map(|it| it.0.name).unwrap_or_default();
                logged.attributes.get_or_insert(attributes);
            }
            _ if self.link.is_some() => return false,
            Op::Link(link) => {
                self.link = Some(Box::new((link.clone(), change.logged())));
                return true;
            }
            // A write outdates the attributes, if they have only repeated those of the create.
            Op::Write(write)
                if write.offset == u64::from(logged.len)
                    && object.atime == logged.time
                    && (object.mode, object.uid, object.gid)
                        == (create.mode, logged.uid, logged.gid) =>
            {
                (logged.len, logged.attributes) = (logged.len + write.len, None);
            }
            // The primary derives the access ACL from the mode of the create.
            Op::Setattr(_)
                if object.mode == create.mode
                    || object.presence & Presence::AclAccess as u32 == 0 =>
            {
                if logged.len == 0 {
                    (create.mode, logged.uid, logged.gid) = (object.mode, object.uid, object.gid);
                }
                let changed = |new, old| (new != old).then_some(new);
                logged.attributes = Some(SetAttr {
                    mode: changed(object.mode, create.mode),
                    uid: changed(object.uid, logged.uid),
                    gid: changed(object.gid, logged.gid),
                    ..attributes
                });
            }
            Op::Rename(rename)
                if rename.to_parent == create.parent
                    && change.objects.iter().all(|it| it.nlink > 0) =>
            {
                logged.renamed_to = rename.to_name.clone();
                logged.attributes.get_or_insert(attributes);
            }
            // A further entry is always safe.
            _ => return false,
        }
        logged.amended = Some(change.time);
        true
    }
}

impl Entries {
    pub fn new(set: SetIndex, backlog: Record) -> Self {
        Entries {
            backlog,
            resumable: Resumable {
                set: set.0,
                blame: 0,
            },
            ..Entries::default()
        }
    }

    /// Restores the log of a previous client process, with one entry for each change.
    pub fn inherit(mut backlog: Kept<Backlog>, stream: Stream, opens: &Arc<OpenState>) -> Self {
        let mut entries = Entries {
            resumable: backlog.resumable.unwrap_or_default(),
            backlog: backlog.take_record(),
            inherited_batch: stream.batches.into_iter().next(),
            ..Entries::default()
        };
        for InheritedChange {
            unsent,
            data,
            stored,
        } in stream.changes
        {
            let op = unsent.op.and_then(|it| it.op);
            let (op, logged) = op
                .zip(unsent.logged)
                .expect("a logged change is stored whole");
            entries.bytes += data.len();
            entries.writers.add(unsent.process, unsent.since_ms);
            entries.last_time_ns = logged.time.map_or(0, Time::as_ns);
            let mut entry = Entry::new(op, logged, data, unsent.since_ms);
            entry.add_record(stored);
            entry.open = entry.opened_file().map(|file| {
                opens.open_created(file);
                Handle(opens.clone(), Some(file))
            });
            entries.queue.push_back(entry);
        }
        (entries.inherited, entries.awaited) = (entries.last(), entries.last());
        entries
    }

    /// Returns whether an entry of a previous client process is still pending.
    pub fn has_inherited(&self) -> bool {
        !self.is_past(self.inherited)
    }

    fn save_backlog(&mut self) {
        match self.oldest() {
            Some(oldest) => self.backlog.set(&Backlog {
                resumable: Some(self.resumable),
                ..oldest
            }),
            None => self.backlog.clear(),
        }
    }

    fn last(&self) -> u64 {
        self.retired + self.queue.len() as u64
    }

    /// Returns a counter that grows with each change added to the write-behind log.
    pub fn version(&self) -> u64 {
        self.changes
    }

    /// Returns the timestamp for a change at the time `clock_ns`.
    pub fn next_time(&self, clock_ns: i128) -> Time {
        Time::from_ns(
            if (0..=STEP_BACK_NS).contains(&(self.last_time_ns - clock_ns)) {
                self.last_time_ns + 1
            } else {
                clock_ns
            },
        )
    }

    /// Appends `change` and the `data` that it writes to the write-behind log. `store` makes its
    /// record. Returns the sequence number of its log entry.
    pub fn add(
        &mut self,
        (change, data): (&Prediction, &[u8]),
        store: impl FnOnce() -> StoredChange,
        opens: &Arc<OpenState>,
        now_ms: u64,
    ) -> u64 {
        (self.bytes, self.changes, self.last_time_ns) = (
            self.bytes + data.len(),
            self.changes + 1,
            change.time.as_ns(),
        );
        if let Some(last) = self.queue.range_mut(self.sent..).next_back()
            && last.absorb(change)
        {
            last.data.extend_from_slice(data);
            last.stored.push(store());
            return self.last();
        }
        let mut entry = Entry::new(change.op.clone(), change.logged(), data.to_vec(), now_ms);
        // No release of a new file can be in flight, so this never blocks.
        let opened = entry
            .opened_file()
            .filter(|file| opens.begin_open(*file, &|| Ok(())).is_ok());
        entry.open = opened.map(|_| Handle(opens.clone(), opened));
        if self.queue.is_empty() {
            self.backlog.set(&Backlog {
                resumable: Some(self.resumable),
                ..entry.place()
            });
        }
        entry.add_record(store());
        self.queue.push_back(entry);
        self.last()
    }

    /// Returns the number of the oldest log entry if the log is full, and otherwise `None`. The
    /// caller must wait for that entry to complete.
    pub fn blocking_entry(&self) -> Option<u64> {
        (self.queue.len() > ENTRIES_MAX || self.bytes > BYTES_MAX).then_some(self.retired + 1)
    }

    pub fn is_overdue(&self, now_ms: u64) -> bool {
        self.queue
            .front()
            .is_some_and(|it| now_ms > self.retired_ms.max(it.since_ms + BATCH_AGE_MS) + OVERDUE_MS)
    }

    /// Marks the log entries up to `number` to be sent without further delay. Returns the number of
    /// the last of them, or `None` if all are already acknowledged or lost.
    pub fn hurry(&mut self, number: u64) -> Option<u64> {
        let number = Some(number.min(self.last())).filter(|it| !self.is_past(*it))?;
        self.awaited = self.awaited.max(number);
        Some(number)
    }

    /// Returns whether the write-behind log entry `number` is no longer pending, because the
    /// primary has acknowledged it or it was lost.
    pub fn is_past(&self, number: u64) -> bool {
        number <= self.retired
    }

    /// Returns the time in ms at which the next batch of logged changes is to be sent, or `None` if
    /// none is waiting or a batch is in flight.
    pub fn due_ms(&self) -> Option<u64> {
        let first = self.queue.front().filter(|_| self.sent == 0)?;
        let is_urgent = !self.is_past(self.awaited)
            || self.queue.len() > BATCH_ENTRIES_MAX
            || self.bytes > UPDATE_BYTES_MAX;
        Some(if is_urgent {
            0
        } else {
            first.since_ms + BATCH_AGE_MS
        })
    }

    /// Returns the next batch of logged changes if it is due. It is in flight until
    /// [`Entries::acknowledge`] or [`Entries::discard`].
    pub fn take_due(&mut self, now_ms: u64) -> Option<Batch> {
        self.due_ms().filter(|it| *it <= now_ms)?;
        // The application is probably still writing the last file.
        let keeps_last =
            self.awaited < self.last() && now_ms < self.queue.back()?.since_ms + BATCH_AGE_MS;
        let sent = self.inherited_batch.take();
        let count = match &sent {
            Some(sent) => self
                .queue
                .partition_point(|it| it.stored.iter().all(|it| it.number <= sent.changes.last)),
            None => (self.queue.len() - usize::from(keeps_last)).max(1),
        };
        if self.has_inherited() {
            self.resumable.blame += 1;
            self.save_backlog();
        }
        let mut batch = Batch {
            since_ms: self.queue.front()?.since_ms,
            writers: self.writers,
            sent,
            ..Batch::default()
        };
        for entry in self.queue.range_mut(..count) {
            let is_full = self.sent_bytes + entry.data.len() > UPDATE_BYTES_MAX
                || batch.ops.len() + usize::from(entry.link.is_some()) >= BATCH_ENTRIES_MAX;
            if is_full && batch.sent.is_none() {
                break;
            }
            // A file that has been closed needs neither an open nor a release.
            if let (Op::Create(create), Some(Handle(opens, file)), None) =
                (&mut entry.op, &mut entry.open, &batch.sent)
            {
                create.open = file.take_if(|it| opens.forget_unsent(*it)).is_none();
            }
            (self.sent, self.sent_bytes) = (self.sent + 1, self.sent_bytes + entry.data.len());
            batch.ops.push(entry.op.clone().into());
            batch.logged.push(entry.logged.clone());
            if let Some((link, logged)) = entry.link.as_deref().cloned() {
                batch.ops.push(Op::Link(link).into());
                batch.logged.push(logged);
            }
            batch.data.push(std::mem::take(&mut entry.data));
            batch.stored.append(&mut entry.stored);
        }
        Some(batch)
    }

    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Returns the directory and name that the oldest log entry changes, or `None` if the log is
    /// empty.
    pub fn oldest(&self) -> Option<Backlog> {
        self.queue.front().map(Entry::place)
    }

    /// Returns what the loss of this log affects: for each user, their first change and all their
    /// changes. `in_flight` are the records of the batch in flight.
    pub fn as_lost(&self, in_flight: &[StoredChange]) -> Vec<(Backlog, LostChanges)> {
        let stored = self.queue.iter().flat_map(|it| &it.stored).chain(in_flight);
        let users = BTreeSet::from_iter(stored.map(|it| it.user));
        let of_user = |user| {
            // A change may have been merged into the entry of another user.
            let has_entries = self.queue.iter().any(|it| it.user == user);
            let own = || {
                self.queue
                    .iter()
                    .filter(|it| it.user == user || !has_entries)
            };
            let mut lost = LostChanges {
                users: [user].into(),
                ..LostChanges::default()
            };
            for entry in own() {
                lost.objects.extend(objects_of(&entry.op));
                lost.parents.extend(entry.logged.directory);
                if let Op::Create(create) = &entry.op {
                    lost.objects.extend(create.gfid);
                } else if let Op::Rename(rename) = &entry.op {
                    lost.parents.extend(rename.from_parent);
                }
            }
            for entry in &self.queue {
                // The kernel has forgotten where it was. Its parent takes its place.
                if let Op::Rmdir(rmdir) = &entry.op
                    && rmdir.gfid.is_some_and(|it| lost.parents.remove(&it))
                {
                    lost.parents.extend(entry.logged.directory);
                }
            }
            Some((own().next()?.place(), lost))
        };
        users.into_iter().filter_map(of_user).collect()
    }

    /// Removes the in-flight batch from the write-behind log after the primary has acknowledged it.
    /// Returns the sequence number of the batch's last entry.
    pub fn acknowledge(&mut self, now_ms: u64) -> u64 {
        self.retired += self.queue.drain(..std::mem::take(&mut self.sent)).count() as u64;
        (self.bytes, self.retired_ms) = (self.bytes - std::mem::take(&mut self.sent_bytes), now_ms);
        self.resumable.blame = 0;
        self.save_backlog();
        if self.queue.is_empty() {
            self.writers = Writers::default();
        }
        self.retired
    }

    /// Discards all entries of the write-behind log, and returns the sequence number of the last
    /// one.
    pub fn discard(&mut self, now_ms: u64) -> u64 {
        self.backlog.clear();
        self.inherited_batch = None;
        crate::fs::restart::unsent::retire(self.queue.iter().flat_map(|it| &it.stored));
        (self.sent, self.sent_bytes) = (self.queue.len(), self.bytes);
        self.acknowledge(now_ms)
    }
}
