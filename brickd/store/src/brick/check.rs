//! Brick queries that only `volume check` needs: sorted handles, entries without a gfid, and
//! leftovers in `.mortar`.
//!
//! A check requests a thousand objects at a time. To avoid rereading a handle directory (bucket)
//! for each page, its listing is cached until the check reaches its end or another check starts.

use std::collections::BinaryHeap;
use std::os::fd::AsFd;

use mortar_common::Gfid;
use mortar_common::name::PRIVATE_DIR;
use mortar_proto::control::CheckOrder;
use mortar_proto::data::{DiskSpace, Time};
use rustix::fs::{AtFlags, FileType, Mode, Stat};
use rustix::io::Errno;

use super::Brick;
use super::apply::FREE_PREFIX;
use super::durable::OPEN_DIR;
use super::handle::each_entry;
use super::inode_cache::Dirty;
use super::open_brick::OpenBrick;
use super::read::gfid_of_name;
use super::store::{BrickError, check_sort_key};

/// Maximum number of strays (entries without a gfid) reported per directory.
const STRAYS_MAX: usize = 16;
/// Maximum number of leftovers reported.
const LEFTOVERS_MAX: usize = 100;
/// Maximum handles cached per bucket, 16 bytes each. A larger bucket is listed again once these are
/// consumed.
const LISTED_MAX: usize = 262_144;

/// Handle listings cached for the running check.
#[derive(Default)]
pub(super) struct CheckCache {
    /// All handle buckets, sorted.
    buckets: Option<Vec<u32>>,
    handles: Option<CachedHandles>,
}

/// The first handles of a bucket that follow `after`, sorted by `order`.
struct CachedHandles {
    order: CheckOrder,
    bucket: u32,
    after: Gfid,
    gfids: Vec<Gfid>,
    /// The listing extends to the end of the bucket.
    is_complete: bool,
}

impl CachedHandles {
    fn next(&self, after: Gfid, max: usize) -> Vec<Gfid> {
        let after = check_sort_key(self.order, after);
        let is_before = |gfid: &Gfid| check_sort_key(self.order, *gfid) <= after;
        let from = self.gfids.partition_point(is_before);
        self.gfids[from..].iter().take(max).copied().collect()
    }

    /// Returns whether this cached listing can serve a request for the gfids that follow the cursor
    /// `after`. It must be a listing of the same `bucket` (subdirectory of `.mortar/handle`) in the
    /// same `order`, and its range must include the cursor.
    fn covers(&self, order: CheckOrder, bucket: u32, after: Gfid) -> bool {
        let place = |gfid| check_sort_key(order, gfid);
        let ends_later = self
            .gfids
            .last()
            .is_some_and(|last| place(*last) > place(after));
        (self.order, self.bucket) == (order, bucket)
            && place(self.after) <= place(after)
            && (self.is_complete || ends_later)
    }
}

impl Brick {
    /// Clears the cached handle listings, which may be stale when a new `volume check` starts.
    pub fn clear_check_cache(&self) {
        *self.inner.check_cache.lock() = CheckCache::default();
    }

    /// Finds the next bucket for `volume check` to scan; a bucket is a numbered subdirectory of the
    /// gfid index `.mortar/handle`. Returns the lowest bucket number that is at least `from`, or
    /// `None` at the end. The bucket list is cached until the end is reached, so new buckets may be
    /// missed.
    ///
    /// # Errors
    /// Fails on a disk I/O error.
    pub fn bucket_from(&self, from: u32) -> Result<Option<u32>, BrickError> {
        self.map_errno("listing .mortar/handle", self.inner.bucket_from(from))
    }

    /// Returns up to `max` gfids that follow the cursor `after` in the sort order `order`. Lists
    /// only `bucket`, one subdirectory of `.mortar/handle`. The listing is cached between calls and
    /// may be stale.
    ///
    /// # Errors
    /// Fails on a disk I/O error.
    pub fn handles_after(
        &self,
        order: CheckOrder,
        bucket: u32,
        after: Gfid,
        max: usize,
    ) -> Result<Vec<Gfid>, BrickError> {
        let listed = self.inner.handles_after(order, bucket, after, max);
        self.map_errno("listing .mortar/handle", listed)
    }

