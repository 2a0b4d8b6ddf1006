//! The work of the pool that an episode strikes, and the check of its result.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use super::excuses::Excuses;
use super::large_files::LargeFiles;
use super::snapshots::Snapshot;
use super::strikes::has_logs;
use super::tree::{Focus, ROOT};
use super::{Episodes, SHORT_BURST, name_race, outage, range_locks, stalled_write, takeover};
use crate::os::Host;
use crate::os::disk::{DISK_BYTES, Disk, Refusal, is_simulated};
use crate::os::scheduler::sleep;
use crate::pauses;
use crate::plan::{CLIENTS, Part};
use crate::pool::{eventually, eventually_every};
use crate::random::Random;
use crate::world::{FILLER, TOP, World};

const SNAPSHOTS_MAX: usize = 3;
const SETS_MAX: usize = 5;
/// A change of the layout begins this late, so that it meets mounts at work.
const WARM_UP: Duration = Duration::from_millis(300);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Kind {
    /// Only the calls, with their recalls of leases, buffers and logs.
    Calls,
    NameRace,
    RangeLocks,
    /// A logging mount has just created the directory of a new quota.
    NewQuota,
    /// Large files under snapshots meet a volume that a user has filled.
    LargeFiles,
    /// The calls meet a volume that a user has filled.
    FullVolume,
    /// The calls meet disks that refuse some of them.
    Refusals,
    /// Another mount takes the lock of one that is cut off.
    Takeover,
    /// A mount without any lock is cut off until its programs are replaced.
    Outage,
    /// Another mount takes the lock of a writer whose primary is frozen.
    StalledWrite,
    Heal,
    Migration,
    /// A replica set is added.
    Expansion,
    Snapshot,
    SnapshotDeletion,
    Restore,
    /// A round of geo-replication.
    Round,
    /// The primary is demoted, which is then taken back.
    Demotion,
}

pub enum Activity {
    Calls,
    NameRace(Random),
    RangeLocks(Random),
    NewQuota,
    LargeFiles(LargeFiles),
    FullVolume,
    /// The disks of these hosts refuse.
    Refusals(Vec<Host>),
    Takeover(Random),
    Outage(Random),
    StalledWrite(Random),
    /// This host returns, and has missed some calls.
    Heal(Host),
    /// The replica set with these bricks is drained.
    Migration(String),
    /// A replica set with these bricks is added.
    Expansion(String),
    Snapshot(String),
    SnapshotDeletion(String),
    Restore(Snapshot),
    Round,
    Demotion,
}

/// How an activity has ended.
pub enum Outcome {
    Ended,
    /// The snapshot has at least the first of these numbers of changes, and at most the second.
    SnapshotTaken(usize, usize),
}

impl Kind {
    pub fn is_a_fault(self) -> bool {
        matches!(
            self,
            Kind::FullVolume
                | Kind::LargeFiles
                | Kind::Refusals
                | Kind::Takeover
                | Kind::Outage
                | Kind::StalledWrite
        )
    }
}

impl Activity {
    /// Lets a replica that has left its set be healed.
    pub fn end_refusals(&self) {
        if let Activity::Refusals(hosts) = self {
            hosts.iter().for_each(|it| Disk(*it).refuse(None));
        }
    }

    /// Returns whether the mounts can use the tree meanwhile.
    pub fn allows_calls(&self) -> bool {
        !matches!(
            self,
            Activity::NameRace(_)
                | Activity::RangeLocks(_)
                | Activity::LargeFiles(_)
                | Activity::Takeover(_)
                | Activity::Outage(_)
                | Activity::StalledWrite(_)
                | Activity::Restore(_)
                | Activity::Round
                | Activity::Demotion
        )
    }

    /// Runs under a fault, so that any command may fail. `changes` counts those that have returned.
    pub fn run(&self, world: &World, excuses: &Excuses, changes: &AtomicUsize) -> Outcome {
        let pool = &world.pool;
        match self {
            Activity::Calls | Activity::NewQuota | Activity::FullVolume | Activity::Refusals(_) => {
            }
            Activity::RangeLocks(random) => range_locks::run(world, excuses, random.clone()),
            Activity::LargeFiles(files) => files.run(world, excuses),
            Activity::Demotion => drop(pool.volume("geo-replication v demote")),
            Activity::Takeover(random) => takeover::run(world, excuses, random.clone()),
            Activity::Outage(random) => outage::run(world, excuses, random.clone()),
            Activity::StalledWrite(random) => stalled_write::run(world, random.clone()),
            Activity::NameRace(random) => name_race::run(world, excuses, random.clone()),
            Activity::Heal(_) => pool.wait_healed(),
            Activity::Migration(bricks) => {
                sleep(WARM_UP);
                eventually_every(POLL_INTERVAL, "a replica set is drained", || {
                    match pool.volume(&format!("remove-brick v {bricks} status")) {
                        Ok(status) if status.contains("run 'commit'") => Ok(()),
                        Ok(status) => Err(Ok(status)),
                        Err(_) => Err(pool.volume(&format!("remove-brick v {bricks} start"))),
                    }
                });
            }
            Activity::Expansion(bricks) => {
                sleep(WARM_UP);
                drop(pool.volume(&format!("add-brick v {bricks} force")));
            }
            Activity::Snapshot(name) => {
                let before = changes.load(Ordering::Relaxed);
                let taken = pool.mortar(&format!("snapshot create {name} v no-timestamp"));
                if taken.is_ok() && excuses.losses().is_empty() {
                    // One more change may be in flight, and a create is followed by a write.
                    return Outcome::SnapshotTaken(before, changes.load(Ordering::Relaxed) + 2);
                }
            }
            Activity::SnapshotDeletion(name) => {
                drop(pool.mortar(&format!("snapshot delete {name}")));
                // The history is merged in the background.
                sleep(POLL_INTERVAL);
            }
            Activity::Restore(Snapshot { name, .. }) => {
                drop(pool.mortar(&format!("snapshot restore {name} --directory {ROOT}")));
            }
            Activity::Round => pool.checkpoint(),
        }
        Outcome::Ended
    }
}

