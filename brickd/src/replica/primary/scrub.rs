//! Scrub: the primary compares the on-disk contents of all in-sync replicas while clients keep
//! writing. Runs on a schedule or on `volume heal V full`.
//!
//! An object is first compared without locking. An apparent difference is rechecked under the
//! object's conflict key, once all earlier changes are applied on every replica. A difference that
//! remains cannot be due to a change in flight.

mod bad_blocks;
mod content;
mod damaged;
mod error;
mod names;
mod repair;
#[cfg(test)]
pub(crate) mod rig;
#[cfg(test)]
mod tests;
mod verify;
mod walk;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use mortar_common::placement::name_hash;
use mortar_common::{BrickId, Gfid};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::result::Ok as Answer;
use mortar_proto::data::{self, Lookup, Op};
use mortar_proto::wire::LEVEL_LOSE;
use tracing::{info, warn};

use super::asker::Asker;
use super::gate::Pass;
use crate::heal::checksums::{Checksums, Version};
use crate::heal::query::{
    NO_DATA, ask_plain_stat, ask_sum_on_disk, data_of_any, file_type, found, plain_sum,
    told_data_from, with_labels,
};
use crate::heal::scrub::{Extent, Finding, Judgement, Scrub, What, judge};
use crate::replica::core::Role;
use crate::replica::keys::{Key, Keys, Mode};
use crate::replica::{Replica, now_ms};
pub use bad_blocks::BadBlocks;
use damaged::Damage;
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
const RANGES_SAID: usize = 4;
/// Timeout for earlier changes to be applied on all replicas. After it, the object is left for a
/// later scrub.
const APPLIED_WITHIN_MS: u64 = 5_000;
/// Timeout for ordering a repair.
const PATIENCE: Duration = Duration::from_secs(10);

/// A file whose data differs between replicas.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Differing {
    /// The gfid of the file.
    pub gfid: Gfid,
    /// The byte ranges that differ.
    pub ranges: Vec<Range<u64>>,
}

/// The findings so far for the object being scrubbed.
#[derive(Default)]
struct Seen {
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
    told: bool,
}

/// The checksums to store for an object after its comparison.
enum Compared {
    /// New checksums. Empty unless the object is a file that did not change during the comparison.
    Sound(Checksums),
    /// The old checksums. The data was faulty, so the next scrub compares it again.
    Faulty(Checksums),
}

/// The remedy to recommend to the administrator for a finding.
#[derive(Clone, Copy)]
enum Cure {
    /// Overwrite only this file. The correct replica may differ from file to file.
    Overwrite,
    /// Reset and refill the whole brick.
    Refill,
}

/// Preserves both versions of a differing file, so that an administrator can choose between them.
pub trait KeepVersions {
    /// Durably saves the other replica's version of the file as a conflict, then overwrites all
    /// replicas with the primary's version.
    ///
    /// # Errors
    /// Fails if the version cannot be saved. The file is then reported as differing.
    fn keep(&self, scrubber: &Scrubber<'_>, differing: &Differing) -> Result<(), ScrubError>;
}

/// One scrub run, in which the primary compares the replicas of its set.
pub struct Scrubber<'a> {
    replica: &'a Arc<Replica>,
    scrub: Arc<Scrub>,
    epoch: u64,
    copies: Arc<[Asker]>,
    rested: Cell<Instant>,
}

impl Replica {
    /// Returns the state of the running or most recent scrub, if any.
    pub(in crate::replica) fn scrub(&self) -> Option<Arc<Scrub>> {
        crate::replica::lock(&self.scrub).clone()
    }

