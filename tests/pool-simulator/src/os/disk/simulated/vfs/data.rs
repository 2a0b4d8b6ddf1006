//! The system calls that read, write and allocate the blocks of files.

use std::ops::Range;
use std::sync::Arc;

use rustix::io::{Errno, Result};

use super::super::image::{BLOCK_BYTES, Change, Page};
use super::{Node, Vfs};
use crate::os::disk::Format;

const ZEROS: [u8; BLOCK_BYTES as usize] = [0; BLOCK_BYTES as usize];

/// Adjacent allocated blocks of a file.
pub struct Extent {
    pub blocks: Range<u64>,
    pub is_written: bool,
}

/// Splits `bytes` at block boundaries. Returns the index of each block, and the range in it.
fn pieces(bytes: Range<u64>) -> impl Iterator<Item = (u64, Range<usize>)> {
    let end = if bytes.is_empty() {
        0
    } else {
        bytes.end.div_ceil(BLOCK_BYTES)
    };
    (bytes.start / BLOCK_BYTES..end).map(move |index| {
        let within = |at: u64| at.saturating_sub(index * BLOCK_BYTES).min(BLOCK_BYTES) as usize;
        (index, within(bytes.start)..within(bytes.end))
    })
}

impl Vfs {
    /// Returns the regular file of `descriptor`, unless that was opened with the access mode `forbidden`.
    fn regular_file(&self, descriptor: i32, forbidden: i32) -> Result<Node> {
        let file = self.file(descriptor)?;
        match self.inode(file.node).attributes.kind() {
            _ if file.flags & libc::O_ACCMODE == forbidden => Err(Errno::BADF),
            _ if file.flags & libc::O_PATH != 0 => Err(Errno::BADF),
            libc::S_IFREG => Ok(file.node),
            libc::S_IFDIR => Err(Errno::ISDIR),
            _ => Err(Errno::SPIPE),
        }
    }

    pub fn writable_file(&self, descriptor: i32) -> Result<Node> {
        self.regular_file(descriptor, libc::O_RDONLY)
    }

    /// Reads at `offset`, or else at the position of the descriptor, which then advances.
    pub fn read(&mut self, descriptor: i32, offset: Option<u64>, into: &mut [u8]) -> Result<usize> {
        let inode = self.inode(self.regular_file(descriptor, libc::O_WRONLY)?);
        let start = offset.unwrap_or(self.file(descriptor)?.position);
        let mut done = 0;
        for (index, part) in pieces(start..inode.size.min(start + into.len() as u64)) {
            let block = inode.blocks.get(&index).map_or(&ZEROS, |it| it);
            into[done..done + part.len()].copy_from_slice(&block[part.clone()]);
            done += part.len();
        }
        if offset.is_none() {
            self.file_mut(descriptor)?.position = start + done as u64;
        }
        Ok(done)
    }

    /// Writes like [`Vfs::read`] reads, and stops at the first block that does not fit on the disk.
    pub fn write(&mut self, descriptor: i32, offset: Option<u64>, bytes: &[u8]) -> Result<usize> {
        let (node, file) = (self.writable_file(descriptor)?, self.file(descriptor)?);
        assert_eq!(file.flags & libc::O_DSYNC, 0, "O_SYNC is not simulated");
        let start = match file.flags & libc::O_APPEND {
            0 => offset.unwrap_or(file.position),
            _ => self.inode(node).size,
        };
        let limit = self.mounts[node.mount].format.file_bytes_max();
        match bytes.len() {
            0 => return Ok(0),
            _ if start >= limit => return Err(Errno::FBIG),
            _ => self.touch(node, Vec::new()),
        }
        let mut done = 0;
        for (index, part) in pieces(start..limit.min(start + bytes.len() as u64)) {
            let needed = self.inode(node).allocated.missing(index..index + 1);
            match self.mounts[node.mount].check_space(needed) {
                Err(error) if done == 0 => return Err(error),
                Err(_) => break,
                Ok(()) => {
                    self.write_block(node, index, part.start, &bytes[done..done + part.len()])
                }
            }
            done += part.len();
        }
        if offset.is_none() {
            self.file_mut(descriptor)?.position = start + done as u64;
        }
        Ok(done)
    }

    fn write_block(&mut self, node: Node, index: u64, at: usize, bytes: &[u8]) {
        let (inode, start) = (self.inode(node), index * BLOCK_BYTES);
        let mut block = Arc::new(*inode.blocks.get(&index).map_or(&ZEROS, |it| it));
        Arc::make_mut(&mut block)[at..at + bytes.len()].copy_from_slice(bytes);
        let end = inode
            .size
            .clamp(start + (at + bytes.len()) as u64, start + BLOCK_BYTES);
        self.mounts[node.mount].write(node.id, Page { index, block, end });
    }

    /// Commits `changes` to the content of `node`, and its new times.
    fn touch(&mut self, node: Node, changes: Vec<Change>) {
        let file_system = &mut self.mounts[node.mount];
        let mut attributes = file_system.modified(node.id);
        attributes.drop_capabilities();
        attributes.is_preallocated |= changes.iter().any(|it| matches!(it, Change::Allocate(_)));
        let all = [Change::Attributes(attributes)].into_iter().chain(changes);
        file_system.commit(Vec::from_iter(all.map(|it| (node.id, it))));
    }

