//! The worker that heals one syncing replica (the target). The primary (the source) runs it on a
//! dedicated thread.
//!
//! It processes objects with pending dirty records, oldest first. For each it sends the attributes
//! (which creates the object if the target lacks it), then directory entries and data, and finally
//! the attributes again, because entries and data disturb the timestamps. Each heal change is read
//! and numbered while holding the conflict keys of what it touches, so the target applies it at the
//! same position among client changes. A new small file is sent whole, together with its entry.

mod compare;
mod damaged_directories;
mod deleted;
mod entries;
mod file_data;
mod lost_objects;
mod low_space;
mod small_files;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::{Duration, Instant};

use brickd_store::brick::BrickError;
use mortar_common::Gfid;
use mortar_proto::data::change::Step;
use mortar_proto::data::result::Ok as Answer;
use mortar_proto::data::{self, Object, Op};

use super::dirty::DirtyState;
use super::footprint::{END_OF_FILE, Footprint, StaleMetadata};
use super::heal_log::{HealAttempt, HealLog};
use super::port::{HealError, HealPort, Key, TargetLost};
use super::progress::{HealControl, Progress};
use super::query::{file_type, if_exists, stat_query};
use compare::Walk;

pub use compare::next_chunk;

/// Number of dirty objects processed per batch.
const BATCH_OBJECTS: usize = 2_048;
/// Number of objects per stat request to the target.
const STATS_PER_REQUEST: usize = 64;
/// Capacity of the cache of objects known to exist on the target.
const TARGET_CACHE_MAX: usize = 65_536;
/// The target is asked to sync after this many bytes.
const SYNC_BYTES: u64 = 256 << 20;
/// The target is asked to sync after this many heal changes.
const SYNC_CHANGES: u64 = 16_384;
/// Send window reserved for a change without payload, in bytes.
const SMALL_CHANGE: u64 = 512;
/// Time to wait when there is no work or no progress was possible.
const IDLE: Duration = Duration::from_millis(100);

/// Retry delay for a file with a bad block. Each attempt can stall the disk for seconds.
const UNREADABLE_PAUSE: Duration = Duration::from_secs(15);

/// The cached state of an object on the target.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct TargetObject {
    /// The `S_IFMT` bits of the mode.
    file_type: u32,
    origin: Origin,
    /// The target's file has no holes below this offset, so overwriting there needs no free space.
    allocated_end: u64,
}

impl TargetObject {
    /// Builds the cache entry for an object that already exists on the heal target, from the
    /// attributes that the target reported. A sparse file is treated as having no allocated blocks.
    fn from_stat(object: &Object) -> Self {
        let is_allocated = object.blocks.saturating_mul(512) >= object.size;
        TargetObject {
            file_type: file_type(object),
            origin: Origin::Existing,
            allocated_end: if is_allocated { object.size } else { 0 },
        }
    }
}

/// The outcome of healing an object's directory entries or data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum TransferOutcome {
    /// Everything that can be sent now was sent.
    Done,
    /// Part of it waits for free space on the target.
    WaitsForSpace,
    /// Part of it is unreadable on the source.
    Unreadable,
}

/// How an object came to exist on the target.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Origin {
    /// Created by this healer and not linked since, so nothing can conflict with linking it.
    Created,
    /// Existed before this heal, or has since been linked or had an entry healed.
    Existing,
}

/// The target's reply to a stat request for one object.
struct TargetStat {
    object: Object,
    /// The parent directory; set only for a directory that is linked.
    parent: Option<Gfid>,
    sum: u64,
}

/// Heals one syncing replica from the primary's brick.
pub struct Healer<'a> {
    port: &'a dyn HealPort,
    attempt: HealAttempt,
    control: &'a HealControl,
    progress: &'a Progress,
    target_cache: HashMap<Gfid, TargetObject>,
    /// Objects that exist only on the target. They are freed once all directory entries are healed.
    to_free: BTreeSet<Gfid>,
    /// The paths of those that the source may have lost.
    lost_paths: HashMap<Gfid, bytes::Bytes>,
    /// Whether names were healed since the target's orphans were last examined.
    may_have_lost_orphans: bool,
    /// The directories that have adopted their names, and whose entries have been compared.
    compared_adoptions: HashSet<Gfid>,
    walk: Option<Walk>,
    last_sent: u64,
    changes_sent: u64,
    changes_unsynced: u64,
    bytes_unsynced: u64,
    /// Allows at most one full comparison caused by an unexplained difference.
    comparisons_left: u32,
    /// Whether work in the current batch was postponed because the target is out of space.
    short_of_space: bool,
    /// Objects needed by the object being healed that the target lacks and has no free inode for.
    lacking_inode: HashSet<Gfid>,
    /// The damaged directories whose names the target has just been found to have.
    intact_on_target: HashSet<Gfid>,
    /// Files and directories that are damaged on the source, with the time of the last attempt.
    unreadable: HashMap<Gfid, Instant>,
    /// Number of blocks that this heal has recorded as lost on the target.
    lost_blocks: u32,
    /// Whether source data is verified before it is sent. Set during a comparison, which may
    /// overwrite content that no client has changed.
    verifies: bool,
}

