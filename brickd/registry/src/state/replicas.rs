//! Changes a volume's replica count: every replica set gains or loses the same number of bricks.
//! Also moves one set to other disks: the set's replicas are doubled, then the old ones are
//! removed. A healthy brick is replaced in the same way.
//!
//! As in [`super::replace`], only the set's primary decides which replicas are in sync. A brick
//! that the epoch lists cannot be removed, and a new brick is populated by heal.

use std::collections::BTreeSet;

use mortar_proto::registry::{ChangeCopies, MoveSet, NewCopy, ReplicaSet, View, Volume};

use super::replace::common_limits;
use super::{BRICKS_MAX, check_new_brick, volume_mut};

pub(super) fn change_replicas(view: &mut View, command: &ChangeCopies) -> Result<(), String> {
    let mut volume = volume_mut(view, &command.volume)?.clone();
    let name = volume.name.clone();
    if is_applied(&volume, command) {
        return Ok(());
    }
    if let Some(set) = volume.sets.iter().find(|it| !it.outgoing.is_empty()) {
        return Err(outgoing_refusal(&name, set));
    }
    for id in &command.remove {
        remove(&mut volume, *id)?;
    }
    for new in &command.add {
        let brick = new
            .brick
            .as_ref()
            .ok_or("malformed command: a replica to be added specifies no brick")?;
        check_new_brick(view, &volume, brick)?;
        add(&mut volume, new)?;
    }
    let wrong = |bricks: usize| bricks != command.replica as usize || bricks == 0;
    if let Some(set) = volume.sets.iter().find(|set| wrong(set.bricks.len())) {
        return Err(format!(
            "replica set {} of volume {name} would have {} bricks instead of {}",
            set.index,
            set.bricks.len(),
            command.replica
        ));
    }
    sort_by_set(&mut volume);
    volume.replica = command.replica;
    volume.limits = common_limits(volume.limits, command.limits);
    view.volumes.insert(name, volume);
    Ok(())
}

pub(super) fn move_set(view: &mut View, command: &MoveSet) -> Result<(), String> {
    let mut volume = volume_mut(view, &command.volume)?.clone();
    let (name, index) = (volume.name.clone(), command.set);
    let known: BTreeSet<u64> = volume.bricks.iter().map(|brick| brick.id).collect();
    let mut removed = command.remove.iter();
    if command.add.iter().all(|brick| known.contains(&brick.id))
        && !removed.any(|id| known.contains(id))
    {
        return Ok(());
    }
    if volume.bricks.len() + command.add.len() > BRICKS_MAX {
        return Err(format!("a volume must have 1 to {BRICKS_MAX} bricks"));
    }
    if let Some(set) = volume.sets.iter_mut().find(|set| set.index == index) {
        if !set.outgoing.is_empty() {
            return Err(outgoing_refusal(&name, set));
        }
        let (replica, last) = (
            volume.replica.max(1) as usize,
            set.bricks.len().saturating_sub(1),
        );
        let leaving = set
            .bricks
            .iter()
            .position(|it| *it == set.replaced && command.remove.contains(it));
        // The new brick takes the place of the one that it replaces.
        leaving.into_iter().for_each(|at| set.bricks.swap(at, last));
        if command.replaces != 0
            && (set.bricks.len() != replica || !set.bricks.contains(&command.replaces))
        {
            return Err(format!(
                "the bricks of volume {name} were changed concurrently: try again"
            ));
        }
        set.replaced = command.replaces;
    }
    for id in &command.remove {
        remove(&mut volume, *id)?;
    }
    for brick in &command.add {
        check_new_brick(view, &volume, brick)?;
        let new = NewCopy {
            set: index,
            brick: Some(brick.clone()),
        };
        add(&mut volume, &new)?;
    }
    let replica = volume.replica.max(1) as usize;
    let wrong = |set: &&ReplicaSet| match set.replaced {
        0 => ![replica, 2 * replica].contains(&set.staying().len()),
        _ => set.bricks.len() != replica + 1,
    };
    if let Some(set) = volume.sets.iter().find(wrong) {
        return Err(format!(
            "replica set {} of volume {name} would have {} bricks: it must have {replica}, or {} \
             while it is being moved to new bricks",
            set.index,
            set.bricks.len(),
            2 * replica
        ));
    }
    sort_by_set(&mut volume);
    volume.limits = common_limits(volume.limits, command.limits);
    view.volumes.insert(name, volume);
    Ok(())
}

fn outgoing_refusal(volume: &str, set: &ReplicaSet) -> String {
    format!(
        "a brick of replica set {} of volume {volume} is being replaced: wait until 'mortar disk \
         plan' no longer lists the set",
        set.index
    )
}

pub(super) fn sort_by_set(volume: &mut Volume) {
    let sets = volume.sets.iter();
    let in_order: Vec<u64> = sets.flat_map(|set| set.bricks.clone()).collect();
    let place_of = |id: u64| in_order.iter().position(|other| *other == id);
    volume.bricks.sort_by_key(|brick| place_of(brick.id));
}

fn is_applied(volume: &Volume, command: &ChangeCopies) -> bool {
    let known: BTreeSet<u64> = volume.bricks.iter().map(|brick| brick.id).collect();
    let added = command.add.iter().filter_map(|new| new.brick.as_ref());
    volume.replica == command.replica
        && added.into_iter().all(|brick| known.contains(&brick.id))
        && !command.remove.iter().any(|id| known.contains(id))
}

pub(super) fn remove(volume: &mut Volume, id: u64) -> Result<(), String> {
    let name = &volume.name;
    let set = volume.sets.iter_mut().find(|set| set.bricks.contains(&id));
    let set = set.ok_or_else(|| format!("brick {id:016x} is not part of volume {name}"))?;
    let in_sync = set.epoch.as_ref().map_or(&[][..], |epoch| &epoch.in_sync);
    if in_sync.iter().any(|replica| replica.brick == id) {
        return Err(format!(
            "brick {id:016x} of volume {name} is still in sync: the primary must evict it before \
             it can be removed"
        ));
    }
    set.bricks.retain(|brick| *brick != id);
    super::members::unlist(set, id);
    volume.bricks.retain(|brick| brick.id != id);
    Ok(())
}

fn add(volume: &mut Volume, new: &NewCopy) -> Result<(), String> {
    let name = &volume.name;
    let set = volume.sets.iter_mut().find(|set| set.index == new.set);
    let set = set.ok_or_else(|| format!("volume {name} has no replica set {}", new.set))?;
    if let Some(brick) = &new.brick {
        set.bricks.push(brick.id);
        volume.bricks.push(brick.clone());
    }
    Ok(())
}
