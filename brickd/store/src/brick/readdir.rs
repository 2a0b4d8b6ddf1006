//! Directory listings, sorted by (name hash, name).
//!
//! Readers of a directory share one sorted snapshot. It stays valid while the directory changes:
//! new entries are added to it, and removed entries are skipped when a page reads their gfid. A
//! directory too large for one snapshot is listed in passes, each covering the next range of
//! hashes.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use mortar_common::Gfid;
use mortar_common::name::PRIVATE_DIR;
use mortar_common::placement::name_hash;
use mortar_proto::data::{DirEntry, ReadDir, ReadDirPage};
use mortar_sys::{HashMap, MayBeEmpty, Mutex, OftenEmpty};
use rustix::fs::AtFlags;
use rustix::io::Errno;

use super::disk_format::EntryName;
use super::handle::each_entry;
use super::inode_cache::CachedInode;
use super::open_brick::OpenBrick;

/// Default memory limit for all snapshots of a brick (`brick.readdir-memory`).
const SNAPSHOTS_BYTES_MAX: usize = 64 << 20;
/// Memory limit for one snapshot.
const SNAPSHOT_BYTES_MAX: usize = 16 << 20;
/// Memory that a snapshot uses in addition to its entries.
const SNAPSHOT_OVERHEAD_BYTES: usize = 512;
/// Maximum entries added to a snapshot before it is discarded and rebuilt.
const ADDED_MAX: usize = 8_192;
/// Memory that an added entry uses in addition to its name.
const ADDED_OVERHEAD_BYTES: usize = 96;
/// Maximum page size, regardless of the request.
const PAGE_BYTES_MAX: u32 = 4 << 20;
/// Page size if the request specifies none.
const PAGE_BYTES_DEFAULT: u32 = 64 << 10;
/// Size of a page entry excluding its name, without and with attributes (readdirplus).
const ENTRY_BYTES: usize = 40;
const ENTRY_PLUS_BYTES: usize = 160;

/// The cache of directory snapshots of a brick.
pub(super) struct ListingCache {
    state: OftenEmpty<CacheState>,
}

impl MayBeEmpty for CacheState {
    fn is_empty(&self) -> bool {
        self.snapshots.is_empty()
    }
}

struct CacheState {
    /// Memory limit for all snapshots.
    bytes_max: usize,
    snapshots: HashMap<Gfid, Arc<Snapshot>>,
    /// Logical clock for LRU ordering, incremented on every use.
    clock: u64,
    used: HashMap<Gfid, SnapshotUsage>,
    bytes: usize,
    /// Snapshots not used since this clock value are idle.
    idle_before: u64,
}

impl Default for CacheState {
    fn default() -> Self {
        CacheState {
            bytes_max: SNAPSHOTS_BYTES_MAX,
            snapshots: HashMap::default(),
            clock: 0,
            used: HashMap::default(),
            bytes: 0,
            idle_before: 0,
        }
    }
}

#[derive(Default)]
struct SnapshotUsage {
    clock: u64,
    /// Memory of the scanned entries, including the snapshot overhead.
    scanned_bytes: usize,
    /// Memory of the entries added since the scan.
    added_bytes: usize,
}

struct Snapshot {
    /// The gfid that seeds the name hash: the directory's own or, for a pointer directory, that of
    /// the directory it belongs to.
    hash_gfid: Gfid,
    /// Entries created since the scan began. Locked before `base`.
    added: Mutex<BTreeMap<(u64, Vec<u8>), u32>>,
    base: Mutex<Option<Arc<ScannedRange>>>,
}

/// A sorted range of a directory's entries, from one scan.
struct ScannedRange {
    /// Exclusive start of the range.
    after: (u64, Vec<u8>),
    /// Inclusive end of the range; `None` means the end of the directory.
    upto: Option<(u64, Vec<u8>)>,
    entries: Vec<Entry>,
    names: Vec<u8>,
}

