//! The figures of one host in the text format of Prometheus.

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

/// What is told of.
pub struct Host {
    /// As the pool knows it.
    pub name: String,
    /// In the pool, with this one.
    pub peers: usize,
    /// Members of the registry that answer, with this one.
    pub peers_up: usize,
    /// Whether a majority of the voters answers.
    pub has_quorum: bool,
    /// For lack of descriptors or threads.
    pub refused_connections: u64,
    /// The bricks of this host.
    pub copies: Vec<Copy>,
}

/// One brick.
pub struct Copy {
    /// Its volume's name.
    pub volume: String,
    /// Whether that volume is started.
    pub is_started: bool,
    /// Index of its replica set.
    pub set: u32,
    /// What `volume status` says.
    pub state: BrickState,
    /// What `volume heal info` says, while it runs.
    pub heal: Option<BrickHeal>,
}

impl Copy {
    /// The brick, as it is named everywhere.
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

/// One figure of every brick that has it.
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

/// What is so now.
const NUMBERS: [Figure; 15] = [
    Figure {
        name: "brick_started",
        help: "Whether the brick's volume is started, 0 or 1",
        unit: None,
        of: |copy| Some(copy.is_started.into()),
    },
    Figure {
        name: "brick_quarantined_entries",
        help: "Files and directories of the replica set that have lost their names",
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
        help: "Whether the brick has every change, 0 or 1",
        unit: None,
        of: |copy| Some(serves(copy).into()),
    },
    Figure {
        name: "brick_primary",
        help: "Whether the brick serves its replica set, 0 or 1",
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
        help: "Free room of the brick's disk",
        unit: Some(Unit::Bytes),
        of: |copy| Some(copy.state.bytes_free),
    },
    Figure {
        name: "brick_disk_inodes",
        help: "Inodes of the brick's disk, 0 where they are not counted",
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
        help: "Mounts that the brick knows",
        unit: None,
        of: |copy| Some(copy.state.clients.len() as u64),
    },
    Figure {
        name: "brick_heal_entries",
        help: "Files and folders that other bricks lack",
        unit: None,
        of: |copy| copy.heal.as_ref().map(|heal| heal.total),
    },
    Figure {
        name: "brick_heal_left",
        help: "What a heal still has to copy",
        unit: Some(Unit::Bytes),
        of: |copy| copy.heal.as_ref().map(|heal| heal.bytes_pending),
    },
    Figure {
        name: "brick_split_brain_entries",
        help: "Files and folders in conflict",
        unit: None,
        of: |copy| copy.heal.as_ref().map(|heal| heal.split_brain),
    },
    Figure {
        name: "brick_rebalance_left",
        help: "What is to go to other replica sets",
        unit: Some(Unit::Bytes),
        of: |copy| copy.state.relocations.as_ref().map(|it| it.bytes_left),
    },
    Figure {
        name: "brick_rebalance_skipped_files",
        help: "Files that could not go when they were last tried",
        unit: None,
        of: |copy| copy.state.relocations.as_ref().map(|it| it.skipped),
    },
];

/// What only grows, until brickd starts anew or another brick is primary.
const TOTALS: [Figure; 4] = [
    Figure {
        name: "brick_read",
        help: "Bytes that clients have read from the brick",
        unit: Some(Unit::Bytes),
        of: |copy| copy.state.online.then_some(copy.state.bytes_read),
    },
    Figure {
        name: "brick_written",
        help: "Bytes of clients that the brick has written",
        unit: Some(Unit::Bytes),
        of: |copy| copy.state.online.then_some(copy.state.bytes_written),
    },
    Figure {
        name: "brick_rebalance_moved",
        help: "Bytes that went to other replica sets",
        unit: Some(Unit::Bytes),
        of: |copy| copy.state.relocations.as_ref().map(|it| it.bytes),
    },
    Figure {
        name: "brick_rebalance_moved_files",
        help: "Files that went to other replica sets",
        unit: None,
        of: |copy| copy.state.relocations.as_ref().map(|it| it.files),
    },
];

/// All figures.
///
/// # Errors
/// None: a text takes all that is written to it.
pub fn text(host: &Host) -> Result<String, fmt::Error> {
    let mut registry = Registry::with_prefix("mortar");
    let release = [
        ("version", env!("CARGO_PKG_VERSION").to_owned()),
        ("host", host.name.clone()),
    ];
    registry.register(
        "build",
        "The release that runs, and where",
        Info::new(release.to_vec()),
    );
    for (name, help, value) in [
        ("peers", "Hosts of the pool", host.peers),
        ("peers_up", "Hosts of the pool that answer", host.peers_up),
        (
            "registry_quorum",
            "Whether a majority of the voters answers, 0 or 1",
            host.has_quorum.into(),
        ),
    ] {
        let gauge = Gauge::<i64>::default();
        gauge.set(value as i64);
        registry.register(name, help, gauge);
    }
    let refused = Counter::<u64>::default();
    refused.inc_by(host.refused_connections);
    let help = "Connections that were refused for lack of descriptors or threads";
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
            "it does not run a heal\n{text}"
        );
        assert!(text.ends_with("# EOF\n"));
    }
}