impl<'a> Healer<'a> {
    /// Creates a healer for the target replica that `port` connects to.
    pub fn new(port: &'a dyn HealPort, control: &'a HealControl, progress: &'a Progress) -> Self {
        Healer {
            port,
            attempt: port.heal_log().attempt(),
            control,
            progress,
            target_cache: HashMap::new(),
            to_free: BTreeSet::new(),
            lost_paths: HashMap::new(),
            may_have_lost_orphans: true,
            compared_adoptions: HashSet::new(),
            walk: None,
            last_sent: 0,
            changes_sent: 0,
            changes_unsynced: 0,
            bytes_unsynced: 0,
            comparisons_left: 1,
            short_of_space: false,
            lacking_inode: HashSet::new(),
            intact_on_target: HashSet::new(),
            unreadable: HashMap::new(),
            lost_blocks: 0,
            verifies: false,
        }
    }

    /// Runs the heal loop until it is stopped, the target is lost or an error occurs, and returns
    /// the reason.
    ///
    /// Anything sent but not yet synced by the target stays dirty. Call [`HealLog::on_target_lost`]
    /// before resuming the heal, so that it is sent again.
    pub fn run(mut self) -> HealError {
        // Data that this healer finds identical must be durable on the target, not only in its page
        // cache.
        if let Err(gone) = self.port.sync_target(0) {
            return gone.into();
        }
        // The root tells the target that the source may lack objects.
        if let Err(error) = self.mark_if_adopted(Gfid::ROOT) {
            return error;
        }
        loop {
            if let Err(error) = self.run_once() {
                return error;
            }
        }
    }

