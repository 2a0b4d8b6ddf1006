//! Rebuilds all handles by walking the directory tree. Handles become stale when a brick is
//! restored from a backup or a crash interrupts an operation.

use std::ffi::CStr;
use std::os::fd::{AsFd, OwnedFd};

use mortar_common::Gfid;
use rustix::fs::{AtFlags, Mode};
use rustix::io::Errno;

use super::disk_format::HandleName;
use super::durable::OPEN_DIR;
use super::handle::{KernelHandle, each_entry};
use super::open_brick::OpenBrick;

impl OpenBrick {
    /// Returns how many times the brick's gfid index has been rebuilt since the brick was opened.
    /// Blocks while a rebuild is running. [`OpenBrick::rewrite_handles`] takes this number to detect
    /// that another thread has rebuilt the index in the meantime.
    pub fn walks(&self) -> u64 {
        self.walks.lock_unless_empty().map_or(0, |walks| *walks)
    }

    /// Rebuilds the gfid index `.mortar/handle` by walking the brick's tree and `.mortar/orphan`.
    /// Rewrites the handles of all directories, and the missing or stale handles of files. Does
    /// nothing if another rebuild has completed since [`OpenBrick::walks`] returned `walks_before`.
    pub fn rewrite_handles(&self, walks_before: u64) -> Result<(), Errno> {
        let mut walks = self.walks.lock();
        if *walks != walks_before {
            return Ok(());
        }
        tracing::info!(brick = %self.path.display(), "scanning the brick's directory tree to rebuild its gfid handles");
        let mut pending = vec![KernelHandle::of(self.root.as_fd())?];
        pending.push(KernelHandle::of(self.orphan.as_fd())?);
        while let Some(handle) = pending.pop() {
            let dir = match handle.open_dir(self.root.as_fd()) {
                Ok(dir) => dir,
                Err(Errno::STALE | Errno::NOENT) => continue,
                Err(error) => return Err(error),
            };
            self.rebuild_handles_in(&dir, &mut pending)?;
        }
        *walks += 1;
        Ok(())
    }

    fn rebuild_handles_in(
        &self,
        dir: &OwnedFd,
        pending: &mut Vec<KernelHandle>,
    ) -> Result<(), Errno> {
        each_entry(dir, &mut |name, _| {
            let Ok(Some(gfid)) = self.gfid_at(dir.as_fd(), name) else {
                return Ok(());
            };
            match rustix::fs::openat(dir, name, OPEN_DIR, Mode::empty()) {
                Ok(child) => {
                    self.write_dir_handle(gfid, child.as_fd())?;
                    pending.push(KernelHandle::of(child.as_fd())?);
                }
                Err(Errno::NOTDIR | Errno::LOOP | Errno::NXIO) => {
                    self.relink_handle(dir, name, gfid)?;
                }
                Err(Errno::NOENT) => {}
                Err(error) => return Err(error),
            }
            Ok(())
        })
    }

    /// Makes the handle of `gfid` in `.mortar/handle` a hard link to the entry `name` in `dir`,
    /// replacing a handle that refers to another inode. Does nothing if the entry is gone or now
    /// has another gfid.
    fn relink_handle(&self, dir: &OwnedFd, name: &CStr, gfid: Gfid) -> Result<(), Errno> {
        let handle = HandleName::of(gfid);
        let flags = AtFlags::empty();
        let _names = self.link_locks.of(gfid);
        let entry = match rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(entry) if self.gfid_at(dir.as_fd(), name) == Ok(Some(gfid)) => entry,
            Ok(_) | Err(Errno::NOENT) => return Ok(()),
            Err(error) => return Err(error),
        };
        let renewed = match self.stat_handle(&handle) {
            Ok(stat) if stat.st_ino == entry.st_ino => Ok(()),
            // The handle is a separate copy: the brick was restored by a tool that does not
            // preserve hard links.
            Ok(_) => {
                let temporary = format!("handle-{gfid}");
                let _ = rustix::fs::unlinkat(&self.txn, &*temporary, flags);
                rustix::fs::linkat(dir, name, &self.txn, &*temporary, flags).and_then(|()| {
                    rustix::fs::renameat(&self.txn, &*temporary, &self.handle, handle.c_str())
                })
            }
            Err(Errno::NOENT) => self.in_bucket(&handle, || {
                rustix::fs::linkat(dir, name, &self.handle, handle.c_str(), flags)
            }),
            Err(error) => Err(error),
        };
        match renewed {
            // The entry was removed, or the handle created, concurrently.
            Err(Errno::NOENT | Errno::EXIST) => Ok(()),
            other => other,
        }
    }
}
