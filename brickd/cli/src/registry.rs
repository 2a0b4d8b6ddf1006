//! The `mortar registry` commands.

use std::fmt::Write as _;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use brickd_registry::view_json;
use mortar_common::PeerId;
use mortar_proto::control::{
    AuthorityKey, Empty, RegistryMember, RegistryRecoverRequest, RegistryStatusReply,
};
use mortar_proto::registry::View;
use serde_json::{Value, json};

use super::grammar::RegistryCommand;
use super::query::query_status;
use super::session::Session;
use super::{Failure, Report, report_outcome};

/// Maximum size of a backup. It keeps a wrong file from exhausting the memory.
const BACKUP_BYTES_MAX: u64 = 256 << 20;
/// The byte order mark that Windows editors put at the start of a UTF-8 file.
const BOM: &[u8] = "\u{feff}".as_bytes();

/// What the backup of a secured pool holds besides the fields of the view.
#[derive(Default, serde::Serialize, serde::Deserialize)]
pub(super) struct Secrets {
    /// With it, clients trust the restored pool.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    authority_key: String,
}

#[derive(serde::Serialize)]
struct Backup {
    #[serde(flatten)]
    view: Value,
    #[serde(flatten)]
    secrets: Secrets,
}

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
    let (mut secrets, mut mode, mut warning) = (Secrets::default(), 0o666, "");
    if let Some(current) = view.security.as_ref().and_then(|it| it.authorities.last()) {
        secrets.authority_key = session
            .call(session.security().await?.get_authority_key(Empty {}))
            .await?
            .pem;
        if !secrets
            .authority_key
            .parse::<mortar_net::Key>()
            .is_ok_and(|it| it.fingerprint().to_string() == current.key)
        {
            return Err(failed(
                "this peer lacks the CA's key: use another peer, or run 'mortar pool rotate-ca'"
                    .to_owned(),
            ));
        }
        (mode, warning) = (0o600, ", but the key of the pool's CA: keep it secret");
    }
    let fields = view_json::encode(&view)
        .and_then(|it| serde_json::from_slice(&it))
        .map_err(|error| failed(error.to_string()))?;
    let backup = Backup {
        view: fields,
        secrets,
    };
    let text = serde_json::to_string_pretty(&backup).map_err(|error| failed(error.to_string()))?;
    if file == Path::new("-") {
        return Ok(Report::new(text, json!({ "view": backup })));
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
        // A leftover would keep its mode.
        let _ = std::fs::remove_file(&part);
        let mut new = std::fs::File::options()
            .write(true)
            .create_new(true)
            .mode(mode)
            .open(&part)?;
        new.write_all(text.as_bytes())?;
        new.sync_all()?;
        std::fs::rename(&part, file)
    };
    write().map_err(|error| failed(format!("{}: {error}", file.display())))?;
    Ok(Report::message(format!(
        "registry backup: success: {} contains {} peers and {} volumes. It contains no file data{warning}",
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

/// Reads the registry backup in `file`, and returns its registry state and secrets. The error says
/// why `file` is unreadable or not a valid backup.
pub(super) fn read_backup(file: &Path) -> Result<(View, Secrets), String> {
    let invalid = |why: &str| {
        format!("not a valid backup: {why}; use a file that 'mortar registry backup' has written")
    };
    let too_large = || invalid(&format!("it is larger than {} MiB", BACKUP_BYTES_MAX >> 20));
    let file = std::fs::File::open(file).map_err(|error| error.to_string())?;
    if file.metadata().is_ok_and(|it| it.len() > BACKUP_BYTES_MAX) {
        return Err(too_large());
    }
    // A pipe or a device has no size.
    let mut text = Vec::new();
    let read = file.take(BACKUP_BYTES_MAX + 1).read_to_end(&mut text);
    if read.map_err(|error| error.to_string())? as u64 > BACKUP_BYTES_MAX {
        return Err(too_large());
    }
    if text.starts_with(b"\xff\xfe") || text.starts_with(b"\xfe\xff") {
        return Err("the file is in UTF-16: convert it with 'iconv -f utf-16 -t utf-8'".to_owned());
    }
    let text = text.strip_prefix(BOM).unwrap_or(&text);
    let (view, secrets) = view_json::decode(text)
        .and_then(|view| Ok((view, serde_json::from_slice(text)?)))
        .map_err(|error| invalid(&error.to_string()))?;
    // The keys are strings, so they survive a tool that stores numbers as doubles.
    if view.peers.iter().any(|(id, peer)| *id != peer.id) {
        return Err(invalid(
            "its IDs do not match, as if a JSON tool had rounded them",
        ));
    }
    match view.pool == 0 || view.peers.is_empty() {
        true => Err(invalid("the pool ID or the peer list is missing")),
        false => Ok((view, secrets)),
    }
}

async fn restore(file: &Path, session: &Session<'_>) -> Result<Report, Failure> {
    let failed = |why: String| {
        Failure(format!(
            "registry restore: failed: {}: {why}",
            file.display()
        ))
    };
    let (view, Secrets { authority_key: pem }) = read_backup(file).map_err(failed)?;
    let advice = match (&view.security, pem.is_empty()) {
        (None, _) => "",
        (Some(_), false) => ". 'mortar token' on each host prints its token",
        (Some(_), true) => {
            ". The file lacks the CA's key: run 'mortar pool rotate-ca', and add each peer and client again with a token from 'mortar token'"
        }
    };
    if !pem.is_empty() {
        report_outcome(
            "registry restore",
            session
                .call(
                    session
                        .security()
                        .await?
                        .put_authority_key(AuthorityKey { pem }),
                )
                .await?,
        )?;
    }
    let mut done = session
        .call(session.client().await?.registry_restore(view))
        .await?;
    if !done.failed {
        done.message += advice;
    }
    report_outcome("registry restore", done)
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

pub fn leader(reply: &RegistryStatusReply) -> String {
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
pub fn to_json(reply: &RegistryStatusReply) -> Value {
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
