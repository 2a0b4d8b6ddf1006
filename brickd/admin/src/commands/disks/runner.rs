//! Runs the planner on the registry's leader, and carries out its steps.
//!
//! A step that fails is not repeated here. The next poll plans again.

use std::sync::Arc;
use std::time::Duration;

use brickd_planner::{Change, SetId, Step, Successor, Survey};
use brickd_store::brick::Decider;
use mortar_common::events::{self, Kind};
use mortar_proto::control::{
    DeleteBrick, Deletion, HealAction, PrepareStep, VolumeHealRequest, local_disk_request,
};
use mortar_proto::registry::command::What;
use mortar_proto::registry::{
    Brick, EndMaintenance, ForgetBrick, SetMovable, View, Volume, change_inventory,
};
use mortar_sys::task::join_all;
use tokio::task::JoinHandle;

use super::PlannerMemory;
use super::add::request_of;
use crate::commands::provisioning::{PlannedBrick, Provisioning};
use crate::commands::{AdminService, Refusal};

const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// A poll counts as at most this long, so a leader that was frozen does not rebuild what it has not watched.
const POLL_TIME_MAX: Duration = Duration::from_secs(10);
/// Maximum number of measurements, and of deletions, that run at once.
const LONG_STEPS_MAX: usize = 16;
/// The pause before a failed measurement or deletion may be planned again.
const LONG_STEP_PAUSE: Duration = Duration::from_secs(10);

/// A measurement or a deletion, which outlasts its poll. Dropping it cancels it.
struct LongStep(Step, JoinHandle<()>);

impl Drop for LongStep {
    fn drop(&mut self) {
        self.1.abort();
    }
}

fn unknown() -> Refusal {
    Refusal::new("the registry no longer lists it")
}

impl AdminService {
    /// Plans while this peer leads the registry. Never returns.
    pub(in crate::commands) async fn run_planner(&self) {
        let (mut term, mut long_steps) = (None, Vec::new());
        let mut polled_at = mortar_sys::now();
        loop {
            tokio::time::sleep_until((polled_at + POLL_INTERVAL).into()).await;
            let elapsed = polled_at.elapsed().min(POLL_TIME_MAX);
            polled_at = mortar_sys::now();
            let leader = self.registry.leader();
            let own_term = leader.filter(|it| it.0.0 == self.registry.local().id);
            if std::mem::replace(&mut term, own_term) != own_term {
                *self.planner.lock() = PlannerMemory::default();
                long_steps.clear();
                self.poll(Duration::ZERO, &mut long_steps).await;
            } else if term.is_some() {
                self.poll(elapsed, &mut long_steps).await;
            }
        }
    }

    async fn poll(&self, elapsed: Duration, long_steps: &mut Vec<LongStep>) {
        let mut view = self.registry.view();
        let mut survey = Survey::default();
        let needs_survey = brickd_planner::needs_survey(&view);
        if self.registry.leader().map(|it| it.0.0) != Some(self.registry.local().id) {
            return;
        } else if needs_survey {
            let Ok(confirmed) = self.confirmed_view().await else {
                return;
            };
            survey = self.survey(&confirmed).await;
            view = confirmed;
        }
        let timers = {
            let timers = &mut self.planner.lock().timers;
            timers.advance(&view, &survey, elapsed);
            timers.clone()
        };
        // A change of the voters may leave two.
        let steps = match needs_survey && survey.voters > 0 {
            true => brickd_planner::plan(&view, &survey, &timers).steps,
            false => timers.expired_maintenance(&view),
        };
        let survey = Arc::new(survey);
        let (long, short): (Vec<_>, Vec<_>) = steps
            .into_iter()
            .partition(|it| matches!(it, Step::Measure(..) | Step::Delete(..)));
        long_steps.retain(|it| !it.1.is_finished());
        for step in long {
            let is_alike =
                |it: &&LongStep| std::mem::discriminant(&it.0) == std::mem::discriminant(&step);
            let mut alike = long_steps.iter().filter(is_alike);
            if alike.clone().count() < LONG_STEPS_MAX
                && !alike.any(|it| it.0 == step)
                && is_reachable(&view, &survey, &step)
            {
                let (admin, view, survey, own) = (
                    self.clone(),
                    Arc::clone(&view),
                    Arc::clone(&survey),
                    step.clone(),
                );
                let task = mortar_sys::task::spawn(async move {
                    if !admin.try_step(&view, &survey, &own).await {
                        tokio::time::sleep(LONG_STEP_PAUSE).await;
                    }
                });
                long_steps.push(LongStep(step, task));
            }
        }
        join_all(short.iter().map(|it| self.try_step(&view, &survey, it))).await;
    }

    /// Takes `step`, and returns whether that has succeeded.
    async fn try_step(&self, view: &View, survey: &Survey, step: &Step) -> bool {
        let outcome = Box::pin(self.take_step(view, survey, step)).await;
        if let Err(why) = &outcome {
            tracing::info!(?step, %why, "a step of the disk planner has failed; will plan again");
        }
        outcome.is_ok()
    }

