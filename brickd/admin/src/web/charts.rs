//! The charts and events in `/pool.json`, merged from the histories of the peers.

use mortar_common::events::EVENTS_MAX;
use mortar_proto::control::{Activity, Sample};
use serde_json::{Value, json};

/// Merges the recent activity of `hosts` into the JSON for the status page's charts: `{interval_s,
/// bytes_read, bytes_written, operations, total_us, bytes_used, bytes_total, events: [{age_ms,
/// host, kind, text}]}`. Each list begins with the latest entry. Clocks may differ, so nothing has
/// a date.
pub fn to_json(hosts: &[(String, Activity)]) -> Value {
    let count = hosts.iter().map(|it| it.1.samples.len()).max().unwrap_or(0);
    let series = |of: fn(&Sample) -> u64| {
        Vec::from_iter((0..count).map(|at| {
            hosts
                .iter()
                .filter_map(|it| it.1.samples.get(at))
                .map(of)
                .fold(0, u64::saturating_add)
        }))
    };
    let mut events = Vec::from_iter(
        hosts
            .iter()
            .flat_map(|(host, it)| it.events.iter().map(move |event| (host, event))),
    );
    events.sort_by_key(|it| it.1.age_ms);
    let events = events.iter().take(EVENTS_MAX).map(
        |(host, it)| json!({ "age_ms": it.age_ms, "host": host, "kind": it.kind, "text": it.text }),
    );
    json!({
        "interval_s": brickd_registry::samples::INTERVAL.as_secs(),
        "bytes_read": series(|it| it.bytes_read),
        "bytes_written": series(|it| it.bytes_written),
        "operations": series(|it| it.operations),
        "total_us": series(|it| it.total_us),
        "bytes_used": series(|it| it.bytes_used),
        "bytes_total": series(|it| it.bytes_total),
        "events": Vec::from_iter(events),
    })
}