    fn heal_log(&self) -> &'a HealLog {
        self.port.heal_log()
    }

    fn run_once(&mut self) -> Result<(), HealError> {
        self.check_stopped()?;
        self.trim_target_cache();
        if mortar_sys::is_planted("join-unhealed") {
            self.port.report_caught_up();
        }
        if !self.control.wait_enabled(IDLE) {
            return Ok(());
        }
        let comparison = self
            .heal_log()
            .with_records(|dirty| dirty.comparison_generation());
        if let Some(generation) = comparison {
            self.verifies = true;
            self.compare_next_batch(generation)?;
        }
        let batch = self
            .heal_log()
            .with_records(|dirty| dirty.oldest_pending(BATCH_OBJECTS));
        if !batch.is_empty() {
            let before = self.changes_sent;
            self.short_of_space = false;
            for gfid in batch {
                self.check_stopped()?;
                match self.heal_dirty_object(gfid) {
                    Err(HealError::Source(BrickError::DamagedDirectory(directory, _))) => {
                        if directory == gfid && self.keep_names_if_intact(gfid)? {
                            self.intact_on_target.insert(gfid);
                        } else {
                            self.unreadable.insert(gfid, mortar_sys::now());
                        }
                        self.heal_log().record_progress(self.attempt, |dirty| {
                            dirty.set_attributes_sent(gfid, DirtyState::Pending)
                        });
                    }
                    healed => healed?,
                }
                self.sync_if_due()?;
                self.trim_target_cache();
            }
            if self.short_of_space {
                self.free_unlinked()?;
            }
            // The whole batch was postponed: wait for something to change.
            if self.changes_sent == before && comparison.is_none() {
                if self.short_of_space {
                    self.port.report_waiting_for_space();
                }
                self.heal_log().wait(IDLE);
            }
            return Ok(());
        }
        if comparison.is_some() {
            return Ok(());
        }
        self.verifies = false;
        if !self.to_free.is_empty() {
            self.free_deleted()?;
        }
        if self.to_free.is_empty() && std::mem::take(&mut self.may_have_lost_orphans) {
            self.mark_lost_orphans()?;
        }
        self.finish()
    }

    fn finish(&mut self) -> Result<(), HealError> {
        if !self.heal_log().is_empty() {
            let pending = self
                .heal_log()
                .with_records(|dirty| !dirty.oldest_pending(1).is_empty());
            if !pending && self.to_free.is_empty() {
                self.sync()?;
            }
            return Ok(());
        }
        self.port.report_caught_up();
        self.check_stopped()?;
        self.heal_log().wait(IDLE);
        Ok(())
    }

    /// Heals one object: sends its dirty attributes, directory entries and data to the heal target.
    /// An object that was deleted on the source is queued for removal instead. Postpones the object
    /// if the target is out of space or the source cannot read it.
    fn heal_dirty_object(&mut self, gfid: Gfid) -> Result<(), HealError> {
        let pending = self
            .heal_log()
            .with_records(|dirty| dirty.pending_parts(gfid));
        if !pending.any() {
            return Ok(());
        }
        match if_exists(self.port.source().object(gfid))? {
            None => return self.heal_deleted(gfid),
            Some(object) if object.is_dir() => self.mark_if_adopted(gfid)?,
            Some(_) => {}
        }
        self.unreadable
            .retain(|_, tried| tried.elapsed() < UNREADABLE_PAUSE);
        if self.unreadable.contains_key(&gfid) {
            self.heal_log()
                .record_progress(self.attempt, |dirty| dirty.postpone(gfid));
            return Ok(());
        }
        self.lacking_inode.clear();
        self.ensure_on_target(&[gfid])?;
        if self.lacking_inode.contains(&gfid) {
            return self.postpone_for_space(gfid);
        }
        let pending = self
            .heal_log()
            .with_records(|dirty| dirty.pending_parts(gfid));
        if pending.listing || pending.names || pending.bytes {
            if pending.attributes {
                if self.send_object(gfid, DirtyState::NeedsResend)?.is_none() {
                    return Ok(());
                }
            } else {
                self.heal_log().record_progress(self.attempt, |dirty| {
                    dirty.set_attributes_sent(gfid, DirtyState::NeedsResend)
                });
            }
            if pending.listing {
                self.resolve_dirty_directory(gfid)?;
            }
            let named = self.heal_entries(gfid)?;
            match (named, self.heal_data(gfid)?) {
                (TransferOutcome::WaitsForSpace, _) | (_, TransferOutcome::WaitsForSpace) => {
                    return self.postpone_for_space(gfid);
                }
                (TransferOutcome::Unreadable, _) | (_, TransferOutcome::Unreadable) => {
                    self.unreadable.insert(gfid, mortar_sys::now());
                    return Ok(());
                }
                (TransferOutcome::Done, TransferOutcome::Done) => {}
            }
            self.heal_log().record_progress(self.attempt, |dirty| {
                if dirty.pending_entry_count(gfid) > 0 {
                    dirty.postpone(gfid);
                }
            });
        }
        if !self.try_reserve_preallocation(gfid)? {
            // Only a pending record brings the object back, and its data is done.
            self.heal_log().record_progress(self.attempt, |dirty| {
                if !dirty.pending_parts(gfid).attributes {
                    dirty.set_attributes_sent(gfid, DirtyState::Pending);
                }
            });
            return self.postpone_for_space(gfid);
        }
        if self.send_object(gfid, DirtyState::Sent(0))?.is_none() {
            // The object was freed on the source meanwhile, and nothing else would resolve its
            // outstanding attribute resend.
            return self.heal_deleted(gfid);
        }
        Ok(())
    }

    /// Creates on the heal target each of `gfids` that is missing or has the wrong file type, and
    /// marks its content dirty to be healed later. Skips objects that no longer exist on the
    /// source. Objects for which the target has no free inode are skipped and noted in
    /// `lacking_inode`.
    fn ensure_on_target(&mut self, gfids: &[Gfid]) -> Result<(), HealError> {
        self.cache_target_objects(gfids)?;
        self.create_on_target(gfids)
    }

    /// Queries the heal target for those of `gfids` that are not yet in the cache of its objects,
    /// and caches the ones that exist there.
    fn cache_target_objects(&mut self, gfids: &[Gfid]) -> Result<(), HealError> {
        let mut unknown = gfids.to_vec();
        unknown.retain(|gfid| !self.target_cache.contains_key(gfid));
        unknown.sort_unstable();
        unknown.dedup();
        for some in unknown.chunks(STATS_PER_REQUEST) {
            for (gfid, stat) in some.iter().zip(self.stat_on_target(some)?) {
                if let Some(stat) = stat {
                    self.cache_target_object(*gfid, TargetObject::from_stat(&stat.object));
                }
            }
        }
        Ok(())
    }

    /// Creates on the heal target each of `gfids` that is missing or has the wrong file type, and
    /// marks its content dirty. [`Healer::cache_target_objects`] must have been called for them.
    /// Skips objects that no longer exist on the source, and notes in `lacking_inode` those for
    /// which the target has no free inode.
    fn create_on_target(&mut self, gfids: &[Gfid]) -> Result<(), HealError> {
        for gfid in gfids {
            self.lacking_inode.remove(gfid);
            let there = self.target_cache.get(gfid).map(|seen| seen.file_type);
            let Some(object) = if_exists(self.port.source().object(*gfid))? else {
                continue;
            };
            if there != Some(file_type(&object)) {
                if !self.try_reserve_inode() {
                    self.lacking_inode.insert(*gfid);
                    continue;
                }
                self.mark_fully_dirty(*gfid, &object)?;
                self.send_object(*gfid, DirtyState::Sent(0))?;
            } else if is_reusable(*gfid, file_type(&object))
                && self
                    .heal_log()
                    .with_records(|dirty| dirty.pending_parts(*gfid).attributes)
            {
                self.send_object(*gfid, DirtyState::Sent(0))?;
            }
        }
        Ok(())
    }

    /// Marks an object's attributes and all of its entries or data dirty, because the heal target
    /// lacks the object entirely.
    fn mark_fully_dirty(&self, gfid: Gfid, object: &Object) -> Result<(), HealError> {
        self.heal_log().edit(|dirty, record| {
            dirty.mark(Footprint::Object(gfid, StaleMetadata::Attributes), record);
            match file_type(object) {
                libc::S_IFDIR => dirty.mark_whole_dir(gfid, record),
                libc::S_IFREG if object.size > 0 => {
                    dirty.mark(Footprint::Bytes(gfid, 0..END_OF_FILE), record);
                }
                _ => {}
            }
        })?;
        Ok(())
    }

    /// Sends an object's attributes and xattrs, but not its entries or data, to the heal target.
    /// The target creates the object if it is missing or has the wrong file type. Returns `None` if
    /// the object no longer exists on the source.
    ///
    /// Afterwards, marks the attributes as sent in the heal log, unless `after` is `NeedsResend`,
    /// which keeps them dirty. Also marks dirty byte ranges beyond EOF as sent, since they hold no
    /// data.
    fn send_object(&mut self, gfid: Gfid, after: DirtyState) -> Result<Option<()>, HealError> {
        let (port, dirty) = (self.port, self.heal_log());
        let seen = self.target_cache.get(&gfid).copied();
        self.port.wait_for_window(SMALL_CHANGE)?;
        let sent = with_keys(port, &[Key::Object(gfid)], || {
            let Some(mut step) = if_exists(port.source().heal_object(gfid))? else {
                return Ok(None);
            };
            let object = step.object.unwrap_or_default();
            step.replace = is_reusable(gfid, file_type(&object))
                || seen.is_some_and(|seen| seen.file_type != file_type(&object));
            // If the target has lost it meanwhile, it would create it without its content.
            step.must_exist =
                seen.is_some() && !step.replace && !mortar_sys::is_planted("recreate-lost-object");
            step.is_adopted = self.must_pass_adoption_on(&object)?;
            // Send preallocated ranges only after the data, because healing the data punches its
            // holes.
            if after != DirtyState::NeedsResend && seen.is_some() && !step.replace {
                step.reserved =
                    if_exists(port.source().preallocated_ranges(gfid))?.unwrap_or_default();
            }
            let number = port.send(Step::HealObject(step), Vec::new())?;
            let state = if after == DirtyState::NeedsResend {
                after
            } else {
                DirtyState::Sent(number)
            };
            dirty.record_progress(self.attempt, |dirty| {
                dirty.set_attributes_sent(gfid, state);
                if file_type(&object) == libc::S_IFREG {
                    dirty.set_range_sent(gfid, object.size..END_OF_FILE, number);
                }
            });
            Ok(Some((number, file_type(&object))))
        })?;
        let Some((number, file_type)) = sent else {
            return Ok(None);
        };
        self.count_sent(number, 0);
        if seen.is_none_or(|seen| seen.file_type != file_type) {
            self.cache_target_object(
                gfid,
                TargetObject {
                    file_type,
                    origin: Origin::Created,
                    allocated_end: 0,
                },
            );
        }
        Ok(Some(()))
    }

    /// Clears the cache of objects known to exist on the heal target if it is full. Must not be
    /// called in the middle of healing an entry, which relies on the cached results.
    fn trim_target_cache(&mut self) {
        if self.target_cache.len() >= TARGET_CACHE_MAX {
            self.target_cache.clear();
        }
    }

    fn cache_target_object(&mut self, gfid: Gfid, seen: TargetObject) {
        self.target_cache.insert(gfid, seen);
    }

    /// Queries the heal target for the attributes of `gfids`. An element is `None` if the target
    /// lacks that object.
    fn stat_on_target(&self, gfids: &[Gfid]) -> Result<Vec<Option<TargetStat>>, HealError> {
        self.stat_on_target_during(gfids, &mut || ())
    }

    /// Queries the heal target for the attributes of `gfids`, and runs `meanwhile` while the target
    /// works. An element of the result is `None` if the target lacks that object.
    fn stat_on_target_during(
        &self,
        gfids: &[Gfid],
        meanwhile: &mut dyn FnMut(),
    ) -> Result<Vec<Option<TargetStat>>, HealError> {
        let queries = gfids.iter().map(|gfid| stat_query(*gfid)).collect();
        let replies = self.port.query_target_during(queries, meanwhile)?;
        let replies = all_succeeded(replies, gfids.len())?;
        let stat = |reply: data::Result| {
            let sum = match reply.ok {
                Some(Answer::Sum(sum)) => sum,
                _ => 0,
            };
            let mut objects = reply.objects.into_iter();
            let object = objects.next()?;
            let parent = objects.next().and_then(|parent| parent.gfid);
            Some(TargetStat {
                object,
                parent,
                sum,
            })
        };
        Ok(replies.into_iter().map(stat).collect())
    }

    /// Sends queries to the heal target and returns exactly one reply per query. Fails if a reply
    /// is missing or carries an errno.
    fn query_target(&self, ops: Vec<Op>) -> Result<Vec<data::Result>, HealError> {
        let expected = ops.len();
        all_succeeded(self.port.query_target(ops)?, expected)
    }

    fn check_stopped(&self) -> Result<(), HealError> {
        if self.port.stopped() {
            Err(HealError::Stopped)
        } else if self.heal_log().attempt() != self.attempt {
            Err(TargetLost.into())
        } else {
            Ok(())
        }
    }

    fn count_sent(&mut self, number: u64, bytes: u64) {
        self.last_sent = self.last_sent.max(number);
        self.changes_sent += 1;
        self.changes_unsynced += 1;
        self.bytes_unsynced += bytes;
        self.progress.add_bytes(bytes);
    }

    fn sync_if_due(&mut self) -> Result<(), HealError> {
        if self.changes_unsynced >= SYNC_CHANGES || self.bytes_unsynced >= SYNC_BYTES {
            self.sync()?;
        }
        Ok(())
    }

    /// Makes the heal target sync all heal changes sent so far, then drops the dirty records that
    /// they cover.
    fn sync(&mut self) -> Result<(), HealError> {
        if mortar_sys::is_planted("clear-records-when-sent") {
            self.heal_log().drop_synced(self.last_sent)?;
        }
        self.port.sync_target(self.last_sent)?;
        self.changes_unsynced = 0;
        self.bytes_unsynced = 0;
        let gone = self.heal_log().drop_synced(self.last_sent)?;
        self.progress.add_records(gone as u64);
        Ok(())
    }
}

