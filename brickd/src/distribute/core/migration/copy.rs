//! Copies the data of a migrating file to the target replica set.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{CreateStep, Fallocate, Lookup, MakeAway, Op, SetAttr, Write};

use super::super::{LocalSet, fsync_op, op};
use super::{Migration, REMOTE_TIMEOUT, SkipReason};
use crate::replica::primary::plan::{STAGED_GID, STAGED_MODE};
use crate::replica::write_tracker::DirtyRanges;
use crate::steps::END_OF_FILE;

/// Maximum payload of one write request.
pub const PIECE_BYTES: u64 = 1 << 20;
/// The cutover starts when no more than this many bytes are dirty.
const CUTOVER_BYTES: u64 = 4 << 20;
/// The migration is aborted if more than this many bytes are still dirty after the last catch-up
/// pass.
const CUTOVER_BYTES_MAX: u64 = 32 << 20;
/// A file up to this size is fsynced only once, during the cutover.
const SINGLE_FSYNC_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of catch-up passes before the cutover.
const CATCH_UPS_MAX: u32 = 12;

/// Whether copying is throttled or must meet a deadline.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CopyMode {
    Throttled,
    /// The cutover: applications are blocked, so copy unthrottled and finish by this time.
    Deadline(Duration),
}

/// What the target's copy holds in a range that is about to be copied.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TargetRange {
    /// Nothing, so holes need not be punched.
    Empty,
    Stale,
}

/// The data transfer of one migration.
pub(super) struct Copier<'a, S> {
    pub set: &'a S,
    pub migration: &'a Migration<'a>,
    /// The copy's name in the target set, which no other attempt uses.
    pub copy_name: Bytes,
}

