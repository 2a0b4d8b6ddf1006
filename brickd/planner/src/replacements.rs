//! Decides which bricks get a successor, and on which disk.
//!
//! A disk takes part in one copy at a time, so that the first copies finish early. The sets with the fewest
//! replicas go first. Planned moves, which only empty or fill a disk, wait for them.

use std::collections::BTreeSet;

use brickd_options::{Options, SelfHeal};
use mortar_common::values::format_roughly;
use mortar_proto::MEMBERS_MAX;
use mortar_proto::control::Outlook;
use mortar_proto::registry::{Brick, RebalanceStatus, View, Volume};

use crate::ledger::{Ledger, Need};
use crate::report::{Report, place_of};
use crate::survey::{Condition, Member, SetState, Survey};
use crate::{Change, Step, Successor, Timers, growth, outage};

/// Why a brick needs a successor.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    Absent,
    /// It is a copy in progress, and its disk is nearly full.
    Overfull,
    Retiring,
}

/// A disk of the pool, or a brick that is on none.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Spindle {
    Disk(u64),
    Brick(u64),
}

/// The state of one round of decisions.
pub(crate) struct Scheduler<'a, 'r> {
    view: &'a View,
    survey: &'a Survey,
    pub ledger: Ledger<'a>,
    /// The disks that copy for a degraded set, and those that copy for another.
    rebuilding: BTreeSet<Spindle>,
    moving: BTreeSet<Spindle>,
    pub report: &'r mut Report,
}

