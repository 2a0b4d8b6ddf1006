//! The names, schedules and space of snapshots.

pub mod schedule;
pub mod space;
pub mod timetable;

use mortar_common::name::NAME_BYTES_MAX;

use crate::Refusal;

/// Part of the error message when a snapshot is to be copied into a Kubernetes volume that is not
/// empty. The CSI driver looks for it.
pub const HAS_OTHER_CONTENT: &str = "has other content";
/// Part of the error message when a damaged snapshot is to be restored or copied. The CSI driver
/// looks for it.
pub const IS_DAMAGED: &str = "is damaged";

/// Validates the name of a snapshot or a snapshot schedule. The error states the naming rule.
pub fn check_name(name: &str) -> Result<(), Refusal> {
    let is_plain = |it: char| it.is_alphanumeric() || "-_.@:+".contains(it);
    match (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.chars().all(is_plain)
        && !name.starts_with(['-', '.'])
        && !["all", "volume"].contains(&name)
    {
        true => Ok(()),
        false => Err(Refusal(format!(
            "'{}' is not a valid name: use up to {NAME_BYTES_MAX} bytes of letters, digits and '-_.@:+', begin with neither '-' nor '.', and avoid 'all' and 'volume'",
            name.escape_debug()
        ))),
    }
}
