//! The faults of an episode, each with what the promises excuse for it.

use std::time::Duration;

use super::excuses::{Excuses, UNBOUNDED};
use crate::checker::Excuse;
use crate::faults::{ServerFault, black_out, isolate};
use crate::os::disk::{Disk, Effect};
use crate::os::scheduler::{Process, sleep};
use crate::os::{Host, disk, log, network};
use crate::plan::{CLIENTS, FULL};
use crate::pool::Pool;
use crate::random::Random;
use crate::world::World;

/// The promised pause if a brickd is killed, even the registry's leader.
pub const PAUSE_OF_KILL: Duration = Duration::from_secs(2);
/// The promised pause if a host freezes or is partitioned.
const PAUSE_OF_SILENCE: Duration = Duration::from_secs(10);
/// The promised delay that a silent client causes to the others.
const PAUSE_OF_LEASE: Duration = Duration::from_millis(550);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Strike {
    /// The activity is a fault by itself.
    Nothing,
    Stop,
    Kill,
    PowerLoss,
    Freeze,
    Isolate,
    CutFromPeers,
    /// The connections on which the server has packets in flight are reset.
    Reset,
    /// The server's next write of file data stalls.
    SlowDisk,
    /// One call of the server on its disk fails with EIO. The administrator then reboots the host.
    DiskError(Effect),
    /// All servers of the pool are killed.
    KillAll,
    /// All hosts of the pool lose power.
    Blackout,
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
    const ON_ONE_SERVER: [Strike; 12] = [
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
        Strike::Reset,
        Strike::SlowDisk,
    ];
    const OTHERS: [Strike; 7] = [
        Strike::Blackout,
        Strike::Blackout,
        Strike::KillAll,
        Strike::KillClient,
        Strike::KillClient,
        Strike::FreezeClient,
        Strike::CutClient,
    ];

    pub fn draw(world: &World, random: &mut Random) -> Strike {
        let mut possible = Strike::ON_ONE_SERVER.to_vec();
        if !has_logs(world) {
            possible.extend(Strike::OTHERS);
        }
        if disk::is_simulated() && world.plan.replicas > 1 && !has_logs(world) {
            possible.extend([Effect::Change, Effect::Sync].map(Strike::DiskError));
        }
        possible.retain(|it| *it != Strike::KillClient || world.mounts[0].is_killable());
        random.pick(&possible)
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
        let dies_in_place = matches!(
            self,
            Strike::Kill | Strike::PowerLoss | Strike::Freeze | Strike::KillAll | Strike::Blackout
        );
        let is_victim = |process: &Process| dies_in_place && process.host() == host;
        if let Some(process) = victim.trapped.filter(|it| !is_victim(it)) {
            process.resume();
        }
        let on_server = |fault: ServerFault, pause: Duration| {
            victim.excuse(of_pool, fault, pause);
            fault.run(pool, host, lasts);
        };
        match self {
            Strike::Nothing => {}
            Strike::Stop if victim.redundancy == Redundancy::Doubtful => {
                log::allowing_unclean_stops(|| on_server(ServerFault::Stop, PAUSE_OF_KILL));
            }
            Strike::Stop => on_server(ServerFault::Stop, PAUSE_OF_KILL),
            Strike::Kill => on_server(ServerFault::Kill, PAUSE_OF_KILL),
            Strike::PowerLoss => on_server(ServerFault::PowerLoss, PAUSE_OF_SILENCE),
            Strike::Freeze => on_server(ServerFault::Freeze, PAUSE_OF_SILENCE),
            Strike::Isolate => on_server(ServerFault::Isolate, PAUSE_OF_SILENCE),
            Strike::CutFromPeers => on_server(ServerFault::CutFromPeers, PAUSE_OF_SILENCE),
            Strike::Reset => {
                of_pool.allow_pause(&CLIENTS, PAUSE_OF_KILL);
                for other in pool.hosts.iter().chain(&CLIENTS) {
                    network::reset_busy_connections(host, *other);
                }
            }
            Strike::SlowDisk => {
                of_pool.allow_pause(&CLIENTS, lasts + lasts);
                disk::stall_next_write(host, lasts);
                sleep(lasts);
                disk::stall_next_write(host, Duration::ZERO);
            }
            Strike::DiskError(effect) => {
                victim.excuse(of_pool, ServerFault::PowerLoss, PAUSE_OF_KILL + lasts);
                Disk(host).fail_next(Some(effect));
                sleep(lasts);
                Disk(host).fail_next(None);
                on_server(ServerFault::PowerLoss, PAUSE_OF_SILENCE);
            }
            Strike::KillAll => {
                of_pool.allow_pause(&CLIENTS, UNBOUNDED);
                of_pool.allow_restart_of_all();
                pool.while_killed(pool.hosts, || sleep(lasts));
            }
            Strike::Blackout => {
                of_pool.allow_pause(&CLIENTS, UNBOUNDED);
                of_pool.allow_loss_of_unsynced();
                black_out(pool, lasts);
            }
            Strike::KillClient => {
                excuse_silence(world, client, excuses);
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

fn excuse_silence(world: &World, client: Host, excuses: &Excuses) {
    excuses.allow_pause(&[client], UNBOUNDED);
    excuses.allow_pause(&CLIENTS, PAUSE_OF_LEASE);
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
            return excuses.allow_pause(&CLIENTS, pause);
        }
        excuses.allow_pause(&CLIENTS, UNBOUNDED);
        match fault {
            ServerFault::PowerLoss => excuses.allow_loss_of_unsynced(),
            ServerFault::Stop | ServerFault::Kill => excuses.allow_restart_of_all(),
            ServerFault::Freeze
            | ServerFault::Isolate
            | ServerFault::CutFromPeers
            | ServerFault::CutTo(_)
            | ServerFault::FullDisk(_) => {}
        }
    }
}
