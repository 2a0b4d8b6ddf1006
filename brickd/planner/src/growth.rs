//! `volume grow`: moves whole bricks to the emptiest disks. That keeps the layout, and creates no pointer.
//!
//! A growth moves only the bricks that existed when it began, so it ends.

use std::collections::BTreeSet;

use mortar_proto::control::Outlook;
use mortar_proto::registry::{View, Volume};

use crate::Step;
use crate::forecast::{Relocation, estimated_sets};
use crate::ledger::{Account, Ledger, Need};
use crate::replacements::{Delay, Scheduler};
use crate::survey::{SetState, Survey};

/// A move for space must leave both disks this much emptier than the fuller one was.
const GAIN_MIN: f64 = 0.02;
/// A brick below this share of its disk makes no difference to its space.
const SIGNIFICANT_SHARE: f64 = 0.005;
/// The number of the emptiest disks that each move considers.
const TARGETS_MAX: usize = 8;
/// The number of moves that one poll looks ahead.
const LOOKAHEAD: usize = 64;

/// Plans the moves of the volume with these `sets`, if it is growing.
pub(crate) fn plan<'a>(sets: &[SetState<'a>], scheduler: &mut Scheduler<'a, '_>) {
    let Some(volume) = sets.first().map(|it| it.volume) else {
        return;
    };
    if volume.movable.is_empty() {
        return;
    }
    if !brickd_options::is_managed(volume) {
        return scheduler.report.step(Step::EndGrowth(volume.name.clone()));
    }
    let (mut ready, mut is_unsettled) = (Vec::new(), false);
    for set in sets {
        let checked = scheduler.check_volume(volume).and(scheduler.check_set(set));
        let why = match checked {
            _ if !set.outgoing.is_empty() => None,
            Err(Delay::Waiting(why) | Delay::Blocked(why)) => Some(why),
            Ok(()) if !set.is_redundant() => Some("waits for all its bricks".to_owned()),
            Ok(()) if set.size.is_none() => Some("its size is being measured".to_owned()),
            Ok(()) => {
                ready.push(set);
                continue;
            }
        };
        is_unsettled = true;
        scheduler.measure(set);
        if let Some(why) = why {
            scheduler
                .report
                .say(set, Outlook::Waiting, format!("growing: {why}"));
        }
    }
    // An early choice among the measured sets would move more.
    if sets
        .iter()
        .any(|it| it.size.is_none() && it.primary().is_some())
    {
        return;
    }
    let moves = next_moves(
        &mut scheduler.ledger.clone(),
        &ready,
        &volume.movable,
        LOOKAHEAD,
    );
    if moves.is_empty() && !is_unsettled {
        scheduler.report.step(Step::EndGrowth(volume.name.clone()));
    }
    for (need, disk) in moves {
        // The ledger's choice assumes all earlier moves, which add to the disks.
        scheduler.move_if_idle(need.set, need.old, disk);
    }
}

/// Returns the moves that a growth of `volume` would begin with, by the estimated sizes of its sets.
pub fn preview_growth(view: &View, survey: &Survey, volume: &Volume) -> Vec<Relocation> {
    let all = estimated_sets(view, survey);
    let own = Vec::from_iter(all.iter().filter(|it| it.volume.name == volume.name));
    let movable = Vec::from_iter(volume.bricks.iter().map(|it| it.id));
    let moves = next_moves(
        &mut Ledger::new(view, survey, &all),
        &own,
        &movable,
        own.len(),
    );
    Vec::from_iter(
        moves
            .iter()
            .map(|(need, disk)| Relocation::new(view, need, *disk)),
    )
}

/// Returns up to `count` moves of `movable` bricks, one for each set, and books them.
fn next_moves<'a, 'b>(
    ledger: &mut Ledger<'a>,
    sets: &[&'b SetState<'a>],
    movable: &[u64],
    count: usize,
) -> Vec<(Need<'a, 'b>, u64)> {
    let movable = BTreeSet::from_iter(movable);
    let mut needs = Vec::new();
    for set in sets {
        let size = set.size.map(|it| it.space).unwrap_or_default();
        let bricks = set
            .staying
            .iter()
            .filter(|it| movable.contains(&it.brick.id));
        needs.extend(bricks.map(|it| Need::new(set, it.brick, size)));
    }
    let mut moves = Vec::new();
    while moves.len() < count
        && let Some((at, disk)) = next_move(ledger, &needs)
    {
        let need = needs.swap_remove(at);
        ledger.book(&need, disk);
        needs.retain(|it| it.set.set.index != need.set.set.index);
        moves.push((need, disk));
    }
    moves
}

/// Returns the position in `needs` of the brick to move next, and its new disk.
///
/// First come bricks that share a zone with their partner. Then the space of the disks is evened out, and
/// then the number of bricks for their size, which decides where future data goes.
fn next_move(ledger: &Ledger<'_>, needs: &[Need<'_, '_>]) -> Option<(usize, u64)> {
    let misplaced = needs.iter().enumerate().find_map(|(at, need)| {
        let is_misplaced = !ledger.spread.allows(need.old.peer, &need.others);
        Some((
            at,
            *is_misplaced
                .then(|| ledger.candidates(need).ok())??
                .first()?,
        ))
    });
    let volume = &needs.first()?.set.volume.name;
    let density =
        |it: &Account<'_>, more| (it.bricks_of(volume) + more) as f64 / it.total.bytes as f64;
    let by_space = || {
        best_move(
            ledger,
            needs,
            |it| it.fill_with(0),
            |need, from, to| {
                let share = need.size.bytes as f64 / from.total.bytes as f64;
                share >= SIGNIFICANT_SHARE
                    && to.fill_with(need.size.bytes) < from.fill_with(0) - GAIN_MIN
            },
        )
    };
    let by_count = || {
        best_move(
            ledger,
            needs,
            |it| density(it, 0),
            |need, from, to| {
                density(to, 1) < density(from, 0)
                    && to.fill_with(need.size.bytes) <= from.fill_with(0) + GAIN_MIN
            },
        )
    };
    misplaced.or_else(by_space).or_else(by_count)
}

/// Returns a move from the disk with the highest `load` to that with the lowest, among those that are a `gain`.
fn best_move(
    ledger: &Ledger<'_>,
    needs: &[Need<'_, '_>],
    load: impl Fn(&Account<'_>) -> f64,
    is_gain: impl Fn(&Need<'_, '_>, &Account<'_>, &Account<'_>) -> bool,
) -> Option<(usize, u64)> {
    let mut targets = Vec::from_iter(ledger.accounts());
    targets.sort_by(|one, other| load(one).total_cmp(&load(other)));
    let sources = needs.iter().enumerate();
    let sources = sources.filter_map(|(at, need)| Some((at, need, ledger.account_of(need.old)?)));
    let mut sources = Vec::from_iter(sources);
    sources.sort_by(|one, other| load(other.2).total_cmp(&load(one.2)));
    targets.into_iter().take(TARGETS_MAX).find_map(|to| {
        let mut possible = sources.iter();
        let found =
            possible.find(|(_, need, from)| is_gain(need, from, to) && ledger.takes(to, need))?;
        Some((found.0, to.disk.id))
    })
}
