//! Applies data changes: write, fallocate and copy_file_range.

use std::os::fd::OwnedFd;

use mortar_common::Gfid;
use mortar_proto::data::{CopyRangeStep, Extent, FallocateStep, WriteStep};
use mortar_sys::DiskAccess;
use rustix::fs::FallocateFlags;
use rustix::io::Errno;

use super::{ChangeStamp, required_gfid};
use crate::brick::digests::{Edit, File};
use crate::brick::inode_cache::{CachedInode, Touch};
use crate::brick::lost_ranges::FileLosses;
use crate::brick::open_brick::{OpenBrick, is_full};
use crate::brick::prepare::is_xfs;
use crate::brick::{SpaceClass, durable};
use crate::steps::BLOCK_BYTES;

/// Buffer size for emulating fallocate and copy_file_range where the file system lacks them.
const COPY_BYTES: usize = 256 * 1024;

impl OpenBrick {
    pub(super) fn write(
        &self,
        stamp: ChangeStamp,
        step: &WriteStep,
        payload: &[u8],
    ) -> Result<(), Errno> {
        if payload.len() != step.len as usize {
            return Err(Errno::INVAL);
        }
        let gfid = required_gfid(step.gfid)?;
        let (inode, fd) = self.file(gfid)?;
        let spans_pages = step.offset % BLOCK_BYTES + u64::from(step.len) > BLOCK_BYTES;
        let size = spans_pages.then(|| size_of_file(&fd)).transpose()?;
        let write = || {
            durable::write_all(&fd, step.offset, payload)
                .or_else(|error| self.fail_partial(error, stamp, (&inode, &fd), size))
        };
        let edit = Edit::Write(step.offset, payload);
        self.edit(File::new(&inode, &fd), edit, stamp.number, || match size {
            Some(size) if size < step.offset.saturating_add(step.len.into()) => {
                inode.growth.extend(size, write)
            }
            Some(_) | None => write(),
        })?;
        self.track_write(&inode.stream, &fd, step.offset, payload.len() as u64);
        self.clear_privileges(&inode, &fd, step.new_mode, step.drop_capability)?;
        if !payload.is_empty() {
            self.touch(&inode, Touch::Content, stamp.time, stamp.number);
        }
        if step.sync {
            self.sync_object(gfid, false)
        } else {
            Ok(())
        }
    }

    pub(super) fn fallocate(&self, stamp: ChangeStamp, step: &FallocateStep) -> Result<(), Errno> {
        let (inode, fd) = self.file(required_gfid(step.gfid)?)?;
        let (file, range) = (
            File::new(&inode, &fd),
            step.offset..step.offset.saturating_add(step.len),
        );
        if step.lose {
            self.lose(file, range)?;
            self.touch(&inode, Touch::Content, stamp.time, stamp.number);
            return Ok(());
        }
        let mode = FallocateFlags::from_bits(step.mode).ok_or(Errno::OPNOTSUPP)?;
        let known =
            FallocateFlags::KEEP_SIZE | FallocateFlags::PUNCH_HOLE | FallocateFlags::ZERO_RANGE;
        if !known.contains(mode) {
            return Err(Errno::OPNOTSUPP);
        }
        if step.reserve {
            let (offset, len) = (step.offset, step.len);
            let reserved = self.preallocate_within(SpaceClass::Users, &fd, Extent { offset, len });
            // The attributes must be the same on all replicas, whether or not the space fits.
            self.clear_privileges(&inode, &fd, step.new_mode, step.drop_capability)?;
            self.touch(&inode, Touch::Allocation, stamp.time, stamp.number);
            return reserved;
        }
        let allocate = || {
            let size = size_of_file(&fd)?;
            match rustix::fs::fallocate(&fd, mode, step.offset, step.len) {
                Err(Errno::OPNOTSUPP) => emulate_fallocate(&fd, mode, step.offset, step.len),
                done => done,
            }
            .or_else(|error| self.fail_partial(error, stamp, (&inode, &fd), Some(size)))
        };
        let zeroes = mode.intersects(FallocateFlags::PUNCH_HOLE | FallocateFlags::ZERO_RANGE);
        let edit = Edit::Zero {
            size_min: if mode.contains(FallocateFlags::KEEP_SIZE) {
                0
            } else {
                range.end
            },
            range: if zeroes { range } else { 0..0 },
        };
        match mode == FallocateFlags::KEEP_SIZE {
            true => allocate()?,
            false => self.edit(file, edit, stamp.number, allocate)?,
        }
        self.clear_privileges(&inode, &fd, step.new_mode, step.drop_capability)?;
        let what = if mode == FallocateFlags::KEEP_SIZE {
            Touch::Allocation
        } else {
            Touch::Content
        };
        self.touch(&inode, what, stamp.time, stamp.number);
        Ok(())
    }

