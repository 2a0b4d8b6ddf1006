//! Schedules, injects and clears the simulated faults.

use brickd_replica::core::DeathCause;

use super::Bug;
use super::message::{ClientNo, Event, HostNo};
use super::world::World;

/// No fault is injected before this time, so that the replica set can start.
const FIRST_FAULT_MS: u64 = 1_500;
/// Maximum time that a machine freezes together with its clock. It is less than the gap between the
/// lease and the ping timeout, because no clock can protect a replica that wakes up later.
const FREEZE_MAX_MS: u64 = 1_800;
/// Maximum size of a clock jump or step: three hours.
const CLOCK_STEP_MAX_MS: u64 = 3 * 3_600_000;
/// Latest start time of a fault.
const LAST_FAULT_MS: u64 = 22_000;
/// Range of the duration of a partition between two hosts with colocated clients.
const PARTITION_MS: (u64, u64) = (6_000, 18_000);
/// Time after which a partitioned replica has usually continued standalone.
const STANDALONE_AFTER_MS: u64 = 5_000;
/// How long clients keep issuing operations after the last fault is cleared.
pub const CLIENT_RUNOUT_MS: u64 = 3_000;

/// A temporary fault.
#[derive(Clone, Debug)]
pub enum Fault {
    /// SIGKILL. The page cache survives.
    Kill(HostNo),
    /// Power loss. Any part of the unsynced data may be lost.
    PowerCut(HostNo),
    /// A graceful stop. The other replicas receive a goodbye.
    Stop(HostNo),
    /// The disk rejects all changes until the brick is restarted.
    DiskFails(HostNo),
    /// Disk I/O blocks until the given time, without failing.
    DiskHangs(HostNo, u64),
    /// Disk I/O is slow until the given time.
    DiskSlow(HostNo, u64),
    /// The disk has no free space for changes that allocate.
    DiskFull(HostNo),
    /// The process is paused until the given time.
    Pause(HostNo, u64),
    /// The machine and its clock are frozen until the given time.
    Freeze(HostNo, u64),
    /// The monotonic clock jumps ahead by the given ms, as after a suspend.
    ClockJumps(HostNo, u64),
    /// The wall clock is stepped by the given ms: forward if the flag is set, otherwise back.
    WallClockSteps(HostNo, u64, bool),
    /// The data directory is lost. The peer gets a new identity, and its brick is not served until
    /// it rejoins the pool.
    Wipe(HostNo),
    /// A one-way partition from the first host to the second.
    CutOneWay(HostNo, HostNo),
    /// A two-way partition between two hosts.
    CutLink(HostNo, HostNo),
    /// A host is partitioned from all others.
    Isolate(HostNo),
    /// A firewall rejects traffic between two hosts: connections are reset and refused immediately.
    Refuse(HostNo, HostNo),
    /// A client is partitioned from a host.
    CutClient(ClientNo, HostNo),
}

impl Fault {
    /// Sets the end time of a disk hang to `until`. Returns any other fault unchanged.
    fn until(self, until: u64) -> Self {
        match self {
            Fault::DiskHangs(host, _) => Fault::DiskHangs(host, until),
            other => other,
        }
    }

    /// Returns the index of this fault's kind in [`Fault::KINDS`].
    fn kind(&self) -> u32 {
        match self {
            Fault::Kill(_) => 0,
            Fault::PowerCut(_) => 1,
            Fault::Stop(_) => 2,
            Fault::DiskFails(_) => 3,
            Fault::DiskHangs(..) => 4,
            Fault::DiskSlow(..) => 5,
            Fault::DiskFull(_) => 6,
            Fault::Pause(..) => 7,
            Fault::Freeze(..) => 8,
            Fault::ClockJumps(..) => 9,
            Fault::Wipe(_) => 10,
            Fault::CutOneWay(..) => 11,
            Fault::CutLink(..) => 12,
            Fault::Isolate(_) => 13,
            Fault::Refuse(..) => 14,
            Fault::CutClient(..) => 15,
            Fault::WallClockSteps(..) => 16,
        }
    }

    /// The name of each kind of fault, by index.
    pub const KINDS: [&str; 17] = [
        "kill",
        "power cut",
        "stop",
        "disk failure",
        "disk hang",
        "slow disk",
        "full disk",
        "process pause",
        "machine freeze",
        "clock jump",
        "wiped data directory",
        "one-way partition",
        "link cut",
        "isolation",
        "refusal",
        "client cut off",
        "step of the wall clock",
    ];
}

