//! `volume heal`: triggers, enables and disables self-heal, resolves split-brain, and combines the
//! heal reports of all bricks.

use std::collections::HashMap;
use std::time::Duration;

use brickd_options::{Options, SELF_HEAL_KEY, SelfHeal, merges_split_brain};
use mortar_proto::control::{
    BrickHeal, BrickState, CopyReason, CopyRole, Done, HealAction, HealEntry, VolumeHealReply,
    VolumeHealRequest, VolumeSetRequest,
};
use mortar_proto::registry::{Peer, View, Volume, VolumeStatus};
use mortar_sys::task::join_all;
use tokio::time::{Instant, sleep};

use super::peer_rpc::brick_hosts;
use super::volumes::find_brick;
use super::{AdminService, Refusal};

/// The status that `heal info` prints for a brick whose host does not reply.
const NOT_CONNECTED: &str = "Transport endpoint is not connected";
/// How long the choice of a file's version waits for a merge. One that is stalled may need the space that the choice frees.
const MERGE_WAIT_MAX: Duration = Duration::from_secs(10);
const MERGE_POLL_INTERVAL: Duration = Duration::from_millis(200);

impl AdminService {
    pub(super) async fn heal_volume(&self, request: VolumeHealRequest) -> VolumeHealReply {
        match self.run_heal_command(request).await {
            Ok(reply) => reply,
            Err(refusal) => VolumeHealReply {
                done: Some(Done {
                    failed: true,
                    message: refusal.0,
                }),
                bricks: Vec::new(),
            },
        }
    }

    async fn run_heal_command(
        &self,
        request: VolumeHealRequest,
    ) -> Result<VolumeHealReply, Refusal> {
        let action = HealAction::try_from(request.action)
            .map_err(|_| Refusal::new("this brickd does not support the requested heal command"))?;
        let volume = self.volume(&request.volume)?;
        let name = &volume.name;
        let is_replicated =
            volume.replica > 1 || volume.sets.iter().any(|set| set.bricks.len() > 1);
        // `source-brick` also applies to an unreplicated brick, which may be waiting for a
        // permanently lost predecessor.
        let names_a_source =
            action == HealAction::HealSplitSourceBrick && request.argument.is_empty();
        // A single brick has checksums too.
        let concerns_damage = matches!(
            action,
            HealAction::HealAccept | HealAction::HealScrub | HealAction::HealInfoDamaged
        );
        if !is_replicated && !names_a_source && !concerns_damage {
            return Err(Refusal(format!(
                "This command is supported for only volume of replicated type. Volume {name} is \
                 not of type replicate"
            )));
        }
        let value = match action {
            HealAction::HealEnable => "on",
            HealAction::HealDisable => "off",
            HealAction::HealSplitLatestMtime
            | HealAction::HealSplitBiggerFile
            | HealAction::HealSplitSourceBrick => {
                return self.resolve_split_brain(&volume, request).await;
            }
            _ => return self.broadcast_heal_request(&volume, action, request).await,
        };
        let options = HashMap::from([(SELF_HEAL_KEY.to_owned(), value.to_owned())]);
        let message = self
            .set_options(VolumeSetRequest {
                volume: name.clone(),
                options,
            })
            .await?;
        Ok(VolumeHealReply {
            done: Some(Done {
                failed: false,
                message,
            }),
            bricks: Vec::new(),
        })
    }

