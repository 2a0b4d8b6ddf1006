//! The faults of an episode, each with what the promises excuse for it.

use std::time::Duration;

use super::activities::Kind;
use super::excuses::Excuses;
use super::themes::Theme;
use crate::checker::Excuse;
use crate::cures;
use crate::faults::{ServerFault, black_out, both_ways, cut_power, isolate};
use crate::os::disk::{Disk, Effect};
use crate::os::network::Cut;
use crate::os::scheduler::{Process, now, sleep};
use crate::os::steps::{self, Step};
use crate::os::{Host, applications, disk, log, network};
use crate::pauses::{self, UNBOUNDED};
use crate::plan::{CLIENTS, FULL, Part};
use crate::pool::Pool;
use crate::random::Random;
use crate::world::World;

/// With this much free space, a disk has used the part of its reserve that removals and snapshots may take.
const EXHAUSTED_BYTES: u64 = 112 << 20;
/// A call that waits for the whole of an [`Strike::IsolateAndOverload`] exceeds its limit by this much.
const OVERLOAD_MARGIN: Duration = Duration::from_secs(4);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Strike {
    /// The activity is a fault by itself.
    Nothing,
    Stop,
    Kill,
    /// The application that is making a call is killed too, so nobody repeats that.
    KillWithCaller,
    PowerLoss,
    Freeze,
    Isolate,
    CutFromPeers,
    /// The server is cut off from its peers, and is killed before or after they have given it up.
    CutThenKill,
    /// The connections on which the server has packets in flight are reset.
    Reset,
    /// The server's packets to its peers are lost for a moment, and those connections are then reset.
    LostReplies,
    /// The server is cut off for long, while another gets no CPU for much of the time.
    IsolateAndOverload,
    /// The server is killed, and the others lose power while they give it up.
    KillThenBlackout,
    /// The server's next write of file data stalls.
    SlowDisk,
    /// One call of the server on its disk fails with EIO. The administrator then reboots the host.
    DiskError(Effect),
    /// All servers of the pool are killed.
    KillAll,
    /// All hosts of the pool lose power.
    Blackout,
    /// All hosts but one lose power.
    BlackoutOfOthers,
    /// Another program fills all disks, until the running job has ended by the cure that it names.
    Exhaustion,
    KillClient,
    FreezeClient,
    CutClient,
}

/// A server, and the process that a trap may have stopped.
pub struct Victim<'a> {
    pub pool: &'a Pool,
    pub host: Host,
    pub trapped: Option<Process>,
    pub redundancy: Redundancy,
    /// Whether its threads may wait for a replica set that has no primary yet, or for a new layout.
    pub may_have_waiting_threads: bool,
}

/// Whether the pool can do without a victim.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Redundancy {
    Intact,
    /// The victim may have the last replica that is in sync, or be needed for the quorum.
    Doubtful,
}

impl Strike {
    /// The strikes on one server. The frequent ones recover fastest.
    const ON_ONE_SERVER: [Strike; 14] = [
        Strike::Kill,
        Strike::Kill,
        Strike::Kill,
        Strike::Kill,
        Strike::PowerLoss,
        Strike::PowerLoss,
        Strike::Stop,
        Strike::Freeze,
        Strike::Isolate,
        Strike::CutFromPeers,
        Strike::CutThenKill,
        Strike::Reset,
        Strike::LostReplies,
        Strike::SlowDisk,
    ];
    const OTHERS: [Strike; 9] = [
        Strike::BlackoutOfOthers,
        Strike::Exhaustion,
        Strike::Blackout,
        Strike::Blackout,
        Strike::KillAll,
        Strike::KillClient,
        Strike::KillClient,
        Strike::FreezeClient,
        Strike::CutClient,
    ];

    /// Draws a strike for an activity of this `kind`. Half of them are those that `theme` prefers.
    pub fn draw(world: &World, (theme, kind): (Theme, Kind), random: &mut Random) -> Strike {
        let mut all = [&Strike::ON_ONE_SERVER[..], &Strike::OTHERS].concat();
        all.extend([Effect::Change, Effect::Sync].map(Strike::DiskError));
        let is_possible = |it: &Strike| it.is_possible(world, kind);
        let preferred = random.any(theme.strikes().iter().copied().filter(is_possible));
        all.retain(is_possible);
        preferred
            .filter(|_| random.percent(50))
            .unwrap_or(random.pick(&all))
    }

