//! The buffered changes of one file, and the order in which they may be sent.
//!
//! Batches that are in flight together never overlap. So their order does not matter, even if one is
//! resent after a failover.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, OnceLock};

use mortar_common::Gfid;
use mortar_proto::data::op::Op;
use mortar_proto::data::{Extent, Fsync, SetAttr, Write};
use mortar_proto::{UPDATE_BYTES_MAX, UPDATE_EXTENTS_MAX};

use crate::fs::locking::buffer_writers::Writers;
use crate::fs::restart::unsent::{InheritedChange, SentBatch, StoredChange, Stream};

/// The age at which a batch is sent although it is not full.
const BATCH_AGE_MS: u64 = 10;
/// The age of a batch from which the mount buffers nothing more.
const OVERDUE_MS: u64 = BATCH_AGE_MS + 100;
/// Maximum number of batches of one file in flight.
pub(super) const IN_FLIGHT_MAX: usize = 4;

/// A change that can be buffered.
#[derive(Clone, Copy, Debug)]
pub(in crate::fs) enum Change<'a> {
    /// An offset, and at most [`UPDATE_BYTES_MAX`] bytes.
    Write(u64, &'a [u8]),
    Attributes(SetAttr),
}

impl<'a> Change<'a> {
    /// Returns the operation that would make this change to `file`, and its data.
    pub(super) fn to_op(self, file: Gfid) -> (Op, &'a [u8]) {
        let gfid = Some(file);
        match self {
            Change::Write(offset, bytes) => {
                let write = Write {
                    gfid,
                    offset,
                    len: bytes.len() as u32,
                    ..Write::default()
                };
                (Op::Write(write), bytes)
            }
            Change::Attributes(set) => (Op::Setattr(SetAttr { gfid, ..set }), &[]),
        }
    }
}

/// An fsync that shares the request of a batch.
#[derive(Debug)]
pub(super) struct BatchSync {
    pub op: Fsync,
    pub succeeded: OnceLock<()>,
}

/// The changes of one request.
#[derive(Debug, Default)]
pub(super) struct Batch {
    pub number: u64,
    pub extents: Vec<Extent>,
    pub attributes: Option<SetAttr>,
    pub data: Vec<u8>,
    pub sync: Option<Arc<BatchSync>>,
    pub began_ms: u64,
    pub writers: Writers,
    pub stored: Vec<StoredChange>,
    /// Set if a previous client process may have sent it.
    pub sent: Option<SentBatch>,
    due_ms: u64,
}

impl Batch {
    fn add(&mut self, change: Change<'_>) -> bool {
        match change {
            Change::Write(offset, bytes) => {
                if self.attributes.is_some()
                    || self.is_full()
                    || self.data.len() + bytes.len() > UPDATE_BYTES_MAX
                {
                    return false;
                }
                let len = bytes.len() as u64;
                match self.extents.last_mut() {
                    Some(last) if last.offset + last.len == offset => last.len += len,
                    _ => self.extents.push(Extent { offset, len }),
                }
                self.data.extend_from_slice(bytes);
            }
            Change::Attributes(new) => {
                let old = self.attributes.unwrap_or_default();
                self.attributes = Some(SetAttr {
                    mode: new.mode.or(old.mode),
                    uid: new.uid.or(old.uid),
                    gid: new.gid.or(old.gid),
                    atime: new.atime.or(old.atime),
                    mtime: new.mtime.or(old.mtime),
                    ..SetAttr::default()
                });
            }
        }
        true
    }

    fn is_full(&self) -> bool {
        self.extents.len() == UPDATE_EXTENTS_MAX || self.data.len() == UPDATE_BYTES_MAX
    }

    fn conflicts_with(&self, other: &Batch) -> bool {
        let overlaps = |one: &Extent| {
            other
                .extents
                .iter()
                .any(|it| it.offset < one.offset + one.len && one.offset < it.offset + it.len)
        };
        self.attributes.is_some() || other.attributes.is_some() || self.extents.iter().any(overlaps)
    }
}

/// Which batches of a file must arrive in the order of their changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum BatchOrder {
    /// Those that overlap. A crash may leave holes.
    #[default]
    Overlapping,
    /// All, so only one is in flight.
    Strict,
}

#[derive(Debug, Default)]
pub(super) struct FileBuffer {
    order: BatchOrder,
    open: Option<Batch>,
    /// The batches of a previous client process. They are sent first, and one at a time.
    inherited: VecDeque<Batch>,
    /// By number, without their data.
    in_flight: BTreeMap<u64, Batch>,
}

impl FileBuffer {
    pub fn new(order: BatchOrder) -> Self {
        FileBuffer {
            order,
            ..FileBuffer::default()
        }
    }

    /// Restores the buffer of a previous client process.
    pub fn inherit(mut stream: Stream) -> Self {
        let mut batches = BTreeMap::new();
        for InheritedChange {
            unsent,
            data,
            stored,
        } in stream.changes
        {
            let batch = batches.entry(unsent.batch).or_insert_with(|| Batch {
                number: unsent.batch,
                began_ms: unsent.since_ms,
                sent: (stream.batches)
                    .extract_if(.., |it| it.changes.first == unsent.number)
                    .next(),
                ..Batch::default()
            });
            let is_added = match unsent.op.and_then(|it| it.op) {
                Some(Op::Write(write)) => batch.add(Change::Write(write.offset, &data)),
                Some(Op::Setattr(set)) => batch.add(Change::Attributes(set)),
                _ => false,
            };
            assert!(is_added, "a buffered change fits into its batch");
            batch.writers.add(unsent.process, unsent.since_ms);
            batch.stored.push(stored);
        }
        FileBuffer {
            inherited: batches.into_values().collect(),
            ..FileBuffer::new(BatchOrder::Strict)
        }
    }