    pub(super) fn copy_range(&self, stamp: ChangeStamp, step: &CopyRangeStep) -> Result<(), Errno> {
        let (source, from) = self.file(required_gfid(step.from)?)?;
        let (inode, to) = self.file(required_gfid(step.to)?)?;
        let read = step.from_offset..step.from_offset.saturating_add(step.len);
        let (source, target) = (File::new(&source, &from), File::new(&inode, &to));
        let blocks = self.blocks_to_copy(source, read.clone(), (target, step.to_offset));
        let copied = blocks.and_then(|blocks| {
            self.edit(target, Edit::Copy(blocks), stamp.number, || {
                let size = size_of_file(&to)?;
                FileLosses::of(source.inode, &from)
                    .checked_read(read, || copy(&from, &to, step))
                    .or_else(|error| self.fail_partial(error, stamp, (&inode, &to), Some(size)))
            })
        });
        match copied {
            Err(Errno::IO) => self.copy_readable(stamp, step)?,
            copied => copied?,
        }
        self.clear_privileges(&inode, &to, step.new_mode, step.drop_capability)?;
        self.touch(&inode, Touch::Content, stamp.time, stamp.number);
        Ok(())
    }

    /// Cleans up after a change of file data has failed with `error`, and returns that error. On a
    /// full disk the change may be partly applied, and the primary may discard it. In that case,
    /// advances the file's version counters and restores `old_size`, if given.
    fn fail_partial(
        &self,
        error: Errno,
        stamp: ChangeStamp,
        (inode, fd): (&CachedInode, &OwnedFd),
        old_size: Option<u64>,
    ) -> Result<(), Errno> {
        if is_full(error) {
            self.touch(inode, Touch::Content, stamp.time, stamp.number);
            if let Some(size) = old_size
                && size_of_file(fd)? != size
            {
                rustix::fs::ftruncate(fd, size)?;
            }
        }
        Err(error)
    }
}

pub(super) fn size_of_file(fd: &OwnedFd) -> Result<u64, Errno> {
    Ok(rustix::fs::fstat(fd)?.st_size.max(0).cast_unsigned())
}

fn copy(from: &OwnedFd, to: &OwnedFd, step: &CopyRangeStep) -> Result<(), Errno> {
    let (mut from_offset, mut to_offset) = (step.from_offset, step.to_offset);
    DiskAccess::Read.begin(from, from_offset, step.len)?;
    DiskAccess::Write.begin(to, to_offset, step.len)?;
    // XFS would share a block that is saved for a snapshot. The space that was checked for the copy would
    // then be taken by some later overwrite, when it may be gone.
    if step.to.is_some_and(Gfid::is_pointer) && is_xfs(to)? {
        return emulate_copy_range(from, from_offset, to, to_offset, step.len);
    }
    let mut left = step.len;
    while left > 0 {
        let len = usize::try_from(left).unwrap_or(usize::MAX);
        let count = match rustix::fs::copy_file_range(
            from,
            Some(&mut from_offset),
            to,
            Some(&mut to_offset),
            len,
        ) {
            Ok(count) => count as u64,
            Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::XDEV) => {
                emulate_copy_range(from, from_offset, to, to_offset, left)?;
                break;
            }
            Err(Errno::INTR) => continue,
            Err(error) if left == step.len || is_full(error) => return Err(error),
            Err(_) => return Err(Errno::IO),
        };
        if count == 0 {
            // The source file is shorter here than on the primary.
            return Err(Errno::RANGE);
        }
        left -= count;
    }
    Ok(())
}

