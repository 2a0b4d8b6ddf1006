//! A replica set that is fuller than the others gives files to one with more room.
//!
//! The largest files go first: then few names lead to another set, and nearly all work in a folder still
//! concerns one. How a single file goes is in `relocations/leaving.rs`.

mod changed;
mod given;
mod leaving;
mod queue;

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use bytes::Bytes;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid};
use mortar_proto::control;
use mortar_proto::data::{DirEntry, ReadDir, StatFs};
use mortar_proto::wire::LEVEL_OPEN_FILES;
use tracing::{debug, info};

use super::plan::is_hidden;
use super::scrub::Verifier;
use crate::brick::BrickError;
use crate::options::Pace;
use crate::replica::core::Role;
use crate::replica::{Replica, lock, now_ms};
use changed::Watched;
use queue::{End, Queue};

/// A set that is fuller than its share by less than this part of its room gives nothing away.
const TOLERANCE: f64 = 0.02;
/// Files found by one walk over the tree.
const FOUND_MAX: usize = 1 << 16;
/// Names that are looked at in one go.
const PAGE_BYTES: u32 = 64 << 10;
/// After a look that found nothing to do at present. One that took long is followed by a longer rest.
const REST_MS: u64 = 2_000;
/// … which is so many times as long as the look.
const REST_FACTOR: u64 = 20;
/// … but no longer than this.
const REST_MAX_MS: u64 = 60_000;

/// How a volume is to be evened out.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Rebalance {
    /// How fast.
    pub pace: Pace,
    /// Smaller files stay.
    pub file_bytes_min: u64,
}

/// What this copy gives away while it is primary.
#[derive(Default)]
pub struct Relocations {
    is_busy: AtomicBool,
    rests_until_ms: AtomicU64,
    /// `None`: nothing is to be evened out.
    wanted: Mutex<Option<Rebalance>>,
    progress: Mutex<control::Relocations>,
    /// The set to which files go, as the log says.
    logged: Mutex<Option<SetIndex>>,
    /// What changes in files that are being copied.
    pub(super) watched: Watched,
    /// There may be notes in [`Gfid::GIVEN`].
    has_given: AtomicBool,
}

/// What a set has to do with the room of the others.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Share {
    /// It has not too much.
    Fair,
    /// This would be better in another one.
    TooMuch { bytes: u64, to: SetIndex },
}

/// What became of the files that could go.
#[derive(Default)]
struct Outcome {
    gone: u64,
    /// Why one of those stays that may go later.
    stays_now: Option<Stays>,
    /// Why no other file was tried.
    ended: Option<Round>,
}

/// What came of a look at the set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Round {
    /// Files went, and more may.
    Moved,
    /// Nothing can go at present.
    Rests,
}

/// A file that may go. The largest is the greatest.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Found {
    bytes: u64,
    gfid: Gfid,
    parent: Gfid,
    name: Bytes,
}

/// Why a file stays.
#[derive(Debug, thiserror::Error)]
enum Stays {
    /// It is in use, or has changed meanwhile.
    #[error("{0}")]
    Now(FsError),
    /// Somebody has opened it in the moment when it was to go.
    #[error("it was opened meanwhile")]
    OpenedMeanwhile,
    /// Nothing can go to that set at present.
    #[error("the other replica set does not take files: {0}")]
    NoneGoes(FsError),
    #[error(transparent)]
    Brick(#[from] BrickError),
}

impl From<FsError> for Stays {
    fn from(error: FsError) -> Self {
        Stays::Now(error)
    }
}

impl Replica {
    /// Whether files are to leave this set if it is fuller than others, and how.
    pub fn set_rebalance(&self, wanted: Option<Rebalance>) {
        let mut known = lock(&self.relocations.wanted);
        if *known != wanted && wanted.is_some() {
            self.relocations.rests_until_ms.store(0, Ordering::Relaxed);
        }
        *known = wanted;
    }

    /// What has left this set since this copy is primary.
    pub fn relocations(&self) -> control::Relocations {
        lock(&self.relocations.progress).clone()
    }

