//! Cache of recently seen directory entries, so that an unlink or rename can name the expected gfid
//! without a lookup.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use foldhash::HashMap;
use mortar_common::Gfid;
use mortar_common::placement::name_hash;

/// Maximum number of cached entries, 40 bytes each. The oldest is evicted first.
const DENTRIES_MAX: usize = 65_536;

/// Maps (directory, name) to the gfid last seen there. Entries may be stale and their hash keys may
/// collide, so callers must expect the brick to reject the gfid.
#[derive(Debug, Default)]
pub struct DentryCache {
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    gfids: HashMap<u64, Gfid>,
    order: VecDeque<u64>,
}

impl DentryCache {
    /// Caches the entry `name` of the directory `parent` as referring to `gfid`. Evicts the oldest
    /// entry if the cache is full.
    pub fn put(&self, parent: Gfid, name: &[u8], gfid: Gfid) {
        let key = name_hash(parent, name);
        let mut inner = self.inner.lock().unwrap_or_else(PoisonError::into_inner);
        if inner.gfids.insert(key, gfid).is_none() {
            inner.order.push_back(key);
            if inner.order.len() > DENTRIES_MAX
                && let Some(oldest) = inner.order.pop_front()
            {
                inner.gfids.remove(&oldest);
            }
        }
    }

    /// Returns the cached, possibly stale gfid of the entry `name` in the directory `parent`.
    pub fn get(&self, parent: Gfid, name: &[u8]) -> Option<Gfid> {
        let inner = self.inner.lock().unwrap_or_else(PoisonError::into_inner);
        inner.gfids.get(&name_hash(parent, name)).copied()
    }

    /// Removes the entry `name` of the directory `parent` from the cache.
    pub fn remove(&self, parent: Gfid, name: &[u8]) {
        let mut inner = self.inner.lock().unwrap_or_else(PoisonError::into_inner);
        inner.gfids.remove(&name_hash(parent, name));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dentry_cache_is_bounded() {
        let names = DentryCache::default();
        for number in 0..DENTRIES_MAX as u64 + 10 {
            names.put(
                Gfid::ROOT,
                &number.to_le_bytes(),
                Gfid { hi: 0, lo: number },
            );
        }
        assert_eq!(names.get(Gfid::ROOT, &0u64.to_le_bytes()), None);
        let last = DENTRIES_MAX as u64;
        assert_eq!(names.get(Gfid::ROOT, &last.to_le_bytes()).unwrap().lo, last);
        names.remove(Gfid::ROOT, &last.to_le_bytes());
        assert_eq!(names.get(Gfid::ROOT, &last.to_le_bytes()), None);
    }
}
