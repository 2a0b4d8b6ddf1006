//! The work of the pool that an episode strikes, and the check of its result.

mod busy_restore;
mod clone;
mod directory_race;
mod disk_images;
mod disk_trouble;
mod full_directories;
mod full_volume;
mod large_files;
mod long_truncation;
mod many_files;
pub mod name_race;
pub mod outage;
mod owner_quota;
mod range_locks;
mod refused_log;
mod removed_links;
pub mod silent_damage;
mod site_switch;
mod stalled_log;
mod stalled_write;
mod takeover;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use super::excuses::Excuses;
use super::snapshots::Snapshot;
use super::strikes::{Strike, has_logs};
use super::themes::Theme;
use super::tree::{Focus, ROOT};
use super::{Episodes, SHORT_BURST};
use crate::kernel::App;
use crate::os::Host;
use crate::os::disk::{Disk, Refusal, is_simulated};
use crate::os::log::offline_reasons;
use crate::os::network;
use crate::os::scheduler::sleep;
use crate::pauses;
use crate::plan::{CLIENTS, FULL, Part, QUICK_FAILBACK, SPREAD};
use crate::pool::{Pool, eventually, eventually_every};
use crate::random::Random;
use crate::snapshots::Image;
use crate::world::{TOP, World};
use directory_race::DirectoryRace;
use disk_images::DiskImages;
use disk_trouble::DiskTrouble;
use full_directories::{Class, FullDirectories};
use full_volume::make_room;
use large_files::LargeFiles;
use many_files::ManyFiles;
use outage::Meanwhile;
use silent_damage::SilentDamage;

const SNAPSHOTS_MAX: usize = 3;
const SETS_MAX: usize = 5;
/// With this much free space, a disk has used the part of its reserve that removals may take.
const TOO_FULL_FOR_REMOVALS: u64 = 190 << 20;
/// A change of the layout begins this late, so that it meets mounts at work.
const WARM_UP: Duration = Duration::from_millis(300);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Kind {
    /// Only the calls, with their recalls of leases, buffers and logs.
    Calls,
    /// The same, right after a clean restart.
    Restart,
    NameRace,
    DirectoryRace,
    RangeLocks,
    /// A logging mount has just created the directory of a new quota.
    NewQuota,
    /// Large files under snapshots meet a volume that a user has filled.
    LargeFiles,
    /// The calls meet a volume that a user has filled.
    FullVolume,
    /// A program repeats a call on a full volume, while the primary changes.
    Failback,
    LongTruncation,
    /// The calls meet disks that refuse some of them.
    Refusals,
    /// Only one backup refuses them, and the primary fails before it has decided.
    RefusingBackup,
    /// The calls meet one brick whose directories somebody has changed.
    AlteredBrick,
    FullDirectories,
    /// The same, for a mount that may log its changes.
    FullLoggedDirectories,
    OwnerQuota,
    /// Another mount takes the lock of one that is cut off.
    Takeover,
    /// A mount without any lock is cut off until its programs are replaced.
    Outage,
    /// Another mount takes the lock of a writer whose write is held up.
    StalledWrite,
    StalledLog,
    RefusedLog,
    Heal,
    Migration,
    /// A replica set is added.
    Expansion,
    Snapshot,
    SnapshotDeletion,
    RemovedLinks,
    ManyFiles,
    Restore,
    BusyRestore,
    Clone,
    /// A round of geo-replication.
    Round,
    /// The same, on a primary whose disks another program has filled.
    RoundWithoutRoom,
    /// The primary is demoted, which is then taken back.
    Demotion,
    SiteSwitch,
    /// Files or names are damaged on one replica.
    Damage,
    DiskImages,
    /// A disk or a host of a managed volume is lost, retired or rebooted.
    DiskTrouble,
    /// The same, while another replica is damaged.
    DiskTroubleWithDamage,
}