    /// Has files leave, on a thread of its own, if there is reason to.
    pub(in crate::replica) fn look_after_relocations(self: &Arc<Self>) {
        let known = &self.relocations;
        let rests = now_ms() < known.rests_until_ms.load(Ordering::Relaxed);
        if rests || !self.may_relocate() || known.is_busy.swap(true, Ordering::AcqRel) {
            return;
        }
        self.in_background("rebalance", |replica| {
            let known = &replica.relocations;
            let began_ms = now_ms();
            let round = replica.give_files_away();
            let took_ms = now_ms().saturating_sub(began_ms);
            let rest_ms = match round {
                Round::Moved => 0,
                Round::Rests => (took_ms * REST_FACTOR).clamp(REST_MS, REST_MAX_MS),
            };
            let until_ms = now_ms() + rest_ms;
            known.rests_until_ms.store(until_ms, Ordering::Relaxed);
            known.is_busy.store(false, Ordering::Release);
        });
    }

    fn may_relocate(&self) -> bool {
        let is_wanted = lock(&self.relocations.wanted).is_some();
        is_wanted && !self.is_stopped() && self.role().0 == Role::Primary
    }

    /// Whether every copy of this set and of another one is in sync. Else a file could go from two disks to one.
    fn are_whole(&self, other: SetIndex) -> bool {
        // This copy may know more of its own set than the registry does.
        let in_sync = self.role().1.in_sync.len() >= self.ports.bricks().len();
        in_sync && self.ports.is_whole(other)
    }

    fn give_files_away(self: &Arc<Self>) -> Round {
        let (bytes, to) = match self.share() {
            None => return self.waits("waits for the other replica sets"),
            Some(Share::Fair) => {
                *lock(&self.relocations.logged) = None;
                return self.is_done("");
            }
            Some(Share::TooMuch { bytes, to }) => (bytes, to),
        };
        let mut progress = lock(&self.relocations.progress);
        (progress.is_done, progress.bytes_left) = (false, bytes);
        drop(progress);
        self.now_does("looks for files that can go");
        let found = match self.largest_files(bytes) {
            Ok(found) => found,
            Err(failure) => return self.waits(&failure.to_string()),
        };
        if !found.is_empty() && lock(&self.relocations.logged).replace(to) != Some(to) {
            let (volume, set) = (&self.setting().volume_name, self.setting().set);
            info!(
                volume,
                set,
                to = to.0,
                bytes,
                "files move to a replica set with more room"
            );
        }
        self.now_does(&format!("moves files to replica set {}", to.0));
        self.give_all_away(found, bytes, to)
    }

    fn give_all_away(self: &Arc<Self>, found: Vec<Found>, bytes: u64, to: SetIndex) -> Round {
        lock(&self.relocations.progress).skipped = 0;
        let pace = lock(&self.relocations.wanted).map_or(Pace::Lazy, |wanted| wanted.pace);
        let queue = Queue::new(found, bytes);
        let began = Instant::now();
        let outcome = Mutex::new(Outcome::default());
        std::thread::scope(|scope| {
            let give = || {
                let ends = self.give_what_comes(&queue, to, &outcome, |left| {
                    (bytes - left) as f64 / began.elapsed().as_secs_f64()
                });
                if let Err(round) = ends {
                    queue.close();
                    lock(&outcome).ended.get_or_insert(round);
                }
            };
            for number in 1..pace.files_at_once() {
                let thread = std::thread::Builder::new().name(format!("rebalance-{number}"));
                if let Err(error) = thread.spawn_scoped(scope, give) {
                    debug!(%error, "fewer files go at once");
                }
            }
            give();
        });
        let outcome = outcome.into_inner().unwrap_or_else(PoisonError::into_inner);
        match (outcome.ended, outcome.gone, outcome.stays_now) {
            (Some(round), ..) => round,
            (None, 0, None) => {
                self.is_done("no other file can go: the rest is small or has several names")
            }
            (
                None,
                0,
                Some(Stays::Now(FsError::Busy | FsError::Again) | Stays::OpenedMeanwhile),
            ) => self.waits("waits for files that are in use"),
            (None, 0, Some(stays)) => {
                self.waits(&format!("waits for files that cannot go now: {stays}"))
            }
            _ => Round::Moved,
        }
    }