    /// Runs `volume heal V split-brain …`, which picks the winning version of one file or of all
    /// conflicting files. `source-brick` without a file picks one brick as the winner for its whole
    /// replica set, and is refused while a split-brain merge is running.
    ///
    /// If the volume does not merge split-brains file by file, a request for a single file is
    /// refused during a split-brain.
    async fn resolve_split_brain(
        &self,
        volume: &Volume,
        mut request: VolumeHealRequest,
    ) -> Result<VolumeHealReply, Refusal> {
        let view = self.registry.view();
        let mut at = self.registry.local();
        if !request.argument.is_empty() && !merges_split_brain(volume) {
            let states = self.brick_states(&view, &volume.name).await;
            if states
                .values()
                .any(|state| state.reason() == CopyReason::ReasonSplitBrain)
            {
                return Err(Refusal(format!(
                    "Volume {0} is in split-brain as a whole, so a single file cannot be chosen: \
                     run 'mortar volume heal {0} split-brain source-brick BRICK' with a brick of \
                     the host whose changes are to be kept",
                    volume.name
                )));
            }
        }
        if request.action() == HealAction::HealSplitSourceBrick {
            let spec = request.brick.parse()?;
            let brick = find_brick(&view, volume, &spec).ok_or_else(|| {
                Refusal(format!(
                    "\"{spec}\"- No such brick available in the volume."
                ))
            })?;
            request.brick_id = brick.id;
            let mut states = self.brick_states(&view, &volume.name).await;
            // Each replica set has its own history.
            let set = volume.set_of(brick.id);
            states.retain(|id, _| volume.set_of(*id) == set);
            let needs_source_choice = |state: &BrickState| {
                let of_this = state.id == request.brick_id;
                match state.reason() {
                    CopyReason::ReasonSplitBrain => true,
                    CopyReason::ReasonUnknownBrick => of_this,
                    CopyReason::ReasonInDetail
                    | CopyReason::ReasonOther
                    | CopyReason::ReasonRegistry
                    | CopyReason::ReasonStopping => false,
                }
            };
            if request.argument.is_empty() && is_merging(volume, states.values()) {
                let name = &volume.name;
                return Err(Refusal(format!(
                    "Volume {name} is being merged after a split-brain; non-conflicting changes \
                     of both replicas are kept. Repeat this command for the conflicting files \
                     when 'mortar volume status {name}' no longer shows split-brain. To discard \
                     all changes of the other replica instead, first set the option \
                     cluster.split-unit to 'volume'."
                )));
            }
            if request.argument.is_empty() && states.values().any(needs_source_choice) {
                request.set_action(HealAction::HealSplitTrust);
                at = view.peers.get(&brick.peer).cloned().ok_or_else(|| {
                    Refusal::new("the brick's host is no longer a peer of this pool")
                })?;
            }
        }
        let trusts = request.action() == HealAction::HealSplitTrust;
        let may_meet_merge = !request.argument.is_empty() && merges_split_brain(volume);
        // A merge that starts again would find the same conflict, and undo the choice.
        let deadline = Instant::now() + MERGE_WAIT_MAX;
        while may_meet_merge && self.is_being_merged(volume).await && Instant::now() < deadline {
            sleep(MERGE_POLL_INTERVAL).await;
        }
        let mut reply = self.resolve_split_brain_on(&at, request).await?;
        if let Some(done) = reply
            .done
            .as_mut()
            .filter(|it| may_meet_merge && !it.failed)
            && self.is_being_merged(volume).await
        {
            done.message += " The merge has not ended, and may list the file again.";
        }
        if trusts && let Some(done) = &mut reply.done {
            done.message =
                "split-brain resolved: the volume continues from this brick; the other bricks \
                 are healed from it, and their diverging changes are discarded"
                    .to_owned();
            done.message.extend(mixed_sides_warning(volume, &at));
        }
        Ok(reply)
    }

    async fn is_being_merged(&self, volume: &Volume) -> bool {
        let states = self.brick_states(&self.registry.view(), &volume.name).await;
        is_merging(volume, states.values())
    }

    async fn broadcast_heal_request(
        &self,
        volume: &Volume,
        action: HealAction,
        request: VolumeHealRequest,
    ) -> Result<VolumeHealReply, Refusal> {
        let name = &volume.name;
        if volume.status() != VolumeStatus::VolumeStarted {
            return Err(Refusal(format!("Volume {name} is not started")));
        }
        let heals = matches!(action, HealAction::HealLaunch | HealAction::HealFull);
        let launches = heals || action == HealAction::HealScrub;
        if heals && Options::of(volume).self_heal == SelfHeal::Off {
            return Err(Refusal(format!(
                "Self-heal-daemon is disabled. Heal will not be triggered on volume {name}"
            )));
        }
        let (view, stale_warning) = self.newest_view().await;
        let request = &VolumeHealRequest {
            view_index: view.index,
            ..request
        };
        let requests = brick_hosts(&view, name)
            .into_iter()
            .map(|peer| async move { (peer, self.heal_on(peer, request.clone()).await) });
        let replies = join_all(requests).await;
        if action == HealAction::HealAccept {
            return summarize_accept(name, &request.argument, replies);
        }
        let message = match launches {
            true => summarize_launch(&replies)?,
            false => stale_warning.unwrap_or_default(),
        };
        let done = Done {
            failed: false,
            message,
        };
        let bricks = if launches {
            Vec::new()
        } else {
            combine_reports(&view, volume, replies)
        };
        Ok(VolumeHealReply {
            done: Some(done),
            bricks,
        })
    }
}

