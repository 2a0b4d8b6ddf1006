//! Checks that the bricks that stay in a replica set can do without one that leaves it.
//!
//! Only a reply counts as health: a brick or a primary that says nothing fails these checks.

use std::collections::HashMap;
use std::time::Duration;

use mortar_proto::control::{BrickHeal, BrickState, CopyRole, HealAction, VolumeHealRequest};
use mortar_proto::registry::{BrickStatus, ReplicaSet, Volume};

use super::OutgoingBrick;
use crate::commands::POLL_INTERVAL;
use crate::commands::{AdminService, Refusal};

/// The status in the heal report of a running brick.
const CONNECTED: &str = "Connected";
/// How long a check waits for a primary while the epoch changes, as it does when a replica rejoins.
const EPOCH_CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// What the primary of a replica set knows of files with unreadable blocks or bad checksums.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Damage {
    /// It lists no such file.
    Absent,
    /// It lists this many.
    Files(u64),
    /// No primary has replied.
    Unknown,
}

impl OutgoingBrick {
    /// Returns whether the registry counted the brick as a complete, running replica when the command began.
    pub fn was_in_sync(&self) -> bool {
        let set = self.volume.set_with(self.brick.id);
        self.brick.status() == BrickStatus::BrickUp
            && set.is_some_and(|it| it.is_in_sync(self.brick.id))
    }
}

/// Returns the bricks of `set` that are stopped, offline or out of sync.
pub(super) fn unhealthy_bricks(
    volume: &Volume,
    set: &ReplicaSet,
    states: &HashMap<u64, BrickState>,
) -> Vec<u64> {
    let is_healthy = |id: u64| {
        let mut in_sync = set.epoch.iter().flat_map(|epoch| &epoch.in_sync);
        // A brick that has restarted stays in the epoch until its primary notices.
        let is_alive = states.get(&id).is_some_and(|state| {
            state.online && in_sync.any(|it| (it.brick, it.incarnation) == (id, state.incarnation))
        });
        let mut bricks = volume.bricks.iter();
        is_alive && bricks.any(|it| it.id == id && it.status() == BrickStatus::BrickUp)
    };
    let bricks = set.bricks.iter().copied();
    bricks.filter(|id| !is_healthy(*id)).collect()
}

impl AdminService {
    /// Fails unless every brick that stays in the set of `outgoing` is online and in sync. `removed_ids`
    /// lists all bricks that leave.
    pub(in crate::commands) async fn check_others_are_healthy(
        &self,
        outgoing: &OutgoingBrick,
        removed_ids: &[u64],
    ) -> Result<(), Refusal> {
        let name = &outgoing.volume.name;
        let states = self.brick_states(&self.registry.view(), name).await;
        let volume = self.volume(name)?;
        let set = volume.set_with(outgoing.brick.id).ok_or_else(|| {
            Refusal(format!(
                "the bricks of volume {name} were changed concurrently: try again"
            ))
        })?;
        let mut unhealthy = unhealthy_bricks(&volume, set, &states);
        unhealthy.retain(|id| !removed_ids.contains(id));
        match unhealthy.is_empty() {
            true => Ok(()),
            false => Err(Refusal(format!(
                "{} must stay while {} is offline or out of sync: start or replace that brick \
                 first, and wait until 'mortar volume heal {name} info' lists nothing",
                outgoing.spec,
                self.brick_names(&volume, &unhealthy).join(" and ")
            ))),
        }
    }