/// Punches a hole without changing the file size, or writes zeros if the file system does not
/// support holes.
pub(in crate::brick) fn punch(fd: &OwnedFd, offset: u64, len: u64) -> Result<(), Errno> {
    let mode = FallocateFlags::KEEP_SIZE | FallocateFlags::PUNCH_HOLE;
    match rustix::fs::fallocate(fd, mode, offset, len) {
        Err(Errno::OPNOTSUPP) => emulate_fallocate(fd, mode, offset, len),
        other => other,
    }
}

/// Emulates fallocate(2) without preallocating space. For PUNCH_HOLE and ZERO_RANGE, writes zeros
/// over the existing part of the range. Extends the file to the end of the range unless `mode` has
/// KEEP_SIZE.
fn emulate_fallocate(
    fd: &OwnedFd,
    mode: FallocateFlags,
    offset: u64,
    len: u64,
) -> Result<(), Errno> {
    let size = size_of_file(fd)?;
    let end = offset.checked_add(len).ok_or(Errno::FBIG)?;
    if mode.intersects(FallocateFlags::PUNCH_HOLE | FallocateFlags::ZERO_RANGE) {
        let zeros = vec![0; COPY_BYTES];
        let mut at = offset;
        while at < end.min(size) {
            let count = (end.min(size) - at).min(COPY_BYTES as u64);
            durable::write_all(fd, at, &zeros[..count as usize])?;
            at += count;
        }
    }
    if end > size && !mode.contains(FallocateFlags::KEEP_SIZE) {
        rustix::fs::ftruncate(fd, end)?;
    }
    Ok(())
}

fn emulate_copy_range(
    from: &OwnedFd,
    mut from_offset: u64,
    to: &OwnedFd,
    mut to_offset: u64,
    mut left: u64,
) -> Result<(), Errno> {
    let mut buffer = vec![0; COPY_BYTES];
    while left > 0 {
        let len = left.min(COPY_BYTES as u64) as usize;
        let count = rustix::io::pread(from, &mut buffer[..len], from_offset)?;
        if count == 0 {
            return Err(Errno::RANGE);
        }
        durable::write_all(to, to_offset, &buffer[..count])?;
        from_offset += count as u64;
        to_offset += count as u64;
        left -= count as u64;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Needs the sandbox's ext4: tmpfs lacks `FALLOC_FL_ZERO_RANGE`.
    #[test_macros::needs_root]
    #[test]
    fn emulation_produces_the_same_content_as_the_kernel() {
        let modes = [
            FallocateFlags::empty(),
            FallocateFlags::KEEP_SIZE,
            FallocateFlags::KEEP_SIZE | FallocateFlags::PUNCH_HOLE,
            FallocateFlags::ZERO_RANGE,
            FallocateFlags::KEEP_SIZE | FallocateFlags::ZERO_RANGE,
        ];
        for mode in modes {
            for (offset, len) in [(0, 10), (5, 100_000), (299_990, 100), (400_000, 5)] {
                let make = || {
                    let file = tempfile::tempfile().unwrap();
                    let fd = OwnedFd::from(file);
                    durable::write_all(&fd, 0, &vec![7; 300_000]).unwrap();
                    fd
                };
                let (by_kernel, emulated) = (make(), make());
                rustix::fs::fallocate(&by_kernel, mode, offset, len).unwrap();
                emulate_fallocate(&emulated, mode, offset, len).unwrap();
                assert!(
                    read_all(&by_kernel) == read_all(&emulated),
                    "{mode:?} {offset} {len}"
                );
                let copied = OwnedFd::from(tempfile::tempfile().unwrap());
                emulate_copy_range(&emulated, 3, &copied, 0, 299_000).unwrap();
                assert!(read_all(&copied) == read_all(&by_kernel)[3..299_003]);
            }
        }
    }

    fn read_all(fd: &OwnedFd) -> Vec<u8> {
        let mut bytes = vec![0; rustix::fs::fstat(fd).unwrap().st_size as usize];
        assert_eq!(rustix::io::pread(fd, &mut bytes[..], 0), Ok(bytes.len()));
        bytes
    }
}