    fn is_possible(self, world: &World, kind: Kind) -> bool {
        // Two peers would both continue, and the model knows no merge.
        let may_split = world.plan.peers == 2;
        match self {
            Strike::Nothing
            | Strike::Stop
            | Strike::Kill
            | Strike::PowerLoss
            | Strike::Reset
            | Strike::LostReplies
            | Strike::SlowDisk => true,
            Strike::Freeze | Strike::Isolate | Strike::CutFromPeers | Strike::CutThenKill => {
                !may_split
            }
            Strike::DiskError(_) => {
                disk::is_simulated()
                    && world.plan.replicas > 1
                    && !has_logs(world)
                    && !world.plan.has(&Part::UnreplicatedSecondary)
            }
            Strike::KillAll | Strike::Blackout | Strike::FreezeClient | Strike::CutClient => {
                !has_logs(world)
            }
            Strike::IsolateAndOverload => {
                world.plan.peers > 2
                    && world.plan.replicas > 1
                    && !has_logs(world)
                    && kind == Kind::Calls
            }
            Strike::BlackoutOfOthers | Strike::KillThenBlackout => {
                !has_logs(world) && world.plan.peers > 2
            }
            Strike::KillClient => world.mounts[0].is_killable(),
            Strike::KillWithCaller => {
                !has_logs(world) && [Kind::Calls, Kind::Restart].contains(&kind)
            }
            Strike::Exhaustion => matches!(kind, Kind::Restore | Kind::Demotion),
        }
    }

    /// Returns whether other replicas than the victim's may be out of sync afterwards. After a partition, either side may be.
    pub fn may_cost_other_replicas(self) -> bool {
        matches!(
            self,
            Strike::Isolate
                | Strike::CutFromPeers
                | Strike::CutThenKill
                | Strike::KillAll
                | Strike::Blackout
                | Strike::BlackoutOfOthers
                | Strike::KillThenBlackout
        )
    }

    /// Injects the fault, and clears it again.
    pub fn run(self, world: &World, victim: &Victim<'_>, excuses: &Excuses, random: &mut Random) {
        let Victim { pool, host, .. } = *victim;
        let client = random.pick(&CLIENTS);
        let longest = random.pick(&[30, 300, 300, 3_500]);
        let lasts = random.millis(0..longest);
        tracing::info!("fault: {self:?} of {host:?} or {client:?} for {lasts:?}");
        // The faults of a secondary excuse nothing at the primary.
        let unused = Excuses::default();
        let of_pool = match std::ptr::eq(pool, &world.pool) {
            true => excuses,
            false => &unused,
        };
        if self != Strike::Nothing {
            of_pool.record_strike();
        }
        let dies_in_place = matches!(
            self,
            Strike::Kill
                | Strike::KillWithCaller
                | Strike::PowerLoss
                | Strike::Freeze
                | Strike::KillAll
                | Strike::Blackout
                | Strike::KillThenBlackout
        );
        let is_victim = |process: &Process| dies_in_place && process.host() == host;
        if let Some(process) = victim.trapped.filter(|it| !is_victim(it)) {
            process.resume();
        }
        let on_server = |fault: ServerFault| {
            victim.excuse(of_pool, fault, fault.pause());
            fault.run(pool, host, lasts);
        };
        match self {
            Strike::Nothing => {}
            Strike::Stop
                if victim.redundancy == Redundancy::Doubtful || victim.may_have_waiting_threads =>
            {
                log::allowing_unclean_stops(|| on_server(ServerFault::Stop));
            }
            Strike::Stop => on_server(ServerFault::Stop),
            Strike::Kill => on_server(ServerFault::Kill),
            Strike::KillWithCaller => {
                excuses.allow_interruption(&CLIENTS);
                applications::kill_youngest();
                on_server(ServerFault::Kill);
            }
            Strike::PowerLoss => on_server(ServerFault::PowerLoss),
            Strike::Freeze => on_server(ServerFault::Freeze),
            Strike::Isolate => on_server(ServerFault::Isolate),
            Strike::CutFromPeers => on_server(ServerFault::CutFromPeers),
            Strike::CutThenKill => {
                victim.excuse(of_pool, ServerFault::Kill, pauses::OF_SILENCE);
                let _cut = both_ways(host, pool.joined());
                sleep(lasts);
                ServerFault::Kill.run(pool, host, random.millis(0..longest));
            }
            Strike::Reset => {
                of_pool.pauses.allow(&CLIENTS, pauses::OF_KILL);
                for other in pool.joined().iter().chain(&CLIENTS) {
                    network::reset_busy_connections(host, *other);
                }
            }
            Strike::LostReplies => {
                victim.excuse(of_pool, ServerFault::CutFromPeers, pauses::OF_KILL);
                let _cut = Cut::new(pool.joined().iter().map(|it| (host, *it)));
                sleep(random.millis(10..200));
                for other in pool.joined() {
                    network::reset_busy_connections(host, *other);
                }
            }
            Strike::IsolateAndOverload => {
                // The overloaded host runs for more than half of the time.
                victim.excuse(
                    of_pool,
                    ServerFault::Isolate,
                    2 * pauses::OF_SILENCE - OVERLOAD_MARGIN,
                );
                let other = random.any(pool.brick_hosts.iter().copied().filter(|it| *it != host));
                let (_cut, end) = (isolate(host), now() + 2 * pauses::OF_SILENCE);
                while now() < end {
                    sleep(random.millis(1_400..1_800));
                    ServerFault::Freeze.run(
                        pool,
                        other.unwrap_or(host),
                        random.millis(1_100..1_300),
                    );
                }
            }
            Strike::KillThenBlackout => {
                of_pool.pauses.allow(&CLIENTS, UNBOUNDED);
                of_pool.allow_loss_of_unsynced();
                let others = Vec::from_iter(pool.joined().iter().copied().filter(|it| *it != host));
                let servers = Vec::from_iter(others.iter().map(|it| pool.process(*it)));
                pool.while_killed(&[host], || {
                    steps::wait_for(
                        Step::Replacement,
                        random.within(1..4),
                        servers,
                        pauses::OF_KILL,
                    );
                    cut_power(pool, &others, lasts);
                });
            }
            Strike::SlowDisk => {
                of_pool.pauses.allow(&CLIENTS, lasts + lasts);
                disk::stall_next_write(host, lasts);
                sleep(lasts);
                disk::stall_next_write(host, Duration::ZERO);
            }
            Strike::DiskError(effect) => {
                victim.excuse(of_pool, ServerFault::PowerLoss, pauses::OF_KILL + lasts);
                Disk(host).fail_next(Some(effect));
                sleep(lasts);
                Disk(host).fail_next(None);
                on_server(ServerFault::PowerLoss);
            }
            Strike::KillAll => {
                of_pool.pauses.allow(&CLIENTS, UNBOUNDED);
                of_pool.allow_restart_of_all();
                pool.while_killed(pool.joined(), || sleep(lasts));
            }
            Strike::Blackout => {
                of_pool.pauses.allow(&CLIENTS, UNBOUNDED);
                of_pool.allow_loss_of_unsynced();
                black_out(pool, lasts);
            }
            Strike::BlackoutOfOthers => {
                of_pool.pauses.allow(&CLIENTS, UNBOUNDED);
                of_pool.allow_loss_of_unsynced();
                let spared = random.pick(pool.joined());
                let others =
                    Vec::from_iter(pool.joined().iter().copied().filter(|it| *it != spared));
                cut_power(pool, &others, lasts);
            }
            Strike::Exhaustion => exhaust(world, excuses),
            Strike::KillClient => {
                excuse_pause(world, client, excuses);
                if world.mount_on(client).kill_client() {
                    excuses.allow_interruption(&[client]);
                }
                world.mount_on(client).restart_client();
            }
            Strike::FreezeClient => {
                excuse_silence(world, client, excuses);
                let _stall = world.checker.excuse(Excuse::Stall(client));
                world.mount_on(client).freeze();
                sleep(lasts);
                world.mount_on(client).thaw();
            }
            Strike::CutClient => {
                excuse_silence(world, client, excuses);
                let _cut = isolate(client);
                sleep(lasts);
            }
        }
        tracing::info!("cleared: {self:?}");
    }
}

