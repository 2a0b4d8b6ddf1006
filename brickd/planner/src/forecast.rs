//! Says beforehand whether the bricks of a host or a disk would fit elsewhere.
//!
//! Measuring every set would read all inodes of the pool. So a set that has not been measured counts as
//! an equal part of what its emptiest disk has in use.

use std::collections::{BTreeMap, BTreeSet};

use mortar_proto::control::{Outlook, PlanLine};
use mortar_proto::data::DiskSpace;
use mortar_proto::registry::{Brick, View};

use crate::ledger::{Ledger, Need};
use crate::report::{Report, place_of};
use crate::survey::{SetId, SetState, Size, Survey};

/// A move of one brick.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Relocation {
    /// Its replica set.
    pub set: SetId,
    /// The name of its disk.
    pub from: String,
    /// The name of the new disk.
    pub to: String,
    /// Its estimated size.
    pub bytes: u64,
}

impl Relocation {
    pub(crate) fn new(view: &View, need: &Need<'_, '_>, disk: u64) -> Self {
        Relocation {
            set: need.set.id(),
            from: place_of(view, need.old),
            to: view
                .disk(disk)
                .map(|it| view.disk_name(it))
                .unwrap_or_default(),
            bytes: need.size.bytes,
        }
    }
}

/// Returns the replica sets of all volumes, each with a measured or an estimated size.
pub(crate) fn estimated_sets<'a>(view: &'a View, survey: &'a Survey) -> Vec<SetState<'a>> {
    let mut volumes = Vec::from_iter(view.volumes.values());
    volumes.sort_by_key(|it| &it.name);
    let mut sets = Vec::from_iter(volumes.into_iter().flat_map(|it| survey.sets_of(it)));
    let key = |brick: &Brick| view.disk_of(brick).map_or(brick.id, |it| it.id);
    let mut sharers = BTreeMap::<u64, u64>::new();
    for member in sets.iter().flat_map(SetState::members) {
        *sharers.entry(key(member.brick)).or_default() += 1;
    }
    for set in sets.iter_mut().filter(|it| it.size.is_none()) {
        let complete = set.members().filter(|it| set.set.is_in_sync(it.brick.id));
        let parts = complete.filter_map(|member| {
            let (state, count) = (
                member.state.filter(|it| it.bytes_total > 0)?,
                sharers[&key(member.brick)],
            );
            Some(DiskSpace {
                bytes: state.bytes_total.saturating_sub(state.bytes_free) / count,
                objects: state.inodes.saturating_sub(state.inodes_free) / count,
            })
        });
        set.size = Some(Size {
            space: parts.min_by_key(|it| it.bytes).unwrap_or_default(),
            is_stale: true,
        });
    }
    sets
}

/// Finds a disk for each brick of a managed volume that is on a retiring disk or host of `view`.
///
/// # Errors
/// Names a set that does not fit, with the reason.
pub fn evacuate(view: &View, survey: &Survey) -> Result<Vec<Relocation>, String> {
    let sets = estimated_sets(view, survey);
    let ledger = Ledger::new(view, survey, &sets);
    relocate(view, ledger, &sets, |_, brick| view.is_retiring(brick))
}

fn relocate<'a>(
    view: &View,
    mut ledger: Ledger<'a>,
    sets: &[SetState<'a>],
    is_leaving: impl Fn(&SetState<'_>, &Brick) -> bool,
) -> Result<Vec<Relocation>, String> {
    let mut leaving = Vec::new();
    for set in sets {
        let mut bricks = set.staying.iter().map(|it| it.brick);
        if bricks.any(|it| is_leaving(set, it)) && brickd_options::is_managed(set.volume) {
            leaving.push((set, set.size.map(|it| it.space).unwrap_or_default()));
        }
    }
    leaving.sort_by_key(|it| std::cmp::Reverse(it.1.bytes));
    let mut moves = Vec::new();
    for (set, size) in leaving {
        let mut hosts = Vec::from_iter(set.staying.iter().map(|it| it.brick.peer));
        for (at, member) in set
            .staying
            .iter()
            .enumerate()
            .filter(|it| is_leaving(set, it.1.brick))
        {
            let need = Need {
                others: [&hosts[..at], &hosts[at + 1..]].concat(),
                ..Need::new(set, member.brick, size)
            };
            let failure = |why| format!("{} set {}: {why}", set.volume.name, set.set.index);
            let disk = ledger.candidates(&need).map_err(failure)?[0];
            ledger.book(&need, disk);
            hosts[at] = view.disk(disk).map_or(hosts[at], |it| it.peer);
            moves.push(Relocation::new(view, &need, disk));
        }
    }
    moves.sort_by(|one, other| one.set.cmp(&other.set));
    Ok(moves)
}

/// Returns what the administrator should know before anything fails.
pub fn advice(view: &View, survey: &Survey) -> Vec<PlanLine> {
    let sets = estimated_sets(view, survey);
    let ledger = Ledger::new(view, survey, &sets);
    let is_rebuilt =
        |set: &SetState<'_>| set.replica() > 1 && brickd_options::is_managed(set.volume);
    let mut report = Report::default();
    let mut hosts = BTreeSet::new();
    for set in sets.iter().filter(|it| is_rebuilt(it)) {
        for member in &set.staying {
            let need = Need::new(set, member.brick, DiskSpace::default());
            if !ledger.spread.allows(member.brick.peer, &need.others) {
                let name = &set.volume.name;
                let text =
                    format!("two replicas share a zone or a host: run 'mortar volume grow {name}'");
                report.say(set, Outlook::Advice, text);
            }
            // The plan has a line about a host that is lost already.
            if member.state.is_some() {
                hosts.insert((view.host_of(member.brick.peer), member.brick.peer));
            }
        }
    }
    let mut lines = report.into_plan().lines;
    let has_maintenance = view
        .peers
        .keys()
        .any(|it| view.maintenance_of(*it).is_some());
    for (host, peer) in hosts.into_iter().filter(|_| !has_maintenance) {
        let mut rest = ledger.clone();
        rest.close(|it| it.peer == peer);
        let outcome = match survey.has_two_voters(view) {
            true => Err("the pool has only two peers; add a third".to_owned()),
            false => relocate(view, rest, &sets, |set, it| {
                it.peer == peer && is_rebuilt(set)
            }),
        };
        lines.extend(outcome.err().map(|why| PlanLine {
            outlook: Outlook::Advice.into(),
            text: format!("if {host} were lost, it could not be rebuilt: {why}"),
            ..PlanLine::default()
        }));
    }
    lines
}
