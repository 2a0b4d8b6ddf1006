//! The counts and names in a reply about heals.

use mortar_proto::control::{BrickHeal, HealEntry};

use crate::format::escape_controls;

/// The status of a reachable brick.
const CONNECTED: &str = "Connected";

/// Formats an entry `count` for a heal report, or `-` if the brick is disconnected.
pub fn format_count(brick: &BrickHeal, count: u64) -> String {
    if is_connected(brick) {
        count.to_string()
    } else {
        "-".to_owned()
    }
}

/// Returns the number of entries that are neither in split-brain nor being healed.
pub fn pending_count(brick: &BrickHeal) -> u64 {
    brick
        .total
        .saturating_sub(brick.split_brain + brick.healing)
}

/// Formats a heal entry as its path, or as `<gfid:…>` if the path is unknown. Control characters
/// are escaped to keep the entry on one line.
pub fn entry_label(entry: &HealEntry) -> String {
    if entry.path.is_empty() {
        return format!("<gfid:{}>", entry.gfid);
    }
    escape_controls(&entry.path)
}

pub fn is_connected(brick: &BrickHeal) -> bool {
    brick.status == CONNECTED
}
