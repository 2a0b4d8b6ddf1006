//! A simulated disk for power-loss and fault injection: a FUSE file served from this process's
//! memory and used as a loop device, with a volatile write cache.
//!
//! A power cut happens atomically between two disk writes and leaves what a real disk would: all
//! data written before the last flush, plus a random subset of the blocks written since. Page
//! caches above the loop device are lost with their host. The kernel offers no suitable
//! point-in-time image: freezing a file system flushes it first, and the kernel keeps writing while
//! a backing file is being copied.

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

use fuser::{
    Config, Errno, FileAttr, FileHandle, FileType, Filesystem, Generation, INodeNo, LockOwner,
    OpenFlags, ReplyAttr, ReplyData, ReplyEmpty, ReplyEntry, ReplyWrite, Request, Session,
    SessionUnmounter, WriteFlags,
};

use crate::random::Random;

/// The disk's atomic write unit.
const BLOCK_BYTES: usize = 4096;
/// Attribute TTL; a disk's attributes never change.
const ATTRIBUTE_TTL: Duration = Duration::from_secs(3600);
/// Inode number of the first disk; lower numbers belong to the FUSE file system itself.
const FIRST_DISK_INODE: u64 = 2;

type Block = Arc<[u8; BLOCK_BYTES]>;

/// The persistent content of a disk, by block number.
#[derive(Clone, Default)]
pub(super) struct Image(HashMap<u64, Block>);

/// The fault mode of a simulated disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum DiskFault {
    /// The disk works normally.
    #[default]
    Healthy,
    /// Reads that miss the caches above the disk fail with EIO.
    ReadsFail,
    /// Writes and flushes fail with EIO.
    WritesFail,
}

/// A powered-on disk.
struct Disk {
    bytes: u64,
    state: Mutex<State>,
    thawed: Condvar,
}

#[derive(Default)]
struct State {
    written: HashMap<u64, Block>,
    /// Blocks written since the last flush, each with its content at that flush.
    unflushed: HashMap<u64, Option<Block>>,
    frozen: bool,
    flushes: u64,
    fault: DiskFault,
    /// Blocks that are unreadable until rewritten, like a disk's pending sectors.
    bad: HashSet<u64>,
    /// Number of failed reads, writes and flushes.
    failures: u64,
}

impl State {
    fn check_fault(&mut self, when: DiskFault) -> Result<(), Errno> {
        if self.fault == when {
            self.failures += 1;
            return Err(Errno::EIO);
        }
        Ok(())
    }
}

impl Disk {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the disk's state, blocking while the disk is frozen.
    fn lock_thawed(&self) -> MutexGuard<'_, State> {
        let state = self.lock();
        let thawed = self.thawed.wait_while(state, |state| state.frozen);
        thawed.unwrap_or_else(PoisonError::into_inner)
    }

    fn read(&self, offset: u64, len: usize) -> Result<Vec<u8>, Errno> {
        let len = len.min(self.bytes.saturating_sub(offset) as usize);
        let mut bytes = vec![0; len];
        let mut state = self.lock();
        state.check_fault(DiskFault::ReadsFail)?;
        for (block, within, at) in split_into_blocks(offset, len) {
            if state.bad.contains(&block) {
                state.failures += 1;
                return Err(Errno::EIO);
            }
            if let Some(stored) = state.written.get(&block) {
                let count = at.len();
                bytes[at].copy_from_slice(&stored[within..within + count]);
            }
        }
        Ok(bytes)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), Errno> {
        let mut state = self.lock_thawed();
        state.check_fault(DiskFault::WritesFail)?;
        for (block, within, at) in split_into_blocks(offset, data.len()) {
            let before = state.written.get(&block).cloned();
            let mut bytes = before.as_deref().copied().unwrap_or([0; BLOCK_BYTES]);
            bytes[within..within + at.len()].copy_from_slice(&data[at]);
            state.bad.remove(&block);
            state.unflushed.entry(block).or_insert(before);
            state.written.insert(block, Arc::new(bytes));
        }
        Ok(())
    }

    fn flush(&self) -> Result<(), Errno> {
        let mut state = self.lock_thawed();
        state.check_fault(DiskFault::WritesFail)?;
        state.unflushed.clear();
        state.flushes += 1;
        Ok(())
    }

    /// Flips the bit after `marker` in each block that starts with `marker`. Returns the number of such
    /// blocks.
    fn flip_bit(&self, marker: &[u8]) -> usize {
        let mut flipped = 0;
        for block in self.lock().written.values_mut() {
            if block.starts_with(marker) {
                let mut bytes = **block;
                bytes[marker.len()] ^= 1;
                *block = Arc::new(bytes);
                flipped += 1;
            }
        }
        flipped
    }

    /// Blocks all writes until [`Disk::thaw`], and returns the image that a power cut would leave
    /// now.
    fn freeze(&self, random: &mut Random) -> Image {
        let mut state = self.lock();
        state.frozen = true;
        let mut surviving = state.written.clone();
        for (block, flushed) in &state.unflushed {
            if random.chance(50) {
                match flushed {
                    Some(bytes) => drop(surviving.insert(*block, Arc::clone(bytes))),
                    None => drop(surviving.remove(block)),
                }
            }
        }
        Image(surviving)
    }

    fn thaw(&self) {
        self.lock().frozen = false;
        self.thawed.notify_all();
    }
}