pub enum Activity {
    Calls,
    NameRace(Random),
    DirectoryRace(DirectoryRace),
    RangeLocks(Random),
    NewQuota,
    LargeFiles(LargeFiles),
    FullVolume,
    Refusals,
    AlteredBrick(Host, Refusal),
    FullDirectories(Box<FullDirectories>),
    OwnerQuota(Random),
    Failback,
    LongTruncation(Random),
    Takeover(Random),
    Outage(Meanwhile, Random),
    StalledWrite(Random),
    /// Each of the next four has the number of its episode.
    StalledLog(usize, Random),
    RefusedLog(Random),
    RemovedLinks(usize, Random),
    BusyRestore(usize, Random),
    Clone(usize, Image, Random),
    ManyFiles(ManyFiles),
    SiteSwitch(Random),
    Damage(Box<SilentDamage>),
    DiskImages(DiskImages),
    DiskTrouble(Box<DiskTrouble>),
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
    RoundWithoutRoom,
    Demotion,
}

/// How an activity has ended.
pub enum Outcome {
    Ended,
    /// The snapshot has at least the first of these numbers of changes, and at most the second.
    SnapshotTaken(usize, usize),
}

/// The faults that an activity has or takes.
#[derive(Clone, Copy, PartialEq)]
pub enum Faults {
    /// It has none, and takes any strike.
    Struck,
    /// It has none, and takes none.
    None,
    /// It is a fault by itself, and takes any strike.
    OwnAndStruck,
    /// It is a fault by itself, and takes only these strikes.
    Own(&'static [Strike]),
}

impl Kind {
    pub fn faults(self) -> Faults {
        match self {
            Kind::Calls
            | Kind::Restart
            | Kind::NameRace
            | Kind::DirectoryRace
            | Kind::RangeLocks
            | Kind::NewQuota
            | Kind::Heal
            | Kind::Migration
            | Kind::Expansion
            | Kind::Snapshot
            | Kind::SnapshotDeletion
            | Kind::ManyFiles
            | Kind::DiskImages
            | Kind::Restore
            | Kind::Round
            | Kind::Demotion => Faults::Struck,
            Kind::FullVolume
            | Kind::LargeFiles
            | Kind::Refusals
            | Kind::FullDirectories
            | Kind::Damage
            | Kind::DiskTrouble
            | Kind::DiskTroubleWithDamage
            | Kind::Takeover => Faults::OwnAndStruck,
            Kind::Outage => Faults::Own(&[
                Strike::Nothing,
                Strike::Nothing,
                Strike::Nothing,
                Strike::Nothing,
                Strike::Kill,
            ]),
            Kind::RemovedLinks => Faults::None,
            Kind::AlteredBrick => Faults::Own(&[Strike::LostReplies]),
            Kind::RefusingBackup => Faults::Own(&[Strike::Kill, Strike::Kill, Strike::PowerLoss]),
            Kind::Failback
            | Kind::FullLoggedDirectories
            | Kind::LongTruncation
            | Kind::OwnerQuota
            | Kind::StalledWrite
            | Kind::StalledLog
            | Kind::RefusedLog
            | Kind::BusyRestore
            | Kind::Clone
            | Kind::RoundWithoutRoom
            | Kind::SiteSwitch => Faults::Own(&[Strike::Nothing]),
        }
    }

    /// Returns whether a replica may leave its set without any strike.
    pub fn may_evict(self) -> bool {
        [
            Kind::Heal,
            Kind::AlteredBrick,
            Kind::Failback,
            Kind::LongTruncation,
            Kind::StalledWrite,
            Kind::Outage,
            Kind::BusyRestore,
            // The replicas of a new volume may start one after another.
            Kind::Clone,
        ]
        .contains(&self)
    }

    /// Returns whether the mounts can use the tree meanwhile.
    pub fn allows_calls(self) -> bool {
        self.may_have_logger()
            || [
                Kind::FullVolume,
                Kind::RefusingBackup,
                Kind::AlteredBrick,
                Kind::DiskTrouble,
            ]
            .contains(&self)
    }

