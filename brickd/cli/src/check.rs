//! `mortar volume check`: runs the replica consistency check and reports its findings.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::Duration;

use mortar_proto::control::{
    BrickHeal, CheckFinding, CheckedBrick, HealAction, HealEntry, VolumeCheckReply,
    VolumeHealRequest, VolumeName,
};
use serde_json::{Value, json};

use super::format::{brick_name, format_bytes, format_hms};
use super::query::{check_name, query_status};
use super::session::Session;
use super::set_headings::SetHeadings;
use super::{Failure, Next, Report, Verdict, print_progress};

/// Runs `mortar volume check` on volume `name`: shows progress while the bricks are compared, then
/// reports the findings, including damaged and split-brain files. Any finding makes the exit status
/// nonzero.
pub async fn run(name: String, session: &Session<'_>) -> Result<Report, Failure> {
    check_name("volume check", &name)?;
    let mut client = session.client().await?;
    let request = VolumeName {
        volume: name.clone(),
    };
    let used = used_bytes(&name, session).await;
    let began = mortar_sys::now();
    let mut stream = session.call(client.volume_check(request)).await?;
    loop {
        // The timeout applies to each message, not to the whole check, which may take hours.
        let message = async { stream.message().await.map(tonic::Response::new) };
        let Some(reply) = session.call(message).await? else {
            let why = "brickd ended the reply stream before the check finished";
            return Err(Failure(format!("volume check: {name}: failed: {why}")));
        };
        if reply.end {
            print_progress("");
            let conflicts = fetch_heal_info(&name, session).await?;
            return report(&name, &with_heal_findings(&name, reply, conflicts));
        }
        print_progress(&progress(&reply, used, began.elapsed()));
    }
}

/// Fetches `heal info` for each brick of volume `name`, to find damaged and split-brain files.
/// Comparing replicas can miss them, because all replicas of such a file can be identical.
async fn fetch_heal_info(name: &str, session: &Session<'_>) -> Result<Vec<BrickHeal>, Failure> {
    let request = VolumeHealRequest {
        volume: name.to_owned(),
        action: HealAction::HealInfo.into(),
        ..VolumeHealRequest::default()
    };
    let mut client = session.client().await?;
    Ok(session.call(client.volume_heal(request)).await?.bricks)
}

/// Adds a finding to the check's `reply` for each file that the bricks' `heal info` reports
/// (`heals`) list as damaged or in split-brain. Also raises the total, which includes split-brain
/// files that a brick counted but did not list. `name` is the volume name.
fn with_heal_findings(
    name: &str,
    mut reply: VolumeCheckReply,
    heals: Vec<BrickHeal>,
) -> VolumeCheckReply {
    let counted = heals.iter().map(|heal| heal.split_brain).max().unwrap_or(0);
    let entries = heals.into_iter().flat_map(|heal| heal.entries);
    let (damaged, entries): (Vec<HealEntry>, Vec<HealEntry>) = entries.partition(|it| it.damaged);
    reply.total += damaged.len() as u64;
    reply
        .findings
        .extend(damaged.into_iter().map(|entry| CheckFinding {
            path: entry.path,
            gfid: entry.gfid,
            what: entry.why,
            ..CheckFinding::default()
        }));
    let conflicts: BTreeMap<String, HealEntry> = entries
        .into_iter()
        .filter(|entry| entry.split_brain)
        .map(|entry| (entry.gfid.clone(), entry))
        .collect();
    reply.total += counted.max(conflicts.len() as u64);
    reply
        .findings
        .extend(conflicts.into_values().map(|entry| CheckFinding {
            path: entry.path,
            gfid: entry.gfid,
            what: format!(
                "in conflict since a split-brain or a scrub: 'mortar volume heal {name} info split-brain' \
                 lists the conflicting versions of this file"
            ),
            ..CheckFinding::default()
        }));
    reply
}

/// Returns the used space summed over the file systems of the volume's bricks, an upper bound on
/// the bytes that the check reads. Returns 0 if the status query fails.
async fn used_bytes(name: &str, session: &Session<'_>) -> u64 {
    let bricks = query_status(Some(name), session)
        .await
        .map(|(replies, _)| replies);
    let bricks = bricks.into_iter().flatten().flat_map(|it| it.bricks);
    bricks
        .map(|it| it.bytes_total.saturating_sub(it.bytes_free))
        .sum()
}

fn progress(reply: &VolumeCheckReply, used: u64, elapsed: Duration) -> String {
    let sum = |of: fn(&CheckedBrick) -> u64| reply.bricks.iter().map(of).sum::<u64>();
    let (objects, bytes) = (sum(|it| it.objects), sum(|it| it.bytes));
    let per_s = bytes / elapsed.as_secs().max(1);
    let left = used.saturating_sub(bytes).checked_div(per_s);
    let left = left.map_or_else(String::new, |secs| {
        format!(", at most {} left", format_hms(secs))
    });
    format!(
        "{objects} objects, {}, {}/s{left}",
        format_bytes(bytes),
        format_bytes(per_s)
    )
}

