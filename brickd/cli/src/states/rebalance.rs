//! The status and progress of a rebalance.

use std::collections::BTreeMap;
use std::time::UNIX_EPOCH;

use mortar_proto::control::{BrickState, Relocations, VolumeStatusReply};
use mortar_proto::registry::{RebalanceStatus, Volume};

use crate::format::format_task_id;

pub const COMPLETED: &str = "completed";

pub const IN_PROGRESS: &str = "in progress";

pub fn elapsed_secs(volume: &Volume) -> u64 {
    let now = mortar_sys::wall_clock().duration_since(UNIX_EPOCH);
    let since_secs = volume.rebalance.unwrap_or_default().since_secs.max(0) as u64;
    now.map_or(0, |now| now.as_secs().saturating_sub(since_secs))
}

/// Returns the rebalance counters of each host that has a primary brick, each paired with the
/// rebalance status of the whole volume. A per-host status would mislead tools, which take one
/// completed host for a completed rebalance.
pub fn progress_by_host<'a>(
    volume: &Volume,
    reply: &'a VolumeStatusReply,
) -> BTreeMap<&'a str, (Relocations, &'static str)> {
    let status = status_of(volume, reply).unwrap_or("stopped");
    let mut hosts = BTreeMap::new();
    for (brick, relocations) in migration_sources(reply) {
        let host = hosts.entry(brick.host.as_str());
        add_counts(
            &mut host.or_insert((Relocations::default(), status)).0,
            relocations,
        );
    }
    hosts
}

pub fn add_counts(total: &mut Relocations, more: &Relocations) {
    total.files += more.files;
    total.bytes += more.bytes;
    total.skipped += more.skipped;
    total.bytes_per_s += more.bytes_per_s;
}

/// Returns the rebalance status of the whole volume: "in progress", "paused" or "completed".
/// "Completed" means that every replica set reports so in `reply`. Returns `None` if a
/// rebalance was never started or was stopped.
pub fn status_of(volume: &Volume, reply: &VolumeStatusReply) -> Option<&'static str> {
    match volume.rebalance?.status() {
        RebalanceStatus::RebalanceStopped => None,
        RebalanceStatus::RebalancePaused => Some("paused"),
        RebalanceStatus::RebalanceRuns => {
            let is_done = volume.is_rebalanced(&reply.bricks);
            Some(if is_done { COMPLETED } else { IN_PROGRESS })
        }
    }
}

pub fn task_id(volume: &Volume) -> String {
    format_task_id(volume.rebalance.unwrap_or_default().id)
}

/// Iterates over the bricks that report rebalance statistics (the primary of each replica set),
/// paired with those statistics.
pub fn migration_sources(
    reply: &VolumeStatusReply,
) -> impl Iterator<Item = (&BrickState, &Relocations)> {
    let bricks = reply.bricks.iter();
    bricks.filter_map(|brick| Some((brick, brick.relocations.as_ref()?)))
}

/// Estimates the seconds until a replica set finishes rebalancing at its current rate. Returns
/// `None` if it is unfinished and the rate is zero.
pub fn secs_left(relocations: &Relocations) -> Option<u64> {
    match (relocations.bytes_left, relocations.bytes_per_s) {
        _ if relocations.is_done => Some(0),
        (_, 0) => None,
        (bytes, per_s) => Some(bytes.div_ceil(per_s)),
    }
}
