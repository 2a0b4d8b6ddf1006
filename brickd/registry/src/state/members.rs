//! The steps that replace a member of a replica set without lowering the number of its replicas.
//!
//! A successor takes the brick's place, and the brick becomes *outgoing*. It stays a full member: it is healed,
//! supplies intact blocks and can be forced. When it is removed, it becomes a *former brick*.
//!
//! The planner decides on a report that may be old. So each step names the set's bricks and epoch, and
//! checks again what the registry knows.

use std::collections::BTreeSet;

use mortar_proto::MEMBERS_MAX;
use mortar_proto::registry::change_members::What;
use mortar_proto::registry::{
    Brick, BrickStatus, ChangeMembers, ForgetBrick, FormerBrick, Pause, Remains, ReplicaSet,
    Substitute, View, Volume, VolumeStatus,
};

use super::replace::common_limits;
use super::replicas::{remove, sort_by_set};
use super::{BRICKS_MAX, check_new_brick, volume_mut};

/// Maximum number of former bricks of a volume. Older ones are forgotten, and keep their files.
const FORMER_BRICKS_MAX: usize = 1024;

pub(super) fn change(view: &mut View, command: &ChangeMembers) -> Result<(), String> {
    let what = command.what.as_ref();
    let what = what.ok_or("malformed command: the change of the bricks is missing")?;
    let mut volume = volume_mut(view, &command.volume)?.clone();
    let at = volume.sets.iter().position(|set| {
        set.index == command.set
            && set.bricks == command.expect_bricks
            && set.epoch.as_ref().map(|it| it.id) == Some(command.expect_epoch)
    });
    let at = at.filter(|_| volume.status() == VolumeStatus::VolumeStarted);
    let at = at.ok_or_else(|| {
        format!(
            "replica set {} of volume {} has changed meanwhile: try again",
            command.set, command.volume
        )
    })?;
    if view.pause() != Pause::None && !command.is_manual && !matches!(what, What::Recall(_)) {
        return Err("the planner is paused".to_owned());
    }
    match what {
        What::Substitute(step) => substitute(view, &mut volume, at, step)?,
        What::Dismiss(id) => {
            check_dispensable(view, &volume, &volume.sets[at], *id)?;
            if volume.sets[at].dismissed != 0 || !volume.sets[at].is_in_sync(*id) {
                return Err("the brick is not in sync, or another one is leaving".to_owned());
            }
            volume.sets[at].dismissed = *id;
            set_status(&mut volume, *id, BrickStatus::BrickDown);
        }
        What::Recall(id) if volume.sets[at].dismissed == *id => {
            volume.sets[at].dismissed = 0;
            set_status(&mut volume, *id, BrickStatus::BrickUp);
        }
        What::Recall(_) => {}
        What::Remove(step) => {
            let set = &volume.sets[at];
            let remains = match step.brick {
                id if set.filling.contains(&id) && set.outgoing.contains(&id) => Remains::Partial,
                id if set.dismissed == id => Remains::Redundant,
                // An administrator gives up only what the planner keeps for its data.
                id if set.skipped.contains(&id) || command.is_manual => Remains::Skipped,
                _ if step.may_be_needed => Remains::Skipped,
                _ => Remains::Unique,
            };
            if remains != Remains::Partial {
                check_dispensable(view, &volume, set, step.brick)?;
            }
            volume.sets[at].needs_scrub |= !is_disposable(remains);
            make_former(&mut volume, step.brick, remains)?;
        }
        What::Scrubbed(_) => volume.sets[at].needs_scrub = false,
    }
    view.volumes.insert(volume.name.clone(), volume);
    Ok(())
}

