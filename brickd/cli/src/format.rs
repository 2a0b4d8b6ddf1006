//! Formatting that several commands share.

use mortar_proto::data::OperationTimes;
use mortar_proto::registry::{Volume, VolumeStatus};
use serde_json::{Value, json};

pub(super) use mortar_admin_common::health::brick_name;
pub(super) use mortar_common::values::format_bytes;

/// Returns the volume's status in gluster's wording: "Created", "Started" or "Stopped".
pub(super) fn status_word(volume: &Volume) -> &'static str {
    match volume.status() {
        VolumeStatus::VolumeCreated => "Created",
        VolumeStatus::VolumeStarted => "Started",
        VolumeStatus::VolumeStopped => "Stopped",
    }
}

/// Returns the volume's type in gluster's wording.
pub(super) fn type_word(volume: &Volume) -> &'static str {
    match (volume.replica, volume.sets.len()) {
        (0 | 1, _) => "Distribute",
        (_, 0 | 1) => "Replicate",
        (_, _) => "Distributed-Replicate",
    }
}

/// Formats the id of a rebalance or a drain as the UUID that gluster prints for a task.
pub(super) fn format_task_id(id: u64) -> String {
    mortar_common::Gfid { hi: 0, lo: id }.to_string()
}

/// Escapes control characters, so that `text` stays on one line.
pub(super) fn escape_controls(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        match c.is_control() {
            true => escaped.extend(c.escape_default()),
            false => escaped.push(c),
        }
    }
    escaped
}

/// Formats a duration in seconds as `h:mm:ss`.
pub(super) fn format_hms(secs: u64) -> String {
    format!("{}:{:02}:{:02}", secs / 3600, secs / 60 % 60, secs % 60)
}

/// Formats per-operation latency statistics as `[{operation, count, total_us, median_us, p99_us,
/// longest_us}]`.
pub(super) fn operations_json(times: &[OperationTimes]) -> Vec<Value> {
    let one = |it: &OperationTimes| {
        json!({
            "operation": it.operation,
            "count": it.count(),
            "total_us": it.total_us,
            "median_us": it.percentile_us(50),
            "p99_us": it.percentile_us(99),
            "longest_us": it.longest_us,
        })
    };
    times.iter().map(one).collect()
}

/// Formats `headings` and `rows` as a text table with left-aligned columns. Control characters in
/// the rows are escaped.
pub(super) fn table<const N: usize>(headings: [&str; N], rows: &[[String; N]]) -> String {
    let mut lines = vec![headings.map(str::to_owned)];
    lines.extend(
        rows.iter()
            .map(|row| row.each_ref().map(|it| escape_controls(it))),
    );
    let widths: [usize; N] = std::array::from_fn(|at| {
        lines
            .iter()
            .map(|it| it[at].chars().count())
            .fold(0, usize::max)
    });
    let line = |cells: &[String; N]| {
        let padded = cells
            .iter()
            .zip(widths)
            .map(|(cell, width)| format!("{cell:width$}"));
        Vec::from_iter(padded).join("  ").trim_end().to_owned() + "\n"
    };
    lines.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_counts_are_formatted_in_binary_units() {
        assert_eq!(format_bytes(12), "12Bytes");
        assert_eq!(format_bytes(1536), "1.5KB");
        assert_eq!(format_bytes(10 << 30), "10.0GB");
    }
}
