//! `volume replace-brick` and `volume reset-brick`: replace a replica with a new, empty one.
//!
//! A healthy replica stays until the new one is in sync (`overlap`). Any other is stopped first, and the primary evicts it from the epoch like any offline
//! replica. The admin service does not write that epoch itself: only the replica set knows which
//! replicas hold the acknowledged changes, and with two voters an externally proposed epoch could
//! be committed after a replica has continued standalone. The registry then substitutes a brick
//! with a new id, which was never in sync and is filled by self-heal.

mod eviction;
mod overlap;
mod redundancy;
mod successor;

use std::time::Duration;

use mortar_admin_common::brick_hosts::resolve_brick_hosts;
use mortar_admin_common::bricks::{self, BrickSpec};
use mortar_common::{BrickId, VolumeId};
use mortar_proto::control::{
    CopyReason, PrepareBrickRequest, PrepareStep, ResetBrickStep, VolumeReplaceBrickRequest,
    VolumeResetBrickRequest,
};
use mortar_proto::registry::command::What;
use mortar_proto::registry::{
    Brick, BrickStatus, Limits, Peer, ReplaceBrick, ReplicaSet, View, Volume, VolumeStatus,
};

use super::POLL_INTERVAL;
use super::provisioning::volume_id_of;
use super::volumes::find_brick;
use super::{AdminService, ProposeError, Refusal};

/// Maximum wait for a stopped brick to flush its data and close its directory.
pub(super) const BRICK_CLOSE_WAIT_MAX: Duration = Duration::from_secs(20);

/// A brick that is being removed or replaced.
pub(super) struct OutgoingBrick {
    pub volume: Volume,
    id: VolumeId,
    pub brick: Brick,
    peer: Option<Peer>,
    pub spec: BrickSpec,
}

/// The brick that replaces the outgoing one.
struct IncomingBrick {
    peer: Peer,
    spec: BrickSpec,
    id: BrickId,
}

impl AdminService {
    pub(super) async fn replace_brick(
        &self,
        request: VolumeReplaceBrickRequest,
    ) -> Result<String, Refusal> {
        let outgoing = self.outgoing_brick(&request.volume, &request.brick)?;
        let incoming = self.incoming_brick(&request.with).await?;
        if is_same(&outgoing, &incoming) {
            return Err(Refusal(format!(
                "cannot replace {0} with itself; to rebuild the brick in the same directory, use \
                 'mortar volume reset-brick {1} {0} start'",
                outgoing.spec, outgoing.volume.name
            )));
        }
        let view = self.registry.view();
        let new_place = [(incoming.peer.clone(), incoming.spec.clone())];
        bricks::check_no_overlap(&view, &new_place)?;
        if self.is_set_down(&outgoing).await {
            let done = self.recreate_set_empty(&outgoing, &incoming).await?;
            return Ok(format!(
                "replace-brick commit force operation successful: {done}"
            ));
        }
        if self.is_planner_in_charge(&outgoing) {
            return self.replace_with_successor(&outgoing, &incoming).await;
        }
        let overlaps = self.can_overlap(&outgoing).await?;
        if !overlaps {
            self.check_safe_to_remove(&outgoing, &[outgoing.brick.id])
                .await?;
        }
        let limits = self
            .check_replacement_dir(&outgoing, &incoming, true)
            .await?;
        self.check_replacement_capacity(&outgoing, &incoming)
            .await?;
        self.init_replacement_dir(&outgoing, &incoming, true)
            .await?;
        let mut done = "replace-brick commit force operation successful".to_owned();
        if outgoing.would_share_host(&incoming.peer) {
            done.push_str(&format!(
                ". Another replica is also on {}: if that host fails, both are lost. Replace one \
                 of them with a brick on another host",
                incoming.peer.host
            ));
        }
        if overlaps {
            return Ok(done
                + &self
                    .replace_with_overlap(&outgoing, &incoming, limits)
                    .await?);
        }
        // A new primary would not know of the damage.
        done.extend(self.damage_warning(&outgoing).await);
        if let Err(refusal) = self.stop_and_evict(&outgoing).await {
            return Err(self
                .roll_back_replacement(&outgoing, &incoming, refusal)
                .await);
        }
        match self
            .commit_replacement(&outgoing, &incoming, limits, What::ReplaceBrick)
            .await
        {
            Ok(()) => {}
            Err(ProposeError::NotApplied(why)) => {
                self.restart_outgoing_brick(&outgoing).await;
                return Err(self
                    .roll_back_replacement(&outgoing, &incoming, Refusal(why))
                    .await);
            }
            // The change may have been applied, so the new brick directory must stay.
            Err(ProposeError::Unknown(why)) => return Err(Refusal(why)),
        }
        match self.release_outgoing_dir(&outgoing, false).await {
            Ok(()) => Ok(done),
            Err(why) => Ok(format!("{done}; {}", outgoing.release_failed_message(&why))),
        }
    }

