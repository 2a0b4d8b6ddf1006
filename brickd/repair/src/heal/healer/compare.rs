//! Heal by comparison, for a target whose heal log may be incomplete.
//!
//! Each object of the source is compared with the target's: attributes and xattrs by checksum,
//! directory entries one by one, file content by range checksums. Differences become dirty records
//! and are healed as they are found, which keeps the heal log small. Meanwhile every client change
//! is logged and none is applied on the target, so renames during the walk do no harm.
//!
//! Normally only objects in the dirty time spans of either replica are compared. The walk is by
//! gfid, not by path, and visits the newest objects first because they are the most likely to
//! differ. It resumes from its last checkpoint after an interruption.

use std::collections::{BinaryHeap, VecDeque};
use std::ops::Range;

use brickd_store::brick::store::handle_bucket;
use brickd_store::brick::{BrickError, HealSource};
use bytes::Bytes;
use mortar_common::Gfid;
use mortar_proto::data::result::Ok as Answer;
use mortar_proto::data::{self, DirEntry, HealObjectStep, Object, ReadDir};

use super::super::dirty::{CompareScope, Fate};
use super::super::dirty_spans::{Span, read_dirty_spans};
use super::super::footprint::{END_OF_FILE, Footprint, StaleMetadata};
use super::super::links::EntryBinding;
use super::super::port::HealError;
use super::super::query::{
    dirty_spans_query, file_type, if_exists, next_data_on_any_replica, object_sum, orphans_query,
    parse_dirty_spans, parse_seek_reply, sum_query,
};
use super::small_files::SMALL_FILE_BYTES_MAX;
use super::{Healer, STATS_PER_REQUEST, TargetObject, TargetStat, is_reusable};

/// Maximum number of gfids (16 bytes each) held in memory at a time.
const CHUNK_OBJECTS: usize = 262_144;
/// After this many objects, the target is asked to sync and the walk's position is saved.
const CHECKPOINT_OBJECTS: usize = 8_192;
/// Bytes covered by one checksum in the first, coarse pass.
const SUM_BYTES: u64 = 1 << 20;
/// Bytes covered by one checksum when narrowing down a range that differs.
const FINE_SUM_BYTES: u64 = 64 * 1024;
/// Number of checksums per request.
const SUMS_PER_REQUEST: usize = 16;
/// Once a directory has this many pending entries, they are healed before the comparison continues.
const NAMES_PENDING_MAX: usize = 1_024;

/// The progress of a scan for differences between the heal source and the target replica.
pub(super) struct Walk {
    generation: u64,
    /// Only objects created in these time ranges are compared; `None` means all objects.
    spans: Option<Vec<Span>>,
    /// The next objects to compare, in walk order.
    queue: VecDeque<Gfid>,
    /// The last object added to the queue; `None` at the start of the walk.
    reached: Option<Gfid>,
    compared: Option<Gfid>,
    since_checkpoint: usize,
}

/// Returns a sort key that orders objects newest first, by the creation time embedded in `gfid`.
/// The root directory has time 0, so it sorts last.
fn walk_order(gfid: Gfid) -> (u64, Gfid) {
    (u64::MAX - gfid.clock_us(), gfid)
}

/// Returns the next page of object ids (gfids) on the brick `source`, newest object first. A page
/// has at most `CHUNK_OBJECTS` ids; an empty page marks the end.
///
/// `after` is the last id of the previous page. `wanted` filters by creation time: it receives the
/// number of a time window (see `handle_bucket`) and returns whether to list its objects. `stopped`
/// cancels the listing, which leaves the page incomplete.
///
/// # Errors
/// Fails on a disk error.
pub fn next_chunk(
    source: &dyn HealSource,
    after: Option<Gfid>,
    wanted: &dyn Fn(u32) -> bool,
    stopped: &dyn Fn() -> bool,
) -> Result<VecDeque<Gfid>, BrickError> {
    let after = after.map(walk_order);
    let mut heap: BinaryHeap<(u64, Gfid)> = BinaryHeap::new();
    let mut offer = |gfid: Gfid| {
        let key = walk_order(gfid);
        if after.is_none_or(|after| key > after) {
            heap.push(key);
            if heap.len() > CHUNK_OBJECTS {
                heap.pop();
            }
        }
    };
    if wanted(handle_bucket(Gfid::ROOT)) {
        offer(Gfid::ROOT);
    }
    source.each_handle(wanted, &mut |gfid| {
        if gfid != Gfid::ROOT {
            offer(gfid);
        }
        !stopped()
    })?;
    let sorted = heap.into_sorted_vec().into_iter();
    Ok(sorted.map(|(_, gfid)| gfid).collect())
}

