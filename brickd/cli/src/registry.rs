//! The `mortar registry` commands.

use std::fmt::Write as _;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use mortar_common::PeerId;
use mortar_proto::control::{Empty, RegistryMember, RegistryRecoverRequest, RegistryStatusReply};
use mortar_proto::registry::View;
use serde_json::{Value, json};

use super::connect::Session;
use super::grammar::RegistryCommand;
use super::query::query_status;
use super::{Failure, Report, report_outcome};

/// Runs a `mortar registry` subcommand: `status`, `backup`, `restore` or `recover`.
pub async fn run(command: RegistryCommand, session: &Session<'_>) -> Result<Report, Failure> {
    match command {
        RegistryCommand::Status => {
            let mut client = session.client().await?;
            let reply = session.call(client.registry_status(Empty {})).await?;
            Ok(Report::new(text(&reply), to_json(&reply)))
        }
        RegistryCommand::Backup { file } => backup(&file, session).await,
        RegistryCommand::Restore { file } => restore(&file, session).await,
        RegistryCommand::Recover { force } => {
            if !force {
                return Err(Failure(
                    "registry recover: failed: this starts a new pool from this peer's state \
                     only, and discards changes known only to the other voters: add --force if \
                     they are permanently lost"
                        .to_owned(),
                ));
            }
            let mut client = session.client().await?;
            let request = RegistryRecoverRequest { force };
            report_outcome(
                "registry recover",
                session.call(client.registry_recover(request)).await?,
            )
        }
    }
}

/// Saves the registry state (peers, volumes and options) as JSON to `file`, or to standard output
/// for `-`. The file is replaced atomically. Fails if the host is in no pool. Refuses to overwrite
/// an existing file if the peer has no quorum, because its state may be stale.
async fn backup(file: &Path, session: &Session<'_>) -> Result<Report, Failure> {
    let failed = |why: String| Failure(format!("registry backup: failed: {why}"));
    let mut client = session.client().await?;
    let view = session.call(client.get_view(Empty {})).await?;
    if view.pool == 0 {
        return Err(failed("this host is in no pool".to_owned()));
    }
    let text = serde_json::to_string_pretty(&view).map_err(|error| failed(error.to_string()))?;
    if file == Path::new("-") {
        return Ok(Report::new(text, json!({ "view": view })));
    }
    let (_, note) = query_status(None, session).await?;
    if !note.is_empty() && file.exists() {
        return Err(failed(format!(
            "{note}. The existing backup {} may be newer: run the backup on another peer, or \
             specify another file",
            file.display()
        )));
    }
    // Write to a temporary file first, so that an interrupted backup does not replace the previous
    // one.
    let part = temp_path(file);
    let write = || {
        let mut new = std::fs::File::create(&part)?;
        new.write_all(text.as_bytes())?;
        new.sync_all()?;
        std::fs::rename(&part, file)
    };
    write().map_err(|error| failed(format!("{}: {error}", file.display())))?;
    Ok(Report::message(format!(
        "registry backup: success: {} contains {} peers and {} volumes. It contains no file data",
        file.display(),
        view.peers.len(),
        view.volumes.len()
    )))
}

fn temp_path(file: &Path) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(".part");
    name.into()
}

async fn restore(file: &Path, session: &Session<'_>) -> Result<Report, Failure> {
    let failed = |why: String| {
        Failure(format!(
            "registry restore: failed: {}: {why}",
            file.display()
        ))
    };
    let text = std::fs::read(file).map_err(|error| failed(error.to_string()))?;
    let view: View = serde_json::from_slice(&text).map_err(|_| {
        failed(
            "not a valid backup: the file cannot be parsed as registry JSON ('mortar registry \
             backup' writes no file like this)"
                .to_owned(),
        )
    })?;
    if view.pool == 0 || view.peers.is_empty() {
        return Err(failed(
            "not a valid backup: the pool ID or the peer list is missing ('mortar registry \
             backup' writes no file without them)"
                .to_owned(),
        ));
    }
    let mut client = session.client().await?;
    report_outcome(
        "registry restore",
        session.call(client.registry_restore(view)).await?,
    )
}

fn text(reply: &RegistryStatusReply) -> String {
    let voters: Vec<&RegistryMember> = reply.members.iter().filter(|m| m.voter).collect();
    let reachable = voters.iter().filter(|member| member.reachable).count();
    let mut text = format!(
        "State: {}\nLeader: {}\nTerm: {}\nApplied: {} of {}\nSnapshot: {}\nGeneration: {}\n\
         Voters: {} ({reachable} reachable)\n\n",
        reply.state,
        leader(reply),
        reply.term,
        reply.applied,
        reply.last_log,
        reply.snapshot,
        reply.generation,
        voters.len(),
    );
    let width = reply
        .members
        .iter()
        .map(|member| member.host.len())
        .max()
        .unwrap_or(0)
        .max(8);
    let _ = writeln!(
        text,
        "{:<width$} {:<8} {:<9} {:>10} {:>8}  Id",
        "Hostname", "Role", "Reachable", "Matched", "Lag"
    );
    for member in &reply.members {
        let _ = writeln!(
            text,
            "{:<width$} {:<8} {:<9} {:>10} {:>8}  {}",
            member.host,
            if member.voter { "voter" } else { "learner" },
            if member.reachable { "Y" } else { "N" },
            member.matched,
            member.lag,
            PeerId(member.id)
        );
    }
    text
}

fn leader(reply: &RegistryStatusReply) -> String {
    match reply
        .members
        .iter()
        .find(|member| member.id == reply.leader)
    {
        Some(member) => member.host.clone(),
        None if reply.leader == 0 => "nobody".to_owned(),
        None => PeerId(reply.leader).to_string(),
    }
}

/// Formats the registry status as `{local, leader, term, applied, last_log, snapshot, generation,
/// state, members: [{id, host, voter, matched, lag, reachable}]}`. `leader` is null if there is no
/// leader.
fn to_json(reply: &RegistryStatusReply) -> Value {
    let members = reply.members.iter().map(|member| {
        json!({
            "id": PeerId(member.id).to_string(),
            "host": member.host,
            "voter": member.voter,
            "matched": member.matched,
            "lag": member.lag,
            "reachable": member.reachable,
        })
    });
    json!({
        "local": PeerId(reply.local).to_string(),
        "leader": (reply.leader != 0).then(|| PeerId(reply.leader).to_string()),
        "term": reply.term,
        "applied": reply.applied,
        "last_log": reply.last_log,
        "snapshot": reply.snapshot,
        "generation": reply.generation,
        "state": reply.state,
        "members": members.collect::<Vec<Value>>(),
    })
}