/// Splits a byte range at block boundaries. Yields the block number, the offset within that block,
/// and the matching subrange relative to `offset`.
fn split_into_blocks(
    offset: u64,
    len: usize,
) -> impl Iterator<Item = (u64, usize, std::ops::Range<usize>)> {
    let mut done = 0;
    std::iter::from_fn(move || {
        if done >= len {
            return None;
        }
        let at = offset + done as u64;
        let within = (at % BLOCK_BYTES as u64) as usize;
        let count = (BLOCK_BYTES - within).min(len - done);
        done += count;
        Some((at / BLOCK_BYTES as u64, within, done - count..done))
    })
}

/// A host's simulated disks, each exposed as a file. At most one is in use by the host.
pub(super) struct DiskStore {
    dir: PathBuf,
    disks: Arc<Mutex<Vec<Arc<Disk>>>>,
    unmounter: SessionUnmounter,
}

// Dropping a `BackgroundSession` would wait for seconds while a loop device still has a disk open.
impl Drop for DiskStore {
    fn drop(&mut self) {
        // The cleanup of the cluster may have unmounted it.
        let _ = self.unmounter.unmount();
    }
}

impl DiskStore {
    /// Mounts an empty disk store at `dir`, which must exist.
    ///
    /// # Panics
    /// If the FUSE mount fails.
    pub fn new(dir: &Path) -> Self {
        let disks = Arc::default();
        let served = DiskStoreFs(Arc::clone(&disks));
        let mut session =
            Session::new(served, dir, &Config::default()).expect("mount the disk store");
        let unmounter = session.unmount_callable();
        std::thread::spawn(move || session.run());
        DiskStore {
            dir: dir.to_owned(),
            disks,
            unmounter,
        }
    }

    /// Adds a disk of `mib` MiB with the content `image`, and returns its path.
    pub fn add(&self, image: Image, mib: u32) -> PathBuf {
        let mut disks = self.disks.lock().unwrap_or_else(PoisonError::into_inner);
        disks.push(Arc::new(Disk {
            bytes: u64::from(mib) << 20,
            state: Mutex::new(State {
                written: image.0,
                ..State::default()
            }),
            thawed: Condvar::new(),
        }));
        self.dir.join(disks.len().to_string())
    }

    /// Blocks writes to the newest disk, and returns the image that a power cut would leave now.
    pub fn freeze(&self, random: &mut Random) -> Image {
        self.newest().freeze(random)
    }

    /// Unblocks writes to the newest disk so that pending writers can finish. Their data is never
    /// read.
    pub fn thaw(&self) {
        self.newest().thaw();
    }

    /// Returns the number of flushes of the newest disk.
    pub fn flushes(&self) -> u64 {
        self.newest().lock().flushes
    }

    /// Sets the fault mode of the newest disk.
    pub fn set_fault(&self, fault: DiskFault) {
        self.newest().lock().fault = fault;
    }

    /// Returns the number of failed reads, writes and flushes on the newest disk.
    pub fn failures(&self) -> u64 {
        self.newest().lock().failures
    }

    /// Flips the bit after `marker` in each block of the newest disk that starts with `marker`. Returns
    /// the number of such blocks.
    pub fn flip_bit(&self, marker: &[u8]) -> usize {
        self.newest().flip_bit(marker)
    }

    /// Makes each block of the newest disk that starts with `marker` unreadable. Returns the number
    /// of newly unreadable blocks.
    pub fn make_block_unreadable(&self, marker: &[u8]) -> usize {
        let disk = self.newest();
        let state = &mut *disk.lock();
        let marked = state
            .written
            .iter()
            .filter(|(_, bytes)| bytes.starts_with(marker));
        marked
            .filter(|(block, _)| state.bad.insert(**block))
            .count()
    }

    /// Returns the path of the newest disk.
    pub fn newest_path(&self) -> PathBuf {
        let disks = self.disks.lock().unwrap_or_else(PoisonError::into_inner);
        self.dir.join(disks.len().to_string())
    }

    /// Frees the memory of all disks but the newest.
    pub fn drop_old(&self) {
        let disks = self.disks.lock().unwrap_or_else(PoisonError::into_inner);
        for disk in disks.iter().rev().skip(1) {
            *disk.lock() = State::default();
        }
    }

    fn newest(&self) -> Arc<Disk> {
        let disks = self.disks.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(disks.last().expect("the disk store is empty"))
    }
}

/// The FUSE file system behind the disk store: one directory with a numbered file per disk.
struct DiskStoreFs(Arc<Mutex<Vec<Arc<Disk>>>>);

impl DiskStoreFs {
    fn disk(&self, number: u64) -> Option<Arc<Disk>> {
        let disks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        disks
            .get(number.checked_sub(FIRST_DISK_INODE)? as usize)
            .cloned()
    }
}

