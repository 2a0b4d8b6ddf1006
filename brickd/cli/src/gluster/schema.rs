//! Converts brickd's replies to the XML elements that GlusterFS prints for the same commands.

use mortar_common::VolumeId;
use mortar_common::latency::BOUNDS_US;
use mortar_proto::control::{
    BrickHeal, BrickState, HealAction, PeerState, Relocations, VolumeHealReply, VolumeStatusReply,
};
use mortar_proto::registry::{ReplicaSet, View, Volume, VolumeStatus};

use super::xml::Element;
use crate::format::{brick_name, format_task_id, status_word, type_word};
use crate::keywords::StatusView;
use crate::states::volume::{is_online, self_heal_pids, started, tasks};
use crate::states::{drain, heal, rebalance};

/// GlusterFS's number for the state "Peer in Cluster".
const PEER_IN_CLUSTER: u32 = 3;
/// GlusterFS's number for the operation `rebalance status`.
const REBALANCE_STATUS: u32 = 3;
/// GlusterFS's number for the operation `profile info`.
const PROFILE_INFO: u32 = 3;
/// brickd does not report the block size. Sizes are in bytes, so no tool computes with it.
const BLOCK_BYTES: u32 = 4096;
const NOT_AVAILABLE: &str = "N/A";

fn uuid_of_host<'a>(view: &'a View, host: &str) -> &'a str {
    let peer = view.peers.values().find(|peer| peer.host == host);
    peer.map_or("", |peer| &peer.uuid)
}

/// Returns GlusterFS's XML for `peer status` and `pool list`.
pub fn peers<'a>(states: impl Iterator<Item = &'a PeerState>) -> Element {
    Element::new("peerStatus").children(states.map(|state| {
        let peer = state.peer.clone().unwrap_or_default();
        let element = Element::new("peer").field("uuid", &peer.uuid);
        if state.local {
            return element.field("hostname", "localhost").field("connected", 1);
        }
        let names = std::iter::once(&peer.host).chain(&peer.other_names);
        let names = names.map(|name| Element::with_text("hostname", name));
        element
            .field("hostname", &peer.host)
            .child(Element::new("hostnames").children(names))
            .field("connected", u8::from(state.connected))
            .field("state", PEER_IN_CLUSTER)
            .field("stateStr", &state.state)
    }))
}

/// Returns GlusterFS's XML for `volume list`.
pub fn volume_list(names: &[&str]) -> Element {
    let volumes = names.iter().map(|name| Element::with_text("volume", name));
    Element::new("volList")
        .field("count", names.len())
        .children(volumes)
}

/// Returns GlusterFS's XML for `volume get`, from (key, value) pairs.
pub fn volume_options<'a>(options: impl ExactSizeIterator<Item = (&'a str, &'a str)>) -> Element {
    let count = options.len();
    let option = |(key, value)| {
        Element::new("Opt")
            .field("Option", key)
            .field("Value", value)
    };
    Element::new("volGetopts")
        .field("count", count)
        .children(options.map(option))
}

/// Returns GlusterFS's XML for `volume info`.
pub fn volume_info(view: &View, volumes: &[&Volume]) -> Element {
    let each = volumes.iter().map(|volume| info_of(view, volume));
    let volumes = Element::new("volumes")
        .children(each)
        .field("count", volumes.len());
    Element::new("volInfo").child(volumes)
}

fn info_of(view: &View, volume: &Volume) -> Element {
    let bricks = volume.bricks.iter().map(|brick| {
        let peer = view.peers.get(&brick.peer).cloned().unwrap_or_default();
        let name = brick_name(&peer.host, &brick.path);
        Element::with_text("brick", &name)
            .attribute("uuid", &peer.uuid)
            .field("name", &name)
            .field("hostUuid", &peer.uuid)
            .field("isArbiter", 0)
    });
    let options = volume.listed_options();
    let option = |(key, value)| {
        Element::new("option")
            .field("name", key)
            .field("value", value)
    };
    let status = match volume.status() {
        VolumeStatus::VolumeCreated => 0,
        VolumeStatus::VolumeStarted => 1,
        VolumeStatus::VolumeStopped => 2,
    };
    let type_number = match (volume.replica, volume.sets.len()) {
        (0 | 1, _) => 0,
        (_, 0 | 1) => 2,
        (_, _) => 7,
    };
    let id = VolumeId::from_slice(&volume.id).map_or(String::new(), |id| id.to_string());
    Element::new("volume")
        .field("name", &volume.name)
        .field("id", id)
        .field("status", status)
        .field("statusStr", status_word(volume))
        .field("snapshotCount", volume.ready_snapshots().count())
        .field("brickCount", volume.bricks.len())
        .field("distCount", volume.sets.len())
        .field("replicaCount", volume.replica.max(1))
        .field("arbiterCount", 0)
        .field("disperseCount", 0)
        .field("redundancyCount", 0)
        .field("type", type_number)
        .field("typeStr", type_word(volume))
        .field("transport", 0)
        .child(Element::new("bricks").children(bricks))
        .field("optCount", options.len())
        .child(Element::new("options").children(options.into_iter().map(option)))
}

