//! Finds an object by its inode number, which is all that an NFS file handle holds. That number is
//! the low half of the gfid, but handles are sorted into buckets by the high half.
//!
//! The index is built in memory by the first search, so a volume that is not exported pays nothing.
//! A later search rereads only the buckets that have changed.

use std::ffi::{CStr, CString};

use mortar_common::Gfid;
use mortar_proto::data::Time;
use mortar_sys::{HashMap, Mutex};
use rustix::fs::{AtFlags, Mode};
use rustix::io::Errno;

use super::durable::OPEN_DIR;
use super::handle::{each_entry, millis};
use super::open_brick::{OpenBrick, disk_clock_ms};
use super::read::gfid_of_name;
use super::recover::names_in;
use super::store::Freshness;

/// Maximum number of indexed objects, which then take 70 MB. Further buckets are read by every
/// search that misses.
const OBJECTS_MAX: usize = 3_500_000;
/// The index is dropped after this long without a search.
const IDLE_MS: u64 = 3_600_000;
/// A bucket that changed this recently may change again without a new timestamp.
const TIMESTAMP_GRANULARITY_MS: u64 = 1_000;

/// The objects that searches have seen. It may list freed ones.
#[derive(Default)]
pub(super) struct InodeIndex(Mutex<State>);

#[derive(Default)]
struct State {
    /// The high half of each gfid, by its low half.
    objects: HashMap<u64, u64>,
    /// The ctime of each bucket whose objects are all listed.
    buckets: HashMap<CString, Time>,
    used_ms: u64,
}

impl InodeIndex {
    /// Frees the in-memory index of inode numbers if it has not been used for a long time.
    pub fn drop_if_idle(&self, now_ms: u64) {
        let mut state = self.0.lock();
        let idle = (now_ms > state.used_ms + IDLE_MS).then(|| std::mem::take(&mut *state));
        drop(state);
        drop(idle);
    }

    fn get(&self, ino: u64, now_ms: u64) -> Option<Gfid> {
        let mut state = self.0.lock();
        state.used_ms = now_ms;
        state.objects.get(&ino).map(|&hi| Gfid { hi, lo: ino })
    }

    fn add(&self, bucket: &CStr, ctime: Option<Time>, gfids: &[Gfid]) {
        let mut state = self.0.lock();
        if state.objects.len() + gfids.len() <= OBJECTS_MAX {
            state.objects.extend(gfids.iter().map(|it| (it.lo, it.hi)));
            state
                .buckets
                .extend(ctime.map(|it| (bucket.to_owned(), it)));
        }
    }
}

impl OpenBrick {
    /// Returns the object whose inode number, as clients see it, is `ino`, or `None` if none is
    /// found. The object may have been freed since. A miss in the in-memory index searches the
    /// disk, unless `freshness` is `Indexed`.
    pub fn find_inode(&self, ino: u64, freshness: Freshness) -> Result<Option<Gfid>, Errno> {
        let indexed = || self.inode_index.get(ino, self.now_ms());
        if freshness == Freshness::Indexed || indexed().is_some() {
            return Ok(indexed());
        }
        let mut buckets = names_in(&self.handle)?;
        buckets.sort_unstable();
        for bucket in buckets.iter().rev() {
            let gfids = self.read_changed_bucket(bucket)?;
            if let Some(found) = gfids.into_iter().find(|it| it.ino() == ino) {
                return Ok(Some(found));
            }
        }
        // A concurrent search may have indexed its bucket.
        Ok(indexed())
    }

    /// Adds the objects in `bucket`, a subdirectory of `.mortar/handle`, to the index of inode
    /// numbers, and returns their gfids. Returns an empty list if `bucket` has not changed since it
    /// was last indexed.
    fn read_changed_bucket(&self, bucket: &CStr) -> Result<Vec<Gfid>, Errno> {
        let now_ms = disk_clock_ms();
        let stat = rustix::fs::statat(&self.handle, bucket, AtFlags::empty())?;
        let ctime = Time {
            secs: stat.st_ctime,
            nanos: stat.st_ctime_nsec as u32,
        };
        let mut gfids = Vec::new();
        if self.inode_index.0.lock().buckets.get(bucket) == Some(&ctime) {
            return Ok(gfids);
        }
        let dir = rustix::fs::openat(&self.handle, bucket, OPEN_DIR, Mode::empty())?;
        each_entry(&dir, &mut |name, _| {
            gfids.extend(gfid_of_name(name).filter(|it| !it.is_pointer()));
            Ok(())
        })?;
        let is_stable = now_ms.abs_diff(millis(ctime)) > TIMESTAMP_GRANULARITY_MS;
        self.inode_index
            .add(bucket, is_stable.then_some(ctime), &gfids);
        Ok(gfids)
    }
}
