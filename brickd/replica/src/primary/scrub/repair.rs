//! Scrub repairs: writes the same data to all replicas as ordinary ordered changes.

use std::ops::Range;

use brickd_namespace::Origin;
use brickd_namespace::keys::{Key, Keys, Mode, keys_of};
use brickd_namespace::lease_table::{Author, broken_by};
use brickd_repair::heal::query::{if_exists, parse_seek_reply, scrub_stat_query, seek_data_query};
use brickd_repair::heal::scrub::{Mismatch, VoteOutcome};
use bytes::Bytes;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{
    self, FallocateStep, FsyncStep, Object, Op, Read, SetAttrStep, SetXattrStep, WriteStep,
};

use super::{DataMismatch, FINE_SUM_BYTES, ORDER_TIMEOUT, ScrubError, Scrubber, add_range, pieces};
use crate::core::WaitFor;
use crate::primary::conflict_scheduler::KeyGuard;

/// The unit of an object's `blocks` field.
const BLOCK_BYTES: u64 = 512;
/// The xattr that the kernel removes when a file is written.
const CAPABILITY: &[u8] = b"security.capability";

pub(super) fn read_op(gfid: Gfid, range: &Range<u64>) -> Op {
    let read = Read {
        gfid: Some(gfid),
        offset: range.start,
        len: (range.end - range.start) as u32,
    };
    Op {
        op: Some(OpKind::Read(read)),
    }
}

