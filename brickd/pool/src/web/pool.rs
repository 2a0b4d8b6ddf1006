//! `/pool.json`: the current state of the pool, for the status page.

use std::time::{Duration, UNIX_EPOCH};

use mortar_common::latency::BOUNDS_US;
use mortar_proto::control::{BrickHeal, BrickState, ClientState, CopyRole, PeerState, Relocations};
use mortar_proto::data::OperationTimes;
use mortar_proto::quota::{QuotaReport, Resource};
use mortar_proto::registry::{RebalanceStatus, Volume, VolumeStatus};
use serde_json::{Value, json};

use crate::admin::health::{bytes_usable, role_name};
use crate::admin::overview::{PoolOverview, VolumeOverview};

/// Serializes the pool overview as the body of `/pool.json`: `{host, release, time_ms, bounds_us,
/// problems, peers, volumes}`.
pub fn to_json(overview: &PoolOverview) -> Value {
    let now = UNIX_EPOCH.elapsed().unwrap_or(Duration::ZERO);
    json!({
        "host": overview.host,
        "release": env!("CARGO_PKG_VERSION"),
        "time_ms": now.as_millis() as u64,
        "bounds_us": BOUNDS_US,
        "problems": overview.problems,
        "peers": overview.peers.iter().map(peer).collect::<Vec<Value>>(),
        "volumes": overview.volumes.iter().filter_map(volume).collect::<Vec<Value>>(),
    })
}

fn limits(report: &QuotaReport) -> impl Iterator<Item = Value> {
    Resource::ALL.into_iter().filter_map(|resource| {
        let limit = report.quota.limit(resource)?;
        Some(json!({
            "path": report.quota.path,
            "state": report.state,
            "resource": resource.name(),
            "used": report.usage.of(resource),
            "limit": limit.hard,
            "soft_limit": limit.soft(),
        }))
    })
}

fn peer(state: &PeerState) -> Value {
    let peer = state.peer.clone().unwrap_or_default();
    json!({
        "host": peer.host,
        "port": peer.port,
        "connected": state.connected,
        "local": state.local,
        "state": state.state,
    })
}

fn volume(volume_overview: &VolumeOverview) -> Option<Value> {
    let volume = volume_overview.status.volume.as_ref()?;
    let bricks = &volume_overview.status.bricks;
    let status = match volume.status() {
        VolumeStatus::VolumeCreated => "Created",
        VolumeStatus::VolumeStarted => "Started",
        VolumeStatus::VolumeStopped => "Stopped",
    };
    let rebalance = volume.rebalance.map(|it| match it.status() {
        RebalanceStatus::RebalanceStopped => "stopped",
        RebalanceStatus::RebalancePaused => "paused",
        RebalanceStatus::RebalanceRuns => "runs",
    });
    let of = |brick: &BrickState| {
        let heal = volume_overview.heals.iter();
        let heal = { heal }.find(|it| it.host == brick.host && it.path == brick.path);
        self::brick(volume, brick, heal)
    };
    let (bytes_total, bytes_free) = capacity(volume, bricks);
    Some(json!({
        "name": volume.name,
        "status": status,
        "replica": volume.replica,
        "bytes_total": bytes_total,
        "bytes_free": bytes_free,
        "rebalance": rebalance,
        "quotas": volume.quota_reports(bricks).iter().flat_map(limits).collect::<Vec<Value>>(),
        "bricks": bricks.iter().map(of).collect::<Vec<Value>>(),
        "clients": clients(volume, bricks).map(client).collect::<Vec<Value>>(),
    }))
}