    /// Prepares a scrub, which the caller runs. Returns `None` unless this replica is the primary
    /// of a set of several replicas that are all in sync.
    ///
    /// If a scrub is already running, a scheduled request is dropped (`None`). A full request
    /// replaces a scheduled scrub, and makes a running full scrub repeat (`None`).
    pub fn begin_scrub(self: &Arc<Self>, extent: Extent) -> Option<Scrubber<'_>> {
        let (role, epoch) = self.role();
        let bricks = self.ports.bricks();
        let whole = bricks.len() > 1 && epoch.in_sync.len() == bricks.len();
        if role != Role::Primary || !whole {
            return None;
        }
        let mut last = crate::replica::lock(&self.scrub);
        if let Some(running) = last.as_ref().filter(|last| !last.has_ended()) {
            match (running.extent(), extent) {
                (_, Extent::Due(_)) => return None,
                (Extent::All, Extent::All) if running.request_repeat() => return None,
                (_, Extent::All) => running.end(),
            }
        }
        let others = self.others();
        let scrub = Arc::new(Scrub::with(others.clone(), extent));
        *last = Some(Arc::clone(&scrub));
        Some(Scrubber::new(self, scrub, epoch.id, others))
    }
}

impl<'a> Scrubber<'a> {
    fn new(replica: &'a Arc<Replica>, scrub: Arc<Scrub>, epoch: u64, others: Vec<BrickId>) -> Self {
        let copies = others.into_iter().map(|brick| Asker::new(replica, brick));
        Scrubber {
            replica,
            scrub,
            epoch,
            copies: copies.collect(),
            rested: Cell::new(Instant::now()),
        }
    }

    /// Runs the scrub to completion, repeats it if requested meanwhile, and logs the outcome.
    /// `versions` handles differing files for which no replica is known to be correct.
    pub fn run(self, versions: &dyn KeepVersions) {
        let volume = &self.replica.setting().volume_name;
        info!(volume, "scrub started");
        let mut done = self.compare_all(versions);
        while done.is_ok() && self.scrub.repeat_or_end() {
            done = self.compare_all(versions);
        }
        self.scrub.end();
        let (compared, repaired) = self.scrub.counts();
        match done {
            Ok(()) => info!(volume, compared, repaired, "scrub finished"),
            Err(ScrubError::Brick(failure)) => self.replica.disk_failed(&failure),
            Err(error) => info!(volume, compared, %error, "scrub aborted"),
        }
    }

    /// Returns the primary replica, which runs this scrub.
    pub fn replica(&self) -> &Arc<Replica> {
        self.replica
    }

    /// Returns the bricks that the primary is compared with.
    pub fn others(&self) -> Vec<BrickId> {
        self.copies.iter().map(Asker::copy).collect()
    }

    fn check(&self) -> Result<(), ScrubError> {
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
        let Some(object) = found(self.replica.store().object(gfid))? else {
            return Ok(Compared::Sound(Checksums::default()));
        };
        let mut seen = Seen {
            stored,
            ..Seen::default()
        };
        if judge(&self.plain_sums(gfid)?) != Judgement::Equal {
            self.look_again(gfid, vec![What::Attributes], &mut seen, versions)?;
        }
        match file_type(&object) {
            libc::S_IFREG => self.compare_content(gfid, object.size, &mut seen, versions)?,
            libc::S_IFDIR => {
                let names = self.differing_names(gfid)?.map(What::Name).collect();
                self.look_again(gfid, names, &mut seen, versions)?;
            }
            _ => {}
        }
        self.conclude(gfid, &seen)?;
        self.judge_content(gfid, Version::of(&object), seen)
    }

