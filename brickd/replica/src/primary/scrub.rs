//! Scrub: the primary compares the on-disk contents of all in-sync replicas while clients keep
//! writing. Runs on a schedule or on `volume heal V full`.
//!
//! An object is first compared without locking. An apparent difference is rechecked under the
//! object's conflict key, once all earlier changes are applied on every replica. A difference that
//! remains cannot be due to a change in flight.

mod accept;
mod bad_blocks;
mod content;
mod cover;
mod damaged;
mod directory;
mod error;
mod read_lease;
mod repair;
#[cfg(test)]
pub(crate) mod test_fixture;
#[cfg(test)]
mod tests;
mod verify;
mod versions;
mod walk;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use brickd_namespace::keys::{Key, Keys, Mode};
use brickd_repair::heal::checksums::{Checksums, Version};
use brickd_repair::heal::query::{
    NO_DATA, disk_sum_query, file_type, if_exists, next_data_on_any_replica, parse_seek_reply,
    scrub_stat_query, scrub_sum,
};
use brickd_repair::heal::scrub::{
    Finding, Mismatch, Scrub, ScrubScope, VoteOutcome, majority_vote,
};
use bytes::Bytes;
use mortar_common::destruction::Site;
use mortar_common::placement::name_hash;
use mortar_common::{BrickId, Gfid};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::result::Ok as Answer;
use mortar_proto::data::{self, Lookup, Op};
use mortar_sys::{Mutex, now_ms};
use tracing::{info, warn};
use xxhash_rust::xxh3::xxh3_64;

use super::conflict_scheduler::KeyGuard;
use super::replica_client::ReplicaClient;
use crate::Replica;
use crate::core::Role;
use bad_blocks::BadBlocks;
use damaged::Damage;

pub use self::versions::save_backup_version;

pub(super) use damaged::DamageList;
pub use damaged::DamagedFiles;
pub use error::ScrubError;
pub use verify::Verifier;

/// Checksum granularity of the unlocked first pass.
const SUM_BYTES: u64 = 1 << 20;
/// Checksum granularity of the recheck, which blocks changes to the file while each replica reads
/// this much.
const FINE_SUM_BYTES: u64 = 64 * 1024;
/// Maximum number of suspect pieces rechecked in one batch. A file may differ throughout.
const PIECES_MAX: usize = 1_024;
/// Maximum number of differing ranges listed in a log line. The rest are only counted.
const RANGES_LOGGED_MAX: usize = 4;
/// Timeout for earlier changes to be applied on all replicas. After it, the object is left for a
/// later scrub.
const DRAIN_TIMEOUT_MS: u64 = 5_000;
/// Timeout for ordering a repair.
const ORDER_TIMEOUT: Duration = Duration::from_secs(10);

/// A file whose data differs between replicas.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DataMismatch {
    /// The gfid of the file.
    pub gfid: Gfid,
    /// The byte ranges that differ.
    pub ranges: Vec<Range<u64>>,
}

/// The findings so far for the object being scrubbed.
#[derive(Default)]
struct ObjectFindings {
    /// The checksums stored by the previous scrub.
    stored: Checksums,
    /// Checksums of the pieces that were equal on all replicas, by piece index.
    sums: BTreeMap<u64, u64>,
    /// A piece differed or was unreadable in the first pass.
    was_suspect: bool,
    /// Data on one replica was repaired from another.
    repaired: bool,
    /// Number of differing bytes for which no replica is known to be correct.
    differing_bytes: u64,
    /// The difference has been reported to the administrator.
    reported: bool,
}

/// The checksums to store for an object after its comparison.
enum Compared {
    /// New checksums. Empty unless the object is a file that did not change during the comparison.
    Sound(Checksums),
    /// The old checksums. The data was faulty, so the next scrub compares it again.
    Faulty(Checksums),
}

