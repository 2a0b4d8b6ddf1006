//! Keeps the inode of a removed file for a snapshot, under a new gfid.
//!
//! The file's handle is first renamed into `txn/`, under a name that describes the rest. Crash
//! recovery completes the step from there.

use std::ffi::{CStr, CString};
use std::os::fd::AsFd;

use mortar_common::Gfid;
use mortar_proto::data::KeepStep;
use rustix::fs::AtFlags;
use rustix::io::Errno;

use super::{ChangeStamp, required_gfid};
use crate::brick::digests::Digest;
use crate::brick::disk_format::{EntryName, HandleName, ObjectXattr, XATTR, XATTR_BYTES_MAX};
use crate::brick::inode_cache::Touch;
use crate::brick::open_brick::OpenBrick;
use crate::brick::xattr::{self, XattrTarget};

const PREFIX: &str = "keep ";

impl OpenBrick {
    /// Preserves an unlinked file for a snapshot: moves its inode into the directory of the
    /// snapshot's saved files, under a new gfid.
    pub(super) fn keep(&self, stamp: ChangeStamp, step: &KeepStep) -> Result<(), Errno> {
        let gfids = [required_gfid(step.gfid)?, required_gfid(step.kept)?];
        self.while_renaming(gfids, || self.stage_and_install(stamp, step))
    }

    fn stage_and_install(&self, stamp: ChangeStamp, step: &KeepStep) -> Result<(), Errno> {
        let gfid = required_gfid(step.gfid)?;
        let kept = required_gfid(step.kept)?;
        let folder = required_gfid(step.folder)?;
        let handle = HandleName::of(gfid);
        let name = EntryName::new(folder, &step.name)?;
        let staged = [format!("{PREFIX}{kept} {folder} ").as_bytes(), name.bytes()].concat();
        let staged = CString::new(staged).map_err(|_| Errno::INVAL)?;
        let (folder_inode, _) = self.dir(folder)?;
        match self.stat_handle(&handle) {
            Ok(stat) if stat.st_nlink == 1 => {
                self.write_back(&self.file(gfid)?.0)?;
                self.uncache_around(gfid, || {
                    rustix::fs::renameat(&self.handle, handle.c_str(), &self.txn, &*staged)
                })?;
            }
            Ok(_) => return Err(Errno::BUSY),
            // An earlier attempt has got further.
            Err(Errno::NOENT) => {}
            Err(error) => return Err(error),
        }
        self.unmark_orphan(&handle)?;
        match self.finish_keep(&staged).ok_or(Errno::INVAL)? {
            Err(Errno::NOENT) => self.cached_inode(kept).map(drop)?,
            other => other?,
        }
        self.listings.add_entry(folder, name.bytes(), libc::S_IFREG);
        self.touch(&folder_inode, Touch::Content, stamp.time, stamp.number);
        Ok(())
    }

    /// Completes the move of a deleted file into a snapshot's directory. `staged` is the file's
    /// temporary name in `.mortar/txn`. Returns `None` if `staged` is not the name of such a move.
    pub(in crate::brick) fn finish_keep(&self, staged: &CStr) -> Option<Result<(), Errno>> {
        let mut words = staged.to_str().ok()?.strip_prefix(PREFIX)?.splitn(3, ' ');
        let kept = words.next()?.parse().ok()?;
        let folder = words.next()?.parse().ok()?;
        Some(self.install_kept(
            staged,
            kept,
            folder,
            &EntryName::unchecked(words.next()?.as_bytes()),
        ))
    }

    fn install_kept(
        &self,
        staged: &CStr,
        gfid: Gfid,
        folder: Gfid,
        name: &EntryName,
    ) -> Result<(), Errno> {
        let file = XattrTarget::Entry(self.txn.as_fd(), staged);
        let mut buffer = [0; XATTR_BYTES_MAX];
        let len = xattr::get(file, XATTR, &mut buffer)?;
        let stored = ObjectXattr::decode(&buffer[..len], self.number_at_open).ok_or(Errno::IO)?;
        if stored.digest.is_some_and(Digest::has_array) {
            self.digests
                .arrays
                .rename(self.private.as_fd(), stored.gfid, gfid)?;
        }
        xattr::set(file, XATTR, ObjectXattr { gfid, ..stored }.encode().bytes())?;
        let handle = HandleName::of(gfid);
        let (_, dir) = self.dir(folder)?;
        let _creating = self.link_locks.begin_transition(gfid);
        // As in a create, the handle precedes the entry.
        match self.in_bucket(&handle, || {
            rustix::fs::linkat(
                &self.txn,
                staged,
                &self.handle,
                handle.c_str(),
                AtFlags::empty(),
            )
        }) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(error) => return Err(error),
        }
        match self.create_entry(folder, dir.as_fd(), name, gfid, || {
            self.rename_noreplace(&self.txn, staged, &dir, name.c_str())
        })? {
            super::EntryCreated::Now => Ok(()),
            // A heal has copied the file.
            super::EntryCreated::Before => {
                rustix::fs::unlinkat(&self.txn, staged, AtFlags::empty())
            }
        }
    }
}
