//! Tells a change that is beyond a limit of the file system from one that a failed, full or diverged
//! brick cannot apply, and verifies that it has left no trace.

use std::ffi::CStr;
use std::os::fd::AsFd;

use mortar_common::history::HistoryName;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::change::Step;
use mortar_proto::data::{KeepStep, SetAttrStep};
use mortar_sys::is_planted;
use rustix::fs::{AtFlags, FallocateFlags};
use rustix::io::Errno;

use super::{Occupant, required_gfid};
use crate::brick::disk_format::{EntryName, HandleName, ObjectXattr, XATTR, XATTR_BYTES_MAX};
use crate::brick::open_brick::OpenBrick;
use crate::brick::prepare::is_btrfs;
use crate::brick::recover::names_in;
use crate::brick::store::BrickError;
use crate::brick::xattr::{self, XattrTarget};
use crate::steps::{BLOCK_BYTES, Effect, StepKind, charged_objects, effects_of, kind_of};

/// A disk with this much free space is not too full for a name or an attribute. Users leave more.
const ROOMY_BYTES: u64 = 64 << 20;
const ROOMY_INODES: u64 = 16;

impl OpenBrick {
    /// Returns whether the change `step` has failed with ENOSPC or EDQUOT although the brick has
    /// free space. The cause is then a limit, such as the maximum directory size or one owner's
    /// quota.
    pub(super) fn is_full_by_limit(&self, step: &Step, error: Errno) -> bool {
        let is_small = matches!(kind_of(step), StepKind::Namespace | StepKind::Attributes)
            && !matches!(step, Step::TakeOver(_));
        let may_be_limit = match error {
            Errno::NOSPC => is_small || matches!(step, Step::HealName(_)),
            Errno::DQUOT => self.may_have_owner_quotas() && !is_planted("quota-is-full-disk"),
            _ => false,
        };
        may_be_limit
            && rustix::fs::fstatvfs(&self.root).is_ok_and(|disk| {
                disk.f_bavail.saturating_mul(disk.f_frsize) >= ROOMY_BYTES
                    && (disk.f_files == 0 || disk.f_ffree >= ROOMY_INODES)
            })
    }

    /// Returns whether EDQUOT may come from the quota of a single user or group, which is true
    /// except on btrfs. A btrfs quota limits the whole brick and does not show in its free space.
    /// It is treated as a full disk, so that deletions may use the brick's preallocated emergency
    /// space.
    fn may_have_owner_quotas(&self) -> bool {
        is_btrfs(&self.root) == Ok(false)
    }

    /// Rolls back the failed `step` if `failure` comes from a limit of a healthy file system that
    /// is not full, such as the maximum name length. Returns `true` only if that was the cause and
    /// the brick is now as it was before the step.
    pub(in crate::brick) fn take_back(&self, step: &Step, failure: &BrickError) -> bool {
        let BrickError::Refused { error, .. } = failure else {
            return false;
        };
        let is_limit = matches!(
            error,
            FsError::NameTooLong
                | FsError::TooManyLinks
                | FsError::FileTooLarge
                | FsError::TooBig
                | FsError::Range
                | FsError::Overflow
                | FsError::Invalid
                | FsError::NotSupported
                | FsError::NotPermitted
                | FsError::Access
                | FsError::TextBusy
        ) || self.is_full_by_limit(step, Errno::from_raw_os_error(error.errno()));
        is_limit
            && self.account(&charged_objects(step), || self.roll_back(step, *error)) == Ok(true)
    }