    /// Returns whether it can do with bricks that are on any disk, and that move.
    fn suits_managed_volume(self) -> bool {
        [
            Kind::Calls,
            Kind::NameRace,
            Kind::RangeLocks,
            Kind::Heal,
            Kind::Expansion,
            Kind::Snapshot,
            Kind::SnapshotDeletion,
            Kind::Restore,
            Kind::Round,
            Kind::DiskTrouble,
            Kind::DiskTroubleWithDamage,
        ]
        .contains(&self)
    }

    pub fn may_have_logger(self) -> bool {
        [
            Kind::Calls,
            Kind::Restart,
            Kind::NewQuota,
            Kind::Refusals,
            Kind::Heal,
            Kind::Migration,
            Kind::Expansion,
            Kind::Snapshot,
            Kind::SnapshotDeletion,
        ]
        .contains(&self)
    }
}

/// Drains the replica set with these `bricks`, without removing it, or until its status has the word `obstacle`.
fn drain(pool: &Pool, bricks: &str, obstacle: Option<&str>) {
    eventually_every(POLL_INTERVAL, "a replica set is drained", || {
        match pool.volume(&format!("remove-brick v {bricks} status")) {
            Ok(status) if status.contains("run 'commit'") => Ok(()),
            Ok(status) if obstacle.is_some_and(|it| status.contains(it)) => Ok(()),
            Ok(status) => Err(Ok(status)),
            Err(_) => Err(pool.volume(&format!("remove-brick v {bricks} start"))),
        }
    });
}

fn stop_drain(pool: &Pool, bricks: &str) {
    eventually("the drain is stopped", || {
        let stopped = pool.volume(&format!("remove-brick v {bricks} stop"));
        stopped
            .map(drop)
            .or_else(|why| match why.contains("not being") {
                true => Ok(()),
                false => Err(why),
            })
    });
}

impl Activity {
    /// Returns whether a replica may leave its set, because it is replaced or has a damaged directory.
    pub fn may_evict(&self) -> bool {
        matches!(self, Activity::Damage(it) if it.may_evict())
            || matches!(self, Activity::DiskTrouble(_))
    }

    /// Lets a replica that has left its set be healed. Until then, `doctor` must name the cause. A brick that has gone
    /// offline needs a restart; `offline_before` counts those before the episode.
    pub fn end_refusals(&self, world: &World, offline_before: usize) {
        if let Activity::AlteredBrick(host, Refusal::Immutable) = self {
            let cause = mortar_common::FsError::NotPermitted.to_string();
            eventually("'doctor' names the errno of a heal", || {
                let report = world.pool.text_on(*host, "doctor");
                (report.contains(&cause) || world.pool.check_healed().is_ok())
                    .then_some(())
                    .ok_or(report)
            });
        }
        if let Activity::AlteredBrick(host, Refusal::OneName) = self
            && offline_reasons().len() > offline_before
        {
            world.pool.kill_and_restart(*host);
        }
        if is_simulated() {
            world
                .pool
                .brick_hosts
                .iter()
                .for_each(|it| Disk(*it).refuse(None));
        }
    }