impl World {
    pub fn plan_faults(&mut self) {
        let count = self.random.between(1, 7);
        self.summary.faults = count as usize;
        self.faults_end_at = FIRST_FAULT_MS;
        let mut begin = FIRST_FAULT_MS;
        if self.clients_colocated {
            // Long enough for a split-brain, which the other faults then overlap.
            let cut = begin + self.random.between(0, 1_000);
            let lasts = self.random.between(PARTITION_MS.0, PARTITION_MS.1);
            self.add_fault(Fault::CutLink(0, 1), cut, cut + lasts);
            if self.random.chance(50) {
                let host = self.random.below(self.replicas.len());
                let at = cut + self.random.between(STANDALONE_AFTER_MS, PARTITION_MS.1);
                let back = at + self.random.between(50, 2_000);
                self.add_fault(Fault::PowerCut(host), at, back);
            }
        }
        for _ in 0..count {
            // Faults often start close together, because overlaps expose the most bugs.
            begin = if self.random.chance(40) {
                begin + self.random.between(0, 600)
            } else {
                begin + self.random.between(0, 7_000)
            };
            begin = begin.min(LAST_FAULT_MS);
            let lasts = match self.random.below(4) {
                0 => self.random.between(50, 250),
                1 => self.random.between(250, 3_000),
                2 => self.random.between(3_000, 9_000),
                _ => self.random.between(4_500, 14_000),
            };
            let hangs = self.random.below(16_000) as u64;
            let fault = self.pick_fault(begin, begin + lasts);
            let lasts = lasts
                + if matches!(fault, Fault::DiskHangs(..)) {
                    hangs
                } else {
                    0
                };
            let fault = fault.until(begin + lasts);
            self.add_fault(fault, begin, begin + lasts);
        }
    }

    fn add_fault(&mut self, fault: Fault, begin: u64, end: u64) {
        let number = self.faults.len();
        self.summary.kinds |= 1 << fault.kind();
        self.faults.push(fault);
        self.schedule(begin, Event::Fault(number));
        self.schedule(end, Event::ClearFault(number));
        self.faults_end_at = self.faults_end_at.max(end);
    }

    fn pick_fault(&mut self, begin: u64, until: u64) -> Fault {
        let host = self.random.below(self.hosts.len());
        let replica = self.random.below(self.replicas.len());
        let other = (host + 1 + self.random.below(self.hosts.len() - 1)) % self.hosts.len();
        match self.random.below(26) {
            0..6 => Fault::Kill(if self.random.chance(80) {
                replica
            } else {
                host
            }),
            6..10 => Fault::PowerCut(replica),
            10 | 11 => Fault::Pause(replica, until),
            12 => Fault::CutOneWay(host, other),
            13 | 14 => Fault::CutLink(host, other),
            15 => Fault::Refuse(host, other),
            16 | 17 => Fault::Isolate(host),
            18 => Fault::Stop(replica),
            19 => Fault::DiskFails(replica),
            20 => Fault::DiskHangs(replica, until),
            21 => Fault::DiskSlow(replica, until),
            22 => Fault::DiskFull(replica),
            23 => self.pick_clock_fault(replica, begin),
            24 => self.pick_wipe(host),
            _ => Fault::CutClient(self.random.below(2), replica),
        }
    }

    fn pick_clock_fault(&mut self, replica: HostNo, begin: u64) -> Fault {
        match self.random.below(3) {
            0 => Fault::ClockJumps(replica, self.random.between(100, CLOCK_STEP_MAX_MS)),
            1 => Fault::Freeze(replica, begin + self.random.between(50, FREEZE_MAX_MS)),
            _ => {
                let step_ms = self.random.between(1, CLOCK_STEP_MAX_MS);
                Fault::WallClockSteps(replica, step_ms, self.random.chance(50))
            }
        }
    }

    /// Returns a fault that wipes `host`, or one that only kills it if a wipe is already planned or
    /// there are fewer than three voters.
    fn pick_wipe(&mut self, host: HostNo) -> Fault {
        let wiped = self
            .faults
            .iter()
            .any(|fault| matches!(fault, Fault::Wipe(_)));
        if wiped || self.registry.voters < 3 {
            Fault::Kill(host)
        } else {
            Fault::Wipe(host)
        }
    }

