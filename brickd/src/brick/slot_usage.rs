//! `.mortar/slots`: the disk usage of each placement slot on this brick, an input to the placement
//! of new objects.
//!
//! Usage is counted in memory; a changed file is re-measured at write-back. The counts are
//! persisted every minute and on a clean shutdown. A crash loses the updates since then, and a
//! corrupt file resets them to zero. The only consequence is less balanced placement.
//!
//! The file holds a magic number, 8 bytes per slot, and the xxh3_64 of both; numbers are
//! little-endian. It does not exist in a volume with one replica set.

use std::ffi::CStr;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use mortar_common::Gfid;
use mortar_common::placement::{SLOTS, Slot};
use rustix::fs::{Mode, OFlags, Stat};
use rustix::io::Errno;
use xxhash_rust::xxh3::xxh3_64;

use super::durable::{self, OPEN};
use super::inner::Inner;
use super::inode_cache::{CachedInode, InodeState};

const MAGIC: &[u8; NUMBER_BYTES] = b"MORTARS1";
const NAME: &CStr = c"slots";
const TEMPORARY: &CStr = c"slots.new";
const NUMBER_BYTES: usize = 8;
const FILE_BYTES: usize = (SLOTS as usize + 2) * NUMBER_BYTES;

/// The per-slot usage counters of a brick.
#[derive(Default)]
pub(super) struct SlotUsage {
    /// Allocated when the first file is counted.
    counts: OnceLock<Box<[AtomicU64]>>,
    /// The counters have changed since they were last persisted.
    is_dirty: AtomicBool,
}

impl SlotUsage {
    /// Loads the disk usage of each hash slot of the layout from `.mortar/slots`, or starts at zero
    /// if the file is missing or corrupt. `private` is the `.mortar` directory.
    pub fn read(private: BorrowedFd<'_>) -> Self {
        let read = SlotUsage::default();
        if let Some(counts) = read_counts(private) {
            // Cannot fail: the value is not shared yet.
            let _ = read.counts.set(counts);
        }
        read
    }

    /// Returns the bytes used on this brick by the files in the layout's hash slot `slot`.
    pub fn of(&self, slot: Slot) -> u64 {
        let counts = self.counts.get();
        counts.map_or(0, |counts| {
            counts[usize::from(slot.get())].load(Ordering::Relaxed)
        })
    }

    /// Adjusts the disk usage of the layout's hash slot `slot` for a file whose allocated size
    /// changed from `before` to `after` bytes.
    pub fn change(&self, slot: Slot, before: u64, after: u64) {
        if before == after {
            return;
        }
        let counts = self.counts.get_or_init(|| counts_of(|_| 0));
        counts[usize::from(slot.get())].update(Ordering::Relaxed, Ordering::Relaxed, |bytes| {
            bytes.saturating_add(after).saturating_sub(before)
        });
        self.is_dirty.store(true, Ordering::Relaxed);
    }

    /// Durably writes the disk usage of each hash slot to `.mortar/slots` if it has changed since
    /// the last call. A failed write is not retried until the usage changes again.
    pub fn write(&self, private: BorrowedFd<'_>) -> Result<(), Errno> {
        let Some(counts) = self.counts.get() else {
            return Ok(());
        };
        if !self.is_dirty.swap(false, Ordering::Relaxed) {
            return Ok(());
        }
        let mut bytes = Vec::with_capacity(FILE_BYTES);
        bytes.extend_from_slice(MAGIC);
        for count in counts {
            bytes.extend_from_slice(&count.load(Ordering::Relaxed).to_le_bytes());
        }
        bytes.extend_from_slice(&xxh3_64(&bytes).to_le_bytes());
        durable::replace_file(private, NAME, TEMPORARY, &bytes)
    }
}

fn counts_of(count: impl Fn(usize) -> u64) -> Box<[AtomicU64]> {
    let slots = 0..usize::from(SLOTS);
    slots.map(|slot| AtomicU64::new(count(slot))).collect()
}

fn read_counts(private: BorrowedFd<'_>) -> Option<Box<[AtomicU64]>> {
    let file = rustix::fs::openat(private, NAME, OPEN | OFlags::RDONLY, Mode::empty()).ok()?;
    let mut bytes = vec![0; FILE_BYTES];
    let len = rustix::io::pread(&file, &mut bytes[..], 0).ok()?;
    let (whole, sum) = bytes.split_at(FILE_BYTES - NUMBER_BYTES);
    let is_whole = len == FILE_BYTES && *sum == xxh3_64(whole).to_le_bytes();
    let numbers = whole.strip_prefix(MAGIC).filter(|_| is_whole)?;
    let (numbers, _) = numbers.as_chunks::<NUMBER_BYTES>();
    Some(counts_of(|slot| u64::from_le_bytes(numbers[slot])))
}

/// Returns the bytes to count for an object in the per-hash-slot disk usage, which guides the
/// placement of new files. A regular file counts with its allocated blocks. Other file types count
/// as 0, as do files created while the volume had only one replica set.
pub(super) fn chargeable_bytes(gfid: Gfid, stat: &Stat) -> u64 {
    match stat.st_mode & libc::S_IFMT {
        libc::S_IFREG if gfid.is_placed() => stat.st_blocks.max(0).cast_unsigned() * 512,
        _ => 0,
    }
}

impl Inner {
    /// Refreshes a file's share of the per-hash-slot disk usage, which guides the placement of new
    /// files. Measures the file's allocated size and remembers it in `state`. Skips freed objects,
    /// non-regular files, and files created while the volume had only one replica set. Ignores stat
    /// errors.
    pub fn update_slot_usage(&self, inode: &CachedInode, state: &mut InodeState) {
        if state.freed || !inode.is_file() || !inode.gfid.is_placed() {
            return;
        }
        // If stat fails, the file is counted at its next write-back.
        if let Ok(stat) = self.target(inode).and_then(|target| self.stat(&target)) {
            let bytes = chargeable_bytes(inode.gfid, &stat);
            self.slot_bytes
                .change(inode.gfid.slot(), state.charged_bytes, bytes);
            state.charged_bytes = bytes;
        }
    }

    /// Saves the disk usage of each hash slot to `.mortar/slots` if it has changed. A failure is
    /// only logged, because the figures merely guide the placement of new files.
    pub fn persist_slot_usage(&self) {
        if let Err(error) = self.slot_bytes.write(self.private.as_fd()) {
            tracing::debug!(brick = %self.path.display(), %error, "cannot write the disk usage per hash slot to .mortar/slots: after a restart, \
                 new files may be spread less evenly over the replica sets");
        }
    }
}
