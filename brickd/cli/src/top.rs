//! `mortar top`: live throughput and latency of volumes and their clients.

use std::fmt::Write;
use std::io::IsTerminal;
use std::time::Duration;

use mortar_proto::control::{BrickState, ClientState, CopyRole, VolumeStatusReply};
use serde_json::{Value, json};

use super::format::{format_bytes, operations_json};
use super::profile::{brick_delta, latencies_since, latency_table};
use super::query::query_status;
use super::session::Session;
use super::{Failure, Next, Report};

/// Sampling period of one report.
const INTERVAL: Duration = Duration::from_secs(1);
/// Escape sequence that clears the screen and moves the cursor to the top.
const CLEAR: &str = "\x1b[H\x1b[2J";

/// The activity of one volume during one sampling period.
struct VolumeActivity {
    volume: String,
    bricks: Vec<BrickState>,
    clients: Vec<ClientState>,
}

/// Runs one round of `mortar top`: samples volume `name` (all started volumes if `None`) for one
/// second, and reports the throughput and latency of its primary bricks. Unless `once` is set, the
/// returned report tells the caller to run another round.
pub async fn run(name: Option<&str>, once: bool, session: &Session<'_>) -> Result<Report, Failure> {
    let (before, _) = query_status(name, session).await?;
    let began = mortar_sys::now();
    tokio::time::sleep(INTERVAL).await;
    let (now, _) = query_status(name, session).await?;
    let secs = began.elapsed().as_secs_f64();
    let activity: Vec<VolumeActivity> = now
        .iter()
        .filter_map(|now| activity_since(now, &before))
        .collect();
    let is_terminal = std::io::stdout().is_terminal();
    let mut text = String::new();
    if is_terminal && !once {
        text.push_str(CLEAR);
    }
    if activity.is_empty() {
        text.push_str("No volume is started\n");
    }
    activity
        .iter()
        .for_each(|activity| write_activity(&mut text, activity, secs));
    let json: Vec<Value> = activity
        .iter()
        .map(|activity| to_json(activity, secs))
        .collect();
    let next = match once {
        true => Next::End,
        false => Next::Again,
    };
    Ok(Report::new(text, json!({ "volumes": json })).with_next(next))
}

fn activity_since(now: &VolumeStatusReply, before: &[VolumeStatusReply]) -> Option<VolumeActivity> {
    let volume = now.volume.as_ref().filter(|_| now.problem.is_none())?;
    let is_same_volume =
        |it: &&VolumeStatusReply| it.volume.as_ref().is_some_and(|it| it.id == volume.id);
    let earlier = before.iter().find(is_same_volume)?;
    let serving = now.bricks.iter();
    let mut clients: Vec<ClientState> = Vec::new();
    let mut bricks = Vec::new();
    for brick in serving.filter(|it| it.role() == CopyRole::CopyPrimary) {
        let same = |it: &&BrickState| it.incarnation == brick.incarnation;
        // A brick that became primary during this period has no earlier sample.
        let Some(earlier) = earlier.bricks.iter().find(same) else {
            continue;
        };
        bricks.push(brick_delta(brick, earlier));
        for client in &brick.clients {
            let earlier = earlier
                .clients
                .iter()
                .find(|it| it.session == client.session);
            if let Some(earlier) = earlier {
                merge_client(&mut clients, client_since(client, earlier));
            }
        }
    }
    clients.retain(|it| it.mount_point != mortar_proto::INTER_SET_MOUNT_POINT);
    clients.sort_by_key(|it| std::cmp::Reverse(it.bytes_read + it.bytes_written));
    Some(VolumeActivity {
        volume: volume.name.clone(),
        bricks,
        clients,
    })
}

