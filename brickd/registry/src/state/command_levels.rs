//! The pool level that each registry command needs, and to which it raises `View.level`.
//!
//! The numbers are part of the stored format. Every release must derive the same state from a log,
//! and the state machine has conditions on the level.

use brickd_options::HostList;
use mortar_proto::registry::command::What;
use mortar_proto::registry::{
    ChangeQuotas, ChangeSecurity, ChangeSnapshots, Command, change_quotas, change_security,
    change_snapshots,
};

const COPIES: u32 = 3;
const SETS: u32 = 4;
pub(super) const MOVES: u32 = 5;
const ACCESS: u32 = 7;
const SERVICES: u32 = 8;
const RECOVERY: u32 = 9;
const INTEGRITY: u32 = 10;
const MIGRATIONS: u32 = 14;
const OPTIONS: u32 = 16;
const TLS: u32 = 18;
const QUOTA: u32 = 19;
const REVOCATIONS: u32 = 20;
const REVISIONS: u32 = 21;
const NESTED_QUOTAS: u32 = 22;
const ENROLLMENT: u32 = 23;
const SNAPSHOTS: u32 = 25;
const GEO: u32 = 26;
const DIVIDED_FOLDERS: u32 = 28;
const SPILL: u32 = 30;
const DIGESTS: u32 = 32;
/// From this pool level on, a client of a secondary may be confined to a directory.
pub const HOLDS: u32 = 33;
/// From this pool level on, the registry tracks disks and the members of replica sets.
pub const DISKS: u32 = 34;

/// Returns the feature level (like GlusterFS's op-version) that every peer must support before
/// `command` may be proposed.
///
/// When adding a command, or a field that changes a command's meaning, raise `wire::LEVEL` and
/// return the new value for it.
pub fn level_of(command: &Command) -> u32 {
    match &command.what {
        Some(What::SetOptions(command)) => {
            let options = command.options.iter();
            let levels = options.map(|(key, value)| level_of_option(key, value));
            levels.max().unwrap_or(0)
        }
        None
        | Some(
            What::PutPeer(_)
            | What::RemovePeer(_)
            | What::CreateVolume(_)
            | What::SetVolumeStatus(_)
            | What::DeleteVolume(_)
            | What::ResetOptions(_)
            | What::ChangeEpoch(_)
            | What::SetBrickStatus(_)
            | What::FoundPool(_)
            | What::NewGeneration(_)
            | What::ReplaceBrick(_),
        ) => 0,
        Some(
            What::ChangeInventory(_)
            | What::ChangeMembers(_)
            | What::SetMovable(_)
            | What::ForgetBrick(_),
        ) => DISKS,
        Some(What::ChangeSnapshots(it)) => level_of_snapshots(it),
        Some(What::SetSnapshotSettings(_)) => SNAPSHOTS,
        Some(What::AllowFileMoves(_)) => SPILL,
        Some(What::RollForward(_)) => REVISIONS,
        Some(What::ChangeQuotas(ChangeQuotas {
            what: Some(change_quotas::What::Swap(swap)),
            ..
        })) if swap.may_nest => NESTED_QUOTAS,
        Some(What::ChangeQuotas(_)) => QUOTA,
        Some(What::ChangeSecurity(ChangeSecurity {
            what: Some(change_security::What::Revoke(_)),
        })) => REVOCATIONS,
        Some(What::ChangeSecurity(ChangeSecurity {
            what:
                Some(
                    change_security::What::IssueToken(_)
                    | change_security::What::RevokeToken(_)
                    | change_security::What::RetireClient(_)
                    | change_security::What::Enroll(_),
                ),
        })) => ENROLLMENT,
        Some(What::ChangeSecurity(_)) => TLS,
        Some(What::ChangeCopies(_)) => COPIES,
        Some(What::AddSets(_) | What::SetRebalance(_)) => SETS,
        Some(What::MoveSet(command)) if command.replaces != 0 => MIGRATIONS,
        Some(What::MoveSet(_)) => MOVES,
        Some(What::SetAdminAllow(command)) => level_of_hosts(&command.hosts.join(",")),
        Some(What::TakeClaim(_) | What::EndClaim(_)) => SERVICES,
        Some(What::FenceLayout(_) | What::GiveUpSet(_) | What::AdoptDefinition(_)) => RECOVERY,
        Some(What::AddMisplaced(_) | What::SetSoleSync(_)) => INTEGRITY,
        Some(
            What::SetOldClients(_)
            | What::AllowDirectoryMoves(_)
            | What::DrainSet(_)
            | What::RetireSet(_)
            | What::RaiseGeneration(_)
            | What::MoveRoot(_),
        ) => MIGRATIONS,
    }
}

fn level_of_snapshots(command: &ChangeSnapshots) -> u32 {
    use change_snapshots::What;
    match &command.what {
        Some(What::Hold(_) | What::Release(_) | What::Linger(_)) => HOLDS,
        Some(What::Begin(new)) if new.deleted_secs != 0 || new.due_secs != 0 => HOLDS,
        Some(What::Schedule(swap)) if swap.new.as_ref().is_some_and(|it| it.is_extended()) => HOLDS,
        Some(What::Session(_)) => GEO,
        Some(What::Begin(new)) if new.round.is_some_and(|it| it.is_incomplete) => DIGESTS,
        Some(What::Mirror(swap)) if swap.new.as_ref().is_some_and(|it| it.damage.is_some()) => {
            DIGESTS
        }
        Some(What::Begin(new)) if new.divides_folders => DIVIDED_FOLDERS,
        Some(What::Mirror(swap)) if swap.new.as_ref().is_some_and(|it| it.takes_over) => {
            DIVIDED_FOLDERS
        }
        Some(What::DiscardClone(_)) => DIVIDED_FOLDERS,
        None
        | Some(
            What::Begin(_)
            | What::Commit(_)
            | What::Delete(_)
            | What::Activate(_)
            | What::Deactivate(_)
            | What::Correct(_)
            | What::Schedule(_)
            | What::HardLimit(_)
            | What::BeginMirror(_)
            | What::Mirror(_)
            | What::AbortMirror(_),
        ) => SNAPSHOTS,
    }
}

fn level_of_option(key: &str, value: &str) -> u32 {
    match key {
        "server.root-squash" => SERVICES,
        "features.read-only" => OPTIONS,
        "cluster.managed" => DISKS,
        "auth.allow" | "auth.reject" => level_of_hosts(value),
        _ => 0,
    }
}

fn level_of_hosts(list: &str) -> u32 {
    match HostList::has_extended_syntax(list) {
        true => OPTIONS,
        false => ACCESS,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_keep_their_levels() {
        assert_eq!(level_of_option(brickd_options::READ_ONLY.key, "on"), 16);
        assert_eq!(level_of_option(brickd_options::MANAGED.key, "on"), 34);
        assert_eq!(level_of_option("auth.allow", "10.0.0.*"), 7);
        assert_eq!(level_of_option("auth.reject", "!gfs01"), 16);
        assert_eq!(level_of_option("storage.reserve", "5"), 0);
    }
}
