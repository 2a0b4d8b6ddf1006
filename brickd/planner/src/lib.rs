//! The disk planner: decides where bricks go, and when they are rebuilt or moved.
//!
//! Rebuilding, retiring and growing are one operation. A new brick takes the place of an old one and is
//! healed (`replacements`). The old one stays a member until the set can do without it (`removals`).
//!
//! [`plan`] is a pure function of the registry, a survey of the hosts and the leader's timers. It returns
//! the next steps, and a reason for each replica set that waits.

mod forecast;
mod growth;
mod ledger;
mod new_sets;
mod outage;
mod removals;
mod replacements;
mod report;
mod spread;
mod survey;
mod timers;

use mortar_proto::control::{Outlook, PlanLine};
use mortar_proto::registry::command::What;
use mortar_proto::registry::{
    Brick, ChangeMembers, Pause, RemoveMember, Substitute, View, Volume, VolumeStatus,
    change_members,
};

pub use forecast::{Relocation, advice, evacuate};
pub use growth::preview_growth;
pub use new_sets::{place_sets, sets_for};
pub use survey::{Member, SetId, SetState, Size, Survey};
pub use timers::Timers;

use report::Report;

/// One thing that the registry's leader is to do.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Changes the members of a replica set.
    Change(SetId, Change),
    /// Starts a full scrub on this primary.
    Scrub(SetId, u64),
    /// Counts the data of a replica set on this brick.
    Measure(SetId, u64),
    /// Deletes the directory of a former brick.
    Delete(SetId, u64),
    /// Keeps new bricks off this disk.
    MarkFailed(u64),
    /// Ends the growth of this volume.
    EndGrowth(String),
    /// Ends a maintenance whose time is over.
    EndMaintenance {
        /// The host.
        peer: u64,
        /// The maintenance.
        id: u64,
    },
}

/// A change of the members of a replica set. Each names a brick.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Change {
    /// A successor takes the brick's place.
    Substitute(u64, Successor),
    /// The outgoing brick is stopped.
    Dismiss(u64),
    /// It is started again.
    Recall(u64),
    /// The outgoing brick leaves the set.
    Remove(u64),
    /// It leaves, although it may have files that the others have lost. Its deletion then needs `force`.
    RemoveNeeded(u64),
    /// The scrub after a rebuild has ended.
    Scrubbed,
}

impl Change {
    /// Returns the registry's command for this change of the set `id`, as `view` has it. `new` is the brick of
    /// [`Successor::OnDisk`]. Returns `None` if the set or a brick is unknown.
    pub fn command(self, view: &View, id: &SetId, new: Option<Brick>) -> Option<What> {
        let volume = view.volumes.get(&id.volume)?;
        let set = volume.set(id.index)?;
        let substitute = |old, new: Brick| {
            change_members::What::Substitute(Substitute {
                old,
                new: Some(new),
                limits: None,
            })
        };
        let what = match self {
            Change::Substitute(old, Successor::OnDisk(_)) => substitute(old, new?),
            Change::Substitute(old, Successor::Member(id)) => {
                substitute(old, volume.brick(id)?.clone())
            }
            Change::Dismiss(id) => change_members::What::Dismiss(id),
            Change::Recall(id) => change_members::What::Recall(id),
            Change::Remove(brick) | Change::RemoveNeeded(brick) => {
                change_members::What::Remove(RemoveMember {
                    brick,
                    may_be_needed: self == Change::RemoveNeeded(brick),
                })
            }
            Change::Scrubbed => change_members::What::Scrubbed(true),
        };
        Some(What::ChangeMembers(ChangeMembers::of(volume, set, what)))
    }
}

/// What takes the place of a brick.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Successor {
    /// A new brick on this disk.
    OnDisk(u64),
    /// This outgoing brick.
    Member(u64),
}

/// The next steps, and their explanation.
#[derive(Clone, Default, Debug)]
pub struct Plan {
    /// They are independent of each other.
    pub steps: Vec<Step>,
    /// One line for each replica set that is being changed, or that waits.
    pub lines: Vec<PlanLine>,
}

/// Returns the next steps for the pool `view`.
pub fn plan(view: &View, survey: &Survey, timers: &Timers) -> Plan {
    let mut report = Report::default();
    let sets = survey.sets(view);
    for set in &sets {
        removals::plan(view, set, timers, &mut report);
    }
    replacements::plan(view, &sets, (survey, timers), &mut report);
    let mut plan = report.into_plan();
    if let Some(obstacle) = obstacle_in_pool(view, survey) {
        plan.steps
            .retain(|it| matches!(it, Step::Change(_, Change::Recall(_)) | Step::Measure(..)));
        let has_work = needs_survey(view);
        if has_work || view.pause() != Pause::None {
            let line = PlanLine {
                outlook: if has_work {
                    Outlook::Blocked
                } else {
                    Outlook::Advice
                }
                .into(),
                text: obstacle.to_owned(),
                ..PlanLine::default()
            };
            plan.lines
                .retain(|it| it.progress.is_some() || it.outlook() != Outlook::Working);
            plan.lines.insert(0, line);
        }
    }
    plan.steps.extend(timers.expired_maintenance(view));
    plan
}

/// Returns why the planner changes no replica set of the pool.
pub fn obstacle_in_pool(view: &View, survey: &Survey) -> Option<&'static str> {
    match view.pause() {
        Pause::ByCommand => Some("the planner is paused: run 'mortar disk resume'"),
        Pause::AfterRecovery => Some(
            "the planner is paused, because the registry was restored or recovered: probe all hosts, \
             check 'mortar volume info' and 'mortar disk list', then run 'mortar disk resume'",
        ),
        Pause::None if survey.has_two_voters(view) => Some(
            "no brick is rebuilt or moved in a pool of two peers, because both sides of a partition \
             serve: add a third with 'mortar peer probe HOST'",
        ),
        Pause::None => None,
    }
}

/// Returns whether the planner may have anything to do with a replica set. Otherwise it asks no host.
pub fn needs_survey(view: &View) -> bool {
    started_volumes(view).into_iter().any(|volume| {
        let is_managed = brickd_options::is_managed(volume);
        let is_unfinished = volume.sets.iter().any(|set| {
            !set.outgoing.is_empty()
                || set.needs_scrub
                || is_managed && set.in_sync_count() < set.bricks.len()
        });
        is_unfinished
            || !volume.movable.is_empty()
            || volume.former_bricks.iter().any(removals::is_deletable)
            || is_managed && volume.bricks.iter().any(|it| view.is_retiring(it))
    })
}

/// Returns the started volumes, by name.
fn started_volumes(view: &View) -> Vec<&Volume> {
    let volumes = view.volumes.values();
    let mut started =
        Vec::from_iter(volumes.filter(|it| it.status() == VolumeStatus::VolumeStarted));
    started.sort_by_key(|it| &it.name);
    started
}

#[cfg(test)]
mod tests;