impl Filesystem for DiskStoreFs {
    fn lookup(&self, _req: &Request, _parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let number = name.to_str().and_then(|name| name.parse::<u64>().ok());
        let inode = number.map(|number| number - 1 + FIRST_DISK_INODE);
        match inode.and_then(|inode| Some((inode, self.disk(inode)?))) {
            Some((inode, disk)) => {
                let attributes = attributes(inode, disk.bytes);
                reply.entry(&ATTRIBUTE_TTL, &attributes, Generation(0));
            }
            None => reply.error(Errno::ENOENT),
        }
    }

    fn getattr(&self, _req: &Request, ino: INodeNo, _fh: Option<FileHandle>, reply: ReplyAttr) {
        let bytes = self.disk(ino.into()).map_or(0, |disk| disk.bytes);
        reply.attr(&ATTRIBUTE_TTL, &attributes(ino.into(), bytes));
    }

    fn read(
        &self,
        _req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        match self.disk(ino.into()) {
            Some(disk) => match disk.read(offset, size as usize) {
                Ok(bytes) => reply.data(&bytes),
                Err(error) => reply.error(error),
            },
            None => reply.error(Errno::EIO),
        }
    }

    fn write(
        &self,
        _req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        data: &[u8],
        _write_flags: WriteFlags,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        match self.disk(ino.into()) {
            Some(disk) => match disk.write(offset, data) {
                Ok(()) => reply.written(data.len() as u32),
                Err(error) => reply.error(error),
            },
            None => reply.error(Errno::EIO),
        }
    }

    fn fsync(
        &self,
        _req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        _datasync: bool,
        reply: ReplyEmpty,
    ) {
        match self.disk(ino.into()).map(|disk| disk.flush()) {
            Some(Err(error)) => reply.error(error),
            Some(Ok(())) | None => reply.ok(),
        }
    }

    fn flush(
        &self,
        _req: &Request,
        _ino: INodeNo,
        _fh: FileHandle,
        _lock_owner: LockOwner,
        reply: ReplyEmpty,
    ) {
        reply.ok();
    }
}

fn attributes(inode: u64, bytes: u64) -> FileAttr {
    let is_disk = inode >= FIRST_DISK_INODE;
    FileAttr {
        ino: INodeNo(inode),
        size: bytes,
        blocks: bytes / 512,
        atime: UNIX_EPOCH,
        mtime: UNIX_EPOCH,
        ctime: UNIX_EPOCH,
        crtime: UNIX_EPOCH,
        kind: if is_disk {
            FileType::RegularFile
        } else {
            FileType::Directory
        },
        perm: if is_disk { 0o600 } else { 0o700 },
        nlink: 1,
        uid: 0,
        gid: 0,
        rdev: 0,
        blksize: BLOCK_BYTES as u32,
        flags: 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk() -> Disk {
        Disk {
            bytes: 1 << 20,
            state: Mutex::default(),
            thawed: Condvar::new(),
        }
    }

    #[test]
    fn power_cut_keeps_flushed_blocks_and_some_unflushed_ones() {
        let disk = disk();
        disk.write(0, &[1; 64 * BLOCK_BYTES]).unwrap();
        disk.flush().unwrap();
        disk.write(100, &[2; 63 * BLOCK_BYTES]).unwrap();
        assert_eq!(disk.read(99, 2).unwrap(), [1, 2]);
        let Image(surviving) = disk.freeze(&mut Random::new(1));
        let new = surviving
            .values()
            .filter(|block| block.contains(&2))
            .count();
        assert_eq!(surviving.len(), 64);
        assert!(
            (10..54).contains(&new),
            "{new} of 64 unflushed blocks survived"
        );
    }

    #[test]
    fn frozen_disk_blocks_writes_until_thawed() {
        let disk = disk();
        disk.freeze(&mut Random::new(1));
        std::thread::scope(|scope| {
            let write = scope.spawn(|| disk.write(0, &[7; 10]).unwrap());
            std::thread::sleep(Duration::from_millis(50));
            assert!(!write.is_finished());
            assert_eq!(disk.read(0, 1).unwrap(), [0]);
            disk.thaw();
        });
        assert_eq!(disk.read(0, 1).unwrap(), [7]);
    }

    #[test]
    fn injected_faults_fail_io_and_are_counted() {
        let disk = disk();
        disk.write(0, b"mark0").unwrap();
        disk.lock().fault = DiskFault::ReadsFail;
        assert!(disk.read(0, 1).is_err() && disk.write(5, &[1]).is_ok() && disk.flush().is_ok());
        disk.lock().fault = DiskFault::WritesFail;
        assert!(disk.read(0, 1).is_ok() && disk.write(5, &[2]).is_err() && disk.flush().is_err());
        assert_eq!(disk.lock().failures, 3);
        disk.lock().fault = DiskFault::Healthy;
        assert_eq!(disk.read(0, 6).unwrap(), b"mark0\x01");
        assert_eq!((disk.flip_bit(b"mark"), disk.flip_bit(b"other")), (1, 0));
        assert_eq!(disk.read(0, 6).unwrap(), b"mark1\x01");
    }
}
