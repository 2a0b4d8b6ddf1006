//! Derives a replica's view of its replica set from the local registry view.
//!
//! The view lists the ancestors of the current epoch. An epoch normally keeps at least one replica
//! that was in sync in its predecessor. `volume start V force BRICK` creates an epoch that does
//! not, and that therefore lacks the changes made in the skipped epochs. A replica that took part
//! in those epochs sees the current epoch as a divergent branch, so its data is merged instead of
//! being overwritten by a heal. Any other replica has none of those changes and simply follows.

use brickd_replica::Replica;
use brickd_replica::core::{RegistryView, Role, VotingMode};
use mortar_common::BrickId;
use mortar_proto::data::EpochRef;
use mortar_proto::registry::command::What;
use mortar_proto::registry::{Command, Epoch, ReplicaSet, SetSoleSync, SoleSync, View, Volume};

use super::BrickHost;

impl BrickHost {
    /// Returns the epoch, epoch ancestry and members of replica set `set`, for use by the replica on
    /// `brick`, or `None` if the set does not exist. The result comes from the local copy of the
    /// registry and may be stale.
    pub(super) fn view_of_set(
        &self,
        view: &View,
        volume: &Volume,
        set: u32,
        brick: BrickId,
    ) -> Option<RegistryView> {
        let mut sets = volume.sets.iter();
        let set = sets.find(|candidate| candidate.index == set)?;
        let preferred = self.preferred_primaries.of(view, self.votes(view), set);
        let mut bricks: Vec<BrickId> = set.bricks.iter().copied().map(BrickId).collect();
        bricks.sort_by_key(|it| Some(it.0) != preferred);
        let last_in_sync =
            |brick: &BrickId| Some((*brick, set.last_in_sync(brick.0, u64::MAX)?.number));
        Some(RegistryView {
            last_in_sync: bricks.iter().filter_map(last_in_sync).collect(),
            epoch: set.epoch.clone().unwrap_or_default(),
            ancestry: ancestry_for(set, brick.0),
            restores: set.restore_marks(),
            bricks,
            votes: self.votes(view),
            synced: set
                .sole_sync
                .filter(|sync| sync.brick == brick.0)
                .map_or(0, |sync| sync.number),
            linearizable: false,
        })
    }

    /// Guards against a rollback of a replica set's only in-sync brick, such as a restore from an
    /// old snapshot. Records in the registry, without waiting, the sequence number of the last
    /// change that `replica` flushed to disk. A brick that is behind this number cannot become
    /// primary.
    ///
    /// Does nothing unless `replica` is the primary and sole in-sync replica of a multi-brick set,
    /// in the registry's current epoch.
    pub(super) fn record_sole_sync(&self, volume: &Volume, replica: &Replica) {
        let (setting, (role, epoch)) = (replica.setting(), replica.role());
        let Some(set) = volume.set_with(setting.me.0) else {
            return;
        };
        let sync = Some(SoleSync {
            brick: setting.me.0,
            number: replica.recorded_sync(),
        });
        let is_sole = role == Role::Primary && epoch.in_sync.len() == 1 && set.bricks.len() > 1;
        if !is_sole
            || set.epoch.as_ref() != Some(&epoch)
            || set.sole_sync == sync
            || replica.recorded_sync() == 0
        {
            return;
        }
        let what = Some(What::SetSoleSync(SetSoleSync {
            volume: volume.name.clone(),
            set: set.index,
            epoch_id: epoch.id,
            sync,
        }));
        let registry = self.registry.clone();
        mortar_sys::task::spawn_on(&self.control, async move {
            drop(registry.propose(Command { what }).await)
        });
    }

    /// Returns which quorum rules apply to failover in this pool. `Two` means exactly two peers or
    /// two Raft voters, so that no majority remains if one fails. Otherwise the ordinary majority
    /// quorum applies.
    pub(super) fn votes(&self, view: &View) -> VotingMode {
        // A lost peer that has not been probed again is still in the view but has no vote.
        match view.peers.len() == 2 || self.registry.voters() == 2 {
            true => VotingMode::Two,
            false => VotingMode::Quorum,
        }
    }
}

