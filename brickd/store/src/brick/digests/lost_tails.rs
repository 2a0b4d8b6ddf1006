//! Takes back the end of a file that is shorter than its digest after a power loss.
//!
//! The power loss may have undone an append, or a file system check may have cut off synced data.
//! The brick cannot tell which. If it took the shorter size, its heal would cut the intact replica too.

use std::ops::Range;

use mortar_common::Gfid;
use mortar_proto::data::{BlockState, Presence, RawBlock, RawBlocks};
use mortar_sys::{MutexGuard, is_planted};
use rustix::fs::{Mode, OFlags, Timespec, Timestamps, UTIME_OMIT};
use rustix::io::Errno;

use super::donors::{FETCH_BYTES_MAX, Standing};
use super::sums::{Digest, blocks_of, bytes_of, pieces};
use crate::brick::disk_format::HandleName;
use crate::brick::durable::{self, OPEN};
use crate::brick::handle::DiskInode;
use crate::brick::open_brick::{OpenBrick, is_exhausted};
use crate::steps::BLOCK_BYTES;

/// Maximum number of bytes that are taken back for one file. Requests for it wait meanwhile.
const TAIL_BYTES_MAX: u64 = 256 << 20;

impl OpenBrick {
    /// Restores the end of the file `on_disk` from an up-to-date replica if a power loss may have
    /// cut it off, and reloads `on_disk`. Returns `None` if there is nothing to restore. Otherwise
    /// the caller must hold the returned guard until the inode is cached, or a second attempt could
    /// overwrite a client's data.
    pub(in crate::brick) fn restore_lost_tail(
        &self,
        on_disk: &mut DiskInode,
    ) -> Result<Option<MutexGuard<'_, ()>>, Errno> {
        if self.lost_tail(on_disk).is_none() {
            return Ok(None);
        }
        let gfid = on_disk.stored.gfid;
        let restoring = self.digests.doubt.restoring_tail.lock();
        *on_disk = self.load(gfid)?;
        if self.inode_cache.find(gfid).is_err()
            && let Some(tail) = self.lost_tail(on_disk)
        {
            match self.copy_tail(on_disk, tail) {
                Err(error) if is_exhausted(error) => return Err(error),
                // The file has a part of its data, as before.
                Ok(()) | Err(_) => *on_disk = self.load(gfid)?,
            }
        }
        Ok(Some(restoring))
    }

    /// Returns the byte range between the file's size on disk and its recorded size, if a power
    /// loss may have cut that range off. Returns `None` otherwise, and also if the range exceeds
    /// `TAIL_BYTES_MAX` or the file has capabilities, which a write would remove.
    fn lost_tail(&self, on_disk: &DiskInode) -> Option<Range<u64>> {
        let (Digest::Small { size, .. } | Digest::Large { size }) = on_disk.stored.digest? else {
            return None;
        };
        let tail = on_disk.stat.st_size.max(0).cast_unsigned()..size;
        let may_be_copied = !tail.is_empty()
            && tail.end - tail.start <= TAIL_BYTES_MAX
            // A write would remove them.
            && on_disk.presence & Presence::Capability as u32 == 0
            && self.may_have_lost_growth(&on_disk.stored)
            && !is_planted("adopt-size-despite-donor");
        may_be_copied.then_some(tail)
    }

    /// Copies `tail`, the byte range missing at the end of the file `on_disk`, from an up-to-date
    /// replica, as far as such a replica has it. Keeps the file's mtime.
    fn copy_tail(&self, on_disk: &DiskInode, tail: Range<u64>) -> Result<(), Errno> {
        let gfid = on_disk.stored.gfid;
        let handle = HandleName::of(gfid);
        let flags = OPEN | OFlags::WRONLY;
        let file = rustix::fs::openat(&self.handle, handle.c_str(), flags, Mode::empty())?;
        let times = Timestamps {
            last_access: Timespec {
                tv_sec: 0,
                tv_nsec: UTIME_OMIT,
            },
            last_modification: Timespec {
                tv_sec: on_disk.stat.st_mtime,
                tv_nsec: on_disk.stat.st_mtime_nsec as _,
            },
        };
        for piece in pieces(blocks_of(&tail), FETCH_BYTES_MAX / BLOCK_BYTES) {
            let bytes = bytes_of(&piece, tail.end);
            let missing = bytes.start.max(tail.start)..bytes.end;
            let data = self.fetch_prefix(gfid, &bytes);
            let end = missing.end.min(bytes.start + data.len() as u64);
            if end <= missing.start {
                break;
            }
            let data = &data[(missing.start - bytes.start) as usize..(end - bytes.start) as usize];
            if data.iter().any(|byte| *byte != 0) {
                durable::write_all(&file, missing.start, data)?;
            }
            rustix::fs::ftruncate(&file, end)?;
            rustix::fs::futimens(&file, &times)?;
            tracing::debug!(%gfid, missing.start, end, "took back bytes that a power loss had cut off");
            if end < missing.end {
                break;
            }
        }
        Ok(())
    }

    /// Returns the longest prefix of the range `bytes` of the file `gfid` that an up-to-date replica
    /// can supply. The range begins at a block boundary.
    fn fetch_prefix(&self, gfid: Gfid, bytes: &Range<u64>) -> Vec<u8> {
        let donors = self.digests.donors.lock().clone();
        let donations = donors.map(|it| it.fetch(gfid, bytes.clone(), Standing::Current));
        let prefixes = donations
            .iter()
            .flatten()
            .map(|it| usable_prefix(&it.blocks));
        prefixes.max_by_key(Vec::len).unwrap_or_default()
    }
}

/// Returns the data of the leading blocks of `copy` that are not known to be damaged. A replica that
/// has lost power too may lack the checksums of a file that was growing.
fn usable_prefix(copy: &RawBlocks) -> Vec<u8> {
    let is_usable = |block: &&RawBlock| match block.state() {
        BlockState::BlockVerified => true,
        BlockState::BlockUnverified => !copy.has_page_cache && !is_planted("take-verified-tail"),
        BlockState::BlockUnreadable => false,
    };
    let mut data = Vec::new();
    for block in copy.blocks.iter().take_while(is_usable) {
        data.extend_from_slice(&block.data);
        if block.data.len() as u64 != BLOCK_BYTES {
            break;
        }
    }
    data
}
