//! Read operations: attributes, lookups, data, xattrs, and the queries that heals use.

use std::collections::HashMap;
use std::num::NonZeroU64;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::Path;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use mortar_common::Gfid;
use mortar_common::name::{POINTERS_DIR, PRIVATE_DIR};
use mortar_proto::data::{FoundEntry, HealObjectStep, Object, StatFs, Time, Xattr};
use mortar_sys::DiskAccess;
use rustix::fs::{Advice, Mode, OFlags, SeekFrom};
use rustix::io::Errno;
use xxhash_rust::xxh3::Xxh3;

use super::SpaceClass;
use super::digests::{File, Source};
use super::disk_format::{EntryName, HandleName};
use super::durable::{OPEN, OPEN_DIR};
use super::handle::{Target, each_entry, gfid_of};
use super::inode_cache::CachedInode;
use super::lost_ranges::FileLosses;
use super::open_brick::OpenBrick;
use super::store::EntrySearch;
use super::store::{BrickError, ErrorContext};
use super::xattr;
use crate::steps::BLOCK_BYTES;

/// Minimum size of a sequential read that triggers readahead.
const READ_AHEAD_BYTES_MIN: u32 = 256 << 10;
/// Buffer size for computing checksums.
const SUM_BYTES: usize = 256 * 1024;
/// Maximum attempts to resolve an entry that changes between reading its gfid and loading its
/// object.
const NAME_TRIES_MAX: usize = 8;

impl OpenBrick {
    pub fn object(&self, gfid: Gfid) -> Result<Object, Errno> {
        let inode = self.cached_inode(gfid)?;
        // Read the cached state first, so that the on-disk attributes are never older than the
        // counters.
        let state = *inode.state();
        let target = self.target(&inode)?;
        let (stat, size) = inode.growth.observe(|| {
            self.stat(&target)
                .map(|it| (it, it.st_size.max(0).cast_unsigned()))
        })?;
        let size = match inode.is_file() {
            true => inode.sums.lock().size(size),
            false => size,
        };
        // A leaked file is about to be freed.
        if stat.st_nlink == 1
            && !inode.is_dir()
            && self.is_sweep_pending()
            && self.lacks_entry(gfid)?
        {
            return Err(Errno::NOENT);
        }
        let mut nlink = stat.st_nlink as u32;
        // Exclude a file's handle, and `.mortar` in the root, from the link count.
        if !inode.is_dir() || (gfid == Gfid::ROOT && nlink > 2) {
            nlink = nlink.saturating_sub(1);
        }
        let disk_atime = Time {
            secs: stat.st_atime,
            nanos: stat.st_atime_nsec as u32,
        };
        Ok(Object {
            gfid: Some(gfid),
            mode: stat.st_mode,
            nlink,
            uid: stat.st_uid,
            gid: stat.st_gid,
            rdev: state.rdev.unwrap_or(0),
            size,
            blocks: stat.st_blocks.max(0).cast_unsigned(),
            atime: state.atime.or(Some(disk_atime)),
            mtime: Some(state.mtime),
            ctime: Some(state.ctime),
            data_counter: state.data_counter,
            attr_counter: state.attr_counter,
            presence: state.presence,
            elsewhere: false,
            begins: None,
            home: 0,
            project: state.project.0,
            born: state.born,
        })
    }

    pub fn lookup(&self, parent: Gfid, name: &[u8]) -> Result<Object, BrickError> {
        let failed = |error| self.error(error, || ErrorContext::Lookup(parent, name.into()));
        if parent == Gfid::ROOT && name == PRIVATE_DIR.as_bytes() {
            return Err(failed(Errno::NOENT));
        }
        let name = EntryName::new(parent, name).map_err(failed)?;
        let (inode, dir) = self.dir(parent).map_err(failed)?;
        match self.object_at((&inode, &dir), &name) {
            Ok(object) => Ok(object),
            Err(Errno::NOENT) => {
                self.check_searched_directory((&inode, &dir))?;
                Err(failed(Errno::NOENT))
            }
            Err(error) => Err(failed(error)),
        }
    }

