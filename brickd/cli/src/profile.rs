//! `mortar volume profile`: per-brick operation latencies.

use std::fmt::Write;
use std::time::Duration;

use mortar_proto::control::{BrickState, VolumeResetRequest, VolumeSetRequest};
use mortar_proto::data::OperationTimes;
use serde_json::{Value, json};

use super::format::{brick_name, operations_json};
use super::gluster::{Dialect, schema};
use super::query::{check_name, query_status};
use super::session::Session;
use super::{Failure, Report};

/// Sampling period of `info incremental`.
const INTERVAL: Duration = Duration::from_secs(5);
const SWITCHES: [&str; 2] = [
    "diagnostics.count-fop-hits",
    "diagnostics.latency-measurement",
];

/// Runs `mortar volume profile`: reports each brick's operation latencies, either cumulative or
/// over the next few seconds. `start` and `stop` are no-ops, because profiling is always on.
pub async fn run(name: &str, words: &[String], session: &Session<'_>) -> Result<Report, Failure> {
    check_name("volume profile", name)?;
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let interval = match words[..] {
        ["info"] | ["info", "cumulative" | "peek"] => None,
        ["info", "incremental"] | ["info", "incremental", "peek"] => Some(INTERVAL),
        [verb @ ("start" | "stop")] => {
            query_status(Some(name), session).await?;
            // Exporters read a profile only if these options are on.
            let (volume, keys, mut client) = (
                name.to_owned(),
                SWITCHES.map(str::to_owned),
                session.client().await?,
            );
            match verb {
                _ if Dialect::current() == Dialect::Mortar => {}
                "start" => {
                    _ = session
                        .call(client.volume_set(VolumeSetRequest {
                            volume,
                            options: keys.map(|it| (it, "on".to_owned())).into(),
                        }))
                        .await?
                }
                _ => {
                    _ = session
                        .call(client.volume_reset(VolumeResetRequest {
                            volume,
                            keys: keys.into(),
                        }))
                        .await?
                }
            }
            return Ok(Report::message(format!(
                "volume profile: {name}: success: profiling is always on; 'mortar volume profile \
                 {name} info' shows the results"
            )));
        }
        _ => {
            return Err(Failure(format!(
                "volume profile: {name}: failed: expected 'info', 'info incremental', 'start' or \
                 'stop'"
            )));
        }
    };
    let mut before = Vec::new();
    if let Some(interval) = interval {
        before = bricks(name, session).await?;
        tokio::time::sleep(interval).await;
    }
    let now = bricks(name, session).await?;
    let since = now.into_iter().map(|brick| {
        let earlier = before.iter().find(|it| it.incarnation == brick.incarnation);
        earlier.map_or_else(|| brick.clone(), |earlier| brick_delta(&brick, earlier))
    });
    let bricks: Vec<BrickState> = since.collect();
    let heading = match interval {
        None => "Cumulative Stats:".to_owned(),
        Some(interval) => format!("Stats of {} seconds:", interval.as_secs()),
    };
    let text = bricks.iter().map(|brick| text(brick, &heading)).collect();
    let json: Vec<Value> = bricks.iter().map(to_json).collect();
    let seconds = interval.map(|it| it.as_secs());
    Ok(
        Report::new(text, json!({ "seconds": seconds, "bricks": json }))
            .with_xml(schema::profile(name, &bricks, seconds)),
    )
}

async fn bricks(name: &str, session: &Session<'_>) -> Result<Vec<BrickState>, Failure> {
    let (replies, _) = query_status(Some(name), session).await?;
    Ok(replies.into_iter().flat_map(|reply| reply.bricks).collect())
}

/// Returns a copy of the brick state `now` whose byte and operation counters hold only the increase
/// since the sample `earlier`.
pub(super) fn brick_delta(now: &BrickState, earlier: &BrickState) -> BrickState {
    BrickState {
        bytes_read: now.bytes_read.saturating_sub(earlier.bytes_read),
        bytes_written: now.bytes_written.saturating_sub(earlier.bytes_written),
        operations: latencies_since(&now.operations, &earlier.operations),
        ..now.clone()
    }
}

/// Returns the per-operation latency statistics accumulated between an earlier sample and `now`,
/// omitting operations with no new calls.
pub(super) fn latencies_since(
    now: &[OperationTimes],
    earlier: &[OperationTimes],
) -> Vec<OperationTimes> {
    let since = now.iter().map(|it| {
        let before = earlier
            .iter()
            .find(|earlier| earlier.operation == it.operation);
        before.map_or_else(|| it.clone(), |before| it.since(before))
    });
    since.filter(|it| it.count() > 0).collect()
}

fn text(brick: &BrickState, heading: &str) -> String {
    let title = format!("Brick: {}", brick_name(&brick.host, &brick.path));
    let mut text = format!("{title}\n{}\n{heading}\n", "-".repeat(title.len()));
    text.push_str(&latency_table(&brick.operations));
    let _ = writeln!(
        text,
        "\n   Data Read: {} bytes\nData Written: {} bytes\n",
        brick.bytes_read, brick.bytes_written
    );
    text
}

/// Formats a latency table with one row per operation type, sorted by total time, descending.
pub(super) fn latency_table(operations: &[OperationTimes]) -> String {
    let row = |columns: [&str; 7]| {
        let [share, mean, median, most, longest, calls, name] = columns;
        format!(
            "{share:>10} {mean:>12} {median:>12} {most:>12} {longest:>12} {calls:>13} {name:>10}\n"
        )
    };
    let mut text = row([
        "%-latency",
        "Avg-latency",
        "Median",
        "99 % within",
        "Max-latency",
        "No. of calls",
        "Fop",
    ]);
    let total: u64 = operations.iter().map(|it| it.total_us).sum();
    let mut operations: Vec<&OperationTimes> = operations.iter().collect();
    operations.sort_by_key(|it| std::cmp::Reverse(it.total_us));
    for it in operations {
        let share = it.total_us as f64 * 100.0 / total.max(1) as f64;
        text.push_str(&row([
            &format!("{share:.2}"),
            &format_micros(it.mean_us()),
            &format_micros(it.percentile_us(50)),
            &format_micros(it.percentile_us(99)),
            &format_micros(it.longest_us),
            &it.count().to_string(),
            &it.operation.to_uppercase(),
        ]));
    }
    text
}

/// Formats a duration in microseconds with a readable unit: us, ms or s.
fn format_micros(us: u64) -> String {
    match us {
        0..=9_999 => format!("{us} us"),
        10_000..=9_999_999 => format!("{} ms", us / 1000),
        _ => format!("{} s", us / 1_000_000),
    }
}

fn to_json(brick: &BrickState) -> Value {
    json!({
        "name": brick_name(&brick.host, &brick.path),
        "bytes_read": brick.bytes_read,
        "bytes_written": brick.bytes_written,
        "operations": operations_json(&brick.operations),
    })
}
