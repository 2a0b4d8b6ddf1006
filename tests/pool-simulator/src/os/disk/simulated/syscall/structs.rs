//! The structures that system calls take and return.

use rustix::io::{Errno, Result};

use super::super::DEVICE_MAJOR;
use super::super::file_system::{BLOCKS, INODES};
use super::super::image::{BLOCK_BYTES, InodeId};
use super::super::vfs::{Extent, NewTime, Node, Vfs};

const FS_IOC_FIEMAP: u32 = 0xc020_660b;
const FS_IOC_FSGETXATTR: u32 = 0x801c_581f;
const FIEMAP_EXTENT_UNWRITTEN: u32 = 0x800;
const FS_XFLAG_PREALLOC: u32 = 2;
/// The fields of `struct linux_dirent64` before the name.
const DIRENT_HEADER_BYTES: usize = 19;

/// A `struct file_handle` with eight bytes.
#[repr(C)]
pub struct Handle {
    len: u32,
    kind: i32,
    id: [u8; 8],
}

#[repr(C)]
struct Fiemap {
    start: u64,
    length: u64,
    flags: u32,
    mapped: u32,
    count: u32,
    reserved: u32,
}

#[repr(C)]
#[derive(Default)]
struct FiemapExtent {
    logical: u64,
    physical: u64,
    length: u64,
    reserved64: [u64; 2],
    flags: u32,
    reserved: [u32; 3],
}

/// Only for structures of integers.
fn zeroed<T: Copy>() -> T {
    // SAFETY: all zeros is a valid integer.
    unsafe { std::mem::zeroed() }
}

pub fn stat(vfs: &Vfs, node: Node) -> libc::stat {
    let (inode, mut stat) = (vfs.inode(node), zeroed::<libc::stat>());
    let it = &inode.attributes;
    stat.st_dev = libc::makedev(DEVICE_MAJOR, node.mount as u32);
    (stat.st_ino, stat.st_mode, stat.st_nlink) = (it.number, it.mode, it.links as _);
    (stat.st_uid, stat.st_gid, stat.st_rdev) = (it.uid, it.gid, it.rdev);
    (stat.st_size, stat.st_blksize) = (inode.size as i64, BLOCK_BYTES as _);
    stat.st_blocks = (inode.used_blocks() * BLOCK_BYTES / 512) as i64;
    (stat.st_atime, stat.st_atime_nsec) = (it.atime.0, it.atime.1.into());
    (stat.st_mtime, stat.st_mtime_nsec) = (it.mtime.0, it.mtime.1.into());
    (stat.st_ctime, stat.st_ctime_nsec) = (it.ctime.0, it.ctime.1.into());
    stat
}

/// The time of birth is the id of the inode, which tells the users of one inode number apart.
pub fn statx(vfs: &Vfs, node: Node) -> libc::statx {
    let (inode, mut statx) = (vfs.inode(node), zeroed::<libc::statx>());
    let it = &inode.attributes;
    statx.stx_mask = libc::STATX_BASIC_STATS | libc::STATX_BTIME;
    (statx.stx_dev_major, statx.stx_dev_minor) = (DEVICE_MAJOR, node.mount as u32);
    (statx.stx_rdev_major, statx.stx_rdev_minor) = (libc::major(it.rdev), libc::minor(it.rdev));
    (statx.stx_ino, statx.stx_mode, statx.stx_nlink) = (it.number, it.mode as u16, it.links);
    (statx.stx_uid, statx.stx_gid) = (it.uid, it.gid);
    (statx.stx_size, statx.stx_blksize) = (inode.size, BLOCK_BYTES as u32);
    statx.stx_blocks = inode.used_blocks() * BLOCK_BYTES / 512;
    (statx.stx_atime.tv_sec, statx.stx_atime.tv_nsec) = it.atime;
    (statx.stx_mtime.tv_sec, statx.stx_mtime.tv_nsec) = it.mtime;
    (statx.stx_ctime.tv_sec, statx.stx_ctime.tv_nsec) = it.ctime;
    statx.stx_btime.tv_sec = node.id.0 as i64;
    statx
}