    /// Returns the attributes of the object at the entry `name` in `dir`. Fails with ENOENT if the
    /// entry is missing or has no gfid. If the entry exists but its gfid handle is missing,
    /// rebuilds all handles with a tree walk and retries.
    pub fn object_at(
        &self,
        dir: (&CachedInode, &OwnedFd),
        name: &EntryName,
    ) -> Result<Object, Errno> {
        let named = || self.gfid_of_entry(dir, name);
        let mut gfid = named()?;
        for _ in 0..NAME_TRIES_MAX {
            let walk = self.walks();
            match self.object(gfid) {
                Err(Errno::NOENT) => {}
                other => return other,
            }
            let again = named()?;
            if again == gfid {
                // An entry without a handle: the brick was restored from a backup that lost the
                // handles.
                self.rewrite_handles(walk)?;
            }
            gfid = again;
        }
        Err(Errno::NOENT)
    }

    /// Returns the gfid of the entry `name` in `dir`. Fails with ENOENT if the entry is missing or
    /// has no gfid.
    pub fn gfid_of_entry(
        &self,
        (inode, dir): (&CachedInode, &OwnedFd),
        name: &EntryName,
    ) -> Result<Gfid, Errno> {
        let gfid = self.gfid_at(dir.as_fd(), name.c_str())?;
        gfid.ok_or(Errno::NOENT)
            .inspect_err(|_| inode.schedule.note_stray())
    }

    pub fn read_link(&self, gfid: Gfid) -> Result<Bytes, Errno> {
        let inode = self.cached_inode(gfid)?;
        if inode.file_type != libc::S_IFLNK {
            return Err(Errno::INVAL);
        }
        let name = HandleName::of(gfid);
        let text = rustix::fs::readlinkat(&self.handle, name.c_str(), Vec::new())?;
        Ok(text.into_bytes().into())
    }

    pub fn read(&self, gfid: Gfid, offset: u64, len: u32, into: &mut Vec<u8>) -> Result<(), Errno> {
        let (inode, fd) = self.file(gfid)?;
        let (kept, range) = (into.len(), offset..offset.saturating_add(len.into()));
        let ((), end) = inode.growth.observe(|| {
            into.truncate(kept);
            self.read_verified(
                File::new(&inode, &fd),
                range.clone(),
                Source::PageCache,
                into,
            )?;
            Ok::<_, Errno>(((), offset.saturating_add((into.len() - kept) as u64)))
        })?;
        into.truncate(kept + end.saturating_sub(offset) as usize);
        if len >= READ_AHEAD_BYTES_MIN && inode.record_read(offset, len.into()) {
            // Hint the kernel to read the next chunk while this one is sent.
            let next = offset.saturating_add(len.into());
            let _ = rustix::fs::fadvise(&fd, next, NonZeroU64::new(len.into()), Advice::WillNeed);
        }
        Ok(())
    }

    /// Reads the 4 KiB block at the aligned `offset` of the file `gfid`, or less at the end of the
    /// file. Bypasses the page cache where possible. Fails with EIO if the block is damaged, and cannot
    /// be repaired.
    pub fn read_block(&self, gfid: Gfid, offset: u64) -> Result<Vec<u8>, Errno> {
        let (inode, fd) = self.file(gfid)?;
        let (block, mut bytes) = (offset..offset.saturating_add(BLOCK_BYTES), Vec::new());
        self.read_verified(File::new(&inode, &fd), block, Source::Disk, &mut bytes)?;
        Ok(bytes)
    }

    /// Reads the 4 KiB block at the aligned `offset` of the file `gfid`, or less at the end of the
    /// file. Uses O_DIRECT where supported. Unlike `read_block`, verifies nothing.
    pub fn read_direct(&self, gfid: Gfid, offset: u64) -> Result<Vec<u8>, Errno> {
        #[repr(align(4096))]
        struct Aligned([u8; BLOCK_BYTES as usize]);
        let (_, cached) = self.file(gfid)?;
        DiskAccess::Read.begin(&cached, offset, BLOCK_BYTES)?;
        let mut block = Aligned([0; BLOCK_BYTES as usize]);
        let (name, flags) = (HandleName::of(gfid), OPEN | OFlags::DIRECT);
        let direct = rustix::fs::openat(&self.handle, name.c_str(), flags, Mode::empty());
        let count = match direct.and_then(|fd| rustix::io::pread(fd, &mut block.0[..], offset)) {
            // The file system does not support direct I/O, or needs a larger alignment.
            Err(Errno::INVAL) => rustix::io::pread(&cached, &mut block.0[..], offset)?,
            other => other?,
        };
        Ok(block.0[..count].to_vec())
    }