/// Returns whether a split-brain merge is in progress among the replicas in `states`. That is
/// assumed if `volume` is configured to merge file by file, one replica is fenced, and another is
/// primary.
fn is_merging<'a>(volume: &Volume, states: impl Iterator<Item = &'a BrickState> + Clone) -> bool {
    let fenced =
        |it: &BrickState| it.reason() == CopyReason::ReasonSplitBrain && !it.is_ahead_of_restore;
    let serves = |state: &BrickState| state.role() == CopyRole::CopyPrimary;
    merges_split_brain(volume) && states.clone().any(fenced) && states.clone().any(serves)
}

type PeerHealReplies<'a> = Vec<(&'a Peer, Result<VolumeHealReply, Refusal>)>;

/// Returns a message that lists the peers that failed to start a heal, or "" if all started it.
/// Fails if none did.
fn summarize_launch(replies: &PeerHealReplies<'_>) -> Result<String, Refusal> {
    let refusals: Vec<String> = replies
        .iter()
        .filter_map(|(_, result)| match result {
            Err(refusal) => Some(format!(
                "{refusal}: the heal on that peer starts when the peer is back online"
            )),
            Ok(reply) => reply
                .done
                .as_ref()
                .filter(|done| done.failed)
                .map(|done| done.message.clone()),
        })
        .collect();
    let message = refusals.join("; ");
    if refusals.len() == replies.len() {
        Err(Refusal(message))
    } else {
        Ok(message)
    }
}

/// Picks, from the peers' `replies` to a request to accept the damaged file `path` as it is, the
/// reply of the peer whose primary listed that file as damaged. Fails if there is no such peer.
fn summarize_accept(
    volume: &str,
    path: &str,
    replies: PeerHealReplies<'_>,
) -> Result<VolumeHealReply, Refusal> {
    let mut all = replies.into_iter().filter_map(|it| it.1.ok());
    all.find(|it| it.done.as_ref().is_some_and(|it| !it.message.is_empty())).ok_or_else(|| {
        Refusal(format!(
            "No primary lists {path} as damaged: give a path as 'mortar volume heal {volume} info' shows it"
        ))
    })
}

/// Combines the peers' heal replies into one report per brick, in volume order. A brick whose host
/// did not reply is reported as not connected.
fn combine_reports(view: &View, volume: &Volume, replies: PeerHealReplies<'_>) -> Vec<BrickHeal> {
    let mut reports: HashMap<(u64, String), BrickHeal> = HashMap::new();
    for (peer, result) in replies {
        for report in result.map(|reply| reply.bricks).unwrap_or_default() {
            reports.insert((peer.id, report.path.clone()), report);
        }
    }
    let of_brick = |brick: &mortar_proto::registry::Brick| {
        let host = view
            .peers
            .get(&brick.peer)
            .map_or("?", |peer| peer.host.as_str());
        let report = reports.remove(&(brick.peer, brick.path.clone()));
        let mut report = report.unwrap_or_else(|| BrickHeal {
            path: brick.path.clone(),
            status: NOT_CONNECTED.to_owned(),
            ..Default::default()
        });
        report.host = host.to_owned();
        report.set = volume.set_of(brick.id);
        report
    };
    let mut reports: Vec<BrickHeal> = volume.bricks.iter().map(of_brick).collect();
    for of_set in reports.chunk_by_mut(|one, other| one.set == other.set) {
        add_out_of_sync_entries(of_set);
        if !merges_split_brain(volume) {
            flag_serving_side_as_split_brain(of_set);
        }
    }
    reports
}