#[derive(Clone, Copy)]
struct Entry {
    hash: u64,
    at: u32,
    len: u8,
    /// S_IFMT bits >> 12; 0 if the file system does not report the type.
    kind: u8,
}

type Position<'a> = (u64, &'a [u8]);

impl ScannedRange {
    fn name(&self, entry: &Entry) -> &[u8] {
        &self.names[entry.at as usize..][..usize::from(entry.len)]
    }

    fn covers(&self, after: Position<'_>) -> bool {
        (self.after.0, &*self.after.1) <= after
            && self
                .upto
                .as_ref()
                .is_none_or(|upto| after < (upto.0, &*upto.1))
    }

    fn bytes(&self) -> usize {
        self.entries.len() * size_of::<Entry>() + self.names.len()
    }

    /// Bounds the memory used to list a huge directory, by discarding the second half, in name hash
    /// order, of the entries scanned so far. Records the last entry kept, so that a later scan can
    /// continue from there.
    fn halve(&mut self) {
        self.sort();
        self.entries.truncate(self.entries.len().div_ceil(2));
        let mut names = Vec::with_capacity(self.names.len() / 2);
        for index in 0..self.entries.len() {
            let entry = self.entries[index];
            let at = names.len() as u32;
            names.extend_from_slice(self.name(&entry));
            self.entries[index].at = at;
        }
        self.names = names;
        let last = self
            .entries
            .last()
            .map(|last| (last.hash, self.name(last).to_vec()));
        self.upto = last;
    }

    fn sort(&mut self) {
        let names = std::mem::take(&mut self.names);
        self.entries.sort_unstable_by(|a, b| {
            let name = |entry: &Entry| &names[entry.at as usize..][..usize::from(entry.len)];
            (a.hash, name(a)).cmp(&(b.hash, name(b)))
        });
        self.names = names;
    }
}

impl ListingCache {
    /// Sets the total memory limit for the cached directory listings. Any excess is evicted when
    /// the cache next grows.
    pub fn set_bytes_max(&self, bytes_max: usize) {
        self.state.lock().bytes_max = bytes_max;
    }

    pub fn new() -> Self {
        ListingCache {
            state: OftenEmpty::new(CacheState::default()),
        }
    }

    /// Adds the new entry `name` to the cached listing of `dir`, if there is one. `file_type` holds
    /// the S_IFMT bits. May evict other listings to stay within the memory limit. Drops the listing
    /// once more than 8192 entries have been added to it.
    pub fn add_entry(&self, dir: Gfid, name: &[u8], file_type: u32) {
        let snapshot = {
            let Some(mut state) = self.state.lock_unless_empty() else {
                return;
            };
            let Some(snapshot) = state.snapshots.get(&dir).cloned() else {
                return;
            };
            state.charge_added(dir, ADDED_OVERHEAD_BYTES + name.len());
            snapshot
        };
        let mut added = snapshot.added.lock();
        let hash = name_hash(snapshot.hash_gfid, name);
        added.insert((hash, name.to_vec()), file_type >> 12);
        if added.len() > ADDED_MAX {
            drop(added);
            self.invalidate(dir);
        }
    }

    /// Drops the cached listing of the directory `dir`, if there is one.
    pub fn invalidate(&self, dir: Gfid) {
        self.state.lock().drop_one(dir);
    }

    /// Drops the cached directory listings that have not been used since the previous call.
    pub fn drop_idle(&self) {
        let mut state = self.state.lock();
        let clock = state.clock;
        let idle_before = std::mem::replace(&mut state.idle_before, clock);
        let idle: Vec<Gfid> = state
            .used
            .iter()
            .filter(|(_, used)| used.clock <= idle_before)
            .map(|(dir, _)| *dir)
            .collect();
        idle.into_iter().for_each(|dir| state.drop_one(dir));
        if state.used.is_empty() {
            state.snapshots.shrink_to_fit();
            state.used.shrink_to_fit();
        }
    }

