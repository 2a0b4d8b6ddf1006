//! `volume heal`: launching, switching, and the reports of all bricks put together.

use std::collections::HashMap;

use futures::future::join_all;
use mortar_proto::control::{
    BrickHeal, BrickState, CopyReason, CopyRole, Done, HealAction, HealEntry, VolumeHealReply,
    VolumeHealRequest, VolumeSetRequest,
};
use mortar_proto::registry::{Peer, View, Volume, VolumeStatus};

use super::reach::holders;
use super::reason::reason_of;
use super::volumes::find_brick;
use super::{AdminService, Refusal};
use crate::options::{Options, SELF_HEAL_KEY, SelfHeal, merges_splits};

/// What stands for a brick whose host gives no answer, as `heal info` prints it.
const NOT_CONNECTED: &str = "Transport endpoint is not connected";

impl AdminService {
    pub(super) async fn heal_volume(&self, request: VolumeHealRequest) -> VolumeHealReply {
        match self.heal_or_refuse(request).await {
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

    async fn heal_or_refuse(&self, request: VolumeHealRequest) -> Result<VolumeHealReply, Refusal> {
        let action = HealAction::try_from(request.action)
            .map_err(|_| Refusal::new("this brickd does not know that heal command"))?;
        let volume = self.volume(&request.volume)?;
        let name = &volume.name;
        let is_replicated =
            volume.replica > 1 || volume.sets.iter().any(|set| set.bricks.len() > 1);
        // A single brick can wait for a predecessor that is lost for good.
        let names_a_source =
            action == HealAction::HealSplitSourceBrick && request.argument.is_empty();
        if !is_replicated && !names_a_source {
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
            | HealAction::HealSplitSourceBrick => return self.settle_split(&volume, request).await,
            _ => return self.ask_bricks(&volume, action, request).await,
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

    /// `volume heal V split-brain …`: about a file, about every file in conflict, or, when the two
    /// sides are not merged, about the whole volume.
    async fn settle_split(
        &self,
        volume: &Volume,
        mut request: VolumeHealRequest,
    ) -> Result<VolumeHealReply, Refusal> {
        let view = self.registry.view();
        let mut at = self.registry.local();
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
            let apart = |state: &BrickState| {
                let of_this = state.id == request.brick_id;
                match reason_of(state) {
                    CopyReason::ReasonSplit => true,
                    CopyReason::ReasonUnknownBrick => of_this,
                    CopyReason::ReasonInDetail
                    | CopyReason::ReasonOther
                    | CopyReason::ReasonStopping => false,
                }
            };
            if request.argument.is_empty() && is_merging(volume, states.values()) {
                let name = &volume.name;
                return Err(Refusal(format!(
                    "Volume {name} is being merged, and what one side alone changed is kept: repeat this for \
                     the files in conflict when 'mortar volume status {name}' no longer says split-brain. \
                     To give up all that the other side changed, set cluster.split-unit to volume first."
                )));
            }
            if request.argument.is_empty() && states.values().any(apart) {
                request.set_action(HealAction::HealSplitTrust);
                at = view.peers.get(&brick.peer).cloned().ok_or_else(|| {
                    Refusal::new("the brick's host is no peer of this pool any more")
                })?;
            }
        }
        let trusts = request.action() == HealAction::HealSplitTrust;
        let mut reply = self.decide_at(&at, request).await?;
        if trusts && let Some(done) = &mut reply.done {
            done.message = "the volume goes on with this brick; the others are healed from it, \
                            and what they changed alone is given up"
                .to_owned();
        }
        Ok(reply)
    }

    async fn ask_bricks(
        &self,
        volume: &Volume,
        action: HealAction,
        request: VolumeHealRequest,
    ) -> Result<VolumeHealReply, Refusal> {
        let name = &volume.name;
        if volume.status() != VolumeStatus::VolumeStarted {
            return Err(Refusal(format!("Volume {name} is not started")));
        }
        let launches = matches!(action, HealAction::HealLaunch | HealAction::HealFull);
        if launches && Options::of(volume).self_heal == SelfHeal::Off {
            return Err(Refusal(format!(
                "Self-heal-daemon is disabled. Heal will not be triggered on volume {name}"
            )));
        }
        let (view, old) = self.newest_view().await;
        let request = &VolumeHealRequest {
            view_index: view.index,
            ..request
        };
        let asks = holders(&view, name)
            .into_iter()
            .map(|peer| async move { (peer, self.heal_at(peer, request.clone()).await) });
        let answers = join_all(asks).await;
        let message = match launches {
            true => launched(&answers)?,
            false => old.unwrap_or_default(),
        };
        let done = Done {
            failed: false,
            message,
        };
        let bricks = if launches {
            Vec::new()
        } else {
            merged(&view, volume, answers)
        };
        Ok(VolumeHealReply {
            done: Some(done),
            bricks,
        })
    }
}

/// Whether a copy that is closed brings what it changed alone to one that serves. To choose a brick now
/// would give up what is not there yet.
fn is_merging<'a>(volume: &Volume, states: impl Iterator<Item = &'a BrickState> + Clone) -> bool {
    let closed = |state: &BrickState| reason_of(state) == CopyReason::ReasonSplit;
    let serves = |state: &BrickState| state.role() == CopyRole::CopyPrimary;
    merges_splits(volume) && states.clone().any(closed) && states.clone().any(serves)
}

type Answers<'a> = Vec<(&'a Peer, Result<VolumeHealReply, Refusal>)>;

/// The words for the peers that did not take a launch; refused when none did.
fn launched(answers: &Answers<'_>) -> Result<String, Refusal> {
    let refusals: Vec<String> = answers
        .iter()
        .filter_map(|(_, answer)| match answer {
            Err(refusal) => Some(format!("{refusal}: it heals when it is back")),
            Ok(reply) => reply
                .done
                .as_ref()
                .filter(|done| done.failed)
                .map(|done| done.message.clone()),
        })
        .collect();
    let words = refusals.join("; ");
    if refusals.len() == answers.len() {
        Err(Refusal(words))
    } else {
        Ok(words)
    }
}

/// One report a brick, in the order of the volume; those that nobody speaks for included.
fn merged(view: &View, volume: &Volume, answers: Answers<'_>) -> Vec<BrickHeal> {
    let mut reports: HashMap<(u64, String), BrickHeal> = HashMap::new();
    for (peer, answer) in answers {
        for report in answer.map(|reply| reply.bricks).unwrap_or_default() {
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
        say_who_is_not_in_sync(of_set);
        if !merges_splits(volume) {
            list_both_sides(of_set);
        }
    }
    reports
}

/// Where a split-brain is not merged, choosing the closed brick discards every change of the serving
/// one, also those since the hosts met. So these are in split-brain too.
fn list_both_sides(reports: &mut [BrickHeal]) {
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

/// A copy that was started anew lacks what the others list. Until they know of it, it speaks for
/// itself: nothing listed means that all copies are in sync.
fn say_who_is_not_in_sync(reports: &mut [BrickHeal]) {
    if reports.iter().any(|report| report.total > 0) {
        return;
    }
    for report in reports.iter_mut().filter(|report| report.not_in_sync) {
        report.total = 1;
        report.entries.push(HealEntry {
            path: "/".to_owned(),
            why: "this copy is not in sync yet".to_owned(),
            ..HealEntry::default()
        });
    }
}

#[cfg(test)]
mod tests {
    use mortar_proto::registry::Brick;

    use super::*;

    #[test]
    fn a_brick_is_not_chosen_while_two_sides_are_merged() {
        let state = |role: CopyRole, reason: CopyReason| {
            let mut state = BrickState::default();
            state.set_role(role);
            state.set_reason(reason);
            state
        };
        let closed = state(CopyRole::CopyOut, CopyReason::ReasonSplit);
        let serving = state(CopyRole::CopyPrimary, CopyReason::ReasonOther);
        let down = state(CopyRole::CopyDown, CopyReason::ReasonOther);
        let mut volume = Volume {
            bricks: vec![Brick::default(); 2],
            ..Default::default()
        };
        assert!(is_merging(&volume, [&serving, &closed].into_iter()));
        // Nobody brings anything: the operator may go on with what there is.
        assert!(!is_merging(&volume, [&down, &closed].into_iter()));
        assert!(!is_merging(&volume, [&closed, &closed].into_iter()));
        assert!(!is_merging(&volume, [&serving, &down].into_iter()));
        let unit = ("cluster.split-unit".to_owned(), "volume".to_owned());
        volume.options.extend([unit]);
        assert!(!is_merging(&volume, [&serving, &closed].into_iter()));
    }
}
