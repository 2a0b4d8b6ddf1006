//! Replaces a healthy brick without lowering the number of replicas. The new brick joins the set as an
//! extra replica, and the old one leaves once self-heal has filled it.

use std::collections::HashSet;
use std::time::Duration;

use brickd_options::{Options, SelfHeal};
use mortar_proto::registry::command::What;
use mortar_proto::registry::{BrickStatus, Limits, MoveSet, ReplicaSet, Volume};
use mortar_proto::wire::LEVEL_MIGRATIONS;

use super::{IncomingBrick, OutgoingBrick};
use crate::admin::volumes::POLL_INTERVAL;
use crate::admin::{AdminService, ProposeError, Refusal};

/// How long the command waits for the new brick. The replacement then finishes in the background.
const COMMAND_WAIT_MAX: Duration = Duration::from_secs(15);
/// Interval at which a host looks for replacements to finish.
const FINISH_INTERVAL: Duration = Duration::from_secs(3);

/// Returns the brick that replaces another in `set`, if it is in sync.
fn filled_brick(set: &ReplicaSet) -> Option<u64> {
    set.bricks
        .last()
        .copied()
        .filter(|new| set.replaced != 0 && set.is_in_sync(*new))
}

impl AdminService {
    /// Returns whether `outgoing` is healthy, and its set can have one more replica for a while. Fails
    /// if the brick must wait for a replacement that is in progress.
    pub(super) async fn can_overlap(&self, outgoing: &OutgoingBrick) -> Result<bool, Refusal> {
        let (volume, id, view) = (&outgoing.volume, outgoing.brick.id, self.registry.view());
        let Some(set) = volume.set_with(id) else {
            return Ok(false);
        };
        let states = self.brick_states(&view, &volume.name).await;
        let is_healthy = outgoing.brick.status() == BrickStatus::BrickUp
            && set.is_in_sync(id)
            && states.get(&id).is_some_and(|it| it.online);
        let (_, extra) = volume.old_and_new_bricks(set);
        if set.replaced == id || set.replaced != 0 && is_healthy {
            return Err(Refusal(format!(
                "{} is still being filled to replace {}: wait until 'mortar volume heal {} info' lists \
                 nothing",
                self.brick_names(volume, extra).join(" "),
                self.brick_names(volume, &[set.replaced]).join(" "),
                volume.name
            )));
        }
        // Two voters can decide only between two replicas.
        let has_room = extra.is_empty() && (volume.replica < 2 || view.peers.len() != 2);
        Ok(is_healthy
            && has_room
            && !self.has_peer_below(LEVEL_MIGRATIONS).await
            && self.check_undamaged(volume, set).await.is_ok())
    }

    /// Adds the initialized brick `incoming`. Returns what remains to be said to the administrator.
    pub(super) async fn replace_with_overlap(
        &self,
        outgoing: &OutgoingBrick,
        incoming: &IncomingBrick,
        limits: Option<Limits>,
    ) -> Result<String, Refusal> {
        let (name, index) = (
            &outgoing.volume.name,
            outgoing.volume.set_of(outgoing.brick.id),
        );
        let command = MoveSet {
            volume: name.clone(),
            set: index,
            add: vec![incoming.brick()],
            remove: Vec::new(),
            limits,
            replaces: outgoing.brick.id,
        };
        match self.propose(What::MoveSet(command)).await {
            Ok(()) => {}
            Err(ProposeError::NotApplied(why)) => {
                return Err(self
                    .roll_back_replacement(outgoing, incoming, Refusal(why))
                    .await);
            }
            Err(ProposeError::Unknown(why)) => return Err(Refusal(why)),
        }
        let began = mortar_sys::now();
        let heals = Options::of(&outgoing.volume).self_heal == SelfHeal::On;
        while heals && began.elapsed() < COMMAND_WAIT_MAX {
            let volume = self.volume(name)?;
            if let Some(set) = volume.set(index).filter(|it| filled_brick(it).is_some()) {
                match self.finish_replacement(&volume, set).await {
                    Ok(done) => return Ok(format!(". {done}")),
                    Err(_) => break,
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(format!(
            ". {} stays in use until {} is healed, and is then removed: keep its disk until 'mortar \
             volume info {name}' no longer lists it",
            outgoing.spec, incoming.spec
        ))
    }

    /// Removes the brick that is being replaced in `set`, if the new one is in sync.
    pub(in crate::admin) async fn finish_replacement(
        &self,
        volume: &Volume,
        set: &ReplicaSet,
    ) -> Result<String, Refusal> {
        if filled_brick(set).is_none() {
            return Err(Refusal::new(
                "the new brick is not healed yet: 'status' shows the progress",
            ));
        }
        self.check_undamaged(volume, set).await?;
        let old = self.brick_names(volume, &[set.replaced]).join(" ");
        let outgoing = [self.outgoing_brick(&volume.name, &old)?];
        let left = self
            .remove_replicas_from_set(volume, set, &outgoing)
            .await?;
        Ok(if left.is_empty() {
            format!("{old} is no longer in use")
        } else {
            left
        })
    }

    /// Keeps finishing the replacements whose new brick is on this host.
    pub async fn finish_replacements(self) {
        let mut seen = HashSet::new();
        loop {
            tokio::time::sleep(FINISH_INTERVAL).await;
            let (view, seen_before) = (self.registry.view(), std::mem::take(&mut seen));
            let me = self.registry.local().id;
            for volume in view.volumes.values() {
                let is_local =
                    |id: &u64| volume.bricks.iter().any(|it| it.id == *id && it.peer == me);
                for set in &volume.sets {
                    let Some(new) = filled_brick(set).filter(is_local) else {
                        continue;
                    };
                    seen.insert(new);
                    // The command itself may be about to finish it.
                    if seen_before.contains(&new)
                        && let Err(refusal) = self.finish_replacement(volume, set).await
                    {
                        tracing::debug!(volume = volume.name, %refusal, "cannot remove a replaced brick; will retry");
                    }
                }
            }
        }
    }
}
