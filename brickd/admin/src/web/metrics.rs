//! The metrics of one host in the Prometheus text format.

use std::fmt;

use mortar_admin_common::health::brick_name;
use mortar_proto::control::{CopyRole, Coverage};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::{Registry, Unit};

use super::brick_metrics::BrickMetrics;
use super::latencies;

/// The metric values of one host.
pub struct HostMetrics {
    /// The host's name in the pool.
    pub name: String,
    /// Number of peers in the pool, including this one.
    pub peers: usize,
    /// Number of reachable registry members, including this one.
    pub peers_up: usize,
    /// Whether a majority of the voters is reachable.
    pub has_quorum: bool,
    /// Number of connections refused for lack of file descriptors or threads.
    pub refused_connections: u64,
    /// Maximum number of mounts whose latencies are reported.
    pub clients_max: usize,
    /// The bricks of this host.
    pub bricks: Vec<BrickMetrics>,
    pub quotas: super::quotas::QuotaMetrics,
    pub snapshots: super::snapshots::SnapshotMetrics,
}

impl BrickMetrics {
    /// Returns the brick's name as `HOST:/PATH`.
    pub fn name(&self) -> String {
        brick_name(&self.state.host, &self.state.path)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Labels {
    volume: String,
    set: u32,
    brick: String,
}

type GaugeFamily = Family<Labels, Gauge>;
type CounterFamily = Family<Labels, Counter>;

/// The definition of a per-brick metric. `of` returns `None` for a brick that has no value.
struct MetricSpec {
    name: &'static str,
    help: &'static str,
    unit: Option<Unit>,
    of: fn(&BrickMetrics) -> Option<u64>,
}

fn serves(brick: &BrickMetrics) -> bool {
    let role = brick.state.role();
    brick.state.online && matches!(role, CopyRole::CopyPrimary | CopyRole::CopyBackup)
}

/// The per-brick gauges.
const GAUGES: [MetricSpec; 20] = [
    MetricSpec {
        name: "brick_started",
        help: "Whether the brick's volume is started, 0 or 1",
        unit: None,
        of: |copy| Some(copy.is_started.into()),
    },
    MetricSpec {
        name: "brick_quarantined_entries",
        help: "Files and directories of the replica set that were quarantined because no directory \
             entry refers to them",
        unit: None,
        of: |copy| Some(copy.state.quarantined),
    },
    MetricSpec {
        name: "brick_unreadable_files",
        help: "Damaged files and directories that could not be repaired",
        unit: None,
        of: |copy| copy.heal.as_ref().map(|heal| heal.unreadable),
    },
    MetricSpec {
        name: "brick_checksums_complete",
        help: "Whether all files and directories of the brick have checksums, 0 or 1",
        unit: None,
        of: |copy| {
            copy.state
                .checksums
                .map(|it| (it.coverage() == Coverage::Complete).into())
        },
    },
    MetricSpec {
        name: "brick_in_sync",
        help: "Whether the brick is online and in sync, 0 or 1",
        unit: None,
        of: |copy| Some(serves(copy).into()),
    },
    MetricSpec {
        name: "brick_primary",
        help: "Whether the brick is the primary of its replica set, 0 or 1",
        unit: None,
        of: |copy| Some((serves(copy) && copy.state.role() == CopyRole::CopyPrimary).into()),
    },
    MetricSpec {
        name: "brick_disk_size",
        help: "Size of the brick's disk",
        unit: Some(Unit::Bytes),
        of: |copy| Some(copy.state.bytes_total),
    },
    MetricSpec {
        name: "brick_disk_free",
        help: "Free space on the brick's disk",
        unit: Some(Unit::Bytes),
        of: |copy| Some(copy.state.bytes_free),
    },
    MetricSpec {
        name: "brick_disk_reserved",
        help: "Space on the brick's disk that clients cannot use",
        unit: Some(Unit::Bytes),
        of: |copy| Some(copy.state.bytes_reserved),
    },
    MetricSpec {
        name: "brick_disk_inodes",
        help: "Total inodes of the brick's disk, 0 if the file system does not report them",
        unit: None,
        of: |copy| Some(copy.state.inodes),
    },
    MetricSpec {
        name: "brick_disk_inodes_free",
        help: "Free inodes of the brick's disk",
        unit: None,
        of: |copy| Some(copy.state.inodes_free),
    },
    MetricSpec {
        name: "brick_clients",
        help: "Client mounts known to the brick",
        unit: None,
        of: |copy| Some(copy.state.clients.len() as u64),
    },
    MetricSpec {
        name: "brick_silent_clients",
        help: "Unreachable mounts that keep their locks and open files",
        unit: None,
        of: |copy| Some(copy.state.silent_clients.len() as u64),
    },
    MetricSpec {
        name: "brick_client_crashes",
        help: "Crashes of client processes that the present mounts have survived",
        unit: None,
        of: |copy| Some(restarts(&copy.state.clients, |it| it.crashes)),
    },
    MetricSpec {
        name: "brick_client_planned_restarts",
        help: "Planned restarts of the client processes of the present mounts",
        unit: None,
        of: |copy| Some(restarts(&copy.state.clients, |it| it.planned)),
    },
    MetricSpec {
        name: "brick_heal_entries",
        help: "Files and directories pending heal from this brick to other replicas",
        unit: None,
        of: |copy| copy.heal.as_ref().map(|heal| heal.total),
    },
    MetricSpec {
        name: "brick_heal_left",
        help: "Bytes that remain to be healed",
        unit: Some(Unit::Bytes),
        of: |copy| copy.heal.as_ref().map(|heal| heal.bytes_pending),
    },
    MetricSpec {
        name: "brick_split_brain_entries",
        help: "Files and directories in split-brain",
        unit: None,
        of: |copy| copy.heal.as_ref().map(|heal| heal.split_brain),
    },
    MetricSpec {
        name: "brick_rebalance_left",
        help: "Bytes that the rebalance still has to migrate to other replica sets",
        unit: Some(Unit::Bytes),
        of: |copy| copy.state.relocations.as_ref().map(|it| it.bytes_left),
    },
    MetricSpec {
        name: "brick_rebalance_skipped_files",
        help: "Files that the rebalance skipped on its last attempt to migrate them",
        unit: None,
        of: |copy| copy.state.relocations.as_ref().map(|it| it.skipped),
    },
];

/// The per-brick counters. They reset when brickd restarts or another brick becomes primary.
const COUNTERS: [MetricSpec; 7] = [
    MetricSpec {
        name: "brick_repaired_files",
        help: "Files whose damaged blocks on this brick were replaced from another replica",
        unit: None,
        of: |copy| copy.state.checksums.map(|it| it.repaired_files),
    },
    MetricSpec {
        name: "brick_repaired_blocks",
        help: "The 4 KiB blocks that were replaced in those files",
        unit: None,
        of: |copy| copy.state.checksums.map(|it| it.repaired_blocks),
    },
    MetricSpec {
        name: "brick_adopted_blocks",
        help: "Blocks that were hashed again because an unclean stop had outdated their checksums",
        unit: None,
        of: |copy| copy.state.checksums.map(|it| it.adopted_blocks),
    },
    MetricSpec {
        name: "brick_read",
        help: "Bytes that clients have read from the brick",
        unit: Some(Unit::Bytes),
        of: |copy| copy.state.online.then_some(copy.state.bytes_read),
    },
    MetricSpec {
        name: "brick_written",
        help: "Bytes of client data written to the brick",
        unit: Some(Unit::Bytes),
        of: |copy| copy.state.online.then_some(copy.state.bytes_written),
    },
    MetricSpec {
        name: "brick_rebalance_moved",
        help: "Bytes that the rebalance has migrated to other replica sets",
        unit: Some(Unit::Bytes),
        of: |copy| copy.state.relocations.as_ref().map(|it| it.bytes),
    },
    MetricSpec {
        name: "brick_rebalance_moved_files",
        help: "Files that the rebalance has migrated to other replica sets",
        unit: None,
        of: |copy| copy.state.relocations.as_ref().map(|it| it.files),
    },
];

/// Encodes all metrics of `host` in the OpenMetrics text format.
///
/// # Errors
/// None in practice: writing to a `String` cannot fail.
pub fn encode_metrics(host: &HostMetrics) -> Result<String, fmt::Error> {
    let mut registry = Registry::with_prefix("mortar");
    let release = [
        ("version", env!("CARGO_PKG_VERSION").to_owned()),
        ("host", host.name.clone()),
    ];
    registry.register(
        "build",
        "Version and host name of the running brickd",
        Info::new(release.to_vec()),
    );
    for (name, help, value) in [
        ("peers", "Peers in the pool", host.peers),
        (
            "peers_up",
            "Reachable peers in the pool, including this one",
            host.peers_up,
        ),
        (
            "registry_quorum",
            "Whether a majority of the registry's voters is reachable, 0 or 1",
            host.has_quorum.into(),
        ),
    ] {
        let gauge = Gauge::<i64>::default();
        gauge.set(value as i64);
        registry.register(name, help, gauge);
    }
    let refused = Counter::<u64>::default();
    refused.inc_by(host.refused_connections);
    let help = "Connections refused for lack of file descriptors or threads";
    registry.register("connections_refused", help, refused);
    for spec in &GAUGES {
        let family = GaugeFamily::default();
        for (labels, value) in host.values(spec) {
            family
                .get_or_create(&labels)
                .set(i64::try_from(value).unwrap_or(i64::MAX));
        }
        register(&mut registry, spec, family);
    }
    for spec in &COUNTERS {
        let family = CounterFamily::default();
        for (labels, value) in host.values(spec) {
            family.get_or_create(&labels).inc_by(value);
        }
        register(&mut registry, spec, family);
    }
    registry.register_collector(Box::new(latencies::brick_histograms(&host.bricks)));
    registry.register_collector(Box::new(latencies::client_histograms(
        &host.bricks,
        host.clients_max,
    )));
    registry.register_collector(Box::new(host.quotas.clone()));
    registry.register_collector(Box::new(host.snapshots.clone()));
    let mut text = String::new();
    encode(&mut text, &registry)?;
    Ok(text)
}

fn register(
    registry: &mut Registry,
    spec: &MetricSpec,
    metric: impl prometheus_client::registry::Metric,
) {
    match &spec.unit {
        Some(unit) => registry.register_with_unit(spec.name, spec.help, unit.clone(), metric),
        None => registry.register(spec.name, spec.help, metric),
    }
}

impl HostMetrics {
    fn values(&self, spec: &MetricSpec) -> impl Iterator<Item = (Labels, u64)> {
        self.bricks.iter().filter_map(|brick| {
            let labels = Labels {
                volume: brick.volume.clone(),
                set: brick.set,
                brick: brick.name(),
            };
            Some((labels, (spec.of)(brick)?))
        })
    }
}

fn restarts(
    clients: &[mortar_proto::control::ClientState],
    count: fn(mortar_proto::data::Restarts) -> u32,
) -> u64 {
    clients
        .iter()
        .flat_map(|it| it.restarts)
        .map(|it| u64::from(count(it)))
        .sum()
}

#[cfg(test)]
mod tests {
    use mortar_proto::control::BrickState;

    use super::*;
    use mortar_proto::data::OperationTimes;

    #[test]
    fn brick_metrics_are_exported_with_escaped_labels() {
        let mut state = BrickState {
            host: "gfs01".to_owned(),
            path: "/a \"b\"\n{c}".to_owned(),
            online: true,
            bytes_free: 5,
            bytes_reserved: 2,
            bytes_written: 7,
            operations: vec![OperationTimes {
                operation: "read".to_owned(),
                buckets: [vec![3, 0, 1], vec![0; 14]].concat(),
                total_us: 700,
                longest_us: 400,
            }],
            ..BrickState::default()
        };
        state.set_role(CopyRole::CopyBackup);
        let host = HostMetrics {
            quotas: Default::default(),
            snapshots: Default::default(),
            name: "gfs01".to_owned(),
            peers: 2,
            peers_up: 1,
            has_quorum: false,
            refused_connections: 4,
            clients_max: 0,
            bricks: vec![BrickMetrics {
                volume: "v01".to_owned(),
                is_started: true,
                set: 3,
                first_set: 0,
                state,
                heal: None,
            }],
        };
        let text = encode_metrics(&host).unwrap();
        let labels = r#"{volume="v01",set="3",brick="gfs01:/a \"b\"\n{c}"}"#;
        let read = labels
            .replace('}', r#",operation="read"}"#)
            .replace(r#"c,operation="read"}""#, "c}\"");
        for line in [
            "mortar_peers 2".to_owned(),
            "mortar_peers_up 1".to_owned(),
            "mortar_registry_quorum 0".to_owned(),
            "mortar_connections_refused_total 4".to_owned(),
            format!("mortar_brick_in_sync{labels} 1"),
            format!("mortar_brick_primary{labels} 0"),
            format!("mortar_brick_disk_free_bytes{labels} 5"),
            format!("mortar_brick_disk_reserved_bytes{labels} 2"),
            format!("mortar_brick_written_bytes_total{labels} 7"),
            format!("mortar_brick_operation_seconds_count{read} 4"),
            format!("mortar_brick_operation_seconds_sum{read} 0.0007"),
            r#"mortar_brick_operation_seconds_bucket{le="0.0005",volume="v01",set="3",brick="gfs01:/a \"b\"\n{c}",operation="read"} 4"#.to_owned(),
        ] {
            assert!(
                text.lines().any(|it| it == line),
                "{line} is not in\n{text}"
            );
        }
        assert!(
            !text.contains("heal_entries{"),
            "a brick without a heal report exports no heal metrics\n{text}"
        );
        assert!(text.ends_with("# EOF\n"));
    }
}