impl<S: LocalSet> Copier<'_, S> {
    /// Creates the copy in the target set and fills it, while applications may still write to the
    /// file.
    pub async fn copy_whole_file(&self) -> Result<(), SkipReason> {
        let file = self.migration.file;
        let whole = self.set.store().heal_object(file)?;
        let object = whole.object.ok_or(FsError::Stale)?;
        let create = op(OpKind::MakeAway(MakeAway {
            step: Some(CreateStep {
                name: self.copy_name.clone(),
                gfid: Some(file),
                mode: STAGED_MODE,
                uid: object.uid,
                gid: STAGED_GID,
                ..CreateStep::default()
            }),
            session: 0,
            relocated: true,
            // A local entry's hidden pointer has just been synced.
            named_durably: self.migration.parent != Gfid::REMOTE,
        }));
        let mode = CopyMode::Throttled;
        self.execute(vec![create], &[], mode).await?;
        (self.copy_range(0..END_OF_FILE, TargetRange::Empty, mode)).await
    }

    /// Copies the ranges written during the migration, in repeated passes, until few are left.
    /// Returns the ranges left for the cutover, or fails with `Busy` if applications write faster
    /// than the passes copy.
    pub async fn catch_up(&self) -> Result<DirtyRanges, SkipReason> {
        let (file, mode) = (self.migration.file, CopyMode::Throttled);
        for _ in 0..CATCH_UPS_MAX {
            if self.size()? > SINGLE_FSYNC_BYTES_MAX {
                // Leave little data for the fsync of the cutover.
                self.send(vec![fsync_op(file)], &[], mode).await?;
            }
            let dirty = self.set.writes().take(file);
            if dirty.bytes(self.size()?) <= CUTOVER_BYTES {
                return Ok(dirty);
            }
            self.copy_dirty_ranges(&dirty, mode).await?;
        }
        let dirty = self.set.writes().take(file);
        match dirty.bytes(self.size()?) <= CUTOVER_BYTES_MAX {
            true => Ok(dirty),
            false => Err(FsError::Busy.into()),
        }
    }

    pub async fn copy_dirty_ranges(
        &self,
        dirty: &DirtyRanges,
        mode: CopyMode,
    ) -> Result<(), SkipReason> {
        let size = self.size()?;
        if dirty.extends_past(size) {
            // Truncate the copy, or its stale data past EOF would reappear when the file grows.
            let truncate = op(OpKind::Setattr(SetAttr {
                gfid: Some(self.migration.file),
                size: Some(size),
                ..SetAttr::default()
            }));
            self.send(vec![truncate], &[], mode).await?;
        }
        for range in dirty.clipped_to(size) {
            self.copy_range(range, TargetRange::Stale, mode).await?;
        }
        Ok(())
    }

    /// Copies a byte range, preserving holes.
    async fn copy_range(
        &self,
        range: Range<u64>,
        target: TargetRange,
        mode: CopyMode,
    ) -> Result<(), SkipReason> {
        let (file, mut offset) = (self.migration.file, range.start);
        while let Some((start, len, is_hole)) = self.set.store().next_extent(file, offset)?
            && start < range.end
        {
            offset = start.saturating_add(len).min(range.end);
            match (is_hole, target) {
                (false, _) => self.copy_data(start..offset, mode).await?,
                (true, TargetRange::Empty) => {}
                (true, TargetRange::Stale) => {
                    let punch = op(OpKind::Fallocate(Fallocate {
                        gfid: Some(file),
                        mode: (libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE) as u32,
                        offset: start,
                        len: offset - start,
                        kill_suidgid: false,
                    }));
                    self.send(vec![punch], &[], mode).await?;
                }
            }
        }
        Ok(())
    }

    async fn copy_data(&self, range: Range<u64>, mode: CopyMode) -> Result<(), SkipReason> {
        let (set, file) = (self.set, self.migration.file);
        for offset in range.clone().step_by(PIECE_BYTES as usize) {
            let (began, mut bytes) = (set.now(), Vec::new());
            let wanted = PIECE_BYTES.min(range.end - offset) as u32;
            set.store().read(file, offset, wanted, &mut bytes)?;
            let write = op(OpKind::Write(Write {
                gfid: Some(file),
                offset,
                len: bytes.len() as u32,
                ..Write::default()
            }));
            self.send(vec![write], &bytes, mode).await?;
            if mode == CopyMode::Throttled {
                (self.migration.throttle)(set.now().saturating_sub(began))?;
            }
        }
        Ok(())
    }

    /// Executes `ops` on the copy. Fails if another primary has aborted this migration, because the
    /// gfid may then refer to a later copy, or to the file itself.
    pub async fn send(
        &self,
        mut ops: Vec<Op>,
        payload: &[u8],
        mode: CopyMode,
    ) -> Result<(), SkipReason> {
        let lookup = Lookup {
            parent: Some(Gfid::REMOTE),
            name: self.copy_name.clone(),
        };
        ops.insert(0, op(OpKind::Lookup(lookup)));
        self.execute(ops, payload, mode).await
    }

    /// Executes `ops` on the target set, and fails unless all succeed.
    async fn execute(
        &self,
        ops: Vec<Op>,
        payload: &[u8],
        mode: CopyMode,
    ) -> Result<(), SkipReason> {
        let timeout = match mode {
            CopyMode::Throttled => REMOTE_TIMEOUT,
            CopyMode::Deadline(end) => end.saturating_sub(self.set.now()),
        };
        let (count, to) = (ops.len(), self.migration.to);
        let results = self.set.request(to, ops, payload, timeout).await;
        let results = results.ok_or(SkipReason::TargetUnavailable(FsError::SetDown))?;
        match results.last() {
            Some(last) if last.errno != 0 => Err(match FsError::from_errno(last.errno) {
                full @ (FsError::NoSpace | FsError::Quota) => SkipReason::TargetUnavailable(full),
                error => SkipReason::Transient(error),
            }),
            _ if results.len() == count => Ok(()),
            _ => Err(SkipReason::TargetUnavailable(FsError::Io)),
        }
    }

    fn size(&self) -> Result<u64, SkipReason> {
        Ok(self.set.store().object(self.migration.file)?.size)
    }
}
