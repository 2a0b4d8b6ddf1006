//! Frees the blocks that no snapshot shows in a *kept file*, a removed file that is kept for
//! snapshots: those that were added or rewritten after the snapshots, and the preallocated ones.
//!
//! A snapshot shows a block of the kept file if the block is below its size, and none of its
//! versions has it. That takes only durable versions, so a crash between any two steps is harmless.
//! A saved block is verified by its checksum. A saved hole has none, so another replica must
//! confirm it.

use std::ops::Range;

use brickd_namespace::keys::Mode;
use brickd_namespace::plan::ReserveUse;
use brickd_store::brick::HealSource;
use mortar_common::destruction::Site;
use mortar_common::history::HistoryName;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::change::Step;
use mortar_proto::data::{Object, SetAttrStep};

use crate::blocks::{BLOCK_BYTES, Content, Entry, bytes_of};
use crate::version::{PAGE_BYTES, Version};
use crate::{History, HistoryError, Result, Round, Unchecked};

/// Number of blocks that one batch of steps examines.
const WINDOW_BLOCKS: u64 = 4096;
/// Maximum number of blocks that one batch frees, after verifying their saved copies. The conflict
/// key is released between batches.
const ROUND_BLOCKS: u64 = 128;
/// About the most that one truncation frees, so that a busy replica is not mistaken for a stalled
/// one.
const TRUNCATION_BYTES: u64 = 1 << 30;

/// A removed file that is kept for snapshots, with the version files that take precedence over its
/// content.
struct Kept {
    gfid: Gfid,
    object: Object,
    /// The file's version files, oldest first.
    versions: Vec<Version>,
    /// For each snapshot that may contain the file, the index in `versions` at which its reads
    /// start. Ascending, without duplicates.
    firsts: Vec<usize>,
    preallocated: Vec<Range<u64>>,
}

impl Kept {
    fn size_at(&self, first: usize) -> u64 {
        self.versions[first].object().size
    }

    fn is_preallocated(&self, range: &Range<u64>) -> bool {
        let overlaps = |it: &Range<u64>| it.start < range.end && range.start < it.end;
        self.preallocated.iter().any(overlaps)
    }
}

