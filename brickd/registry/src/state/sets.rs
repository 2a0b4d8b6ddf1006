//! Commands that add replica sets to a volume and rebalance it.
//!
//! A command carries the new layout, derived from the version that the proposer saw. It is rejected
//! if the layout has changed since.

use std::collections::BTreeSet;

use mortar_common::placement::{FORMER_LAYOUTS_MAX, MISPLACED_MAX};
use mortar_proto::registry::{
    AddMisplaced, AddSets, AllowFileMoves, FenceLayout, FormerLayout, RaiseGeneration, Rebalance,
    RebalanceStatus, SetRebalance, SetSoleSync, View, Volume,
};

use super::replace::common_limits;
use super::{BRICKS_MAX, check_new_brick, check_sets, volume_mut};

pub(super) fn add_sets(view: &mut View, command: &AddSets) -> Result<(), String> {
    let mut volume = volume_mut(view, &command.volume)?.clone();
    let name = volume.name.clone();
    if is_applied(&volume, command) {
        return Ok(());
    }
    check_version(&volume, command.expect_layout_version)?;
    if volume.bricks.len() + command.bricks.len() > BRICKS_MAX {
        return Err(format!("a volume must have 1 to {BRICKS_MAX} bricks"));
    }
    for brick in &command.bricks {
        check_new_brick(view, &volume, brick)?;
        volume.bricks.push(brick.clone());
    }
    for set in &command.sets {
        let next = volume.next_set_index();
        if set.index != next {
            return Err(format!(
                "the next replica set of volume {name} must have index {next}, not {}",
                set.index
            ));
        }
        if set.bricks.len() != volume.replica.max(1) as usize {
            return Err(format!(
                "replica set {next} of volume {name} would have {} bricks instead of {}",
                set.bricks.len(),
                volume.replica.max(1)
            ));
        }
        volume.sets.push(set.clone());
    }
    if volume.former_layouts.len() >= FORMER_LAYOUTS_MAX {
        if !volume.moves_directories {
            return Err(format!(
                "volume {name} can be expanded more than {FORMER_LAYOUTS_MAX} times only after a \
                 rebalance: run 'mortar volume rebalance {name} start'"
            ));
        }
        // The later layouts are only hints.
        if volume.former_layouts.len() > volume.exact_layouts as usize {
            volume.former_layouts.remove(volume.exact_layouts as usize);
        }
    }
    volume.former_layouts.push(FormerLayout {
        until_us: command.from_us,
        ranges: std::mem::replace(&mut volume.layout, command.layout.clone()),
    });
    volume.layout_version = volume.layout_version.saturating_add(1);
    volume.layout_fenced = false;
    check_sets(&volume)?;
    volume.limits = common_limits(volume.limits, command.limits);
    view.volumes.insert(name, volume);
    Ok(())
}

pub(super) fn fence_layout(view: &mut View, command: &FenceLayout) -> Result<(), String> {
    let volume = volume_mut(view, &command.volume)?;
    check_version(volume, command.expect_layout_version)?;
    volume.layout_version = volume.layout_version.saturating_add(1);
    volume.layout_fenced = command.fenced;
    Ok(())
}

pub(super) fn add_misplaced(view: &mut View, command: &AddMisplaced) -> Result<(), String> {
    let volume = volume_mut(view, &command.volume)?;
    check_version(volume, command.expect_layout_version)?;
    if volume.layout_fenced {
        return Err(format!(
            "cannot record misplaced objects (objects stored in the wrong replica set) while the \
             layout of volume {} is changing",
            volume.name
        ));
    }
    if volume.misplaced.len() + command.objects.len() > MISPLACED_MAX {
        return Err(format!(
            "a volume can track at most {MISPLACED_MAX} misplaced objects (objects that clock \
             skew put in the wrong replica set)"
        ));
    }
    volume.misplaced.extend(&command.objects);
    volume.layout_version = volume.layout_version.saturating_add(1);
    Ok(())
}

pub(super) fn set_sole_sync(view: &mut View, command: &SetSoleSync) -> Result<(), String> {
    let mut sets = volume_mut(view, &command.volume)?.sets.iter_mut();
    let set = sets.find(|set| {
        set.index == command.set
            && set
                .epoch
                .as_ref()
                .is_some_and(|it| it.id == command.epoch_id)
    });
    set.ok_or(
        "cannot record the primary's last flushed change: its replica set is no longer in the \
         expected epoch",
    )?
    .sole_sync = command.sync;
    Ok(())
}

pub(super) fn raise_generation(view: &mut View, command: &RaiseGeneration) -> Result<(), String> {
    let sets = &mut volume_mut(view, &command.volume)?.sets;
    for set in sets.iter_mut().filter(|it| it.index == command.set) {
        set.generation = set.generation.max(command.generation);
    }
    Ok(())
}

fn check_version(volume: &Volume, expected: u64) -> Result<(), String> {
    match volume.layout_version == expected {
        true => Ok(()),
        false => Err(format!(
            "the layout of volume {} was changed concurrently: try again",
            volume.name
        )),
    }
}

/// Sets the rebalance state of a volume; a start needs several replica sets. The volume's
/// first rebalance also increments its layout version, because files may then live outside the
/// replica set that the layout assigns.
pub(super) fn set_rebalance(view: &mut View, command: &SetRebalance) -> Result<(), String> {
    let volume = volume_mut(view, &command.volume)?;
    if volume.sets.len() < 2
        && command
            .rebalance
            .is_some_and(|it| it.status() == RebalanceStatus::RebalanceRuns)
    {
        return Err(format!(
            "volume {} has only one replica set: there is nothing to rebalance",
            volume.name
        ));
    }
    let rebalance = command
        .rebalance
        .ok_or("malformed command: the rebalance state is missing")?;
    if volume.rebalance.is_none() {
        volume.layout_version = volume.layout_version.saturating_add(1);
    }
    volume.rebalance = Some(rebalance);
    Ok(())
}

/// Marks the volume that `command` names as one whose files may have migrated between replica sets.
/// Does so by recording a stopped rebalance, which every client with support for several sets
/// understands. Does nothing if the volume has had a rebalance, and otherwise fails while the
/// layout is changing.
pub(super) fn allow_file_moves(view: &mut View, command: &AllowFileMoves) -> Result<(), String> {
    let volume = volume_mut(view, &command.volume)?;
    if volume.rebalance.is_some() {
        return Ok(());
    }
    if volume.layout_fenced {
        return Err(format!("the layout of volume {} is changing", volume.name));
    }
    volume.rebalance = Some(Rebalance {
        id: 0,
        status: RebalanceStatus::RebalanceStopped.into(),
        since_secs: command.since_secs,
    });
    volume.layout_version = volume.layout_version.saturating_add(1);
    Ok(())
}

fn is_applied(volume: &Volume, command: &AddSets) -> bool {
    let known: BTreeSet<u64> = volume.bricks.iter().map(|brick| brick.id).collect();
    !command.bricks.is_empty() && command.bricks.iter().all(|it| known.contains(&it.id))
}
