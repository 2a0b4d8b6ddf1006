//! Repairs unreadable blocks from another replica in sync, and lists those that stay unreadable.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use mortar_common::Gfid;
use mortar_proto::control::HealEntry;
use mortar_proto::wire::LEVEL_INTEGRITY;
use tracing::warn;

use super::{ScrubError, Scrubber, What, pieces};
use crate::brick::BrickError;
use crate::heal::scrub::{Extent, Scrub};
use crate::replica::{Replica, lock};
use crate::steps::BLOCK_BYTES;

/// Files that are listed; more are only logged.
const LISTED_MAX: usize = 1000;
/// A disk with more bad blocks has failed, even if its cache returns what was rewritten.
const FETCHED_MAX: u64 = 512;

/// Which replicas are searched for bad blocks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Search {
    /// The primary's. The others are read only where it fails.
    Own,
    All,
}

/// What a primary has found since its brick started.
#[derive(Default)]
pub struct BadBlocks {
    /// Files with a block that was not repaired, each with its data counter at that time.
    files: Mutex<BTreeMap<Gfid, u64>>,
    /// Blocks that this brick could not read, and another one could.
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
        let (_, epoch) = self.role();
        let mut others = self.others();
        others.retain(|brick| epoch.lists(brick.0));
        let scrub = Arc::new(Scrub::with(others.clone(), Extent::All));
        let scrubber = Scrubber::new(self, scrub, epoch.id, others);
        let read = scrubber.repair_blocks(gfid, range, Search::Own);
        if let Err(ScrubError::Brick(failure @ BrickError::Disk { .. })) = &read {
            self.disk_failed(failure);
        }
        read
    }

    /// For `volume heal V info`. A file is listed until it is changed or removed.
    pub(in crate::replica) fn files_with_bad_blocks(&self) -> Vec<HealEntry> {
        let listed = lock(&self.bad_blocks.files).clone();
        let mut files = Vec::new();
        for (gfid, counter) in listed {
            match self.store.object(gfid) {
                Ok(object) if object.data_counter == counter => files.push(gfid),
                Ok(_) | Err(_) => drop(lock(&self.bad_blocks.files).remove(&gfid)),
            }
        }
        if files.is_empty() {
            return Vec::new();
        }
        let mut paths = self.store.paths_of(&files);
        let entry = |gfid: &Gfid| HealEntry {
            path: paths.remove(gfid).unwrap_or_default(),
            gfid: gfid.to_string(),
            why:
                "a replica has an unreadable block in it: replace the file with a copy or a backup"
                    .to_owned(),
            ..HealEntry::default()
        };
        files.iter().map(entry).collect()
    }

    pub(super) fn has_bad_block(&self, gfid: Gfid) -> bool {
        lock(&self.bad_blocks.files).contains_key(&gfid)
    }

    fn list_bad_block(&self, gfid: Gfid) -> Result<(), BrickError> {
        let counter = self.store.object(gfid)?.data_counter;
        let mut listed = lock(&self.bad_blocks.files);
        let is_new = listed.len() >= LISTED_MAX || listed.insert(gfid, counter).is_none();
        drop(listed);
        if is_new {
            warn!(%gfid, "a file has an unreadable block that cannot be repaired");
        }
        Ok(())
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
        let size = self.replica.store().object(gfid)?.size;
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
            self.replica.list_bad_block(gfid)?;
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
