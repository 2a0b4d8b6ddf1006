//! Preallocates space in a file without overrunning the brick's reserve, and finds the space that is
//! preallocated. SEEK_HOLE reports it as a hole, so a plain copy would lose it. Also finds the blocks that
//! files share, whose overwrite takes space.

use std::ops::Range;
use std::os::fd::{AsRawFd, OwnedFd};

use mortar_proto::data::Extent;
use rustix::fs::FallocateFlags;
use rustix::io::Errno;

use super::open_brick::OpenBrick;
use super::{SpaceClass, free_space_of};

/// Minimum size of the pieces in which space is allocated, with a look at the free space before each.
const PIECE_BYTES_MIN: u64 = 8 << 20;
/// A piece may also be as large as the free space divided by this.
const PIECE_SHARE: u64 = 32;
/// Maximum ranges reported per file. The last one is extended to cover all the rest.
const RANGES_MAX: usize = 1024;
/// Extents fetched per FIEMAP call.
const BATCH: usize = 64;

// From <linux/fiemap.h> and <linux/fs.h>.
const FS_IOC_FIEMAP: u32 = 0xc020_660b;
const FS_IOC_FSGETXATTR: u32 = 0x801c_581f;
const FIEMAP_EXTENT_UNWRITTEN: u32 = 0x800;
const FIEMAP_EXTENT_SHARED: u32 = 0x2000;
const FS_XFLAG_PREALLOC: u32 = 2;

// From <linux/magic.h>.
const EXT4_MAGIC: u32 = 0xef53;
const TMPFS_MAGIC: u32 = 0x0102_1994;

#[repr(C)]
struct Fiemap {
    start: u64,
    length: u64,
    flags: u32,
    mapped: u32,
    count: u32,
    reserved: u32,
    extents: [FiemapExtent; BATCH],
}

#[repr(C)]
#[derive(Clone, Copy, Default)]
struct FiemapExtent {
    logical: u64,
    physical: u64,
    length: u64,
    reserved64: [u64; 2],
    flags: u32,
    reserved: [u32; 3],
}

/// Returns the ranges of a file that fallocate(2) has preallocated (its unwritten extents). Two
/// ranges are merged if no hole separates them. At most 1024 ranges are returned; the last is
/// extended to cover any further ones. The result is empty if FIEMAP is unsupported, or if an XFS
/// file lacks the prealloc flag.
pub(super) fn ranges(fd: &OwnedFd) -> Result<Vec<Extent>, Errno> {
    if super::prepare::is_xfs(fd)? && !has_prealloc_flag(fd) {
        // Without the flag, unwritten extents come from XFS's speculative preallocation.
        return Ok(Vec::new());
    }
    let mut ranges: Vec<Extent> = Vec::new();
    let (mut run_start, mut end) = (0, 0);
    loop {
        let extents = match fiemap(fd, end) {
            Ok(extents) if !extents.is_empty() => extents,
            // EFBIG or EINVAL: the last extent ends at the maximum file offset.
            Ok(_) | Err(Errno::OPNOTSUPP | Errno::NOTTY | Errno::FBIG | Errno::INVAL) => {
                return Ok(ranges);
            }
            Err(error) => return Err(error),
        };
        for extent in extents {
            if extent.logical > end {
                run_start = extent.logical;
            }
            end = (extent.logical + extent.length).max(end + 1);
            if extent.flags & FIEMAP_EXTENT_UNWRITTEN == 0 {
                continue;
            }
            let is_full = ranges.len() == RANGES_MAX;
            match ranges.last_mut() {
                Some(last) if is_full || last.offset >= run_start => last.len = end - last.offset,
                _ => ranges.push(Extent {
                    offset: extent.logical,
                    len: end - extent.logical,
                }),
            }
        }
    }
}

/// Returns whether an overwrite may need new blocks on the file system of `fd`. True for every file
/// system except ext4 and tmpfs, and if its type cannot be read.
pub(super) fn copies_on_write(fd: &OwnedFd) -> bool {
    !rustix::fs::fstatfs(fd).is_ok_and(|it| matches!(it.f_type as u32, EXT4_MAGIC | TMPFS_MAGIC))
}

/// Returns whether a block in `range` of the file `fd` also belongs to another file. Without FIEMAP, finds none.
pub(super) fn has_shared_blocks(fd: &OwnedFd, range: Range<u64>) -> Result<bool, Errno> {
    let mut at = range.start;
    while at < range.end {
        let extents = match fiemap(fd, at) {
            Ok(extents) if !extents.is_empty() => extents,
            Ok(_) | Err(Errno::OPNOTSUPP | Errno::NOTTY | Errno::FBIG | Errno::INVAL) => break,
            Err(error) => return Err(error),
        };
        for extent in extents {
            if extent.logical < range.end && extent.flags & FIEMAP_EXTENT_SHARED != 0 {
                return Ok(true);
            }
            at = (extent.logical + extent.length).max(at + 1);
        }
    }
    Ok(false)
}