fn substitute(
    view: &View,
    volume: &mut Volume,
    at: usize,
    step: &Substitute,
) -> Result<(), String> {
    let new = step.new.as_ref();
    let new = new.ok_or("malformed command: the successor is missing")?;
    let (set, name) = (&volume.sets[at], &volume.name);
    let (own, extra) = volume.old_and_new_bricks(set);
    let place = own.iter().position(|it| *it == step.old);
    let place = place.filter(|_| extra.is_empty()).ok_or_else(|| {
        format!(
            "a brick of replica set {} of volume {name} is being replaced already: see 'mortar \
             volume info {name}'",
            set.index
        )
    })?;
    let is_new = !set.outgoing.contains(&new.id);
    if is_new {
        if set.bricks.len() > 1 && view.peers.len() == 2 {
            return Err("two peers cannot decide among three bricks: probe a third".to_owned());
        }
        if set.bricks.len() >= MEMBERS_MAX || volume.bricks.len() >= BRICKS_MAX {
            return Err(format!(
                "volume {name} has too many bricks that wait to leave: see 'mortar disk plan'"
            ));
        }
        let disk = view.disk(new.disk);
        if new.disk != 0 && disk.is_none_or(|it| it.is_retiring || it.has_failed) {
            return Err("the disk takes no new bricks any more".to_owned());
        }
        check_new_brick(view, volume, new)?;
        volume.bricks.push(new.clone());
        volume.limits = common_limits(volume.limits, step.limits);
    } else if set.dismissed == new.id {
        return Err("the brick is leaving its replica set".to_owned());
    }
    let set = &mut volume.sets[at];
    set.bricks.retain(|it| *it != new.id);
    set.outgoing.retain(|it| *it != new.id);
    set.bricks[place] = new.id;
    set.bricks.push(step.old);
    set.outgoing.push(step.old);
    set.filling.extend(is_new.then_some(new.id));
    sort_by_set(volume);
    Ok(())
}

/// Fails unless the brick `id` is outgoing, and all staying bricks are in sync on hosts that stay up.
fn check_dispensable(
    view: &View,
    volume: &Volume,
    set: &ReplicaSet,
    id: u64,
) -> Result<(), String> {
    let is_reliable = |id: &u64| {
        set.is_in_sync(*id)
            && volume.brick(*id).is_some_and(|it| {
                it.status() == BrickStatus::BrickUp && view.maintenance_of(it.peer).is_none()
            })
    };
    let is_redundant =
        set.staying().iter().all(is_reliable) || mortar_sys::is_planted("drop-absent-brick-early");
    match set.outgoing.contains(&id) && is_redundant {
        true => Ok(()),
        false => Err(format!(
            "replica set {} of volume {} needs the brick until all its successors are in sync",
            set.index, volume.name
        )),
    }
}

fn set_status(volume: &mut Volume, id: u64, status: BrickStatus) {
    let bricks = volume.bricks.iter_mut();
    bricks
        .filter(|it| it.id == id)
        .for_each(|it| it.set_status(status));
}

fn make_former(volume: &mut Volume, id: u64, remains: Remains) -> Result<(), String> {
    let (brick, set) = (volume.brick(id).cloned(), volume.set_of(id));
    remove(volume, id)?;
    add_former(
        volume,
        FormerBrick {
            remains: match &brick {
                Some(brick) if brick.disk != 0 => remains.into(),
                Some(_) | None => at_least_unique(remains).into(),
            },
            brick,
            set,
        },
    );
    Ok(())
}

fn is_disposable(remains: Remains) -> bool {
    match remains {
        Remains::Redundant | Remains::Partial => true,
        Remains::Unique | Remains::Skipped => false,
    }
}

/// Returns `remains`, changed so that only an administrator deletes the brick.
pub(super) fn at_least_unique(remains: Remains) -> Remains {
    match is_disposable(remains) {
        true => Remains::Unique,
        false => remains,
    }
}

/// Records that a command has replaced `brick` of the replica set `set` at once. Its files stay.
pub(super) fn record_replaced(volume: &mut Volume, brick: Brick, set: u32, remains: Remains) {
    if brick.disk != 0 {
        let (brick, remains) = (Some(brick), remains.into());
        add_former(
            volume,
            FormerBrick {
                brick,
                set,
                remains,
            },
        );
    }
}