    pub(super) async fn reset_brick(
        &self,
        request: VolumeResetBrickRequest,
    ) -> Result<String, Refusal> {
        let outgoing = self.outgoing_brick(&request.volume, &request.brick)?;
        match request.step() {
            ResetBrickStep::ResetBrickStart if self.is_set_down(&outgoing).await => {
                self.set_brick_status(
                    &outgoing.volume.name,
                    outgoing.brick.id,
                    BrickStatus::BrickDown,
                )
                .await?;
                Ok(format!(
                    "reset-brick start operation successful. No brick of this replica set is \
                     running, so 'commit force' abandons all files of the set; to cancel, run \
                     'mortar brick start {}'",
                    outgoing.spec
                ))
            }
            ResetBrickStep::ResetBrickStart => {
                self.check_safe_to_remove(&outgoing, &[outgoing.brick.id])
                    .await?;
                let warning = self.damage_warning(&outgoing).await.unwrap_or_default();
                self.stop_and_evict(&outgoing).await?;
                // The administrator may empty the directory next, so the brick must have closed it.
                let _ = tokio::time::timeout(
                    BRICK_CLOSE_WAIT_MAX,
                    self.wait_for_brick_shutdown(&outgoing),
                )
                .await;
                Ok(format!("reset-brick start operation successful{warning}"))
            }
            ResetBrickStep::ResetBrickCommit => {
                let incoming = self.incoming_brick(&request.with).await?;
                self.reset_commit(&outgoing, &incoming, request.force).await
            }
        }
    }

    async fn reset_commit(
        &self,
        outgoing: &OutgoingBrick,
        incoming: &IncomingBrick,
        force: bool,
    ) -> Result<String, Refusal> {
        let name = &outgoing.volume.name;
        if !is_same(outgoing, incoming) {
            return Err(Refusal::new(
                "When destination brick is new, please use replace-brick command.",
            ));
        }
        if outgoing.brick.status() != BrickStatus::BrickDown {
            return Err(Refusal(format!(
                "Source brick must be stopped. Please use mortar volume reset-brick {name} {} \
                 start.",
                outgoing.spec
            )));
        }
        if force && self.is_set_down(outgoing).await {
            let done = self.recreate_set_empty(outgoing, incoming).await?;
            return Ok(format!(
                "reset-brick commit force operation successful: {done}"
            ));
        }
        self.check_safe_to_remove(outgoing, &[outgoing.brick.id])
            .await?;
        self.check_replacement_capacity(outgoing, incoming).await?;
        self.stop_and_evict(outgoing).await?;
        if force {
            // Discard the old brick's state: it is out of sync, and a rebuild was requested.
            self.release_outgoing_dir(outgoing, true).await?;
        }
        let limits = self
            .check_replacement_dir(outgoing, incoming, force)
            .await?;
        self.init_replacement_dir(outgoing, incoming, force).await?;
        match self
            .commit_replacement(outgoing, incoming, limits, What::ReplaceBrick)
            .await
        {
            Ok(()) if force => Ok("reset-brick commit force operation successful".to_owned()),
            Ok(()) => Ok("reset-brick commit operation successful".to_owned()),
            Err(ProposeError::NotApplied(why)) => Err(self
                .roll_back_replacement(outgoing, incoming, Refusal(why))
                .await),
            Err(ProposeError::Unknown(why)) => Err(Refusal(why)),
        }
    }

