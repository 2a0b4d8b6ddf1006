//! `mortar volume rebalance VOLUME start|status|pause|stop`.

use std::fmt::Write;

use mortar_proto::control::{Relocations, VolumeName, VolumeRebalanceRequest, VolumeStatusReply};
use mortar_proto::registry::{RebalanceStatus, Volume};
use serde_json::{Value, json};

use crate::format::{brick_name, format_bytes, format_hms};
use crate::gluster::xml::Element;
use crate::gluster::{Dialect, schema};
use crate::query::check_name;
use crate::session::Session;
use crate::states::rebalance::{
    COMPLETED, IN_PROGRESS, add_counts, elapsed_secs, migration_sources, progress_by_host,
    secs_left, status_of, task_id,
};
use crate::{Failure, Next, Report, report_outcome};

/// Runs `mortar volume rebalance`: starts, pauses or stops the rebalance of volume `name`, or shows
/// its status. With `watch`, the status repeats while the rebalance is in progress.
pub async fn run(
    name: String,
    words: &[String],
    watch: bool,
    session: &Session<'_>,
) -> Result<Report, Failure> {
    let what = format!("volume rebalance: {name}");
    check_name("volume rebalance", &name)?;
    let status = match words {
        [word] if word == "status" => return show_status(name, watch, session).await,
        _ if watch => {
            return Err(Failure(format!(
                "{what}: failed: '--watch' is only valid with 'status'"
            )));
        }
        [word] if word == "start" => RebalanceStatus::RebalanceRuns,
        // In GlusterFS, `force` also migrates files to fuller bricks, which Mortar never needs.
        [word, force] if word == "start" && force == "force" => RebalanceStatus::RebalanceRuns,
        [word, start] if word == "fix-layout" && start == "start" => {
            return fix_layout(&what, name, session).await;
        }
        [word] if word == "pause" => RebalanceStatus::RebalancePaused,
        [word] if word == "stop" => RebalanceStatus::RebalanceStopped,
        _ => {
            return Err(Failure(format!(
                "{what}: failed: expected an action: volume rebalance <NAME> \
                 {{start [force]|fix-layout start|status|pause|stop}}"
            )));
        }
    };
    let request = VolumeRebalanceRequest {
        volume: name.clone(),
        status: status.into(),
    };
    let mut client = session.client().await?;
    let report = report_outcome(&what, session.call(client.volume_rebalance(request)).await?)?;
    let xml = session.xml(|view| {
        Element::new("volRebalance").field(
            "task-id",
            view.volumes.get(&name).map(task_id).unwrap_or_default(),
        )
    });
    Ok(report.and_xml(xml.await?))
}

/// Handles GlusterFS's `rebalance fix-layout start` as a no-op, because `add-brick` has already
/// updated the layout. `what` is the command name that prefixes the message.
async fn fix_layout(what: &str, name: String, session: &Session<'_>) -> Result<Report, Failure> {
    query_status(name, session).await?;
    Ok(Report::message(format!(
        "{what}: success: the layout needs no fix: add-brick has already updated it"
    )))
}

async fn query_status(
    name: String,
    session: &Session<'_>,
) -> Result<(Volume, VolumeStatusReply), Failure> {
    let mut client = session.client().await?;
    let request = VolumeName { volume: name };
    let reply = session.call(client.volume_status(request)).await?;
    match (reply.volume.clone(), reply.problem.clone()) {
        (Some(volume), None) => Ok((volume, reply)),
        (_, problem) => Err(Failure(problem.unwrap_or_default().message)),
    }
}

async fn show_status(name: String, watch: bool, session: &Session<'_>) -> Result<Report, Failure> {
    let (volume, reply) = query_status(name.clone(), session).await?;
    let volume = &volume;
    if volume.rebalance.is_none() {
        let why = format!("Rebalance not started for volume {name}.");
        return Err(Failure(format!("volume rebalance: {name}: failed: {why}")));
    }
    let runs = status_of(volume, &reply) == Some(IN_PROGRESS);
    let next = match watch && runs {
        true => Next::Again,
        false => Next::End,
    };
    let text = match Dialect::current() {
        Dialect::Mortar => text(volume, &reply),
        Dialect::Gluster => gluster_text(volume, &reply),
    };
    let xml = session.xml(|view| schema::rebalance_status(view, volume, &reply));
    let report = Report::new(text, to_json(volume, &reply));
    Ok(report.with_xml(xml.await?).with_next(next))
}

fn status_word(volume: &Volume, relocations: &Relocations) -> &'static str {
    match volume.rebalance.unwrap_or_default().status() {
        RebalanceStatus::RebalanceStopped => "stopped",
        RebalanceStatus::RebalancePaused => "paused",
        RebalanceStatus::RebalanceRuns if relocations.has_completed(volume) => COMPLETED,
        RebalanceStatus::RebalanceRuns => IN_PROGRESS,
    }
}