    /// Rechecks each `suspected` difference of object `gfid` under its conflict key. Repairs data
    /// by majority, and reports or preserves the differences that remain.
    fn look_again(
        &self,
        gfid: Gfid,
        suspected: Vec<What>,
        seen: &mut Seen,
        versions: &dyn KeepVersions,
    ) -> Result<(), ScrubError> {
        let mut ranges = Vec::new();
        for what in suspected {
            let Some(pass) = self.enter(gfid, &what)? else {
                continue; // Earlier changes are still in flight. The next scrub rechecks it.
            };
            // If the epoch is unchanged, every replica now has all ordered changes. An evicted
            // replica could otherwise outvote the current ones with stale data.
            self.check()?;
            match what {
                What::Attributes => {
                    if judge(&self.plain_sums(gfid)?) != Judgement::Equal {
                        self.tell(gfid, "attributes differ", Cure::Refill);
                    }
                }
                What::Name(name) => {
                    if judge(&self.held(gfid, &name)?) != Judgement::Equal {
                        let name = String::from_utf8_lossy(&name).into_owned();
                        self.tell(
                            gfid,
                            &format!("directory entry '{name}' differs"),
                            Cure::Refill,
                        );
                    }
                }
                What::Bytes(range) => match judge(&self.sums(gfid, &range)?) {
                    Judgement::Equal => {}
                    Judgement::Right(copy) => {
                        let bytes = self.read(copy, gfid, &range)?;
                        self.repair(gfid, &range, bytes)?;
                        seen.repaired = true;
                    }
                    Judgement::Nobody => add_range(&mut ranges, range),
                },
            }
            drop(pass);
        }
        if ranges.is_empty() {
            return Ok(());
        }
        self.settle(Differing { gfid, ranges }, seen, versions)
    }

    /// Handles differing ranges for which no replica is known to be correct. The file becomes a
    /// conflict that keeps both versions. If that is not possible, reads of the ranges return EIO
    /// and each brick keeps its data.
    fn settle(
        &self,
        differing: Differing,
        seen: &mut Seen,
        versions: &dyn KeepVersions,
    ) -> Result<(), ScrubError> {
        let (gfid, ranges) = (differing.gfid, &differing.ranges);
        if seen.differing_bytes == 0 {
            warn!(
                path = self.replica.store().path_of(gfid).unwrap_or_default(),
                %gfid,
                ranges = ranges.len(),
                first = ?&ranges[..ranges.len().min(RANGES_SAID)],
                "data mismatch between the replicas of a file; no replica is known to be correct"
            );
        }
        seen.differing_bytes += ranges.iter().map(|it| it.end - it.start).sum::<u64>();
        let kept = match (seen.told, self.copies.len()) {
            (false, 1) => versions.keep(self, &differing),
            _ => Err(ScrubError::NoVersions),
        };
        if let Err(error) = kept {
            let can_lose = self.replica.ports.level_of_others() >= LEVEL_LOSE;
            if !std::mem::replace(&mut seen.told, true) {
                info!(%gfid, %error, "cannot keep both versions of a mismatched file as a conflict");
                if !can_lose {
                    self.tell(gfid, "content differs", Cure::Overwrite);
                }
            }
            if can_lose {
                self.lose(&differing)?;
            }
            self.replica.list_damage(gfid, Damage::Unreadable)?;
        }
        self.check()
    }

    fn conclude(&self, gfid: Gfid, seen: &Seen) -> Result<(), ScrubError> {
        if seen.differing_bytes > 0 {
            info!(%gfid, bytes = seen.differing_bytes, "total size of the mismatched ranges of a file");
        }
        if seen.repaired {
            self.sync(gfid)?;
            self.check()?; // An evicted replica is not repaired yet: the repair is only in its heal log.
            let path = self.replica.store().path_of(gfid).unwrap_or_default();
            warn!(path, %gfid, "corrupt data on one replica was repaired from another replica");
            self.scrub.add_repaired();
        }
        Ok(())
    }

