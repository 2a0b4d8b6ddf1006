//! `mortar volume bitrot`: turns the checksums on and off, and shows what they have found.

use std::fmt::Write;

use brickd_options::BITROT;
use mortar_admin_common::health::coverage_name;
use mortar_proto::control::{BrickHeal, BrickState, HealAction, HealEntry, VolumeHealRequest};
use serde_json::{Value, json};

use crate::format::brick_name;
use crate::query::{check_name, query_status};
use crate::session::Session;
use crate::{Failure, Report, volume_options};

const WHAT: &str = "volume bitrot";
const USAGE: &str =
    "expected 'enable', 'disable', 'scrub status', 'scrub ondemand' or 'scrub-frequency INTERVAL'";

/// Runs `mortar volume bitrot` on the volume `name`.
pub async fn run(name: String, words: &[String], session: &Session<'_>) -> Result<Report, Failure> {
    check_name(WHAT, &name)?;
    let failed = |why: &str| Err(Failure(format!("{WHAT}: {name}: failed: {why}")));
    let (key, value) = match Vec::from_iter(words.iter().map(String::as_str))[..] {
        ["enable"] => (BITROT.key, "on"),
        ["disable"] => (BITROT.key, "off"),
        ["scrub-frequency", interval] => ("features.scrub-freq", interval),
        ["scrub", "status"] | ["status"] => return status(&name, session).await,
        ["scrub", "ondemand"] => {
            request(&name, HealAction::HealScrub, session).await?;
            return Ok(Report::message(format!(
                "{WHAT}: scrubber started ondemand for volume {name}"
            )));
        }
        ["scrub-throttle", ..] => {
            return failed(
                "a scrub always pauses for half of the time, so there is nothing to set",
            );
        }
        ["scrub", "pause" | "resume"] => {
            return failed(
                "'scrub-frequency never' ends the scheduled scrubs, and any other interval resumes them",
            );
        }
        _ => return failed(USAGE),
    };
    volume_options::set(name.clone(), &[key, value].map(str::to_owned), session).await?;
    Ok(Report::message(format!(
        "{WHAT}: success: {key} is {value} for volume {name}"
    )))
}

async fn request(
    name: &str,
    action: HealAction,
    session: &Session<'_>,
) -> Result<Vec<BrickHeal>, Failure> {
    let request = VolumeHealRequest {
        volume: name.to_owned(),
        action: action.into(),
        ..VolumeHealRequest::default()
    };
    let mut client = session.client().await?;
    let reply = session.call(client.volume_heal(request)).await?;
    match reply.done.filter(|it| it.failed) {
        Some(done) => Err(Failure(format!("{WHAT}: {name}: failed: {}", done.message))),
        None => Ok(reply.bricks),
    }
}

async fn status(name: &str, session: &Session<'_>) -> Result<Report, Failure> {
    let heals = request(name, HealAction::HealInfoDamaged, session).await?;
    let (volumes, _) = query_status(Some(name), session).await?;
    let (mut text, mut bricks) = (format!("Volume name : {name}\n"), Vec::new());
    for brick in volumes.iter().flat_map(|it| &it.bricks) {
        let own = heals
            .iter()
            .filter(|it| (&it.host, &it.path) == (&brick.host, &brick.path));
        let damaged = Vec::from_iter(own.flat_map(|it| &it.entries).filter(|it| it.damaged));
        describe(&mut text, brick, &damaged);
        bricks.push(to_json(brick, &damaged));
    }
    Ok(Report::new(text, json!({ "bricks": bricks })))
}

fn describe(text: &mut String, brick: &BrickState, damaged: &[&HealEntry]) {
    let _ = writeln!(text, "\nBrick: {}", brick_name(&brick.host, &brick.path));
    let Some(state) = brick.checksums else {
        return text.push_str("Checksums: unknown, because the brick is offline\n");
    };
    let doubt = match state.is_in_doubt {
        true => "; recently changed files are being verified after an unclean stop",
        false => "",
    };
    let scrub = if state.is_scrubbing {
        "running"
    } else {
        "idle"
    };
    let _ = writeln!(
        text,
        "Disk: {}\nChecksums: {}{doubt}\nScrub: {scrub}\nNumber of scrubbed files: {}\n\
         Number of repaired files: {} ({} blocks, {} of them unreadable)\nError count: {}",
        brick.device,
        coverage_name(state.coverage()),
        state.scrubbed_objects,
        state.repaired_files,
        state.repaired_blocks,
        state.unreadable_blocks,
        state.damaged_objects,
    );
    for entry in damaged {
        let _ = writeln!(
            text,
            "{} {} - {}",
            entry.gfid,
            entry.path.escape_debug(),
            entry.why
        );
    }
}

fn to_json(brick: &BrickState, damaged: &[&HealEntry]) -> Value {
    let damaged = damaged
        .iter()
        .map(|it| json!({ "gfid": it.gfid, "path": it.path, "why": it.why }));
    let checksums = brick.checksums.map(|it| {
        json!({
            "coverage": coverage_name(it.coverage()),
            "in_doubt": it.is_in_doubt,
            "scrubbing": it.is_scrubbing,
            "scrubbed_objects": it.scrubbed_objects,
            "repaired_files": it.repaired_files,
            "repaired_blocks": it.repaired_blocks,
            "unreadable_blocks": it.unreadable_blocks,
            "adopted_blocks": it.adopted_blocks,
            "adopted_directories": it.adopted_directories,
            "lost_and_found": it.has_lost_and_found,
        })
    });
    json!({
        "name": brick_name(&brick.host, &brick.path),
        "device": brick.device,
        "checksums": checksums,
        "damaged": Vec::from_iter(damaged),
    })
}
