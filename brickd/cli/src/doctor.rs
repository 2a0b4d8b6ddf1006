//! `mortar doctor`: diagnoses common problems in the pool.

use std::fmt::Write;

use mortar_proto::control::{DoctorReply, Empty, Finding};
use serde_json::{Value, json};

use super::session::Session;
use super::{Failure, Report};

/// Runs `mortar doctor`: requests a diagnosis from brickd, which queries all other peers. The exit
/// status is nonzero if any finding is a fault.
pub async fn run(session: &Session<'_>) -> Result<Report, Failure> {
    let hint = "If brickd is not running, start it with 'systemctl start brickd'; 'journalctl -u \
         brickd' shows why it exited";
    let client = session.client().await;
    let mut client = client.map_err(|Failure(why)| Failure(format!("{why}\n{hint}")))?;
    let reply = session.call(client.doctor(Empty {})).await?;
    let report = Report::new(text(&reply), to_json(&reply));
    Ok(match reply.findings.iter().any(|it| it.is_fault) {
        true => report.unhealthy(),
        false => report,
    })
}

fn text(reply: &DoctorReply) -> String {
    let (faults, hints): (Vec<&Finding>, Vec<&Finding>) =
        reply.findings.iter().partition(|it| it.is_fault);
    let mut text = match faults.len() {
        0 => "No faults found.\n".to_owned(),
        1 => "1 fault:\n".to_owned(),
        count => format!("{count} faults:\n"),
    };
    list(&mut text, &faults);
    if !hints.is_empty() {
        text.push_str("Hints (not faults):\n");
    }
    list(&mut text, &hints);
    let _ = writeln!(text, "{}", reply.who_may);
    text
}

fn list(text: &mut String, findings: &[&Finding]) {
    for finding in findings {
        let _ = writeln!(text, "- {}", finding.words);
        if !finding.cure.is_empty() {
            let _ = writeln!(text, "  {}", finding.cure);
        }
    }
}

/// Formats the diagnosis as `{"findings": [{words, cure, is_fault}], "who_may"}`: `words` describes
/// a problem, `cure` its fix, and `who_may` the pool's access rules.
fn to_json(reply: &DoctorReply) -> Value {
    let one = |it: &Finding| json!({ "words": it.words, "cure": it.cure, "is_fault": it.is_fault });
    let findings: Vec<Value> = reply.findings.iter().map(one).collect();
    json!({ "findings": findings, "who_may": reply.who_may })
}