    pub fn inject(&mut self, number: usize) {
        let fault = self.faults[number].clone();
        self.trace(|| format!("fault {number}: {fault:?}"));
        match fault {
            Fault::Kill(host) => self.end_host(host, true),
            Fault::PowerCut(host) => self.end_host(host, false),
            Fault::Stop(host) => self.stop_host(host),
            Fault::DiskFails(host) => self.fail_disk(host),
            Fault::Pause(host, until) => {
                let host = &mut self.hosts[host];
                host.paused_until = host.paused_until.max(until);
            }
            Fault::DiskHangs(host, until) => {
                let host = &mut self.hosts[host];
                host.hung_until = host.hung_until.max(until);
            }
            Fault::DiskSlow(host, until) => {
                let host = &mut self.hosts[host];
                host.slow_until = host.slow_until.max(until);
            }
            Fault::DiskFull(host) => self.hosts[host].full += 1,
            Fault::Freeze(host, until) => {
                let frozen_ms = until.saturating_sub(self.now);
                let host = &mut self.hosts[host];
                if host.paused_until <= self.now {
                    host.paused_until = until;
                    host.frozen_ms += frozen_ms;
                }
            }
            Fault::ClockJumps(host, ahead_ms) => self.hosts[host].offset_ms += ahead_ms,
            Fault::WallClockSteps(host, step_ms, ahead) => {
                let wall_ms = &mut self.hosts[host].wall_ms;
                *wall_ms = if ahead {
                    *wall_ms + step_ms
                } else {
                    *wall_ms - step_ms
                };
            }
            Fault::Wipe(host) => {
                self.end_host(host, true);
                self.hosts[host].wiped = true;
            }
            Fault::CutOneWay(from, to) => self.network.cut(from, to),
            Fault::CutLink(..) | Fault::Isolate(_) => {
                for (from, to) in self.cut_directions(&fault) {
                    self.network.cut(from, to);
                }
            }
            Fault::Refuse(a, b) => {
                self.network.cut(a, b);
                self.network.cut(b, a);
                self.refuse(a, b);
            }
            Fault::CutClient(client, host) => self.network.cut_client(client, host),
        }
    }

    pub fn clear_fault(&mut self, number: usize) {
        let fault = self.faults[number].clone();
        self.trace(|| format!("fault {number} cleared: {fault:?}"));
        match fault {
            Fault::Kill(host) | Fault::PowerCut(host) => self.start_host(host),
            Fault::Stop(host) | Fault::DiskFails(host) => {
                self.end_host(host, true);
                self.start_host(host);
            }
            Fault::Pause(..)
            | Fault::Freeze(..)
            | Fault::ClockJumps(..)
            | Fault::WallClockSteps(..)
            | Fault::DiskHangs(..)
            | Fault::DiskSlow(..) => {}
            Fault::DiskFull(host) => self.hosts[host].full -= 1,
            Fault::Wipe(host) => self.readmit_wiped_host(number, host),
            Fault::Refuse(a, b) => {
                self.network.restore(a, b);
                self.network.restore(b, a);
            }
            Fault::CutOneWay(from, to) => self.network.restore(from, to),
            Fault::CutLink(..) | Fault::Isolate(_) => {
                for (from, to) in self.cut_directions(&fault) {
                    self.network.restore(from, to);
                }
            }
            Fault::CutClient(client, host) => self.network.restore_client(client, host),
        }
    }

    /// Readmits the wiped `host` as a new peer and restarts its brick. Retries clearing fault
    /// `number` later if no other host has quorum.
    fn readmit_wiped_host(&mut self, number: usize, host: HostNo) {
        let decided = (0..self.hosts.len()).any(|other| other != host && self.has_quorum(other));
        if decided {
            self.hosts[host].wiped = false;
            self.start_host(host);
        } else {
            self.schedule(self.now + 500, Event::ClearFault(number));
        }
    }

    /// Resets all connections between hosts `a` and `b`, and delivers a refused connection to each.
    fn refuse(&mut self, a: HostNo, b: HostNo) {
        for conn in 0..self.network.conns.len() {
            let ends = &self.network.conns[conn];
            if [(a, b), (b, a)].contains(&(ends.from.0, ends.to.0)) {
                self.break_conn(conn, 1, 5);
            }
        }
        for (host, other) in [(a, b), (b, a)] {
            if host.max(other) < self.replicas.len() && self.is_running(host) {
                self.on_refused(host, other);
            }
        }
    }

    /// Handles a connection that `other` refused to `host`. Does nothing unless
    /// [`Bug::RefusedIsDead`] is planted; broken streams are reported separately.
    fn on_refused(&mut self, host: HostNo, other: HostNo) {
        let brick = World::brick(other);
        if self.bug == Bug::RefusedIsDead {
            self.with_core(host, |core, now| {
                let in_sync = core.in_sync();
                let listed = in_sync.iter().find(|(of, _)| *of == brick);
                listed.map_or_else(Vec::new, |(_, incarnation)| {
                    core.on_replica_gone(brick, *incarnation, DeathCause::ProcessDied, now)
                })
            });
        }
    }

    fn cut_directions(&self, fault: &Fault) -> Vec<(HostNo, HostNo)> {
        match fault {
            Fault::CutLink(a, b) => vec![(*a, *b), (*b, *a)],
            Fault::Isolate(host) => (0..self.hosts.len())
                .filter(|other| other != host)
                .flat_map(|other| [(*host, other), (other, *host)])
                .collect(),
            _ => Vec::new(),
        }
    }
}