/// Preserves both versions of a differing file, so that an administrator can choose between them.
pub trait KeepVersions {
    /// Resolves a data mismatch between two replicas of a file when neither is known to be correct.
    /// Durably saves the non-primary replica's version as a conflict copy for the administrator,
    /// then overwrites all replicas with the primary's version.
    ///
    /// # Errors
    /// Fails if the conflict copy cannot be saved. The scrub then lists the file as damaged.
    fn keep(&self, scrubber: &Scrubber<'_>, mismatch: &DataMismatch) -> Result<(), ScrubError>;
}

/// One scrub run, in which the primary compares the replicas of its set.
pub struct Scrubber<'a> {
    replica: &'a Replica,
    scrub: Arc<Scrub>,
    epoch: u64,
    clients: Arc<[ReplicaClient]>,
    paused_at: Cell<Instant>,
    /// Whether it has passed over a suspected difference, because changes were in flight.
    has_skipped: Cell<bool>,
}

/// A replica's state for scrubs and repairs. It outlives the tenure.
#[derive(Default)]
pub(crate) struct ScrubState {
    /// The running or most recent scrub, with its findings. Never locked together with another
    /// lock.
    latest: Mutex<Option<Arc<Scrub>>>,
    /// The id of the epoch in which a scrub of all objects has last finished.
    scrubbed_epoch: AtomicU64,
    bad_blocks: BadBlocks,
}

/// The part of a replica that starts scrubs, and repairs bad blocks.
#[derive(Clone, Copy)]
pub struct Scrubs<'a> {
    replica: &'a Replica,
    state: &'a ScrubState,
}

impl Replica {
    /// Returns the part of this replica that starts scrubs, and repairs bad blocks.
    pub fn scrubs(&self) -> Scrubs<'_> {
        Scrubs {
            replica: self,
            state: &self.scrub_state,
        }
    }
}

impl<'a> Scrubs<'a> {
    /// Returns the state of the running or most recent scrub, if any.
    pub(crate) fn latest(self) -> Option<Arc<Scrub>> {
        self.state.latest.lock().clone()
    }

    /// Returns the id of the epoch in which a scrub of all objects has last finished, or 0.
    pub(crate) fn scrubbed_epoch(self) -> u64 {
        self.state.scrubbed_epoch.load(Ordering::Acquire)
    }

    /// Sets up a scrub (a comparison of the replicas) for the caller to run. Returns `None` unless
    /// this replica is the primary of a set whose replicas are all in sync. A single replica needs
    /// checksums.
    ///
    /// Only one scrub runs at a time. If a scrub is already running:
    /// - a new scheduled scrub (`ScrubScope::Due`) is skipped, and `None` is returned;
    /// - a new full scrub (`ScrubScope::All`) cancels and replaces a scheduled scrub;
    /// - a new full scrub makes a running full scrub repeat, and `None` is returned.
    pub fn begin(self, extent: ScrubScope) -> Option<Scrubber<'a>> {
        let (role, epoch) = self.replica.role();
        let bricks = self.replica.ports.bricks();
        let has_checksums = self
            .replica
            .store
            .digests()
            .is_some_and(|it| it.is_allowed());
        let whole = (bricks.len() > 1 || has_checksums) && epoch.in_sync.len() == bricks.len();
        if role != Role::Primary || !whole {
            return None;
        }
        let mut last = self.state.latest.lock();
        if let Some(running) = last.as_ref().filter(|last| !last.has_ended()) {
            match (running.scope(), extent) {
                (_, ScrubScope::Due(_)) => return None,
                (ScrubScope::All, ScrubScope::All) if running.request_repeat() => return None,
                (_, ScrubScope::All) => running.end(),
            }
        }
        let others = self.replica.partner_bricks();
        let scrub = Arc::new(Scrub::new(others.clone(), extent));
        *last = Some(Arc::clone(&scrub));
        Some(Scrubber::new(self.replica, scrub, epoch.id, others))
    }

    /// Drops the findings of the most recent scrub, unless it is still running.
    pub(super) fn forget_ended(self) {
        self.state.latest.lock().take_if(|it| it.has_ended());
    }
}