/// Adds the byte counters of the client session `one` to the entry for the same mount (host, PID
/// and mount point) in `clients`, or appends a new entry. A mount has a session with each replica
/// set, but is shown once.
fn merge_client(clients: &mut Vec<ClientState>, one: ClientState) {
    let mount = |it: &ClientState| (it.host.clone(), it.pid, it.mount_point.clone());
    match clients.iter_mut().find(|it| mount(it) == mount(&one)) {
        Some(known) => {
            known.bytes_read += one.bytes_read;
            known.bytes_written += one.bytes_written;
        }
        None => clients.push(one),
    }
}

fn client_since(now: &ClientState, earlier: &ClientState) -> ClientState {
    ClientState {
        bytes_read: now.bytes_read.saturating_sub(earlier.bytes_read),
        bytes_written: now.bytes_written.saturating_sub(earlier.bytes_written),
        operations: latencies_since(&now.operations, &earlier.operations),
        ..now.clone()
    }
}

fn per_s(count: u64, secs: f64) -> u64 {
    (count as f64 / secs).round() as u64
}

impl VolumeActivity {
    fn operations(&self) -> Vec<mortar_proto::data::OperationTimes> {
        let mut all: Vec<mortar_proto::data::OperationTimes> = Vec::new();
        for one in self.bricks.iter().flat_map(|brick| &brick.operations) {
            match all.iter_mut().find(|it| it.operation == one.operation) {
                Some(known) => known.add(one),
                None => all.push(one.clone()),
            }
        }
        all
    }
}

fn write_activity(text: &mut String, activity: &VolumeActivity, secs: f64) {
    let sum = |of: fn(&BrickState) -> u64| activity.bricks.iter().map(of).sum::<u64>();
    let operations = activity.operations();
    let count: u64 = operations.iter().map(|it| it.count()).sum();
    let _ = writeln!(
        text,
        "Volume {}: {} operations/s, {}/s read, {}/s written",
        activity.volume,
        per_s(count, secs),
        format_bytes(per_s(sum(|it| it.bytes_read), secs)),
        format_bytes(per_s(sum(|it| it.bytes_written), secs)),
    );
    text.push_str(&latency_table(&operations));
    let _ = writeln!(
        text,
        "{:<48} {:>12} {:>12}",
        "Client", "read/s", "written/s"
    );
    for client in &activity.clients {
        let _ = writeln!(
            text,
            "{:<48} {:>12} {:>12}",
            format!("{}:{} {}", client.host, client.pid, client.mount_point),
            format_bytes(per_s(client.bytes_read, secs)),
            format_bytes(per_s(client.bytes_written, secs)),
        );
    }
    text.push('\n');
}

/// Formats a volume's activity over `secs` seconds as `{name, seconds, bytes_read, bytes_written,
/// operations, clients: [{host, pid, mount_point, bytes_read, bytes_written}]}`.
fn to_json(activity: &VolumeActivity, secs: f64) -> Value {
    let clients = activity.clients.iter().map(|it| {
        json!({
            "host": it.host,
            "pid": it.pid,
            "mount_point": it.mount_point,
            "bytes_read": it.bytes_read,
            "bytes_written": it.bytes_written,
        })
    });
    json!({
        "name": activity.volume,
        "seconds": secs,
        "bytes_read": activity.bricks.iter().map(|it| it.bytes_read).sum::<u64>(),
        "bytes_written": activity.bricks.iter().map(|it| it.bytes_written).sum::<u64>(),
        "operations": operations_json(&activity.operations()),
        "clients": clients.collect::<Vec<Value>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_of_several_replica_sets_is_shown_once() {
        let client = |session, pid, bytes_read| ClientState {
            session,
            host: "host".to_owned(),
            pid,
            mount_point: "/mnt".to_owned(),
            bytes_read,
            ..ClientState::default()
        };
        let mut clients = Vec::new();
        for one in [client(1, 7, 100), client(2, 7, 20), client(3, 8, 3)] {
            merge_client(&mut clients, one);
        }
        let read: Vec<u64> = clients.iter().map(|it| it.bytes_read).collect();
        assert_eq!(read, [120, 3]);
    }
}
