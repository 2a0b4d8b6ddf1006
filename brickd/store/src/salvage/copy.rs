//! Copies one object from a brick to the destination of a salvage.

use std::ffi::{CStr, CString};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::fs::FileExt;

use rustix::fs::{
    AtFlags, FileType, Gid, Mode, OFlags, SeekFrom, Timespec, Timestamps, Uid, XattrFlags,
};
use rustix::io::Errno;

use crate::brick::offline::{Dir, Node};

/// Size of a read.
const BUFFER_BYTES: u64 = 1 << 20;
/// Size of a read after an I/O error, which limits the loss to the bad blocks.
const BLOCK_BYTES: u64 = 4096;

/// An entry of the destination.
#[derive(Clone, Copy)]
pub struct Target<'a> {
    pub dir: BorrowedFd<'a>,
    pub name: &'a CStr,
}

/// The metadata that an object gets once its content is complete.
pub struct Metadata {
    pub node: Node,
    xattrs: Vec<(CString, Vec<u8>)>,
}

impl Metadata {
    pub fn read(dir: &Dir, name: &CStr) -> io::Result<Self> {
        Ok(Metadata {
            node: dir.node(name)?,
            xattrs: dir.client_xattrs(name)?,
        })
    }

    /// Sets everything that can be set, and returns the first error.
    pub fn apply(&self, to: Target<'_>) -> io::Result<()> {
        let (stat, nofollow) = (&self.node.stat, AtFlags::SYMLINK_NOFOLLOW);
        // Chown clears setuid bits and capabilities, so it comes first.
        let (uid, gid) = (Uid::from_raw(stat.st_uid), Gid::from_raw(stat.st_gid));
        let owned = rustix::fs::chownat(to.dir, to.name, Some(uid), Some(gid), nofollow);
        let mut result = owned;
        let fd_path = format!("/proc/self/fd/{}/", to.dir.as_raw_fd());
        let path = [fd_path.as_bytes(), to.name.to_bytes()].concat();
        for (key, value) in &self.xattrs {
            result = result.and(rustix::fs::lsetxattr(
                &path,
                key,
                value,
                XattrFlags::empty(),
            ));
        }
        if self.node.file_type() != FileType::Symlink {
            // A file that still belongs to root must not become setuid.
            let allowed = if owned.is_ok() { 0o7777 } else { 0o1777 };
            let mode = Mode::from_raw_mode(stat.st_mode & allowed);
            result = result.and(rustix::fs::chmodat(to.dir, to.name, mode, AtFlags::empty()));
        }
        let time = |tv_sec, nanos: u64| Timespec {
            tv_sec,
            tv_nsec: nanos.cast_signed(),
        };
        let atime = self.node.atime.map(|it| time(it.secs, it.nanos.into()));
        let times = Timestamps {
            last_access: atime.unwrap_or(time(stat.st_atime, stat.st_atime_nsec)),
            last_modification: time(stat.st_mtime, stat.st_mtime_nsec),
        };
        Ok(result.and(rustix::fs::utimensat(to.dir, to.name, &times, nofollow))?)
    }
}

/// Creates a copy of the entry `name` of `dir`, which is no directory. Returns the number of bytes
/// that were lost or unreadable, and are zeros in the copy.
pub fn create(dir: &Dir, name: &CStr, node: &Node, to: Target<'_>) -> io::Result<u64> {
    let private = Mode::RUSR | Mode::WUSR;
    match node.file_type() {
        FileType::RegularFile => {
            let (source, lost) = (dir.open_file(name)?, dir.lost_ranges(name)?);
            let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
            let copy = rustix::fs::openat(to.dir, to.name, flags, private)?.into();
            let size = node.stat.st_size.cast_unsigned();
            return copy_data(&source, &copy, size, &lost);
        }
        FileType::Symlink => rustix::fs::symlinkat(dir.read_link(name)?, to.dir, to.name)?,
        special => rustix::fs::mknodat(to.dir, to.name, special, private, node.rdev)?,
    }
    Ok(0)
}

/// Copies the data of a file around its holes and its sorted `lost` ranges.
fn copy_data(source: &File, copy: &File, size: u64, lost: &[Range<u64>]) -> io::Result<u64> {
    let (mut missing, mut offset) = (0, 0);
    for gap in lost.iter().chain([&(size..size)]) {
        let end = gap.start.min(size);
        while offset < end {
            let data = match rustix::fs::seek(source, SeekFrom::Data(offset)) {
                Err(Errno::NXIO) => end,
                found => found?.min(end),
            };
            offset = match data < end {
                true => rustix::fs::seek(source, SeekFrom::Hole(data))?.min(end),
                false => end,
            };
            missing += copy_range(source, copy, data..offset, BUFFER_BYTES)?;
        }
        offset = gap.end.clamp(end, size);
        missing += offset - end;
    }
    copy.set_len(size)?;
    Ok(missing)
}

/// Copies `range` in pieces of `step` bytes. Returns the number of unreadable bytes.
fn copy_range(source: &File, copy: &File, range: Range<u64>, step: u64) -> io::Result<u64> {
    let (mut buffer, mut missing) = (Vec::new(), 0);
    for start in range.clone().step_by(step as usize) {
        let len = step.min(range.end - start);
        buffer.resize(len as usize, 0);
        match source.read_exact_at(&mut buffer, start) {
            Ok(()) => copy.write_all_at(&buffer, start)?,
            Err(_) if step == BLOCK_BYTES => missing += len,
            Err(_) => missing += copy_range(source, copy, start..start + len, BLOCK_BYTES)?,
        }
    }
    Ok(missing)
}
