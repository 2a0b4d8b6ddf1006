//! Cache of extended attributes. An entry is valid while its inode's attribute version is
//! unchanged.
//!
//! Applications query the length of a value first and then the value. Samba reads the same
//! attributes on every access to a file.

use std::collections::HashMap;

use bytes::Bytes;
use mortar_sys::Mutex;

use super::{Attrs, NodeId};

/// Maximum number of cached entries. At the limit the cache is cleared.
const ENTRIES_MAX: usize = 8_192;
/// Size of the largest value or name list that is cached.
const VALUE_BYTES_MAX: usize = 1_024;

/// The inode and the attribute name.
type Key = (NodeId, Box<[u8]>);

/// Cached extended attribute values by inode and name. An inode's name list is stored under the
/// empty name.
#[derive(Debug, Default)]
pub struct XattrCache {
    entries: Mutex<HashMap<Key, CachedXattr>>,
}

#[derive(Debug)]
struct CachedXattr {
    /// The inode's replica set and attribute counter when the value was requested. The value is at
    /// least that new.
    version: (u32, u64),
    /// `None`: the attribute does not exist.
    value: Option<Bytes>,
}

fn version(attrs: &Attrs) -> (u32, u64) {
    (attrs.home, attrs.attr_counter)
}

impl XattrCache {
    /// Returns the cached extended attribute `name`, provided that the inode's attribute version
    /// was the same as in `attrs` when it was cached. `None` is a cache miss; `Some(None)` means
    /// that the attribute does not exist.
    pub fn get(&self, node: NodeId, name: &[u8], attrs: &Attrs) -> Option<Option<Bytes>> {
        let entries = self.entries.lock();
        let entry = entries.get(&(node, Box::from(name)))?;
        (entry.version == version(attrs)).then(|| entry.value.clone())
    }

    /// Caches an extended attribute, or its absence if `value` is `None`. The entry is valid while
    /// the inode's attribute version equals that in `attrs`, which must have been fetched before
    /// the value. Skips values over 1 KiB. A full cache is cleared first.
    pub fn put(&self, node: NodeId, name: &[u8], attrs: &Attrs, value: Option<Bytes>) {
        if value
            .as_ref()
            .is_some_and(|value| value.len() > VALUE_BYTES_MAX)
        {
            return;
        }
        let mut entries = self.entries.lock();
        if entries.len() >= ENTRIES_MAX {
            entries.clear();
        }
        // Copy the value: a slice would keep the whole reply buffer in memory.
        let value = value.map(|value| Bytes::copy_from_slice(&value));
        let entry = CachedXattr {
            version: version(attrs),
            value,
        };
        entries.insert((node, Box::from(name)), entry);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_is_valid_until_the_inode_attributes_change() {
        let cache = XattrCache::default();
        let attrs = |attr_counter| Attrs {
            attr_counter,
            ..Attrs::default()
        };
        let value = Some(Bytes::from_static(b"value"));
        cache.put(NodeId(5), b"user.a", &attrs(7), value.clone());
        cache.put(NodeId(5), b"user.b", &attrs(7), None);
        assert_eq!(cache.get(NodeId(5), b"user.a", &attrs(7)), Some(value));
        assert_eq!(cache.get(NodeId(5), b"user.b", &attrs(7)), Some(None));
        assert_eq!(cache.get(NodeId(5), b"user.a", &attrs(8)), None);
        assert_eq!(cache.get(NodeId(6), b"user.a", &attrs(7)), None);
        let moved = Attrs {
            home: 1,
            ..attrs(7)
        };
        assert_eq!(cache.get(NodeId(5), b"user.a", &moved), None);
    }

    #[test]
    fn xattr_cache_is_bounded() {
        let cache = XattrCache::default();
        let attrs = Attrs::default();
        for node in 0..3 * ENTRIES_MAX as u64 {
            cache.put(NodeId(node), b"user.a", &attrs, None);
            assert!(cache.entries.lock().len() <= ENTRIES_MAX);
        }
        let long = Bytes::from(vec![0; VALUE_BYTES_MAX + 1]);
        cache.put(NodeId(1), b"user.long", &attrs, Some(long));
        assert_eq!(cache.get(NodeId(1), b"user.long", &attrs), None);
    }
}