/// Returns GlusterFS's XML for `volume status`. Volumes that are not started are left out.
pub fn volume_status(view: &View, replies: &[VolumeStatusReply], shown: StatusView) -> Element {
    let volumes = replies.iter().filter_map(|reply| {
        let volume = started(reply)?;
        let bricks = reply.bricks.iter().filter(|_| shown != StatusView::Tasks);
        let mut nodes = Vec::from_iter(bricks.map(|brick| brick_node(view, brick, shown)));
        if shown == StatusView::Table {
            nodes.extend(
                self_heal_pids(volume, reply)
                    .into_iter()
                    .map(|(host, pid)| {
                        let pid = Some(pid).filter(|it| *it != 0);
                        node(
                            ("Self-heal Daemon", host),
                            uuid_of_host(view, host),
                            None,
                            pid,
                        )
                    }),
            );
        }
        let tasks = tasks(volume, reply).into_iter().map(|task| {
            let element = Element::new("task")
                .field("type", task.name)
                .field("id", task.id);
            with_status(element, task.status)
        });
        let element = Element::new("volume")
            .field("volName", &volume.name)
            .field("nodeCount", nodes.len())
            .children(nodes);
        Some(element.child(Element::new("tasks").children(tasks)))
    });
    Element::new("volStatus").child(Element::new("volumes").children(volumes))
}

/// Returns the `node` element of `volume status` for a brick or a self-heal daemon. `pid` is `None`
/// for a process that is offline.
fn node((host, path): (&str, &str), uuid: &str, port: Option<u32>, pid: Option<u32>) -> Element {
    let port = pid
        .and(port)
        .map_or(NOT_AVAILABLE.to_owned(), |it| it.to_string());
    Element::new("node")
        .field("hostname", host)
        .field("path", path)
        .field("peerid", uuid)
        .field("status", u8::from(pid.is_some()))
        .field("port", &port)
        .child(
            Element::new("ports")
                .field("tcp", &port)
                .field("rdma", NOT_AVAILABLE),
        )
        .field("pid", pid.map_or(-1, i64::from))
}

fn brick_node(view: &View, brick: &BrickState, shown: StatusView) -> Element {
    let (uuid, pid) = (
        uuid_of_host(view, &brick.host),
        is_online(brick).then_some(brick.pid),
    );
    let node = node((&brick.host, &brick.path), uuid, Some(brick.port), pid);
    match shown {
        StatusView::Table | StatusView::Tasks | StatusView::Locks => node,
        StatusView::Detail => node
            .field("sizeTotal", brick.bytes_total)
            .field("sizeFree", brick.bytes_free)
            .field("device", &brick.device)
            .field("blockSize", BLOCK_BYTES)
            .field("mntOptions", &brick.mount_options)
            .field("fsName", &brick.file_system)
            .field("inodeSize", brick.inode_bytes)
            .field("inodesTotal", brick.inodes)
            .field("inodesFree", brick.inodes_free),
        StatusView::Clients => {
            let clients = brick.clients.iter().map(|client| {
                Element::new("client")
                    .field("hostname", format!("{}:{}", client.host, client.pid))
                    .field("bytesRead", client.bytes_read)
                    .field("bytesWrite", client.bytes_written)
                    .field("opVersion", client.level)
            });
            let status = Element::new("clientsStatus").field("clientCount", brick.clients.len());
            node.child(status.children(clients))
        }
    }
}

/// Appends the `status` of a rebalance or remove-brick task to the XML `element`, as GlusterFS's
/// numeric code and as text. GlusterFS cannot pause a task, so "paused" gets the code of "stopped".
fn with_status(element: Element, status: &str) -> Element {
    let number = match status {
        rebalance::IN_PROGRESS => 1,
        rebalance::COMPLETED => 3,
        _ => 2,
    };
    element.field("status", number).field("statusStr", status)
}

/// Returns GlusterFS's XML for `volume heal … info`, with or without `summary` or `split-brain`.
pub fn heal_info(view: &View, reply: &VolumeHealReply, action: HealAction) -> Element {
    let bricks = reply.bricks.iter().map(|brick| {
        let element = Element::new("brick")
            .attribute("hostUuid", uuid_of_host(view, &brick.host))
            .field("name", brick_name(&brick.host, &brick.path));
        heal_of(element, brick, action)
    });
    Element::new("healInfo").child(Element::new("bricks").children(bricks))
}