pub fn statfs(vfs: &Vfs, node: Node) -> libc::statfs64 {
    let (it, mut statfs) = (&vfs.mounts[node.mount], zeroed::<libc::statfs64>());
    (statfs.f_type, statfs.f_namelen) = (it.format.magic(), 255);
    (statfs.f_bsize, statfs.f_frsize) = (BLOCK_BYTES as _, BLOCK_BYTES as _);
    (statfs.f_blocks, statfs.f_bfree, statfs.f_bavail) =
        (BLOCKS, it.free_blocks(), it.free_blocks());
    (statfs.f_files, statfs.f_ffree) = (INODES, it.free_inodes());
    // SAFETY: `fsid_t` is two integers.
    statfs.f_fsid =
        unsafe { std::mem::transmute::<[u32; 2], libc::fsid_t>([DEVICE_MAJOR, node.mount as u32]) };
    statfs
}

pub fn handle(node: Node) -> Handle {
    Handle {
        len: 8,
        kind: 1,
        id: node.id.0.to_le_bytes(),
    }
}

pub fn id_in_handle(handle: &mut Handle) -> Result<InodeId> {
    match (handle.len, handle.kind) {
        (8, 1) => Ok(InodeId(u64::from_le_bytes(handle.id))),
        _ => Err(Errno::STALE),
    }
}

/// Decodes the argument of utimensat(2).
pub fn times(times: Option<[libc::timespec; 2]>) -> [NewTime; 2] {
    let decode = |time: libc::timespec| match time.tv_nsec {
        libc::UTIME_OMIT => NewTime::Unchanged,
        libc::UTIME_NOW => NewTime::Now,
        nanos => NewTime::At((time.tv_sec, nanos as u32)),
    };
    times.map_or([NewTime::Now; 2], |it| it.map(decode))
}

/// Implements getdents64(2).
pub fn list(vfs: &mut Vfs, descriptor: i32, into: &mut [u8]) -> Result<usize> {
    let (mut filled, mut has_more) = (0, false);
    vfs.list(descriptor, |name, attributes, next| {
        let len = (DIRENT_HEADER_BYTES + name.len() + 1).next_multiple_of(8);
        let Some(record) = into.get_mut(filled..filled + len) else {
            has_more = true;
            return false;
        };
        record.fill(0);
        record[..8].copy_from_slice(&attributes.number.to_le_bytes());
        record[8..16].copy_from_slice(&next.to_le_bytes());
        record[16..18].copy_from_slice(&(len as u16).to_le_bytes());
        record[18] = (attributes.kind() >> 12) as u8;
        record[DIRENT_HEADER_BYTES..][..name.len()].copy_from_slice(name);
        filled += len;
        true
    })?;
    match filled == 0 && has_more {
        true => Err(Errno::INVAL),
        false => Ok(filled),
    }
}

/// # Safety
/// `argument` must be the address of the structure that `request` takes.
pub unsafe fn ioctl(vfs: &Vfs, node: Node, request: u32, argument: usize) -> Result<()> {
    match request {
        FS_IOC_FSGETXATTR => {
            let is_preallocated = vfs.inode(node).attributes.is_preallocated;
            // SAFETY: `struct fsxattr` begins with its flags.
            unsafe { *(argument as *mut u32) = FS_XFLAG_PREALLOC * u32::from(is_preallocated) };
        }
        FS_IOC_FIEMAP => {
            // SAFETY: `count` extents follow the header.
            let (map, slots) = unsafe {
                let map = argument as *mut Fiemap;
                let slots =
                    std::slice::from_raw_parts_mut(map.add(1).cast(), (*map).count as usize);
                (&mut *map, slots)
            };
            let extents = vfs.extents(node, map.start / BLOCK_BYTES);
            map.mapped = map.count.min(extents.len() as u32);
            for (slot, Extent { blocks, is_written }) in slots.iter_mut().zip(extents) {
                *slot = FiemapExtent {
                    logical: blocks.start * BLOCK_BYTES,
                    length: (blocks.end - blocks.start) * BLOCK_BYTES,
                    flags: FIEMAP_EXTENT_UNWRITTEN * u32::from(!is_written),
                    ..FiemapExtent::default()
                };
            }
        }
        _ => return Err(Errno::NOTTY),
    }
    Ok(())
}