impl Healer<'_> {
    /// Compares the next batch of objects on the heal source and target, and adds the differences
    /// to the heal log. Saves the scan position periodically, and ends the scan when no objects
    /// remain.
    ///
    /// `generation` identifies the scan. If it is not the scan in progress, the comparison restarts
    /// from the saved position, or from the beginning if there is none.
    pub(super) fn compare_next_batch(&mut self, generation: u64) -> Result<(), HealError> {
        let mut walk = match self.walk.take() {
            Some(walk) if walk.generation == generation => walk,
            _ => {
                let compared = self
                    .heal_log()
                    .with_records(|dirty| dirty.comparison_cursor());
                let spans = self.spans_to_compare()?;
                match &spans {
                    Some(spans) => tracing::info!(
                        resumed = compared.is_some(),
                        spans = spans.len(),
                        "heal: the heal log may be incomplete; comparing recently modified \
                         objects with the target replica to find the changes that it missed"
                    ),
                    None => tracing::info!(
                        resumed = compared.is_some(),
                        "heal: comparing everything with the target replica: every file and \
                         directory on this brick is checked for differences"
                    ),
                }
                Walk {
                    generation,
                    spans,
                    queue: VecDeque::new(),
                    reached: compared,
                    compared,
                    since_checkpoint: 0,
                }
            }
        };
        if walk.queue.is_empty() {
            let spans = walk.spans.as_deref();
            let wanted =
                |bucket| spans.is_none_or(|spans| spans.iter().any(|span| span.contains(bucket)));
            let stopped = || self.port.stopped();
            walk.queue = next_chunk(self.port.source(), walk.reached, &wanted, &stopped)?;
            self.check_stopped()?;
            match walk.queue.back() {
                Some(last) => walk.reached = Some(*last),
                None => return self.finish_walk(&walk),
            }
        }
        let some: Vec<Gfid> = walk
            .queue
            .drain(..walk.queue.len().min(STATS_PER_REQUEST))
            .collect();
        self.compare_all(&some)?;
        walk.since_checkpoint += some.len();
        walk.compared = some.last().copied().or(walk.compared);
        self.progress.add_compared(some.len() as u64);
        if walk.since_checkpoint >= CHECKPOINT_OBJECTS {
            self.checkpoint(&mut walk)?;
        }
        self.walk = Some(walk);
        Ok(())
    }

    /// Saves the position of the replica comparison `walk` in the heal log, so that it can resume
    /// after an interruption. Flushes the target replica to disk first, because data found
    /// identical may be only in its page cache.
    fn checkpoint(&mut self, walk: &mut Walk) -> Result<(), HealError> {
        self.sync()?;
        if let Some(gfid) = walk.compared {
            let generation = walk.generation;
            self.heal_log()
                .edit(|dirty, record| dirty.set_comparison_cursor(generation, gfid, record))?;
        }
        walk.since_checkpoint = 0;
        Ok(())
    }

    fn finish_walk(&mut self, walk: &Walk) -> Result<(), HealError> {
        self.mark_target_only_orphans()?;
        self.sync()?;
        self.heal_log().finish_comparison(walk.generation)?;
        tracing::info!(
            objects = self.progress.compared(),
            of_all = walk.spans.is_none(),
            "heal: finished scanning this brick and the target replica for differences"
        );
        Ok(())
    }

    /// Returns which objects the heal must compare, as ranges of their creation times. The ranges
    /// cover all objects that the source or the target has modified recently.
    ///
    /// Returns `None` if all objects must be compared: a full scan was requested, or a replica has
    /// no record of its ranges.
    fn spans_to_compare(&self) -> Result<Option<Vec<Span>>, HealError> {
        if self.heal_log().with_records(|dirty| dirty.scope()) == CompareScope::All {
            return Ok(None);
        }
        let reply = self
            .query_target(vec![dirty_spans_query()])?
            .pop()
            .unwrap_or_default();
        let both = parse_dirty_spans(&reply).zip(read_dirty_spans(self.port.source())?);
        Ok(both.map(|(mut theirs, ours)| {
            theirs.extend(ours);
            theirs
        }))
    }

    /// Compares the objects `gfids` between heal source and target, and marks the differences
    /// dirty. Both replicas read concurrently, and the checksum queries for small files are
    /// batched.
    fn compare_all(&mut self, gfids: &[Gfid]) -> Result<(), HealError> {
        let (source, mut steps) = (self.port.source(), Ok(Vec::new()));
        let stats = self.stat_on_target_during(gfids, &mut || {
            steps = gfids
                .iter()
                .map(|it| if_exists(source.heal_object(*it)))
                .collect();
        })?;
        let objects = gfids.iter().zip(steps?).zip(stats);
        let objects: Vec<_> = objects
            .filter_map(|((gfid, step), stat)| Some((*gfid, step?, stat)))
            .collect();
        let small = objects.iter().filter_map(|(gfid, step, stat)| {
            let (ours, theirs) = (step.object?, stat.as_ref()?.object);
            let is_comparable = [ours, theirs]
                .iter()
                .all(|it| file_type(it) == libc::S_IFREG)
                && ours.size == theirs.size
                && (1..=SMALL_FILE_BYTES_MAX).contains(&ours.size);
            is_comparable.then_some((*gfid, 0..ours.size))
        });
        let small: Vec<_> = small.collect();
        let equal = small.iter().zip(self.are_equal(&small)?).filter(|it| it.1);
        let equal: Vec<Gfid> = equal.map(|((gfid, _), _)| *gfid).collect();
        for (gfid, step, stat) in objects {
            self.check_stopped()?;
            match stat {
                Some(stat) if equal.contains(&gfid) => {
                    self.cache_target_object(gfid, TargetObject::from_stat(&stat.object));
                    self.compare_attributes(gfid, &step, &stat)?;
                }
                stat => self.compare(gfid, &step, stat)?,
            }
        }
        Ok(())
    }

    /// Returns, for each of the file `ranges`, whether its checksum is the same on heal source and
    /// target. A range that the source cannot read, or that only one side has, counts as different.
    fn are_equal(&self, ranges: &[(Gfid, Range<u64>)]) -> Result<Vec<bool>, HealError> {
        if ranges.is_empty() {
            return Ok(Vec::new());
        }
        let (source, mut sums) = (self.port.source(), Vec::new());
        let pieces = || {
            ranges
                .iter()
                .map(|(gfid, it)| (*gfid, it.start, it.end - it.start))
        };
        let queries = pieces().map(|(gfid, at, len)| sum_query(gfid, at, len));
        let replies = self.port.query_target_during(queries.collect(), &mut || {
            sums = pieces()
                .map(|(gfid, at, len)| source.checksum(gfid, at, len))
                .collect();
        })?;
        let is_equal = |(number, own)| {
            let theirs = replies
                .get(number)
                .and_then(|reply: &data::Result| match reply.ok {
                    Some(Answer::Sum(sum)) => Some(sum),
                    _ => None,
                });
            match own {
                Err(BrickError::Unreadable(_)) => Ok(false),
                own => Ok(if_exists(own)? == theirs),
            }
        };
        sums.into_iter().enumerate().map(is_equal).collect()
    }

    fn compare(
        &mut self,
        gfid: Gfid,
        step: &HealObjectStep,
        stat: Option<TargetStat>,
    ) -> Result<(), HealError> {
        let object = step.object.unwrap_or_default();
        let Some(stat) = stat else {
            return self.mark_fully_dirty(gfid, &object);
        };
        self.cache_target_object(gfid, TargetObject::from_stat(&stat.object));
        if file_type(&stat.object) != file_type(&object) {
            return self.mark_fully_dirty(gfid, &object);
        }
        self.compare_attributes(gfid, step, &stat)?;
        match file_type(&object) {
            libc::S_IFDIR => match self.compare_entries(gfid) {
                Err(HealError::Source(BrickError::DamagedDirectory(..))) => Ok(self
                    .heal_log()
                    .edit(|dirty, record| dirty.mark_whole_dir(gfid, record))?),
                compared => compared,
            },
            libc::S_IFREG => self.compare_bytes(gfid, &object, &stat.object),
            _ => Ok(()),
        }
    }

    fn compare_attributes(
        &self,
        gfid: Gfid,
        step: &HealObjectStep,
        stat: &TargetStat,
    ) -> Result<(), HealError> {
        let is_equal = object_sum(step) == stat.sum;
        if !is_equal || self.must_pass_adoption_on(&step.object.unwrap_or_default())? {
            self.heal_log().edit(|dirty, record| {
                dirty.mark(Footprint::Object(gfid, StaleMetadata::Attributes), record);
            })?;
        }
        Ok(())
    }

    fn compare_bytes(&self, gfid: Gfid, source: &Object, target: &Object) -> Result<(), HealError> {
        let shared = source.size.min(target.size);
        let mut at = 0;
        while let Some(start) = self.data_of_either(gfid, at..shared)? {
            at = (start + SUMS_PER_REQUEST as u64 * SUM_BYTES).min(shared);
            for range in self.differing_chunks(gfid, start..at, SUM_BYTES)? {
                for fine in self.differing_chunks(gfid, range, FINE_SUM_BYTES)? {
                    self.mark_bytes(gfid, fine)?;
                }
            }
        }
        if source.size != target.size {
            self.mark_bytes(gfid, shared..END_OF_FILE)?;
        }
        Ok(())
    }

    /// Returns the offset in `range` at which to continue comparing the file, skipping holes that
    /// both replicas have. Returns `None` if the rest of `range` is such a hole.
    fn data_of_either(&self, gfid: Gfid, range: Range<u64>) -> Result<Option<u64>, HealError> {
        next_data_on_any_replica(self.port.source(), gfid, range, SUM_BYTES, |query| {
            self.check_stopped()?;
            let replies = self.port.query_target(vec![query])?;
            Ok(vec![replies.first().and_then(parse_seek_reply)])
        })
    }

    fn mark_bytes(&self, gfid: Gfid, range: Range<u64>) -> Result<(), HealError> {
        self.heal_log().edit(|dirty, record| {
            dirty.mark(Footprint::Object(gfid, StaleMetadata::Times), record);
            dirty.mark(Footprint::Bytes(gfid, range), record);
        })?;
        Ok(())
    }

    /// Splits a file range into chunks of `step` bytes and returns those whose checksums differ
    /// between heal source and target.
    fn differing_chunks(
        &self,
        gfid: Gfid,
        range: Range<u64>,
        step: u64,
    ) -> Result<Vec<Range<u64>>, HealError> {
        let mut differing = Vec::new();
        let mut at = range.start;
        while at < range.end {
            self.check_stopped()?;
            let mut pieces = Vec::with_capacity(SUMS_PER_REQUEST);
            while at < range.end && pieces.len() < SUMS_PER_REQUEST {
                let end = (at + step).min(range.end);
                pieces.push((gfid, at..end));
                at = end;
            }
            let equal = self.are_equal(&pieces)?;
            differing.extend(
                pieces
                    .into_iter()
                    .zip(equal)
                    .filter(|it| !it.1)
                    .map(|it| it.0.1),
            );
        }
        Ok(differing)
    }

    /// Compares the listings of directory `gfid` on the heal source and target, and adds the
    /// entries that differ to the heal log. Heals them along the way whenever many have
    /// accumulated.
    pub(super) fn compare_entries(&mut self, gfid: Gfid) -> Result<(), HealError> {
        let (mut source, mut target) = (DirCursor::of(gfid), DirCursor::of(gfid));
        loop {
            self.check_stopped()?;
            if source.needs_page() {
                let page = if_exists(self.port.source().read_dir(&source.next))?;
                source.fill(page.map_or((Vec::new(), true), |page| (page.entries, page.end)));
                self.mark_reused_symlinks(gfid, &source.entries)?;
            }
            if target.needs_page() {
                let page = self.read_dir_on_target(&target.next)?;
                target.fill((page.entries, page.end));
            }
            match (source.peek_key(), target.peek_key()) {
                (None, None) => return Ok(()),
                (Some(ours), Some(theirs)) if ours == theirs => {
                    let (ours, theirs) = (source.take(), target.take());
                    if let (Some(ours), Some(theirs)) = (ours, theirs)
                        && (ours.gfid, ours.r#type) != (theirs.gfid, theirs.r#type)
                    {
                        self.mark_differing_entry(gfid, &theirs.name, theirs.gfid, ours.gfid)?;
                    }
                }
                (Some(ours), theirs) if theirs.as_ref().is_none_or(|theirs| ours < *theirs) => {
                    if let Some(ours) = source.take() {
                        self.mark_differing_entry(gfid, &ours.name, None, ours.gfid)?;
                    }
                }
                _ => {
                    if let Some(theirs) = target.take() {
                        self.mark_differing_entry(gfid, &theirs.name, theirs.gfid, None)?;
                    }
                }
            }
            self.heal_entries_if_many(gfid)?;
        }
    }

    /// Marks for healing the internal symlinks among the `entries` of directory `parent` that may
    /// have been recreated under the same gfid. Mortar uses such symlinks, for example, as entries
    /// for objects in other replica sets. A symlink and its entry are marked if the heal target's
    /// copy differs from the source's or is unlinked.
    fn mark_reused_symlinks(
        &self,
        parent: Gfid,
        entries: &VecDeque<DirEntry>,
    ) -> Result<(), HealError> {
        let reusable = entries.iter().filter_map(|it| {
            Some((
                it.gfid.filter(|gfid| is_reusable(*gfid, it.r#type << 12))?,
                &it.name,
            ))
        });
        for some in Vec::from_iter(reusable).chunks(STATS_PER_REQUEST) {
            let stats = self.stat_on_target(&Vec::from_iter(some.iter().map(|it| it.0)))?;
            for (&(gfid, name), stat) in some.iter().zip(stats) {
                let step = if_exists(self.port.source().heal_object(gfid))?;
                if step.zip(stat).is_some_and(|(step, stat)| {
                    object_sum(&step) != stat.sum || stat.object.nlink == 0
                }) {
                    self.heal_log().edit(|dirty, record| {
                        dirty.mark(Footprint::Object(gfid, StaleMetadata::Attributes), record);
                        dirty.mark(Footprint::Name(parent, name, EntryBinding::Unknown), record);
                    })?;
                }
            }
        }
        Ok(())
    }

    fn heal_entries_if_many(&mut self, gfid: Gfid) -> Result<(), HealError> {
        let many = self
            .heal_log()
            .with_records(|dirty| dirty.pending_entry_count(gfid) >= NAMES_PENDING_MAX);
        // Entries that wait for free space would be retried every time another entry is added.
        if many && !self.short_of_space {
            self.heal_entries(gfid)?;
            self.sync_if_due()?;
        }
        Ok(())
    }

    /// Finds the orphans (unlinked objects not yet freed) that exist on the heal target but not on
    /// the source. Adds them to the heal log, so that the heal frees them.
    fn mark_target_only_orphans(&mut self) -> Result<(), HealError> {
        self.mark_lost_orphans()?;
        for gfid in self.orphans_on_target()? {
            if if_exists(self.port.source().object(gfid))?.is_none() {
                self.mark_missing(gfid, Fate::Unknown)?;
            }
        }
        Ok(())
    }

    /// Lists the orphans of the heal target.
    pub(super) fn orphans_on_target(&self) -> Result<Vec<Gfid>, HealError> {
        let mut orphans: Vec<Gfid> = Vec::new();
        loop {
            let after = orphans.last().copied().unwrap_or_default();
            let reply = self
                .query_target(vec![orphans_query(after)])?
                .pop()
                .unwrap_or_default();
            let Some(Answer::Bytes(bytes)) = reply.ok else {
                return Err(HealError::InvalidReply(
                    "the heal target was queried for its unlinked files, but its reply contains \
                     no list"
                        .to_owned(),
                ));
            };
            let count = orphans.len();
            orphans.extend(bytes.chunks(16).filter_map(Gfid::from_slice));
            if orphans.len() == count {
                return Ok(orphans);
            }
        }
    }
}

/// A paged cursor over one replica's listing of the directory being compared.
struct DirCursor {
    next: ReadDir,
    entries: VecDeque<DirEntry>,
    end: bool,
}

impl DirCursor {
    fn of(gfid: Gfid) -> Self {
        DirCursor {
            next: ReadDir::first(gfid),
            entries: VecDeque::new(),
            end: false,
        }
    }

    fn needs_page(&self) -> bool {
        self.entries.is_empty() && !self.end
    }

    fn fill(&mut self, (entries, end): (Vec<DirEntry>, bool)) {
        // An empty page that is not the last would otherwise be requested forever.
        self.end = end || entries.is_empty();
        if let Some(last) = entries.last() {
            (self.next.after_hash, self.next.after_name) = (last.hash, last.name.clone());
        }
        self.entries = entries.into();
    }

    /// Returns the sort key (hash, name) of the next buffered directory entry, or `None` if none is
    /// buffered.
    fn peek_key(&self) -> Option<(u64, Bytes)> {
        self.entries
            .front()
            .map(|entry| (entry.hash, entry.name.clone()))
    }

    fn take(&mut self) -> Option<DirEntry> {
        self.entries.pop_front()
    }
}
