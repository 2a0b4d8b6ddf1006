//! The metrics of one host in the Prometheus text format.

use std::fmt;

use mortar_proto::control::{BrickHeal, BrickState, CopyRole};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::{Registry, Unit};

use super::latencies;
use crate::admin::troubles::brick_name;

/// The metric values of one host.
pub struct Host {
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
    /// The bricks of this host.
    pub copies: Vec<Copy>,
}

/// The metric values of one brick.
pub struct Copy {
    /// The name of the brick's volume.
    pub volume: String,
    /// Whether that volume is started.
    pub is_started: bool,
    /// Index of its replica set.
    pub set: u32,
    /// The state that `volume status` shows.
    pub state: BrickState,
    /// The report that `volume heal info` shows; `None` if the brick is not running.
    pub heal: Option<BrickHeal>,
}

impl Copy {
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

type Number = Family<Labels, Gauge>;
type Total = Family<Labels, Counter>;

/// The definition of a per-brick metric. `of` returns `None` for a brick that has no value.
struct Figure {
    name: &'static str,
    help: &'static str,
    unit: Option<Unit>,
    of: fn(&Copy) -> Option<u64>,
}

fn serves(copy: &Copy) -> bool {
    let role = copy.state.role();
    copy.state.online && matches!(role, CopyRole::CopyPrimary | CopyRole::CopyBackup)
}

/// The per-brick gauges.
const NUMBERS: [Figure; 15] = [
    Figure {
        name: "brick_started",
        help: "Whether the brick's volume is started, 0 or 1",
        unit: None,
        of: |copy| Some(copy.is_started.into()),
    },
    Figure {
        name: "brick_quarantined_entries",
        help: "Quarantined files and directories of the replica set, which no directory entry \
             refers to",
        unit: None,
        of: |copy| Some(copy.state.quarantined),
    },
    Figure {
        name: "brick_unreadable_files",
        help: "Files with a bad block that could not be repaired",
        unit: None,
        of: |copy| copy.heal.as_ref().map(|heal| heal.unreadable),
    },
    Figure {
        name: "brick_in_sync",
        help: "Whether the brick is online and in sync, 0 or 1",
        unit: None,
        of: |copy| Some(serves(copy).into()),
    },
    Figure {
        name: "brick_primary",
        help: "Whether the brick is the primary of its replica set, 0 or 1",
        unit: None,
        of: |copy| Some((serves(copy) && copy.state.role() == CopyRole::CopyPrimary).into()),
    },
    Figure {
        name: "brick_disk_size",
        help: "Size of the brick's disk",
        unit: Some(Unit::Bytes),
        of: |copy| Some(copy.state.bytes_total),
    },
    Figure {
        name: "brick_disk_free",
        help: "Free space on the brick's disk",
        unit: Some(Unit::Bytes),
        of: |copy| Some(copy.state.bytes_free),
    },
    Figure {
        name: "brick_disk_inodes",
        help: "Total inodes of the brick's disk, 0 if the file system does not report them",
        unit: None,
        of: |copy| Some(copy.state.inodes),
    },
    Figure {
        name: "brick_disk_inodes_free",
        help: "Free inodes of the brick's disk",
        unit: None,
        of: |copy| Some(copy.state.inodes_free),
    },
    Figure {
        name: "brick_clients",
        help: "Client mounts known to the brick",
        unit: None,
        of: |copy| Some(copy.state.clients.len() as u64),
    },
    Figure {
        name: "brick_heal_entries",
        help: "Files and directories pending heal from this brick to other replicas",
        unit: None,
        of: |copy| copy.heal.as_ref().map(|heal| heal.total),
    },
    Figure {
        name: "brick_heal_left",
        help: "Bytes that remain to be healed",
        unit: Some(Unit::Bytes),
        of: |copy| copy.heal.as_ref().map(|heal| heal.bytes_pending),
    },
    Figure {
        name: "brick_split_brain_entries",
        help: "Files and directories in split-brain",
        unit: None,
        of: |copy| copy.heal.as_ref().map(|heal| heal.split_brain),
    },
    Figure {
        name: "brick_rebalance_left",
        help: "Bytes that the rebalance still has to migrate to other replica sets",
        unit: Some(Unit::Bytes),
        of: |copy| copy.state.relocations.as_ref().map(|it| it.bytes_left),
    },
    Figure {
        name: "brick_rebalance_skipped_files",
        help: "Files that the rebalance skipped on its last attempt to migrate them",
        unit: None,
        of: |copy| copy.state.relocations.as_ref().map(|it| it.skipped),
    },
];

/// The per-brick counters. They reset when brickd restarts or another brick becomes primary.
const TOTALS: [Figure; 4] = [
    Figure {
        name: "brick_read",
        help: "Bytes that clients have read from the brick",
        unit: Some(Unit::Bytes),
        of: |copy| copy.state.online.then_some(copy.state.bytes_read),
    },
    Figure {
        name: "brick_written",
        help: "Bytes of client data written to the brick",
        unit: Some(Unit::Bytes),
        of: |copy| copy.state.online.then_some(copy.state.bytes_written),
    },
    Figure {
        name: "brick_rebalance_moved",
        help: "Bytes that the rebalance has migrated to other replica sets",
        unit: Some(Unit::Bytes),
        of: |copy| copy.state.relocations.as_ref().map(|it| it.bytes),
    },
    Figure {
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
pub fn text(host: &Host) -> Result<String, fmt::Error> {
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
        ("peers_up", "Reachable peers in the pool, including this one", host.peers_up),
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
    for figure in &NUMBERS {
        let family = Number::default();
        for (labels, value) in host.values(figure) {
            family
                .get_or_create(&labels)
                .set(i64::try_from(value).unwrap_or(i64::MAX));
        }
        register(&mut registry, figure, family);
    }
    for figure in &TOTALS {
        let family = Total::default();
        for (labels, value) in host.values(figure) {
            family.get_or_create(&labels).inc_by(value);
        }
        register(&mut registry, figure, family);
    }
    registry.register_collector(Box::new(latencies::of_bricks(&host.copies)));
    registry.register_collector(Box::new(latencies::of_clients(&host.copies)));
    let mut text = String::new();
    encode(&mut text, &registry)?;
    Ok(text)
}

fn register(
    registry: &mut Registry,
    figure: &Figure,
    metric: impl prometheus_client::registry::Metric,
) {
    match &figure.unit {
        Some(unit) => registry.register_with_unit(figure.name, figure.help, unit.clone(), metric),
        None => registry.register(figure.name, figure.help, metric),
    }
}

impl Host {
    fn values(&self, figure: &Figure) -> impl Iterator<Item = (Labels, u64)> {
        self.copies.iter().filter_map(|copy| {
            let labels = Labels {
                volume: copy.volume.clone(),
                set: copy.set,
                brick: copy.name(),
            };
            Some((labels, (figure.of)(copy)?))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mortar_proto::data::OperationTimes;

    #[test]
    fn every_brick_has_its_figures_and_names_stay_text() {
        let mut state = BrickState {
            host: "gfs01".to_owned(),
            path: "/a \"b\"\n{c}".to_owned(),
            online: true,
            bytes_free: 5,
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
        let host = Host {
            name: "gfs01".to_owned(),
            peers: 2,
            peers_up: 1,
            has_quorum: false,
            refused_connections: 4,
            copies: vec![Copy {
                volume: "v01".to_owned(),
                is_started: true,
                set: 3,
                state,
                heal: None,
            }],
        };
        let text = text(&host).unwrap();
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
