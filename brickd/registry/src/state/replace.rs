//! Replaces a brick in its replica set.
//!
//! Only the set's primary, which knows what each replica has acknowledged, may change the in-sync
//! list, so a replica that the epoch lists is not dropped here. The new brick has a fresh id and
//! inherits nothing from the old one: it was never in sync and needs a full heal.

use mortar_proto::registry::{Limits, Remains, ReplaceBrick, View, VolumeStatus};

use super::{check_unused, volume_mut};

/// Error text for a replica that cannot be removed because no other replica has the data.
pub(super) const ONLY_IN_SYNC_REPLICA: &str = "it is the only in-sync replica";

/// Combines two sets of file system limits into limits that satisfy both. `None` means unknown and
/// imposes no limit.
pub(super) fn common_limits(one: Option<Limits>, other: Option<Limits>) -> Option<Limits> {
    match (one, other) {
        (Some(one), Some(other)) => Some(one.intersect(other)),
        (one, other) => one.or(other),
    }
}

/// The fate of the replica set's data when a brick is replaced.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SetData {
    /// Another replica holds the data.
    Kept,
    /// The administrator has declared the data lost.
    Lost,
}

pub(super) fn replace_brick(
    view: &mut View,
    command: &ReplaceBrick,
    data: SetData,
) -> Result<(), String> {
    let new = command
        .with
        .as_ref()
        .ok_or("malformed command: the replacement brick is missing")?;
    let volume = volume_mut(view, &command.volume)?;
    let name = volume.name.clone();
    let old = command.brick;
    let known = |id: u64| volume.bricks.iter().any(|brick| brick.id == id);
    if !known(old) {
        return if known(new.id) {
            Ok(()) // Already applied.
        } else {
            Err(format!("brick {old:016x} is not part of volume {name}"))
        };
    }
    if volume.status() != VolumeStatus::VolumeStarted {
        return Err(format!("Volume {name} is not in the started state"));
    }
    let place = match view.peers.get(&new.peer) {
        Some(peer) => format!("{}:{}", peer.host, new.path),
        None => {
            return Err(format!(
                "the brick {} is on a host that is not part of the pool; probe it first",
                new.path
            ));
        }
    };
    if new.id == 0 || new.id == old {
        return Err(format!("the id of brick {place} is zero or a duplicate"));
    }
    check_unused(view, new, Some(old), &place)?;
    let volume = volume_mut(view, &command.volume)?;
    let set = volume
        .sets
        .iter_mut()
        .find(|set| set.bricks.contains(&old))
        .ok_or_else(|| format!("brick {old:016x} is in no replica set of volume {name}"))?;
    let in_sync = set.epoch.as_ref().map_or(&[][..], |epoch| &epoch.in_sync);
    if data == SetData::Kept && !in_sync.iter().any(|replica| replica.brick != old) {
        return Err(format!(
            "brick {old:016x} of volume {name} cannot be replaced: {ONLY_IN_SYNC_REPLICA}"
        ));
    }
    if data == SetData::Kept && in_sync.iter().any(|replica| replica.brick == old) {
        return Err(format!(
            "brick {old:016x} of volume {name} is still in sync: the primary must evict it \
             before it can be replaced"
        ));
    }
    if set.outgoing.contains(&old) {
        return Err(format!(
            "brick {old:016x} of volume {name} has been replaced already: see 'mortar disk plan'"
        ));
    }
    let remains = match data == SetData::Lost || set.skipped.contains(&old) {
        true => Remains::Skipped,
        false => Remains::Unique,
    };
    super::members::unlist(set, old);
    let index = set.index;
    if data == SetData::Lost {
        set.given_up = true;
        volume.layout_version = volume.layout_version.saturating_add(1);
    }
    if set.replaced == old {
        set.replaced = new.id;
    }
    for brick in set.bricks.iter_mut().filter(|brick| **brick == old) {
        *brick = new.id;
    }
    if let Some(brick) = volume.bricks.iter_mut().find(|brick| brick.id == old) {
        let replaced = std::mem::replace(brick, new.clone());
        super::members::record_replaced(volume, replaced, index, remains);
    }
    if data == SetData::Lost {
        super::members::give_up_outgoing(volume, index);
    }
    volume.limits = common_limits(volume.limits, command.limits);
    Ok(())
}
