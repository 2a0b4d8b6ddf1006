//! Eviction of an outgoing brick: checks that no data is lost, stops the brick and waits until it
//! has left the epoch.

use std::time::Duration;

use brickd_options::Options;
use mortar_proto::control::CopyReason;
use mortar_proto::registry::{Brick, BrickStatus, Copy, View};

use super::{OutgoingBrick, set_of};
use crate::commands::POLL_INTERVAL;
use crate::commands::{AdminService, Refusal};

/// Maximum wait, beyond the ping timeout, for a stopped brick to be evicted from its set's epoch.
/// Its host may have failed silently, and the registry may need to elect a leader.
const EVICTION_WAIT_MAX: Duration = Duration::from_secs(20);

/// The status of an outgoing replica in its set's epoch, according to the registry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum EvictionState {
    /// The replica has been evicted: it is no longer in sync.
    Evicted,
    /// The replica is in sync, but so is another one that has not been stopped.
    Redundant,
    /// No other in-sync replica is running: a concurrent command has stopped them.
    LastRunning,
}

fn eviction_state(view: &View, outgoing: &OutgoingBrick) -> EvictionState {
    let epoch = set_of(view, outgoing).and_then(|set| set.epoch.as_ref());
    let is_in_sync = |id: u64| {
        let mut in_sync = epoch.iter().flat_map(|epoch| &epoch.in_sync);
        in_sync.any(|replica| replica.brick == id)
    };
    if !is_in_sync(outgoing.brick.id) {
        return EvictionState::Evicted;
    }
    let volume = view.volumes.get(&outgoing.volume.name);
    let mut others = volume.iter().flat_map(|volume| &volume.bricks);
    let runs = |brick: &Brick| brick.status() == BrickStatus::BrickUp && is_in_sync(brick.id);
    match others.any(|brick| brick.id != outgoing.brick.id && runs(brick)) {
        true => EvictionState::Redundant,
        false => EvictionState::LastRunning,
    }
}

impl AdminService {
    /// Checks that the brick `outgoing` can be removed without data loss. It must not be in
    /// split-brain, and an in-sync replica that stays in the set must be online. If it is in sync
    /// itself, all of them must be. `removed_ids` lists the ids of all bricks being removed, including
    /// this one.
    pub(in crate::commands) async fn check_safe_to_remove(
        &self,
        outgoing: &OutgoingBrick,
        removed_ids: &[u64],
    ) -> Result<(), Refusal> {
        let view = self.registry.view();
        let in_sync = set_of(&view, outgoing).and_then(|set| set.epoch.as_ref());
        let others: Vec<_> = in_sync
            .map_or(&[][..], |epoch| &epoch.in_sync)
            .iter()
            .filter(|replica| !removed_ids.contains(&replica.brick))
            .collect();
        if others.is_empty() {
            return Err(Refusal(format!(
                "cannot remove {}: no in-sync replica would remain; wait until 'mortar volume heal \
                 {volume} info' lists nothing, or, if this brick's disk is lost, continue with \
                 another brick's older data: 'mortar volume start {volume} force HOST:BRICK'",
                outgoing.spec,
                volume = outgoing.volume.name
            )));
        }
        let states = self.brick_states(&view, &outgoing.volume.name).await;
        let is_split_brain = |id: u64| {
            states
                .get(&id)
                .is_some_and(|state| state.reason() == CopyReason::ReasonSplitBrain)
        };
        // A replica that is dead but not yet evicted could not take over from this one.
        let is_alive = |replica: &&Copy| {
            states
                .get(&replica.brick)
                .is_some_and(|state| state.online && state.incarnation == replica.incarnation)
        };
        if !others.iter().any(is_alive) {
            return Err(Refusal(format!(
                "cannot remove {}: no other in-sync replica is reachable; check 'mortar volume \
                 status {}'",
                outgoing.spec, outgoing.volume.name
            )));
        }
        if is_split_brain(outgoing.brick.id) {
            return Err(Refusal(format!(
                "cannot remove {}: it holds changes that no other replica has; resolve the \
                 split-brain first ('mortar volume heal {} info split-brain')",
                outgoing.spec, outgoing.volume.name
            )));
        }
        match outgoing.was_in_sync() {
            true => self.check_others_are_healthy(outgoing, removed_ids).await,
            false => Ok(()),
        }
    }

