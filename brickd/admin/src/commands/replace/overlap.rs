//! Replaces a healthy brick without lowering the number of replicas. The new brick joins the set as an
//! extra replica, and the old one leaves once self-heal has filled it.
//!
//! While another brick of the set is down, the old one stays. If that brick does not return, it leaves
//! instead of the old one.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::{Duration, Instant};

use brickd_options::{Options, SelfHeal};
use futures::future::BoxFuture;
use mortar_common::events::{self, Kind};
use mortar_proto::control::BrickState;
use mortar_proto::registry::command::What;
use mortar_proto::registry::{BrickStatus, Limits, MoveSet, ReplicaSet, Volume, VolumeStatus};

use super::redundancy::{Damage, unhealthy_bricks};
use super::{IncomingBrick, OutgoingBrick};
use crate::commands::POLL_INTERVAL;
use crate::commands::{AdminService, ProposeError, Refusal};

/// How long the command waits for the new brick. The replacement then finishes in the background.
const COMMAND_WAIT_MAX: Duration = Duration::from_secs(15);
/// Interval at which a host looks for replacements to finish.
const FINISH_INTERVAL: Duration = Duration::from_secs(3);
/// How long a finished replacement waits for an absent brick of its set, as during a reboot.
const ABSENCE_MAX: Duration = Duration::from_secs(10 * 60);

/// Returns the new brick of a `replace-brick` that is in progress in `set`, once that brick is in
/// sync. Returns `None` otherwise.
fn filled_brick(set: &ReplicaSet) -> Option<u64> {
    set.bricks
        .last()
        .copied()
        .filter(|new| set.replaced != 0 && set.is_in_sync(*new))
}

/// Returns the failed brick that could leave `set` instead of the brick that `replace-brick` is
/// replacing. Returns `None` unless exactly one brick is unhealthy and all others are on different
/// hosts. That brick must be offline, out of sync, not stopped by the administrator, and not the
/// one being replaced.
fn absent_brick(
    volume: &Volume,
    set: &ReplicaSet,
    states: &HashMap<u64, BrickState>,
) -> Option<u64> {
    let [absent] = unhealthy_bricks(volume, set, states)[..] else {
        return None;
    };
    let (mut hosts, mut is_stopped) = (BTreeSet::new(), false);
    for brick in volume
        .bricks
        .iter()
        .filter(|it| set.bricks.contains(&it.id))
    {
        if brick.id == absent {
            is_stopped = brick.status() == BrickStatus::BrickDown;
        } else if !hosts.insert(brick.peer) {
            return None;
        }
    }
    let is_present = set.is_in_sync(absent) || states.get(&absent).is_some_and(|it| it.online);
    (absent != set.replaced && !is_stopped && !is_present).then_some(absent)
}

impl AdminService {
    /// Returns whether the brick `outgoing` can keep serving while its replacement is healed: it is
    /// healthy, and its set can have one more replica for a while. Fails if the brick must wait for
    /// a replacement that is in progress.
    pub(super) async fn can_overlap(&self, outgoing: &OutgoingBrick) -> Result<bool, Refusal> {
        let (volume, id, view) = (&outgoing.volume, outgoing.brick.id, self.registry.view());
        let Some(set) = volume.set_with(id) else {
            return Ok(false);
        };
        let states = self.brick_states(&view, &volume.name).await;
        // A host that is slow to reply may still hold a complete replica.
        let is_healthy = outgoing.was_in_sync() && states.get(&id).is_none_or(|it| it.online);
        let (_, extra) = volume.old_and_new_bricks(set);
        if set.replaced == id || set.replaced != 0 && is_healthy {
            if filled_brick(set).is_some() {
                self.check_others_are_healthy(outgoing, &[id]).await?;
            }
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
        Ok(is_healthy && has_room)
    }

    /// Adds the initialized brick `incoming` to the replica set of `outgoing` as an extra replica.
    /// Removes `outgoing` too if the heal finishes soon; otherwise that happens later. Returns the
    /// text to append to the command's success message.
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
        let damage = match outgoing.volume.set(index) {
            Some(set) => self.damage_of(&outgoing.volume, set).await,
            None => Damage::Unknown,
        };
        let obstacle = match damage {
            Damage::Files(count) => format!(
                ". First replace or remove the {count} damaged files that 'mortar volume heal \
                 {name} info' lists"
            ),
            Damage::Absent | Damage::Unknown => String::new(),
        };
        Ok(format!(
            ". {} stays in use until {} is healed and the set's other bricks are in sync, and is then \
             removed: keep its disk until 'mortar volume info {name}' no longer lists it{obstacle}",
            outgoing.spec, incoming.spec
        ))
    }

