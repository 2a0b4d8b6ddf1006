//! Repairs unreadable blocks from another replica in sync, and lists the files that stay damaged.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use mortar_common::{BrickId, Gfid};
use mortar_proto::control::HealEntry;
use mortar_proto::wire::LEVEL_INTEGRITY;
use tracing::warn;

use super::{ScrubError, Scrubber, What, pieces};
use crate::brick::BrickError;
use crate::heal::query::found;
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

/// What is wrong with a file that could not be repaired.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Damage {
    /// It has a bad block or a lost range.
    Unreadable,
    /// No replica matches its stored checksum. It is still served: after a power cut, bytes can be
    /// newer than their version.
    Mismatch,
}

impl Damage {
    fn cure(self) -> &'static str {
        match self {
            Damage::Unreadable => {
                "it has an unreadable block, or a range in which the replicas differ: replace the file \
                 with a backup, or with a copy of the right version from a brick"
            }
            Damage::Mismatch => {
                "its content does not match its checksum: replace the file with a backup or with its copy \
                 on a replaced brick; if its content is right, replace it with a copy of itself"
            }
        }
    }
}

/// What a primary has found since its brick started.
#[derive(Default)]
pub struct BadBlocks {
    /// Files that were not repaired, each with its data counter at that time.
    files: Mutex<BTreeMap<Gfid, (u64, Damage)>>,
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

    /// For `volume heal V info`.
    pub(in crate::replica) fn damaged_files(&self) -> Vec<HealEntry> {
        let listed: Vec<Gfid> = lock(&self.bad_blocks.files).keys().copied().collect();
        let damage = |gfid| Some((gfid, self.damage_of(gfid)?));
        let damaged: BTreeMap<Gfid, Damage> = listed.into_iter().filter_map(damage).collect();
        if damaged.is_empty() {
            return Vec::new();
        }
        let files: Vec<Gfid> = damaged.keys().copied().collect();
        let mut paths = self.store.paths_of(&files);
        let entry = |(gfid, damage): (Gfid, Damage)| HealEntry {
            path: paths.remove(&gfid).unwrap_or_default(),
            gfid: gfid.to_string(),
            why: damage.cure().to_owned(),
            ..HealEntry::default()
        };
        damaged.into_iter().map(entry).collect()
    }

    /// Whether the file is listed as damaged.
    pub(in crate::replica) fn is_damaged(&self, gfid: Gfid) -> bool {
        self.damage_of(gfid).is_some()
    }

    /// A file is listed until it is changed or removed, and for as long as it has lost ranges.
    fn damage_of(&self, gfid: Gfid) -> Option<Damage> {
        let (counter, damage) = *lock(&self.bad_blocks.files).get(&gfid)?;
        let object = self.store.object(gfid);
        if object.is_ok_and(|it| it.data_counter == counter)
            || self.store.has_lost(gfid, 0..u64::MAX)
        {
            return Some(damage);
        }
        lock(&self.bad_blocks.files).remove(&gfid);
        None
    }

    pub(super) fn list_damage(&self, gfid: Gfid, damage: Damage) -> Result<(), BrickError> {
        let Some(object) = found(self.store.object(gfid))? else {
            return Ok(());
        };
        let mut listed = lock(&self.bad_blocks.files);
        let is_new = listed.len() >= LISTED_MAX
            || listed.insert(gfid, (object.data_counter, damage)).is_none();
        drop(listed);
        match damage {
            _ if !is_new => {}
            Damage::Unreadable => {
                warn!(%gfid, "a file has an unreadable block that cannot be repaired");
            }
            Damage::Mismatch => warn!(%gfid, "no replica of a file matches its checksum"),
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
