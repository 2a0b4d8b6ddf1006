//! The events that are injected into the pool while the workers run.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use super::PEERS;
use crate::cluster::{CLI_TIMEOUT, Cluster, Host, VOLUME};
use crate::simulator::Random;

/// The hosts of each replica set. The third set is added later.
const SETS: [[&str; 2]; 3] = [["gfs01", "gfs02"], ["gfs03", "gfs04"], ["gfs02", "gfs03"]];
/// Range of fault durations. It spans the 5 s after which a silent host is evicted.
const FAULT_MS: (u64, u64) = (1_000, 8_000);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Event {
    /// Partitions the hosts of set 0 from those of set 1. Clients still reach all hosts.
    PartitionSets,
    KillHost,
    KillSet,
    AddSet,
    Rebalance,
    /// Backs up the bricks of the set that the disaster will hit.
    BackUpSet,
    /// Wipes all data directories and restores the registry from its initial backup.
    OldRegistry,
}

impl Event {
    /// Generates a random sequence of three faults, a set backup and some of the other events.
    pub fn plan(random: &mut Random) -> Vec<Event> {
        use Event::{AddSet, BackUpSet, KillHost, KillSet, OldRegistry, PartitionSets, Rebalance};
        let mut fault = || [PartitionSets, KillHost, KillSet][random.below(3)];
        let mut plan = vec![PartitionSets, fault(), fault()];
        for (event, percent) in [
            (BackUpSet, 100),
            (AddSet, 70),
            (Rebalance, 40),
            (OldRegistry, 60),
        ] {
            if random.chance(percent) {
                plan.insert(random.below(plan.len() + 1), event);
            }
        }
        plan
    }

    pub fn name(self) -> &'static str {
        match self {
            Event::PartitionSets => "partitions between sets",
            Event::KillHost => "killed hosts",
            Event::KillSet => "killed sets",
            Event::AddSet => "added sets",
            Event::Rebalance => "rebalances",
            Event::BackUpSet => "backups of a set",
            Event::OldRegistry => "restores of an old registry",
        }
    }
}

pub struct Pool<'a> {
    pub cluster: &'a Cluster,
    pub sets: usize,
    /// Index of the replica set that the disaster hits.
    pub victim: usize,
    registry_backup: PathBuf,
}

impl<'a> Pool<'a> {
    /// Creates a pool with a volume of two replica sets, picks the victim set, and backs up the
    /// registry.
    pub fn create(cluster: &'a Cluster, random: &mut Random) -> Self {
        let pool = Pool {
            cluster,
            sets: 2,
            victim: random.below(2),
            registry_backup: cluster.scratch_dir("backup").join("pool.json"),
        };
        cluster.bootstrap_with_bricks(&PEERS, &[pool.specs(0), pool.specs(1)].concat(), 2);
        pool.mortar(&format!(
            "registry backup {}",
            pool.registry_backup.display()
        ));
        pool
    }

    pub fn hosts(&self, set: usize) -> [&'a Host; 2] {
        SETS[set].map(|name| self.cluster.host(name))
    }

    pub fn brick_dir(set: usize) -> String {
        format!("set{set}")
    }

    pub fn specs(&self, set: usize) -> [String; 2] {
        self.hosts(set)
            .map(|host| host.brick_spec(&Self::brick_dir(set)))
    }

    pub fn mortar(&self, words: &str) -> String {
        self.cluster.mortar(PEERS[0], words).ok()
    }

    /// Kills the hosts of the victim set, runs `script` in the parent directory of each of its
    /// bricks, and restarts the hosts. `$b` is the brick directory.
    pub fn with_victim_down(&self, script: &str) {
        let hosts = self.hosts(self.victim);
        hosts.iter().for_each(|host| host.freeze_brickd());
        hosts.iter().for_each(|host| host.kill_brickd());
        let script = format!("set -e; b={}; {script}", Self::brick_dir(self.victim));
        for host in hosts {
            crate::cluster::run(host.script(&host.brick(""), &script), CLI_TIMEOUT).ok();
        }
        hosts.iter().for_each(|host| host.start_brickd());
    }

    /// Injects `event` while the workers run, then waits until all replicas are in sync.
    pub fn inject_online(&mut self, event: Event, random: &mut Random) {
        let lasts = Duration::from_millis(random.between(FAULT_MS.0, FAULT_MS.1));
        let kill = |hosts: &[&Host]| {
            hosts.iter().for_each(|host| host.kill_brickd());
            std::thread::sleep(lasts);
            hosts.iter().for_each(|host| host.start_brickd());
        };
        match event {
            Event::PartitionSets => {
                for one in self.hosts(0) {
                    self.hosts(1)
                        .iter()
                        .for_each(|other| one.drop_between(other));
                }
                std::thread::sleep(lasts);
                self.hosts(0)
                    .iter()
                    .for_each(|host| host.clear_packet_filters());
            }
            Event::KillHost => kill(&[self.cluster.host(PEERS[random.below(PEERS.len())])]),
            Event::KillSet => kill(&self.hosts(random.below(self.sets))),
            Event::AddSet => {
                let bricks = self.specs(self.sets).join(" ");
                self.mortar(&format!("volume add-brick {VOLUME} {bricks} force"));
                self.sets += 1;
                std::thread::sleep(lasts);
            }
            Event::Rebalance => {
                self.mortar(&format!(
                    "volume set {VOLUME} cluster.rebal-min-file-size 0"
                ));
                self.mortar(&format!("volume rebalance {VOLUME} start"));
                std::thread::sleep(lasts);
            }
            Event::BackUpSet => self.with_victim_down("cp -a $b backup"),
            Event::OldRegistry => {}
        }
        self.cluster.wait_in_sync(VOLUME);
    }

    /// Injects `event` if it needs the volume unmounted, as restoring an old registry does.
    pub fn inject_offline(&self, event: Event) {
        if event != Event::OldRegistry {
            return;
        }
        let peers = PEERS.map(|name| self.cluster.host(name));
        peers.iter().for_each(|host| host.kill_brickd());
        for host in peers {
            fs::remove_dir_all(host.data_dir()).expect("remove the data directory");
            host.start_brickd();
        }
        self.mortar(&format!(
            "registry restore {}",
            self.registry_backup.display()
        ));
        for peer in &PEERS[1..] {
            let token = crate::runner::Variant::Secured
                .is_active()
                .then(|| format!("--token {}", self.cluster.host(peer).token()));
            self.mortar(&format!("peer probe {peer} {}", token.unwrap_or_default()));
        }
        self.cluster.wait_in_sync(VOLUME);
    }
}
