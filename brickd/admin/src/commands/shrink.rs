//! `volume remove-brick V BRICK… start|stop|commit`: frees the bricks of a replica set.
//!
//! The set is drained (`drain.rs`). The registry may also hold a *move* of a whole set, which has
//! given it a second group of replicas on other disks. No command starts one, but `commit` and
//! `stop` end it. This module also has the steps that such a move shares with `replace-brick` and
//! with the removal of a lost set.

use std::collections::BTreeSet;

use mortar_admin_common::bricks;
use mortar_proto::control::{PrepareBrickRequest, RemoveBrickStep, VolumeRemoveBrickRequest};
use mortar_proto::registry::command::What;
use mortar_proto::registry::{Brick, BrickStatus, Limits, MoveSet, ReplicaSet, Volume};

use super::provisioning::PlannedBrick;
use super::replace::OutgoingBrick;
use super::replica_count::check_no_set_moving;
use super::{AdminService, Refusal};

impl AdminService {
    pub(super) async fn move_set(
        &self,
        request: VolumeRemoveBrickRequest,
    ) -> Result<String, Refusal> {
        let volume = self.volume(&request.volume)?;
        let replica = volume.replica.max(1);
        if request.replica != 0 && request.replica != replica {
            return Err(Refusal(format!(
                "to change the replica count to {} from {replica}, end the command with 'force'",
                request.replica
            )));
        }
        let specs = bricks::parse(&request.bricks)?;
        let named = specs
            .iter()
            .map(|spec| self.outgoing_brick(&volume.name, &spec.to_string()))
            .collect::<Result<Vec<OutgoingBrick>, Refusal>>()?;
        let set = self.set_with_exactly(&volume, &named)?;
        let is_drain = set.drain != 0;
        match request.step() {
            RemoveBrickStep::RemoveStart if is_drain => Err(Refusal(format!(
                "replica set {} of volume {} is already being removed: 'status' shows the progress",
                set.index, volume.name
            ))),
            RemoveBrickStep::RemoveStart => {
                check_no_set_moving(&volume)?;
                self.start_drain(&volume, set).await
            }
            RemoveBrickStep::RemoveStop if is_drain => self.stop_drain(&volume, set).await,
            RemoveBrickStep::RemoveStop => self.stop_move(&volume, set).await,
            RemoveBrickStep::RemoveCommit if set.replaced != 0 => {
                self.finish_replacement(&volume, set).await
            }
            RemoveBrickStep::RemoveCommit if is_drain => {
                self.commit_drain(&volume, set, &named).await
            }
            RemoveBrickStep::RemoveCommit => self.commit_set_move(&volume, set, &named).await,
            RemoveBrickStep::RemoveCopies => Err(Refusal::new("specify start, stop or commit")),
        }
    }