    /// Gives files away, one after the other, until none is left. `rate` says how many bytes go in a second when so
    /// many are left.
    ///
    /// # Errors
    /// What the round comes to when no other file can go.
    fn give_what_comes(
        self: &Arc<Self>,
        queue: &Queue,
        to: SetIndex,
        outcome: &Mutex<Outcome>,
        rate: impl Fn(u64) -> f64,
    ) -> Result<(), Round> {
        let mut verifier = Verifier::default();
        while let Some(file) = queue.next() {
            let given = match (self.may_relocate(), self.are_whole(to)) {
                (false, _) => Err(Round::Rests),
                (true, false) => Err(self.waits("waits until all copies are in sync")),
                (true, true) => Ok(self.give_away_and_rest(&file, to, &mut verifier)),
            };
            let end = match given {
                Ok(Ok(())) => End::Gone,
                Ok(Err(_)) | Err(_) => End::Stays,
            };
            let left = queue.end(&file, end);
            let Err(stays) = given? else {
                lock(outcome).gone += 1;
                let mut progress = lock(&self.relocations.progress);
                progress.files += 1;
                progress.bytes += file.bytes;
                progress.bytes_left = left;
                progress.bytes_per_s = rate(left) as u64;
                continue;
            };
            debug!(%stays, gfid = %file.gfid, "a file stays");
            lock(&self.relocations.progress).skipped += 1;
            match stays {
                Stays::Now(_) | Stays::OpenedMeanwhile => lock(outcome).stays_now = Some(stays),
                Stays::NoneGoes(_) | Stays::Brick(_) => return Err(self.waits(&stays.to_string())),
            }
        }
        Ok(())
    }

    fn is_done(&self, what: &str) -> Round {
        let mut progress = lock(&self.relocations.progress);
        progress.is_done = true;
        (progress.bytes_left, progress.bytes_per_s) = (0, 0);
        drop(progress);
        self.now_does(what);
        Round::Rests
    }

    /// Says so in reports.
    fn now_does(&self, what: &str) {
        what.clone_into(&mut lock(&self.relocations.progress).detail);
    }

    fn waits(&self, what: &str) -> Round {
        self.now_does(what);
        Round::Rests
    }

    /// `None`: a set does not say how full it is.
    fn share(&self) -> Option<Share> {
        let layout = self.layout()?;
        let sets: BTreeSet<SetIndex> = layout.sets().collect();
        let sizes = sets.into_iter().map(|set| Some((set, self.sizes_of(set)?)));
        let sizes = sizes.collect::<Option<Vec<(SetIndex, StatFs)>>>()?;
        Some(share_of(SetIndex(self.setting().set), &sizes))
    }

