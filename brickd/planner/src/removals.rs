//! Decides when an outgoing brick leaves its replica set, and when its directory is deleted.
//!
//! It may hold the only intact copy of something, so the set must first prove that it can do without it.
//!
//! | the outgoing brick | leaves, once all staying bricks are in sync and nothing is damaged | its directory |
//! |---|---|---|
//! | is in sync | after a scrub of all members | is deleted |
//! | is absent | if checksums have verified the whole copy | stays |
//! | was never complete | at once, if nothing is damaged | is deleted |

use std::time::Duration;

use mortar_proto::control::{Coverage, Outlook};
use mortar_proto::registry::{FormerBrick, Remains, View};

use crate::report::{Report, place_of};
use crate::survey::{Condition, Member, SetState};
use crate::{Change, Step, Timers};

/// How long an outgoing brick that has returned may take to get in sync. It then leaves like an absent one.
const HEAL_TIME_MAX: Duration = Duration::from_secs(10 * 60);
/// How long the other bricks may take to go on without a dismissed one.
const EVICTION_TIME_MAX: Duration = Duration::from_secs(90);

/// Returns whether the planner may delete the directory of `former`.
pub(crate) fn is_deletable(former: &FormerBrick) -> bool {
    match former.remains() {
        Remains::Unique => mortar_sys::is_planted("delete-absent-brick"),
        Remains::Skipped => false,
        Remains::Redundant | Remains::Partial => true,
    }
}

/// Plans the next removal from `set`, and the deletion of its former bricks.
pub(crate) fn plan(view: &View, set: &SetState<'_>, timers: &Timers, report: &mut Report) {
    let is_sound = set.obstacle().is_none() && set.damage().is_none();
    let in_maintenance = |it: &Member<'_>| view.maintenance_of(it.brick.peer).is_some();
    let is_redundant = set.is_redundant() && !set.staying.iter().any(in_maintenance)
        || mortar_sys::is_planted("drop-absent-brick-early");
    let formers = set.volume.former_bricks.iter();
    for former in formers.filter(|it| it.set == set.set.index && is_deletable(it)) {
        if is_sound && (is_redundant || former.remains() == Remains::Partial) {
            let brick = former.brick.as_ref().map_or(0, |it| it.id);
            report.step(Step::Delete(set.id(), brick));
        }
    }
    if let id @ 1.. = set.set.dismissed {
        let is_stuck = timers.of(id).dismissed >= EVICTION_TIME_MAX;
        if !is_redundant || set.damage().is_some() || is_stuck {
            report.change(set, Change::Recall(id));
        } else if is_sound && !set.set.is_in_sync(id) {
            report.change(set, Change::Remove(id));
        }
        return report.say(set, Outlook::Working, "removing the old brick".to_owned());
    }
    let mut outgoing = set.outgoing.iter();
    if let Some(partial) = outgoing.find(|it| set.set.filling.contains(&it.brick.id))
        && is_sound
    {
        return report.change(set, Change::Remove(partial.brick.id));
    }
    if set.outgoing.is_empty() {
        return scrub_after_rebuild(set, report);
    }
    if let Some(obstacle) = set.obstacle() {
        return report.say(
            set,
            Outlook::Blocked,
            format!("keeps its old brick, because {obstacle}"),
        );
    }
    if !is_redundant {
        if set.copy_target().is_none() {
            let text = "keeps its old brick until all others are in sync, and out of maintenance";
            report.say(set, Outlook::Waiting, text.to_owned());
        }
        return;
    }
    match set
        .outgoing
        .iter()
        .find(|it| !set.set.is_in_sync(it.brick.id))
    {
        Some(member) => remove_stale(view, set, member, timers, report),
        None => remove_current(view, set, report),
    }
}