/// Forgets the former bricks whose directories belong to current bricks now.
pub(super) fn forget_reused_paths(view: &mut View) {
    if view.volumes.values().all(|it| it.former_bricks.is_empty()) {
        return;
    }
    let bricks = view.volumes.values().flat_map(|it| &it.bricks);
    let used = BTreeSet::from_iter(bricks.map(|it| (it.peer, it.path.clone())));
    let is_used = |it: &Brick| used.contains(&(it.peer, it.path.clone()));
    for volume in view.volumes.values_mut() {
        volume
            .former_bricks
            .retain(|it| !it.brick.as_ref().is_some_and(is_used));
    }
}

fn add_former(volume: &mut Volume, former: FormerBrick) {
    let formers = &mut volume.former_bricks;
    formers.push(former);
    formers.drain(..formers.len().saturating_sub(FORMER_BRICKS_MAX));
}

pub(super) fn forget_brick(view: &mut View, command: &ForgetBrick) -> Result<(), String> {
    let formers = &mut volume_mut(view, &command.volume)?.former_bricks;
    let is_meant = |it: &FormerBrick| it.brick.as_ref().is_some_and(|it| it.id == command.brick);
    match command.keeps_record {
        true => formers
            .iter_mut()
            .filter(|it| is_meant(it))
            .for_each(|it| it.set_remains(at_least_unique(it.remains()))),
        false => formers.retain(|it| !is_meant(it)),
    }
    Ok(())
}

/// Removes the marks of the brick `id`, which is no member of `set` any more.
pub(super) fn unlist(set: &mut ReplicaSet, id: u64) {
    for list in [&mut set.outgoing, &mut set.filling, &mut set.skipped] {
        list.retain(|it| *it != id);
    }
    if set.dismissed == id {
        set.dismissed = 0;
    }
}

/// Removes the marks that end when the epoch of `set` lists their brick.
pub(super) fn record_epoch(set: &mut ReplicaSet) {
    let Some(epoch) = &set.epoch else { return };
    set.filling.retain(|it| !epoch.lists(*it));
    set.skipped.retain(|it| !epoch.lists(*it));
}

/// Records that the replica set `index` may have gone on without acknowledged changes. Any brick outside
/// its epoch may have them.
pub(super) fn record_forced_start(volume: &mut Volume, index: u32) {
    let formers = volume.former_bricks.iter_mut();
    formers
        .filter(|it| it.set == index)
        .for_each(|it| it.set_remains(Remains::Skipped));
    if let Some(set) = volume.sets.iter_mut().find(|it| it.index == index) {
        let outside = set.bricks.iter().filter(|it| !set.is_in_sync(**it));
        set.skipped = outside.copied().collect();
        set.filling.retain(|it| !set.outgoing.contains(it));
        set.dismissed = 0;
    }
}

/// Makes former bricks of the outgoing ones of the replica set `index`, which restarts empty.
pub(super) fn give_up_outgoing(volume: &mut Volume, index: u32) {
    let formers = volume.former_bricks.iter_mut();
    formers
        .filter(|it| it.set == index)
        .for_each(|it| it.set_remains(Remains::Skipped));
    let Some(set) = volume.sets.iter_mut().find(|it| it.index == index) else {
        return;
    };
    let outgoing = set.outgoing.clone();
    set.bricks.retain(|it| !outgoing.contains(it));
    outgoing.iter().for_each(|it| unlist(set, *it));
    let bricks = volume.bricks.extract_if(.., |it| outgoing.contains(&it.id));
    for brick in Vec::from_iter(bricks) {
        add_former(
            volume,
            FormerBrick {
                brick: Some(brick),
                set: index,
                remains: Remains::Skipped.into(),
            },
        );
    }
}

/// Fails if the detach of `host` would leave two peers, which cannot decide among three members of a set.
pub(super) fn check_detach(view: &View, host: &str) -> Result<(), String> {
    let mut sets = view.volumes.values().flat_map(|it| &it.sets);
    match view.peers.len() == 3 && sets.any(|it| !it.outgoing.is_empty() && it.bricks.len() > 2) {
        true => Err(format!(
            "without {host}, two peers would have to decide among the three bricks of a set that is \
             being moved: wait until 'mortar disk plan' lists no copy"
        )),
        false => Ok(()),
    }
}