fn report(name: &str, reply: &VolumeCheckReply) -> Result<Report, Failure> {
    let done = reply.done.clone().unwrap_or_default();
    if done.failed {
        let why = done.message;
        return Err(Failure(format!("volume check: {name}: failed: {why}")));
    }
    let verdict = match reply.total {
        0 => Verdict::Good,
        _ => Verdict::Bad,
    };
    Ok(Report {
        text: text(name, reply),
        json: to_json(reply),
        verdict,
        xml: Vec::new(),
        next: Next::End,
    })
}

fn text(name: &str, reply: &VolumeCheckReply) -> String {
    let mut text = String::new();
    let mut sets = SetHeadings::new(reply.bricks.iter().map(|brick| brick.set));
    for brick in &reply.bricks {
        sets.write_if_new_set(&mut text, brick.set);
        let _ = write!(
            text,
            "Brick {}\nNumber of objects: {}\nNumber of bytes: {}\n\n",
            brick_name(&brick.host, &brick.path),
            brick.objects,
            brick.bytes
        );
    }
    for finding in &reply.findings {
        let _ = writeln!(
            text,
            "{} - {}",
            finding_location(finding),
            escape_control_chars(&finding.what)
        );
    }
    let more = reply.total.saturating_sub(reply.findings.len() as u64);
    if more > 0 {
        let _ = writeln!(text, "... and {more} more");
    }
    if reply.restless > 0 {
        let _ = writeln!(
            text,
            "Note: {} objects changed during the check and could not be verified",
            reply.restless
        );
    }
    let _ = match reply.total {
        0 => writeln!(text, "volume check: {name}: success: nothing is wrong"),
        1 => writeln!(text, "volume check: {name}: failed: 1 finding"),
        total => writeln!(text, "volume check: {name}: failed: {total} findings"),
    };
    text
}

/// Formats the location of a finding: its path, or its gfid if there is no path, plus the brick if
/// only one is affected.
fn finding_location(finding: &CheckFinding) -> String {
    let object = match (finding.path.as_str(), finding.gfid.as_str()) {
        ("", "") => String::new(),
        ("", gfid) => format!("<gfid:{gfid}>"),
        (path, _) => escape_control_chars(path),
    };
    match (object.is_empty(), finding.brick.as_str()) {
        (_, "") => object,
        (true, brick) => format!("Brick {brick}"),
        (false, brick) => format!("{object} on {brick}"),
    }
}

/// Escapes control characters so that each finding prints on one line.
fn escape_control_chars(text: &str) -> String {
    let mut line = String::with_capacity(text.len());
    for c in text.chars() {
        match c.is_control() {
            true => line.extend(c.escape_default()),
            false => line.push(c),
        }
    }
    line
}

/// Formats the check result as `{"bricks": [{host, path, name, set, objects, bytes}], "findings":
/// [{path, gfid, brick, what}], "total", "restless"}`. `total` counts the findings, and `restless`
/// the objects that kept changing and could not be verified.
fn to_json(reply: &VolumeCheckReply) -> Value {
    let bricks = reply.bricks.iter().map(|brick| {
        json!({
            "host": brick.host,
            "path": brick.path,
            "name": brick_name(&brick.host, &brick.path),
            "set": brick.set,
            "objects": brick.objects,
            "bytes": brick.bytes,
        })
    });
    let findings = reply.findings.iter().map(|finding| {
        json!({
            "path": finding.path,
            "gfid": finding.gfid,
            "brick": finding.brick,
            "what": finding.what,
        })
    });
    json!({
        "bricks": bricks.collect::<Vec<Value>>(),
        "findings": findings.collect::<Vec<Value>>(),
        "total": reply.total,
        "restless": reply.restless,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_left_is_shown_once_a_rate_is_known() {
        let reply = VolumeCheckReply {
            bricks: vec![CheckedBrick {
                objects: 7,
                bytes: 10 << 20,
                ..CheckedBrick::default()
            }],
            ..VolumeCheckReply::default()
        };
        let secs = Duration::from_secs;
        assert_eq!(
            progress(&reply, 110 << 20, secs(10)),
            "7 objects, 10.0MB, 1.0MB/s, at most 0:01:40 left"
        );
        let begins = VolumeCheckReply::default();
        assert_eq!(
            progress(&begins, 1 << 20, secs(0)),
            "0 objects, 0Bytes, 0Bytes/s"
        );
    }

    #[test]
    fn split_brain_file_is_reported_once() {
        let entry = HealEntry {
            path: "/a".to_owned(),
            gfid: "1".to_owned(),
            split_brain: true,
            ..HealEntry::default()
        };
        let pending = HealEntry {
            gfid: "2".to_owned(),
            ..HealEntry::default()
        };
        let heal = BrickHeal {
            entries: vec![entry, pending],
            split_brain: 1,
            ..BrickHeal::default()
        };
        let reply = with_heal_findings("v", VolumeCheckReply::default(), vec![heal.clone(), heal]);
        assert_eq!((reply.total, reply.findings.len()), (1, 1));
        assert!(text("v", &reply).contains("/a - in conflict since a split-brain"));
        let none = with_heal_findings("v", VolumeCheckReply::default(), Vec::new());
        assert_eq!(none.total, 0);
    }
}
