//! Applies renames: plain, no-replace, exchange and whiteout.

use std::ffi::CStr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use mortar_common::Gfid;
use mortar_common::ProjectId;
use mortar_proto::data::{Change, RenameMode, RenameStep, change::Step};
use mortar_sys::is_planted;
use prost::Message;
use rustix::fs::{AtFlags, Mode, OFlags, RenameFlags};
use rustix::io::Errno;

use super::create::NewObject;
use super::unlink::OnLastUnlink;
use super::{ChangeStamp, Occupant, required_gfid};
use crate::brick::digests::EntryChange;
use crate::brick::disk_format::{EntryName, HandleName};
use crate::brick::durable::{self, OPEN};
use crate::brick::inode_cache::{CachedInode, Dirty, InodeState, Touch};
use crate::brick::open_brick::OpenBrick;

/// Name prefix of a pending change in `txn/`, which crash recovery completes. The entry is a
/// symlink whose target is the hex-encoded change, or a file with that content if it is too long.
pub(in crate::brick) const PENDING_PREFIX: &str = "change-";

/// Upper bound on the length of a pending change.
const PENDING_BYTES_MAX: usize = 4096;

/// The source or destination of a rename.
struct RenameEnd {
    parent: Gfid,
    parent_inode: Arc<CachedInode>,
    dir: Arc<OwnedFd>,
    name: EntryName,
}

impl RenameEnd {
    fn open(inner: &OpenBrick, parent: Option<Gfid>, name: &[u8]) -> Result<Self, Errno> {
        let parent = required_gfid(parent)?;
        let name = EntryName::new(parent, name)?;
        let (inode, dir) = inner.dir(parent)?;
        Ok(RenameEnd {
            parent,
            parent_inode: inode,
            dir,
            name,
        })
    }

    fn removal(&self) -> EntryChange<'_> {
        EntryChange::Remove(&self.parent_inode, &self.name)
    }

    fn occupant(&self, inner: &OpenBrick) -> Result<Occupant, Errno> {
        inner.occupant(self.dir.as_fd(), &self.name)
    }
}

impl OpenBrick {
    pub(super) fn rename(&self, stamp: ChangeStamp, step: &RenameStep) -> Result<(), Errno> {
        let from = RenameEnd::open(self, step.from_parent, &step.from_name)?;
        let to = RenameEnd::open(self, step.to_parent, &step.to_name)?;
        let moved = match step.gfid {
            Some(meant) => meant,
            None if let Occupant::Object(there) = from.occupant(self)? => there,
            None => return Err(Errno::NOENT),
        };
        match step.how() {
            RenameMode::RenameExchange => self.exchange(&from, &to, moved, step.replaced)?,
            RenameMode::RenameWhiteout | RenameMode::RenameWhiteoutNoreplace => {
                self.rename_whiteout(stamp, step, &from, &to, moved)?
            }
            RenameMode::RenameReplace | RenameMode::RenameNoreplace => {
                self.rename_one(stamp, step, &from, &to, moved)?;
            }
        }
        let inode = self.cached_inode(moved)?;
        self.listings
            .add_entry(to.parent, to.name.bytes(), inode.file_type);
        if step.unseen {
            for inode in [&inode, &from.parent_inode, &to.parent_inode] {
                self.update(inode, |state| state.touch_unseen(stamp.number));
            }
            self.restore_mtime(&from.parent_inode);
            self.restore_mtime(&to.parent_inode);
            return Ok(());
        }
        self.touch(&inode, Touch::Attributes, stamp.time, stamp.number);
        if let (RenameMode::RenameExchange, Some(other)) = (step.how(), step.replaced) {
            let other = self.cached_inode(other)?;
            self.listings
                .add_entry(from.parent, from.name.bytes(), other.file_type);
            self.touch(&other, Touch::Attributes, stamp.time, stamp.number);
        }
        self.touch(&from.parent_inode, Touch::Content, stamp.time, stamp.number);
        self.touch(&to.parent_inode, Touch::Content, stamp.time, stamp.number);
        self.touch_visible_parent(stamp, step.from_shown_in)?;
        self.touch_visible_parent(stamp, step.to_shown_in)
    }

