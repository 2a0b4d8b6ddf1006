//! Which of a volume's bricks and tasks are running.

use std::collections::BTreeMap;

use brickd_options::{Options, SelfHeal};
use mortar_proto::control::{BrickState, CopyRole, VolumeStatusReply};
use mortar_proto::registry::Volume;

use crate::format::format_task_id;
use crate::states::{drain, rebalance};

/// A rebalance or a remove-brick.
pub struct Task {
    pub name: &'static str,
    pub id: String,
    pub status: &'static str,
}

/// Maps each brick host to the PID of its brickd, or 0 if the host is unreachable, for the
/// "Self-heal Daemon" rows. Healing runs inside brickd. The map is empty if `volume` is not
/// replicated or has self-heal turned off.
pub fn self_heal_pids<'a>(volume: &Volume, reply: &'a VolumeStatusReply) -> BTreeMap<&'a str, u32> {
    let is_healed = volume.replica > 1 && Options::of(volume).self_heal == SelfHeal::On;
    let mut hosts = BTreeMap::new();
    for brick in reply.bricks.iter().filter(|_| is_healed) {
        let pid = hosts.entry(brick.host.as_str()).or_insert(0);
        *pid = brick.pid.max(*pid);
    }
    hosts
}

pub fn started(reply: &VolumeStatusReply) -> Option<&Volume> {
    reply.volume.as_ref().filter(|_| reply.problem.is_none())
}

pub fn tasks(volume: &Volume, reply: &VolumeStatusReply) -> Vec<Task> {
    let drain = volume.sets.iter().map(|set| set.drain).max();
    let tasks = [
        (
            "Rebalance",
            rebalance::task_id(volume),
            rebalance::status_of(volume, reply),
        ),
        (
            "Remove brick",
            format_task_id(drain.unwrap_or(0)),
            drain::status_of(volume, reply),
        ),
    ];
    let active = tasks.into_iter().filter_map(|(name, id, status)| {
        Some(Task {
            name,
            id,
            status: status?,
        })
    });
    active.collect()
}

/// Returns whether `volume status` shows the brick as online: it is running as a primary or backup,
/// or is being healed. A brick that is starting, evicted or waiting receives no writes and counts
/// as offline.
pub fn is_online(brick: &BrickState) -> bool {
    let is_active = match brick.role() {
        CopyRole::CopyPrimary | CopyRole::CopyBackup | CopyRole::CopySyncing => true,
        CopyRole::CopyDown | CopyRole::CopyStarting | CopyRole::CopyWaiting | CopyRole::CopyOut => {
            false
        }
    };
    brick.online && is_active
}
