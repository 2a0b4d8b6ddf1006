//! Commands that let directories migrate, and remove an emptied replica set.
//! Each changes the layout's version, so that a
//! brick adopts it before it serves a request that depends on it.

use mortar_proto::registry::{
    AllowDirectoryMoves, DrainSet, MoveRoot, SetOldClients, View, Volume, VolumeStatus,
};

use super::volume_mut;

pub(super) fn allow_directory_moves(
    view: &mut View,
    command: &AllowDirectoryMoves,
) -> Result<(), String> {
    allow(volume_mut(view, &command.volume)?);
    Ok(())
}

pub(super) fn set_old_clients(view: &mut View, command: &SetOldClients) -> Result<(), String> {
    let volume = volume_mut(view, &command.volume)?;
    let may_change = command.are_admitted || volume.status() == VolumeStatus::VolumeCreated;
    if may_change && volume.has_no_old_clients == command.are_admitted {
        volume.has_no_old_clients = !command.are_admitted;
        volume.layout_version = volume.layout_version.saturating_add(1);
    }
    Ok(())
}

pub(super) fn allow(volume: &mut Volume) {
    if !volume.moves_directories {
        volume.moves_directories = true;
        volume.exact_layouts = volume.former_layouts.len() as u32 + 1;
        volume.layout_version = volume.layout_version.saturating_add(1);
    }
}

pub(super) fn drain_set(view: &mut View, command: &DrainSet) -> Result<(), String> {
    let volume = volume_mut(view, &command.volume)?;
    let at = position(volume, command.set)?;
    if command.drain != 0 {
        if !volume
            .sets
            .iter()
            .any(|it| it.index != command.set && it.drain == 0)
        {
            return Err(format!(
                "volume {} has no other replica set to move the files to: use 'mortar volume \
                 replace-brick' to move a single brick",
                volume.name
            ));
        }
        allow(volume);
    }
    volume.sets[at].drain = command.drain;
    volume.layout_version = volume.layout_version.saturating_add(1);
    Ok(())
}

pub(super) fn retire_set(view: &mut View, command: &DrainSet) -> Result<(), String> {
    let volume = volume_mut(view, &command.volume)?;
    if volume.retired_sets.contains(&command.set) {
        return Ok(());
    }
    let at = position(volume, command.set)?;
    if command.drain == 0
        || volume.sets[at].drain != command.drain
        || volume.root_set == command.set
    {
        return Err(format!(
            "replica set {} of volume {} is not known to be empty: check 'status', and try again",
            command.set, volume.name
        ));
    }
    let retired = volume.sets.remove(at);
    volume
        .bricks
        .retain(|brick| !retired.bricks.contains(&brick.id));
    volume.retired_sets.push(retired.index);
    volume.layout_version = volume.layout_version.saturating_add(1);
    Ok(())
}

pub(super) fn move_root(view: &mut View, command: &MoveRoot) -> Result<(), String> {
    let volume = volume_mut(view, &command.volume)?;
    position(volume, command.to)?;
    if volume.root_set == command.from {
        volume.root_set = command.to;
        volume.layout_version = volume.layout_version.saturating_add(1);
    }
    Ok(())
}

fn position(volume: &Volume, set: u32) -> Result<usize, String> {
    let at = volume.sets.iter().position(|it| it.index == set);
    at.ok_or_else(|| format!("volume {} has no replica set {set}", volume.name))
}