    /// Abandons the data of a lost replica set: replaces the brick `outgoing` with the empty brick
    /// `incoming`, which becomes the set's primary and only in-sync replica. Fails unless all
    /// bricks of the set are stopped and unreadable. Returns the message for the administrator.
    async fn recreate_set_empty(
        &self,
        outgoing: &OutgoingBrick,
        incoming: &IncomingBrick,
    ) -> Result<String, Refusal> {
        self.check_set_is_lost(outgoing).await?;
        let limits = self.check_replacement_dir(outgoing, incoming, true).await?;
        self.init_replacement_dir(outgoing, incoming, true).await?;
        match self
            .commit_replacement(outgoing, incoming, limits, What::GiveUpSet)
            .await
        {
            Ok(()) => {}
            Err(ProposeError::NotApplied(why)) => {
                return Err(self
                    .roll_back_replacement(outgoing, incoming, Refusal(why))
                    .await);
            }
            Err(ProposeError::Unknown(why)) => return Err(Refusal(why)),
        }
        let volume = self.volume(&outgoing.volume.name)?;
        self.force_primary(&volume, incoming.id.0).await.map_err(|why| {
            Refusal(format!(
                "the brick was replaced but is not serving yet ({why}): run 'mortar volume start \
                 {} force {}'",
                volume.name, incoming.spec
            ))
        })?;
        Ok(recreated_empty_message(&volume, incoming.id.0))
    }

    async fn check_replacement_capacity(
        &self,
        outgoing: &OutgoingBrick,
        incoming: &IncomingBrick,
    ) -> Result<(), Refusal> {
        let new = incoming.request(outgoing, PrepareStep::PrepareCheck, true);
        let error_prefix = || format!("{} cannot replace {}", incoming.spec, outgoing.spec);
        self.check_capacity(&outgoing.volume, &incoming.peer, new, error_prefix)
            .await
    }

    /// Looks up the brick to remove or replace, given as `HOST:/PATH`. Fails if the volume is not
    /// started or has no such brick.
    pub(super) fn outgoing_brick(
        &self,
        volume: &str,
        brick: &str,
    ) -> Result<OutgoingBrick, Refusal> {
        let spec: BrickSpec = brick.parse()?;
        let volume = self.volume(volume)?;
        let name = &volume.name;
        if volume.status() != VolumeStatus::VolumeStarted {
            return Err(Refusal(format!(
                "Volume {name} is not in the started state"
            )));
        }
        let view = self.registry.view();
        let found = find_brick(&view, &volume, &spec)
            .cloned()
            .ok_or_else(|| Refusal(format!("brick: {spec} does not exist in volume: {name}")))?;
        if volume.sets.iter().any(|it| it.outgoing.contains(&found.id)) {
            return Err(Refusal(format!(
                "{spec} has been replaced already, and leaves by itself: see 'mortar disk plan'"
            )));
        }
        let id = volume_id_of(&volume)?;
        Ok(OutgoingBrick {
            peer: view.peers.get(&found.peer).cloned(),
            volume,
            id,
            brick: found,
            spec,
        })
    }

    async fn incoming_brick(&self, brick: &str) -> Result<IncomingBrick, Refusal> {
        let spec: BrickSpec = brick.parse()?;
        let peers = self.known_peers(&self.registry.view());
        let placed = resolve_brick_hosts(&peers, vec![spec]).await?;
        let (peer, spec) = placed
            .into_iter()
            .next()
            .ok_or_else(|| Refusal::new("no new brick given"))?;
        Ok(IncomingBrick {
            peer,
            spec,
            id: BrickId::random(),
        })
    }

