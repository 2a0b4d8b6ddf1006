//! The cached names of one directory, and how much of its listing they cover.

use std::collections::BTreeMap;

use bytes::Bytes;
use mortar_common::Gfid;
use mortar_common::placement::name_hash;
use mortar_proto::data::{DirEntry, ReadDir, ReadDirPage};
use mortar_proto::lease::LeaseKey;
use mortar_proto::lease::facts::Target;
use mortar_sys::{HashMap, HashSet};

/// Maximum number of names in an unknown state. With more, the listing is given up.
const UNKNOWN_MAX: usize = 1024;
/// Number of entries in a page that is served from the cache.
const PAGE_ENTRIES: usize = 256;
/// Number of lookup misses after which the listing is fetched.
const MISSES_BEFORE_PREFETCH: usize = 2;
/// Fetching this many entries costs about as much as one lookup.
const ENTRIES_PER_LOOKUP: usize = 16;

/// The part of the listing in which every present name is cached or marked as unknown.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
enum Coverage {
    #[default]
    Nothing,
    /// From the start up to this hash and name.
    UpTo(u64, Bytes),
    Everything,
}

#[derive(Debug)]
struct Name {
    name: Box<[u8]>,
    target: Option<Target>,
}

#[derive(Debug, Default)]
pub(super) struct Directory {
    pub gfid: Gfid,
    /// By `LeaseKey::item`.
    names: HashMap<u64, Name>,
    /// The items of the present names, by their hash in the listing.
    order: BTreeMap<u64, u64>,
    coverage: Coverage,
    /// Items that are exempt from `coverage`, and whose entry in `names` is invalid.
    unknown: HashSet<u64>,
    misses: usize,
}

impl Directory {
    pub fn new(gfid: Gfid) -> Self {
        Directory {
            gfid,
            ..Self::default()
        }
    }

    pub fn empty(gfid: Gfid) -> Self {
        Directory {
            coverage: Coverage::Everything,
            ..Self::new(gfid)
        }
    }

    /// Returns the cached target of the entry `name` if this client holds a lease on that name
    /// itself, and otherwise `None`. `Some(None)` means that the entry does not exist.
    pub fn granted(&self, name: &[u8]) -> Option<Option<Target>> {
        let item = LeaseKey::name(self.gfid, name).item;
        let known = self.names.get(&item).filter(|it| *it.name == *name)?;
        (!self.unknown.contains(&item)).then_some(known.target)
    }

    /// Returns the cached target of `name`, or `None` if it is unknown. `Some(None)` means that the
    /// name is absent, which a complete cached listing can also prove.
    pub fn lookup(&self, name: &[u8]) -> Option<Option<Target>> {
        self.granted(name).or_else(|| {
            let is_unknown = self.unknown.contains(&LeaseKey::name(self.gfid, name).item);
            (self.coverage == Coverage::Everything && !is_unknown).then_some(None)
        })
    }

    pub fn set(&mut self, name: &[u8], target: Option<Target>) {
        let item = LeaseKey::name(self.gfid, name).item;
        let mut collides = self.remove(item).is_some_and(|old| *old.name != *name);
        self.unknown.remove(&item);
        if target.is_some() {
            collides |= self
                .order
                .insert(name_hash(self.gfid, name), item)
                .is_some();
        }
        if collides {
            self.drop_listing();
        }
        if target.is_some() || self.coverage != Coverage::Everything {
            self.names.insert(
                item,
                Name {
                    name: name.into(),
                    target,
                },
            );
        }
    }

    /// Returns whether the directory's complete listing is cached, and the lease key item of every
    /// name in it is among `items`.
    pub fn has_only(&self, items: &HashSet<u64>) -> bool {
        self.coverage == Coverage::Everything
            && self
                .order
                .values()
                .chain(&self.unknown)
                .all(|it| items.contains(it))
    }

