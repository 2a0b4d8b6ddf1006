//! Applies ordered changes to the disk, with one submodule per kind of change. Submodules return
//! plain errnos; [`OpenBrick::apply`] adds the context.

mod bad_blocks;
mod create;
mod heal;
mod heal_entry;
mod keep;
mod link;
mod lost_and_found;
mod refusal;
mod rename;
mod set_aside;
mod setattr;
mod unlink;
mod write;
mod xattrs;

pub(super) use lost_and_found::LOST_AND_FOUND;
pub(super) use refusal::parse_staged_keep;
pub(super) use rename::PENDING_PREFIX;
pub(super) use unlink::FREE_PREFIX;
#[cfg(test)]
pub(super) use unlink::FREE_WHOLE_BYTES_MAX;
pub(super) use write::punch;

use std::os::fd::{AsFd, BorrowedFd};

use mortar_common::Gfid;
use mortar_proto::data::change::Step;
use mortar_proto::data::{Change, Time, UnlinkStep};
use rustix::io::Errno;

use super::ballast::BallastUse;
use super::digests::EntryChange;
use super::disk_format::EntryName;
use super::inode_cache::Touch;
use super::open_brick::OpenBrick;
use super::store::BrickError;
use crate::steps::{Effect, effects_of, is_batched, is_heal, is_memory_only, step_info};

/// The timestamp and change number that the primary assigned to a change.
#[derive(Clone, Copy)]
pub(super) struct ChangeStamp {
    pub time: Time,
    pub number: u64,
}

/// The current occupant of a directory entry name: nothing, a volume object, or a stray without a
/// gfid.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Occupant {
    Nothing,
    Object(Gfid),
    Stray,
}

impl OpenBrick {
    /// Applies to the disk one change that the primary has ordered. `payload` holds the data of a
    /// write or of a healed block. The change may not be durable until the next sync.
    ///
    /// Ignores changes to in-memory state, such as locks. Records the change number in
    /// `.mortar/applied`, except for heals, syncs and writes that complete no request. A disk error
    /// marks the brick as failed.
    pub fn apply(&self, change: &Change, payload: &[u8]) -> Result<(), BrickError> {
        let Some(step) = &change.step else {
            return Ok(());
        };
        if is_memory_only(step) {
            return Ok(());
        }
        self.check_failed()?;
        self.reserve_change(change.number)?;
        let stamp = ChangeStamp {
            time: change
                .logged
                .map_or(change.time, |it| it.time)
                .unwrap_or_default(),
            number: change.number,
        };
        let apply_step = || match (step, &change.revocation) {
            (Step::Rename(step), Some(_)) => self.undo_rename(stamp, step),
            _ => self.apply_step(stamp, step, payload),
        };
        let apply = || match apply_step() {
            Err(Errno::IO) if self.discard_bad_blocks(step)? => apply_step(),
            // A file system that accepts only UTF-8 names.
            Err(Errno::ILSEQ) => Err(Errno::INVAL),
            applied => applied,
        };
        // Emergency space does not help against a limit, so that error bypasses the retries.
        let apply_within_limits = || match apply() {
            Err(error) if self.is_full_by_limit(step, error) => Ok(Err(error)),
            applied => applied.map(Ok),
        };
        let applied = self.account_step(step, || match ballast_use_of(step) {
            None => apply(),
            Some(purpose) => self.retry_with_ballast(purpose, apply_within_limits)?,
        });
        applied.map_err(|error| self.error(error, || describe(change.number, step)))?;
        if change.revocation.is_some()
            && let Step::Unlink(UnlinkStep {
                gfid: Some(file), ..
            }) = step
            && let Ok(inode) = self.cached_inode(*file)
        {
            // The ctime must be the same, whether or not this replica had made the revoked link.
            self.touch(&inode, Touch::Attributes, stamp.time, stamp.number);
        }
        if !is_heal(change) && !is_batched(change) {
            self.applied.advance(change.number);
        }
        Ok(())
    }

    fn apply_step(&self, stamp: ChangeStamp, step: &Step, payload: &[u8]) -> Result<(), Errno> {
        match step {
            Step::Create(step) => self.create(stamp, step),
            Step::Link(step) => self.link(stamp, step),
            Step::Unlink(step) => self.unlink(stamp, step),
            Step::Rmdir(step) => self.rmdir(stamp, step),
            Step::Rename(step) => self.rename(stamp, step),
            Step::Setattr(step) if step.project != 0 => self.set_project(stamp, step),
            Step::Setattr(step) => self.set_attr(stamp, step),
            Step::Write(step) => self.write(stamp, step, payload),
            Step::Fallocate(step) => self.fallocate(stamp, step),
            Step::CopyRange(step) => self.copy_range(stamp, step),
            Step::Setxattr(step) => self.set_xattr(stamp, step),
            Step::Removexattr(step) => self.remove_xattr(stamp, step),
            Step::Fsync(step) if step.whole_brick => {
                self.write_back_all()?;
                self.sync_disk()
            }
            Step::Fsync(step) => self.sync_object(required_gfid(step.gfid)?, step.data_only),
            Step::Free(step) => match &step.lost_path {
                None => self.free_orphan(required_gfid(step.gfid)?),
                Some(path) => self.move_to_lost_and_found(required_gfid(step.gfid)?, path),
            },
            Step::Keep(step) => self.keep(stamp, step),
            Step::HealObject(step) => {
                let gfid = step.object.and_then(|it| it.gfid);
                self.uncache_removed(self.heal_object(stamp, step), &[gfid])
            }
            Step::TakeOver(step) => self.adopt_migrated(stamp, step),
            Step::HealData(step) => {
                self.uncache_removed(self.heal_data(step, payload), &[step.gfid])
            }
            Step::HealName(step) => self.heal_entry(stamp, step),
            Step::HealFile(step) => self.heal_file(stamp, step, payload),
            // The caller handles `Sync` by calling `Store::sync_all`. The other steps affect only
            // in-memory state.
            Step::Sync(_)
            | Step::SessionOpen(_)
            | Step::SessionEnd(_)
            | Step::Silence(_)
            | Step::Delegate(_)
            | Step::Open(_)
            | Step::Release(_)
            | Step::Lock(_)
            | Step::Settled(_) => Ok(()),
        }
    }

