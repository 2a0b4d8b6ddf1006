//! Reports the mounts that are silent, and those whose client has crashed.

use std::collections::BTreeMap;

use mortar_proto::control::{ClientState, CopyRole, Finding, VolumeStatusReply};

use super::hint;

/// A crash is reported for this long.
const CRASH_AGE_MAX_SECS: u64 = 7 * 86_400;
/// Maximum number of mounts that are reported for one volume.
const MOUNTS_MAX: usize = 10;

pub(super) fn findings(status: &VolumeStatusReply) -> Vec<Finding> {
    let volume = status.volume.as_ref().map_or("", |it| &it.name);
    let primaries = status
        .bricks
        .iter()
        .filter(|it| it.role() == CopyRole::CopyPrimary);
    let sessions = primaries.flat_map(|it| it.clients.iter().chain(&it.silent_clients));
    let by_mount = BTreeMap::from_iter(
        sessions.filter_map(|it| Some(((&it.host, it.pid), finding(volume, it)?))),
    );
    by_mount.into_values().take(MOUNTS_MAX).collect()
}

fn finding(volume: &str, client: &ClientState) -> Option<Finding> {
    let (host, pid) = (&client.host, client.pid);
    let mount = format!("the mount of {volume} on {host}:{}", client.mount_point);
    if let Some(secs) = client.silent_secs {
        let cure = format!(
            "check that host, its network and its key; if it is gone, its sessions expire, or \
             end them with 'mortar volume evict {volume} {host}:{pid}'"
        );
        return Some(hint(
            &format!("{mount} has been silent for {secs} s"),
            &cure,
        ));
    }
    let restarts = client
        .restarts
        .filter(|it| it.crashes > 0 && it.secs_since_crash < CRASH_AGE_MAX_SECS)?;
    let (count, secs) = (restarts.crashes, restarts.secs_since_crash);
    Some(hint(
        &format!("{mount} has survived a crash of its client {secs} s ago ({count} in all)"),
        "see the mount's log on that host, and 'dmesg' for a lack of memory",
    ))
}