    /// Estimates the bytes and inodes used by the objects in `bucket`, one subdirectory of the gfid
    /// index `.mortar/handle`. Returns zero if the bucket does not exist.
    ///
    /// # Errors
    /// Fails on a disk I/O error.
    pub fn bucket_usage(&self, bucket: u32) -> Result<DiskSpace, BrickError> {
        self.map_errno("listing .mortar/handle", self.inner.bucket_usage(bucket))
    }

    /// Finds files in the directory `gfid` that were created directly on the brick and so have no
    /// gfid, and returns up to 16 of their names. `listed` is the number of entries that clients
    /// see. The search is skipped if the directory has exactly that many entries on disk.
    ///
    /// # Errors
    /// Fails if the directory cannot be read.
    pub fn strays_in(&self, gfid: Gfid, listed: u64) -> Result<Vec<String>, BrickError> {
        let found = self.inner.strays_in(gfid, listed);
        found.map_err(|error| self.object_error(error, "listing the entries of", gfid))
    }

    /// Returns whether the object is marked as an orphan, that is, retained without a directory
    /// entry.
    pub fn is_marked_orphan(&self, gfid: Gfid) -> bool {
        self.inner.is_orphan(gfid)
    }

    /// Returns the mtime of the object's backing file. Returns `None` if the inode cache has
    /// changes to the object that are not yet written back, or on any error.
    pub fn flushed_mtime(&self, gfid: Gfid) -> Option<Time> {
        self.inner.flushed_mtime(gfid).ok().flatten()
    }

    /// Describes, for `volume check`, up to 100 unfinished operations in `.mortar/txn` and heal
    /// logs in `.mortar/heal`. Skips large files that are being freed in the background.
    ///
    /// # Errors
    /// Fails on a disk I/O error.
    pub fn leftovers(&self) -> Result<Vec<String>, BrickError> {
        self.map_errno("listing .mortar", self.inner.leftovers())
    }
}

impl OpenBrick {
    fn bucket_from(&self, from: u32) -> Result<Option<u32>, Errno> {
        let cached = self.check_cache.lock().buckets.take();
        let buckets = match cached {
            Some(buckets) => buckets,
            None => self.buckets()?,
        };
        let next = buckets.partition_point(|bucket| *bucket < from);
        let found = buckets.get(next).copied();
        self.check_cache.lock().buckets = found.is_some().then_some(buckets);
        Ok(found)
    }

    /// Returns the numbers of all handle buckets (subdirectories of `.mortar/handle`), sorted.
    pub fn buckets(&self) -> Result<Vec<u32>, Errno> {
        let mut buckets = Vec::new();
        each_entry(&self.handle, &mut |name, _| {
            let number = name.to_str().ok();
            buckets.extend(number.and_then(|name| u32::from_str_radix(name, 16).ok()));
            Ok(())
        })?;
        buckets.sort_unstable();
        Ok(buckets)
    }

    fn handles_after(
        &self,
        order: CheckOrder,
        bucket: u32,
        after: Gfid,
        max: usize,
    ) -> Result<Vec<Gfid>, Errno> {
        let cached = self.check_cache.lock().handles.take();
        let listed = match cached.filter(|listed| listed.covers(order, bucket, after)) {
            Some(listed) => listed,
            None => {
                let gfids = self.first_handles(order, bucket, after, LISTED_MAX)?;
                CachedHandles {
                    order,
                    bucket,
                    after,
                    is_complete: gfids.len() < LISTED_MAX,
                    gfids,
                }
            }
        };
        let next = listed.next(after, max);
        self.check_cache.lock().handles = (!next.is_empty()).then_some(listed);
        Ok(next)
    }