    fn get(&self, dir: Gfid, named_as: Gfid) -> Arc<Snapshot> {
        let mut state = self.state.lock();
        state.clock += 1;
        let clock = state.clock;
        state.used.entry(dir).or_default().clock = clock;
        match state.snapshots.get(&dir) {
            Some(there) if there.hash_gfid == named_as => return Arc::clone(there),
            Some(_) => state.drop_one(dir),
            None => {}
        }
        state.used.entry(dir).or_default().clock = clock;
        let snapshot = Arc::new(Snapshot {
            hash_gfid: named_as,
            added: Mutex::default(),
            base: Mutex::default(),
        });
        state.snapshots.insert(dir, Arc::clone(&snapshot));
        state.charge_scan(dir, 0);
        snapshot
    }

    /// Accounts `bytes` of memory to `snapshot`, the newly scanned listing of `dir`, if it is still
    /// cached. Evicts other listings if the memory limit is exceeded.
    fn charge_snapshot(&self, dir: Gfid, snapshot: &Arc<Snapshot>, bytes: usize) {
        let mut state = self.state.lock();
        if state
            .snapshots
            .get(&dir)
            .is_some_and(|there| Arc::ptr_eq(there, snapshot))
        {
            state.charge_scan(dir, bytes);
        }
    }
}

impl CacheState {
    fn charge_scan(&mut self, dir: Gfid, bytes: usize) {
        let bytes = SNAPSHOT_OVERHEAD_BYTES + bytes;
        let used = self.used.entry(dir).or_default();
        let before = std::mem::replace(&mut used.scanned_bytes, bytes);
        self.bytes = self.bytes - before + bytes;
        self.evict_lru(dir);
    }

    fn charge_added(&mut self, dir: Gfid, bytes: usize) {
        self.used.entry(dir).or_default().added_bytes += bytes;
        self.bytes += bytes;
        self.evict_lru(dir);
    }

    /// Evicts the least recently used directory listings, except that of `keep`, when the memory
    /// limit is exceeded. Evicts down to 75% of the limit so that this does not run for every
    /// entry.
    fn evict_lru(&mut self, keep: Gfid) {
        if self.bytes <= self.bytes_max {
            return;
        }
        let mut oldest: Vec<(u64, Gfid)> = self
            .used
            .iter()
            .filter(|(dir, _)| **dir != keep)
            .map(|(dir, used)| (used.clock, *dir))
            .collect();
        oldest.sort_unstable_by_key(|(clock, _)| *clock);
        for (_, dir) in oldest {
            if self.bytes <= self.bytes_max / 4 * 3 {
                return;
            }
            self.drop_one(dir);
        }
    }

    fn drop_one(&mut self, dir: Gfid) {
        self.snapshots.remove(&dir);
        let used = self.used.remove(&dir);
        self.bytes -= used.map_or(0, |used| used.scanned_bytes + used.added_bytes);
    }
}

impl OpenBrick {
    /// Returns the page of a directory listing that follows the cursor in `page`, sorted by (name
    /// hash, name). Omits `.mortar` and entries without a gfid. Includes attributes if `page.plus`
    /// is set. The page size is capped at 4 MiB.
    pub fn read_dir(&self, page: &ReadDir) -> Result<ReadDirPage, Errno> {
        let gfid = page.gfid.ok_or(Errno::INVAL)?;
        let (inode, dir) = self.dir(gfid)?;
        let bytes = if page.max_bytes == 0 {
            PAGE_BYTES_DEFAULT
        } else {
            page.max_bytes
        };
        let mut bytes_left = bytes.min(PAGE_BYTES_MAX) as usize;
        let overhead = if page.plus {
            ENTRY_PLUS_BYTES
        } else {
            ENTRY_BYTES
        };
        let mut out = ReadDirPage::default();
        let mut after = (page.after_hash, page.after_name.to_vec());
        let named_as = page.named_as.unwrap_or(gfid);
        loop {
            let batch = self.next_names(
                (gfid, named_as),
                &dir,
                (after.0, &after.1),
                bytes_left / overhead + 1,
            )?;
            for (position, kind) in batch.names {
                if position.1.len() + overhead > bytes_left && !out.entries.is_empty() {
                    return Ok(out);
                }
                if let Some(entry) = self.dir_entry((&inode, &dir), &position, kind, page.plus)? {
                    bytes_left = bytes_left.saturating_sub(position.1.len() + overhead);
                    out.entries.push(entry);
                }
                after = position;
            }
            if batch.end {
                out.end = true;
                return Ok(out);
            }
            if let Some(covered) = batch.covered {
                after = after.max(covered);
            }
        }
    }

