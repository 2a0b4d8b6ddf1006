//! `/pool.json`: the current state of the pool, for the status page.

use std::time::{Duration, UNIX_EPOCH};

use mortar_admin_common::health::{bytes_usable, role_name};
use mortar_admin_common::overview::{VolumeOverview, capacity, clients, tls_state};
use mortar_common::latency::BOUNDS_US;
use mortar_proto::control::{
    BrickHeal, BrickState, ClientState, PeerState, RegistryStatusReply, Relocations,
};
use mortar_proto::data::OperationTimes;
use mortar_proto::quota::{QuotaReport, Resource};
use mortar_proto::registry::{RebalanceStatus, View, Volume, VolumeStatus};
use serde_json::{Value, json};

use crate::commands::overview::PoolOverview;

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

/// Formats the registry's Raft `status` for the status page, as `{term, generation, members:
/// [{host, role, reachable, lag}]}`.
pub fn registry(status: &RegistryStatusReply) -> Value {
    let members = status.members.iter().map(|it| {
        let role = match it.voter {
            _ if it.id == status.leader => "leader",
            true => "voter",
            false => "learner",
        };
        json!({ "host": it.host, "role": role, "reachable": it.reachable, "lag": it.lag })
    });
    json!({ "term": status.term, "generation": status.generation, "members": Vec::from_iter(members) })
}

/// Formats the pool's TLS mode and registered clients for the status page, as `{state, clients:
/// [{name, rights}]}`.
pub fn tls(view: &View) -> Value {
    let mut clients = Vec::from_iter(view.security.iter().flat_map(|it| it.clients.values()));
    clients.sort_by_key(|it| &it.name);
    let clients = clients
        .iter()
        .map(|it| json!({ "name": it.name, "rights": it.rights_by_scope(view) }));
    json!({ "state": tls_state(view), "clients": Vec::from_iter(clients) })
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
        "snapshots": super::snapshots::for_page(volume, bricks),
        "schedules": super::snapshots::schedules_for_page(volume),
        "geo_sessions": super::snapshots::sessions_for_page(volume),
        "bricks": bricks.iter().map(of).collect::<Vec<Value>>(),
        "clients": clients(volume, bricks).map(client).collect::<Vec<Value>>(),
    }))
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