/// Checks that `rm` makes room on the full volume.
fn make_room(world: &World) {
    let [app, ..] = world.apps();
    app.remove(FILLER).unwrap();
    eventually("the removal has made room", || {
        let file = app.open(FILLER, libc::O_CREAT | libc::O_WRONLY)?;
        file.fallocate(0, 0, DISK_BYTES / 2)
    });
    app.remove(FILLER).unwrap();
    eventually("the removal is synced", || app.fsync_dir(TOP));
    eventually("the disks have room", || {
        let free = Vec::from_iter(world.pool.joined().iter().map(|it| Disk(*it).free_bytes()));
        let has_room = free.iter().all(|it| *it > DISK_BYTES / 2);
        has_room.then_some(()).ok_or(free)
    });
}

impl Episodes<'_> {
    /// Returns the kinds of activity that the pool is ready for.
    pub(super) fn possible_kinds(&self) -> Vec<Kind> {
        let (plan, snapshots) = (&self.world.plan, self.snapshots.len());
        // With several sets, the files that fill one would migrate.
        let may_fill = plan.sets == 1 && !has_logs(self.world);
        let has_secondary = self.world.secondary.is_some();
        let kinds = [
            (Kind::Calls, true),
            (Kind::NameRace, true),
            (Kind::RangeLocks, true),
            (
                Kind::NewQuota,
                self.world.has_write_behind() && plan.has(&Part::Quota),
            ),
            (Kind::FullVolume, may_fill),
            (Kind::LargeFiles, may_fill && !has_secondary),
            (Kind::Refusals, is_simulated() && !has_logs(self.world)),
            (Kind::Takeover, !has_logs(self.world)),
            (Kind::Outage, true),
            // Two peers would both continue.
            (Kind::StalledWrite, plan.peers != 2 && !has_logs(self.world)),
            (Kind::Heal, plan.replicas > 1),
            (Kind::Migration, plan.sets > 1),
            (Kind::Expansion, (2..SETS_MAX).contains(&self.sets)),
            (Kind::Snapshot, snapshots < SNAPSHOTS_MAX),
            (Kind::SnapshotDeletion, snapshots > 1),
            (Kind::Restore, snapshots > 0),
            (Kind::Round, has_secondary),
            (Kind::Demotion, has_secondary),
        ];
        Vec::from_iter(kinds.iter().filter(|it| it.1).map(|it| it.0))
    }

    /// Makes some durable changes, without a fault.
    pub(super) fn change_tree(&mut self) {
        let excuses = self.last_excuses.carry_over();
        self.tree.burst(SHORT_BURST, &excuses, drop);
        if !excuses.losses().is_empty() {
            self.tree.verify(&excuses);
        }
        self.tree.settle();
    }

    /// Does what must precede an activity of this kind. A migration drains the `busy` set, or else prefers that of the tree.
    pub(super) fn prepare(&mut self, kind: Kind, busy: Option<u32>, excuses: &Excuses) -> Activity {
        let (world, pool) = (self.world, &self.world.pool);
        self.tree.focus = match kind {
            Kind::Round => Focus::Data,
            _ => self.random.pick(&[
                Focus::Any,
                Focus::Any,
                Focus::NewNames,
                Focus::Attributes,
                Focus::Data,
            ]),
        };
        if matches!(
            kind,
            Kind::Restore | Kind::Round | Kind::Demotion | Kind::Takeover
        ) {
            self.change_tree();
        }
        match kind {
            Kind::Calls => Activity::Calls,
            Kind::NameRace => Activity::NameRace(self.random.fork()),
            Kind::RangeLocks => Activity::RangeLocks(self.random.fork()),
            Kind::NewQuota => Activity::NewQuota,
            Kind::Demotion => Activity::Demotion,
            Kind::LargeFiles => {
                self.tree.settle();
                self.snapshots.clear();
                crate::snapshots::delete_all(world);
                Activity::LargeFiles(LargeFiles::prepare(world, self.number, self.random.fork()))
            }
            Kind::FullVolume => {
                self.tree.settle();
                world.fill_volume();
                world.sync_disks();
                excuses.allow_lack_of_space();
                excuses.pauses.allow_each_call(pauses::OF_FULL_VOLUME);
                Activity::FullVolume
            }
            Kind::Refusals => {
                // A change of attributes that write-behind has buffered cannot be refused any more.
                let refusals = [
                    Refusal::Names,
                    Refusal::Names,
                    Refusal::Xattrs,
                    Refusal::Owners,
                ];
                let refusal = match world.has_write_behind() {
                    true => Refusal::Names,
                    false => self.random.pick(&refusals),
                };
                self.tree.focus = match refusal {
                    Refusal::Names | Refusal::Immutable => Focus::NewNames,
                    Refusal::Xattrs | Refusal::Owners => Focus::Attributes,
                };
                let mut hosts = pool.brick_hosts.to_vec();
                hosts.retain(|_| self.random.percent(60));
                hosts.iter().for_each(|it| Disk(*it).refuse(Some(refusal)));
                excuses.allow_lack_of_space();
                let refuses = |set| {
                    pool.replicas_of(set)
                        .iter()
                        .all(|it| hosts.contains(&it.host))
                };
                if (0..self.sets as u32).any(refuses) {
                    excuses.allow_refusal_by_all();
                }
                Activity::Refusals(hosts)
            }
            Kind::Takeover => Activity::Takeover(self.random.fork()),
            Kind::Outage => {
                // The host of that mount is cut off.
                self.logging_mount = None;
                Activity::Outage(self.random.fork())
            }
            Kind::StalledWrite => {
                // The writer takes the host of that mount.
                self.logging_mount = None;
                excuses.pauses.allow(&CLIENTS, pauses::UNBOUNDED);
                Activity::StalledWrite(self.random.fork())
            }
            Kind::Heal => {
                let host = self.random.pick(pool.brick_hosts);
                excuses.pauses.allow(&CLIENTS, pauses::OF_KILL);
                pool.while_killed(&[host], || self.tree.burst(SHORT_BURST, excuses, drop));
                self.faults += 1;
                Activity::Heal(host)
            }
            Kind::Migration => {
                let any = self.random.below(self.sets) as u32;
                let set = busy.unwrap_or_else(|| self.random.pick(&[any, world.set_of(TOP)]));
                Activity::Migration(pool.bricks_of(set))
            }
            Kind::Expansion => Activity::Expansion(pool.new_set(self.number, world.plan.replicas)),
            Kind::Snapshot => {
                excuses.pauses.allow(&CLIENTS, pauses::OF_SNAPSHOT);
                Activity::Snapshot(format!("s{}", self.number))
            }
            Kind::SnapshotDeletion => {
                let at = self.random.below(self.snapshots.len());
                Activity::SnapshotDeletion(self.snapshots.remove(at).name)
            }
            Kind::Restore => Activity::Restore(self.random.pick(&self.snapshots)),
            Kind::Round => Activity::Round,
        }
    }

    /// Checks the result of `activity` once the pool has recovered, and ends what is left of it.
    pub(super) fn conclude(&mut self, activity: Activity, outcome: &Outcome, excuses: &Excuses) {
        let world = self.world;
        match activity {
            Activity::Calls
            | Activity::NewQuota
            | Activity::Heal(_)
            | Activity::Refusals(_)
            | Activity::StalledWrite(_) => {}
            Activity::LargeFiles(files) => {
                files.conclude(world, excuses);
                make_room(world);
            }
            Activity::NameRace(_)
            | Activity::RangeLocks(_)
            | Activity::Takeover(_)
            | Activity::Outage(_) => eventually("the names are removed", || {
                let app = world.any_app(&mut self.random);
                let clear = |it: &&str| app.empty(it).and_then(|()| app.fsync_dir(it));
                name_race::DIRECTORIES.iter().try_for_each(clear)
            }),
            Activity::FullVolume => make_room(world),
            Activity::Migration(bricks) => {
                eventually("the drain is stopped", || {
                    let stopped = world.pool.volume(&format!("remove-brick v {bricks} stop"));
                    stopped
                        .map(drop)
                        .or_else(|why| match why.contains("not being") {
                            true => Ok(()),
                            false => Err(why),
                        })
                });
            }
            Activity::Expansion(_) => {
                self.sets = world.pool.bricks().len() / world.plan.replicas;
            }
            Activity::Snapshot(name) => match *outcome {
                Outcome::SnapshotTaken(first, last) => self.keep_snapshot(name, first, last),
                Outcome::Ended => self.delete_unknown_snapshots(),
            },
            Activity::SnapshotDeletion(_) => self.delete_unknown_snapshots(),
            Activity::Restore(snapshot) => self.conclude_restore(snapshot, excuses),
            Activity::Round => self.conclude_round(),
            Activity::Demotion => self.conclude_demotion(),
        }
    }
}
