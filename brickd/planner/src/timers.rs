//! How long each brick has been away, and each host in maintenance.
//!
//! The registry's leader counts that time in its own polls, and a new leader begins at zero. So no wall
//! clock starts a rebuild.

use std::collections::BTreeMap;
use std::time::Duration;

use mortar_proto::registry::View;

use crate::survey::{Condition, Survey};
use crate::{Step, outage};

/// A brick's absences add up until it has been in sync for this long, so a flapping host is replaced too.
const FORGIVEN_AFTER: Duration = Duration::from_secs(10 * 60);

/// The times of one brick.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct BrickTimes {
    /// The sum of its recent absences.
    pub absent: Duration,
    /// The others are unbroken.
    pub in_sync: Duration,
    pub healing: Duration,
    pub dismissed: Duration,
}

/// The leader's timers.
#[derive(Clone, Default, Debug)]
pub struct Timers {
    bricks: BTreeMap<u64, BrickTimes>,
    /// By the id of the maintenance.
    maintenance: BTreeMap<u64, Duration>,
}

impl Timers {
    /// Counts the time `elapsed` before the poll that has returned `survey`.
    pub fn advance(&mut self, view: &View, survey: &Survey, elapsed: Duration) {
        let sets = survey.sets(view);
        // Otherwise the last host to boot after an outage would be rebuilt at once.
        let is_outage = outage::describe(view, &sets).is_some();
        let earlier = std::mem::take(&mut self.bricks);
        for set in &sets {
            for member in set.members() {
                let (id, peer) = (member.brick.id, member.brick.peer);
                let old = earlier.get(&id).copied().unwrap_or_default();
                let unbroken = |time, holds| {
                    if holds {
                        time + elapsed
                    } else {
                        Duration::ZERO
                    }
                };
                let mut times = BrickTimes {
                    absent: old.absent,
                    in_sync: unbroken(old.in_sync, set.set.is_in_sync(id)),
                    healing: unbroken(old.healing, member.condition == Condition::Healing),
                    dismissed: unbroken(old.dismissed, set.set.dismissed == id),
                };
                let is_excused = is_outage || view.maintenance_of(peer).is_some();
                // The poll that first misses a brick does not know since when.
                let is_absent = member.condition == Condition::Absent || member.cannot_heal();
                if is_absent && !is_excused && old.in_sync.is_zero() {
                    times.absent += elapsed;
                } else if times.in_sync >= FORGIVEN_AFTER {
                    times.absent = Duration::ZERO;
                }
                self.bricks.insert(id, times);
            }
        }
        let running = view.peers.keys().filter_map(|it| view.maintenance_of(*it));
        let lasted = |id| {
            self.maintenance
                .get(&id)
                .map_or(Duration::ZERO, |it| *it + elapsed)
        };
        self.maintenance = running.map(|it| (it.id, lasted(it.id))).collect();
    }

    pub(crate) fn of(&self, brick: u64) -> BrickTimes {
        self.bricks.get(&brick).copied().unwrap_or_default()
    }

    /// Returns the time that is left of the maintenance of `peer`, if it is in one.
    pub(crate) fn maintenance_left(&self, view: &View, peer: u64) -> Option<Duration> {
        let maintenance = view.maintenance_of(peer)?;
        let lasted = self.maintenance.get(&maintenance.id).copied();
        Some(Duration::from_secs(maintenance.secs).saturating_sub(lasted.unwrap_or_default()))
    }

    /// Returns the steps that end each maintenance whose time is over.
    pub fn expired_maintenance(&self, view: &View) -> Vec<Step> {
        let peers = view.peers.keys().copied();
        let expired = peers.filter(|it| self.maintenance_left(view, *it) == Some(Duration::ZERO));
        let end = |peer| {
            let id = view.maintenance_of(peer)?.id;
            Some(Step::EndMaintenance { peer, id })
        };
        expired.filter_map(end).collect()
    }
}