impl History<'_> {
    /// Plans the next batch of steps that free the blocks which no snapshot shows in `name`, a
    /// removed file that is kept for snapshots. `cursor` is 0, or the last [`Round::next`].
    pub fn trim(&self, name: HistoryName, brick: &dyn HealSource, cursor: u64) -> Result<Round> {
        match self.plan_trim(name, brick, cursor) {
            // Another replica may have an intact version, so the file stays as it is.
            Err(HistoryError::Corrupt(_) | HistoryError::GivenUp(_)) => Ok(Round::default()),
            // The file has migrated, or its folder has been emptied.
            Err(HistoryError::Plan(_)) if self.file(name)?.is_none() => Ok(Round::default()),
            planned => planned,
        }
    }

    fn plan_trim(&self, name: HistoryName, brick: &dyn HealSource, cursor: u64) -> Result<Round> {
        self.lock(name.owner, Mode::Change)?;
        let is_wanted = !mortar_sys::is_planted("keep-unseen-blocks");
        let Some(object) = self.file(name)?.filter(|_| is_wanted) else {
            return Ok(Round::default());
        };
        let newest = self.catalog.target(&object, ..=name.number);
        let older = |it: &u32| self.catalog.target(&object, ..*it);
        let snapshots = Vec::from_iter(std::iter::successors(newest, older));
        // The file is about to leave a dead folder, and is trimmed then.
        let (true, Some(oldest)) = (newest == Some(name.number), snapshots.last()) else {
            return Ok(Round::default());
        };
        let mut versions = self
            .versions(name.owner, *oldest..)
            .collect::<Result<Vec<_>>>()?;
        // A restore can create the gfid again. No snapshot of this file reads the versions of that
        // object.
        versions.retain(|it| it.object().born < name.number);
        if versions.iter().any(|it| it.object().born != object.born) {
            return Ok(Round::default());
        }
        let first_of = |number: &u32| versions.partition_point(|it| it.name.number < *number);
        let mut firsts = Vec::from_iter(snapshots.iter().rev().map(first_of));
        firsts.dedup();
        let gfid = object.gfid.unwrap_or_default();
        let preallocated = brick.preallocated_ranges(gfid)?.into_iter();
        let kept = Kept {
            gfid,
            object,
            versions,
            firsts,
            preallocated: preallocated
                .map(|it| it.offset..it.offset + it.len)
                .collect(),
        };
        if cursor == 0 && !kept.preallocated.is_empty() {
            // A cached page makes its preallocated block count as data.
            brick.drop_page_cache(gfid, 0, object.size);
        }
        if kept.firsts.contains(&kept.versions.len()) {
            return self.save_attributes(name, &kept);
        }
        let truncation = match cursor {
            0 => self.truncation(&kept)?,
            _ => None,
        };
        let round = truncation.map_or_else(|| self.punch_unseen(&kept, cursor), Ok)?;
        if !round.steps.is_empty() {
            Site::UnseenBlocks.record(name.owner);
        }
        Ok(round)
    }

    /// Plans to save the attributes of `kept`, a deleted file that is kept for snapshots as `name`,
    /// before its preallocated blocks are freed. Freeing them changes the file's times and drops
    /// its capabilities, which the newest snapshot must still show. Plans nothing if no such blocks
    /// are worth freeing.
    fn save_attributes(&self, name: HistoryName, kept: &Kept) -> Result<Round> {
        let mut is_worthwhile = false;
        for range in &kept.preallocated {
            // Data that has not been written back yet also lies in unwritten extents.
            let last = range.start.max(range.end.saturating_sub(BLOCK_BYTES))..range.end;
            let first = range.start..range.end.min(range.start + BLOCK_BYTES);
            let mut is_hole = self.holes_of(kept.gfid);
            is_worthwhile |=
                range.end - range.start >= BLOCK_BYTES && (is_hole(&first)? || is_hole(&last)?);
        }
        if !is_worthwhile {
            return Ok(Round::default());
        }
        let round = self.begin(name.owner, kept.object, name.number)?.commit();
        self.context
            .check_reserve(ReserveUse::Move, round.space())?;
        Ok(Round {
            next: Some(0),
            ..round
        })
    }

    /// Plans to truncate the removed file `kept` towards the largest size that a snapshot shows.
    /// Returns `None` if nothing beyond that size can be freed.
    fn truncation(&self, kept: &Kept) -> Result<Option<Round>> {
        let size = kept.object.size;
        let allocated = kept.object.blocks * 512;
        let shown = kept.firsts.iter().map(|it| kept.size_at(*it)).max();
        let shown = shown.unwrap_or(size).next_multiple_of(PAGE_BYTES);
        let next = if size > shown {
            let part = (size - shown).div_ceil(allocated.div_ceil(TRUNCATION_BYTES).max(1));
            ((size - part) / PAGE_BYTES * PAGE_BYTES).max(shown)
        } else if kept.is_preallocated(&(size.next_multiple_of(BLOCK_BYTES)..u64::MAX))
            // A truncation rewrites the last page.
            && (self.bytes(kept.gfid, size / PAGE_BYTES * PAGE_BYTES..size)?).is_some()
        {
            size
        } else {
            return Ok(None);
        };
        let mut round = match next < size {
            true => Round {
                next: Some(0),
                ..Round::default()
            },
            false => self.punch_unseen(kept, 0)?,
        };
        round.push(Step::Setattr(SetAttrStep {
            gfid: Some(kept.gfid),
            size: Some(next),
            ..SetAttrStep::default()
        }));
        Ok(Some(round))
    }

    /// Plans to punch holes into the removed file `kept` where no snapshot shows its data, from the
    /// block `cursor` on.
    fn punch_unseen(&self, kept: &Kept, cursor: u64) -> Result<Round> {
        let from = cursor * BLOCK_BYTES;
        let size = kept.object.size;
        let data = match self.store.seek(kept.gfid, from, false) {
            Err(error) if error.fs_error() == FsError::NoDevice => size,
            other => other?,
        };
        let preallocated = kept.preallocated.iter().filter(|it| it.end > from);
        let start = preallocated
            .map(|it| it.start.max(from))
            .fold(data, u64::min);
        let mut round = Round::default();
        if start >= size {
            return Ok(round);
        }
        round.unchecked.needs_second_replica = true;
        let first = start / BLOCK_BYTES;
        let window = first..size.div_ceil(BLOCK_BYTES).min(first + WINDOW_BLOCKS);
        let tables = kept.versions.iter().map(|it| self.entries(it, &window));
        let tables = tables.collect::<Result<Vec<_>>>()?;
        let mut is_hole = self.holes_of(kept.gfid);
        let mut freed = 0;
        for (at, block) in window.enumerate() {
            if freed == ROUND_BLOCKS {
                break;
            }
            round.next = Some(block + 1);
            let range = bytes_of(block, size);
            let unseen_from = match is_hole(&range)? {
                true if kept.is_preallocated(&range) => range.start,
                // A hole may be damage, and another replica may have the data.
                true => continue,
                false => {
                    let entries = Vec::from_iter(tables.iter().map(|it| it[at]));
                    self.shown_end(kept, block, &entries, &mut round.unchecked)?
                }
            };
            let unseen =
                unseen_from.next_multiple_of(PAGE_BYTES)..range.end.next_multiple_of(PAGE_BYTES);
            // The rest of a block that is shown in part may have been freed before.
            if unseen_from == range.start
                || !unseen.is_empty() && !self.holes_of(kept.gfid)(&unseen)?
            {
                round.punch(kept.gfid, unseen);
                freed += 1;
            }
        }
        Ok(round)
    }

    /// Returns the offset up to which snapshots still need `block` of the deleted file `kept`,
    /// because they have no saved copy of it. `entries` holds the block's table entry from each of
    /// the file's saved versions. Entries that the result relies on and that no checksum verifies
    /// are added to `unchecked`.
    fn shown_end(
        &self,
        kept: &Kept,
        block: u64,
        entries: &[Entry],
        unchecked: &mut Unchecked,
    ) -> Result<u64> {
        let mut end = block * BLOCK_BYTES;
        let mut verified = None;
        for first in kept.firsts.iter().copied() {
            let shown = bytes_of(block, kept.size_at(first));
            let source = (first..entries.len()).find(|it| entries[*it] != Entry::Unsaved);
            let is_saved = match source {
                None => false,
                Some(_) if shown.is_empty() || source == verified => true,
                // A corrupt entry must not cost the only copy of a block.
                Some(at) => match self.saved_block(&kept.versions[at], block, entries[at])? {
                    Some(Content::Data(..)) => true,
                    Some(Content::Hole) => {
                        unchecked.add(&kept.versions[at], block);
                        true
                    }
                    Some(Content::Lost) | None => false,
                },
            };
            match is_saved {
                true if !shown.is_empty() => verified = source,
                true => {}
                false => end = end.max(shown.end),
            }
        }
        Ok(end)
    }
}