/// Returns whether a mount logs its changes. The model does not know which prefix a lost log leaves.
pub fn has_logs(world: &World) -> bool {
    world.plan.mount_options.contains(&FULL)
}

fn exhaust(world: &World, excuses: &Excuses) {
    let (pool, disks) = (
        &world.pool,
        world.pool.brick_hosts.iter().map(|it| Disk(*it)),
    );
    excuses.pauses.allow(&CLIENTS, UNBOUNDED);
    excuses.allow_lack_of_space();
    disks.clone().for_each(|it| it.fill(EXHAUSTED_BYTES));
    // The command may not have begun its job yet.
    sleep(Duration::from_secs(1));
    if world.secondary.is_some() {
        cures::follow(pool, || {
            pool.progress_of_session(|it| it["role"] != "demoting")
        });
    }
    if cures::follow(pool, || pool.progress_of_jobs())
        .iter()
        .any(|it| it.ends_with("force"))
    {
        excuses.record_forced_abort();
    }
    disks.for_each(Disk::free);
}

fn excuse_pause(world: &World, client: Host, excuses: &Excuses) {
    excuses.pauses.allow(&[client], UNBOUNDED);
    excuses
        .pauses
        .allow(&CLIENTS, world.pause_of_silent_client());
}

fn excuse_silence(world: &World, client: Host, excuses: &Excuses) {
    excuse_pause(world, client, excuses);
    if world.has_write_behind() {
        excuses.allow_interruption(&[client]);
    }
}

impl Victim<'_> {
    fn excuse(&self, excuses: &Excuses, fault: ServerFault, pause: Duration) {
        if fault == ServerFault::PowerLoss {
            excuses.record_power_loss();
        }
        if self.redundancy == Redundancy::Intact {
            return excuses.pauses.allow(&CLIENTS, pause);
        }
        excuses.pauses.allow(&CLIENTS, UNBOUNDED);
        if fault.ends_process() {
            excuses.allow_restart_of_all();
        }
    }
}
