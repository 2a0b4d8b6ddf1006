//! Cache of recent complete listings of large directories.
//!
//! The kernel could cache listings itself, but it does not revalidate them when a listing restarts.
//! Here a listing is used only if the directory is unchanged, and only while the kernel still
//! caches the attributes that came with it, so that applications find those in the kernel.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::cache::NodeId;

/// Maximum total size of the cache, including names. The oldest listings are evicted first.
const BYTES_MAX: usize = 32 << 20;

/// One entry of a [`Whole`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Name<'a> {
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
pub struct Whole {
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

impl Whole {
    /// Creates an empty listing of a directory at version `data_counter`, whose first page was
    /// requested at `began`.
    pub fn new(data_counter: u64, began: Instant) -> Self {
        Whole {
            data_counter,
            began,
            entries: Vec::new(),
            names: Vec::new(),
        }
    }

    /// Returns whether the listing was read at the directory version `data_counter`.
    pub fn is_of(&self, data_counter: u64) -> bool {
        self.data_counter == data_counter
    }

    /// Appends an entry to the listing. Returns `false` if it would exceed the cache's size limit.
    pub fn push(&mut self, name: Name<'_>) -> bool {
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
    pub fn after(&self, cookie: u64) -> impl Iterator<Item = Name<'_>> {
        let first = self.entries.partition_point(|entry| entry.cookie <= cookie);
        (first..self.entries.len()).map(|at| {
            let entry = &self.entries[at];
            let start = at.checked_sub(1).map_or(0, |it| self.entries[it].name_end);
            Name {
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
pub struct Listings(Mutex<HashMap<NodeId, Arc<Whole>>>);

impl Listings {
    /// Caches the complete listing of `dir`, and evicts the oldest listings if the size limit is
    /// exceeded.
    pub fn keep(&self, dir: NodeId, whole: Whole) {
        let mut kept = self.lock();
        kept.insert(dir, Arc::new(whole));
        let mut bytes: usize = kept.values().map(|whole| whole.bytes()).sum();
        while bytes > BYTES_MAX {
            let oldest = kept.iter().min_by_key(|(_, whole)| whole.began);
            let Some(oldest) = oldest.map(|(dir, _)| *dir) else {
                break;
            };
            bytes -= kept.remove(&oldest).map_or(0, |whole| whole.bytes());
        }
    }

    /// Returns the cached listing of `dir` unless it has outlived the given TTL, in which case it
    /// is evicted.
    pub fn of(&self, dir: NodeId, believed: Duration) -> Option<Arc<Whole>> {
        let mut kept = self.lock();
        let whole = kept.get(&dir)?;
        if whole.began.elapsed() < believed {
            return Some(whole.clone());
        }
        kept.remove(&dir);
        None
    }

    /// Removes the cached listing of `dir` after the directory has changed.
    pub fn forget(&self, dir: NodeId) {
        self.lock().remove(&dir);
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<NodeId, Arc<Whole>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn whole(data_counter: u64, names: &[&str], began: Instant) -> Whole {
        let mut whole = Whole::new(data_counter, began);
        for (at, name) in names.iter().enumerate() {
            assert!(whole.push(Name {
                name: name.as_bytes(),
                cookie: 10 * (at as u64 + 1),
                ino: at as u64,
                kind: libc::S_IFREG,
            }));
        }
        whole
    }

    #[test]
    fn a_listing_goes_on_after_any_cookie() {
        let whole = whole(7, &["a", "", "ccc"], Instant::now());
        let after = |cookie| whole.after(cookie).map(|it| it.name).collect::<Vec<_>>();
        assert_eq!(after(2), [&b"a"[..], b"", b"ccc"]);
        assert_eq!(after(10), [&b""[..], b"ccc"]);
        assert_eq!(after(15), [&b""[..], b"ccc"]);
        assert!(after(30).is_empty());
        assert!(whole.is_of(7) && !whole.is_of(8));
    }

    #[test]
    fn listings_are_bounded_and_the_newest_stay() {
        const NAMES: usize = 200_000;
        let listings = Listings::default();
        let minute = Duration::from_secs(60);
        let began = Instant::now();
        for dir in 0..10 {
            let began = began + Duration::from_millis(dir);
            listings.keep(NodeId(dir), whole(1, &["name"; NAMES], began));
        }
        let kept: Vec<u64> = (0..10)
            .filter(|dir| listings.of(NodeId(*dir), minute).is_some())
            .collect();
        assert_eq!(kept, [5, 6, 7, 8, 9]);
        assert!(listings.of(NodeId(9), Duration::ZERO).is_none());
        assert!(listings.of(NodeId(9), minute).is_none(), "the expired listing was evicted");
        listings.forget(NodeId(8));
        assert!(listings.of(NodeId(8), minute).is_none());
    }
}