    /// Hints the kernel to read ahead the first `bytes` of the file `gfid`.
    pub fn prefetch(&self, gfid: Gfid, bytes: u64) {
        if let Ok((_, fd)) = self.file(gfid) {
            let _ = rustix::fs::fadvise(&fd, 0, NonZeroU64::new(bytes), Advice::WillNeed);
        }
    }

    pub fn get_xattr(&self, gfid: Gfid, name: &[u8]) -> Result<Bytes, Errno> {
        let name = match xattr::client_name(name) {
            Err(Errno::PERM) => return Err(Errno::NODATA),
            other => other?,
        };
        let target = self.target(&*self.cached_inode(gfid)?)?;
        self.with_xattr_target(&target, |of| xattr::get_all(of, &name))
            .map(Bytes::from)
    }

    pub fn list_xattr(&self, gfid: Gfid) -> Result<Bytes, Errno> {
        let target = self.target(&*self.cached_inode(gfid)?)?;
        self.with_xattr_target(&target, xattr::list)
            .map(Bytes::from)
    }

    /// Returns the offset of the next hole if `hole` is set, and otherwise of the next data, at or
    /// after `offset` in the file `gfid`. Fails with ENXIO if there is none. A range that this
    /// replica has lost counts as data, and so does a hole that has a checksum. Otherwise they
    /// would be copied as zeros.
    pub fn seek(&self, gfid: Gfid, offset: u64, hole: bool) -> Result<u64, Errno> {
        let (inode, fd) = self.file(gfid)?;
        let (file, lost) = (
            File::new(&inode, &fd),
            FileLosses::of(&inode, &fd).ranges()?,
        );
        let size_on_disk = rustix::fs::fstat(&*fd)?.st_size.max(0).cast_unsigned();
        let size = inode.sums.lock().size(size_on_disk);
        if offset >= size {
            return Err(Errno::NXIO);
        }
        let seek_or = |at, default| match seek(&fd, at, hole) {
            Err(Errno::NXIO) => Ok(default),
            found => found.map(|it| it.min(size)),
        };
        if !hole {
            let data = seek_or(offset, size)?;
            let data = lost
                .first_in(&(offset..data))
                .map_or(data, |it| it.start.max(offset));
            let data = self.first_false_hole(file, offset..data)?.unwrap_or(data);
            return (data < size).then_some(data).ok_or(Errno::NXIO);
        }
        let mut at = offset;
        loop {
            let start = seek_or(at, at)?;
            at = match lost.first_in(&(start..start + 1)) {
                Some(range) => range.end.min(size),
                None => self.end_of_summed_data(file, start)?.min(size),
            };
            if at == start || at == size {
                return Ok(at);
            }
        }
    }

    pub fn parent_of_dir(&self, gfid: Gfid) -> Result<Gfid, Errno> {
        if gfid == Gfid::ROOT {
            return Ok(gfid);
        }
        let (_, dir) = self.dir(gfid)?;
        // A parent without a gfid is inside `.mortar`: a heal has displaced the directory.
        self.gfid_at(dir.as_fd(), c"..")?.ok_or(Errno::NOENT)
    }