    /// Renames the object `moved` from `from` to `to`. Succeeds if the rename was already applied,
    /// and fails with ESTALE if `from` holds another object.
    ///
    /// An object at `to` is replaced if it is `step.replaced`; any other one causes EEXIST. An
    /// entry without a gfid at `to` is moved to `.mortar/stray`.
    fn rename_one(
        &self,
        stamp: ChangeStamp,
        step: &RenameStep,
        from: &RenameEnd,
        to: &RenameEnd,
        moved: Gfid,
    ) -> Result<(), Errno> {
        let source = from.occupant(self)?;
        let rename = || {
            self.change_entries(
                [from.removal(), EntryChange::Add(&to.parent_inode, &to.name)],
                || self.rename_noreplace(&from.dir, from.name.c_str(), &to.dir, to.name.c_str()),
            )
        };
        if source == Occupant::Object(moved) && step.replaced.is_none() {
            match rename() {
                Err(Errno::EXIST) => {}
                outcome => return outcome,
            }
        }
        let there = to.occupant(self)?;
        match source {
            Occupant::Object(source) if source == moved => {}
            Occupant::Nothing | Occupant::Stray if there == Occupant::Object(moved) => {
                return step
                    .replaced
                    .map_or(Ok(()), |gone| self.finish_removal(gone));
            }
            // The source entry is already the whiteout: an earlier attempt got this far.
            Occupant::Object(source) if Some(source) == step.whiteout => return Ok(()),
            Occupant::Nothing => return Err(Errno::NOENT),
            Occupant::Object(_) | Occupant::Stray => return Err(Errno::STALE),
        }
        match there {
            // Both entries are hard links to one object: rename(2) does nothing.
            Occupant::Object(same) if same == moved => Ok(()),
            Occupant::Object(target) if Some(target) == step.replaced => {
                self.replace(stamp, step, from, to, target)
            }
            Occupant::Object(_) => Err(Errno::EXIST),
            Occupant::Stray => {
                self.move_stray(to.parent, to.dir.as_fd(), &to.name)?;
                rename()
            }
            Occupant::Nothing => rename(),
        }
    }

    fn replace(
        &self,
        stamp: ChangeStamp,
        step: &RenameStep,
        from: &RenameEnd,
        to: &RenameEnd,
        target: Gfid,
    ) -> Result<(), Errno> {
        let rename = || {
            self.change_entries([from.removal()], || {
                rustix::fs::renameat(&from.dir, from.name.c_str(), &to.dir, to.name.c_str())
            })
        };
        if !self.cached_inode(target)?.is_dir() {
            return self.remove_entry(
                stamp.number,
                Some(stamp.time),
                target,
                OnLastUnlink::of(step.replaced_orphan),
                rename,
            );
        }
        if let Err(error) = rename() {
            if error != Errno::NOTEMPTY && error != Errno::EXIST {
                return Err(error);
            }
            self.move_strays_out(target)?;
            rename()?;
        }
        self.forget_dir(target)
    }

    fn exchange(
        &self,
        from: &RenameEnd,
        to: &RenameEnd,
        moved: Gfid,
        other: Option<Gfid>,
    ) -> Result<(), Errno> {
        let other = required_gfid(other)?;
        let (here, there) = (from.occupant(self)?, to.occupant(self)?);
        if (here, there) == (Occupant::Object(other), Occupant::Object(moved)) {
            return Ok(());
        }
        if (here, there) != (Occupant::Object(moved), Occupant::Object(other)) {
            return Err(if there == Occupant::Nothing {
                Errno::NOENT
            } else {
                Errno::STALE
            });
        }
        let flags = RenameFlags::EXCHANGE;
        rustix::fs::renameat_with(
            &from.dir,
            from.name.c_str(),
            &to.dir,
            to.name.c_str(),
            flags,
        )
    }

    /// Renames `moved` and leaves an overlayfs whiteout at the source entry.
    ///
    /// The kernel's RENAME_WHITEOUT would create a whiteout without a gfid. So the whiteout is
    /// created in `.mortar/handle` and linked into place after the rename. The change is logged in
    /// `.mortar/txn` until both steps are done, for crash recovery.
    ///
    /// If `moved` is a pointer (an entry for an object in another replica set), the whiteout goes
    /// into another directory than the one that the rename frees an entry in. That link may fail,
    /// so it is created first.
    fn rename_whiteout(
        &self,
        stamp: ChangeStamp,
        step: &RenameStep,
        from: &RenameEnd,
        to: &RenameEnd,
        moved: Gfid,
    ) -> Result<(), Errno> {
        let whiteout = required_gfid(step.whiteout)?;
        // The whiteout of a pointer belongs in the directory that clients see.
        let visible_parent = step.from_shown_in.or(step.from_parent);
        let left = RenameEnd::open(self, visible_parent, &step.from_name)?;
        let pending = format!("{PENDING_PREFIX}{}", stamp.number);
        let change = Change {
            number: stamp.number,
            time: Some(stamp.time),
            step: Some(Step::Rename(step.clone())),
            ..Change::default()
        };
        let mut text = String::new();
        for byte in change.encode_to_vec() {
            text.push_str(&format!("{byte:02x}"));
        }
        match rustix::fs::symlinkat(&*text, &self.txn, &*pending) {
            Ok(()) | Err(Errno::EXIST) => {}
            // XFS limits a target to 1 KiB.
            Err(Errno::NAMETOOLONG) => {
                let flags = OPEN | OFlags::WRONLY | OFlags::CREATE;
                let file = rustix::fs::openat(&self.txn, &*pending, flags, Mode::RUSR)?;
                durable::write_all(&file, 0, text.as_bytes())?;
                durable::sync_data(file.as_fd())?;
            }
            Err(error) => return Err(error),
        }
        let link = || {
            let (handle, dir, name) = (HandleName::of(whiteout), &left.dir, &left.name);
            self.create_entry(left.parent, dir.as_fd(), name, whiteout, || {
                rustix::fs::linkat(
                    &self.handle,
                    handle.c_str(),
                    dir,
                    name.c_str(),
                    AtFlags::empty(),
                )
            })
        };
        let done = self
            .create_whiteout(stamp, whiteout, step)
            .and_then(|inode| {
                if left.parent == from.parent || is_planted("link-whiteout-last") {
                    self.rename_one(stamp, step, from, to, moved)?;
                    return link().map(|_| inode);
                }
                link()?;
                if let Err(error) = self.rename_one(stamp, step, from, to, moved) {
                    if from.occupant(self)? == Occupant::Object(moved) {
                        self.remove_whiteout(stamp, &left, whiteout)?;
                    }
                    return Err(error);
                }
                Ok(inode)
            });
        rustix::fs::unlinkat(&self.txn, &*pending, AtFlags::empty())?;
        if let Some(inode) = done? {
            self.insert_new(inode);
        }
        self.listings
            .add_entry(left.parent, left.name.bytes(), libc::S_IFCHR);
        Ok(())
    }

