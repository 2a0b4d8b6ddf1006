//! Injects faults, and tells the checker what each one excuses.

use std::time::Duration;

use crate::checker::Excuse;
use crate::os::disk::{Backup, Disk};
use crate::os::network::{Cut, while_congested};
use crate::os::scheduler::{now, set_clock_error, sleep};
use crate::os::{Host, bad_blocks, log};
use crate::pauses;
use crate::plan::{CLIENTS, HOSTS, PEERS};
use crate::pool::Pool;
use crate::random::Random;
use crate::world::World;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Fault {
    Server(Host, ServerFault),
    /// All peers lose power at once.
    Blackout,
    /// The bricks of a host are copied, and later replaced by the copies, while their partners are healthy.
    Restore(Host),
    /// Blocks of a host become unreadable, while its partners are healthy. The seed selects them.
    BadBlocks(Host, u64),
    /// A client can reach no peer.
    CutClient(Host),
    /// A client cannot reach one peer.
    CutClientFrom(Host, Host),
    FreezeClient(Host),
    /// A client is killed and restarted again and again. The seed selects the moments.
    KillClient(Host, u64),
    /// Some packets of a client are late.
    Congestion(Host),
    /// The time of day on a host is wrong by this many seconds.
    WrongClock(Host, i64),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ServerFault {
    Stop,
    Kill,
    Freeze,
    PowerLoss,
    /// Cut off from peers and clients.
    Isolate,
    /// Cut off from the other peers only.
    CutFromPeers,
    /// Its packets to one peer are lost.
    CutTo(Host),
    /// Another program leaves this many bytes free.
    FullDisk(u64),
}

pub fn both_ways(host: Host, others: &[Host]) -> Cut {
    Cut::new(
        others
            .iter()
            .flat_map(|other| [(host, *other), (*other, host)]),
    )
}

pub fn isolate(host: Host) -> Cut {
    both_ways(host, &Vec::from_iter((0..HOSTS).map(Host)))
}

impl Fault {
    pub const KINDS: usize = 18;

    pub fn draw(kind: usize, random: &mut Random) -> Fault {
        let (peer, client) = (random.pick(&PEERS), random.pick(&CLIENTS));
        let server_fault = match kind {
            0 => ServerFault::Stop,
            1 => ServerFault::Kill,
            2 => ServerFault::Freeze,
            3 => ServerFault::PowerLoss,
            4 => ServerFault::Isolate,
            5 => ServerFault::CutFromPeers,
            6 => ServerFault::CutTo(PEERS[(peer.0 + 1 + random.below(2)) % PEERS.len()]),
            7 => ServerFault::FullDisk(random.pick(&[0, 200 << 20, 257 << 20])),
            8 => return Fault::Blackout,
            9 => return Fault::CutClient(client),
            10 => return Fault::CutClientFrom(client, peer),
            11 => return Fault::FreezeClient(client),
            12 => return Fault::Restore(peer),
            13 => return Fault::Congestion(client),
            16 | 17 => return Fault::KillClient(client, random.next()),
            14 => return Fault::BadBlocks(peer, random.next()),
            _ => {
                return Fault::WrongClock(
                    random.pick(&[peer, client]),
                    random.pick(&[-86_400, -30, 30, 86_400]),
                );
            }
        };
        Fault::Server(peer, server_fault)
    }

    /// Injects the fault for the time `lasts`, and waits until the pool has recovered. A host has one
    /// fault at a time.
    pub fn run(self, world: &World, lasts: Duration) {
        let checker = &world.checker;
        let hosts = match self {
            Fault::Server(host, _)
            | Fault::FreezeClient(host)
            | Fault::KillClient(host, _)
            | Fault::WrongClock(host, _) => {
                vec![host]
            }
            Fault::Blackout | Fault::Restore(_) | Fault::BadBlocks(..) => PEERS.to_vec(),
            Fault::CutClient(_) | Fault::CutClientFrom(..) | Fault::Congestion(_) => Vec::new(),
        };
        let turn = Vec::from_iter(hosts.iter().map(|it| world.fault_turns[it.0].lock()));
        tracing::info!("fault: {self:?} for {lasts:?}");
        let mut excuses = Vec::new();
        if matches!(
            self,
            Fault::CutClient(_)
                | Fault::CutClientFrom(..)
                | Fault::FreezeClient(_)
                | Fault::KillClient(..)
                | Fault::Congestion(_)
        ) {
            excuses.push(checker.excuse(Excuse::SilentClient));
        }
        match self {
            Fault::Server(host, fault) => {
                let is_degraded = checker.applies(Excuse::Degraded);
                if is_degraded {
                    // The last replica of a set may forget its sessions, or be out of reach.
                    let loses_state = fault.ends_process() || world.has_write_behind();
                    let excuse = if loses_state {
                        Excuse::Eviction
                    } else {
                        Excuse::Outage
                    };
                    excuses.extend(CLIENTS.map(|it| checker.excuse(excuse(it))));
                    excuses.extend(
                        (fault == ServerFault::PowerLoss)
                            .then(|| checker.excuse(Excuse::UnsyncedLoss)),
                    );
                }
                excuses.push(checker.excuse(Excuse::Degraded));
                checker.pauses.allow(&CLIENTS, fault.pause());
                excuses.extend(
                    matches!(fault, ServerFault::FullDisk(_))
                        .then(|| checker.excuse(Excuse::NoSpace)),
                );
                match is_degraded && fault == ServerFault::Stop {
                    true => log::allowing_unclean_stops(|| fault.run(&world.pool, host, lasts)),
                    false => fault.run(&world.pool, host, lasts),
                }
            }
            Fault::Blackout => {
                excuses
                    .extend([Excuse::Degraded, Excuse::UnsyncedLoss].map(|it| checker.excuse(it)));
                excuses.extend(CLIENTS.map(|it| checker.excuse(Excuse::Eviction(it))));
                black_out(&world.pool, lasts);
            }
            Fault::Restore(host) => {
                world.pool.wait_healed();
                let _degraded = checker.excuse(Excuse::Degraded);
                checker.pauses.allow(&CLIENTS, pauses::OF_KILL);
                restore_bricks(&world.pool, host, lasts);
            }
            Fault::BadBlocks(host, seed) => wear_out(&world.pool, host, lasts, Random::new(seed)),
            Fault::CutClient(client) => {
                excuses.push(checker.excuse(match world.has_write_behind() {
                    true => Excuse::Eviction(client),
                    false => Excuse::Outage(client),
                }));
                hold(isolate(client), lasts);
            }
            Fault::CutClientFrom(client, peer) => {
                excuses.push(checker.excuse(Excuse::Eviction(client)));
                hold(both_ways(client, &[peer]), lasts);
            }
            Fault::Congestion(client) => {
                excuses.push(checker.excuse(Excuse::Eviction(client)));
                while_congested(client, || sleep(lasts));
            }
            Fault::FreezeClient(client) => {
                excuses.extend(
                    [Excuse::Eviction(client), Excuse::Stall(client)].map(|it| checker.excuse(it)),
                );
                world.mount_on(client).freeze();
                sleep(lasts);
                world.mount_on(client).thaw();
            }
            Fault::KillClient(client, seed) => {
                excuses.push(checker.excuse(Excuse::CrashLoop));
                kill_repeatedly(world, client, lasts, Random::new(seed))
            }
            Fault::WrongClock(host, error_secs) => {
                excuses.push(checker.excuse(Excuse::WrongTimes));
                set_clock_error(host, error_secs);
                sleep(lasts);
                set_clock_error(host, 0);
            }
        }
        tracing::info!("cleared: {self:?}");
        drop(turn);
        if matches!(self, Fault::Server(..) | Fault::Blackout) {
            // A replica that has only just failed still counts as in sync.
            sleep(Duration::from_secs(1));
            world.pool.wait_healed();
            tracing::info!("healed after {self:?}");
        }
    }
}

pub fn black_out(pool: &Pool, lasts: Duration) {
    cut_power(pool, pool.joined(), lasts);
}

pub fn cut_power(pool: &Pool, hosts: &[Host], lasts: Duration) {
    let cuts = Vec::from_iter(hosts.iter().copied().map(isolate));
    hosts.iter().for_each(|it| pool.power_off(*it));
    sleep(lasts);
    drop(cuts);
    hosts.iter().for_each(|it| pool.start(*it));
}

pub fn restore_bricks(pool: &Pool, host: Host, lasts: Duration) {
    let back_up = || Vec::from_iter(Disk(host).bricks().into_iter().map(Backup::of));
    let backups = pool.while_stopped(&[host], back_up);
    sleep(lasts + Duration::from_secs(1));
    pool.wait_healed();
    pool.while_stopped(&[host], || backups.into_iter().for_each(Backup::restore));
    sleep(Duration::from_secs(1));
    pool.wait_healed();
}

/// Makes blocks of `host` unreadable for the time `lasts`. Then scrubs, which restores the redundancy.
pub fn wear_out(pool: &Pool, host: Host, lasts: Duration, mut random: Random) {
    // A replica that has only just failed still counts as in sync.
    sleep(Duration::from_secs(1));
    pool.wait_healed();
    for path in pool.stored_files() {
        if path.starts_with(Disk(host).path())
            && random.percent(50)
            && let Ok(size @ 1..) = path.metadata().map(|it| it.len())
        {
            bad_blocks::add(host, &path, random.within(0..size));
        }
    }
    sleep(lasts);
    bad_blocks::clear();
    pool.scrub();
    pool.wait_healed();
}

fn kill_repeatedly(world: &World, client: Host, lasts: Duration, mut random: Random) {
    let (mount, until) = (world.mount_on(client), now() + lasts);
    mount.set_trap(Some(random.within(0..120)));
    loop {
        let deadline = now() + random.millis(0..1_000);
        mount.wait_for_trap(|| now() > deadline);
        let _buffers = world
            .has_write_behind()
            .then(|| world.checker.excuse(Excuse::Eviction(client)));
        let _retry = mount
            .kill_client()
            .then(|| world.checker.excuse(Excuse::BrokenRetry(client)));
        let is_last = now() > until;
        mount.set_trap((!is_last).then(|| random.within(0..120)));
        mount.restart_client();
        if is_last {
            return;
        }
    }
}

fn hold(_cut: Cut, lasts: Duration) {
    sleep(lasts);
}

impl ServerFault {
    pub fn ends_process(self) -> bool {
        matches!(
            self,
            ServerFault::Stop | ServerFault::Kill | ServerFault::PowerLoss
        )
    }

    /// Returns the promised pause, if the other replicas are in sync.
    pub fn pause(self) -> Duration {
        match self {
            ServerFault::Stop | ServerFault::Kill | ServerFault::FullDisk(_) => pauses::OF_KILL,
            ServerFault::Freeze
            | ServerFault::PowerLoss
            | ServerFault::Isolate
            | ServerFault::CutFromPeers
            | ServerFault::CutTo(_) => pauses::OF_SILENCE,
        }
    }

    pub fn run(self, pool: &Pool, host: Host, lasts: Duration) {
        match self {
            ServerFault::Stop => pool.while_stopped(&[host], || sleep(lasts)),
            ServerFault::Kill => pool.while_killed(&[host], || sleep(lasts)),
            ServerFault::PowerLoss => cut_power(pool, &[host], lasts),
            ServerFault::Freeze => {
                pool.process(host).stop();
                sleep(lasts);
                pool.process(host).resume();
            }
            ServerFault::Isolate => hold(isolate(host), lasts),
            ServerFault::CutFromPeers => hold(both_ways(host, pool.hosts), lasts),
            ServerFault::CutTo(other) => hold(Cut::new([(host, other)]), lasts),
            ServerFault::FullDisk(left) => {
                Disk(host).fill(left);
                sleep(lasts);
                Disk(host).free();
            }
        }
    }
}