    pub fn truncate(&mut self, node: Node, size: u64) -> Result<()> {
        if size > self.mounts[node.mount].format.file_bytes_max() {
            return Err(Errno::FBIG);
        }
        let mut changes = vec![Change::Size(size)];
        if size <= self.inode(node).size {
            changes.push(Change::Deallocate(size.div_ceil(BLOCK_BYTES)..u64::MAX));
        }
        self.touch(node, changes);
        Ok(())
    }

    /// Implements fallocate(2).
    pub fn allocate(&mut self, descriptor: i32, mode: i32, bytes: Range<u64>) -> Result<()> {
        let node = self.writable_file(descriptor)?;
        let (file_system, inode) = (&self.mounts[node.mount], self.inode(node));
        let keeps_size = mode & libc::FALLOC_FL_KEEP_SIZE != 0;
        let (zeroes, allocates) = match mode & !libc::FALLOC_FL_KEEP_SIZE {
            _ if bytes.is_empty() => return Err(Errno::INVAL),
            _ if bytes.end > file_system.format.file_bytes_max() => return Err(Errno::FBIG),
            0 => (false, true),
            libc::FALLOC_FL_ZERO_RANGE => (true, true),
            libc::FALLOC_FL_PUNCH_HOLE if keeps_size => (true, false),
            _ => return Err(Errno::OPNOTSUPP),
        };
        let touched = bytes.start / BLOCK_BYTES..bytes.end.div_ceil(BLOCK_BYTES);
        let size = inode.size;
        if allocates
            && let Err(error) = file_system.check_space(inode.allocated.missing(touched.clone()))
        {
            // ext4 keeps what it has allocated by then.
            let end = touched.start + file_system.free_blocks();
            if file_system.format == Format::Ext4 && end > touched.start {
                let mut changes = vec![Change::Allocate(touched.start..end)];
                changes.extend((!keeps_size).then_some(Change::Size(size.max(end * BLOCK_BYTES))));
                self.touch(node, changes);
            }
            return Err(error);
        }
        let mut changes = Vec::new();
        if zeroes {
            let mut covered = bytes.start.div_ceil(BLOCK_BYTES)..bytes.end / BLOCK_BYTES;
            if !allocates && file_system.format == Format::Ext4 {
                // A hole ends with the page that holds the end of the file.
                covered.end = match bytes.start {
                    start if start >= size => return Ok(()),
                    _ if bytes.end > size => size / BLOCK_BYTES + 1,
                    _ => covered.end,
                };
            }
            for edge in [touched.start, touched.end - 1] {
                let start = bytes.start.max(edge * BLOCK_BYTES);
                let end = bytes.end.min((edge + 1) * BLOCK_BYTES).min(size);
                if !covered.contains(&edge)
                    && start < end
                    && self.inode(node).blocks.contains_key(&edge)
                {
                    let at = (start % BLOCK_BYTES) as usize;
                    self.write_block(node, edge, at, &ZEROS[..(end - start) as usize]);
                }
            }
            changes.extend((!covered.is_empty()).then_some(Change::Deallocate(covered)));
        }
        changes.extend(allocates.then_some(Change::Allocate(touched)));
        changes.extend((!keeps_size && bytes.end > size).then_some(Change::Size(bytes.end)));
        self.touch(node, changes);
        Ok(())
    }

    /// Implements lseek(2). Blocks that are only preallocated are holes.
    pub fn seek(&mut self, descriptor: i32, offset: i64, whence: i32) -> Result<u64> {
        let file = self.file(descriptor)?;
        let inode = self.inode(file.node);
        let (start, first) = (offset as u64, offset as u64 / BLOCK_BYTES);
        let mut written = inode.blocks.range(first..).map(|it| *it.0);
        let position = match whence {
            libc::SEEK_SET => u64::try_from(offset).ok(),
            libc::SEEK_CUR => file.position.checked_add_signed(offset),
            libc::SEEK_END => inode.size.checked_add_signed(offset),
            _ if start >= inode.size => return Err(Errno::NXIO),
            libc::SEEK_DATA => Some(start.max(written.next().ok_or(Errno::NXIO)? * BLOCK_BYTES)),
            libc::SEEK_HOLE => {
                let run = written.zip(first..).take_while(|it| it.0 == it.1).count();
                Some(((first + run as u64) * BLOCK_BYTES).clamp(start, inode.size))
            }
            _ => None,
        };
        let limit = self.mounts[file.node.mount].format.file_bytes_max();
        let position = position.filter(|it| *it <= limit || inode.attributes.is_dir());
        self.file_mut(descriptor)?.position = position.ok_or(Errno::INVAL)?;
        position.ok_or(Errno::INVAL)
    }

    /// Returns the extents of `node` from the block `first` on.
    pub fn extents(&self, node: Node, first: u64) -> Vec<Extent> {
        let (inode, mut extents) = (self.inode(node), Vec::<Extent>::new());
        let mut add = |blocks: Range<u64>, is_written| match extents.last_mut() {
            _ if blocks.is_empty() => {}
            Some(last) if last.is_written == is_written && last.blocks.end == blocks.start => {
                last.blocks.end = blocks.end;
            }
            _ => extents.push(Extent { blocks, is_written }),
        };
        for allocated in inode.allocated.within(first..u64::MAX) {
            let mut at = allocated.start;
            for index in inode.blocks.range(allocated.clone()).map(|it| *it.0) {
                add(at..index, false);
                add(index..index + 1, true);
                at = index + 1;
            }
            add(at..allocated.end, false);
        }
        extents
    }
}
