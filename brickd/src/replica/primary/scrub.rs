//! A scrub, on schedule or by `volume heal V full`, of copies that are in sync: a primary compares all of them, under live
//! changes, and reads from the disks what these have written.
//!
//! An object is first compared without holding anything up. Only what seems to differ is looked at
//! again under the object's key, when every change ordered before is applied on all copies: what
//! differs then, no change explains.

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

/// Bytes of the sums of the first look…
const SUM_BYTES: u64 = 1 << 20;
/// … and of those under the key: the file's changes wait while so much is read on each copy.
const FINE_SUM_BYTES: u64 = 64 * 1024;
/// Pieces of a file that are looked at again at a time: a file may differ throughout.
const PIECES_MAX: usize = 1_024;
/// Ranges of a file that are named in the log; of more only their number.
const RANGES_SAID: usize = 4;
/// Every change ordered before is applied everywhere within this, or the object is left for later.
const APPLIED_WITHIN_MS: u64 = 5_000;
/// How long an order of a repair may wait for its turn.
const PATIENCE: Duration = Duration::from_secs(10);

/// A file of which two copies hold different bytes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Differing {
    /// The file.
    pub gfid: Gfid,
    /// Where.
    pub ranges: Vec<Range<u64>>,
}

/// What was found of one object so far.
#[derive(Default)]
struct Seen {
    /// The checksums of its last scrub.
    stored: Checksums,
    /// The sums of the pieces that were equal.
    sums: BTreeMap<u64, u64>,
    /// A piece differed or was unreadable at the first look.
    was_suspect: bool,
    /// Bytes of one copy were replaced by those of another.
    repaired: bool,
    /// Bytes of which nobody can tell which copy has the right ones.
    differing_bytes: u64,
    /// People were told of it.
    told: bool,
}

/// The checksums to store for an object that was compared.
enum Compared {
    /// New ones. They are empty unless it is a file that has not changed meanwhile.
    Sound(Checksums),
    /// The old ones: its content was faulty, and is compared again by the next scrub.
    Faulty(Checksums),
}

/// What an administrator does about a finding.
#[derive(Clone, Copy)]
enum Cure {
    /// Only that file. Each replica may be the right one for some files.
    Overwrite,
    /// The whole brick.
    Refill,
}

/// What becomes of a file that only people can decide about.
pub trait KeepVersions {
    /// Keeps the other copy's version as a conflict, durably; then all copies get this one's.
    ///
    /// # Errors
    /// Why that could not be done; the file is reported as different.
    fn keep(&self, scrubber: &Scrubber<'_>, differing: &Differing) -> Result<(), ScrubError>;
}

/// One comparison of the copies of a set, by its primary.
pub struct Scrubber<'a> {
    replica: &'a Arc<Replica>,
    scrub: Arc<Scrub>,
    epoch: u64,
    copies: Arc<[Asker]>,
    rested: Cell<Instant>,
}

impl Replica {
    /// The comparison of in-sync copies that runs, or ran last.
    pub(in crate::replica) fn scrub(&self) -> Option<Arc<Scrub>> {
        crate::replica::lock(&self.scrub).clone()
    }

    /// Begins one, if this copy is the primary of a set that has all its copies in sync, and none
    /// runs. A full scrub replaces a scheduled one, and makes a running full one repeat.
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

    /// Compares everything.
    pub fn run(self, versions: &dyn KeepVersions) {
        let volume = &self.replica.setting().volume_name;
        info!(volume, "comparing the copies");
        let mut done = self.compare_all(versions);
        while done.is_ok() && self.scrub.repeat_or_end() {
            done = self.compare_all(versions);
        }
        self.scrub.end();
        let (compared, repaired) = self.scrub.counts();
        match done {
            Ok(()) => info!(volume, compared, repaired, "the copies are compared"),
            Err(ScrubError::Brick(failure)) => self.replica.disk_failed(&failure),
            Err(error) => info!(volume, compared, %error, "the comparison was cut off"),
        }
    }

    /// The primary's copy.
    pub fn replica(&self) -> &Arc<Replica> {
        self.replica
    }

    /// The other copies.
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

    /// Under the key of each: what still differs is settled, or told.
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
                continue; // Too busy to be judged; compared again next time.
            };
            // From here on each of the copies has all that was ordered: one that had gone out before
            // might outvote those that go on.
            self.check()?;
            match what {
                What::Attributes => {
                    if judge(&self.plain_sums(gfid)?) != Judgement::Equal {
                        self.tell(gfid, "its attributes differ", Cure::Refill);
                    }
                }
                What::Name(name) => {
                    if judge(&self.held(gfid, &name)?) != Judgement::Equal {
                        let name = String::from_utf8_lossy(&name).into_owned();
                        self.tell(
                            gfid,
                            &format!("what it holds as '{name}' differs"),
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

    /// Settles ranges for which no replica is known to be right. The file becomes a conflict with both
    /// versions. Where that is not possible, the ranges answer EIO and each brick keeps its bytes.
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
                "the copies of a file differ, and no change explains it"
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
                info!(%gfid, %error, "the file does not become a conflict");
                if !can_lose {
                    self.tell(gfid, "its content differs", Cure::Overwrite);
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
            info!(%gfid, bytes = seen.differing_bytes, "what of the file differed");
        }
        if seen.repaired {
            self.sync(gfid)?;
            self.check()?; // What a copy that went out lacks is marked, and is not repaired yet.
            let path = self.replica.store().path_of(gfid).unwrap_or_default();
            warn!(path, %gfid, "a replica had corrupt data, and was repaired from another");
            self.scrub.add_repaired();
        }
        Ok(())
    }

    /// Holds the key of what is looked at, with every change before it applied on all copies.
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
                "copy the right version from its brick to a third place, copy it from there over the file in the \
                 mount, and run 'mortar volume heal {volume} full'"
            ),
            Cure::Refill => format!(
                "save the listed files from the brick that is wrong, then refill it with 'mortar volume \
                 reset-brick {volume} BRICK start' and 'mortar volume reset-brick {volume} BRICK BRICK commit force'"
            ),
        };
        let others = names.join(", ");
        let why =
            format!("{what} between this copy and {others}, and no change explains it: {cure}");
        warn!(%gfid, what, "the copies differ, and no change explains it");
        self.scrub.found(Finding { gfid, why });
    }

    /// Of each copy, this one first; `None` of one that has no such object.
    fn plain_sums(&self, gfid: Gfid) -> Result<Vec<Option<u64>>, ScrubError> {
        let mine = found(self.replica.store().heal_object(gfid))?;
        let older = mine
            .clone()
            .map(|mine| with_labels(&**self.replica.store(), mine));
        let older = older.transpose()?.as_ref().map(plain_sum);
        let mine = mine.as_ref().map(plain_sum);
        self.with_others(mine, ask_plain_stat(gfid), |answer| {
            answer.objects.first()?;
            // A copy of an older release says the same in another way.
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

    /// What a name holds.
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

/// A range in pieces of this size.
fn pieces(range: Range<u64>, size: u64) -> impl Iterator<Item = Range<u64>> {
    let starts = (range.start..range.end).step_by(size as usize);
    starts.map(move |start| start..(start + size).min(range.end))
}

/// Adds a range behind the others, to the last one if that ends where it begins.
fn add_range(ranges: &mut Vec<Range<u64>>, range: Range<u64>) {
    match ranges.last_mut() {
        Some(last) if last.end == range.start => last.end = range.end,
        _ => ranges.push(range),
    }
}