    /// The largest files that have one name here and take at most so many bytes, largest first.
    fn largest_files(&self, bytes_max: u64) -> Result<Vec<Found>, BrickError> {
        let mut largest: BinaryHeap<Reverse<Found>> = BinaryHeap::new();
        let wanted = *lock(&self.relocations.wanted);
        let bytes_min = wanted.map_or(u64::MAX, |wanted| wanted.file_bytes_min);
        let goes_on = self.ports.level_of_others() >= LEVEL_OPEN_FILES;
        // What lies in the second has its name in another set.
        let mut directories = vec![Gfid::ROOT, Gfid::AWAY];
        while let Some(directory) = directories.pop() {
            let mut page = ReadDir {
                gfid: Some(directory),
                max_bytes: PAGE_BYTES,
                plus: true,
                ..ReadDir::default()
            };
            loop {
                if !self.may_relocate() {
                    return Ok(Vec::new());
                }
                let listed = match self.store.read_dir(&page) {
                    // It was removed meanwhile.
                    Err(BrickError::Refused { .. }) => break,
                    other => other?,
                };
                if let Some(last) = listed.entries.last() {
                    (page.after_hash, page.after_name) = (last.hash, last.name.clone());
                }
                for entry in listed.entries {
                    match judge(directory, entry) {
                        Judged::Directory(gfid) => directories.push(gfid),
                        Judged::File(file) if file.parent == Gfid::AWAY && !goes_on => {}
                        Judged::File(file) if (bytes_min..=bytes_max).contains(&file.bytes) => {
                            largest.push(Reverse(file));
                            if largest.len() > FOUND_MAX {
                                largest.pop();
                            }
                        }
                        Judged::File(_) | Judged::Nothing => {}
                    }
                }
                if listed.end {
                    break;
                }
            }
        }
        let sorted = largest.into_sorted_vec().into_iter();
        Ok(sorted.map(|Reverse(file)| file).collect())
    }
}

enum Judged {
    Directory(Gfid),
    File(Found),
    Nothing,
}

fn judge(parent: Gfid, entry: DirEntry) -> Judged {
    let (Some(gfid), Some(object)) = (entry.gfid, entry.object) else {
        return Judged::Nothing;
    };
    // What is hidden or in conflict stays as it is.
    if is_hidden(gfid) || gfid == Gfid::SPLIT {
        return Judged::Nothing;
    }
    let bytes = object.blocks.saturating_mul(512);
    match object.mode & libc::S_IFMT {
        libc::S_IFDIR => Judged::Directory(gfid),
        libc::S_IFREG if object.nlink == 1 => Judged::File(Found {
            bytes,
            gfid,
            parent,
            name: entry.name,
        }),
        _ => Judged::Nothing,
    }
}

/// What one of these sets has to give, by how full all are.
fn share_of(this: SetIndex, sizes: &[(SetIndex, StatFs)]) -> Share {
    let used = |disk: &StatFs| {
        let blocks = disk.blocks.saturating_sub(disk.blocks_free);
        blocks.saturating_mul(disk.block_size) as f64
    };
    let total =
        |disk: &StatFs| used(disk) + disk.blocks_available.saturating_mul(disk.block_size) as f64;
    let all_used: f64 = sizes.iter().map(|(_, disk)| used(disk)).sum();
    let all: f64 = sizes.iter().map(|(_, disk)| total(disk)).sum();
    // How much more than its share a set holds.
    let surplus = |disk: &StatFs| used(disk) - total(disk) * all_used / all.max(1.0);
    let own = sizes.iter().find(|(set, _)| *set == this);
    let own = own.map_or(0.0, |(_, disk)| {
        match surplus(disk) > total(disk) * TOLERANCE {
            true => surplus(disk),
            false => 0.0,
        }
    });
    let others = sizes.iter().filter(|(set, _)| *set != this);
    let emptiest = others.min_by(|one, other| surplus(&one.1).total_cmp(&surplus(&other.1)));
    let all_surplus: f64 = sizes.iter().map(|(_, disk)| surplus(disk).max(0.0)).sum();
    match emptiest {
        // Other sets may give to the same one.
        Some((to, disk)) if own > 0.0 && surplus(disk) < 0.0 => Share::TooMuch {
            bytes: (own * (-surplus(disk) / all_surplus).min(1.0)) as u64,
            to: *to,
        },
        _ => Share::Fair,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_too_much_goes_where_most_room_is() {
        let disk = |set, used: u64, total: u64| {
            let free = total - used;
            let disk = StatFs {
                block_size: 1,
                blocks: total,
                blocks_free: free,
                blocks_available: free,
                ..StatFs::default()
            };
            (SetIndex(set), disk)
        };
        let shares = |sizes: &[(SetIndex, StatFs)]| {
            let of = |(set, _): &(SetIndex, StatFs)| share_of(*set, sizes);
            sizes.iter().map(of).collect::<Vec<Share>>()
        };
        let gives = |bytes, to| Share::TooMuch {
            bytes,
            to: SetIndex(to),
        };
        let new = [disk(0, 600, 1000), disk(1, 600, 1000), disk(2, 0, 1000)];
        assert_eq!(shares(&new), [gives(200, 2), gives(200, 2), Share::Fair]);
        let two_new = [disk(0, 900, 1000), disk(1, 0, 1000), disk(2, 0, 1000)];
        assert_eq!(shares(&two_new)[0], gives(300, 1));
        let larger = [disk(0, 300, 1000), disk(1, 900, 3000)];
        assert_eq!(shares(&larger), [Share::Fair; 2]);
        let nearly = [disk(0, 310, 1000), disk(1, 290, 1000)];
        assert_eq!(shares(&nearly), [Share::Fair; 2]);
        assert_eq!(shares(&[disk(0, 5, 10)]), [Share::Fair]);
    }
}