    /// Returns whether the directory `gfid` is empty, ignoring entries without a gfid.
    pub fn is_empty_dir(&self, gfid: Gfid) -> Result<bool, Errno> {
        let (inode, dir) = self.dir(gfid)?;
        let found = each_entry(&dir, &mut |name, _| match self.gfid_at(dir.as_fd(), name) {
            Ok(Some(_)) => Err(Errno::EXIST),
            Ok(None) => {
                inode.schedule.note_stray();
                Ok(())
            }
            Err(Errno::NOENT) => Ok(()),
            Err(error) => Err(error),
        });
        match found {
            Ok(()) => Ok(true),
            Err(Errno::EXIST) => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn dir_entry(
        &self,
        (inode, dir): (&CachedInode, &OwnedFd),
        position: &(u64, Vec<u8>),
        kind: u32,
        plus: bool,
    ) -> Result<Option<DirEntry>, Errno> {
        let name = EntryName::unchecked(&position.1);
        let mut entry = DirEntry {
            name: position.1.clone().into(),
            hash: position.0,
            r#type: kind,
            ..DirEntry::default()
        };
        if plus {
            let Some(object) = ignore_enoent(self.object_at((inode, dir), &name))? else {
                return Ok(None);
            };
            entry.r#type = object.mode >> 12;
            entry.gfid = object.gfid;
            entry.object = Some(object);
            return Ok(Some(entry));
        }
        entry.gfid = ignore_enoent(self.gfid_of_entry((inode, dir), &name))?;
        if entry.gfid.is_none() {
            return Ok(None);
        }
        if kind == 0 {
            let flags = AtFlags::SYMLINK_NOFOLLOW;
            let Some(stat) = ignore_enoent(rustix::fs::statat(dir, name.c_str(), flags))? else {
                return Ok(None);
            };
            entry.r#type = stat.st_mode >> 12;
        }
        Ok(Some(entry))
    }

    /// Returns up to `count` names of the directory `gfid` that follow the readdir cursor `after`,
    /// in name hash order. Scans `dir`, the open directory, unless a cached listing covers the
    /// cursor. A cached listing may still contain removed names.
    ///
    /// `named_as` is the gfid that salts the name hashes. It is normally `gfid`; two directories
    /// listed with the same salt have the same order and can be merged.
    fn next_names(
        &self,
        (gfid, named_as): (Gfid, Gfid),
        dir: &OwnedFd,
        after: Position<'_>,
        count: usize,
    ) -> Result<Batch, Errno> {
        let snapshot = self.listings.get(gfid, named_as);
        let base = {
            // One reader scans while the others wait on this lock.
            let mut slot = snapshot.base.lock();
            match &*slot {
                Some(base) if base.covers(after) => Arc::clone(base),
                _ => {
                    let base = Arc::new(scan((gfid, named_as), dir, after)?);
                    *slot = Some(Arc::clone(&base));
                    drop(slot);
                    self.listings.charge_snapshot(gfid, &snapshot, base.bytes());
                    base
                }
            }
        };
        Ok(merge(&base, &snapshot.added.lock(), after, count))
    }
}

/// Maps ENOENT, from an entry that was removed concurrently, to `None`.
fn ignore_enoent<T>(found: Result<T, Errno>) -> Result<Option<T>, Errno> {
    match found {
        Ok(found) => Ok(Some(found)),
        Err(Errno::NOENT) => Ok(None),
        Err(error) => Err(error),
    }
}

/// A run of consecutive names from a listing.
struct Batch {
    names: Vec<((u64, Vec<u8>), u32)>,
    /// The batch reaches the end of the directory.
    end: bool,
    /// Every entry up to this position is in `names` or was removed; the next batch resumes after
    /// it.
    covered: Option<(u64, Vec<u8>)>,
}

/// Merges the scanned directory entries in `base` with those `added` since the scan. Returns up to
/// `count` that follow the cursor `after`, in name hash order, and none beyond the range that
/// `base` covers. An added entry overrides a scanned one of the same name.
fn merge(
    base: &ScannedRange,
    added: &BTreeMap<(u64, Vec<u8>), u32>,
    after: Position<'_>,
    count: usize,
) -> Batch {
    let first = base
        .entries
        .partition_point(|entry| (entry.hash, base.name(entry)) <= after);
    let mut scanned = base.entries[first..].iter().peekable();
    let start = std::ops::Bound::Excluded((after.0, after.1.to_vec()));
    let mut later = added.range((start, std::ops::Bound::Unbounded)).peekable();
    let upto = base.upto.as_ref();
    let mut names = Vec::with_capacity(count.min(base.entries.len() - first + added.len()));
    while names.len() < count {
        let next_later = later
            .peek()
            .filter(|(key, _)| upto.is_none_or(|upto| *key <= upto));
        match (scanned.peek(), next_later) {
            (None, None) => {
                let end = upto.is_none();
                return Batch {
                    names,
                    end,
                    covered: base.upto.clone(),
                };
            }
            (Some(entry), later_entry) => {
                let key = (entry.hash, base.name(entry));
                let order = later_entry.map(|(there, _)| (there.0, &*there.1).cmp(&key));
                if order.is_none_or(|order| order.is_gt()) {
                    names.push(((key.0, key.1.to_vec()), u32::from(entry.kind)));
                    scanned.next();
                    continue;
                }
                if order.is_some_and(|order| order.is_eq()) {
                    scanned.next();
                }
            }
            (None, Some(_)) => {}
        }
        if let Some((key, kind)) = later.next() {
            names.push((key.clone(), *kind));
        }
    }
    Batch {
        names,
        end: false,
        covered: None,
    }
}

/// Reads the directory `gfid`, open as `dir`, for the readdir cache. Returns up to 16 MiB of the
/// entries after the cursor `after`, in name hash order, without `.mortar`.
///
/// `named_as` is the gfid that salts the name hashes. It is normally `gfid`; two directories listed
/// with the same salt have the same order and can be merged.
fn scan(
    (gfid, named_as): (Gfid, Gfid),
    dir: &OwnedFd,
    after: Position<'_>,
) -> Result<ScannedRange, Errno> {
    let mut base = ScannedRange {
        after: (after.0, after.1.to_vec()),
        upto: None,
        entries: Vec::new(),
        names: Vec::new(),
    };
    each_entry(dir, &mut |name, entry| {
        let name = name.to_bytes();
        if gfid == Gfid::ROOT && name == PRIVATE_DIR.as_bytes() {
            return Ok(());
        }
        let hash = name_hash(named_as, name);
        let beyond = base
            .upto
            .as_ref()
            .is_some_and(|upto| (hash, name) > (upto.0, &*upto.1));
        if (hash, name) <= after || beyond {
            return Ok(());
        }
        let (at, len) = (base.names.len() as u32, name.len().min(255) as u8);
        base.names.extend_from_slice(&name[..usize::from(len)]);
        let kind = (entry.file_type().as_raw_mode() >> 12) as u8;
        base.entries.push(Entry {
            hash,
            at,
            len,
            kind,
        });
        if base.bytes() > SNAPSHOT_BYTES_MAX {
            base.halve();
        }
        Ok(())
    })?;
    base.sort();
    base.entries.shrink_to_fit();
    base.names.shrink_to_fit();
    Ok(base)
}
