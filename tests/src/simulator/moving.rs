//! Migrates a replica set to other disks (`volume remove-brick`): the set doubles its replicas,
//! then drops the old ones one at a time.

use super::message::{Event, HostNo};
use super::world::World;

/// Initial number of replicas. The same number is added.
const COPIES: usize = 2;
/// Latest time at which the administrator starts the migration.
const BEGINS_BY_MS: u64 = 9_000;
/// Interval between two checks of the migration.
const LOOK_MS: u64 = 100;
/// Interval at which each host refreshes its registry view, even without changes.
const VIEWED_MS: u64 = 5_000;
/// A stopped replica that has not left the epoch within this time is restarted.
const OUT_WITHIN_MS: u64 = 22_000;

/// The progress of a migration.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stage {
    /// The new replicas have not been added yet.
    Waits,
    /// The new replicas are being healed.
    Fills,
    /// This old replica is the next to be stopped.
    Frees(HostNo),
    /// This old replica was stopped at the given time.
    Stops(HostNo, u64),
    /// All old replicas have been removed.
    Done,
}

impl World {
    /// Schedules a migration of the replica set at a random time in the run.
    pub fn plan_move(&mut self) {
        self.moves = Some(Stage::Waits);
        self.registry.bricks = (0..COPIES).collect();
        let at = self.random.between(1_000, BEGINS_BY_MS);
        self.at(at, Event::Move);
    }

    pub fn on_move(&mut self) {
        let Some(stage) = self.moves else { return };
        // A host stays up after its brick is stopped.
        for host in 0..COPIES {
            if self.hosts[host].retired && self.copies[host].life == 0 {
                self.hosts[host].up = true;
            }
        }
        // Each step changes the registry, so it needs quorum.
        let decides = (0..self.hosts.len()).any(|host| self.has_quorum(host));
        let next = if decides { self.go_on(stage) } else { stage };
        if next != stage {
            self.trace(|| format!("migration stage: {next:?}"));
        }
        self.moves = Some(next);
        // Each host refreshes its registry view periodically.
        if self.now % VIEWED_MS < LOOK_MS {
            self.push_views();
        }
        if next != Stage::Done {
            self.at(self.now + LOOK_MS, Event::Move);
        }
    }

    fn go_on(&mut self, stage: Stage) -> Stage {
        let listed = |host: HostNo| {
            let mut in_sync = self.registry.epoch.in_sync.iter();
            in_sync.any(|copy| copy.brick == World::brick(host).0)
        };
        let new = COPIES..2 * COPIES;
        match stage {
            Stage::Waits => {
                self.registry.bricks.extend(new.clone());
                self.push_views();
                new.for_each(|host| self.start_host(host));
                Stage::Fills
            }
            Stage::Fills if new.clone().all(listed) => Stage::Frees(0),
            Stage::Fills => Stage::Fills,
            // Keep the old replica until a new one is in sync and running.
            Stage::Frees(host) if !new.clone().any(|other| listed(other) && self.runs(other)) => {
                Stage::Frees(host)
            }
            Stage::Frees(host) => {
                self.hosts[host].retired = true;
                self.stop_host(host);
                Stage::Stops(host, self.now)
            }
            Stage::Stops(host, _) if !listed(host) && host + 1 < COPIES => Stage::Frees(host + 1),
            Stage::Stops(host, _) if !listed(host) => {
                self.registry.bricks = new.collect();
                self.push_views();
                Stage::Done
            }
            Stage::Stops(_, since) if self.now > since + OUT_WITHIN_MS => {
                for old in 0..COPIES {
                    self.hosts[old].retired = false;
                    self.start_host(old);
                }
                Stage::Fills
            }
            Stage::Stops(..) | Stage::Done => stage,
        }
    }
}
