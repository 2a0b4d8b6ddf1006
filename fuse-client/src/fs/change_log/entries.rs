//! The queue of one change log. A change merges only into the last entry, or a crash would leave no prefix.

use std::collections::VecDeque;
use std::sync::Arc;

use mortar_client::records::Record;
use mortar_client::session::open_state::OpenState;
use mortar_common::Gfid;
use mortar_proto::UPDATE_BYTES_MAX;
use mortar_proto::data::op::Op;
use mortar_proto::data::{self, Logged, SetAttr, SetTime, Time};
use mortar_proto::delegation::BATCH_ENTRIES_MAX;
use mortar_proto::mount::Backlog;

use super::prediction::Prediction;
use crate::fs::locking::buffer_writers::Writers;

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
    data: Vec<u8>,
    place: Backlog,
    since_ms: u64,
    open: Option<Handle>,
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
    /// Makes a successor of this process report the loss.
    backlog: Record,
    /// The processes that have logged a change since the queue was last empty.
    pub writers: Writers,
}

impl Entry {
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
            // A write outdates the attributes, if they have only repeated those of the create.
            Op::Write(write)
                if write.offset == u64::from(logged.len)
                    && object.atime == logged.time
                    && (object.mode, object.uid, object.gid)
                        == (create.mode, logged.uid, logged.gid) =>
            {
                (logged.len, logged.attributes) = (logged.len + write.len, None);
            }
            Op::Setattr(_) => {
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
    pub fn new(backlog: Record) -> Self {
        Entries {
            backlog,
            ..Entries::default()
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

    /// Appends `change` and the `data` that it writes to the write-behind log. Returns the sequence
    /// number of its log entry.
    pub fn add(
        &mut self,
        change: &Prediction,
        data: &[u8],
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
            return self.last();
        }
        let (directory, object) = (Some(change.directories[0]), &change.objects[0]);
        let place = Backlog {
            directory,
            name: change
                .names
                .last()
                .map_or_else(Vec::new, |it| it.1.to_vec()),
        };
        if self.queue.is_empty() {
            self.backlog.set(&place);
        }
        // No release of a new file can be in flight, so this never blocks.
        let opened = object.gfid.filter(|file| {
            matches!(&change.op, Op::Create(it) if it.open)
                && opens.begin_open(*file, &|| Ok(())).is_ok()
        });
        self.queue.push_back(Entry {
            op: change.op.clone(),
            logged: Logged {
                directory,
                time: Some(change.time),
                uid: object.uid,
                gid: object.gid,
                ..Logged::default()
            },
            data: data.to_vec(),
            place,
            since_ms: now_ms,
            open: opened.map(|_| Handle(opens.clone(), opened)),
        });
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
        let count = (self.queue.len() - usize::from(keeps_last)).clamp(1, BATCH_ENTRIES_MAX);
        let mut batch = Batch {
            since_ms: self.queue.front()?.since_ms,
            writers: self.writers,
            ..Batch::default()
        };
        for entry in self.queue.range_mut(..count) {
            if self.sent_bytes + entry.data.len() > UPDATE_BYTES_MAX {
                break;
            }
            // A file that has been closed needs neither an open nor a release.
            if let (Op::Create(create), Some(Handle(opens, file))) =
                (&mut entry.op, &mut entry.open)
            {
                create.open = file.take_if(|it| opens.forget_unsent(*it)).is_none();
            }
            (self.sent, self.sent_bytes) = (self.sent + 1, self.sent_bytes + entry.data.len());
            batch.ops.push(entry.op.clone().into());
            batch.logged.push(entry.logged.clone());
            batch.data.push(std::mem::take(&mut entry.data));
        }
        Some(batch)
    }

    /// Returns the directory and name that the oldest log entry changes, or `None` if the log is
    /// empty.
    pub fn oldest(&self) -> Option<&Backlog> {
        self.queue.front().map(|it| &it.place)
    }

    /// Removes the in-flight batch from the write-behind log after the primary has acknowledged it.
    /// Returns the sequence number of the batch's last entry.
    pub fn acknowledge(&mut self, now_ms: u64) -> u64 {
        self.retired += self.queue.drain(..std::mem::take(&mut self.sent)).count() as u64;
        (self.bytes, self.retired_ms) = (self.bytes - std::mem::take(&mut self.sent_bytes), now_ms);
        match self.queue.front() {
            Some(oldest) => self.backlog.set(&oldest.place),
            None => {
                self.backlog.clear();
                self.writers = Writers::default();
            }
        }
        self.retired
    }

    /// Discards all entries of the write-behind log, and returns the sequence number of the last
    /// one.
    pub fn discard(&mut self, now_ms: u64) -> u64 {
        (self.sent, self.sent_bytes) = (self.queue.len(), self.bytes);
        self.acknowledge(now_ms)
    }
}