/// Preallocates `ranges` in the file `fd` without changing its size or content. Ranges that the
/// file system cannot preallocate (EOPNOTSUPP, EFBIG) are skipped.
pub(super) fn preallocate(fd: &OwnedFd, ranges: &[Extent]) -> Result<(), Errno> {
    for range in ranges {
        match rustix::fs::fallocate(fd, FallocateFlags::KEEP_SIZE, range.offset, range.len) {
            // The source's file system may allow larger offsets than this one.
            Ok(()) | Err(Errno::OPNOTSUPP | Errno::FBIG) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

impl OpenBrick {
    /// Preallocates `range` in the file `fd` piece by piece, without changing the file's size.
    /// Fails with ENOSPC as soon as the remainder exceeds the free space available to writers of
    /// `class`; pieces that are already allocated stay.
    ///
    /// Other bricks and programs may allocate on the same disk meanwhile, so the file system's free
    /// space is read again before each piece.
    pub(super) fn preallocate_within(
        &self,
        class: SpaceClass,
        fd: &OwnedFd,
        range: Extent,
    ) -> Result<(), Errno> {
        let end = range.offset.checked_add(range.len).ok_or(Errno::FBIG)?;
        let bytes_when_done =
            file_bytes(fd)?.saturating_add(unallocated_bytes(fd, range.offset, end)?);
        // Statfs counts the space of removed files as free.
        self.reclaim.drain();
        let mut offset = range.offset;
        while offset < end {
            let free = free_space_of(&self.stat_fs_for(class)?).bytes;
            let lacking = bytes_when_done.saturating_sub(file_bytes(fd)?);
            let len = match lacking.min(end - offset) {
                0 => end - offset,
                lacking if lacking > free => return Err(Errno::NOSPC),
                _ => (free / PIECE_SHARE).max(PIECE_BYTES_MIN).min(end - offset),
            };
            preallocate(fd, &[Extent { offset, len }])?;
            offset += len;
        }
        Ok(())
    }
}

/// Returns the disk space that the file `fd` uses.
fn file_bytes(fd: &OwnedFd) -> Result<u64, Errno> {
    Ok(rustix::fs::fstat(fd)?.st_blocks.max(0).cast_unsigned() * 512)
}

/// Returns how many bytes from `start` to `end` have no disk block. Without FIEMAP, assumes that all
/// of the file's blocks are in that range.
fn unallocated_bytes(fd: &OwnedFd, start: u64, end: u64) -> Result<u64, Errno> {
    let (mut at, mut allocated) = (start, 0);
    while at < end {
        let extents = match fiemap(fd, at) {
            Ok(extents) if !extents.is_empty() => extents,
            Ok(_) | Err(Errno::FBIG | Errno::INVAL) => break,
            Err(Errno::OPNOTSUPP | Errno::NOTTY) => {
                return Ok((end - start).saturating_sub(file_bytes(fd)?));
            }
            Err(error) => return Err(error),
        };
        for extent in extents {
            let extent_end = extent.logical + extent.length;
            allocated += extent_end.min(end).saturating_sub(extent.logical.max(at));
            at = extent_end.max(at + 1);
        }
    }
    Ok(end - start - allocated)
}

fn fiemap(fd: &OwnedFd, start: u64) -> Result<Vec<FiemapExtent>, Errno> {
    let mut map = Fiemap {
        start,
        length: u64::MAX - start,
        flags: 0,
        mapped: 0,
        count: BATCH as u32,
        reserved: 0,
        extents: [FiemapExtent::default(); BATCH],
    };
    // SAFETY: `map` has the kernel's layout, and space for the `count` extents that it announces.
    if unsafe { libc::ioctl(fd.as_raw_fd(), FS_IOC_FIEMAP as _, &raw mut map) } != 0 {
        return Err(Errno::from_io_error(&std::io::Error::last_os_error()).unwrap_or(Errno::IO));
    }
    Ok(map.extents.into_iter().take(map.mapped as usize).collect())
}

fn has_prealloc_flag(fd: &OwnedFd) -> bool {
    let mut fsxattr = [0u32; 7];
    // SAFETY: `struct fsxattr` has 28 bytes, and begins with the flags.
    let done = unsafe { libc::ioctl(fd.as_raw_fd(), FS_IOC_FSGETXATTR as _, &raw mut fsxattr) };
    done == 0 && fsxattr[0] & FS_XFLAG_PREALLOC != 0
}