/// Returns the replica set's past epochs, oldest first, for the replica on `brick` to check whether
/// its data has diverged.
///
/// Omits the epochs of `brick` that were abandoned when `volume start force` promoted a stale
/// replica. `brick` then detects a split-brain, and no heal overwrites its changes from those
/// epochs. The epochs are included again once the changes are merged or discarded.
fn ancestry_for(set: &ReplicaSet, brick: u64) -> Vec<EpochRef> {
    let mut abandoned: Vec<&Epoch> = Vec::new();
    let mut lineage: Vec<&Epoch> = Vec::new();
    let epochs = set.history.iter().chain(&set.epoch);
    for epoch in epochs.filter(|epoch| !epoch.in_sync.is_empty()) {
        while let Some(last) = lineage.pop_if(|last| is_abandoned_by(last, epoch)) {
            abandoned.push(last);
        }
        lineage.push(epoch);
    }
    // A branch that was later merged or explicitly discarded appears again, with no replicas.
    let is_settled = |branch: &Epoch| {
        let mut named = set.history.iter().filter(|epoch| epoch.in_sync.is_empty());
        named.any(|epoch| epoch_ref(epoch) == epoch_ref(branch))
    };
    abandoned.retain(|branch| branch.lists(brick) && !is_settled(branch));
    let ancestry = set.history.iter().map(epoch_ref);
    ancestry
        .filter(|epoch| !abandoned.iter().any(|branch| epoch_ref(branch) == *epoch))
        .collect()
}

/// Returns whether epoch `next` has no in-sync replica in common with the earlier epoch `last`. The
/// replicas of `next` may then lack writes that were made during `last`.
fn is_abandoned_by(last: &Epoch, next: &Epoch) -> bool {
    !last.in_sync.iter().any(|member| next.lists(member.brick))
}

fn epoch_ref(epoch: &Epoch) -> EpochRef {
    EpochRef {
        number: epoch.number,
        id: epoch.id,
    }
}

#[cfg(test)]
mod tests {
    use mortar_proto::registry::Copy;

    use super::*;

    const A: u64 = 1;
    const B: u64 = 2;

    fn epoch(number: u64, bricks: &[u64]) -> Epoch {
        let member = |brick: &u64| Copy {
            brick: *brick,
            incarnation: number,
        };
        Epoch {
            number,
            id: 100 + number,
            in_sync: bricks.iter().map(member).collect(),
            primary: bricks.first().copied().unwrap_or(0),
        }
    }

    fn ancestry_numbers(brick: u64, epochs: &[Epoch]) -> Vec<u64> {
        let (epoch, ancestry) = epochs.split_last().unwrap();
        let set = ReplicaSet {
            epoch: Some(epoch.clone()),
            history: ancestry.to_vec(),
            ..ReplicaSet::default()
        };
        let ancestry = ancestry_for(&set, brick);
        ancestry.into_iter().map(|epoch| epoch.number).collect()
    }

    #[test]
    fn replicas_leaving_and_rejoining_keep_a_linear_ancestry() {
        let lineage = [
            epoch(1, &[A, B]),
            epoch(2, &[A]),
            epoch(3, &[A, B]),
            epoch(4, &[B]),
        ];
        assert_eq!(ancestry_numbers(A, &lineage), [1, 2, 3]);
        assert_eq!(ancestry_numbers(B, &lineage), [1, 2, 3]);
    }

    #[test]
    fn replica_bypassed_by_a_forced_start_sees_a_divergent_ancestry() {
        let forced = [
            epoch(1, &[A, B]),
            epoch(2, &[A]),
            epoch(3, &[A]),
            epoch(4, &[B]),
        ];
        assert_eq!(ancestry_numbers(A, &forced), [1]);
        assert_eq!(
            ancestry_numbers(B, &forced),
            [1, 2, 3],
            "B has no changes from the skipped epochs"
        );
        // The same holds after the forced replica has moved on and the other brick was replaced.
        let later = [&forced[..], &[epoch(5, &[B, 3]), epoch(6, &[3])]].concat();
        assert_eq!(ancestry_numbers(A, &later), [1, 4, 5]);
    }

    #[test]
    fn merged_epoch_is_an_ancestor_again() {
        let mut merged = epoch(2, &[]);
        merged.primary = 0;
        let lineage = [
            epoch(1, &[A, B]),
            epoch(2, &[A]),
            epoch(3, &[B]),
            merged,
            epoch(4, &[B]),
        ];
        assert_eq!(ancestry_numbers(A, &lineage), [1, 2, 3, 2]);
    }
}
