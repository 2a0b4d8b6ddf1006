//! The version of a volume's definition: the random ids of its latest changes.
//!
//! A registry that was rolled back is behind a brick if the brick's list continues its own.
//! It then takes the brick's whole definition, so a new field needs no rule for that. If both have
//! changed, after a recovery or a restore, and if a release without revisions wrote one,
//! [`super::definition`] merges what it can.
//!
//! In a pool from before the lists, each peer has begun its own at a different time. So no command may
//! depend on a list when it is applied.

use mortar_proto::registry::command::What;
use mortar_proto::registry::{RollForward, View, Volume};

use super::super::types::Change;
use super::{definition, inventory};

/// Maximum length of a list. A registry that is further behind is compared field by field.
const REVISIONS_MAX: usize = 1024;

/// Returns whether `stored`, the volume definition in a brick, is a later revision of `volume`: its
/// list of changes contains the latest change of `volume`, followed by at least one more.
pub fn continues(stored: &View, volume: &Volume) -> bool {
    let theirs = stored
        .volumes
        .get(&volume.name)
        .filter(|it| it.id == volume.id);
    let earlier = theirs.and_then(|it| it.revisions.split_last());
    earlier
        .zip(volume.revisions.last())
        .is_some_and(|((_, earlier), ours)| earlier.contains(ours))
}

/// Resets each volume's list of revisions (the ids of its latest changes) to `id`, for a recovered
/// or restored registry. The old pool may have gone on meanwhile, so neither side's volume
/// definitions may count as later revisions of the other's.
pub fn restart(view: &mut View, id: u64) {
    for volume in view.volumes.values_mut() {
        volume.revisions = vec![id];
    }
}

/// Appends the id of the applied `change` to the revision list of the volume whose definition it
/// modified, if any. Keeps the latest `REVISIONS_MAX` ids.
pub(super) fn record(view: &mut View, change: &Change) {
    let name = change.command.what.as_ref().and_then(changed_volume);
    if let Some(volume) = name.and_then(|it| view.volumes.get_mut(it)) {
        volume.revisions.push(change.id);
        volume
            .revisions
            .drain(..volume.revisions.len().saturating_sub(REVISIONS_MAX));
    }
}

fn changed_volume(what: &What) -> Option<&String> {
    match what {
        What::CreateVolume(it) => Some(&it.volume.as_ref()?.name),
        What::AdoptDefinition(stored) => stored.volumes.keys().next(),
        What::SetOptions(it) => Some(&it.volume),
        What::ResetOptions(it) => Some(&it.volume),
        What::ChangeQuotas(it) => Some(&it.volume),
        // The folders on the bricks correct the list of snapshots. A schedule would fill the list of revisions.
        What::ChangeSnapshots(it) => super::snapshots::is_revision(it).then_some(&it.volume),
        What::SetBrickStatus(it) => Some(&it.volume),
        What::ReplaceBrick(it) | What::GiveUpSet(it) => Some(&it.volume),
        What::ChangeCopies(it) => Some(&it.volume),
        What::MoveSet(it) => Some(&it.volume),
        What::AddSets(it) => Some(&it.volume),
        What::AddMisplaced(it) => Some(&it.volume),
        What::FenceLayout(it) => Some(&it.volume),
        What::SetRebalance(it) => Some(&it.volume),
        What::AllowFileMoves(it) => Some(&it.volume),
        What::AllowDirectoryMoves(it) => Some(&it.volume),
        What::SetOldClients(it) => Some(&it.volume),
        What::DrainSet(it) | What::RetireSet(it) => Some(&it.volume),
        What::MoveRoot(it) => Some(&it.volume),
        What::ChangeMembers(it) => Some(&it.volume),
        What::SetMovable(it) => Some(&it.volume),
        What::ForgetBrick(it) => Some(&it.volume),
        // An outdated registry does these by itself, or for its restore, before it has met all bricks.
        What::SetVolumeStatus(_)
        | What::ChangeEpoch(_)
        | What::SetSoleSync(_)
        | What::RaiseGeneration(_)
        | What::PutPeer(_)
        | What::NewGeneration(_) => None,
        What::RollForward(_)
        | What::DeleteVolume(_)
        | What::RemovePeer(_)
        | What::ChangeSecurity(_)
        | What::ChangeInventory(_)
        | What::SetAdminAllow(_)
        | What::SetSnapshotSettings(_)
        | What::TakeClaim(_)
        | What::EndClaim(_)
        | What::FoundPool(_) => None,
    }
}

/// Replaces a volume in `view` with the later definition from a brick in `command`. The proposer
/// has checked with [`continues`] that it is later, so this fails if the registry has changed
/// since.
pub(super) fn roll_forward(view: &mut View, command: &RollForward) -> Result<(), String> {
    let stored = command
        .stored
        .as_ref()
        .ok_or("malformed command: the volume definition is missing")?;
    match view.index == command.expect_index {
        true => definition::replace(view, stored).map(|()| inventory::adopt(view, stored)),
        false => Err("the registry has changed meanwhile".to_owned()),
    }
}
