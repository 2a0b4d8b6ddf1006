//! Cache of recent complete listings of large directories.
//!
//! The kernel could cache listings itself, but it does not revalidate them when a listing restarts.
//! Here a listing is used only if the directory is unchanged, and only while the kernel still
//! caches the attributes that came with it, so that applications find those in the kernel.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mortar_sys::{Mutex, MutexGuard};

use crate::cache::NodeId;

/// Maximum total size of the cache, including names. The oldest listings are evicted first.
const BYTES_MAX: usize = 32 << 20;

/// One entry of a [`CachedListing`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CachedEntry<'a> {
    /// The file name.
    pub name: &'a [u8],
    /// The offset at which the listing resumes after this entry.
    pub cookie: u64,
    /// The inode number.
    pub ino: u64,
    /// The file type (`S_IFMT` bits).
    pub kind: u32,
}

/// All entries of a directory in cookie order, without attributes.
#[derive(Debug)]
pub struct CachedListing {
    /// The directory's version before the first entry was read. The listing is valid while the
    /// version is unchanged.
    data_counter: u64,
    began: Instant,
    entries: Vec<Entry>,
    names: Vec<u8>,
}

#[derive(Debug)]
struct Entry {
    cookie: u64,
    ino: u64,
    kind: u32,
    name_end: u32,
}

impl CachedListing {
    /// Creates an empty listing of a directory at version `data_counter`, whose first page was
    /// requested at `began`.
    pub fn new(data_counter: u64, began: Instant) -> Self {
        CachedListing {
            data_counter,
            began,
            entries: Vec::new(),
            names: Vec::new(),
        }
    }

    /// Returns whether the listing was read at the directory version `data_counter`.
    pub fn has_version(&self, data_counter: u64) -> bool {
        self.data_counter == data_counter
    }

    /// Appends a directory entry to the listing. Returns `false`, without appending, if this
    /// listing alone would exceed the cache's size limit.
    pub fn push(&mut self, name: CachedEntry<'_>) -> bool {
        if self.bytes() + name.name.len() + size_of::<Entry>() > BYTES_MAX {
            return false;
        }
        self.names.extend_from_slice(name.name);
        self.entries.push(Entry {
            cookie: name.cookie,
            ino: name.ino,
            kind: name.kind,
            // At most BYTES_MAX.
            name_end: self.names.len() as u32,
        });
        true
    }

    /// Returns the directory entries that follow the READDIR cookie `cookie`.
    pub fn after(&self, cookie: u64) -> impl Iterator<Item = CachedEntry<'_>> {
        let first = self.entries.partition_point(|entry| entry.cookie <= cookie);
        (first..self.entries.len()).map(|at| {
            let entry = &self.entries[at];
            let start = at.checked_sub(1).map_or(0, |it| self.entries[it].name_end);
            CachedEntry {
                name: &self.names[start as usize..entry.name_end as usize],
                cookie: entry.cookie,
                ino: entry.ino,
                kind: entry.kind,
            }
        })
    }

    fn bytes(&self) -> usize {
        self.names.len() + self.entries.len() * size_of::<Entry>()
    }
}

/// The cached listings, at most one per directory.
#[derive(Debug, Default)]
pub struct ListingCache(Mutex<HashMap<NodeId, Arc<CachedListing>>>);

impl ListingCache {
    /// Caches the complete listing of `dir`, and evicts the oldest listings if the size limit is
    /// exceeded.
    pub fn insert(&self, dir: NodeId, listing: CachedListing) {
        let mut cached = self.lock();
        cached.insert(dir, Arc::new(listing));
        let mut bytes: usize = cached.values().map(|listing| listing.bytes()).sum();
        while bytes > BYTES_MAX {
            let oldest = cached.iter().min_by_key(|(_, listing)| listing.began);
            let Some(oldest) = oldest.map(|(dir, _)| *dir) else {
                break;
            };
            bytes -= cached.remove(&oldest).map_or(0, |listing| listing.bytes());
        }
    }

    /// Returns the cached listing of `dir` unless it has outlived the given TTL, in which case it
    /// is evicted.
    pub fn get(&self, dir: NodeId, ttl: Duration) -> Option<Arc<CachedListing>> {
        let mut cached = self.lock();
        let listing = cached.get(&dir)?;
        if listing.began.elapsed() < ttl {
            return Some(listing.clone());
        }
        cached.remove(&dir);
        None
    }

    /// Removes the cached listing of `dir` after the directory has changed.
    pub fn remove(&self, dir: NodeId) {
        self.lock().remove(&dir);
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<NodeId, Arc<CachedListing>>> {
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn whole(data_counter: u64, names: &[&str], began: Instant) -> CachedListing {
        let mut listing = CachedListing::new(data_counter, began);
        for (at, name) in names.iter().enumerate() {
            assert!(listing.push(CachedEntry {
                name: name.as_bytes(),
                cookie: 10 * (at as u64 + 1),
                ino: at as u64,
                kind: libc::S_IFREG,
            }));
        }
        listing
    }

    #[test]
    fn listing_resumes_after_any_cookie() {
        let listing = whole(7, &["a", "", "ccc"], Instant::now());
        let after = |cookie| listing.after(cookie).map(|it| it.name).collect::<Vec<_>>();
        assert_eq!(after(2), [&b"a"[..], b"", b"ccc"]);
        assert_eq!(after(10), [&b""[..], b"ccc"]);
        assert_eq!(after(15), [&b""[..], b"ccc"]);
        assert!(after(30).is_empty());
        assert!(listing.has_version(7) && !listing.has_version(8));
    }

    #[test]
    fn cache_is_bounded_and_evicts_the_oldest_listings() {
        const NAMES: usize = 200_000;
        let listings = ListingCache::default();
        let minute = Duration::from_secs(60);
        let began = Instant::now();
        for dir in 0..10 {
            let began = began + Duration::from_millis(dir);
            listings.insert(NodeId(dir), whole(1, &["name"; NAMES], began));
        }
        let cached: Vec<u64> = (0..10)
            .filter(|dir| listings.get(NodeId(*dir), minute).is_some())
            .collect();
        assert_eq!(cached, [5, 6, 7, 8, 9]);
        assert!(listings.get(NodeId(9), Duration::ZERO).is_none());
        assert!(
            listings.get(NodeId(9), minute).is_none(),
            "the expired listing was evicted"
        );
        listings.remove(NodeId(8));
        assert!(listings.get(NodeId(8), minute).is_none());
    }
}
