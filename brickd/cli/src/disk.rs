//! The `mortar disk` commands, and the others that concern the disk planner: `peer zone`, `peer maintenance`
//! and `volume grow`.

use std::fmt::Write;

use mortar_admin_common::disks::{disk_json, plan_json};
use mortar_admin_common::health::listed;
use mortar_proto::control::disk_request::What;
use mortar_proto::control::{DiskNames, DiskReply, DiskReport, DiskRequest};
use serde_json::{Value, json};

use crate::format::{escape_controls, format_bytes, table};
use crate::grammar::DiskCommand;
use crate::keywords::{self, Force};
use crate::session::Session;
use crate::{Failure, Report, report_outcome};

/// Returns a request without flags.
pub fn request_of(what: What) -> DiskRequest {
    DiskRequest {
        what: Some(what),
        ..DiskRequest::default()
    }
}

async fn send(request: DiskRequest, session: &Session<'_>) -> Result<DiskReply, Failure> {
    let mut client = session.client().await?;
    session.call(client.disks(request)).await
}

/// Sends `request`, and reports its outcome as that of the command `what`.
pub async fn execute(
    what: &str,
    request: DiskRequest,
    session: &Session<'_>,
) -> Result<Report, Failure> {
    report_outcome(what, send(request, session).await?.done.unwrap_or_default())
}

/// Runs a `mortar disk` subcommand.
pub async fn run(command: DiskCommand, session: &Session<'_>) -> Result<Report, Failure> {
    match command {
        DiskCommand::Add { mut words, replace } => {
            let force = words.pop_if(|it| it == "force").is_some();
            if let Some(word) = words
                .iter()
                .find(|it| !it.contains(":/"))
                .or(words.is_empty().then_some(&"force".to_owned()))
            {
                return Err(Failure(format!(
                    "disk add: failed: '{}' is not a disk: write HOST:/PATH, with the path at which it is mounted",
                    word.escape_debug()
                )));
            }
            let names = DiskNames {
                names: words,
                replaces: replace,
            };
            execute(
                "disk add",
                DiskRequest {
                    force,
                    ..request_of(What::Add(names))
                },
                session,
            )
            .await
        }
        DiskCommand::List => {
            let disks = send(request_of(What::List(true)), session).await?.disks;
            let json = json!({ "disks": Value::from_iter(disks.iter().map(disk_json)) });
            Ok(Report::new(list_text(&disks), json))
        }
        DiskCommand::Plan => {
            let lines = send(request_of(What::Plan(true)), session).await?.lines;
            let text = match lines.is_empty() {
                true => "Nothing to rebuild or move.\n".to_owned(),
                false => lines
                    .iter()
                    .map(|it| escape_controls(&it.to_string()) + "\n")
                    .collect(),
            };
            Ok(Report::new(
                text,
                json!({ "plan": Value::from_iter(lines.iter().map(plan_json)) }),
            ))
        }
        DiskCommand::Retire {
            disk,
            stop,
            dry_run,
        } => {
            let what = format!("disk retire: {disk}");
            let request = DiskRequest {
                is_dry_run: dry_run,
                ..request_of(if stop.is_some() {
                    What::StopRetiring(disk)
                } else {
                    What::Retire(disk)
                })
            };
            execute(&what, request, session).await
        }
        DiskCommand::Purge {
            disk,
            words,
            dry_run,
        } => {
            let what = format!("disk purge: {disk}");
            let request = DiskRequest {
                force: keywords::force(&words)? == Force::Yes,
                ..request_of(What::Purge(disk))
            };
            let preview = DiskRequest {
                is_dry_run: true,
                ..request.clone()
            };
            let preview = send(preview, session).await?.done.unwrap_or_default();
            if preview.failed {
                return report_outcome(&what, preview);
            } else if dry_run {
                return Ok(Report::message(format!(
                    "Nothing was changed. Without --dry-run:\n{}",
                    preview.message
                )));
            }
            session.prompter().confirm(
                &what,
                &format!("{} Do you want to continue?", preview.message),
            )?;
            execute(&what, request, session).await?;
            report_outcome(&what, preview)
        }
        DiskCommand::Pause => execute("disk pause", request_of(What::Pause(true)), session).await,
        DiskCommand::Resume => {
            execute("disk resume", request_of(What::Pause(false)), session).await
        }
    }
}

fn list_text(disks: &[DiskReport]) -> String {
    if disks.is_empty() {
        return "No disks: add them with 'mortar disk add HOST:/PATH...'\n".to_owned();
    }
    let row = |disk: &DiskReport| {
        let sizes = disk.state.as_ref().and_then(|it| it.total.zip(it.free));
        let sizes = sizes.filter(|it| it.0.bytes > 0).map(|(total, free)| {
            let used = 100.0 * total.bytes.saturating_sub(free.bytes) as f64 / total.bytes as f64;
            (format_bytes(total.bytes), format!("{used:.0}%"))
        });
        let (size, used) = sizes.unwrap_or_else(|| ("-".to_owned(), "-".to_owned()));
        [
            disk.name.clone(),
            if disk.zone.is_empty() {
                "-"
            } else {
                &disk.zone
            }
            .to_owned(),
            disk.status.clone(),
            size,
            used,
            disk.bricks.to_string(),
            disk.former_bricks.len().to_string(),
        ]
    };
    let headings = ["Disk", "Zone", "Status", "Size", "Used", "Bricks", "Former"];
    let mut text = table(headings, &Vec::from_iter(disks.iter().map(row)));
    for (name, state) in disks
        .iter()
        .filter_map(|it| Some((&it.name, it.state.as_ref()?)))
    {
        if !state.problem.is_empty() {
            let _ = writeln!(text, "{name}: {}", escape_controls(&state.problem));
        }
        if !state.unknown.is_empty() {
            let unknown = escape_controls(&listed(state.unknown.iter().cloned()));
            let _ = writeln!(
                text,
                "{name}: no volume lists these directories in mortar-bricks: {unknown}. They are left from earlier, or belong to a volume that a restored registry lacks: look at their files before you remove them"
            );
        }
    }
    text
}