    /// Stops the outgoing brick and waits until its replica set no longer lists it as in sync.
    /// Refuses to stop the last running in-sync replica. If the eviction times out or no replica
    /// can take over, restarts the brick (if it was running) and fails.
    pub(in crate::commands) async fn stop_and_evict(
        &self,
        outgoing: &OutgoingBrick,
    ) -> Result<(), Refusal> {
        let name = &outgoing.volume.name;
        let runs = outgoing.brick.status() == BrickStatus::BrickUp;
        let conflict = || {
            Refusal(format!(
                "a concurrent command is stopping the other replicas of {}: check its result \
                 with 'mortar volume info {name}' and try again",
                outgoing.spec
            ))
        };
        if runs && eviction_state(&self.registry.view(), outgoing) == EvictionState::LastRunning {
            return Err(conflict());
        }
        if runs {
            self.set_brick_status(name, outgoing.brick.id, BrickStatus::BrickDown)
                .await?;
        }
        let ping = Duration::from_millis(Options::of(&outgoing.volume).ping_timeout_ms);
        let out =
            tokio::time::timeout(ping + EVICTION_WAIT_MAX, self.wait_for_eviction(outgoing)).await;
        if let Ok(EvictionState::Evicted) = out {
            return Ok(());
        }
        self.restart_outgoing_brick(outgoing).await;
        if let Ok(EvictionState::LastRunning) = out {
            return Err(conflict());
        }
        Err(Refusal(format!(
            "the other replicas of volume {name} did not take over from {}: they may be missing \
             changes, or be unreachable; check 'mortar volume status {name}'",
            outgoing.spec
        )))
    }

    /// Polls until the outgoing replica is no longer listed as in sync (`Evicted`), or all other
    /// in-sync replicas have been stopped or restarted and so cannot take over (`LastRunning`). Has
    /// no timeout.
    async fn wait_for_eviction(&self, outgoing: &OutgoingBrick) -> EvictionState {
        loop {
            match eviction_state(&self.registry.view(), outgoing) {
                EvictionState::Redundant if self.others_have_restarted(outgoing).await => {
                    return match eviction_state(&self.registry.view(), outgoing) {
                        EvictionState::Evicted => EvictionState::Evicted,
                        EvictionState::Redundant | EvictionState::LastRunning => {
                            EvictionState::LastRunning
                        }
                    };
                }
                EvictionState::Redundant => tokio::time::sleep(POLL_INTERVAL).await,
                judged => return judged,
            }
        }
    }

    /// Returns whether every in-sync replica other than the brick being removed (`outgoing`) has
    /// restarted since the current epoch was recorded. If so, no replica can take over, because a
    /// restarted replica waits for `outgoing` before it serves again. An unreachable replica is
    /// assumed not to have restarted.
    async fn others_have_restarted(&self, outgoing: &OutgoingBrick) -> bool {
        let view = self.registry.view();
        let epoch = set_of(&view, outgoing).and_then(|set| set.epoch.as_ref());
        let in_sync = epoch.iter().flat_map(|epoch| &epoch.in_sync);
        for replica in in_sync.filter(|replica| replica.brick != outgoing.brick.id) {
            let brick = outgoing
                .volume
                .bricks
                .iter()
                .find(|it| it.id == replica.brick);
            let Some(peer) = brick.and_then(|brick| view.peers.get(&brick.peer)) else {
                return false;
            };
            let states = self.brick_states_on(peer, &outgoing.volume.name).await;
            let has_restarted = states.unwrap_or_default().iter().any(|state| {
                state.id == replica.brick
                    && state.incarnation != 0
                    && state.incarnation != replica.incarnation
            });
            if !has_restarted {
                return false;
            }
        }
        true
    }
}