impl<'a> Scrubber<'a> {
    fn new(replica: &'a Replica, scrub: Arc<Scrub>, epoch: u64, others: Vec<BrickId>) -> Self {
        Scrubber {
            replica,
            scrub,
            epoch,
            clients: ReplicaClient::in_sync(replica, &others),
            paused_at: Cell::new(mortar_sys::now()),
            has_skipped: Cell::new(false),
        }
    }

    /// Runs the scrub, repeats it if requested meanwhile, and logs the outcome. If a file differs
    /// and no replica is known to be correct, `versions` saves both versions. Aborts if the epoch
    /// changes or a replica does not reply; a local disk error also takes the brick offline.
    pub fn run(self, versions: &dyn KeepVersions) {
        let volume = &self.replica.setting().volume_name;
        info!(volume, "scrub started");
        let mut done = self.compare_all(versions);
        while done.is_ok() && self.scrub.repeat_or_end() {
            done = self.compare_all(versions);
        }
        self.scrub.end();
        if done.is_ok() && self.scrub.scope() == ScrubScope::All && !self.has_skipped.get() {
            let scrubbed_epoch = &self.replica.scrub_state.scrubbed_epoch;
            scrubbed_epoch.store(self.epoch, Ordering::Release);
        }
        let (compared, repaired) = self.scrub.counts();
        match done {
            Ok(()) => info!(volume, compared, repaired, "scrub finished"),
            Err(ScrubError::Brick(failure)) => self.replica.disk_failed(&failure),
            Err(error) => info!(volume, compared, %error, "scrub aborted"),
        }
    }

    /// Returns the primary replica, which runs this scrub.
    pub fn replica(&self) -> &Replica {
        self.replica
    }

    /// Returns the bricks that the primary is compared with.
    pub fn others(&self) -> Vec<BrickId> {
        self.clients.iter().map(ReplicaClient::brick).collect()
    }

    fn check_running(&self) -> Result<(), ScrubError> {
        let (role, epoch) = self.replica.role();
        let same = role == Role::Primary && epoch.id == self.epoch && !self.replica.is_stopped();
        if same && !self.scrub.has_ended() {
            Ok(())
        } else {
            Err(ScrubError::Changed)
        }
    }

    fn compare(
        &self,
        gfid: Gfid,
        stored: Checksums,
        versions: &dyn KeepVersions,
    ) -> Result<Compared, ScrubError> {
        let Some(object) = if_exists(self.replica.store().object(gfid))? else {
            return Ok(Compared::Sound(Checksums::default()));
        };
        let mut findings = ObjectFindings {
            stored,
            ..ObjectFindings::default()
        };
        if majority_vote(&self.attribute_sums(gfid)?) != VoteOutcome::Equal {
            self.recheck(gfid, vec![Mismatch::Attributes], &mut findings, versions)?;
        }
        match file_type(&object) {
            libc::S_IFREG => {
                let compared = self.compare_content(gfid, object.size, &mut findings, versions);
                if findings.repaired {
                    // Even if the scrub is aborted, the next one needs the new version's checksums.
                    self.store_as_due(gfid, &mut findings.stored);
                }
                compared?;
                let is_verified = !findings.was_suspect
                    && self.replica.integrity().covers(gfid, &(0..object.size))
                    && !self.replica.store().has_lost_range(gfid, 0..u64::MAX);
                // The brick repairs a block without a change of the file.
                if is_verified {
                    self.replica.damaged_files().forget(gfid);
                }
            }
            libc::S_IFDIR => {
                let names = self
                    .differing_names(gfid)
                    .map(|it| it.map(Mismatch::Name).collect());
                match names.and_then(|names| self.recheck(gfid, names, &mut findings, versions)) {
                    // The replica that does not verify it has listed it as damaged.
                    Err(ScrubError::Unreadable) => return Ok(Compared::Faulty(findings.stored)),
                    rechecked => rechecked?,
                }
            }
            _ => {}
        }
        self.finish_object(gfid, &findings)?;
        self.checksums_to_store(gfid, Version::of(&object), findings)
    }