/// Plans the removal of the outgoing `member`, which is not in sync.
fn remove_stale(
    view: &View,
    set: &SetState<'_>,
    member: &Member<'_>,
    timers: &Timers,
    report: &mut Report,
) {
    let (id, place) = (member.brick.id, place_of(view, member.brick));
    let all = |holds: fn(mortar_proto::control::ChecksumState) -> bool| {
        let mut staying = set.staying.iter();
        staying.all(|it| it.checksums().is_some_and(holds))
    };
    let is_skipped = set.set.skipped.contains(&id);
    let doubt = match set.damage() {
        _ if is_skipped => Some("a forced start has gone on without its changes".to_owned()),
        Some(damage) => Some(damage),
        None if !all(|it| it.coverage() == Coverage::Complete) => {
            Some("some files have no checksums".to_owned())
        }
        None => None,
    };
    let is_healing = member.condition == Condition::Healing && !member.cannot_heal();
    if is_healing && (doubt.is_some() || timers.of(id).healing < HEAL_TIME_MAX) {
        let text = format!("healing the old brick on {place}, which has returned");
        report.say(set, Outlook::Working, text);
    } else if let Some(doubt) = doubt {
        let cure = match is_skipped {
            true => "Copy what you need from that disk with 'mortar salvage'",
            false => "Bring that disk back",
        };
        let text = format!(
            "keeps the old brick on {place}, because {doubt}. {cure}; or give the \
             brick up with 'mortar disk purge {place} force'"
        );
        report.say(set, Outlook::Blocked, text);
    } else if all(|it| !it.is_in_doubt) {
        let change = match all(|it| !it.may_lack_objects)
            || mortar_sys::is_planted("purge-unhealed-brick")
        {
            true => Change::Remove(id),
            false => Change::RemoveNeeded(id),
        };
        report.change(set, change);
        report.say(set, Outlook::Working, "removing the old brick".to_owned());
    } else {
        let text = "keeps its old brick until the files of a crashed brick are verified, which \
                    begins within ten minutes";
        report.say(set, Outlook::Waiting, text.to_owned());
    }
}

/// Plans the removal of an outgoing brick from `set`, whose members are all in sync.
fn remove_current(view: &View, set: &SetState<'_>, report: &mut Report) {
    let place = place_of(view, set.outgoing[0].brick);
    if !has_been_scrubbed(set, report) && !mortar_sys::is_planted("remove-without-scrub") {
        let text = format!("verifying all replicas, before the brick on {place} leaves");
        report.say(set, Outlook::Working, text);
    } else if let Some(damage) = set.damage() {
        let text = format!(
            "keeps the old brick on {place}, because {damage}. If that brick is the faulty one, run \
             'mortar brick stop {}', and then 'mortar disk purge {place} force'",
            view.brick_name(set.outgoing[0].brick)
        );
        report.say(set, Outlook::Blocked, text);
    } else {
        report.change(set, Change::Dismiss(set.outgoing[0].brick.id));
        report.say(set, Outlook::Working, "removing the old brick".to_owned());
    }
}

/// Returns whether a full scrub of `set` has finished in its epoch. Otherwise starts one.
fn has_been_scrubbed(set: &SetState<'_>, report: &mut Report) -> bool {
    let Some((primary, checksums)) = set.primary().and_then(|it| Some((it, it.checksums()?)))
    else {
        return false;
    };
    let is_done = set.set.epoch.as_ref().map(|it| it.id) == Some(checksums.scrubbed_epoch);
    if !is_done && !checksums.is_scrubbing {
        report.step(Step::Scrub(set.id(), primary.brick.id));
    }
    is_done && !checksums.is_scrubbing
}

/// Has a scrub read the new brick of a rebuilt `set`. That waits until its volume has all its replicas.
fn scrub_after_rebuild(set: &SetState<'_>, report: &mut Report) {
    let mut sets = set.volume.sets.iter();
    let is_copying = sets.any(|it| it.copy_targets().next().is_some());
    if !set.set.needs_scrub || !set.is_redundant() || is_copying {
        return;
    }
    // A single brick may have nothing to compare with.
    if set.staying.len() == 1 || has_been_scrubbed(set, report) {
        report.change(set, Change::Scrubbed);
    }
    report.say(
        set,
        Outlook::Working,
        "scrubbing after the rebuild".to_owned(),
    );
}