    /// Acquires the conflict key for the `what` part of object `gfid`, and waits until all earlier
    /// changes are applied on every in-sync replica. Returns `None` if that wait times out.
    fn enter(&self, gfid: Gfid, what: &What) -> Result<Option<Pass<'_>>, ScrubError> {
        let mut keys = Keys::none();
        match what {
            What::Attributes | What::Bytes(_) => keys.add(Key::Object(gfid), Mode::Remove),
            What::Name(name) => keys.add(Key::Name(gfid, name_hash(gfid, name)), Mode::Change),
        }
        let pass = self.replica.gate.enter(keys);
        let number = self.replica.lock_core().last_number();
        let give_up_ms = now_ms() + APPLIED_WITHIN_MS;
        while self.replica.lock_core().complete() < number {
            self.check()?;
            if now_ms() >= give_up_ms {
                return Ok(None);
            }
            self.replica.wait_for_move(Duration::from_millis(5));
        }
        Ok(Some(pass))
    }

    fn tell(&self, gfid: Gfid, what: &str, cure: Cure) {
        let names: Vec<String> = self
            .others()
            .into_iter()
            .map(|copy| self.replica.ports.name_of(copy))
            .collect();
        let volume = &self.replica.setting().volume_name;
        let cure = match cure {
            Cure::Overwrite => format!(
                "copy the correct version from its brick to a temporary location, copy it from \
                 there over the file in the mount, and run 'mortar volume heal {volume} full'"
            ),
            Cure::Refill => format!(
                "save the listed files from the faulty brick, then rebuild it with 'mortar \
                 volume reset-brick {volume} BRICK start' and 'mortar volume reset-brick {volume} \
                 BRICK BRICK commit force'"
            ),
        };
        let others = names.join(", ");
        let why =
            format!("{what} between this brick and {others}, although both are in sync: {cure}");
        warn!(%gfid, what, "scrub: an object's copies differ although their replicas are in sync");
        self.scrub.found(Finding { gfid, why });
    }

    /// Returns a checksum of the attributes of object `gfid` from each replica, the primary first.
    /// An element is `None` if that replica lacks the object.
    fn plain_sums(&self, gfid: Gfid) -> Result<Vec<Option<u64>>, ScrubError> {
        let mine = found(self.replica.store().heal_object(gfid))?;
        let older = mine
            .clone()
            .map(|mine| with_labels(&**self.replica.store(), mine));
        let older = older.transpose()?.as_ref().map(plain_sum);
        let mine = mine.as_ref().map(plain_sum);
        self.with_others(mine, ask_plain_stat(gfid), |answer| {
            answer.objects.first()?;
            // An older release computes a different checksum for the same attributes.
            sum_of(answer).map(|sum| mine.filter(|_| Some(sum) == older).unwrap_or(sum))
        })
    }

    fn sums(&self, gfid: Gfid, range: &Range<u64>) -> Result<Vec<Option<u64>>, ScrubError> {
        let (store, len) = (self.replica.store(), range.end - range.start);
        store.forget_cached(gfid, range.start, len);
        let mine = found(store.sum(gfid, range.start, len))?;
        self.with_others(mine, ask_sum_on_disk(gfid, range.start, len), sum_of)
    }

    fn data_of_any(&self, gfid: Gfid, range: Range<u64>) -> Result<Option<u64>, ScrubError> {
        data_of_any(&**self.replica.store(), gfid, range, SUM_BYTES, |ask| {
            self.with_others(Some(NO_DATA), ask, told_data_from)
        })
    }

    /// Looks up `name` in directory `parent` on each replica, the primary first. An element is
    /// `None` if that replica has no such entry.
    fn held(&self, parent: Gfid, name: &[u8]) -> Result<Vec<Option<Gfid>>, ScrubError> {
        let mine = found(self.replica.store().lookup(parent, name))?;
        let lookup = Lookup {
            parent: Some(parent),
            name: Bytes::copy_from_slice(name),
        };
        let ask = Op {
            op: Some(OpKind::Lookup(lookup)),
        };
        self.with_others(mine.and_then(|mine| mine.gfid), ask, |answer| {
            answer.objects.first().and_then(|object| object.gfid)
        })
    }

    fn with_others<T>(
        &self,
        mine: Option<T>,
        ask: Op,
        told: impl Fn(&data::Result) -> Option<T>,
    ) -> Result<Vec<Option<T>>, ScrubError> {
        let mut all = vec![mine];
        for copy in self.copies.iter() {
            let (answers, _) = copy.ask(vec![ask.clone()])?;
            let answer = answers.first().ok_or(ScrubError::Changed)?;
            let absent = [libc::ENOENT, libc::ESTALE, libc::ENOTDIR];
            if answer.errno != 0 && !absent.contains(&answer.errno) {
                return Err(ScrubError::of_errno(answer.errno));
            }
            all.push(if answer.errno == 0 {
                told(answer)
            } else {
                None
            });
        }
        Ok(all)
    }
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