    async fn wait_for_brick_shutdown(&self, outgoing: &OutgoingBrick) {
        let Some(peer) = &outgoing.peer else { return };
        loop {
            let states = self.brick_states_on(peer, &outgoing.volume.name).await;
            let runs = states.unwrap_or_default().iter().any(|state| {
                let ends = state.reason() == CopyReason::ReasonStopping;
                state.id == outgoing.brick.id && (state.online || ends)
            });
            if !runs {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Restarts the brick `outgoing` after its removal failed. Does nothing if the brick was
    /// already stopped when the command began. A failed restart is only logged, because the caller
    /// already returns an error and `brick start` can be run later.
    pub(super) async fn restart_outgoing_brick(&self, outgoing: &OutgoingBrick) {
        if outgoing.brick.status() != BrickStatus::BrickUp {
            return;
        }
        let up = BrickStatus::BrickUp;
        let done = self.set_brick_status(&outgoing.volume.name, outgoing.brick.id, up);
        if let Err(refusal) = done.await {
            tracing::info!(brick = %outgoing.spec, %refusal, "cannot restart the brick after its removal failed; if it is still stopped, run \
                 'mortar brick start'");
        }
    }

    async fn check_replacement_dir(
        &self,
        outgoing: &OutgoingBrick,
        incoming: &IncomingBrick,
        force: bool,
    ) -> Result<Option<Limits>, Refusal> {
        let check = incoming.request(outgoing, PrepareStep::PrepareCheck, force);
        let reply = self.prepare_on(&incoming.peer, check).await;
        reply
            .map(|reply| reply.limits)
            .map_err(|refusal| incoming.qualify_error(refusal))
    }

    async fn init_replacement_dir(
        &self,
        outgoing: &OutgoingBrick,
        incoming: &IncomingBrick,
        force: bool,
    ) -> Result<(), Refusal> {
        let make = incoming.request(outgoing, PrepareStep::PrepareMake, force);
        match self.prepare_on(&incoming.peer, make).await {
            Ok(_) => Ok(()),
            // A host that timed out may still have initialized the directory.
            Err(refusal) => Err(self
                .roll_back_replacement(outgoing, incoming, incoming.qualify_error(refusal))
                .await),
        }
    }

    async fn commit_replacement(
        &self,
        outgoing: &OutgoingBrick,
        incoming: &IncomingBrick,
        limits: Option<Limits>,
        as_command: fn(ReplaceBrick) -> What,
    ) -> Result<(), ProposeError> {
        let name = &outgoing.volume.name;
        let command = ReplaceBrick {
            volume: name.clone(),
            brick: outgoing.brick.id,
            with: Some(incoming.brick()),
            limits,
        };
        self.propose(as_command(command)).await?;
        tracing::info!(volume = name, old = %outgoing.spec, new = %incoming.spec, "brick replaced");
        Ok(())
    }

    /// Undoes the initialization of the replacement brick's directory after the error `refusal`.
    /// Returns that error, extended with the reason if the cleanup fails too.
    async fn roll_back_replacement(
        &self,
        outgoing: &OutgoingBrick,
        incoming: &IncomingBrick,
        refusal: Refusal,
    ) -> Refusal {
        let undo = incoming.request(outgoing, PrepareStep::PrepareUndo, false);
        match self.prepare_on(&incoming.peer, undo).await {
            Ok(_) => refusal,
            Err(why) => Refusal(format!(
                "{refusal}; brick directory {} could not be released: {why}",
                incoming.spec
            )),
        }
    }

    /// Detaches the outgoing brick's directory from the volume by removing its `.mortar` metadata;
    /// user files are kept. Does nothing if the brick's host has left the pool. Retries errors for
    /// up to 20 s, since the brick may still be shutting down. With `force`, also removes metadata
    /// that belongs to another brick of the volume, as in a copied directory.
    pub(super) async fn release_outgoing_dir(
        &self,
        outgoing: &OutgoingBrick,
        force: bool,
    ) -> Result<(), Refusal> {
        let Some(peer) = &outgoing.peer else {
            return Ok(());
        };
        let request = PrepareBrickRequest {
            volume: outgoing.volume.name.clone(),
            volume_id: outgoing.id.0.to_vec(),
            brick: outgoing.brick.id,
            path: outgoing.brick.path.clone(),
            force,
            step: PrepareStep::PrepareUndo.into(),
            set: outgoing.volume.set_of(outgoing.brick.id),
            ..PrepareBrickRequest::default()
        };
        let began = tokio::time::Instant::now();
        loop {
            match self.prepare_on(peer, request.clone()).await {
                Err(_)
                    if began.elapsed() < BRICK_CLOSE_WAIT_MAX && self.is_connected(peer).await =>
                {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                done => return done.map(drop),
            }
        }
    }
}

impl OutgoingBrick {
    /// Returns whether moving this brick to `host` would put two replicas of its set on that host.
    /// Returns `false` if the brick is already on `host`.
    fn would_share_host(&self, host: &Peer) -> bool {
        let set = self.volume.set_of(self.brick.id);
        let mut others = self.volume.bricks.iter();
        let is_there = |it: &Brick| {
            it.id != self.brick.id && it.peer == host.id && self.volume.set_of(it.id) == set
        };
        self.brick.peer != host.id && others.any(is_there)
    }

    /// Returns the warning for a removed brick whose `.mortar` directory could not be deleted
    /// because of `why`.
    pub fn release_failed_message(&self, why: &Refusal) -> String {
        format!(
            "{} is no longer part of the volume, but its .mortar directory could not be removed: \
             {why}",
            self.spec
        )
    }
}

impl IncomingBrick {
    fn brick(&self) -> Brick {
        Brick {
            id: self.id.0,
            peer: self.peer.id,
            path: self.spec.path.clone(),
            status: BrickStatus::BrickUp.into(),
            disk: 0,
        }
    }

    fn request(
        &self,
        outgoing: &OutgoingBrick,
        step: PrepareStep,
        force: bool,
    ) -> PrepareBrickRequest {
        PrepareBrickRequest {
            volume: outgoing.volume.name.clone(),
            volume_id: outgoing.id.0.to_vec(),
            brick: self.id.0,
            path: self.spec.path.clone(),
            force,
            step: step.into(),
            set: outgoing.volume.set_of(outgoing.brick.id),
            ..PrepareBrickRequest::default()
        }
    }

    fn qualify_error(&self, refusal: Refusal) -> Refusal {
        self.spec.qualify_error(&refusal)
    }
}

fn is_same(outgoing: &OutgoingBrick, incoming: &IncomingBrick) -> bool {
    outgoing.brick.peer == incoming.peer.id && outgoing.brick.path == incoming.spec.path
}

fn set_of<'a>(view: &'a View, outgoing: &OutgoingBrick) -> Option<&'a ReplicaSet> {
    let volume = view.volumes.get(&outgoing.volume.name)?;
    volume
        .sets
        .iter()
        .find(|set| set.bricks.contains(&outgoing.brick.id))
}

/// Returns the message shown after a replica set that lost all its bricks has been recreated empty.
/// `brick` identifies the set. The message explains how to list the lost files.
pub(super) fn recreated_empty_message(volume: &Volume, brick: u64) -> String {
    format!(
        "replica set {} has been recreated empty. 'mortar volume check {}' lists the directory \
         entries of the lost files; they return EIO and can be removed. Files in other sets whose \
         parent directory was lost appear in /.mortar-quarantine-N on the mount within a minute",
        volume.set_of(brick),
        volume.name
    )
}