/// Returns the (total, free) bytes of a volume, summed over its replica sets. Each set contributes
/// the smallest total and the smallest free space among its bricks; bricks that report no size are
/// skipped. Sets on the same disks count once. Free bytes exclude reserved space.
fn capacity(volume: &Volume, bricks: &[BrickState]) -> (u64, u64) {
    let mut counted: Vec<Vec<(&str, &str)>> = Vec::new();
    let mut sum = (0, 0);
    for set in volume.sets.iter().map(|set| set.index) {
        let known = bricks.iter().filter(|it| it.bytes_total > 0);
        let of_set: Vec<&BrickState> = known.filter(|it| volume.set_of(it.id) == set).collect();
        let disks = of_set
            .iter()
            .map(|it| (it.host.as_str(), it.device.as_str()));
        let disks: Vec<(&str, &str)> = disks.collect();
        let sizes = of_set.iter().map(|it| (it.bytes_total, bytes_usable(it)));
        let least = sizes.reduce(|one, other| (one.0.min(other.0), one.1.min(other.1)));
        if let Some((total, free)) = least
            && !counted.contains(&disks)
        {
            sum = (sum.0 + total, sum.1 + free);
            counted.push(disks);
        }
    }
    sum
}

fn brick(volume: &Volume, brick: &BrickState, heal: Option<&BrickHeal>) -> Value {
    json!({
        "host": brick.host,
        "path": brick.path,
        "set": volume.set_of(brick.id),
        "online": brick.online,
        "role": role_name(brick.role()),
        "detail": brick.detail,
        "bytes_total": brick.bytes_total,
        "bytes_free": bytes_usable(brick),
        "bytes_read": brick.bytes_read,
        "bytes_written": brick.bytes_written,
        "heal": heal.filter(|it| it.total > it.split_brain).map(|it| json!({
            "entries": it.total - it.split_brain,
            "bytes_left": it.bytes_pending,
            "bytes_per_s": it.bytes_healed.checked_div(it.seconds).unwrap_or(0),
            "seconds_left": it.seconds_left,
        })),
        "split_brain": heal.map_or(0, |it| it.split_brain),
        "moves": brick.relocations.as_ref().filter(|it| !it.is_done || it.files > 0).map(rebalance_progress),
        "operations": operations(&brick.operations),
    })
}

fn rebalance_progress(relocations: &Relocations) -> Value {
    json!({
        "files": relocations.files,
        "bytes": relocations.bytes,
        "bytes_left": relocations.bytes_left,
        "bytes_per_s": relocations.bytes_per_s,
        "skipped": relocations.skipped,
        "detail": relocations.detail,
        "is_done": relocations.is_done,
    })
}

/// Returns one entry per mount of `volume`, with its byte counts summed over all replica sets. Each
/// set's client list is taken from one brick, preferably the primary. Internal sessions between
/// replica sets are left out.
fn clients<'a>(
    volume: &'a Volume,
    bricks: &'a [BrickState],
) -> impl Iterator<Item = ClientState> + 'a {
    let mut mounts: Vec<ClientState> = Vec::new();
    for set in volume.sets.iter().map(|set| set.index) {
        let of_set = bricks.iter().filter(|it| volume.set_of(it.id) == set);
        // Only the primary serves clients, so prefer its list.
        let Some(most) =
            { of_set }.max_by_key(|it| (it.role() == CopyRole::CopyPrimary, it.clients.len()))
        else {
            continue;
        };
        let sessions = most.clients.iter();
        for client in sessions.filter(|it| it.mount_point != mortar_proto::INTER_SET_MOUNT_POINT) {
            let is_same_mount = |known: &&mut ClientState| {
                (&known.host, known.pid, &known.mount_point)
                    == (&client.host, client.pid, &client.mount_point)
            };
            match mounts.iter_mut().find(is_same_mount) {
                Some(known) => {
                    known.bytes_read += client.bytes_read;
                    known.bytes_written += client.bytes_written;
                    if known.operations.is_empty() {
                        known.operations.clone_from(&client.operations);
                    }
                }
                None => mounts.push(client.clone()),
            }
        }
    }
    mounts.into_iter()
}

fn client(client: ClientState) -> Value {
    json!({
        "host": client.host,
        "pid": client.pid,
        "mount_point": client.mount_point,
        "release": client.release,
        "bytes_read": client.bytes_read,
        "bytes_written": client.bytes_written,
        "operations": operations(&client.operations),
    })
}

fn operations(times: &[OperationTimes]) -> Vec<Value> {
    let one = |it: &OperationTimes| {
        json!({
            "name": it.operation,
            "count": it.count(),
            "total_us": it.total_us,
            "buckets": it.buckets,
        })
    };
    times.iter().map(one).collect()
}
