//! Describes a snapshot schedule, and dates the names of snapshots.

use mortar_proto::registry::{Schedule, Volume};
use serde_json::{Value, json};

use super::timetable::Timetable;
use crate::wall_clock::{format_time, now_secs};

/// Appends a time to a snapshot's name, as GlusterFS does.
pub fn with_timestamp(name: &str, secs: i64) -> String {
    format!("{name}_GMT-{}", format_time(secs, "%Y.%m.%d-%H.%M.%S"))
}

/// Returns the state of `schedule` in `volume`, as `--json` prints it.
pub fn json_of(volume: &Volume, schedule: &Schedule) -> Value {
    let timetable = Timetable::of(schedule).ok();
    let last = volume
        .ready_snapshots()
        .rfind(|it| it.schedule == schedule.name);
    json!({
        "name": schedule.name, "cron": schedule.cron, "volume": volume.name,
        "directory": if schedule.path.is_empty() { "/" } else { &schedule.path },
        "keep": schedule.keep, "failure": schedule.failure,
        "time_zone": timetable.as_ref().map(Timetable::zone),
        "last_secs": last.map(|it| it.created_secs),
        "next_secs": timetable.and_then(|it| it.next_due(now_secs())),
        "max_bytes": Some(schedule.bytes_max).filter(|it| *it != 0),
        "exceeds_limit": schedule.exceeds_limit,
    })
}