/// Formats the rebalance status of `volume` as the table that GlusterFS prints. Mortar counts
/// neither scanned files nor failures.
fn gluster_text(volume: &Volume, reply: &VolumeStatusReply) -> String {
    let row = |[node, files, size, scanned, failures, skipped, status, time]: [&str; 8]| {
        format!(
            "{node:>40} {files:>16} {size:>13} {scanned:>13} {failures:>13} {skipped:>13} \
             {status:>20} {time:>18}\n"
        )
    };
    let mut text = row([
        "Node",
        "Rebalanced-files",
        "size",
        "scanned",
        "failures",
        "skipped",
        "status",
        "run time in h:m:s",
    ]);
    let dashes = [9, 11, 11, 11, 11, 11, 12, 14].map(|width| "-".repeat(width));
    text.push_str(&row(dashes.each_ref().map(String::as_str)));
    let time = format_hms(elapsed_secs(volume));
    for (host, (moved, status)) in progress_by_host(volume, reply) {
        let (files, skipped) = (moved.files.to_string(), moved.skipped.to_string());
        let size = format_bytes(moved.bytes);
        text.push_str(&row([
            host, &files, &size, "0", "0", &skipped, status, &time,
        ]));
    }
    text + &format!("volume rebalance: {}: success\n", volume.name)
}

fn text(volume: &Volume, reply: &VolumeStatusReply) -> String {
    let row = |columns: [&str; 7]| {
        let [node, files, size, skipped, status, rate, left] = columns;
        format!(
            "{node:>40} {files:>16} {size:>13} {skipped:>13} {status:>20} {rate:>13} {left:>18}\n"
        )
    };
    let mut text = row([
        "Node",
        "Rebalanced-files",
        "size",
        "skipped",
        "status",
        "rate",
        "time left in h:m:s",
    ]);
    let dashes = [40, 16, 13, 13, 20, 13, 18].map(|width| "-".repeat(width));
    text.push_str(&row(dashes.each_ref().map(String::as_str)));
    let mut notes = String::new();
    let mut total = Relocations::default();
    let mut longest = Some(0);
    let of = |node: &str, status: &str, it: &Relocations, left: Option<u64>| {
        row([
            node,
            &it.files.to_string(),
            &format_bytes(it.bytes),
            &it.skipped.to_string(),
            status,
            &format!("{}/s", format_bytes(it.bytes_per_s)),
            &left.map_or_else(|| "-".to_owned(), format_hms),
        ])
    };
    for (brick, relocations) in migration_sources(reply) {
        let (status, left) = (status_word(volume, relocations), secs_left(relocations));
        let node = match migration_sources(reply)
            .filter(|it| it.0.host == brick.host)
            .count()
        {
            1 => brick.host.clone(),
            _ => format!("{} (set {})", brick.host, volume.set_of(brick.id)),
        };
        text.push_str(&of(&node, status, relocations, left));
        add_counts(&mut total, relocations);
        longest = longest.zip(left).map(|(one, other)| one.max(other));
        if !relocations.detail.is_empty() {
            let brick = brick_name(&brick.host, &brick.path);
            let _ = writeln!(notes, "{brick}: {}", relocations.detail);
        }
    }
    for set in &volume.sets {
        if !migration_sources(reply).any(|(brick, _)| volume.set_of(brick.id) == set.index) {
            let _ = writeln!(
                notes,
                "replica set {} has no primary: its progress is unknown",
                set.index
            );
        }
    }
    text.push_str(&of("total", "", &total, longest));
    let _ = write!(
        text,
        "{notes}Run time: {}\nvolume rebalance: {}: success\n",
        format_hms(elapsed_secs(volume)),
        volume.name
    );
    text
}

/// Formats the rebalance status as `{volume, seconds, sets: [{set, brick, status, files, bytes,
/// skipped, detail, bytes_left, bytes_per_s}]}`.
fn to_json(volume: &Volume, reply: &VolumeStatusReply) -> Value {
    let sets = migration_sources(reply).map(|(brick, relocations)| {
        json!({
            "set": volume.set_of(brick.id),
            "brick": brick_name(&brick.host, &brick.path),
            "status": status_word(volume, relocations),
            "files": relocations.files,
            "bytes": relocations.bytes,
            "skipped": relocations.skipped,
            "detail": relocations.detail,
            "bytes_left": relocations.bytes_left,
            "bytes_per_s": relocations.bytes_per_s,
        })
    });
    json!({
        "volume": volume.name,
        "seconds": elapsed_secs(volume),
        "sets": sets.collect::<Vec<Value>>(),
    })
}
