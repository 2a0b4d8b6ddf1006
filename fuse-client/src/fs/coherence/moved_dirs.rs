//! Invalidates the stale dentries of directories that another mount has moved.
//!
//! The kernel keeps one dentry per directory. A lookup that finds the directory under another name
//! moves that dentry, except during a cross-directory rename. That lookup fails with ESTALE, and so
//! does the kernel's retry: `mv new d2/x` would fail as long as `d1/x` is cached. Between its two
//! attempts the kernel looks up the parent directories again, and the old dentry is invalidated
//! then. If a lookup did move the dentry, nothing is left to invalidate.
//!
//! While any cross-directory rename is in progress on this host, no lookup moves a dentry. So the
//! old dentry is also invalidated when the same directory is looked up again.

use std::sync::mpsc;
use std::time::Duration;

use super::invalidations::{Completion, Invalidation};
use crate::cache::DirLocation;
use crate::fs::Fs;

/// Maximum wait for a dentry invalidation. If it takes longer, the waiting caller itself is
/// changing that entry.
const INVALIDATION_TIMEOUT: Duration = Duration::from_millis(10);

impl Fs {
    /// Invalidates a directory's dentry in the kernel, and waits up to 10 ms for completion.
    pub(in crate::fs) fn invalidate_dir_dentry(&self, DirLocation { parent, name }: DirLocation) {
        let (done, dropped) = mpsc::channel();
        let then: Completion = Box::new(move || {
            // The waiter may have timed out.
            let _ = done.send(());
        });
        let then = Some(then);
        self.dentry_invalidations
            .push(Invalidation::Dentry { parent, name, then });
        // If this lookup holds a kernel lock that the invalidation needs, continue without it.
        let _ = dropped.recv_timeout(INVALIDATION_TIMEOUT);
    }
}