    fn first_handles(
        &self,
        order: CheckOrder,
        bucket: u32,
        after: Gfid,
        max: usize,
    ) -> Result<Vec<Gfid>, Errno> {
        let bucket_name = format!("{bucket:06x}");
        let dir = match rustix::fs::openat(&self.handle, &*bucket_name, OPEN_DIR, Mode::empty()) {
            Ok(dir) => dir,
            Err(Errno::NOENT) => return Ok(Vec::new()),
            Err(error) => return Err(error),
        };
        let after = check_sort_key(order, after);
        // Max-heap: the last handle is dropped when there are too many.
        let mut first = BinaryHeap::new();
        each_entry(&dir, &mut |name, _| {
            let place = gfid_of_name(name).map(|gfid| check_sort_key(order, gfid));
            if let Some(place) = place.filter(|place| *place > after) {
                first.push(place);
                if first.len() > max {
                    first.pop();
                }
            }
            Ok(())
        })?;
        let sorted = first.into_sorted_vec().into_iter();
        Ok(sorted.map(|(_, _, gfid)| gfid).collect())
    }

    fn bucket_usage(&self, bucket: u32) -> Result<DiskSpace, Errno> {
        let mut usage = DiskSpace::default();
        let bucket_name = format!("{bucket:06x}");
        let dir = match rustix::fs::openat(&self.handle, &*bucket_name, OPEN_DIR, Mode::empty()) {
            Ok(dir) => dir,
            Err(Errno::NOENT) => return Ok(usage),
            Err(error) => return Err(error),
        };
        // Doubled to account for the directory entries in the tree, about one per handle.
        usage.bytes = 2 * bytes_of(&rustix::fs::fstat(&dir)?);
        usage.objects = 1;
        each_entry(&dir, &mut |name, entry| {
            let stat = match rustix::fs::statat(&dir, name, AtFlags::SYMLINK_NOFOLLOW) {
                Ok(stat) => stat,
                Err(Errno::NOENT) => return Ok(()),
                Err(error) => return Err(error),
            };
            usage.bytes += bytes_of(&stat);
            usage.objects += 1;
            // A directory's handle is a symlink, so add the directory itself. This overcounts user
            // symlinks.
            if entry.file_type() == FileType::Symlink {
                usage.bytes += stat.st_blksize.max(0).cast_unsigned();
                usage.objects += 1;
            }
            Ok(())
        })?;
        Ok(usage)
    }

    fn strays_in(&self, gfid: Gfid, listed: u64) -> Result<Vec<String>, Errno> {
        let (_, dir) = self.dir(gfid)?;
        let is_private =
            |name: &std::ffi::CStr| gfid == Gfid::ROOT && name.to_bytes() == PRIVATE_DIR.as_bytes();
        let mut entries = 0;
        each_entry(&dir, &mut |name, _| {
            entries += u64::from(!is_private(name));
            Ok(())
        })?;
        let mut strays = Vec::new();
        if entries == listed {
            return Ok(strays);
        }
        each_entry(&dir, &mut |name, _| {
            let is_stray = strays.len() < STRAYS_MAX
                && !is_private(name)
                && matches!(self.gfid_at(dir.as_fd(), name), Ok(None));
            if is_stray {
                strays.push(name.to_string_lossy().into_owned());
            }
            Ok(())
        })?;
        strays.sort();
        Ok(strays)
    }

    fn flushed_mtime(&self, gfid: Gfid) -> Result<Option<Time>, Errno> {
        let inode = self.cached_inode(gfid)?;
        if inode.state().dirty != Dirty::Clean {
            return Ok(None);
        }
        let stat = self.stat(&self.target(&inode)?)?;
        let (secs, nanos) = mortar_sys::FileTimes::of(&stat).modified;
        Ok(Some(Time { secs, nanos }))
    }

    fn leftovers(&self) -> Result<Vec<String>, Errno> {
        let mut found = Vec::new();
        each_entry(&self.txn, &mut |name, _| {
            let name = name.to_string_lossy();
            // Skip large files that are being freed in the background.
            if found.len() < LEFTOVERS_MAX && !name.starts_with(FREE_PREFIX) {
                found.push(format!("unfinished operation: .mortar/txn/{name}"));
            }
            Ok(())
        })?;
        for file in self.records.files()? {
            found.push(format!("heal log for another replica: .mortar/heal/{file}"));
        }
        found.sort();
        found.truncate(LEFTOVERS_MAX);
        Ok(found)
    }
}

fn bytes_of(stat: &Stat) -> u64 {
    stat.st_blocks.max(0).cast_unsigned() * 512
}