/// Flags the pending heal entries of the in-sync replicas as split-brain, if another replica is
/// fenced by a split-brain. `reports` are the heal reports of one replica set. The flags show the
/// administrator which changes would be lost by choosing the fenced replica as the winner. Used for
/// volumes that resolve a split-brain as a whole, not file by file.
fn flag_serving_side_as_split_brain(reports: &mut [BrickHeal]) {
    if !reports.iter().any(|report| report.closed) {
        return;
    }
    for report in reports.iter_mut().filter(|report| !report.not_in_sync) {
        let changed = |entry: &&mut HealEntry| !entry.gfid.is_empty() && !entry.split_brain;
        for entry in report.entries.iter_mut().filter(changed) {
            entry.split_brain = true;
            report.split_brain += 1;
        }
    }
}

/// Adds a placeholder heal entry ("/") to each out-of-sync replica if no brick of the set lists any
/// entry. Otherwise `heal info` would look clean, for example when the other replicas have not yet
/// noticed a restart.
fn add_out_of_sync_entries(reports: &mut [BrickHeal]) {
    if reports.iter().any(|report| report.total > 0) {
        return;
    }
    for report in reports.iter_mut().filter(|report| report.not_in_sync) {
        report.total = 1;
        report.entries.push(HealEntry {
            path: "/".to_owned(),
            why: "this replica is not in sync yet".to_owned(),
            ..HealEntry::default()
        });
    }
}

/// Returns a warning for a split-brain that is resolved in favor of `peer`, if some replica sets of
/// `volume` have no brick on `peer` and so keep the other host's changes. Returns `None` if every
/// set has a brick there.
fn mixed_sides_warning(volume: &Volume, peer: &Peer) -> Option<String> {
    let on_peer = Vec::from_iter(volume.bricks.iter().filter(|it| it.peer == peer.id));
    let others = volume.sets.iter();
    let others = others.filter(|set| !on_peer.iter().any(|it| set.bricks.contains(&it.id)));
    let numbers = Vec::from_iter(others.map(|set| set.index.to_string()));
    (!numbers.is_empty()).then(|| {
        format!(
            ". Warning: these replica sets have no brick on {}, and keep the changes of the other \
             host: {}. Run 'mortar volume check {}': files that were renamed between sets may be \
             in quarantine",
            peer.host,
            numbers.join(", "),
            volume.name
        )
    })
}

#[cfg(test)]
mod tests {
    use mortar_proto::registry::{Brick, ReplicaSet};

    use super::*;

    #[test]
    fn the_choice_of_a_side_names_the_sets_that_it_does_not_reach() {
        let bricks = [(1, 1), (2, 3), (3, 1), (4, 2)].map(|(id, peer)| Brick {
            id,
            peer,
            ..Brick::default()
        });
        let sets = [(0, [1, 2]), (1, [3, 4])].map(|(index, bricks)| ReplicaSet {
            index,
            bricks: bricks.into(),
            ..ReplicaSet::default()
        });
        let volume = Volume {
            bricks: bricks.into(),
            sets: sets.into(),
            ..Volume::default()
        };
        let warning = |id| {
            mixed_sides_warning(
                &volume,
                &Peer {
                    id,
                    ..Peer::default()
                },
            )
        };
        assert_eq!(warning(1), None);
        assert!(warning(2).unwrap().contains("other host: 0. Run"));
    }

    #[test]
    fn source_brick_is_rejected_during_a_merge() {
        let state = |role: CopyRole, reason: CopyReason| {
            let mut state = BrickState::default();
            state.set_role(role);
            state.set_reason(reason);
            state
        };
        let fenced = state(CopyRole::CopyOut, CopyReason::ReasonSplitBrain);
        let serving = state(CopyRole::CopyPrimary, CopyReason::ReasonOther);
        let down = state(CopyRole::CopyDown, CopyReason::ReasonOther);
        let mut volume = Volume {
            bricks: vec![Brick::default(); 2],
            ..Default::default()
        };
        assert!(is_merging(&volume, [&serving, &fenced].into_iter()));
        // No merge is in progress, so the administrator may choose a source brick.
        assert!(!is_merging(&volume, [&down, &fenced].into_iter()));
        assert!(!is_merging(&volume, [&fenced, &fenced].into_iter()));
        assert!(!is_merging(&volume, [&serving, &down].into_iter()));
        let unit = ("cluster.split-unit".to_owned(), "volume".to_owned());
        volume.options.extend([unit]);
        assert!(!is_merging(&volume, [&serving, &fenced].into_iter()));
    }
}