    fn occupant(&self, dir: BorrowedFd<'_>, name: &EntryName) -> Result<Occupant, Errno> {
        match self.gfid_at(dir, name.c_str()) {
            Ok(Some(gfid)) => Ok(Occupant::Object(gfid)),
            Ok(None) => Ok(Occupant::Stray),
            Err(Errno::NOENT) => Ok(Occupant::Nothing),
            Err(error) => Err(error),
        }
    }

    /// Idempotently creates the directory entry `name` for the object `gfid`, by calling `make`.
    /// `dir` is the open directory and `parent` is its gfid.
    ///
    /// Succeeds if the entry already refers to `gfid`, and fails with EEXIST if it refers to
    /// another object. An existing entry without a gfid is moved aside to `.mortar/stray`.
    fn create_entry(
        &self,
        parent: Gfid,
        dir: BorrowedFd<'_>,
        name: &EntryName,
        gfid: Gfid,
        make: impl Fn() -> Result<(), Errno>,
    ) -> Result<EntryCreated, Errno> {
        let inode = self.cached_inode(parent)?;
        let make = || self.change_entries([EntryChange::Add(&inode, name)], &make);
        match make() {
            Ok(()) => return Ok(EntryCreated::Now),
            Err(Errno::EXIST) => {}
            Err(error) => return Err(error),
        }
        match self.occupant(dir, name)? {
            Occupant::Object(there) if there == gfid => Ok(EntryCreated::Before),
            Occupant::Object(_) => Err(Errno::EXIST),
            Occupant::Stray => {
                self.move_stray(parent, dir, name)?;
                make().map(|()| EntryCreated::Now)
            }
            Occupant::Nothing => make().map(|()| EntryCreated::Now),
        }
    }

    /// Moves all entries without a gfid from the directory `gfid` to `.mortar/stray`, so that the
    /// directory can be removed.
    fn move_strays_out(&self, gfid: Gfid) -> Result<(), Errno> {
        let (_, fd) = self.dir(gfid)?;
        let mut strays = Vec::new();
        super::handle::each_entry(&fd, &mut |name, _| {
            if self.gfid_at(fd.as_fd(), name)?.is_none() {
                strays.push(EntryName::unchecked(name.to_bytes()));
            }
            Ok(())
        })?;
        for name in &strays {
            self.move_stray(gfid, fd.as_fd(), name)?;
        }
        Ok(())
    }
}

/// Whether a directory entry was just created or already existed from an earlier attempt at the
/// same change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum EntryCreated {
    Now,
    Before,
}

/// Unwraps a gfid field that the protocol requires; fails with EINVAL if it is missing.
fn required_gfid(gfid: Option<Gfid>) -> Result<Gfid, Errno> {
    gfid.ok_or(Errno::INVAL)
}

/// Classifies the change `step` as user data or metadata, which determines how much of the brick's
/// emergency space the change may use on a full disk. Returns `None` for heals of an object or its
/// data, which can be resent later, and for reservations, which may fail: they get no emergency space.
fn ballast_use_of(step: &Step) -> Option<BallastUse> {
    match step {
        Step::HealObject(_) | Step::HealData(_) | Step::HealFile(_) => None,
        Step::Fallocate(step) if step.reserve => None,
        Step::Create(_)
        | Step::Link(_)
        | Step::Write(_)
        | Step::Fallocate(_)
        | Step::CopyRange(_)
        | Step::Setxattr(_)
        | Step::TakeOver(_) => Some(BallastUse::UserData),
        Step::Unlink(_)
        | Step::Rmdir(_)
        | Step::Rename(_)
        | Step::Setattr(_)
        | Step::Removexattr(_)
        | Step::Fsync(_)
        | Step::Free(_)
        | Step::Keep(_)
        | Step::HealName(_)
        | Step::Sync(_)
        | Step::SessionOpen(_)
        | Step::SessionEnd(_)
        | Step::Silence(_)
        | Step::Delegate(_)
        | Step::Open(_)
        | Step::Release(_)
        | Step::Lock(_)
        | Step::Settled(_) => Some(BallastUse::Metadata),
    }
}

/// Describes a change for an error message: its number, its operation and the objects involved.
fn describe(number: u64, step: &Step) -> String {
    let mut what = format!("change {number}, {}", step_info(step).verb);
    for effect in &effects_of(step) {
        match effect {
            Effect::Name { parent, name, .. } => {
                what += &format!(" '{}' in {parent}", String::from_utf8_lossy(name));
            }
            Effect::Creates(gfid)
            | Effect::Changes(gfid)
            | Effect::Renames(gfid)
            | Effect::Unlinks(gfid)
            | Effect::Removes(gfid)
            | Effect::Frees(gfid)
            | Effect::Syncs(gfid) => what += &format!(" {gfid}"),
            Effect::Writes(_, range) => what += &format!(" at {}", range.start),
            Effect::Reads(gfid, _) => what += &format!(" from {gfid} to"),
            Effect::Needs(_)
            | Effect::TouchesVisibleParent(_)
            | Effect::MovesDirectory
            | Effect::Opens(..)
            | Effect::OpensForRequester
            | Effect::Closes(..)
            | Effect::Locks(..)
            | Effect::Session(_) => {}
        }
    }
    what
}
