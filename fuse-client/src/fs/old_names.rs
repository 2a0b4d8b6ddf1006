//! Verifies old names of files, on a mount with a long `entry-timeout`.
//!
//! A brick refuses a stale name only for a moment after the rename. The kernel of such a mount keeps
//! the name for longer, and a write through it would go into the renamed file. So the client records
//! the names that it gave to the kernel, and looks an old one up before it is used.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use mortar_common::{FsError, Gfid};
use mortar_proto::data::Caller;

use super::{Fs, FsResult};
use crate::cache::NodeId;

/// Bricks cover a name for this long after its lookup.
const COVERED: Duration = Duration::from_secs(1);
/// Old names of one file that are looked up. With more, the kernel looks up the one that it used.
const VERIFIED_MAX: usize = 8;

type Name = (Gfid, Box<[u8]>);

/// The names of files in the kernel's cache. Each lives as long as the kernel's inode, at most.
#[derive(Debug)]
pub struct OldNames {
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
    given: Instant,
    verified: Instant,
}

impl OldNames {
    pub fn new(entry_timeout: Duration) -> Self {
        OldNames {
            entry_timeout,
            table: Mutex::default(),
        }
    }

    /// The kernel now has this file under a name, or (`None`) no file.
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
            let (given, verified) = (Instant::now(), Instant::now());
            let names = table.names.entry(node).or_default();
            names.insert(name.clone(), Times { given, verified });
            table.nodes.insert(name, node);
        }
    }

    /// The file that the kernel has under a name.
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

    /// The names that the kernel may still use, and that bricks no longer cover.
    fn unverified(&self, node: NodeId) -> Vec<Name> {
        let Some(table) = self.table() else {
            return Vec::new();
        };
        let names = table.names.get(&node).into_iter().flatten();
        let old = names.filter(|(_, times)| {
            times.verified.elapsed() > COVERED
                && times.given.elapsed() < self.entry_timeout + COVERED
        });
        old.map(|(name, _)| name.clone())
            .take(VERIFIED_MAX + 1)
            .collect()
    }

    fn verified(&self, node: NodeId, name: &Name, at: Instant) {
        let mut table = self.table();
        let names = table.as_mut().and_then(|table| table.names.get_mut(&node));
        if let Some(times) = names.and_then(|names| names.get_mut(name)) {
            times.verified = at;
        }
    }

    /// Nothing is recorded with a timeout that bricks cover.
    fn table(&self) -> Option<MutexGuard<'_, Table>> {
        let lock = || self.table.lock().unwrap_or_else(PoisonError::into_inner);
        (self.entry_timeout > COVERED).then(lock)
    }
}

impl Fs {
    /// ESTALE if the kernel may have reached a file through a name that it has lost. The kernel
    /// then looks the path up again.
    pub(super) fn verify_old_names(&self, caller: Caller, file: Gfid) -> FsResult<()> {
        let node = self.inodes.node(file);
        let names = self.old_names.unverified(node);
        if names.len() > VERIFIED_MAX {
            return Err(FsError::Stale);
        }
        for name in names {
            let asked = Instant::now();
            match self.look_again(caller, name.0, &name.1) {
                Ok(there) if there == file => self.old_names.verified(node, &name, asked),
                Ok(_) | Err(FsError::NotFound) => return Err(FsError::Stale),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