impl Scrubber<'_> {
    /// Reads a file range from one replica. `replica_index` is 0 for the primary, and counts the
    /// other replicas from 1.
    ///
    /// # Errors
    /// Fails on a disk error or if the replica is unreachable.
    pub fn read(
        &self,
        replica_index: usize,
        gfid: Gfid,
        range: &Range<u64>,
    ) -> Result<Bytes, ScrubError> {
        let len = (range.end - range.start) as u32;
        let Some(other) = replica_index.checked_sub(1) else {
            let mut bytes = Vec::with_capacity(len as usize);
            self.replica
                .store()
                .read(gfid, range.start, len, &mut bytes)?;
            return Ok(bytes.into());
        };
        self.query_replica(other, read_op(gfid, range))
            .map(|(_, payload)| payload)
    }

    /// Returns the offset of the first data at or after `from` in another replica's file, like
    /// `SEEK_DATA`, or [`NO_DATA`](brickd_repair::heal::query::NO_DATA) if only holes follow.
    /// `replica_index` counts the other replicas from 1.
    ///
    /// # Errors
    /// Fails if the replica is unreachable or lacks the file.
    pub fn seek_data(
        &self,
        replica_index: usize,
        gfid: Gfid,
        from: u64,
    ) -> Result<u64, ScrubError> {
        let (answer, _) = self.query_replica(replica_index - 1, seek_data_query(gfid, from))?;
        parse_seek_reply(&answer).ok_or(ScrubError::Changed)
    }

    /// Checks that every in-sync replica has free space for an extra copy of file `gfid`, at its
    /// size on replica `replica_index` (counted from 1).
    ///
    /// # Errors
    /// [`FsError::NoSpace`] if one does not. Also fails if that replica is unreachable or lacks the
    /// file.
    pub fn check_free_space(&self, replica_index: usize, gfid: Gfid) -> Result<(), ScrubError> {
        let (answer, _) = self.query_replica(replica_index - 1, scrub_stat_query(gfid))?;
        let object = answer.objects.first().ok_or(ScrubError::Changed)?;
        let space = self.replica.space().left();
        if object.blocks * BLOCK_BYTES > space.bytes_left || space.objects_left == 0 {
            return Err(FsError::NoSpace.into());
        }
        Ok(())
    }

    fn query_replica(&self, other: usize, op: Op) -> Result<(data::Result, Bytes), ScrubError> {
        let (answers, payload) = self.clients[other].query(vec![op])?;
        match answers.into_iter().next() {
            Some(answer) if answer.errno == 0 => Ok((answer, payload)),
            Some(answer) => Err(ScrubError::from_errno(answer.errno)),
            None => Err(ScrubError::Changed),
        }
    }

    /// Overwrites the ranges in `mismatch` on all replicas with the primary's data, and syncs the
    /// file.
    ///
    /// # Errors
    /// Fails if a read or write fails. Also fails if a replica was evicted during the repair, but
    /// only after writing all ranges, so that the heal log records every range for that replica.
    pub fn overwrite_from_primary(&self, mismatch: &DataMismatch) -> Result<(), ScrubError> {
        let gfid = mismatch.gfid;
        for range in &mismatch.ranges {
            for piece in pieces(range.clone(), FINE_SUM_BYTES) {
                let mut keys = Keys::none();
                keys.add(Key::Object(gfid), Mode::Change);
                let guard = self.replica.lock_keys(keys);
                let bytes = self.read(0, gfid, &piece)?;
                self.repair(gfid, &piece, bytes)?;
                drop(guard);
            }
        }
        self.sync(gfid)?;
        self.check_running()
    }

    /// Marks the ranges of `mismatch` as lost on all replicas, so that reads return EIO instead of
    /// either version. Rechecks each range under a lock, and skips the parts on which a majority
    /// now agrees. Preserves the file's mtime.
    pub(super) fn mark_lost(&self, mismatch: &DataMismatch) -> Result<(), ScrubError> {
        let gfid = mismatch.gfid;
        for range in &mismatch.ranges {
            let guard = self.lock_and_drain(gfid, &Mismatch::Bytes(range.clone()))?;
            let _guard = guard.ok_or(ScrubError::Changed)?;
            self.check_running()?;
            // Clients may have overwritten or truncated part of the range since the comparison.
            let Some(object) = if_exists(self.replica.store().object(gfid))? else {
                return Ok(());
            };
            let mut still = Vec::new();
            for piece in pieces(range.start..range.end.min(object.size), FINE_SUM_BYTES) {
                if self.vote_on_data(&self.data_sums(gfid, &piece)?) == VoteOutcome::NoMajority {
                    add_range(&mut still, piece);
                }
            }
            for range in still {
                let lose = FallocateStep {
                    gfid: Some(gfid),
                    mode: libc::FALLOC_FL_KEEP_SIZE.cast_unsigned(),
                    offset: range.start,
                    len: range.end - range.start,
                    lose: true,
                    ..Default::default()
                };
                self.order(Step::Fallocate(lose), Bytes::new(), None)?;
                self.restore_mtime(gfid, &object)?;
            }
        }
        Ok(())
    }

    fn restore_mtime(&self, gfid: Gfid, before: &Object) -> Result<(), ScrubError> {
        let set = SetAttrStep {
            gfid: Some(gfid),
            mtime: before.mtime,
            ..Default::default()
        };
        self.order(Step::Setattr(set), Bytes::new(), None)
    }

    /// Repairs `range` of file `gfid` by writing `bytes` on all replicas, preserving the file's
    /// mtime and capability xattr. Does nothing if the file was deleted or resized after `bytes`
    /// was read, such that `bytes` no longer matches the range's length. The caller must hold the
    /// file's lock.
    ///
    /// The write is replicated like a client's write: it invalidates client caches, and a replica
    /// that misses the write gets the data in a later heal.
    pub(super) fn repair(
        &self,
        gfid: Gfid,
        range: &Range<u64>,
        bytes: Bytes,
    ) -> Result<(), ScrubError> {
        let Some(whole) = if_exists(self.replica.store().heal_object(gfid))? else {
            return Ok(());
        };
        let object = whole.object.unwrap_or_default();
        let end = range.end.min(object.size);
        if range.start >= end || bytes.len() as u64 != end - range.start {
            return Ok(()); // The file was truncated meanwhile.
        }
        let write = WriteStep {
            gfid: Some(gfid),
            offset: range.start,
            len: bytes.len() as u32,
            ..Default::default()
        };
        self.order(Step::Write(write), bytes, None)?;
        self.restore_mtime(gfid, &object)?;
        let mut xattrs = whole.xattrs.into_iter();
        let Some(capability) = xattrs.find(|xattr| xattr.name == CAPABILITY) else {
            return Ok(());
        };
        let set = SetXattrStep {
            gfid: Some(gfid),
            name: capability.name,
            value: capability.value,
            ..Default::default()
        };
        self.order(Step::Setxattr(set), Bytes::new(), None)
    }

    /// Changes the ctime of `gfid`, so that the heal of each out-of-sync replica visits it.
    pub(super) fn touch(&self, gfid: Gfid) -> Result<(), ScrubError> {
        let step = Step::Setattr(SetAttrStep {
            gfid: Some(gfid),
            ..Default::default()
        });
        let guard = self.replica.lock_keys(keys_of(&step));
        match self.replica.object_exists(gfid) && !mortar_sys::is_planted("accept-without-record") {
            true => self.order(step, Bytes::new(), Some(guard)),
            false => Ok(()),
        }
    }

    /// Fsyncs file `gfid` on all replicas, unless it has been deleted. Locks the file first, so
    /// that the fsync cannot overtake an earlier change to it.
    pub(super) fn sync(&self, gfid: Gfid) -> Result<(), ScrubError> {
        let step = Step::Fsync(FsyncStep {
            gfid: Some(gfid),
            data_only: false,
            whole_brick: false,
        });
        let guard = self.replica.lock_keys(keys_of(&step));
        match self.replica.object_exists(gfid) {
            true => self.order(step, Bytes::new(), Some(guard)),
            false => Ok(()),
        }
    }

    fn order(
        &self,
        step: Step,
        payload: Bytes,
        guard: Option<KeyGuard<'_>>,
    ) -> Result<(), ScrubError> {
        let everyone = WaitFor::Everyone;
        let _recalled = self
            .replica
            .leases()
            .recall(broken_by([&step]), Author::Server);
        let (numbered, waiter) = self.replica.order(
            &mut |_| Some(step.clone()),
            payload,
            Origin::default(),
            everyone,
            ORDER_TIMEOUT,
        )?;
        Ok(self.replica.complete_change(&numbered, &waiter, guard)?)
    }
}
