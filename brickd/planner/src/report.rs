//! Collects the steps of a plan, and its explanation.

use mortar_proto::control::{CopyProgress, Outlook, PlanLine};
use mortar_proto::registry::{Brick, View};

use crate::survey::SetState;
use crate::{Change, Plan, Step};

#[derive(Default)]
pub(crate) struct Report(Plan);

impl Report {
    pub fn step(&mut self, step: Step) {
        if !self.0.steps.contains(&step) {
            self.0.steps.push(step);
        }
    }

    /// Plans a `change` of `set`, unless it has one already. The second would name outdated members.
    pub fn change(&mut self, set: &SetState<'_>, change: Change) {
        let (id, steps) = (set.id(), &mut self.0.steps);
        if !steps
            .iter()
            .any(|it| matches!(it, Step::Change(other, _) if *other == id))
        {
            steps.push(Step::Change(id, change));
        }
    }

    /// Adds a line about `set`. Sets with the same text share one.
    pub fn say(&mut self, set: &SetState<'_>, outlook: Outlook, text: String) {
        let (volume, index) = (&set.volume.name, set.set.index);
        let is_same = |it: &&mut PlanLine| (&it.volume, &it.text) == (volume, &text);
        match self.0.lines.iter_mut().find(is_same) {
            Some(line) if line.sets.contains(&index) => {}
            Some(line) => line.sets.push(index),
            None => self.0.lines.push(PlanLine {
                volume: volume.clone(),
                sets: vec![index],
                outlook: outlook.into(),
                text,
                progress: None,
            }),
        }
    }

    /// Adds a line about the copy that `set` is making. The caller fills in how far it is.
    pub fn say_copy(&mut self, set: &SetState<'_>, text: String) {
        self.0.lines.push(PlanLine {
            volume: set.volume.name.clone(),
            sets: vec![set.set.index],
            outlook: Outlook::Working.into(),
            text,
            progress: Some(CopyProgress {
                bytes_total: set.size.map_or(0, |it| it.space.bytes),
                ..CopyProgress::default()
            }),
        });
    }

    pub fn into_plan(mut self) -> Plan {
        self.0
            .lines
            .iter_mut()
            .for_each(|it| it.sets.sort_unstable());
        let lines = &mut self.0.lines;
        lines.sort_by(|one, other| (&one.volume, &one.sets).cmp(&(&other.volume, &other.sets)));
        self.0
    }
}

/// Returns the name of the disk that holds `brick`, or else of the brick.
pub(crate) fn place_of(view: &View, brick: &Brick) -> String {
    let disk = view.disk_of(brick);
    disk.map_or_else(|| view.brick_name(brick), |it| view.disk_name(it))
}
