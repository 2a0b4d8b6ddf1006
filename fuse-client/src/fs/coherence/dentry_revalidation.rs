//! Revalidates old dentries of files on a mount whose `entry-timeout` exceeds 1 s.
//!
//! A brick rejects access through a stale dentry only if the lookup was at most 1 s ago. The kernel
//! of such a mount caches the dentry for longer, and a write through it would go to the renamed
//! file. So the client records the dentries that it returned to the kernel, and repeats the lookup
//! before an older one is used.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use foldhash::HashMap;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::Caller;

use crate::cache::NodeId;
use crate::fs::{Fs, FsResult};

/// Time after a lookup during which the bricks themselves detect a stale dentry.
const BRICK_DETECTION_WINDOW: Duration = Duration::from_secs(1);
/// Maximum number of dentries revalidated per file. With more, ESTALE makes the kernel look up the
/// one that it used.
const REVALIDATIONS_MAX: usize = 8;

type Name = (Gfid, Box<[u8]>);

/// The dentries of files in the kernel's cache. Each is kept at most until the kernel forgets the
/// inode.
#[derive(Debug)]
pub struct KernelDentries {
    entry_timeout: Duration,
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    nodes: HashMap<Name, NodeId>,
    names: HashMap<NodeId, HashMap<Name, Times>>,
}

#[derive(Clone, Copy, Debug)]
struct Times {
    returned_at: Instant,
    verified: Instant,
}

impl KernelDentries {
    pub fn new(entry_timeout: Duration) -> Self {
        KernelDentries {
            entry_timeout,
            table: Mutex::default(),
        }
    }

    /// Records that the kernel's dentry `name` in `parent` refers to the file `node`; `None`
    /// removes the record. Does nothing if `entry-timeout` is at most 1 s: such short-lived
    /// dentries need no revalidation.
    pub fn set(&self, parent: Gfid, name: &[u8], node: Option<NodeId>) {
        let Some(mut table) = self.table() else {
            return;
        };
        let name: Name = (parent, name.into());
        if let Some(old) = table.nodes.remove(&name)
            && let Some(names) = table.names.get_mut(&old)
        {
            names.remove(&name);
        }
        if let Some(node) = node {
            let (returned, verified) = (Instant::now(), Instant::now());
            let names = table.names.entry(node).or_default();
            names.insert(
                name.clone(),
                Times {
                    returned_at: returned,
                    verified,
                },
            );
            table.nodes.insert(name, node);
        }
    }

    /// Returns the file that the kernel's dentry `name` in `parent` refers to, if it is tracked.
    pub fn get(&self, parent: Gfid, name: &[u8]) -> Option<NodeId> {
        self.table()?.nodes.get(&(parent, name.into())).copied()
    }

    pub fn forget(&self, node: NodeId) {
        let Some(mut table) = self.table() else {
            return;
        };
        for name in table.names.remove(&node).unwrap_or_default().keys() {
            table.nodes.remove(name);
        }
    }

    /// Returns the kernel's cached dentries of the file `node` that must be looked up again before
    /// use, because another mount may have renamed the file. These are the dentries last verified
    /// more than 1 s ago; for younger ones, the bricks detect the rename themselves. Returns at
    /// most `REVALIDATIONS_MAX + 1`, enough to tell that there are too many.
    fn needing_revalidation(&self, node: NodeId) -> Vec<Name> {
        let Some(table) = self.table() else {
            return Vec::new();
        };
        let names = table.names.get(&node).into_iter().flatten();
        let old = names.filter(|(_, times)| {
            times.verified.elapsed() > BRICK_DETECTION_WINDOW
                && times.returned_at.elapsed() < self.entry_timeout + BRICK_DETECTION_WINDOW
        });
        old.map(|(name, _)| name.clone())
            .take(REVALIDATIONS_MAX + 1)
            .collect()
    }

    fn mark_verified(&self, node: NodeId, name: &Name, at: Instant) {
        let mut table = self.table();
        let names = table.as_mut().and_then(|table| table.names.get_mut(&node));
        if let Some(times) = names.and_then(|names| names.get_mut(name)) {
            times.verified = at;
        }
    }

    /// Locks and returns the table that tracks the kernel's cached dentries. Returns `None` if
    /// tracking is unnecessary because `entry-timeout` is at most 1 s. During the first second
    /// after a lookup, the bricks themselves detect a stale dentry.
    fn table(&self) -> Option<MutexGuard<'_, Table>> {
        let lock = || self.table.lock().unwrap_or_else(PoisonError::into_inner);
        (self.entry_timeout > BRICK_DETECTION_WINDOW).then(lock)
    }
}

impl Fs {
    /// Checks that the kernel's cached dentries of `file` still refer to it, so that a path
    /// operation does not reach a file that another mount has renamed. Looks up each dentry last
    /// verified more than 1 s ago; the bricks check younger ones themselves. Fails with ESTALE,
    /// which makes the kernel resolve the path again, if one is stale or more than 8 need a lookup.
    pub(in crate::fs) fn revalidate_dentries(&self, caller: Caller, file: Gfid) -> FsResult<()> {
        let node = self.inodes.node(file);
        let names = self.kernel_dentries.needing_revalidation(node);
        if names.len() > REVALIDATIONS_MAX {
            return Err(FsError::Stale);
        }
        for name in names {
            let sent_at = Instant::now();
            match self.lookup_gfid(caller, name.0, &name.1) {
                Ok(found) if found == file => {
                    self.kernel_dentries.mark_verified(node, &name, sent_at)
                }
                Ok(_) | Err(FsError::NotFound) => return Err(FsError::Stale),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