    /// Removes the brick that is being replaced in `set`, if all others are in sync.
    pub(in crate::commands) async fn finish_replacement(
        &self,
        volume: &Volume,
        set: &ReplicaSet,
    ) -> Result<String, Refusal> {
        if filled_brick(set).is_none() {
            return Err(Refusal::new(
                "the new brick is not healed yet: 'status' shows the progress",
            ));
        }
        self.remove_extra_brick(volume, set, set.replaced).await
    }

    /// Removes the surplus brick `id` from `set` at the end of a `replace-brick`, which restores
    /// the set's replica count. Returns the message for the administrator.
    async fn remove_extra_brick(
        &self,
        volume: &Volume,
        set: &ReplicaSet,
        id: u64,
    ) -> Result<String, Refusal> {
        self.check_undamaged(volume, set).await?;
        let old = self.brick_names(volume, &[id]).join(" ");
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

    /// Ends the `replace-brick` in `set` by removing the failed brick `absent`. The brick that was
    /// to be replaced stays in the set.
    async fn remove_absent_brick(
        &self,
        volume: &Volume,
        set: &ReplicaSet,
        absent: u64,
    ) -> Result<String, Refusal> {
        let done = self.remove_extra_brick(volume, set, absent).await?;
        let [absent, kept] =
            [absent, set.replaced].map(|id| self.brick_names(volume, &[id]).join(" "));
        let event = format!(
            "{}: {absent} has been down for {} minutes, and was removed instead of {kept}; to move \
             that brick, run 'mortar volume replace-brick' again",
            volume.name,
            ABSENCE_MAX.as_secs() / 60
        );
        tracing::warn!("{event}");
        events::record(Kind::Eviction, &event);
        Ok(done)
    }

    /// Periodically completes each `replace-brick` whose new brick is on this host and in sync, by
    /// removing the replica set's surplus brick. Never returns.
    pub fn finish_replacements(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut seen = HashSet::new();
            // When this host first found each brick absent, in an unbroken series of polls.
            let mut absences: HashMap<u64, Instant> = HashMap::new();
            loop {
                tokio::time::sleep(FINISH_INTERVAL).await;
                let (view, seen_before) = (self.registry.view(), std::mem::take(&mut seen));
                let me = self.registry.local().id;
                let earlier_absences = std::mem::take(&mut absences);
                let volumes = view.volumes.values();
                for volume in volumes.filter(|it| it.status() == VolumeStatus::VolumeStarted) {
                    let is_local =
                        |id: &u64| volume.bricks.iter().any(|it| it.id == *id && it.peer == me);
                    for set in &volume.sets {
                        let Some(new) = filled_brick(set).filter(is_local) else {
                            continue;
                        };
                        seen.insert(new);
                        // The command itself may be about to finish it.
                        if !seen_before.contains(&new) {
                            continue;
                        }
                        let states = self.brick_states(&view, &volume.name).await;
                        let finished = match absent_brick(volume, set, &states) {
                            None => self.finish_replacement(volume, set).await,
                            Some(absent) => {
                                let since = earlier_absences.get(&absent).copied();
                                let since = since.unwrap_or_else(mortar_sys::now);
                                absences.insert(absent, since);
                                if since.elapsed() < ABSENCE_MAX {
                                    continue;
                                }
                                self.remove_absent_brick(volume, set, absent).await
                            }
                        };
                        if let Err(refusal) = finished {
                            tracing::debug!(
                                volume = volume.name, %refusal,
                                "replace-brick: cannot remove a replaced brick from its replica set; \
                                 will retry"
                            );
                        }
                    }
                }
            }
        })
    }
}
