//! Handles stale dentries of directories that another mount has removed.
//!
//! On ESTALE the kernel resolves the whole path again and retries once. The exception is the lookup
//! of the name that mkdir(2), symlink(2) or link(2) is about to create: there the kernel continues
//! only if the name does not exist.

use bytes::Bytes;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Caller, Lookup};

use crate::cache::NodeId;
use crate::fs::coherence::syscall_retries::Cause;
use crate::fs::{Fs, FsResult};

/// Maximum number of components in a path. The kernel allows no longer paths.
const DEPTH_MAX: usize = 2048;

impl Fs {
    /// Chooses the error for a request on the deleted inode `node`. Normally returns ESTALE, on
    /// which the kernel resolves the path again and retries once. If `node` is a directory and the
    /// calling thread has just received ESTALE for a deleted directory, returns ENOENT, so that the
    /// application does not see ESTALE.
    pub fn deleted_object_error(&self, caller: Caller, node: NodeId) -> FsError {
        let last = self.inodes.last_attrs(node);
        if last.is_none_or(|attrs| attrs.file_type() != libc::S_IFDIR) {
            return FsError::Stale;
        }
        if self
            .retries
            .take_estale(caller.pid, Cause::DeletedDirectory)
        {
            return FsError::NotFound;
        }
        self.retries
            .record_estale(caller.pid, Cause::DeletedDirectory);
        FsError::Stale
    }

    /// Marks the end of the kernel's retry of a system call that got ESTALE for a deleted
    /// directory. The calling thread's next access to a deleted directory then counts as a first
    /// attempt and gets ESTALE, not ENOENT.
    pub fn clear_dir_retry(&self, caller: Caller) {
        self.retries
            .take_estale(caller.pid, Cause::DeletedDirectory);
    }

    /// Chooses the error for a lookup of `name` in a directory `parent` that another mount has
    /// deleted and may have re-created. Resolves the same path again from the mount's root. Returns
    /// ESTALE, so that the kernel retries, if the path exists or the parent's path is unknown.
    /// Otherwise returns the error of that resolution, usually ENOENT.
    pub(in crate::fs) fn removed_dir_lookup_error(
        &self,
        caller: Caller,
        parent: NodeId,
        name: &[u8],
    ) -> FsError {
        match self.resolve_from_root(caller, parent, name) {
            Ok(_) => FsError::Stale,
            Err(error) => error,
        }
    }

    fn resolve_from_root(&self, caller: Caller, parent: NodeId, name: &[u8]) -> FsResult<Gfid> {
        let mut names = vec![Box::from(name)];
        let mut directory = parent;
        while directory != NodeId::ROOT && names.len() < DEPTH_MAX {
            let place = self
                .names
                .lock()
                .location(directory)
                .ok_or(FsError::Stale)?;
            names.push(place.name);
            directory = place.parent;
        }
        let mut found = self.inodes.gfid(directory)?;
        for name in names.into_iter().rev() {
            let lookup = Lookup {
                parent: Some(found),
                name: Bytes::from(name),
            };
            let (object, _) = self.lookup_object(caller, lookup)?;
            found = object.gfid.ok_or(FsError::Io)?;
        }
        Ok(found)
    }
}
