//! The snapshots in the metrics and on the status page. Each primary reports the space in its own replica set.

use std::fmt;

use mortar_proto::control::BrickState;
use mortar_proto::registry::{Snapshot, Volume};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;
use serde_json::{Value, json};

/// Maximum number of snapshots whose space is reported. The largest come first.
const SERIES_MAX: usize = 10_000;

type Count = fn(&Volume) -> usize;
const COUNTS: [(&str, &str, Count); 4] = [
    (
        "snapshots",
        "Snapshots of the volume and its directories",
        |it| it.ready_snapshots().count(),
    ),
    (
        "snapshots_damaged",
        "Snapshots of which parts return EIO",
        |it| {
            it.ready_snapshots()
                .filter(|it| !it.damaged_sets.is_empty())
                .count()
        },
    ),
    (
        "snapshot_schedules_failing",
        "Schedules whose last attempt has failed",
        |it| {
            it.schedules()
                .iter()
                .filter(|it| !it.failure.is_empty())
                .count()
        },
    ),
    (
        "snapshot_jobs_stalled",
        "Restores and clones whose last attempt has failed",
        |it| {
            it.running_mirrors()
                .filter(|it| !it.failure.is_empty())
                .count()
        },
    ),
];

/// Returns the space of `snapshot` in those of `bricks` that have measured it.
fn bytes_of(snapshot: &Snapshot, bricks: &[BrickState]) -> Option<u64> {
    bricks
        .iter()
        .filter_map(|it| it.snapshot_bytes.get(&snapshot.id).copied())
        .reduce(u64::saturating_add)
}

pub fn for_page(volume: &Volume, bricks: &[BrickState]) -> Value {
    let describe = |it: &Snapshot| {
        json!({
            "name": it.name, "directory": it.path, "created_secs": it.created_secs,
            "bytes": bytes_of(it, bricks), "damaged": !it.damaged_sets.is_empty(),
        })
    };
    volume.ready_snapshots().rev().map(describe).collect()
}

#[derive(Clone, Debug, Default)]
pub struct SnapshotMetrics {
    counts: Vec<(String, [usize; 4])>,
    spaces: Vec<([(&'static str, String); 2], u64)>,
}

impl SnapshotMetrics {
    pub fn add(&mut self, volume: &Volume, bricks: &[BrickState]) {
        self.counts
            .push((volume.name.clone(), COUNTS.map(|it| it.2(volume))));
        self.spaces
            .extend(volume.ready_snapshots().filter_map(|it| {
                Some((
                    [
                        ("volume", volume.name.clone()),
                        ("snapshot", it.name.clone()),
                    ],
                    bytes_of(it, bricks)?,
                ))
            }));
        self.spaces.sort_by_key(|it| std::cmp::Reverse(it.1));
        self.spaces.truncate(SERIES_MAX);
    }
}

impl Collector for SnapshotMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        for (at, (name, help, _)) in COUNTS.into_iter().enumerate() {
            let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for (volume, counts) in &self.counts {
                metric
                    .encode_family(&[("volume", volume.as_str())])?
                    .encode_gauge(&(counts[at] as i64))?;
            }
        }
        let help = "Space of a snapshot, in the replica sets whose primary is on this host";
        let mut metric =
            encoder.encode_descriptor("snapshot_bytes", help, None, MetricType::Gauge)?;
        self.spaces.iter().try_for_each(|(labels, bytes)| {
            metric
                .encode_family(labels)?
                .encode_gauge(&bytes.cast_signed())
        })
    }
}