    /// Applies `step`, a rename that reverses an earlier one. First removes any whiteout that the
    /// earlier rename left at the old name, which only some replicas have.
    pub(super) fn undo_rename(&self, stamp: ChangeStamp, step: &RenameStep) -> Result<(), Errno> {
        if let Some(whiteout) = step.replaced {
            let at = RenameEnd::open(self, step.to_shown_in.or(step.to_parent), &step.to_name)?;
            self.remove_whiteout(stamp, &at, whiteout)?;
        }
        self.rename(stamp, step)
    }

    /// Unlinks and frees the overlayfs whiteout `whiteout` if the directory entry `at` refers to
    /// it. Keeps the parent directory's timestamps.
    fn remove_whiteout(
        &self,
        stamp: ChangeStamp,
        at: &RenameEnd,
        whiteout: Gfid,
    ) -> Result<(), Errno> {
        if at.occupant(self)? == Occupant::Object(whiteout) {
            self.remove_entry(stamp.number, None, whiteout, OnLastUnlink::Free, || {
                self.change_entries([at.removal()], || {
                    rustix::fs::unlinkat(&at.dir, at.name.c_str(), AtFlags::empty())
                })
            })?;
            self.update(&at.parent_inode, |state| state.mark_dirty(Dirty::Times));
            self.restore_mtime(&at.parent_inode);
        }
        Ok(())
    }

    /// Creates the overlayfs whiteout device `gfid` in `.mortar/handle`, without a directory entry.
    /// Returns `None` if it already exists.
    fn create_whiteout(
        &self,
        stamp: ChangeStamp,
        gfid: Gfid,
        step: &RenameStep,
    ) -> Result<Option<CachedInode>, Errno> {
        let mut state = InodeState::new(stamp.time, stamp.time, stamp.number, stamp.number);
        state.project = ProjectId(step.whiteout_project);
        let new = NewObject {
            gfid,
            mode: libc::S_IFCHR,
            uid: step.whiteout_uid,
            gid: step.whiteout_gid,
            rdev: 0,
            target: &[],
            content: &[],
            acl_access: &[],
            acl_default: &[],
            placement: &[],
            state,
            atime: stamp.time,
        };
        match self.create_node_at_handle(&new) {
            Ok(inode) => Ok(Some(inode)),
            // An interrupted attempt may have left the handle without its attributes.
            Err(Errno::EXIST) if self.stat_handle(&HandleName::of(gfid))?.st_nlink == 1 => {
                self.drop_handle(gfid)?;
                self.create_node_at_handle(&new).map(Some)
            }
            Err(Errno::EXIST) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Replays a RENAME_WHITEOUT rename that a crash interrupted. `name` is its record in
    /// `.mortar/txn`. Succeeds without renaming if the record cannot be decoded or the directory
    /// entries no longer match the change.
    pub(in crate::brick) fn finish_pending(&self, name: &CStr) -> Result<(), Errno> {
        let text = match rustix::fs::readlinkat(&self.txn, name, Vec::new()) {
            Err(Errno::INVAL) => {
                let file = rustix::fs::openat(&self.txn, name, OPEN, Mode::empty())?;
                let mut text = vec![0; PENDING_BYTES_MAX];
                let len = rustix::io::read(&file, &mut text[..])?;
                text.truncate(len);
                text
            }
            target => target?.into_bytes(),
        };
        let digit = |byte: u8| char::from(byte).to_digit(16).map(|digit| digit as u8);
        let bytes: Option<Vec<u8>> = text
            .chunks_exact(2)
            .map(|pair| Some(digit(pair[0])? << 4 | digit(pair[1])?))
            .collect();
        let change = bytes.and_then(|bytes| Change::decode(&*bytes).ok());
        match change {
            Some(Change {
                number,
                time,
                step: Some(Step::Rename(step)),
                ..
            }) => {
                let stamp = ChangeStamp {
                    time: time.unwrap_or_default(),
                    number,
                };
                match self.rename(stamp, &step) {
                    // The rename had not started, or a later change has superseded it.
                    Err(Errno::NOENT | Errno::STALE | Errno::EXIST) => Ok(()),
                    other => other,
                }
            }
            // Incomplete record: the crash happened before the first step.
            _ => Ok(()),
        }
    }
}