    /// Returns the cached entries in the order of the listing, from `hash` on and then from the start.
    pub fn targets_from(&self, hash: u64) -> impl Iterator<Item = Target> {
        self.order
            .range(hash..)
            .chain(self.order.range(..hash))
            .filter_map(|it| self.last_target(*it.1))
    }

    pub fn last_target(&self, item: u64) -> Option<Target> {
        self.names.get(&item)?.target
    }

    pub fn drop_name(&mut self, item: u64) {
        self.unknown.insert(item);
        if self.coverage == Coverage::Nothing || self.unknown.len() > UNKNOWN_MAX {
            self.drop_listing();
        }
    }

    pub fn drop_listing(&mut self) {
        self.coverage = Coverage::Nothing;
        for item in std::mem::take(&mut self.unknown) {
            self.remove(item);
        }
    }

    fn remove(&mut self, item: u64) -> Option<Name> {
        let old = self.names.remove(&item)?;
        if old.target.is_some() {
            self.order.remove(&name_hash(self.gfid, &old.name));
        }
        Some(old)
    }

    /// Caches the granted names of `page`, which answers `request`.
    pub fn add_page(
        &mut self,
        request: &ReadDir,
        page: &ReadDirPage,
        is_granted: impl Fn(LeaseKey) -> bool,
    ) {
        let is_first = request.after_hash == 0 && request.after_name.is_empty();
        let continues =
            self.coverage == Coverage::UpTo(request.after_hash, request.after_name.clone());
        let extends = (is_first || continues) && is_granted(LeaseKey::entries(self.gfid));
        if extends {
            if is_first {
                self.drop_listing();
            }
            match page.entries.last() {
                _ if page.end => self.coverage = Coverage::Everything,
                Some(last) => {
                    self.coverage = Coverage::UpTo(last.hash, Bytes::copy_from_slice(&last.name))
                }
                None => {}
            }
        }
        for entry in &page.entries {
            let key = LeaseKey::name(self.gfid, &entry.name);
            match Target::of_entry(entry).filter(|_| is_granted(key)) {
                Some(target) => self.set(&entry.name, Some(target)),
                None if extends => self.drop_name(key.item),
                None => {}
            }
        }
    }

    /// Returns the page for the READDIR `request`, without attributes, or `None` unless the
    /// directory's whole listing is cached.
    pub fn page(&self, request: &ReadDir) -> Option<ReadDirPage> {
        if self.coverage != Coverage::Everything || !self.unknown.is_empty() {
            return None;
        }
        let mut rest = self
            .order
            .range(request.after_hash..)
            .filter_map(|(hash, item)| {
                let Name { name, target } = self.names.get(item)?;
                let target = target
                    .filter(|_| (*hash, &name[..]) > (request.after_hash, &request.after_name))?;
                Some(DirEntry {
                    name: Bytes::copy_from_slice(name),
                    hash: *hash,
                    gfid: Some(target.gfid),
                    r#type: target.file_type >> 12,
                    object: None,
                    home: target.home,
                })
            });
        let entries = rest.by_ref().take(PAGE_ENTRIES).collect();
        Some(ReadDirPage {
            entries,
            end: rest.next().is_none(),
        })
    }

    /// Counts a lookup that this directory's cache could not answer. Returns the position (name
    /// hash and name) of the next page to prefetch, once the misses have cost as much as fetching
    /// the cached names again would. Returns `None` until then, or if the whole listing is cached.
    pub fn count_miss(&mut self) -> Option<(u64, Bytes)> {
        let next = match &self.coverage {
            Coverage::Nothing => (0, Bytes::new()),
            Coverage::UpTo(hash, name) => (*hash, name.clone()),
            Coverage::Everything => return None,
        };
        self.misses += 1;
        if self.misses <= MISSES_BEFORE_PREFETCH + self.order.len() / ENTRIES_PER_LOOKUP {
            return None;
        }
        self.misses = 0;
        Some(next)
    }
}
