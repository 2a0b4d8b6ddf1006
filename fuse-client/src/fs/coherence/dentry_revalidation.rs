//! Revalidates old dentries of files on a mount whose `entry-timeout` exceeds 1 s.
//!
//! A brick rejects access through a stale dentry only if the lookup was at most 1 s ago. The kernel
//! of such a mount caches the dentry for longer, and a write through it would go to the renamed
//! file. So the client records the dentries that it returned to the kernel, and repeats the lookup
//! before an older one is used.

use mortar_common::{FsError, Gfid};
use mortar_proto::data::Caller;

use crate::fs::{Fs, FsResult};

/// Maximum number of dentries revalidated per file. With more, ESTALE makes the kernel look up the
/// one that it used.
const REVALIDATIONS_MAX: usize = 8;

impl Fs {
    /// Checks that the kernel's cached dentries of `file` still refer to it, so that a path
    /// operation does not reach a file that another mount has renamed. Looks up each dentry last
    /// verified more than 1 s ago; the bricks check younger ones themselves. Fails with ESTALE,
    /// which makes the kernel resolve the path again, if one is stale or more than 8 need a lookup.
    pub(in crate::fs) fn revalidate_dentries(&self, caller: Caller, file: Gfid) -> FsResult<()> {
        let node = self.inodes.node(file);
        let table = self.names.lock();
        let names = table.unverified_names(node, mortar_sys::now());
        let names = Vec::from_iter(names.take(REVALIDATIONS_MAX + 1).cloned());
        drop(table);
        if names.len() > REVALIDATIONS_MAX {
            return Err(FsError::Stale);
        }
        for name in names {
            let sent_at = mortar_sys::now();
            match self.lookup_gfid(caller, name.0, &name.1) {
                Ok(found) if found == file => self.names.lock().mark_verified(node, &name, sent_at),
                Ok(_) | Err(FsError::NotFound) => return Err(FsError::Stale),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