fn heal_of(element: Element, brick: &BrickHeal, action: HealAction) -> Element {
    let count = |count| heal::format_count(brick, count);
    if action == HealAction::HealInfoSummary {
        return element
            .field("status", &brick.status)
            .field("totalNumberOfEntries", count(brick.total))
            .field(
                "numberOfEntriesInHealPending",
                count(heal::pending_count(brick)),
            )
            .field("numberOfEntriesInSplitBrain", count(brick.split_brain))
            .field("numberOfEntriesPossiblyHealing", count(brick.healing));
    }
    let lists_all = action != HealAction::HealInfoSplitBrain;
    let entries = brick
        .entries
        .iter()
        .filter(|it| lists_all || it.split_brain);
    let files = entries
        .map(|it| Element::with_text("file", heal::entry_label(it)).attribute("gfid", &it.gfid));
    let total = if lists_all {
        brick.total
    } else {
        brick.split_brain
    };
    element
        .children(files)
        .field("status", &brick.status)
        .field("numberOfEntries", count(total))
}

/// Returns GlusterFS's XML for `volume rebalance … status`. Mortar counts neither lookups nor
/// failures: it retries.
pub fn rebalance_status(view: &View, volume: &Volume, reply: &VolumeStatusReply) -> Element {
    let progress = |element, moved: &Relocations, status| {
        with_counts(element, moved, status, rebalance::elapsed_secs(volume))
    };
    let (hosts, mut total) = (
        rebalance::progress_by_host(volume, reply),
        Relocations::default(),
    );
    let nodes = Vec::from_iter(hosts.iter().map(|(host, (moved, status))| {
        rebalance::add_counts(&mut total, moved);
        let node = Element::new("node").field("nodeName", host);
        progress(node.field("id", uuid_of_host(view, host)), moved, status)
    }));
    let status = rebalance::status_of(volume, reply).unwrap_or("stopped");
    Element::new("volRebalance")
        .field("task-id", rebalance::task_id(volume))
        .field("op", REBALANCE_STATUS)
        .field("nodeCount", nodes.len())
        .children(nodes)
        .child(progress(Element::new("aggregate"), &total, status))
}

/// Returns GlusterFS's XML for `volume create`: the name and the id of the new volume.
pub fn volume_create(view: &View, name: &str) -> Element {
    let id = view
        .volumes
        .get(name)
        .and_then(|it| VolumeId::from_slice(&it.id))
        .map_or(String::new(), |it| it.to_string());
    Element::new("volCreate").child(Element::new("volume").field("name", name).field("id", id))
}

/// Returns GlusterFS's XML for `volume remove-brick … status`. `moved` has the counts of the set's
/// primary, which does all the work.
pub fn remove_brick_status(
    view: &View,
    set: &ReplicaSet,
    moved: &Relocations,
    state: &drain::Progress<'_>,
) -> Element {
    let status = drain::status_word(state.is_done);
    let nodes = state.targets.iter().map(|it| {
        let node = Element::new("node")
            .field("nodeName", &it.brick.host)
            .field("id", uuid_of_host(view, &it.brick.host));
        with_counts(
            node,
            &it.brick.relocations.clone().unwrap_or_default(),
            status,
            0,
        )
    });
    Element::new("volRemoveBrick")
        .field("task-id", format_task_id(set.drain))
        .field("nodeCount", state.targets.len())
        .children(nodes)
        .child(with_counts(Element::new("aggregate"), moved, status, 0))
}

fn with_counts(element: Element, moved: &Relocations, status: &str, secs: u64) -> Element {
    let element = element
        .field("files", moved.files)
        .field("size", moved.bytes)
        .field("lookups", 0)
        .field("failures", 0)
        .field("skipped", moved.skipped);
    with_status(element, status).field("runtime", format!("{secs}.00"))
}

/// Returns GlusterFS's XML for `volume profile … info`, for the last `interval_secs` or else since
/// each brick started.
pub fn profile(name: &str, bricks: &[BrickState], interval_secs: Option<u64>) -> Element {
    let online = Vec::from_iter(bricks.iter().filter(|it| it.online).map(|brick| {
        let operations = brick.operations.iter().map(|it| {
            // Only its histogram bucket is known.
            let shortest_us = it
                .buckets
                .iter()
                .zip(BOUNDS_US)
                .take_while(|it| *it.0 == 0)
                .last()
                .map_or(0, |it| it.1);
            Element::new("fop")
                .field("name", it.operation.to_uppercase())
                .field("hits", it.count())
                .field("avgLatency", it.mean_us())
                .field("minLatency", shortest_us)
                .field("maxLatency", it.longest_us)
        });
        let stats = Element::new(interval_secs.map_or("cumulativeStats", |_| "intervalStats"))
            .child(Element::new("blockStats"))
            .child(Element::new("fopStats").children(operations))
            .field("duration", interval_secs.unwrap_or(brick.uptime_secs))
            .field("totalRead", brick.bytes_read)
            .field("totalWrite", brick.bytes_written);
        Element::new("brick")
            .field("brickName", brick_name(&brick.host, &brick.path))
            .child(stats)
    }));
    Element::new("volProfile")
        .field("volname", name)
        .field("profileOp", PROFILE_INFO)
        .field("brickCount", online.len())
        .children(online)
}