/// Checks that there are `expected` replies, and that none carries an errno.
fn all_succeeded(
    replies: Vec<data::Result>,
    expected: usize,
) -> Result<Vec<data::Result>, HealError> {
    if let Some(failed) = replies.iter().find(|reply| reply.errno != 0) {
        return Err(HealError::InvalidReply(format!(
            "a heal query failed on the target replica with errno {}",
            failed.errno
        )));
    }
    if replies.len() != expected {
        let got = replies.len();
        return Err(HealError::InvalidReply(format!(
            "the heal target returned {got} replies to {expected} queries"
        )));
    }
    Ok(replies)
}

/// Runs `work` with client changes to the objects and directory entries in `keys` locked out, and
/// returns its result. Wraps [`HealPort::with_keys`].
fn with_keys<T>(
    port: &dyn HealPort,
    keys: &[Key],
    work: impl FnOnce() -> Result<T, HealError>,
) -> Result<T, HealError> {
    let mut work = Some(work);
    let mut result = None;
    port.with_keys(keys, &mut || result = work.take().map(|work| work()))?;
    result.unwrap_or(Err(HealError::TargetLost(TargetLost)))
}

/// Returns whether `gfid` is one of Mortar's internal symlinks that may have been deleted and
/// recreated with the same gfid but different content. Such symlinks stand for an object in another
/// replica set, record the outcome of a rename, or alias the root directory.
///
/// A heal replaces such a symlink, which drops its directory entry. So the heal must send the
/// symlink before the entry.
fn is_reusable(gfid: Gfid, file_type: u32) -> bool {
    gfid.is_pointer() && file_type == libc::S_IFLNK
}