    /// Confirms and handles the `suspected` differences between the replicas of object `gfid`,
    /// comparing again while changes to it are blocked. File data is repaired by majority vote, or
    /// treated as a conflict if there is no majority. Differing attributes and directory entries
    /// are only reported. A difference is skipped if in-flight changes do not finish in time.
    fn recheck(
        &self,
        gfid: Gfid,
        suspected: Vec<Mismatch>,
        findings: &mut ObjectFindings,
        versions: &dyn KeepVersions,
    ) -> Result<(), ScrubError> {
        let mut ranges = Vec::new();
        for what in suspected {
            let Some(guard) = self.lock_and_drain(gfid, &what)? else {
                continue; // Earlier changes are still in flight. The next scrub rechecks it.
            };
            // If the epoch is unchanged, every replica now has all ordered changes. An evicted
            // replica could otherwise outvote the current ones with stale data.
            self.check_running()?;
            match what {
                Mismatch::Attributes => {
                    if majority_vote(&self.attribute_sums(gfid)?) != VoteOutcome::Equal {
                        self.report_finding(gfid, "attributes differ");
                    }
                }
                Mismatch::Name(name) => {
                    if majority_vote(&self.lookup_on_all(gfid, &name)?) != VoteOutcome::Equal {
                        let name = String::from_utf8_lossy(&name).into_owned();
                        self.report_finding(gfid, &format!("directory entry '{name}' differs"));
                    }
                }
                Mismatch::Bytes(range) => {
                    let sums = self.data_sums(gfid, &range)?;
                    match self.vote_on_data(&sums) {
                        VoteOutcome::Equal => {}
                        VoteOutcome::Majority(copy) => {
                            let bytes = self.read(copy, gfid, &range)?;
                            // A failing disk may return other data than it did for the vote.
                            if sums[copy] != Some(xxh3_64(&bytes)) {
                                return Err(ScrubError::Changed);
                            }
                            Site::DifferingRange.record(gfid);
                            self.repair(gfid, &range, bytes)?;
                            findings.repaired = true;
                        }
                        VoteOutcome::NoMajority => add_range(&mut ranges, range),
                    }
                }
            }
            drop(guard);
        }
        let ranges = self.without_truncated(gfid, ranges)?;
        if ranges.is_empty() {
            return Ok(());
        }
        self.handle_mismatch(DataMismatch { gfid, ranges }, findings, versions)
    }

    /// Takes a majority vote on the checksums `sums` of a range. The successor of an outgoing brick may only
    /// repeat its source, so the majority must hold without the successors.
    fn vote_on_data(&self, sums: &[Option<u64>]) -> VoteOutcome {
        let copies = match mortar_sys::is_planted("count-votes-of-copies") {
            true => 0,
            false => self.replica.ports.outgoing_count(),
        };
        match majority_vote(sums) {
            VoteOutcome::Majority(at) => {
                let votes = sums.iter().filter(|it| **it == sums[at]).count();
                match 2 * votes > sums.len() + copies {
                    true => VoteOutcome::Majority(at),
                    false => VoteOutcome::NoMajority,
                }
            }
            outcome @ (VoteOutcome::Equal | VoteOutcome::NoMajority) => outcome,
        }
    }

    /// Handles file ranges that differ between replicas when no replica is known to be correct.
    /// With two replicas, tries to keep both versions for the administrator. Otherwise, or if that
    /// fails, lists the file as damaged and makes reads of the ranges return EIO.
    fn handle_mismatch(
        &self,
        mismatch: DataMismatch,
        findings: &mut ObjectFindings,
        versions: &dyn KeepVersions,
    ) -> Result<(), ScrubError> {
        let gfid = mismatch.gfid;
        let ranges = &mismatch.ranges;
        if findings.differing_bytes == 0 {
            warn!(
                path = self.replica.store().path_of(gfid).unwrap_or_default(),
                %gfid,
                ranges = ranges.len(),
                first = ?&ranges[..ranges.len().min(RANGES_LOGGED_MAX)],
                "scrub: data mismatch between the replicas of a file; no replica is known to be \
                 correct"
            );
        }
        findings.differing_bytes += ranges.iter().map(|it| it.end - it.start).sum::<u64>();
        let kept = match (findings.reported, self.clients.len()) {
            (false, 1) => versions.keep(self, &mismatch),
            _ => Err(ScrubError::NoVersions),
        };
        if let Err(error) = kept {
            if !std::mem::replace(&mut findings.reported, true) {
                info!(%gfid, %error, "scrub: cannot keep both versions of a file whose replicas differ; listing \
                     the file as damaged");
            }
            self.mark_lost(&mismatch)?;
            self.replica
                .damaged_files()
                .record(gfid, Damage::Unreadable)?;
        }
        self.check_running()
    }