    /// Returns the brick's statfs figures as seen by one kind of writer. `purpose` determines how
    /// much of the brick's reserved space counts as free: none for user writes, part of it for
    /// heals and replication. Space of deleted files that is still being released counts as free.
    ///
    /// Also refills the space that the brick preallocates for emergencies. If the disk is too full
    /// to refill it, reports no available blocks.
    pub fn stat_fs_for(&self, purpose: SpaceClass) -> Result<StatFs, Errno> {
        let ballast = self.ballast.restore(self.private.as_fd());
        let pending = self.reclaim.pending_space();
        let mut disk = rustix::fs::fstatvfs(&self.root)?;
        let blocks_soon = pending.bytes / disk.f_frsize.max(1);
        disk.f_bfree += blocks_soon;
        disk.f_bavail += blocks_soon;
        disk.f_ffree += pending.objects;
        let sizes = StatFs {
            sharers: self.disk.sets.load(Ordering::Relaxed),
            ..self
                .reserve
                .adjust_stat_fs(&disk, ballast.unwrap_or_default(), purpose)
        };
        Ok(match ballast {
            Some(_) => sizes,
            None => StatFs {
                blocks_available: 0,
                ..sizes
            },
        })
    }

    pub fn heal_source(&self, gfid: Gfid) -> Result<HealObjectStep, Errno> {
        let inode = self.cached_inode(gfid)?;
        if inode.is_dir() {
            self.settle_directory(gfid)?;
        }
        // Otherwise a crash here would lose timestamps that the heal target keeps. On a full disk
        // they stay dirty.
        let _ = self.write_back(&inode);
        let object = self.object(gfid)?;
        let target = match inode.file_type {
            libc::S_IFLNK => self.read_link(gfid)?,
            _ => Bytes::new(),
        };
        let place = self.target(&inode)?;
        let xattrs = self.with_xattr_target(&place, |of| {
            let list = xattr::list(of)?;
            let mut xattrs = Vec::new();
            for name in xattr::names(&list) {
                let value = xattr::get_all(of, &xattr::client_name(name)?)?;
                let name = Bytes::copy_from_slice(name);
                xattrs.push(Xattr {
                    name,
                    value: value.into(),
                });
            }
            Ok::<_, Errno>(xattrs)
        })?;
        Ok(HealObjectStep {
            object: Some(object),
            target,
            xattrs,
            replace: false,
            reserved: Vec::new(),
            names: inode.state().names,
            is_adopted: false,
            must_exist: false,
        })
    }

    pub fn next_extent(&self, gfid: Gfid, offset: u64) -> Result<Option<(u64, u64, bool)>, Errno> {
        let (inode, fd) = self.file(gfid)?;
        let size = rustix::fs::fstat(&fd)?.st_size.max(0).cast_unsigned();
        let size = inode.sums.lock().size(size);
        if offset >= size {
            return Ok(None);
        }
        let data = match self.seek(gfid, offset, false) {
            Ok(data) => data.min(size),
            Err(Errno::NXIO) => size,
            Err(error) => return Err(error),
        };
        if data > offset {
            return Ok(Some((offset, data - offset, true)));
        }
        let hole = match self.seek(gfid, offset, true) {
            Ok(hole) => hole.min(size),
            Err(Errno::NXIO) => size,
            Err(error) => return Err(error),
        };
        Ok((hole > offset).then_some((offset, hole - offset, false)))
    }

    /// Returns the xxh3 checksum of `len` bytes of the file `gfid` at `offset`, stopping at the end
    /// of the file. Fails with EIO if part of the range is damaged, and cannot be repaired.
    pub fn checksum(&self, gfid: Gfid, offset: u64, len: u64) -> Result<u64, Errno> {
        let (inode, fd) = self.file(gfid)?;
        inode.state().may_have_checksums = true;
        let mut sum = Xxh3::new();
        let mut buffer = Vec::with_capacity(len.min(SUM_BYTES as u64) as usize);
        let mut done = 0;
        while done < len {
            buffer.clear();
            let part = (len - done).min(SUM_BYTES as u64) as usize;
            let at = offset + done;
            let range = at..at.saturating_add(part as u64);
            self.read_verified(
                File::new(&inode, &fd),
                range,
                Source::PageCache,
                &mut buffer,
            )?;
            sum.update(&buffer);
            done += buffer.len() as u64;
            if buffer.len() < part {
                break;
            }
        }
        Ok(sum.digest())
    }

