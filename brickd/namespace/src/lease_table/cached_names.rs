//! The directories whose names a mount may cache for a fixed time, without a lease.
//!
//! No recall reaches such a cache. A brick refuses the use of a replaced name instead, but it learns of a logged
//! rename too late for that. So these directories are not delegated.

use mortar_common::Gfid;
use mortar_sys::HashMap;

use super::LeaseTable;

/// Maximum number of directories that are remembered. With more, all directories count.
const DIRECTORIES_MAX: usize = 65_536;

#[derive(Debug, Default)]
pub(super) struct CachedNames {
    until_ms: HashMap<Gfid, u64>,
    all_until_ms: u64,
}

impl CachedNames {
    pub fn assume_all(&mut self, until_ms: u64) {
        self.all_until_ms = self.all_until_ms.max(until_ms);
    }

    pub fn contains(&self, directory: Gfid, now_ms: u64) -> bool {
        now_ms < self.all_until_ms || self.until_ms.get(&directory).is_some_and(|it| now_ms < *it)
    }

    pub fn forget_old(&mut self, now_ms: u64) {
        self.until_ms.retain(|_, it| now_ms < *it);
    }
}

impl LeaseTable {
    /// Records that a mount without leases may use its cached directory entries of `directory`
    /// until `until_ms`.
    pub fn record_cached_names(&mut self, directory: Gfid, until_ms: u64) {
        let names = &mut self.cached_names;
        match names.until_ms.len() < DIRECTORIES_MAX {
            true => _ = names.until_ms.insert(directory, until_ms),
            false => names.assume_all(until_ms),
        }
    }
}