    /// Fails unless the primary of `set` confirms that it knows of no damaged file. An old brick may hold the
    /// only intact version of one.
    pub(in crate::commands) async fn check_undamaged(
        &self,
        volume: &Volume,
        set: &ReplicaSet,
    ) -> Result<(), Refusal> {
        let name = &volume.name;
        let deadline = mortar_sys::now() + EPOCH_CHANGE_TIMEOUT;
        let mut damage = self.damage_of(volume, set).await;
        while damage == Damage::Unknown && mortar_sys::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
            damage = self.damage_of(volume, set).await;
        }
        match damage {
            Damage::Absent => Ok(()),
            Damage::Files(count) => Err(Refusal(format!(
                "{count} files are damaged, and an old brick may hold their only intact version: \
                 run 'mortar volume heal {name} full', replace or remove the files that 'mortar \
                 volume heal {name} info' still lists, then commit again"
            ))),
            Damage::Unknown => Err(Refusal(format!(
                "replica set {} has no primary that can confirm that its files are intact: check \
                 'mortar volume status {name}', then commit again",
                set.index
            ))),
        }
    }

    /// Returns a sentence that warns against erasing `outgoing`, if its set is known to have damaged files.
    pub(super) async fn damage_warning(&self, outgoing: &OutgoingBrick) -> Option<String> {
        let (volume, old) = (&outgoing.volume, &outgoing.spec);
        match self
            .damage_of(volume, volume.set_with(outgoing.brick.id)?)
            .await
        {
            Damage::Files(count) => Some(format!(
                ". {count} files are damaged, and {old} may hold their only intact version: copy \
                 those that 'mortar volume heal {} info' lists from that directory before you erase it",
                volume.name
            )),
            Damage::Absent | Damage::Unknown => None,
        }
    }

    pub(super) async fn damage_of(&self, volume: &Volume, set: &ReplicaSet) -> Damage {
        let request = VolumeHealRequest {
            volume: volume.name.clone(),
            action: HealAction::HealInfoSummary.into(),
            ..VolumeHealRequest::default()
        };
        // Any other brick reports no damage, so the role must be the same before and after the report.
        let before = self.primary_of(volume, set).await;
        let reports = self.heal_volume(request).await.bricks;
        let after = self.primary_of(volume, set).await;
        let primary = before.filter(|_| before == after).map(|(id, _)| id);
        let names = self.brick_names(volume, primary.as_slice());
        damage_in(&reports, names.first().map(String::as_str))
    }

    /// Returns the brick of `set` that reports to be its primary, and the number of its epoch.
    async fn primary_of(&self, volume: &Volume, set: &ReplicaSet) -> Option<(u64, u64)> {
        let states = self.brick_states(&self.registry.view(), &volume.name).await;
        let primaries = states
            .values()
            .filter(|it| set.is_in_sync(it.id) && it.role() == CopyRole::CopyPrimary);
        let newest = primaries.max_by_key(|it| (it.epoch_number, it.id))?;
        Some((newest.id, newest.epoch_number))
    }
}

/// Returns the number of damaged files that the brick `primary`, given as `HOST:/PATH`, states in
/// the heal `reports`. The result is `Unknown` if that brick is missing or not connected.
fn damage_in(reports: &[BrickHeal], primary: Option<&str>) -> Damage {
    let is_from_primary = |it: &&BrickHeal| {
        it.status == CONNECTED && primary == Some(format!("{}:{}", it.host, it.path).as_str())
    };
    match reports.iter().find(is_from_primary).map(|it| it.unreadable) {
        None => Damage::Unknown,
        Some(0) => Damage::Absent,
        Some(count) => Damage::Files(count),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_report_of_the_primary_rules_out_damage() {
        let report = |host: &str, status: &str, unreadable| BrickHeal {
            host: host.to_owned(),
            path: "/b".to_owned(),
            status: status.to_owned(),
            unreadable,
            ..BrickHeal::default()
        };
        let reports = [
            report("intact", CONNECTED, 0),
            report("rotten", CONNECTED, 2),
            report("silent", "Transport endpoint is not connected", 0),
        ];
        assert_eq!(damage_in(&reports, Some("intact:/b")), Damage::Absent);
        assert_eq!(damage_in(&reports, Some("rotten:/b")), Damage::Files(2));
        assert_eq!(damage_in(&reports, Some("silent:/b")), Damage::Unknown);
        assert_eq!(damage_in(&reports, None), Damage::Unknown);
        assert_eq!(damage_in(&[], Some("intact:/b")), Damage::Unknown);
    }
}