    /// Runs under a fault, so that any command may fail. `changes` counts those that have returned.
    pub fn run(&self, world: &World, excuses: &Excuses, changes: &AtomicUsize) -> Outcome {
        let pool = &world.pool;
        match self {
            Activity::Calls
            | Activity::NewQuota
            | Activity::FullVolume
            | Activity::Refusals
            | Activity::AlteredBrick(..) => {}
            Activity::DirectoryRace(race) => race.run(world, excuses),
            Activity::FullDirectories(directories) => directories.run(world, excuses),
            Activity::OwnerQuota(random) => owner_quota::run(world, random.clone()),
            Activity::Failback => full_volume::retry_across_failback(world, excuses),
            Activity::LongTruncation(random) => long_truncation::run(world, random.clone()),
            Activity::RefusedLog(random) => refused_log::run(world, random.clone()),
            Activity::StalledLog(episode, random) => {
                stalled_log::run(world, *episode, random.clone())
            }
            Activity::BusyRestore(episode, random) => {
                busy_restore::run(world, *episode, random.clone())
            }
            Activity::Clone(episode, tree, random) => {
                clone::run(world, (*episode, tree), random.clone())
            }
            Activity::RemovedLinks(episode, random) => {
                removed_links::run(world, *episode, random.clone())
            }
            Activity::ManyFiles(files) => files.run(world),
            Activity::Damage(damage) => damage.run(world, excuses),
            Activity::DiskImages(images) => images.run(world, excuses),
            Activity::DiskTrouble(trouble) => trouble.run(world, excuses),
            Activity::SiteSwitch(random) => site_switch::run(world, random.clone()),
            Activity::RangeLocks(random) => range_locks::run(world, excuses, random.clone()),
            Activity::LargeFiles(files) => files.run(world, excuses),
            Activity::Demotion => drop(pool.volume("geo-replication v demote")),
            Activity::Takeover(random) => takeover::run(world, excuses, random.clone()),
            Activity::Outage(meanwhile, random) => {
                outage::run(world, excuses, *meanwhile, random.clone())
            }
            Activity::StalledWrite(random) => stalled_write::run(world, random.clone()),
            Activity::NameRace(random) => name_race::run(world, excuses, random.clone()),
            Activity::Heal(_) => pool.wait_healed(),
            Activity::Migration(bricks) => {
                sleep(WARM_UP);
                drain(pool, bricks, None);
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
            Activity::Round | Activity::RoundWithoutRoom => pool.checkpoint(),
        }
        Outcome::Ended
    }
}

impl Episodes<'_> {
    /// Returns the kinds of activity that the pool is ready for.
    pub(super) fn possible_kinds(&self) -> Vec<Kind> {
        let (plan, snapshots) = (&self.world.plan, self.snapshots.len());
        // With several sets, the files that fill one would migrate.
        let may_fill = plan.sets == 1 && !has_logs(self.world);
        let has_secondary = self.world.secondary.is_some();
        let may_refuse = is_simulated() && !has_logs(self.world);
        let can_fail_over = plan.replicas > 1 && plan.peers > 2;
        let is_managed = plan.has(&Part::Managed);
        let kinds = [
            (Kind::Calls, true),
            (Kind::Restart, !has_logs(self.world)),
            (Kind::NameRace, true),
            (Kind::DirectoryRace, self.sets > 1),
            (Kind::RangeLocks, true),
            (
                Kind::NewQuota,
                self.world.has_write_behind() && plan.has(&Part::Quota),
            ),
            (Kind::FullVolume, may_fill),
            (Kind::LargeFiles, may_fill && !has_secondary),
            (
                Kind::Failback,
                may_fill
                    && !has_secondary
                    && can_fail_over
                    && plan.has(&Part::VolumeOption(QUICK_FAILBACK)),
            ),
            (
                Kind::LongTruncation,
                may_fill && !has_secondary && plan.peers != 2,
            ),
            (Kind::Refusals, may_refuse),
            (Kind::AlteredBrick, may_refuse && can_fail_over),
            (Kind::RefusingBackup, may_refuse && can_fail_over),
            (Kind::FullDirectories, may_refuse),
            (
                Kind::FullLoggedDirectories,
                may_refuse && self.world.has_write_behind(),
            ),
            (Kind::OwnerQuota, !self.world.has_write_behind()),
            (Kind::Takeover, !has_logs(self.world)),
            (Kind::Outage, true),
            // Two peers would both continue.
            (Kind::StalledWrite, plan.peers != 2 && !has_logs(self.world)),
            (Kind::StalledLog, self.world.has_write_behind()),
            (
                Kind::RefusedLog,
                may_refuse && self.world.has_write_behind(),
            ),
            (Kind::Heal, plan.replicas > 1),
            (Kind::Migration, plan.sets > 1),
            (Kind::Expansion, (2..SETS_MAX).contains(&self.sets)),
            (Kind::Snapshot, snapshots < SNAPSHOTS_MAX),
            (Kind::SnapshotDeletion, snapshots > 1),
            (Kind::Restore, snapshots > 0),
            (
                Kind::ManyFiles,
                !has_secondary && (self.sets == 1 || !plan.has(&Part::VolumeOption(SPREAD))),
            ),
            (Kind::Damage, !has_secondary && !has_logs(self.world)),
            (Kind::DiskImages, !has_logs(self.world)),
            (Kind::RemovedLinks, self.sets > 1),
            (Kind::BusyRestore, true),
            (Kind::Clone, !has_secondary && plan.peers != 2),
            (Kind::Round, has_secondary),
            (Kind::RoundWithoutRoom, has_secondary),
            (Kind::SiteSwitch, has_secondary),
            (Kind::Demotion, has_secondary),
            (Kind::DiskTrouble, is_managed),
            (Kind::DiskTroubleWithDamage, is_managed && !has_secondary),
        ];
        let possible = kinds.iter().filter(|it| it.1).map(|it| it.0);
        Vec::from_iter(possible.filter(|it| !is_managed || it.suits_managed_volume()))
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
    pub(super) fn prepare(
        &mut self,
        (kind, strike): (Kind, Strike),
        busy: Option<u32>,
        excuses: &Excuses,
    ) -> Activity {
        let (world, pool) = (self.world, &self.world.pool);
        self.tree.focus = match kind {
            Kind::Round | Kind::RoundWithoutRoom => Focus::Data,
            Kind::RefusingBackup | Kind::AlteredBrick => Focus::NewNames,
            _ if self.theme == Theme::Crashes && self.random.percent(50) => Focus::Directories,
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
            Kind::Restore
                | Kind::Round
                | Kind::RoundWithoutRoom
                | Kind::Demotion
                | Kind::SiteSwitch
                | Kind::Takeover
        ) {
            self.change_tree();
        } else if !kind.allows_calls() {
            self.tree.settle();
        }
        if [Kind::NameRace, Kind::Takeover].contains(&kind) && self.sets > 1 {
            self.separate_directories();
        }
        match kind {
            Kind::Calls => Activity::Calls,
            Kind::Restart => {
                self.tree.settle();
                self.logging_mount = None;
                excuses.pauses.allow(&CLIENTS, pauses::OF_SILENCE);
                // A request that overtakes the shutdown notice has an unknown outcome.
                let deliver_notices = || sleep(10 * network::round_trip());
                pool.while_stopped(&[pool.primary_of(world.set_of(ROOT))], deliver_notices);
                pool.wait_healed();
                self.faults += 1;
                Activity::Calls
            }
            Kind::NameRace => Activity::NameRace(self.random.fork()),
            Kind::RangeLocks => Activity::RangeLocks(self.random.fork()),
            Kind::DirectoryRace => Activity::DirectoryRace(DirectoryRace::prepare(
                world,
                self.sets,
                self.random.fork(),
            )),
            Kind::FullDirectories | Kind::FullLoggedDirectories => {
                self.fill_directories(kind, excuses)
            }
            Kind::RefusingBackup => {
                let backup = self
                    .random
                    .any(pool.replicas_of(world.set_of(ROOT)).split_off(1));
                backup.inspect(|it| Disk(it.host).refuse(Some(Refusal::Names)));
                excuses.allow_lack_of_space();
                Activity::Refusals
            }
            Kind::OwnerQuota => Activity::OwnerQuota(self.random.fork()),
            Kind::AlteredBrick => {
                let replicas = pool.replicas_of(world.set_of(ROOT));
                let host = replicas[self.random.pick(&[0, 1, 1, 1])].host;
                let refusal =
                    self.random
                        .pick(&[Refusal::Immutable, Refusal::OneName, Refusal::OneName]);
                Disk(host).refuse(Some(refusal));
                excuses.pauses.allow(&CLIENTS, pauses::OF_SILENCE);
                Activity::AlteredBrick(host, refusal)
            }
            Kind::Failback => Activity::Failback,
            Kind::LongTruncation => {
                self.delete_snapshots();
                excuses.pauses.allow(&CLIENTS, pauses::UNBOUNDED);
                Activity::LongTruncation(self.random.fork())
            }
            Kind::RemovedLinks => Activity::RemovedLinks(self.number, self.random.fork()),
            Kind::RefusedLog => Activity::RefusedLog(self.random.fork()),
            Kind::StalledLog => Activity::StalledLog(self.number, self.random.fork()),
            Kind::BusyRestore => {
                excuses.pauses.allow(&CLIENTS, pauses::UNBOUNDED);
                Activity::BusyRestore(self.number, self.random.fork())
            }
            Kind::Clone => {
                Activity::Clone(self.number, self.tree.state().image(), self.random.fork())
            }
            Kind::ManyFiles => {
                self.delete_snapshots();
                Activity::ManyFiles(ManyFiles::prepare(world, self.number, self.random.fork()))
            }
            Kind::Damage => {
                self.delete_snapshots();
                excuses.pauses.allow(&CLIENTS, pauses::OF_SILENCE);
                Activity::Damage(Box::new(SilentDamage::prepare(
                    world,
                    self.number,
                    self.random.fork(),
                )))
            }
            Kind::DiskImages => {
                Activity::DiskImages(DiskImages::prepare(world, self.random.fork()))
            }
            Kind::DiskTrouble | Kind::DiskTroubleWithDamage => {
                self.begin_disk_trouble(kind, excuses)
            }
            Kind::SiteSwitch => Activity::SiteSwitch(self.random.fork()),
            Kind::RoundWithoutRoom => {
                pool.brick_hosts
                    .iter()
                    .for_each(|it| Disk(*it).fill(TOO_FULL_FOR_REMOVALS));
                // The primaries learn of it.
                sleep(Duration::from_secs(1));
                Activity::RoundWithoutRoom
            }
            Kind::NewQuota => Activity::NewQuota,
            Kind::Demotion => Activity::Demotion,
            Kind::LargeFiles => {
                self.delete_snapshots();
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
                    Refusal::Names | Refusal::Immutable | Refusal::OneName => Focus::NewNames,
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
                Activity::Refusals
            }
            Kind::Takeover => Activity::Takeover(self.random.fork()),
            Kind::Outage => {
                // The host of that mount is cut off.
                self.logging_mount = None;
                let is_quiet =
                    strike == Strike::Nothing && world.plan.peers != 2 && !has_logs(world);
                let meanwhile = match is_quiet && self.random.percent(70) {
                    true => Meanwhile::Failovers,
                    false => Meanwhile::Nothing,
                };
                Activity::Outage(meanwhile, self.random.fork())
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

    fn begin_disk_trouble(&mut self, kind: Kind, excuses: &Excuses) -> Activity {
        let world = self.world;
        let damage = (kind == Kind::DiskTroubleWithDamage).then(|| {
            self.delete_snapshots();
            // The loss of a replica counts for the damage as any other strike does.
            excuses.record_strike();
            SilentDamage::prepare(world, self.number, self.random.fork()).for_rebuild()
        });
        let set = world.set_of(damage.as_ref().map_or(ROOT, SilentDamage::directory));
        let victim = self.random.pick(&world.pool.replicas_of(set));
        let trouble = DiskTrouble::prepare(world, &victim, damage, self.random.fork());
        excuses.pauses.allow_each_call(pauses::OF_SILENCE);
        if trouble.has_second_loss() {
            excuses.pauses.allow(&CLIENTS, pauses::UNBOUNDED);
            excuses.allow_interruption(&CLIENTS);
        }
        Activity::DiskTrouble(Box::new(trouble))
    }

    fn delete_snapshots(&mut self) {
        self.snapshots.clear();
        crate::snapshots::delete_all(self.world);
    }

    /// Moves the second of the [`name_race::DIRECTORIES`] into another replica set than the first.
    fn separate_directories(&self) {
        let (world, [left, right]) = (self.world, name_race::DIRECTORIES);
        let ([app, ..], set) = (world.apps(), world.set_of(left));
        // No directory can be moved into a quota.
        if world.set_of(right) == set && !world.plan.has(&Part::Quota) {
            let new = world.mkdir_in((set + 1) % self.sets as u32, right);
            app.rename(&new, right).unwrap();
            world.sync_disks();
        }
    }

    fn fill_directories(&mut self, kind: Kind, excuses: &Excuses) -> Activity {
        let (world, sets) = (self.world, self.sets);
        let class = match sets {
            _ if sets == 1 || kind == Kind::FullLoggedDirectories => Class::Users,
            // The first rename between sets creates directories that later ones find.
            _ if self.number == 0 => Class::PointerList,
            _ => self.random.pick(&[
                Class::Users,
                Class::Users,
                Class::Pointers,
                Class::Pointers,
                Class::Pointers,
                Class::PointerList,
                Class::Links,
                Class::Links,
            ]),
        };
        let logging = (kind == Kind::FullLoggedDirectories).then(|| {
            let new = || App::new(&world.mount_other(FULL));
            self.logging_mount.take().unwrap_or_else(new)
        });
        excuses.allow_lack_of_space();
        let directories =
            FullDirectories::prepare(world, (class, sets), logging, self.random.fork());
        Activity::FullDirectories(Box::new(directories))
    }

    /// Checks the result of `activity` once the pool has recovered, and ends what is left of it.
    pub(super) fn conclude(&mut self, activity: Activity, outcome: &Outcome, excuses: &Excuses) {
        let world = self.world;
        match activity {
            Activity::Calls
            | Activity::NewQuota
            | Activity::Heal(_)
            | Activity::OwnerQuota(_)
            | Activity::LongTruncation(_)
            | Activity::StalledWrite(_) => {}
            Activity::Refusals | Activity::AlteredBrick(..) => {
                world.pool.wait_for_equal_names(world.plan.replicas)
            }
            Activity::FullDirectories(directories) => {
                world.pool.wait_for_equal_names(world.plan.replicas);
                directories.conclude(world);
            }
            Activity::DirectoryRace(race) => race.conclude(world),
            Activity::ManyFiles(files) => files.conclude(world),
            Activity::Damage(damage) => damage.conclude(world, excuses),
            Activity::DiskImages(images) => images.conclude(world, excuses),
            Activity::DiskTrouble(trouble) => {
                excuses.pauses.allow(&CLIENTS, pauses::UNBOUNDED);
                trouble.conclude(world, excuses);
                self.sets = world.pool.bricks().len() / world.plan.replicas;
            }
            Activity::StalledLog(..)
            | Activity::RefusedLog(_)
            | Activity::RemovedLinks(..)
            | Activity::BusyRestore(..)
            | Activity::Clone(..) => self.delete_unknown_snapshots(),
            Activity::RoundWithoutRoom => {
                excuses.pauses.allow(&CLIENTS, pauses::OF_FULL_VOLUME);
                world
                    .pool
                    .brick_hosts
                    .iter()
                    .for_each(|it| Disk(*it).free());
                self.conclude_round();
            }
            Activity::LargeFiles(files) => {
                files.conclude(world, excuses);
                make_room(world);
            }
            Activity::NameRace(_)
            | Activity::RangeLocks(_)
            | Activity::Takeover(_)
            | Activity::Outage(..) => eventually("the names are removed", || {
                let app = world.any_app(&mut self.random);
                let clear = |it: &&str| app.empty(it).and_then(|()| app.fsync_dir(it));
                name_race::DIRECTORIES.iter().try_for_each(clear)
            }),
            Activity::FullVolume | Activity::Failback => make_room(world),
            Activity::Migration(bricks) => stop_drain(&world.pool, &bricks),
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
            Activity::Demotion | Activity::SiteSwitch(_) => self.conclude_demotion(),
        }
    }
}