    /// Asks the kernel to drop the clean pages of a file range from the page cache. Ignores errors,
    /// and does nothing if `len` is 0.
    pub fn drop_page_cache(&self, gfid: Gfid, offset: u64, len: u64) {
        if let (Ok((_, fd)), Some(len)) = (self.file(gfid), std::num::NonZeroU64::new(len)) {
            let advice = rustix::fs::Advice::DontNeed;
            let _ = rustix::fs::fadvise(&fd, offset, Some(len), advice);
        }
    }

    pub fn find_paths(&self, gfids: &[Gfid], entries_max: usize) -> HashMap<Gfid, String> {
        let mut paths = HashMap::new();
        let mut search = EntrySearch::default();
        for &gfid in gfids {
            let Ok(inode) = self.cached_inode(gfid) else {
                continue;
            };
            if inode.is_dir() {
                let path = self.descriptor(&inode).ok();
                paths.extend(path.and_then(|dir| Some((gfid, self.path_of_dir(&dir)?))));
            } else {
                search.objects.push(gfid);
            }
        }
        for entry in self.find_entries(&mut search, entries_max) {
            let dir = self.dir(entry.parent.unwrap_or_default());
            if let Some(above) = dir.ok().and_then(|it| self.path_of_dir(&it.1)) {
                let name = String::from_utf8_lossy(&entry.name);
                let path = format!("{}/{name}", above.trim_end_matches('/'));
                paths.entry(entry.gfid.unwrap_or_default()).or_insert(path);
            }
        }
        for path in paths.values_mut() {
            if let Some(seen) = self.path_of_pointer(path) {
                *path = seen;
            }
        }
        paths
    }

    /// Converts the internal path of a pointer (a directory entry whose object is in another
    /// replica set) to the path that clients see. Pointers are stored below a hidden directory, in
    /// a subdirectory named after their parent's gfid. Returns `None` if `path` is not of that form
    /// or the parent cannot be resolved.
    fn path_of_pointer(&self, path: &str) -> Option<String> {
        let below = path.strip_prefix('/')?.strip_prefix(POINTERS_DIR)?;
        let below = below.strip_prefix('/')?;
        let (directory, name) = below.split_once('/').unwrap_or((below, ""));
        let (_, dir) = self.dir(directory.parse().ok()?).ok()?;
        let above = self.path_of_dir(&dir)?;
        Some(match name {
            "" => above,
            name => format!("{}/{name}", above.trim_end_matches('/')),
        })
    }

    /// Continues `search` for about `entries_max` entries, and returns the entries that it finds.
    /// Skips unreadable directories.
    pub fn find_entries(&self, search: &mut EntrySearch, entries_max: usize) -> Vec<FoundEntry> {
        // By inode number: the gfid, and the number of its entries that are yet to be found.
        let mut wanted = HashMap::new();
        let mut parents = Vec::new();
        let mut has_files = false;
        for &gfid in &search.objects {
            let inode = self.dir(gfid).and_then(|it| rustix::fs::fstat(&it.1));
            if let Ok(stat) = inode {
                wanted.insert(stat.st_ino, (gfid, 1));
                parents.extend(self.parent_of_dir(gfid));
            } else if let Ok(stat) = self.stat(&Target::Handle(HandleName::of(gfid)))
                && stat.st_nlink > 1
            {
                // One link is the handle.
                wanted.insert(stat.st_ino, (gfid, stat.st_nlink - 1));
                has_files = true;
            }
        }
        if search.directories.is_empty() {
            parents.sort_unstable();
            parents.dedup();
            search.directories = if has_files { vec![Gfid::ROOT] } else { parents };
        }
        let mut found = Vec::new();
        let mut examined = 0;
        while examined < entries_max
            && let Some(parent) = search.directories.pop()
        {
            let Ok((_, dir)) = self.dir(parent) else {
                continue;
            };
            // Ignore errors: the directory is searched as far as it can be read.
            let _ = each_entry(&dir, &mut |name, entry| {
                examined += 1;
                if let Some((gfid, left)) = wanted.get_mut(&entry.ino()) {
                    found.push(FoundEntry {
                        gfid: Some(*gfid),
                        parent: Some(parent),
                        name: name.to_bytes().to_vec().into(),
                    });
                    *left -= 1;
                    if *left == 0 {
                        wanted.remove(&entry.ino());
                    }
                }
                if wanted.is_empty() {
                    search.directories.clear();
                    return Err(Errno::CANCELED);
                }
                if has_files
                    && entry.file_type() == rustix::fs::FileType::Directory
                    && let Ok(Some(below)) = self.gfid_at(dir.as_fd(), name)
                {
                    search.directories.push(below);
                }
                Ok(())
            });
        }
        found
    }

