//! `mortar volume heal`: launches heals, resolves split-brain, and reports pending heals.

use std::fmt::Write;

use mortar_proto::control::{BrickHeal, HealAction, HealEntry, VolumeHealReply, VolumeHealRequest};
use serde_json::{Value, json};

use crate::format::brick_name;
use crate::gluster::{Dialect, schema};

use crate::query::check_name;
use crate::session::Session;
use crate::set_headings::SetHeadings;
use crate::states::heal::{entry_label, format_count, is_connected, pending_count};
use crate::{Failure, Report, keywords};

/// Runs `mortar volume heal` on volume `name`. The arguments `words` select the action: launch,
/// enable or disable healing, report on it, or resolve split-brain.
pub async fn run(name: String, words: &[String], session: &Session<'_>) -> Result<Report, Failure> {
    check_name("volume heal", &name)?;
    if let [setting, switch] = words
        && setting == "granular-entry-heal"
    {
        return crate::volume_options::set(
            name,
            &[format!("cluster.{setting}"), switch.clone()],
            session,
        )
        .await;
    }
    let parsed = keywords::heal(words)?;
    let action = parsed.action();

    let mut client = session.client().await?;
    let request = VolumeHealRequest {
        volume: name.clone(),
        ..parsed
    };
    let reply = session.call(client.volume_heal(request)).await?;
    let done = reply.done.clone().unwrap_or_default();
    match action {
        HealAction::HealLaunch => launch_report(&name, "index self heal", done),
        HealAction::HealFull => launch_report(&name, "full self heal", done),
        HealAction::HealEnable => toggle_report("Enable", &name, done),
        HealAction::HealDisable => toggle_report("Disable", &name, done),
        HealAction::HealAccept
        | HealAction::HealSplitLatestMtime
        | HealAction::HealSplitBiggerFile
        | HealAction::HealSplitSourceBrick => match done.failed {
            true => Err(Failure(done.message)),
            false => Ok(Report::message(format!("{}\n", done.message))),
        },
        _ if done.failed => Err(Failure(format!(
            "volume heal: {name}: failed: {}",
            done.message
        ))),
        action => {
            let xml = session.xml(|view| schema::heal_info(view, &reply, action));
            Ok(Report::new(report(&name, action, &reply), to_json(&reply)).with_xml(xml.await?))
        }
    }
}

fn launch_report(
    name: &str,
    kind: &str,
    done: mortar_proto::control::Done,
) -> Result<Report, Failure> {
    let what = format!("Launching heal operation to perform {kind} on volume {name} has been");
    if done.failed {
        return Err(Failure(format!("{what} unsuccessful:\n{}", done.message)));
    }
    let mut text = format!("{what} successful \nUse heal info commands to check status.\n");
    if !done.message.is_empty() {
        Dialect::current().add_note(&mut text, &format!("Note: {}", done.message));
    }
    Ok(Report::message(text))
}

fn toggle_report(
    verb: &str,
    name: &str,
    done: mortar_proto::control::Done,
) -> Result<Report, Failure> {
    if done.failed {
        let why = done.message;
        return Err(Failure(format!(
            "{verb} heal on volume {name} has been unsuccessful:\n{why}"
        )));
    }
    Ok(Report::message(format!(
        "{verb} heal on volume {name} has been successful \n"
    )))
}

fn report(name: &str, action: HealAction, reply: &VolumeHealReply) -> String {
    let mut text = String::new();
    if action == HealAction::HealCount {
        let _ = writeln!(
            text,
            "Gathering count of entries to be healed on volume {name} has been successful \n"
        );
    }
    if let Some(note) = note(reply) {
        Dialect::current().add_note(&mut text, &format!("Note: {note}\n"));
    }
    let mut sets = SetHeadings::new(reply.bricks.iter().map(|brick| brick.set));
    for brick in &reply.bricks {
        sets.write_if_new_set(&mut text, brick.set);
        let _ = writeln!(text, "Brick {}", brick_name(&brick.host, &brick.path));
        match action {
            HealAction::HealInfoSummary => summary(&mut text, brick),
            HealAction::HealInfoSplitBrain => split_brain(&mut text, brick),
            HealAction::HealCount => {
                let _ = writeln!(
                    text,
                    "Number of entries: {}",
                    format_count(brick, brick.total)
                );
            }
            _ => info(&mut text, brick),
        }
        text.push('\n');
    }
    text
}