    async fn take_step(&self, view: &View, survey: &Survey, step: &Step) -> Result<(), Refusal> {
        let volume_of = |set: &SetId| view.volumes.get(&set.volume).ok_or_else(unknown);
        match step {
            Step::Change(set, change) => {
                self.change_members(view, volume_of(set)?, set, *change)
                    .await?
            }
            Step::Scrub(set, brick) => {
                let peer = volume_of(set)?
                    .brick(*brick)
                    .and_then(|it| view.peers.get(&it.peer));
                let request = VolumeHealRequest {
                    volume: set.volume.clone(),
                    action: HealAction::HealScrub.into(),
                    brick_id: *brick,
                    ..VolumeHealRequest::default()
                };
                self.heal_on(peer.ok_or_else(unknown)?, request).await?;
            }
            Step::Measure(set, brick) => {
                let (state, began) = (
                    survey.bricks.get(brick).ok_or_else(unknown)?,
                    mortar_sys::now(),
                );
                let space = self.measure_whole_brick(volume_of(set)?, state).await?;
                self.planner
                    .lock()
                    .record_size(set.clone(), space, began.elapsed());
            }
            Step::Delete(set, brick) => {
                let brick = former_brick(view, set, *brick).ok_or_else(unknown)?;
                // The next poll checks the set again before more is deleted.
                self.delete_former_brick(view, &set.volume, brick, Decider::Planner)
                    .await?;
            }
            Step::MarkFailed(disk) => {
                self.change_inventory(change_inventory::What::MarkFailed(*disk))
                    .await?
            }
            Step::EndGrowth(volume) => {
                let command = SetMovable {
                    volume: volume.clone(),
                    bricks: Vec::new(),
                };
                self.propose(What::SetMovable(command)).await?;
                announce(&format!("{volume} has finished growing"));
            }
            Step::EndMaintenance { peer, id } => {
                let command = EndMaintenance {
                    peer: *peer,
                    id: *id,
                };
                self.change_inventory(change_inventory::What::EndMaintenance(command))
                    .await?;
                announce(&format!(
                    "the time of the maintenance of {} is over",
                    view.host_of(*peer)
                ));
            }
        }
        Ok(())
    }

    async fn change_members(
        &self,
        view: &View,
        volume: &Volume,
        set: &SetId,
        change: Change,
    ) -> Result<(), Refusal> {
        let name = |id| {
            volume
                .brick(id)
                .map(|it| view.brick_name(it))
                .unwrap_or_default()
        };
        let event = if let Change::Substitute(old, Successor::OnDisk(disk)) = change {
            let planned = PlannedBrick::on_disk(view, &volume.name, set.index, disk)?;
            let command = change
                .command(view, set, Some(planned.brick()))
                .ok_or_else(unknown)?;
            let event = format!("{} takes the place of {}", planned.spec, name(old));
            let provisioning = Provisioning::for_volume(volume, vec![planned], false)?;
            let checked = self
                .run_prepare_step(&provisioning, PrepareStep::PrepareCheck)
                .await;
            checked.inspect_err(|why| self.planner.lock().record_refusal(disk, why.0.clone()))?;
            self.provision_bricks(&provisioning, command).await?;
            event
        } else {
            self.propose(change.command(view, set, None).ok_or_else(unknown)?)
                .await?;
            match change {
                Change::Substitute(old, _) => {
                    // A copy may have failed because the set had grown.
                    self.planner.lock().forget_size(set);
                    format!("an earlier brick takes the place of {} again", name(old))
                }
                Change::Remove(id) | Change::RemoveNeeded(id) => {
                    format!("{} has left the set", name(id))
                }
                Change::Recall(id) => format!("{} is needed again", name(id)),
                Change::Dismiss(_) | Change::Scrubbed => return Ok(()),
            }
        };
        announce(&format!("{} set {}: {event}", volume.name, set.index));
        Ok(())
    }

    /// Has the host of the former `brick` of `volume` delete it for a while, and updates its record.
    pub(super) async fn delete_former_brick(
        &self,
        view: &View,
        volume: &str,
        brick: &Brick,
        decider: Decider,
    ) -> Result<Deletion, Refusal> {
        let mut request = request_of(local_disk_request::What::Delete(DeleteBrick {
            volume: volume.to_owned(),
            brick: brick.id,
            is_purge: decider != Decider::Planner,
        }));
        request.force = decider == Decider::AdministratorWithForce;
        let peer = view.peers.get(&brick.peer).ok_or_else(unknown)?;
        let deletion = self.disks_on(peer, request).await?.deletion();
        if deletion != Deletion::Unfinished {
            let command = ForgetBrick {
                volume: volume.to_owned(),
                brick: brick.id,
                keeps_record: deletion == Deletion::NeedsPurge,
            };
            self.propose(What::ForgetBrick(command)).await?;
        }
        if deletion == Deletion::Done {
            announce(&format!(
                "{volume}: deleted the former brick {}",
                view.brick_name(brick)
            ));
        }
        Ok(deletion)
    }
}

fn former_brick<'a>(view: &'a View, set: &SetId, id: u64) -> Option<&'a Brick> {
    let formers = view.volumes.get(&set.volume)?.former_bricks.iter();
    formers.flat_map(|it| &it.brick).find(|it| it.id == id)
}

/// Returns `false` for a deletion on a disk that is away.
fn is_reachable(view: &View, survey: &Survey, step: &Step) -> bool {
    let Step::Delete(set, id) = step else {
        return true;
    };
    let disk = former_brick(view, set, *id).and_then(|it| survey.disks.get(&it.disk));
    disk.is_some_and(|it| it.total.is_some())
}

fn announce(event: &str) {
    tracing::info!("disk planner: {event}");
    events::record(Kind::Planner, event);
}
