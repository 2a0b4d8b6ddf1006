//! A pool that places the bricks of its volume by itself: its disks, and what the planner says and does.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use serde_json::Value;

use crate::os::Host;
use crate::os::disk::Disk;
use crate::os::log::planner_events;
use crate::os::network::address_of;
use crate::os::scheduler::{now, sleep};
use crate::plan::ALL_PEERS;
use crate::pool::{Pool, eventually_every};

pub const REBUILD_DELAY: Duration = Duration::from_secs(12);
/// The planner's interval.
pub const POLL: Duration = Duration::from_secs(3);
const ZONES: usize = 3;

/// One line of `disk plan`.
#[derive(Debug, PartialEq)]
pub struct PlanLine {
    pub outlook: String,
    pub text: String,
}

/// Returns `HOST:/PATH` of a disk.
pub fn disk_name(host: Host, path: &Path) -> String {
    format!("{}:{}", address_of(host), path.display())
}

/// Sleeps until the planner has taken `count` more steps, or for `limit`.
pub fn wait_for_steps(count: usize, limit: Duration) {
    let (wanted, deadline) = (planner_events() + count, now() + limit);
    while planner_events() < wanted && now() < deadline {
        sleep(Duration::from_millis(2));
    }
}

impl Pool {
    /// Gives each peer two disks, and the largest pool its zones. Returns the words that ask `volume create` for `sets`.
    pub fn install_disks(&self, sets: usize) -> String {
        for host in self.joined() {
            Disk(*host).install(&Disk(*host).both_paths()[1]);
            if self.joined().len() == ALL_PEERS.len() {
                let zone = self.zone_of(*host)[0].0;
                self.command(&format!("peer zone {} rack{zone}", address_of(*host)));
            }
        }
        self.add_disks(self.joined(), "");
        format!("sets {sets}")
    }

    /// Repeats `mortar WORDS` until it succeeds.
    pub fn command(&self, words: &str) -> String {
        eventually_every(POLL / 3, &format!("'{words}' succeeds"), || {
            self.mortar(words)
        })
    }

    pub fn add_disks(&self, hosts: &[Host], flags: &str) {
        let disks = hosts
            .iter()
            .flat_map(|host| Disk(*host).both_paths().map(|it| disk_name(*host, &it)));
        self.command(&format!(
            "disk add {flags} {}",
            Vec::from_iter(disks).join(" ")
        ));
    }

    /// Returns the hosts in the zone of `host`.
    pub fn zone_of(&self, host: Host) -> Vec<Host> {
        let at = self.joined().iter().position(|it| *it == host).unwrap();
        match self.joined().len() == ALL_PEERS.len() {
            true => self
                .joined()
                .iter()
                .copied()
                .skip(at % ZONES)
                .step_by(ZONES)
                .collect(),
            false => vec![host],
        }
    }

    /// Returns the lines of `disk plan` about the volume, and about the planner as a whole.
    pub fn plan(&self) -> Result<Vec<PlanLine>, String> {
        let plan: Value = serde_json::from_str(&self.mortar("disk plan --json")?).unwrap();
        let lines = plan["plan"].as_array().unwrap().iter().filter(|it| {
            it["outlook"] != "advice"
                && (it["volume"] == "v" || !it["text"].as_str().unwrap().contains(":/"))
        });
        let line = |it: &Value| PlanLine {
            outlook: it["outlook"].as_str().unwrap().to_owned(),
            text: it["text"].as_str().unwrap().to_owned(),
        };
        Ok(lines.map(line).collect())
    }

    /// Waits until a line of the plan has `text`.
    pub fn wait_for_plan(&self, text: &str) {
        eventually_every(POLL / 3, &format!("the plan says '{text}'"), || {
            let plan = self.mortar("disk plan")?;
            plan.contains(text).then_some(()).ok_or(plan)
        });
    }

    /// Waits until the planner has nothing left to do. Checks that the replicas of each set are in different zones.
    pub fn wait_until_planned(&self, replicas: usize) {
        let sets = eventually_every(POLL / 2, "the planner has finished", || {
            let (plan, bricks) = (self.plan()?, self.bricks());
            // A peer that has just returned may still list a brick that has left.
            let is_done = plan.is_empty()
                && bricks.len().is_multiple_of(replicas)
                && self.check_healed().is_ok();
            is_done.then_some(bricks).ok_or(format!("{plan:?}"))
        });
        for set in sets
            .chunks(replicas)
            .filter(|it| it.iter().all(|it| it.contains("mortar-bricks")))
        {
            let zones = BTreeSet::from_iter(set.iter().map(|it| self.zone_of(self.host_of(it))));
            assert_eq!(zones.len(), replicas, "the replicas {set:?} share a zone");
        }
    }

    /// Returns the host of the brick or disk `name`.
    pub fn host_of(&self, name: &str) -> Host {
        let mut hosts = self.joined().iter().copied();
        hosts
            .find(|it| name.starts_with(&format!("{}:", address_of(*it))))
            .unwrap()
    }
}
