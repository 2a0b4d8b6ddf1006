//! Repairs unreadable blocks from another replica in sync.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use mortar_common::{BrickId, Gfid};
use mortar_proto::wire::LEVEL_INTEGRITY;
use tracing::warn;

use super::damaged::Damage;
use super::{ScrubError, Scrubber, What, pieces};
use crate::brick::BrickError;
use crate::heal::query::found;
use crate::heal::scrub::{Extent, Scrub};
use crate::replica::Replica;
use crate::steps::BLOCK_BYTES;

/// A disk with more bad blocks has failed, even if its cache returns what was rewritten.
const FETCHED_MAX: u64 = 512;

/// Which replicas are searched for bad blocks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Search {
    /// The primary's. The others are read only where it fails.
    Own,
    All,
}

/// Blocks that this brick could not read since it started, and another one could.
#[derive(Default)]
pub struct BadBlocks {
    fetched: AtomicU64,
}

impl Replica {
    /// Reads a range for which the disk has returned EIO, and repairs it. `None`: no replica in sync
    /// can read all of it. The caller must hold no key.
    ///
    /// # Errors
    /// The set has changed, or this brick has failed.
    pub(in crate::replica) fn read_and_repair(
        self: &Arc<Self>,
        gfid: Gfid,
        range: Range<u64>,
    ) -> Result<Option<Bytes>, ScrubError> {
        let (epoch, others) = self.others_in_sync();
        let scrub = Arc::new(Scrub::with(others.clone(), Extent::All));
        let scrubber = Scrubber::new(self, scrub, epoch, others);
        let read = scrubber.repair_blocks(gfid, range, Search::Own);
        if let Err(ScrubError::Brick(failure @ BrickError::Disk { .. })) = &read {
            self.disk_failed(failure);
        }
        read
    }

    /// The id of the epoch, and the other replicas that it lists.
    pub(super) fn others_in_sync(&self) -> (u64, Vec<BrickId>) {
        let (_, epoch) = self.role();
        let mut others = self.others();
        others.retain(|brick| epoch.lists(brick.0));
        (epoch.id, others)
    }
}

impl Scrubber<'_> {
    /// Rewrites the unreadable blocks of a range on all replicas. Returns the bytes of the range,
    /// unless a block is lost.
    pub(super) fn repair_blocks(
        &self,
        gfid: Gfid,
        range: Range<u64>,
        search: Search,
    ) -> Result<Option<Bytes>, ScrubError> {
        let pass = self.enter(gfid, &What::Bytes(range.clone()))?;
        let pass = pass.ok_or(ScrubError::Changed)?;
        self.check()?;
        let size = found(self.replica.store().object(gfid))?.map_or(0, |object| object.size);
        let range = range.start.min(size)..range.end.min(size);
        let start = range.start / BLOCK_BYTES * BLOCK_BYTES;
        let (mut bytes, mut rewritten) = (Vec::new(), Vec::new());
        let (mut is_whole, mut is_repaired) = (true, true);
        // A write of a partial block reads it first, and an older brick takes that EIO for fatal.
        let takes_partial = self.replica.ports.level_of_others() >= LEVEL_INTEGRITY;
        for block in pieces(
            start..range.end.next_multiple_of(BLOCK_BYTES).min(size),
            BLOCK_BYTES,
        ) {
            let (good, has_bad_copy) = self.find_good_block(gfid, &block, search)?;
            match &good {
                Some(good)
                    if has_bad_copy && (takes_partial || good.len() as u64 == BLOCK_BYTES) =>
                {
                    self.repair(gfid, &block, good.clone())?;
                    rewritten.push(block.start);
                }
                Some(_) | None => is_repaired &= !has_bad_copy,
            }
            is_whole &= good.is_some();
            bytes.extend(good.unwrap_or_default());
        }
        drop(pass);
        if !rewritten.is_empty() {
            self.verify(gfid, &rewritten)?;
        }
        if !is_repaired {
            self.replica.list_damage(gfid, Damage::Unreadable)?;
        }
        let wanted = (range.start - start) as usize..(range.end - start) as usize;
        Ok(is_whole.then(|| Bytes::from(bytes).slice(wanted)))
    }

    /// The content of a block from the first replica that can read it, and whether one could not.
    fn find_good_block(
        &self,
        gfid: Gfid,
        block: &Range<u64>,
        search: Search,
    ) -> Result<(Option<Bytes>, bool), ScrubError> {
        let (mut good, mut has_bad_copy) = (None, false);
        for copy in 0..=self.copies.len() {
            let read = match copy {
                0 => (self.replica.store().read_block(gfid, block.start))
                    .map(Bytes::from)
                    .map_err(ScrubError::from),
                other => self.read(other, gfid, block),
            };
            match read {
                Ok(bytes) if bytes.len() as u64 == block.end - block.start => {
                    if good.is_none() && copy > 0 {
                        self.count_fetched()?;
                    }
                    good.get_or_insert(bytes);
                }
                Ok(_) => return Err(ScrubError::Changed),
                Err(ScrubError::Unreadable) => has_bad_copy = true,
                Err(error) => return Err(error),
            }
            if good.is_some() && search == Search::Own {
                break;
            }
        }
        Ok((good, has_bad_copy))
    }

    fn count_fetched(&self) -> Result<(), ScrubError> {
        match self
            .replica
            .bad_blocks
            .fetched
            .fetch_add(1, Ordering::Relaxed)
            < FETCHED_MAX
        {
            true => Ok(()),
            false => Err(disk_failure(format!(
                "reading more than {FETCHED_MAX} blocks"
            ))),
        }
    }

    /// A disk that cannot read what it has just written has failed as a whole.
    fn verify(&self, gfid: Gfid, rewritten: &[u64]) -> Result<(), ScrubError> {
        self.sync(gfid)?;
        self.check()?;
        for offset in rewritten {
            if let Err(BrickError::Unreadable(_)) = self.replica.store().read_block(gfid, *offset) {
                return Err(disk_failure(format!("reading a rewritten block of {gfid}")));
            }
        }
        warn!(%gfid, blocks = rewritten.len(), "unreadable blocks were repaired from another replica");
        self.scrub.add_repaired();
        Ok(())
    }
}

fn disk_failure(what: String) -> ScrubError {
    let source = std::io::Error::from_raw_os_error(libc::EIO);
    ScrubError::Brick(BrickError::Disk { what, source })
}
