//! Copies one object from a brick to the destination of a salvage.

use std::ffi::{CStr, CString};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::fs::FileExt;

use mortar_proto::data::{Object, Time};
use rustix::fs::{
    AtFlags, FileType, Gid, Mode, OFlags, SeekFrom, Timespec, Timestamps, Uid, XattrFlags,
};
use rustix::io::Errno;

use brickd_store::brick::offline::{Dir, Node};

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
    pub object: Object,
    pub xattrs: Vec<(CString, Vec<u8>)>,
}

/// Returns the attributes of the on-disk file `node` as a running brick would report them, but
/// without the version counters.
pub fn object_of(node: &Node) -> Object {
    let (stat, time) = (&node.stat, |secs, nanos: u64| {
        Some(Time {
            secs,
            nanos: nanos as u32,
        })
    });
    Object {
        gfid: node.gfid,
        mode: stat.st_mode,
        // One link is the handle.
        nlink: (stat.st_nlink as u32).saturating_sub(1),
        uid: stat.st_uid,
        gid: stat.st_gid,
        rdev: node.rdev,
        size: stat.st_size.cast_unsigned(),
        atime: node.atime.or(time(stat.st_atime, stat.st_atime_nsec)),
        mtime: time(stat.st_mtime, stat.st_mtime_nsec),
        // It may have any xattr.
        presence: u32::MAX,
        project: node.project,
        born: node.born,
        ..Object::default()
    }
}

impl Metadata {
    pub fn read(dir: &Dir, name: &CStr) -> io::Result<Self> {
        Ok(Metadata {
            object: object_of(&dir.node(name)?),
            xattrs: dir.client_xattrs(name)?,
        })
    }

    /// Sets the owner, xattrs, mode and timestamps in `self` on the copied file `to`. Continues
    /// after a failure, and returns the first error.
    pub fn apply(&self, to: Target<'_>) -> io::Result<()> {
        let (object, nofollow) = (&self.object, AtFlags::SYMLINK_NOFOLLOW);
        // Chown clears setuid bits and capabilities, so it comes first.
        let (uid, gid) = (Uid::from_raw(object.uid), Gid::from_raw(object.gid));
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
        if !object.is_symlink() {
            // A file that still belongs to root must not become setuid.
            let allowed = if owned.is_ok() { 0o7777 } else { 0o1777 };
            let mode = Mode::from_raw_mode(object.mode & allowed);
            result = result.and(rustix::fs::chmodat(to.dir, to.name, mode, AtFlags::empty()));
        }
        let [last_access, last_modification] = [object.atime, object.mtime]
            .map(Option::unwrap_or_default)
            .map(|it| Timespec {
                tv_sec: it.secs,
                tv_nsec: it.nanos.into(),
            });
        let times = Timestamps {
            last_access,
            last_modification,
        };
        Ok(result.and(rustix::fs::utimensat(to.dir, to.name, &times, nofollow))?)
    }
}

/// Copies the non-directory entry `name` of `dir`, whose attributes are `node`, to `to`. Returns
/// the number of lost or unreadable bytes, which become zeros in the copy.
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

/// Copies the data of the file `source` to `copy`, skipping holes and the sorted byte ranges
/// `lost`. Returns the number of lost or unreadable bytes.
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