    fn path_of_dir(&self, dir: &OwnedFd) -> Option<String> {
        let path =
            |fd: &OwnedFd| std::fs::read_link(format!("/proc/self/fd/{}", fd.as_raw_fd())).ok();
        let (root, path) = (path(&self.root)?, path(dir)?);
        let below = path.strip_prefix(&root).ok()?;
        if below.starts_with(PRIVATE_DIR) {
            return None;
        }
        Some(Path::new("/").join(below).to_string_lossy().into_owned())
    }

    pub fn each_handle(
        &self,
        wanted: &dyn Fn(u32) -> bool,
        each: &mut dyn FnMut(Gfid) -> bool,
    ) -> Result<(), Errno> {
        let mut buckets = Vec::new();
        each_entry(&self.handle, &mut |name, _| {
            let number = name.to_str().ok();
            let number = number.and_then(|name| u32::from_str_radix(name, 16).ok());
            if number.is_none_or(wanted) {
                buckets.push(name.to_owned());
            }
            Ok(())
        })?;
        for bucket in buckets {
            let dir = rustix::fs::openat(&self.handle, &*bucket, OPEN_DIR, Mode::empty())?;
            let mut stopped = false;
            let walked = each_entry(&dir, &mut |name, _| match gfid_of_name(name) {
                Some(gfid) if !each(gfid) => {
                    stopped = true;
                    Err(Errno::CANCELED)
                }
                _ => Ok(()),
            });
            match walked {
                Err(Errno::CANCELED) if stopped => return Ok(()),
                other => other?,
            }
        }
        Ok(())
    }

    pub fn orphans(&self) -> Result<Vec<Gfid>, Errno> {
        let mut orphans = Vec::new();
        each_entry(&self.orphan, &mut |name, _| {
            orphans.extend(gfid_of_name(name));
            Ok(())
        })?;
        Ok(orphans)
    }

    /// Returns whether the directory `root` still has the root gfid in its `trusted.mortar` xattr.
    pub fn is_root(root: &OwnedFd) -> bool {
        matches!(gfid_of(root.as_fd()), Ok(Some(Gfid::ROOT)))
    }
}

/// Parses the name of an entry in `.mortar/handle`, `.mortar/txn` or `.mortar/orphan` as a gfid.
pub(super) fn gfid_of_name(name: &std::ffi::CStr) -> Option<Gfid> {
    name.to_str().ok()?.parse().ok()
}

fn seek(fd: &OwnedFd, offset: u64, hole: bool) -> Result<u64, Errno> {
    // Moving the shared descriptor's position is harmless: all other I/O uses explicit offsets.
    rustix::fs::seek(
        fd,
        if hole {
            SeekFrom::Hole(offset)
        } else {
            SeekFrom::Data(offset)
        },
    )
}

pub(super) fn read_into(
    fd: &OwnedFd,
    offset: u64,
    len: usize,
    into: &mut Vec<u8>,
) -> Result<(), Errno> {
    DiskAccess::Read.begin(fd, offset, len as u64)?;
    into.reserve(len);
    let mut done = 0;
    while done < len {
        let buffer = &mut into.spare_capacity_mut()[..len - done];
        let count = match rustix::io::pread(fd, buffer, offset + done as u64) {
            Ok((read, _)) => read.len(),
            Err(Errno::INTR) => continue,
            Err(error) => return Err(error),
        };
        if count == 0 {
            break;
        }
        // SAFETY: pread has initialised `count` bytes of the spare capacity.
        unsafe { into.set_len(into.len() + count) };
        done += count;
    }
    Ok(())
}
