//! Repairs unreadable blocks from another in-sync replica.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;

use brickd_repair::heal::query::if_exists;
use brickd_repair::heal::scrub::{Scrub, ScrubScope};
use brickd_store::brick::BrickError;
use brickd_store::steps::BLOCK_BYTES;
use bytes::Bytes;
use mortar_common::Gfid;
use mortar_common::destruction::Site;
use mortar_sys::Mutex;
use tracing::warn;

use super::damaged::Damage;
use super::{Mismatch, ScrubError, Scrubber, Scrubs, pieces};
use crate::integrity::{REPAIRED_FILES_MAX, too_many_repairs};

/// Which replicas to check for bad blocks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Search {
    /// Only the primary. The others are read only where its read fails.
    Primary,
    All,
}

/// The files of which this brick has fetched unreadable blocks from another replica since it
/// started.
#[derive(Default)]
pub(super) struct BadBlocks {
    fetched: Mutex<HashSet<Gfid>>,
}

impl Scrubs<'_> {
    /// Recovers a file range after a local read returned EIO. Fetches the bad blocks from other
    /// in-sync replicas, rewrites them, and returns the data. Returns `None` if some block is
    /// unreadable on all replicas. Locks the file, so the caller must hold no lock (conflict key).
    ///
    /// # Errors
    /// Fails if the epoch changes or a replica does not reply. A local disk failure also takes the
    /// brick offline.
    pub(crate) fn read_and_repair(
        self,
        gfid: Gfid,
        range: Range<u64>,
    ) -> Result<Option<Bytes>, ScrubError> {
        let (epoch, others) = self.replica.others_in_sync();
        let scrub = Arc::new(Scrub::new(others.clone(), ScrubScope::All));
        let scrubber = Scrubber::new(self.replica, scrub, epoch, others);
        let read = scrubber.repair_blocks(gfid, range, Search::Primary);
        if let Err(ScrubError::Brick(failure @ BrickError::Disk { .. })) = &read {
            self.replica.disk_failed(failure);
        }
        read
    }
}

impl Scrubber<'_> {
    /// Repairs the unreadable blocks of a file range: reads each from a replica that can, and
    /// rewrites it on all. `search` selects the replicas to check. Returns the range's data up to
    /// EOF, or `None` if some block is unreadable everywhere. Lists the file as damaged if a bad
    /// block remains.
    pub(super) fn repair_blocks(
        &self,
        gfid: Gfid,
        range: Range<u64>,
        search: Search,
    ) -> Result<Option<Bytes>, ScrubError> {
        let guard = self.lock_and_drain(gfid, &Mismatch::Bytes(range.clone()))?;
        let guard = guard.ok_or(ScrubError::Changed)?;
        self.check_running()?;
        let size = if_exists(self.replica.store().object(gfid))?.map_or(0, |object| object.size);
        let range = range.start.min(size)..range.end.min(size);
        let start = range.start / BLOCK_BYTES * BLOCK_BYTES;
        let mut bytes = Vec::new();
        let mut rewritten = Vec::new();
        let mut is_whole = true;
        let mut is_repaired = true;
        for block in pieces(
            start..range.end.next_multiple_of(BLOCK_BYTES).min(size),
            BLOCK_BYTES,
        ) {
            let (good, has_bad_replica) = self.find_good_block(gfid, &block, search)?;
            match &good {
                Some(good) if has_bad_replica => {
                    Site::BadBlock.record(gfid);
                    self.repair(gfid, &block, good.clone())?;
                    rewritten.push(block.start);
                }
                Some(_) | None => is_repaired &= !has_bad_replica,
            }
            is_whole &= good.is_some();
            bytes.extend(good.unwrap_or_default());
        }
        drop(guard);
        if !rewritten.is_empty() {
            self.verify_rewritten(gfid, &rewritten)?;
        }
        if !is_repaired {
            self.replica
                .damaged_files()
                .record(gfid, Damage::Unreadable)?;
        }
        let wanted = (range.start - start) as usize..(range.end - start) as usize;
        Ok(is_whole.then(|| Bytes::from(bytes).slice(wanted)))
    }

    /// Reads the file range `block` from the replicas, starting with the primary, to find a
    /// readable copy. Returns the data, if found, and whether any replica failed to read it. If
    /// `search` is `Primary`, stops at the first readable copy; if `All`, tries every replica.
    ///
    /// Reports a disk failure once the local brick has needed blocks of too many files.
    fn find_good_block(
        &self,
        gfid: Gfid,
        block: &Range<u64>,
        search: Search,
    ) -> Result<(Option<Bytes>, bool), ScrubError> {
        let mut good = None;
        let mut has_bad_replica = false;
        for replica_index in 0..=self.clients.len() {
            let read = match replica_index {
                0 => (self.replica.store().read_block(gfid, block.start))
                    .map(Bytes::from)
                    .map_err(ScrubError::from),
                other => self.read(other, gfid, block),
            };
            match read {
                Ok(bytes) if bytes.len() as u64 == block.end - block.start => {
                    if good.is_none() && replica_index > 0 {
                        self.count_fetched(gfid)?;
                    }
                    good.get_or_insert(bytes);
                }
                Ok(_) => return Err(ScrubError::Changed),
                Err(ScrubError::Unreadable) => has_bad_replica = true,
                Err(error) => return Err(error),
            }
            if good.is_some() && search == Search::Primary {
                break;
            }
        }
        Ok((good, has_bad_replica))
    }

    fn count_fetched(&self, gfid: Gfid) -> Result<(), ScrubError> {
        let mut fetched = self.replica.scrub_state.bad_blocks.fetched.lock();
        fetched.insert(gfid);
        match fetched.len() as u64 <= REPAIRED_FILES_MAX {
            true => Ok(()),
            false => Err(ScrubError::Brick(too_many_repairs())),
        }
    }

    /// Syncs the file and reads back the local blocks at the `rewritten` offsets. Returns a disk
    /// failure if one is still unreadable. Otherwise logs and counts the repair.
    fn verify_rewritten(&self, gfid: Gfid, rewritten: &[u64]) -> Result<(), ScrubError> {
        self.sync(gfid)?;
        self.check_running()?;
        for offset in rewritten {
            if let Err(BrickError::Unreadable(_)) = self.replica.store().read_block(gfid, *offset) {
                return Err(disk_failure(format!(
                    "a bad block of file {gfid} is still unreadable after it was rewritten"
                )));
            }
        }
        warn!(%gfid, blocks = rewritten.len(), "unreadable blocks of a file were repaired from a replica that could read them");
        self.scrub.add_repaired();
        Ok(())
    }
}

fn disk_failure(what: String) -> ScrubError {
    let source = std::io::Error::from_raw_os_error(libc::EIO);
    ScrubError::Brick(BrickError::Disk { what, source })
}