/// Plans the successors in all `sets`.
pub(crate) fn plan<'a>(
    view: &'a View,
    sets: &[SetState<'a>],
    (survey, timers): (&'a Survey, &Timers),
    report: &mut Report,
) {
    let mut scheduler = Scheduler {
        view,
        survey,
        ledger: Ledger::new(view, survey, sets),
        rebuilding: BTreeSet::new(),
        moving: BTreeSet::new(),
        report,
    };
    sets.iter().for_each(|it| scheduler.follow_copy(it));
    let outage = outage::describe(view, sets);
    let mut managed = Vec::from_iter(
        sets.iter()
            .filter(|it| brickd_options::is_managed(it.volume)),
    );
    managed.sort_by_key(|it| {
        let size = it.size.map_or(0, |it| it.space.bytes);
        (
            !it.is_degraded(),
            it.set.in_sync_count(),
            std::cmp::Reverse(size),
        )
    });
    for set in managed {
        for member in &set.staying {
            let cause = scheduler.cause(set, member, (timers, outage.as_deref()));
            if cause.is_some_and(|it| scheduler.replace(set, member, it)) {
                break;
            }
        }
    }
    for sets in sets.chunk_by(|one, other| one.volume.name == other.volume.name) {
        growth::plan(sets, &mut scheduler);
    }
}

impl<'a> Scheduler<'a, '_> {
    fn spindle_of(&self, brick: &Brick) -> Spindle {
        let disk = self.view.disk_of(brick);
        disk.map_or(Spindle::Brick(brick.id), |it| Spindle::Disk(it.id))
    }

    fn occupy(&mut self, set: &SetState<'_>, target: Spindle) {
        let source = set.primary().map(|it| self.spindle_of(it.brick));
        let busy = match set.is_degraded() {
            true => &mut self.rebuilding,
            false => &mut self.moving,
        };
        busy.extend(source.into_iter().chain([target]));
    }

    /// Returns whether `set` may begin a copy to `disk` now.
    fn is_idle(&self, set: &SetState<'_>, disk: u64) -> bool {
        let source = set.primary().map(|it| self.spindle_of(it.brick));
        let mut both = source.into_iter().chain([Spindle::Disk(disk)]);
        match set.is_degraded() {
            true => !both.any(|it| self.rebuilding.contains(&it)),
            false => self.rebuilding.is_empty() && !both.any(|it| self.moving.contains(&it)),
        }
    }

    /// Records and explains the copy that `set` is making, if any.
    fn follow_copy(&mut self, set: &SetState<'a>) {
        let Some(target) = set.copy_target() else {
            return;
        };
        self.measure(set);
        if !target.is_present() || set.primary().is_none() {
            return;
        }
        let place = place_of(self.view, target.brick);
        let ends = [Some(target), set.primary()].into_iter().flatten();
        if let Some(stalled) = ends.filter_map(|it| it.state).find(|it| it.is_heal_stalled) {
            let text = format!("the copy to {place} is stalled: {}", stalled.detail);
            return self.report.say(set, Outlook::Blocked, text);
        }
        self.occupy(set, self.spindle_of(target.brick));
        let verb = if set.is_degraded() {
            "rebuilding on"
        } else {
            "moving a brick to"
        };
        self.report.say_copy(set, format!("{verb} {place}"));
    }

    /// Has `set` measured, unless its size is known and recent.
    pub fn measure(&mut self, set: &SetState<'_>) {
        if let Some(primary) = set.primary()
            && set.size.is_none_or(|it| it.is_stale)
        {
            self.report.step(Step::Measure(set.id(), primary.brick.id));
        }
    }

    /// Returns why `member` needs a successor now. Explains the wait of one that may need it later.
    fn cause(
        &mut self,
        set: &SetState<'a>,
        member: &Member<'a>,
        (timers, outage): (&Timers, Option<&str>),
    ) -> Option<Cause> {
        let (brick, view) = (member.brick, self.view);
        if view.is_retiring(brick) {
            return Some(Cause::Retiring);
        }
        if set.set.filling.contains(&brick.id) && member.is_overfull() {
            return Some(Cause::Overfull);
        }
        let place = place_of(view, brick);
        match member.condition {
            Condition::Absent if set.set.in_sync_count() > 0 => {}
            Condition::Healing if member.cannot_heal() => {}
            Condition::Stopped => {
                let text = format!("not rebuilt: its brick on {place} was stopped by a command");
                self.report.say(set, Outlook::Advice, text);
                return None;
            }
            Condition::Unconfirmed if set.primary().is_none() && !member.is_present() => {
                let text = "not rebuilt: it has no primary: see 'mortar doctor'".to_owned();
                self.report.say(set, Outlook::Blocked, text);
                return None;
            }
            Condition::Absent
            | Condition::InSync
            | Condition::Unconfirmed
            | Condition::Healing
            | Condition::SplitBrain => return None,
        }
        self.measure(set);
        let delay = brickd_options::rebuild_delay(set.volume);
        let left = delay.map(|it| it.saturating_sub(timers.of(brick.id).absent));
        let (outlook, text) = match (timers.maintenance_left(view, brick.peer), outage, left) {
            (Some(left), ..) => (
                Outlook::Waiting,
                format!(
                    "{} is in maintenance for another {}",
                    view.host_of(brick.peer),
                    format_roughly(left)
                ),
            ),
            (None, _, None) => (
                Outlook::Blocked,
                format!(
                    "not rebuilt: cluster.rebuild-delay is 'never'; if {place} is lost, run 'mortar disk retire {place}'"
                ),
            ),
            (None, Some(outage), _) => (Outlook::Blocked, format!("not rebuilt: {outage}")),
            (None, None, Some(left)) if left.is_zero() => return Some(Cause::Absent),
            (None, None, Some(left)) => (
                Outlook::Waiting,
                format!(
                    "the brick on {place} is {}, and is rebuilt in {}",
                    if member.cannot_heal() {
                        "too full to be healed"
                    } else {
                        "absent"
                    },
                    format_roughly(left)
                ),
            ),
        };
        self.report.say(set, outlook, text);
        None
    }

    /// Plans a successor for `old`, or says why there is none yet. Returns whether it has planned one.
    fn replace(&mut self, set: &SetState<'a>, old: &Member<'a>, cause: Cause) -> bool {
        let verb = if set.is_degraded() {
            "not rebuilt"
        } else {
            "not moved"
        };
        match self.choose_successor(set, old, cause) {
            Ok(successor) => {
                let disk = self.view.disk_of(old.brick);
                if let Some(disk) = disk.filter(|_| old.state.is_some_and(|it| it.has_disk_failed))
                {
                    self.report.step(Step::MarkFailed(disk.id));
                }
                self.substitute(set, old.brick, successor);
                true
            }
            Err(Delay::Waiting(why)) => {
                self.report.say(set, Outlook::Waiting, why);
                false
            }
            Err(Delay::Blocked(why)) => {
                self.report
                    .say(set, Outlook::Blocked, format!("{verb}: {why}"));
                false
            }
        }
    }

    fn choose_successor(
        &mut self,
        set: &SetState<'a>,
        old: &Member<'a>,
        cause: Cause,
    ) -> Result<Successor, Delay> {
        self.check_set(set)?;
        self.measure(set);
        let measuring = || Delay::Waiting("its size is being measured".to_owned());
        let need = Need::new(set, old.brick, set.size_at_most().ok_or_else(measuring)?);
        let mut outgoing = set.outgoing.iter().filter(|it| {
            self.ledger.spread.allows(it.brick.peer, &need.others)
                && !set.set.filling.contains(&it.brick.id)
                && set.set.dismissed != it.brick.id
        });
        let is_usable = |it: &&Member<'_>| {
            it.is_present() && !it.cannot_heal() && !self.view.is_retiring(it.brick)
        };
        if let Some(member) = outgoing.clone().find(is_usable) {
            return Ok(Successor::Member(member.brick.id));
        }
        let is_copy = set.set.filling.contains(&old.brick.id);
        if !is_copy && set.copy_target().is_some() {
            return Err(Delay::Waiting("waits for its running copy".to_owned()));
        }
        let candidates = match self.ledger.candidates(&need) {
            Ok(_) if set.set.bricks.len() >= MEMBERS_MAX => {
                Err("it has too many old bricks".to_owned())
            }
            Err(_) if set.size.is_none() => return Err(measuring()),
            candidates => candidates,
        };
        let candidates = match (candidates, outgoing.next()) {
            (Ok(candidates), _) => candidates,
            // A copy that cannot finish only takes space.
            (Err(_), Some(member)) if is_copy => return Ok(Successor::Member(member.brick.id)),
            (Err(why), _) => return Err(Delay::Blocked(why)),
        };
        if cause == Cause::Retiring && !set.is_degraded() {
            self.check_volume(set.volume)?;
        }
        let disk = candidates.into_iter().find(|it| self.is_idle(set, *it));
        let disk = disk.ok_or_else(|| Delay::Waiting("waits for other copies".to_owned()))?;
        self.ledger.book(&need, disk);
        Ok(Successor::OnDisk(disk))
    }

    /// Fails unless `set` can fill a new brick now.
    pub fn check_set(&self, set: &SetState<'_>) -> Result<(), Delay> {
        let name = &set.volume.name;
        if let Some(obstacle) = set.obstacle() {
            Err(Delay::Blocked(obstacle))
        } else if Options::of(set.volume).self_heal == SelfHeal::Off {
            Err(Delay::Blocked(format!(
                "self-heal is off: run 'mortar volume heal {name} enable'"
            )))
        } else if set.staying.len() > set.replica() {
            Err(Delay::Waiting(
                "waits for replace-brick or remove-brick".to_owned(),
            ))
        } else {
            Ok(())
        }
    }

    /// Fails while a planned move would disturb a job of `volume`. Each new epoch makes those start over.
    pub fn check_volume(&self, volume: &Volume) -> Result<(), Delay> {
        let states = volume
            .bricks
            .iter()
            .filter_map(|it| self.survey.bricks.get(&it.id));
        let runs =
            |it: mortar_proto::registry::Rebalance| it.status() == RebalanceStatus::RebalanceRuns;
        let job = if volume.running_restores().next().is_some() {
            "a restore"
        } else if volume.sets.iter().any(|it| it.drain != 0) {
            "remove-brick"
        } else if volume.rebalance.is_some_and(runs) && !volume.is_rebalanced(states) {
            "the rebalance"
        } else if self.survey.late_volumes.contains(&volume.name) {
            "a long round of geo-replication"
        } else {
            return Ok(());
        };
        Err(Delay::Waiting(format!("waits for {job}")))
    }

    /// Plans the move of `old` to `disk`, unless one of their disks is busy.
    pub fn move_if_idle(&mut self, set: &SetState<'a>, old: &Brick, disk: u64) {
        match self.is_idle(set, disk) {
            true => self.substitute(set, old, Successor::OnDisk(disk)),
            false => self
                .report
                .say(set, Outlook::Waiting, "waits for other copies".to_owned()),
        }
    }

    fn substitute(&mut self, set: &SetState<'a>, old: &Brick, successor: Successor) {
        if let Successor::OnDisk(disk) = successor {
            self.occupy(set, Spindle::Disk(disk));
        }
        self.report
            .change(set, Change::Substitute(old.id, successor));
        let text = format!("replacing the brick on {}", place_of(self.view, old));
        self.report.say(set, Outlook::Working, text);
    }
}

/// Why a brick gets no successor now.
pub(crate) enum Delay {
    /// That ends by itself.
    Waiting(String),
    Blocked(String),
}