    /// Adds `change` to the batch that is being filled. Returns `false` if it does not fit, so that
    /// this batch must be sent first. A new batch gets `number`, which must be higher than all
    /// earlier ones.
    pub fn add(&mut self, change: Change<'_>, number: u64, now_ms: u64) -> bool {
        let new = || Batch {
            number,
            began_ms: now_ms,
            due_ms: now_ms + BATCH_AGE_MS,
            ..Batch::default()
        };
        let batch = self.open.get_or_insert_with(new);
        let is_added = batch.add(change);
        if !is_added || batch.is_full() {
            self.hurry();
        }
        is_added
    }

    /// Records that `process` has just added a change to the batch that is being filled. `store`
    /// gets the number of that batch, and makes the record of the change.
    pub fn record_change(
        &mut self,
        process: u32,
        now_ms: u64,
        store: impl FnOnce(u64) -> StoredChange,
    ) {
        if let Some(batch) = &mut self.open {
            batch.writers.add(process, now_ms);
            batch.stored.push(store(batch.number));
        }
    }

    /// Attaches the fsync `op` to the batch that is being filled, and returns a handle for its
    /// outcome. Returns `None` if there is no such batch, it already has an fsync, or another batch
    /// is in flight.
    pub fn add_sync(&mut self, op: Fsync) -> Option<Arc<BatchSync>> {
        let batch = self
            .open
            .as_mut()
            .filter(|it| it.sync.is_none() && self.in_flight.is_empty())?;
        Some(
            batch
                .sync
                .insert(Arc::new(BatchSync {
                    op,
                    succeeded: OnceLock::new(),
                }))
                .clone(),
        )
    }

    /// Marks the batch that is being filled to be sent without further delay.
    pub fn hurry(&mut self) {
        self.open.iter_mut().for_each(|it| it.due_ms = 0);
    }

    pub fn is_hurried(&self) -> bool {
        self.open.as_ref().is_some_and(|it| it.due_ms == 0)
    }

    /// Returns when the batch that is being filled is to be sent. Returns `None` if there is no
    /// such batch, or it must wait for a batch in flight.
    pub fn due_ms(&self) -> Option<u64> {
        if !self.inherited.is_empty() {
            return self.in_flight.is_empty().then_some(0);
        }
        let open = self
            .open
            .as_ref()
            .filter(|_| self.in_flight.len() < IN_FLIGHT_MAX)?;
        self.in_flight
            .values()
            .all(|it| self.order == BatchOrder::Overlapping && !it.conflicts_with(open))
            .then_some(open.due_ms)
    }

    /// Takes the batch that is being filled, or returns `None` if no batch is to be sent at
    /// `now_ms`. The batch counts as in flight until [`FileBuffer::finish`].
    pub fn take_due(&mut self, now_ms: u64) -> Option<Batch> {
        self.due_ms().filter(|it| *it <= now_ms)?;
        let batch = self.inherited.pop_front().or_else(|| self.open.take())?;
        self.in_flight.insert(
            batch.number,
            Batch {
                data: Vec::new(),
                sync: None,
                stored: Vec::new(),
                sent: None,
                extents: batch.extents.clone(),
                ..batch
            },
        );
        Some(batch)
    }

    pub fn finish(&mut self, number: u64) {
        self.in_flight.remove(&number);
    }

    /// Discards the batches that are not in flight, because an earlier batch has failed.
    pub fn discard_waiting(&mut self) {
        self.open = None;
        self.inherited.clear();
    }

    /// Returns the users whose changes are not in flight yet.
    pub fn waiting_users(&self) -> impl Iterator<Item = u32> {
        self.batches().flat_map(|it| &it.stored).map(|it| it.user)
    }

    /// Returns the unfinished batches, oldest first.
    pub fn batches(&self) -> impl Iterator<Item = &Batch> {
        self.in_flight
            .values()
            .chain(&self.inherited)
            .chain(&self.open)
    }

    pub fn is_overdue(&self, now_ms: u64) -> bool {
        self.batches().any(|it| now_ms > it.began_ms + OVERDUE_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn send_write(buffer: &mut FileBuffer, offset: u64, number: u64) -> Option<Batch> {
        assert!(buffer.add(Change::Write(offset, b"data"), number, 0));
        buffer.take_due(BATCH_AGE_MS)
    }

    #[test]
    fn only_disjoint_batches_are_in_flight_together() {
        let mut buffer = FileBuffer::default();
        assert!(send_write(&mut buffer, 0, 1).is_some() && send_write(&mut buffer, 4, 2).is_some());
        assert!(send_write(&mut buffer, 3, 3).is_none());
        buffer.finish(2);
        assert_eq!(buffer.due_ms(), None);
        buffer.finish(1);
        assert_eq!(buffer.take_due(BATCH_AGE_MS).map(|it| it.number), Some(3));
    }

    #[test]
    fn an_fsync_does_not_overtake_a_batch() {
        let mut buffer = FileBuffer::default();
        assert!(
            send_write(&mut buffer, 0, 1).is_some() && buffer.add(Change::Write(4, b"data"), 2, 0)
        );
        assert!(buffer.add_sync(Fsync::default()).is_none());
        buffer.finish(1);
        assert!(buffer.add_sync(Fsync::default()).is_some());
    }

    #[test]
    fn a_write_does_not_overtake_attributes() {
        let mut buffer = FileBuffer::default();
        assert!(buffer.add(Change::Attributes(SetAttr::default()), 1, 0));
        assert!(!buffer.add(Change::Write(0, b"data"), 2, 0));
        assert!(buffer.take_due(0).is_some());
        assert!(send_write(&mut buffer, 0, 3).is_none());
    }
}