    /// Tries to undo the partial effects of `step`, which has failed with `error`. Returns `true`
    /// if no effect of the step remains on the brick.
    fn roll_back(&self, step: &Step, error: FsError) -> Result<bool, Errno> {
        // The kernel checks the range of a data change first, but shortens one that begins within the limit.
        // After EDQUOT, the brick has restored the file's size.
        let keeps_size = matches!(error, FsError::FileTooLarge | FsError::Quota);
        let is_past_end = |gfid: Option<Gfid>, offset: u64| -> Result<bool, Errno> {
            Ok(keeps_size && self.object(required_gfid(gfid)?)?.size <= offset)
        };
        if !matches!(step, Step::Keep(_)) && !self.are_entries_unchanged(step)? {
            return Ok(false);
        }
        match step {
            Step::Create(step) => self.lacks_handle(required_gfid(step.gfid)?),
            Step::Link(_) | Step::Rmdir(_) => Ok(true),
            Step::Unlink(step) => self.keep_named(step.gfid),
            Step::Rename(step) => {
                step.whiteout.map_or(Ok(()), |it| self.drop_handle(it))?;
                self.keep_named(step.replaced.filter(|_| step.replaced_orphan))
            }
            Step::Setattr(step) => self.has_failed_at_first_part(step),
            Step::Setxattr(step) => {
                Ok(self.xattr_of(step.gfid, &step.name)?.as_ref() != Some(&step.value))
            }
            Step::Removexattr(step) => Ok(self.xattr_of(step.gfid, &step.name)?.is_some()),
            Step::Write(step) => {
                // Such a write takes effect as a whole or not at all.
                let is_in_one_page = step.offset % BLOCK_BYTES + u64::from(step.len) <= BLOCK_BYTES;
                let is_hole = || match self.seek(required_gfid(step.gfid)?, step.offset, false) {
                    Ok(data) => Ok(data >= step.offset + u64::from(step.len)),
                    Err(Errno::NXIO) => Ok(true),
                    Err(error) => Err(error),
                };
                Ok(error == FsError::Quota
                    && (is_in_one_page || !is_planted("refuse-no-hole") && is_hole()?)
                    || is_past_end(step.gfid, step.offset)?)
            }
            Step::CopyRange(step) => is_past_end(step.to, step.to_offset),
            Step::Fallocate(step) => {
                let zeroes = FallocateFlags::PUNCH_HOLE | FallocateFlags::ZERO_RANGE;
                match step.mode & zeroes.bits() {
                    0 => Ok(keeps_size),
                    _ => is_past_end(step.gfid, step.offset),
                }
            }
            Step::Keep(keep) => {
                self.roll_back_keep(keep)?;
                Ok(self.are_entries_unchanged(step)?
                    && !self.lacks_handle(required_gfid(keep.gfid)?)?)
            }
            Step::TakeOver(_)
            | Step::Fsync(_)
            | Step::Free(_)
            | Step::HealObject(_)
            | Step::HealData(_)
            | Step::HealName(_)
            | Step::HealFile(_)
            | Step::Sync(_)
            | Step::SessionOpen(_)
            | Step::SessionEnd(_)
            | Step::Silence(_)
            | Step::Delegate(_)
            | Step::Open(_)
            | Step::Release(_)
            | Step::Lock(_)
            | Step::Settled(_) => Ok(false),
        }
    }