    /// Returns the replica set that consists of exactly the bricks given on the command line
    /// (`named`), and fails if there is none. If `remove-brick` is moving a set, only its old
    /// bricks count, not the destination bricks.
    pub(super) fn set_with_exactly<'a>(
        &self,
        volume: &'a Volume,
        named: &[OutgoingBrick],
    ) -> Result<&'a ReplicaSet, Refusal> {
        let ids: BTreeSet<u64> = named.iter().map(|one| one.brick.id).collect();
        let mut sets = volume.sets.iter();
        let set = sets
            .find(|set| set.bricks.iter().any(|id| ids.contains(id)))
            .ok_or_else(|| Refusal::new("the given bricks do not belong to any replica set"))?;
        let (own, _) = volume.old_and_new_bricks(set);
        if own.iter().copied().collect::<BTreeSet<u64>>() == ids {
            return Ok(set);
        }
        Err(Refusal(format!(
            "specify all bricks of exactly one replica set; replica set {} of volume {} consists \
             of: {}",
            set.index,
            volume.name,
            self.brick_names(volume, own).join(" ")
        )))
    }

    /// Checks that the `planned` brick can be created on the same disk as the existing brick
    /// `beside`. Returns that file system's limits.
    pub(super) async fn check_sibling_dir(
        &self,
        request: PrepareBrickRequest,
        planned: &PlannedBrick,
        beside: &Brick,
    ) -> Result<Limits, Refusal> {
        let check = PrepareBrickRequest {
            beside: beside.path.clone(),
            ..request
        };
        let checked = self.prepare_on(&planned.peer, check).await;
        let checked = checked.map_err(|why| {
            Refusal(format!(
                "cannot create another brick next to {}:{}: {why}. Run 'mortar volume add-brick' \
                 with subdirectories of disks that have more free space, then retry. On a \
                 replicated volume, you can instead move each brick with 'mortar volume \
                 replace-brick'",
                planned.peer.host, beside.path
            ))
        })?;
        Ok(checked.limits.unwrap_or_default())
    }

    /// Completes the move of the replica set `set` by removing its old bricks, `outgoing`. Fails unless
    /// the new bricks are in sync.
    async fn commit_set_move(
        &self,
        volume: &Volume,
        set: &ReplicaSet,
        outgoing: &[OutgoingBrick],
    ) -> Result<String, Refusal> {
        self.move_target_names(volume, set)?;
        let (_, new) = volume.old_and_new_bricks(set);
        let is_out_of_sync = |id: &u64| !set.is_in_sync(*id);
        let missing: Vec<u64> = new.iter().copied().filter(is_out_of_sync).collect();
        if !missing.is_empty() {
            return Err(Refusal(format!(
                "the data has not been fully copied to {} yet: 'status' shows the progress",
                self.brick_names(volume, &missing).join(" and ")
            )));
        }
        self.check_undamaged(volume, set).await?;
        let left = self.remove_replicas_from_set(volume, set, outgoing).await?;
        let freed: Vec<String> = outgoing.iter().map(|it| it.spec.to_string()).collect();
        let are = if freed.len() == 1 { "is" } else { "are" };
        let message = format!(
            "{} {are} no longer in use. The old data has not been deleted.",
            freed.join(" and ")
        );
        Ok(match left.is_empty() {
            true => message,
            false => format!("{message} {left}"),
        })
    }

    /// Cancels the move of `set`, or the replacement of one of its bricks, by removing the new
    /// bricks.
    async fn stop_move(&self, volume: &Volume, set: &ReplicaSet) -> Result<String, Refusal> {
        let new = self.move_target_names(volume, set)?;
        self.check_old_replicas_in_sync(volume, set).await?;
        let new_bricks = new
            .iter()
            .map(|name| self.outgoing_brick(&volume.name, name))
            .collect::<Result<Vec<OutgoingBrick>, Refusal>>()?;
        self.remove_replicas_from_set(volume, set, &new_bricks)
            .await?;
        Ok(format!(
            "the move of replica set {} is cancelled. The data copied so far remains in {} and \
             can be deleted.",
            set.index,
            new.join(" and ")
        ))
    }

    /// Checks that the `remove-brick` move of replica set `set` can be cancelled: all its old
    /// bricks must be in sync. First starts any old brick that is stopped, as after an interrupted
    /// `remove-brick commit`.
    async fn check_old_replicas_in_sync(
        &self,
        volume: &Volume,
        set: &ReplicaSet,
    ) -> Result<(), Refusal> {
        let (old, _) = volume.old_and_new_bricks(set);
        let old = volume.bricks.iter().filter(|brick| old.contains(&brick.id));
        for brick in old
            .clone()
            .filter(|it| it.status() == BrickStatus::BrickDown)
        {
            self.set_brick_status(&volume.name, brick.id, BrickStatus::BrickUp)
                .await?;
        }
        let missing: Vec<u64> = old
            .map(|brick| brick.id)
            .filter(|id| !set.is_in_sync(*id))
            .collect();
        match missing.is_empty() {
            true => Ok(()),
            false => Err(Refusal(format!(
                "cannot cancel the move yet: {} is out of sync and being healed. Run 'stop' \
                 again when 'mortar volume heal {} info' lists nothing, or run 'commit' to finish \
                 the move",
                self.brick_names(volume, &missing).join(" and "),
                volume.name
            ))),
        }
    }

    /// Completes a replica set move or a brick replacement by removing the bricks `outgoing` from
    /// `set`. All other bricks of the set must be healthy.
    pub(super) async fn remove_replicas_from_set(
        &self,
        volume: &Volume,
        set: &ReplicaSet,
        outgoing: &[OutgoingBrick],
    ) -> Result<String, Refusal> {
        let ids: Vec<u64> = outgoing.iter().map(|it| it.brick.id).collect();
        for one in outgoing {
            self.check_safe_to_remove(one, &ids).await?;
            if !one.was_in_sync() {
                // It may be about to return, or to be healed.
                self.check_others_are_healthy(one, &ids).await?;
            }
        }
        let command = MoveSet {
            volume: volume.name.clone(),
            set: set.index,
            add: Vec::new(),
            remove: ids,
            limits: None,
            replaces: 0,
        };
        let left = self
            .stop_and_remove_bricks(outgoing, What::MoveSet(command))
            .await?;
        let names: Vec<String> = outgoing.iter().map(|it| it.spec.to_string()).collect();
        tracing::info!(volume = volume.name, set = set.index, bricks = ?names, "remove-brick: replicas removed from the replica set");
        Ok(left)
    }

    /// Returns the `HOST:/PATH` of each brick that `set` is being moved to. Fails if no move is in
    /// progress.
    pub(super) fn move_target_names(
        &self,
        volume: &Volume,
        set: &ReplicaSet,
    ) -> Result<Vec<String>, Refusal> {
        match volume.old_and_new_bricks(set) {
            (_, []) => Err(Refusal(format!(
                "replica set {} of volume {} is not being moved: run 'start' first",
                set.index, volume.name
            ))),
            (_, new) => Ok(self.brick_names(volume, new)),
        }
    }

    pub(super) fn brick_names(&self, volume: &Volume, ids: &[u64]) -> Vec<String> {
        let view = self.registry.view();
        let named = volume.bricks.iter().filter(|brick| ids.contains(&brick.id));
        let name = |brick: &Brick| {
            let peer = view.peers.get(&brick.peer);
            format!("{}:{}", peer.map_or("?", |peer| &peer.host), brick.path)
        };
        named.map(name).collect()
    }
}
