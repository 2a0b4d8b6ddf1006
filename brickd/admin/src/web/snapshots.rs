//! The snapshots in the metrics and on the status page. Each primary reports the space in its own
//! replica set.

use std::fmt;

use mortar_admin_common::geo_status;
use mortar_admin_common::snapshots::schedule;
use mortar_proto::control::BrickState;
use mortar_proto::registry::{GeoRole, GeoSession, Snapshot, Volume};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;
use serde_json::{Value, json};

/// Maximum number of snapshots whose space the metrics report. The largest are chosen.
const SERIES_MAX: usize = 10_000;

type Count = fn(&Volume) -> usize;
const COUNTS: [(&str, &str, Count); 5] = [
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
        "snapshot_schedules_over_limit",
        "Schedules that cannot get below their limit of space",
        |it| it.schedules().iter().filter(|it| it.exceeds_limit).count(),
    ),
    (
        "snapshot_jobs_stalled",
        "Restores and clones whose last attempt has failed",
        |it| {
            it.running_restores()
                .filter(|it| !it.failure.is_empty())
                .count()
        },
    ),
];

type Gauge = fn(&Volume, &GeoSession) -> Option<i64>;
const SESSION_GAUGES: [(&str, &str, Gauge); 5] = [
    (
        "geo_primary",
        "Whether this volume is the primary of the geo-replication session",
        |_, it| Some((it.role() == GeoRole::GeoPrimary).into()),
    ),
    (
        "geo_behind",
        "Whether the secondary's data is too old, or it has none and the session is not started",
        |_, it| Some(geo_status::is_behind(it).into()),
    ),
    (
        "geo_age_seconds",
        "Age of the secondary's data; absent during the first copy",
        |_, it| geo_status::age_secs(it),
    ),
    (
        "geo_interval_seconds",
        "Time between two rounds of geo-replication",
        |_, it| Some(it.settings().interval().as_secs() as i64),
    ),
    (
        "geo_stalled",
        "Whether a geo-replication session cannot advance",
        |volume, it| Some(geo_status::stall_of(volume, it).is_some().into()),
    ),
];

type Labels = [(&'static str, String); 2];

/// Returns the total space of `snapshot` in those of `bricks` that have measured it, or `None` if
/// none has.
fn bytes_of(snapshot: &Snapshot, bricks: &[BrickState]) -> Option<u64> {
    bricks
        .iter()
        .filter_map(|it| it.snapshot_bytes.get(&snapshot.folder().id).copied())
        .reduce(u64::saturating_add)
}

/// Returns the snapshots of `volume` as JSON for the status page, newest first.
pub fn for_page(volume: &Volume, bricks: &[BrickState]) -> Value {
    let describe = |it: &Snapshot| {
        json!({
            "name": it.name, "directory": it.path, "created_secs": it.created_secs,
            "bytes": bytes_of(it, bricks), "damaged": !it.damaged_sets.is_empty(),
            "held": it.is_held, "deleted": it.is_lingering(),
        })
    };
    let all = volume.all_snapshots().iter().rev();
    all.filter(|it| it.is_listed() || it.is_lingering())
        .map(describe)
        .collect()
}

/// Returns the snapshot schedules of `volume` as JSON for the status page.
pub fn schedules_for_page(volume: &Volume) -> Value {
    let all = volume.schedules().iter();
    all.map(|it| schedule::json_of(volume, it)).collect()
}

/// Returns the geo-replication sessions of `volume` as JSON for the status page.
pub fn sessions_for_page(volume: &Volume) -> Value {
    volume
        .geo_sessions()
        .iter()
        .map(|it| geo_status::json_of(volume, it))
        .collect()
}

/// The Prometheus metrics of snapshots, restores and geo-replication.
#[derive(Clone, Debug, Default)]
pub struct SnapshotMetrics {
    counts: Vec<(String, [usize; COUNTS.len()])>,
    spaces: Vec<(Labels, u64)>,
    sessions: Vec<(Labels, [Option<i64>; SESSION_GAUGES.len()])>,
}

impl SnapshotMetrics {
    /// Adds the snapshot and geo-replication metrics of `volume`. The space that each snapshot uses
    /// comes from the measurements in `bricks`.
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
        for session in volume.geo_sessions() {
            let label = |name, value| [("volume", volume.name.clone()), (name, value)];
            self.sessions.push((
                label("other", session.other()),
                SESSION_GAUGES.map(|it| it.2(volume, session)),
            ));
            self.spaces.extend(
                volume
                    .rounds(session.id)
                    .filter_map(|it| bytes_of(it, bricks))
                    .reduce(u64::saturating_add)
                    .map(|it| (label("snapshot", session.other()), it)),
            );
        }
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
        for (at, (name, help, _)) in SESSION_GAUGES.into_iter().enumerate() {
            let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for (labels, value) in self
                .sessions
                .iter()
                .filter_map(|it| Some((&it.0, it.1[at]?)))
            {
                metric.encode_family(labels)?.encode_gauge(&value)?;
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