    /// Returns whether every directory entry that `step` would modify is still in its state from
    /// before the step, as recorded in `step`.
    fn are_entries_unchanged(&self, step: &Step) -> Result<bool, Errno> {
        for effect in &effects_of(step) {
            if let Effect::Name {
                parent,
                name,
                before,
                ..
            } = effect
            {
                let (name, (_, dir)) = (EntryName::new(*parent, name)?, self.dir(*parent)?);
                let found = match self.occupant(dir.as_fd(), &name) {
                    // The file system does not accept the name at all.
                    Err(Errno::NAMETOOLONG | Errno::INVAL | Errno::ILSEQ) => Occupant::Nothing,
                    found => found?,
                };
                if found != before.map_or(Occupant::Nothing, Occupant::Object) {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    fn lacks_handle(&self, gfid: Gfid) -> Result<bool, Errno> {
        match self.stat_handle(&HandleName::of(gfid)) {
            Ok(_) => Ok(false),
            Err(Errno::NOENT) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Removes the orphan marker of `file`, if given, after a failed unlink or rename has left its
    /// directory entry in place. Always returns `true` on success.
    fn keep_named(&self, file: Option<Gfid>) -> Result<bool, Errno> {
        file.map_or(Ok(()), |it| self.unmark_orphan(&HandleName::of(it)))
            .map(|()| true)
    }

    fn xattr_of(&self, gfid: Option<Gfid>, name: &[u8]) -> Result<Option<bytes::Bytes>, Errno> {
        match self.get_xattr(required_gfid(gfid)?, name) {
            Ok(value) => Ok(Some(value)),
            Err(Errno::NODATA | Errno::OPNOTSUPP) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns whether the failed setattr `step` has changed nothing, because its first system call
    /// failed. A setattr sets the size, the owner, the mode and the times in this order.
    fn has_failed_at_first_part(&self, step: &SetAttrStep) -> Result<bool, Errno> {
        let object = self.object(required_gfid(step.gfid)?)?;
        let differs = |wanted: Option<u32>, found| wanted.is_some_and(|it| it != found);
        Ok(if let Some(size) = step.size {
            size != object.size
        } else if step.uid.is_some() || step.gid.is_some() {
            differs(step.uid, object.uid) || differs(step.gid, object.gid)
        } else if let Some(mode) = step.mode {
            mode & 0o7777 != object.mode & 0o7777
        } else {
            !step.drop_capability && step.project == 0
        })
    }

    fn roll_back_keep(&self, step: &KeepStep) -> Result<(), Errno> {
        let kept = required_gfid(step.kept)?;
        let is_staged = |name: &CStr| parse_staged_keep(name).is_some_and(|it| it.0 == kept);
        match names_in(&self.txn)?.iter().find(|it| is_staged(it)) {
            Some(staged) => {
                let owner = required_gfid(step.gfid)?;
                self.while_renaming([owner, kept], || self.unstage_kept(staged, kept, owner))
            }
            None => Ok(()),
        }
    }

    /// Rolls back the move of a deleted file into a snapshot. The file, named `staged` in
    /// `.mortar/txn`, was to get the gfid `kept`. It gets its original gfid `owner` back and
    /// becomes an orphan (a file without a directory entry), which snapshots can also read. If a
    /// crash interrupts this, recovery starts over.
    pub(in crate::brick) fn unstage_kept(
        &self,
        staged: &CStr,
        kept: Gfid,
        owner: Gfid,
    ) -> Result<(), Errno> {
        if !self.lacks_handle(owner)? {
            return Err(Errno::EXIST);
        }
        let stat = rustix::fs::statat(&self.txn, staged, AtFlags::SYMLINK_NOFOLLOW)?;
        let linked = self.stat_handle(&HandleName::of(kept));
        if linked.is_ok_and(|it| it.st_ino == stat.st_ino) {
            self.drop_handle(kept)?;
        }
        let (handle, file) = (
            HandleName::of(owner),
            XattrTarget::Entry(self.txn.as_fd(), staged),
        );
        self.mark_orphan(&handle)?;
        let mut buffer = [0; XATTR_BYTES_MAX];
        let len = xattr::get(file, XATTR, &mut buffer)?;
        let stored =
            ObjectXattr::decode(&buffer[..len], self.number_at_open).ok_or(Errno::INVAL)?;
        self.digests
            .arrays
            .rename(self.private.as_fd(), kept, owner)?;
        let restored = ObjectXattr {
            gfid: owner,
            ..stored
        };
        xattr::set(file, XATTR, restored.encode().bytes())?;
        self.in_bucket(&handle, || {
            self.rename_noreplace(&self.txn, staged, &self.handle, handle.c_str())
        })
    }
}

/// Parses `name`, the temporary name in `.mortar/txn` of a deleted file that is being moved into a
/// snapshot. Returns (new gfid, original gfid), or `None` for any other name.
pub(in crate::brick) fn parse_staged_keep(name: &CStr) -> Option<(Gfid, Gfid)> {
    let mut words = name.to_str().ok()?.strip_prefix("keep ")?.splitn(3, ' ');
    let (kept, entry) = (words.next()?.parse().ok()?, words.nth(1)?);
    Some((kept, HistoryName::from_entry(0, entry.as_bytes())?.owner))
}
