//! What a seed draws: the pool's shape, its features, the workloads and the faults.

use std::time::Duration;

use crate::episodes::Theme;
use crate::faults::{Fault, ServerFault};
use crate::maintenance::Task;
use crate::os::Host;
use crate::os::disk::{Disks, Format};
use crate::random::Random;
use crate::scenarios::Scenario;
use crate::workload::Workload;

pub const PEERS: [Host; 3] = [Host(0), Host(1), Host(2)];
pub const CLIENTS: [Host; 3] = [Host(3), Host(4), Host(5)];
/// The pool of a secondary, and its client.
pub const FAR_PEERS: [Host; 3] = [Host(6), Host(7), Host(8)];
pub const FAR_CLIENT: Host = Host(9);
/// Has the mounts that an episode makes for itself.
pub const OTHER_CLIENT: Host = Host(10);
/// The peers of the largest pool.
pub const ALL_PEERS: [Host; 6] = [Host(0), Host(1), Host(2), Host(11), Host(12), Host(13)];
pub const HOSTS: usize = 14;
/// How long faults are injected.
pub const DURATION: Duration = Duration::from_secs(40);

#[derive(Debug)]
pub struct Plan {
    pub peers: usize,
    pub replicas: usize,
    pub sets: usize,
    pub disks: Disks,
    /// By client.
    pub mount_options: Vec<&'static str>,
    /// What shrinking may leave out, each with its number and its own generator.
    pub parts: Vec<(usize, Part, Random)>,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Part {
    VolumeOption(&'static str),
    Quota,
    Snapshots,
    SnapshotRestores,
    /// The volume is replicated to a second pool.
    Geo,
    /// That pool has three sets of one replica. So one host can lose a part of a round, and leave a quorum.
    UnreplicatedSecondary,
    /// The volume begins with two peers, and a merge.
    SplitBrain,
    /// The hosts behave as if they had many clients.
    Crowded,
    /// The last peer gets no bricks.
    Witness,
    /// Each peer has two disks, on which the pool places the bricks. Six peers are in three zones.
    Managed,
    /// The last client mounts only the directory of the workloads.
    SubdirectoryMount,
    /// The volume begins with files that a scrub has repaired.
    Archive,
    Workload(Workload),
    Maintenance(Task),
    Fault {
        at: Duration,
        lasts: Duration,
        fault: Fault,
    },
}

pub const WRITE_BEHIND: &str = "performance.write-behind on";
pub const FULL: &str = "write-behind=full";
pub const DIRSYNC: &str = "dirsync";
pub const SPREAD: &str = "cluster.placement file";
pub const QUICK_FAILBACK: &str = "cluster.failback-delay 3";
const SHORT_TIMEOUT: &str = "network.ping-timeout 2";
const VOLUME_OPTIONS: [&str; 6] = [
    WRITE_BEHIND,
    // A part of the reads goes to backups.
    "cluster.read-hash-mode 2",
    SPREAD,
    "cluster.rebal-min-file-size 0",
    "cluster.rebal-throttle aggressive",
    QUICK_FAILBACK,
];
const MOUNT_OPTIONS: [&str; 7] = [
    DIRSYNC,
    "",
    "",
    "",
    "",
    "attribute-timeout=0,entry-timeout=0",
    "direct-io-mode=enable",
];

/// Overrides the disks that a history would have.
pub const DISKS: &str = "MORTAR_SIM_DISKS";
/// As its value, lets no random seed draw real disks.
pub const ANY_SIMULATED: &str = "simulated";
const REAL_DISKS_PERCENT: u64 = 10;
const CROWDED_PERCENT: u64 = 35;
const FORMATS: [&[Format]; 4] = [
    &[Format::Ext4],
    &[Format::Xfs],
    &[Format::Ext4, Format::Xfs],
    &[Format::Xfs, Format::Xfs, Format::Ext4, Format::Ext4],
];

/// Returns what [`DISKS`] selects, or else `usual`.
fn choose_disks(usual: Disks, simulated: Disks) -> Disks {
    match std::env::var(DISKS).as_deref() {
        Err(_) => usual,
        Ok(ANY_SIMULATED) => simulated,
        Ok("real") => Disks::Real,
        Ok("ext4") => Disks::Simulated(&[Format::Ext4]),
        Ok("xfs") => Disks::Simulated(&[Format::Xfs]),
        Ok(other) => {
            panic!("{DISKS}={other} names no disks: use real, {ANY_SIMULATED}, ext4 or xfs")
        }
    }
}

fn draw_disks(random: &mut Random) -> Disks {
    let is_real = random.percent(REAL_DISKS_PERCENT);
    let simulated = Disks::Simulated(random.pick(&FORMATS));
    choose_disks(if is_real { Disks::Real } else { simulated }, simulated)
}

/// Gives each part its number and its generator, and leaves out the `skipped` ones.
fn numbered(
    parts: Vec<Part>,
    skipped: &[usize],
    random: &mut Random,
) -> Vec<(usize, Part, Random)> {
    let all = parts.into_iter().enumerate();
    let all = all.map(|(number, part)| (number, part, random.fork()));
    Vec::from_iter(all.filter(|it| !skipped.contains(&it.0)))
}

impl Plan {
    /// Draws a plan, without the parts whose numbers are in `skipped`.
    pub fn draw(random: &mut Random, skipped: &[usize]) -> Plan {
        let mut parts = Vec::from_iter(VOLUME_OPTIONS.map(Part::VolumeOption));
        parts.push(Part::Quota);
        parts.extend(Task::ALL.map(Part::Maintenance));
        parts.extend(Workload::ALL.map(Part::Workload));
        parts.retain(|_| random.percent(50));
        parts.push(Part::Workload(Workload::Tree));
        let replicas = random.pick(&[2, 2, 2, 3]);
        parts.extend((replicas == 2 && random.percent(20)).then_some(Part::SplitBrain));
        parts.extend((replicas == 2 && random.percent(40)).then_some(Part::Witness));
        parts.extend(random.percent(30).then_some(Part::Archive));
        parts.extend(random.percent(CROWDED_PERCENT).then_some(Part::Crowded));
        // A few kinds of fault per seed meet each other more often than all kinds would.
        let kinds = [(); 3].map(|()| random.below(Fault::KINDS));
        for _ in 0..random.within(1..8) {
            let longest = random.pick(&[300, 3_000, 12_000, 25_000]);
            let (at, lasts) = (
                random.millis(1_000..DURATION.as_millis() as u64),
                random.millis(0..longest),
            );
            let fault = Fault::draw(random.pick(&kinds), random);
            parts.push(Part::Fault { at, lasts, fault });
        }
        if random.percent(40) {
            // A snapshot would keep its huge files, and so the disks full.
            parts.retain(|it| *it != Part::Workload(Workload::Preallocation));
            parts.push(Part::Snapshots);
            parts.extend(random.percent(60).then_some(Part::SnapshotRestores));
            parts.extend(random.percent(50).then_some(Part::Geo));
        }
        let is_buffering = parts.contains(&Part::VolumeOption(WRITE_BEHIND));
        parts.extend(is_buffering.then_some(Part::Workload(Workload::Bursts)));
        // Only that workload expects a mount to lose its log. So the others log only under faults that lose none.
        let all_log = is_buffering && random.percent(30);
        if all_log {
            let mut is_first = true;
            parts.retain(|part| match part {
                Part::Fault {
                    fault: Fault::Server(_, fault),
                    ..
                } => !matches!(fault, ServerFault::FullDisk(_)) && std::mem::take(&mut is_first),
                Part::Fault { fault, .. } => matches!(fault, Fault::WrongClock(..)),
                _ => true,
            });
        }
        Plan {
            parts: numbered(parts, skipped, random),
            peers: PEERS.len(),
            replicas,
            sets: random.pick(&[1, 2, 3]),
            mount_options: Vec::from_iter(CLIENTS.map(|_| {
                if all_log {
                    FULL
                } else {
                    random.pick(&MOUNT_OPTIONS)
                }
            })),
            disks: draw_disks(random),
        }
    }

    /// Draws a pool on which the episodes of `theme` can run, without the parts whose numbers are in `skipped`.
    pub fn draw_for_episodes(theme: Theme, random: &mut Random, skipped: &[usize]) -> Plan {
        let buffering = Part::VolumeOption(WRITE_BEHIND);
        let needed = match theme {
            Theme::Logs => vec![buffering.clone(), Part::Quota],
            Theme::Geo if random.percent(85) => vec![Part::Geo, Part::UnreplicatedSecondary],
            Theme::Geo | Theme::Sites => vec![Part::Geo],
            Theme::Directories | Theme::Stalls if random.percent(50) => vec![buffering.clone()],
            Theme::Space => vec![Part::VolumeOption(QUICK_FAILBACK)],
            Theme::Disks if random.percent(10) => vec![Part::Managed, Part::Geo],
            Theme::Disks => vec![Part::Managed],
            Theme::Durability
            | Theme::Crashes
            | Theme::Failovers
            | Theme::Directories
            | Theme::Stalls
            | Theme::Refusals
            | Theme::Takeovers
            | Theme::Snapshots
            | Theme::Damage
            | Theme::Checksums
            | Theme::Jobs => Vec::new(),
        };
        let mut parts = Vec::from_iter(VOLUME_OPTIONS.map(Part::VolumeOption));
        parts.extend([Part::Quota, Part::SubdirectoryMount]);
        parts.retain(|it| !needed.contains(it) && random.percent(50));
        parts.extend(needed);
        parts.extend(random.percent(CROWDED_PERCENT).then_some(Part::Crowded));
        // A buffered change of attributes cannot be refused.
        parts.retain(|it| theme != Theme::Refusals || *it != buffering || random.percent(50));
        // A create is logged only in the set of its directory.
        parts.retain(|it| {
            theme != Theme::Logs || *it != Part::VolumeOption(SPREAD) || random.percent(30)
        });
        let peers = match theme {
            Theme::Geo | Theme::Sites | Theme::Failovers => PEERS.len(),
            Theme::Disks => random.pick(&[3, 4, 6, 6, 6, 6]),
            Theme::Stalls
            | Theme::Takeovers
            | Theme::Directories
            | Theme::Refusals
            | Theme::Jobs
            | Theme::Space => random.pick(&[3, 3, 3, 3, 4]),
            _ => random.pick(&[1, 2, 3, 3, 3, 3, 3, 3, 4, 5, 6]),
        };
        let replicas = match theme {
            // No failover cuts off the stalled primary of a single replica.
            Theme::Stalls | Theme::Crashes => random.pick(&[1, 1, 1, 1, 1, 2]),
            Theme::Failovers => 2,
            Theme::Disks => random.pick(&[2, 2, 2, 3]),
            Theme::Refusals => random.pick(&[2, 3, 3]),
            Theme::Directories | Theme::Jobs | Theme::Space => {
                random.pick(&[1, 2, 2, 2, 2, 2, 2, 3])
            }
            _ => random.pick(&[1, 2, 2, 2, 2, 3]),
        };
        let replicas = replicas.min(peers);
        parts.extend(
            (replicas == 2 && peers > 2 && theme != Theme::Disks && random.percent(40))
                .then_some(Part::Witness),
        );
        parts.extend(
            random
                .percent(80)
                .then_some(Part::VolumeOption(SHORT_TIMEOUT)),
        );
        let (sets, may_log) = match theme {
            Theme::Space => (1, false),
            Theme::Disks => (random.pick(&[1, 2, 3]), false),
            Theme::Logs | Theme::Crashes | Theme::Directories | Theme::Stalls => {
                (random.pick(&[2, 3]), false)
            }
            // A lock and its data are mostly in different sets.
            Theme::Takeovers => (random.pick(&[1, 2, 2, 2, 2, 3]), false),
            Theme::Failovers | Theme::Sites | Theme::Jobs | Theme::Damage | Theme::Checksums => {
                (random.pick(&[1, 1, 2]), false)
            }
            Theme::Durability | Theme::Refusals | Theme::Geo => (random.pick(&[1, 2, 2, 3]), false),
            Theme::Snapshots => (
                random.pick(&[1, 2, 2, 3]),
                replicas > 1 && random.percent(50),
            ),
        };
        let mount_options = CLIENTS.map(|_| match may_log && parts.contains(&buffering) {
            true if random.percent(70) => FULL,
            _ if theme == Theme::Durability && random.percent(30) => DIRSYNC,
            _ => random.pick(&MOUNT_OPTIONS),
        });
        let mut disks = draw_disks(random);
        if [
            Theme::Refusals,
            Theme::Directories,
            Theme::Crashes,
            Theme::Failovers,
            Theme::Disks,
        ]
        .contains(&theme)
            && disks == Disks::Real
        {
            disks = Disks::Simulated(random.pick(&FORMATS));
        }
        Plan {
            parts: numbered(parts, skipped, random),
            peers,
            replicas,
            sets,
            mount_options: mount_options.to_vec(),
            disks,
        }
    }

    /// Returns the setup of `scenario`.
    pub fn of(scenario: &Scenario, random: &mut Random) -> Plan {
        Plan {
            peers: scenario.peers,
            replicas: scenario.replicas,
            sets: scenario.sets,
            disks: choose_disks(scenario.disks, scenario.disks),
            mount_options: vec![scenario.mount_options; CLIENTS.len()],
            parts: numbered(scenario.parts.to_vec(), &[], random),
        }
    }

    pub fn has(&self, part: &Part) -> bool {
        self.parts.iter().any(|it| it.1 == *part)
    }

    /// Returns the peers that may have bricks.
    pub fn brick_hosts(&self) -> &'static [Host] {
        &ALL_PEERS[..self.peers - usize::from(self.has(&Part::Witness))]
    }

    /// Returns the times at which each fault begins and ends.
    pub fn fault_times(&self) -> impl Iterator<Item = [Duration; 2]> {
        self.parts.iter().filter_map(|(_, part, _)| match part {
            Part::Fault { at, lasts, .. } => Some([*at, *at + *lasts]),
            _ => None,
        })
    }
}

impl std::fmt::Display for Plan {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Plan {
            peers,
            replicas,
            sets,
            disks,
            mount_options,
            parts,
        } = self;
        writeln!(
            f,
            "{peers} peers, {sets} sets of {replicas} replicas, disks {disks:?}, mount options {mount_options:?}"
        )?;
        parts
            .iter()
            .try_for_each(|(number, part, _)| writeln!(f, "part {number}: {part:?}"))
    }
}