/// Returns brickd's warning that the heal report may be stale, or `None` if there is no warning.
fn note(reply: &VolumeHealReply) -> Option<&str> {
    let done = reply.done.as_ref()?;
    (!done.message.is_empty()).then_some(done.message.as_str())
}

fn info(text: &mut String, brick: &BrickHeal) {
    for entry in &brick.entries {
        let _ = writeln!(text, "{} {}", entry_label(entry), entry_suffix(entry));
    }
    if brick.total > brick.entries.len() as u64 && is_connected(brick) {
        let more = brick.total - brick.entries.len() as u64;
        Dialect::current().add_note(text, &format!("... and {more} more"));
    }
    let _ = writeln!(text, "Status: {}", brick.status);
    let _ = writeln!(
        text,
        "Number of entries: {}",
        format_count(brick, brick.total)
    );
    progress(text, brick);
}

fn summary(text: &mut String, brick: &BrickHeal) {
    let _ = write!(
        text,
        "Status: {}\nTotal Number of entries: {}\nNumber of entries in heal pending: {}\n\
         Number of entries in split-brain: {}\nNumber of entries possibly healing: {}\n",
        brick.status,
        format_count(brick, brick.total),
        format_count(brick, pending_count(brick)),
        format_count(brick, brick.split_brain),
        format_count(brick, brick.healing),
    );
    progress(text, brick);
}

fn split_brain(text: &mut String, brick: &BrickHeal) {
    for entry in brick.entries.iter().filter(|entry| entry.split_brain) {
        let _ = writeln!(text, "{} {}", entry_label(entry), reason_suffix(entry));
    }
    let _ = writeln!(text, "Status: {}", brick.status);
    let count = format_count(brick, brick.split_brain);
    let _ = writeln!(text, "Number of entries in split-brain: {count}");
}

/// Appends the brick's "Bytes to heal" line to `text`, with progress and remaining time if a heal
/// is running. Appends nothing if the brick is disconnected or has nothing to heal.
fn progress(text: &mut String, brick: &BrickHeal) {
    if !is_connected(brick) || Dialect::current() == Dialect::Gluster {
        return;
    }
    match (brick.bytes_pending, brick.bytes_healed, brick.seconds_left) {
        (0, _, 0) => {}
        // The replica that needs these bytes is offline.
        (pending, 0, 0) => {
            let _ = writeln!(text, "Bytes to heal: {pending}");
        }
        (pending, healed, seconds) => {
            let _ = writeln!(
                text,
                "Bytes to heal: {pending} ({healed} healed, about {seconds} s left)"
            );
        }
    }
}

fn entry_suffix(entry: &HealEntry) -> String {
    if entry.split_brain {
        return "- Is in split-brain".to_owned();
    }
    match entry.healing {
        true => "- Possibly undergoing heal".to_owned(),
        false => reason_suffix(entry),
    }
}

/// Returns "- REASON" with the brick's reason for listing the heal `entry`. Returns "" if there is
/// no reason, or if the output imitates GlusterFS.
fn reason_suffix(entry: &HealEntry) -> String {
    match (entry.why.as_str(), Dialect::current()) {
        ("", _) | (_, Dialect::Gluster) => String::new(),
        (why, Dialect::Mortar) => format!("- {why}"),
    }
}

/// Formats the heal report as `{"note", "bricks": [{host, path, name, set, status, total,
/// split_brain, healing, bytes_pending, bytes_healed, seconds_left, entries: [{path, gfid, why,
/// split_brain, healing}]}]}`. `total` is null for a disconnected brick.
fn to_json(reply: &VolumeHealReply) -> Value {
    let bricks = reply.bricks.iter().map(|brick| {
        let entries = brick.entries.iter().map(|entry| {
            json!({
                "path": entry.path,
                "gfid": entry.gfid,
                "why": entry.why,
                "split_brain": entry.split_brain,
                "healing": entry.healing,
            })
        });
        json!({
            "host": brick.host,
            "path": brick.path,
            "name": brick_name(&brick.host, &brick.path),
            "set": brick.set,
            "status": brick.status,
            "total": is_connected(brick).then_some(brick.total),
            "split_brain": brick.split_brain,
            "healing": brick.healing,
            "bytes_pending": brick.bytes_pending,
            "bytes_healed": brick.bytes_healed,
            "seconds_left": brick.seconds_left,
            "entries": entries.collect::<Vec<Value>>(),
        })
    });
    json!({ "note": note(reply), "bricks": bricks.collect::<Vec<Value>>() })
}
