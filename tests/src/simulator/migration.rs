//! Migrates a replica set to other disks (`volume remove-brick`): the set doubles its replicas,
//! then drops the old ones one at a time.

use super::message::{Event, HostNo};
use super::world::World;

/// Initial number of replicas. The same number is added.
const REPLICAS: usize = 2;
/// Latest time at which the administrator starts the migration.
const BEGINS_BY_MS: u64 = 9_000;
/// Interval between two checks of the migration.
const POLL_MS: u64 = 100;
/// Interval at which each host refreshes its registry view, even without changes.
const VIEW_REFRESH_MS: u64 = 5_000;
/// A stopped replica that has not left the epoch within this time is restarted.
const REMOVAL_TIMEOUT_MS: u64 = 22_000;

/// The progress of a migration.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MigrationStage {
    /// The new replicas have not been added yet.
    Pending,
    /// The new replicas are being healed.
    Healing,
    /// This old replica is the next to be stopped.
    Retiring(HostNo),
    /// This old replica was stopped at the given time.
    Stopped(HostNo, u64),
    /// All old replicas have been removed.
    Done,
}

impl World {
    /// Schedules a migration of the replica set at a random time in the run.
    pub fn plan_migration(&mut self) {
        self.migration = Some(MigrationStage::Pending);
        self.registry.bricks = (0..REPLICAS).collect();
        let at = self.random.between(1_000, BEGINS_BY_MS);
        self.schedule(at, Event::Migrate);
    }

    pub fn on_migrate(&mut self) {
        let Some(stage) = self.migration else { return };
        // A host stays up after its brick is stopped.
        for host in 0..REPLICAS {
            if self.hosts[host].retired && self.replicas[host].incarnation == 0 {
                self.hosts[host].up = true;
            }
        }
        // Each step changes the registry, so it needs quorum.
        let has_quorum = (0..self.hosts.len()).any(|host| self.has_quorum(host));
        let next = if has_quorum {
            self.advance_migration(stage)
        } else {
            stage
        };
        if next != stage {
            self.trace(|| format!("migration stage: {next:?}"));
        }
        self.migration = Some(next);
        // Each host refreshes its registry view periodically.
        if self.now % VIEW_REFRESH_MS < POLL_MS {
            self.push_views();
        }
        if next != MigrationStage::Done {
            self.schedule(self.now + POLL_MS, Event::Migrate);
        }
    }

    fn advance_migration(&mut self, stage: MigrationStage) -> MigrationStage {
        let listed = |host: HostNo| {
            let mut in_sync = self.registry.epoch.in_sync.iter();
            in_sync.any(|replica| replica.brick == World::brick(host).0)
        };
        let new = REPLICAS..2 * REPLICAS;
        match stage {
            MigrationStage::Pending => {
                self.registry.bricks.extend(new.clone());
                self.push_views();
                new.for_each(|host| self.start_host(host));
                MigrationStage::Healing
            }
            MigrationStage::Healing if new.clone().all(listed) => MigrationStage::Retiring(0),
            MigrationStage::Healing => MigrationStage::Healing,
            // Keep the old replica until a new one is in sync and running.
            MigrationStage::Retiring(host)
                if !new
                    .clone()
                    .any(|other| listed(other) && self.is_running(other)) =>
            {
                MigrationStage::Retiring(host)
            }
            MigrationStage::Retiring(host) => {
                self.hosts[host].retired = true;
                self.stop_host(host);
                MigrationStage::Stopped(host, self.now)
            }
            MigrationStage::Stopped(host, _) if !listed(host) && host + 1 < REPLICAS => {
                MigrationStage::Retiring(host + 1)
            }
            MigrationStage::Stopped(host, _) if !listed(host) => {
                self.registry.bricks = new.collect();
                self.push_views();
                MigrationStage::Done
            }
            MigrationStage::Stopped(_, since) if self.now > since + REMOVAL_TIMEOUT_MS => {
                for old in 0..REPLICAS {
                    self.hosts[old].retired = false;
                    self.start_host(old);
                }
                MigrationStage::Healing
            }
            MigrationStage::Stopped(..) | MigrationStage::Done => stage,
        }
    }
}
