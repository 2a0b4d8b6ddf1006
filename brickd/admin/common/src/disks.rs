//! Disks and the planner's lines, as `--json` and the status page show them.

use mortar_proto::control::{DiskReport, Outlook, PlanLine};
use serde_json::{Value, json};

/// Formats a disk as `{name, zone, status, problem, bytes_total, bytes_free, inodes, inodes_free, bricks,
/// former_bricks, unknown}`. The last two list directories.
pub fn disk_json(report: &DiskReport) -> Value {
    let state = report.state.clone().unwrap_or_default();
    json!({
        "name": report.name,
        "zone": Some(&report.zone).filter(|it| !it.is_empty()),
        "status": report.status,
        "problem": Some(&state.problem).filter(|it| !it.is_empty()),
        "bytes_total": state.total.map(|it| it.bytes),
        "bytes_free": state.free.map(|it| it.bytes),
        "inodes": state.total.map(|it| it.objects),
        "inodes_free": state.free.map(|it| it.objects),
        "bricks": report.bricks,
        "former_bricks": report.former_bricks,
        "unknown": state.unknown,
    })
}

/// Formats a line of the plan as `{volume, sets, outlook, text, progress: {bytes, bytes_total,
/// seconds_left}}`. `text` is the whole line.
pub fn plan_json(line: &PlanLine) -> Value {
    let progress = line.progress.map(|it| {
        json!({ "bytes": it.bytes, "bytes_total": it.bytes_total, "seconds_left": it.seconds_left })
    });
    json!({
        "volume": Some(&line.volume).filter(|it| !it.is_empty()),
        "sets": line.sets,
        "outlook": match line.outlook() {
            Outlook::Working => "working",
            Outlook::Waiting => "waiting",
            Outlook::Blocked => "blocked",
            Outlook::Advice => "advice",
        },
        "text": line.to_string(),
        "progress": progress,
    })
}