    fn finish_object(&self, gfid: Gfid, findings: &ObjectFindings) -> Result<(), ScrubError> {
        if findings.differing_bytes > 0 {
            info!(%gfid, bytes = findings.differing_bytes, "scrub: finished checking a file whose replicas differ; the bytes field is the \
                 total size of the differing ranges");
        }
        if findings.repaired {
            self.sync(gfid)?;
            self.check_running()?; // An evicted replica is not repaired yet: the repair is only in its heal log.
            let path = self.replica.store().path_of(gfid).unwrap_or_default();
            warn!(path, %gfid, "scrub: corrupt data in a file was repaired from an intact replica");
            self.scrub.add_repaired();
        }
        Ok(())
    }

    /// Quiesces object `gfid` so that its replicas can be compared: blocks new changes and waits
    /// until all in-sync replicas have applied earlier ones. If the mismatch `what` is a directory
    /// entry, blocks changes to that entry only. Returns the lock guard, or `None` on timeout.
    /// Fails if the scrub is aborted.
    fn lock_and_drain(
        &self,
        gfid: Gfid,
        what: &Mismatch,
    ) -> Result<Option<KeyGuard<'_>>, ScrubError> {
        let mut keys = Keys::none();
        match what {
            Mismatch::Attributes | Mismatch::Bytes(_) => keys.add(Key::Object(gfid), Mode::Remove),
            Mismatch::Name(name) => keys.add(Key::Name(gfid, name_hash(gfid, name)), Mode::Change),
        }
        let guard = self.replica.lock_keys(keys);
        let number = self.replica.lock_core().last_number();
        let deadline_ms = now_ms() + DRAIN_TIMEOUT_MS;
        while self.replica.lock_core().complete() < number {
            self.check_running()?;
            if now_ms() >= deadline_ms {
                self.has_skipped.set(true);
                return Ok(None);
            }
            self.replica.wait_for_core_change(Duration::from_millis(5));
        }
        Ok(Some(guard))
    }

    /// Reports `what`, a difference between the replicas of `gfid` that is not repaired.
    fn report_finding(&self, gfid: Gfid, what: &str) {
        let names: Vec<String> = self
            .others()
            .into_iter()
            .map(|copy| self.replica.ports.name_of(copy))
            .collect();
        let volume = &self.replica.setting().volume_name;
        let remedy = refill_remedy(volume);
        let others = names.join(", ");
        let why = format!(
            "{what} between this brick and {others}, although the bricks are marked in sync: \
                 {remedy}"
        );
        warn!(%gfid, what, "scrub: the on-disk copies differ between in-sync replicas for this file or \
             directory; not repaired automatically, see 'volume heal V info' for the remedy");
        self.scrub.add_finding(Finding { gfid, why });
    }

    /// Returns a checksum of the attributes of object `gfid` from each replica, the primary first.
    /// An element is `None` if that replica lacks the object.
    fn attribute_sums(&self, gfid: Gfid) -> Result<Vec<Option<u64>>, ScrubError> {
        let local = if_exists(self.replica.store().heal_object(gfid))?;
        let local = local.as_ref().map(scrub_sum);
        self.collect_from_replicas(local, scrub_stat_query(gfid), |answer| {
            answer.objects.first()?;
            sum_of(answer)
        })
    }

    fn data_sums(&self, gfid: Gfid, range: &Range<u64>) -> Result<Vec<Option<u64>>, ScrubError> {
        let store = self.replica.store();
        let len = range.end - range.start;
        store.drop_page_cache(gfid, range.start, len);
        let local = if_exists(store.checksum(gfid, range.start, len))?;
        self.collect_from_replicas(local, disk_sum_query(gfid, range.start, len), sum_of)
    }

    /// Returns the size of `gfid` on each replica that has it, the primary first.
    fn sizes(&self, gfid: Gfid) -> Result<Vec<Option<u64>>, ScrubError> {
        let local = if_exists(self.replica.store().object(gfid))?.map(|it| it.size);
        self.collect_from_replicas(local, scrub_stat_query(gfid), |answer| {
            answer.objects.first().map(|it| it.size)
        })
    }

    /// Returns the first offset in `range` at which any replica has data, rounded down to `step`.
    fn data_of_any(
        &self,
        gfid: Gfid,
        range: Range<u64>,
        step: u64,
    ) -> Result<Option<u64>, ScrubError> {
        next_data_on_any_replica(&**self.replica.store(), gfid, range, step, |ask| {
            self.collect_from_replicas(Some(NO_DATA), ask, parse_seek_reply)
        })
    }

    /// Looks up `name` in directory `parent` on each replica and returns the gfids found, the
    /// primary's first. An element is `None` if that replica has no such entry.
    fn lookup_on_all(&self, parent: Gfid, name: &[u8]) -> Result<Vec<Option<Gfid>>, ScrubError> {
        let local = if_exists(self.replica.store().lookup(parent, name))?;
        let lookup = Lookup {
            parent: Some(parent),
            name: Bytes::copy_from_slice(name),
        };
        let ask = Op {
            op: Some(OpKind::Lookup(lookup)),
        };
        self.collect_from_replicas(local.and_then(|local| local.gfid), ask, |answer| {
            answer.objects.first().and_then(|object| object.gfid)
        })
    }

    fn collect_from_replicas<T>(
        &self,
        local: Option<T>,
        ask: Op,
        extract: impl Fn(&data::Result) -> Option<T>,
    ) -> Result<Vec<Option<T>>, ScrubError> {
        let mut all = vec![local];
        for copy in self.clients.iter() {
            let (answers, _) = copy.query(vec![ask.clone()])?;
            let answer = answers.first().ok_or(ScrubError::Changed)?;
            let absent = [libc::ENOENT, libc::ESTALE, libc::ENOTDIR];
            if answer.errno != 0 && !absent.contains(&answer.errno) {
                return Err(ScrubError::from_errno(answer.errno));
            }
            all.push(if answer.errno == 0 {
                extract(answer)
            } else {
                None
            });
        }
        self.confirm_read_lease()?;
        Ok(all)
    }
}

/// Returns the advice to reset and refill the faulty brick of `volume`.
fn refill_remedy(volume: &str) -> String {
    format!(
        "compare the listed files on the bricks, and save any that are right only on the \
         faulty brick. Then rebuild that brick with 'mortar \
         volume reset-brick {volume} BRICK start' and 'mortar volume reset-brick {volume} \
         BRICK BRICK commit force'"
    )
}

fn sum_of(answer: &data::Result) -> Option<u64> {
    match answer.ok {
        Some(Answer::Sum(sum)) => Some(sum),
        _ => None,
    }
}

/// Splits `range` into consecutive pieces of at most `size` bytes.
fn pieces(range: Range<u64>, size: u64) -> impl Iterator<Item = Range<u64>> {
    let starts = (range.start..range.end).step_by(size as usize);
    starts.map(move |start| start..(start + size).min(range.end))
}

/// Appends `range` to `ranges`, merging it into the last element if the two are contiguous.
fn add_range(ranges: &mut Vec<Range<u64>>, range: Range<u64>) {
    match ranges.last_mut() {
        Some(last) if last.end == range.start => last.end = range.end,
        _ => ranges.push(range),
    }
}
