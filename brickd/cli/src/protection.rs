//! What `status` and `volume info` say about a volume's snapshots, schedules and geo-replication.

use mortar_admin_common::geo_status;
use mortar_admin_common::health::listed;
use mortar_admin_common::snapshots::schedule;
use mortar_admin_common::wall_clock::{format_secs, now_secs};
use mortar_proto::registry::Volume;
use serde_json::Value;

use crate::format::format_bytes;

/// Returns a line for the snapshots of `volume` if it has any, for its schedules, and for each
/// geo-replication session. `bytes` is the space of the snapshots, if that is known.
pub fn lines(volume: &Volume, bytes: Option<u64>) -> Vec<String> {
    let snapshots = volume.ready_snapshots().next_back().map(|newest| {
        let age = format_secs(
            now_secs()
                .saturating_sub(newest.created_secs)
                .max(0)
                .unsigned_abs(),
        );
        let space = bytes
            .map(|it| format!(", {}", format_bytes(it)))
            .unwrap_or_default();
        format!(
            "Snapshots: {}, the newest {age} old{space}",
            volume.ready_snapshots().count()
        )
    });
    let schedules = volume.schedules().iter();
    let schedules = listed(schedules.map(|it| format!("{} (keeps {})", it.name, it.keep)));
    let schedules = (!schedules.is_empty()).then(|| format!("Schedules: {schedules}"));
    let sessions = volume.geo_sessions().iter();
    let sessions =
        sessions.map(|it| format!("Geo-replication: {}", geo_status::summary_of(volume, it)));
    snapshots
        .into_iter()
        .chain(schedules)
        .chain(sessions)
        .collect()
}

/// Returns the schedules of `volume`, as `--json` prints them.
pub fn schedules_json(volume: &Volume) -> Vec<Value> {
    let all = volume.schedules().iter();
    all.map(|it| schedule::json_of(volume, it)).collect()
}

/// Returns the geo-replication sessions of `volume`, as `--json` prints them.
pub fn sessions_json(volume: &Volume) -> Vec<Value> {
    let all = volume.geo_sessions().iter();
    all.map(|it| geo_status::json_of(volume, it)).collect()
}
