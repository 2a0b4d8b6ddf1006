//! `mortar token` and the `mortar client` commands.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Write;

use brickd_pool::registry::NOT_SECURED;
use mortar_net::KeyDir;
use mortar_proto::control::{AddClientRequest, ClientName, Empty};
use mortar_proto::registry::{Right, Security, SetRights, View};
use serde_json::json;

use super::grammar::{ClientCommand, Global};
use super::session::Session;
use super::{Failure, Report, print_status, report_outcome};

/// Prints this host's token. Its JSON form is `{token, key}`.
pub fn token(global: &Global) -> Result<Report, Failure> {
    let failed = |why: &dyn std::fmt::Display| Failure(format!("token: failed: {why}"));
    if global.host.is_some() {
        return Err(failed(
            &"a token cannot be made remotely: run this on the new host, without --host",
        ));
    }
    let dir = KeyDir::new(&global.key_dir);
    let token = dir.new_token().map_err(|it| failed(&it))?;
    if dir.trust().is_ok_and(|it| it.is_some()) {
        print_status(&format!(
            "{} belongs to a pool already; a second pool needs another --key-dir",
            dir.path().display()
        ));
    }
    Ok(Report::new(
        token.to_string(),
        json!({ "token": token.to_string(), "key": token.key.to_string() }),
    ))
}

/// Runs a `mortar client` subcommand.
pub async fn client(command: ClientCommand, session: &Session<'_>) -> Result<Report, Failure> {
    let mut service = session.security().await?;
    match command {
        ClientCommand::Add {
            name,
            token,
            rights,
        } => {
            let client = Some(SetRights {
                name,
                rights: prepare_rights(&rights, session).await?,
            });
            report_outcome(
                "client add",
                session
                    .call(service.add_client(AddClientRequest { client, token }))
                    .await?,
            )
        }
        ClientCommand::Set { name, rights } => {
            let request = SetRights {
                name,
                rights: prepare_rights(&rights, session).await?,
            };
            report_outcome(
                "client set",
                session.call(service.set_rights(request)).await?,
            )
        }
        ClientCommand::Remove { name } => report_outcome(
            "client remove",
            session
                .call(service.remove_client(ClientName { name }))
                .await?,
        ),
        ClientCommand::List => list(
            &session.call(service.get_settings(Empty {})).await?,
            &session.view().await?,
        ),
    }
}

/// The registry resolves a directory by its recorded path, so that must be current.
async fn prepare_rights(
    words: &[String],
    session: &Session<'_>,
) -> Result<HashMap<String, i32>, Failure> {
    let rights = parse_rights(words)?;
    for (volume, _) in rights.keys().filter_map(|it| it.split_once('/')) {
        crate::quota::refresh_paths(volume, session).await?;
    }
    Ok(rights)
}

fn parse_rights(words: &[String]) -> Result<HashMap<String, i32>, Failure> {
    let mut rights = HashMap::new();
    for word in words {
        let parsed = word.split_once('=').and_then(|(volume, name)| {
            Some((
                volume,
                Right::ALL
                    .into_iter()
                    .find(|it| it.name().eq_ignore_ascii_case(name))?,
            ))
        });
        let (volume, right) = parsed.ok_or_else(|| {
            Failure(format!(
                "'{word}' is not a right: write VOLUME=read-only, VOLUME=read-write, VOLUME=admin \
                 or VOLUME=none"
            ))
        })?;
        if rights.insert(volume.to_owned(), right.into()).is_some() {
            return Err(Failure(format!(
                "{volume} is named twice: give each volume one right"
            )));
        }
    }
    Ok(rights)
}

/// The JSON form is `{tls_required, clients: [{name, key, rights: {VOLUME: RIGHT}}]}`.
fn list(security: &Security, view: &View) -> Result<Report, Failure> {
    if security.authorities.is_empty() {
        return Err(Failure(format!("client list: failed: {NOT_SECURED}")));
    }
    let mut clients = Vec::from_iter(&security.clients);
    clients.sort_by_key(|it| &it.1.name);
    let width = clients
        .iter()
        .map(|it| it.1.name.len())
        .fold("Name".len(), usize::max);
    let (mut text, mut rows) = (
        format!("{:width$}  {:16}  Rights\n", "Name", "Key"),
        Vec::new(),
    );
    for (key, client) in clients {
        let scope = |volume: &String| {
            let Some(id) = client.projects.get(volume) else {
                return volume.clone();
            };
            let quota = view
                .volumes
                .get(volume)
                .and_then(|it| it.quotas.as_ref()?.projects.get(id));
            format!("{volume}{}", quota.map_or("/?", |it| &it.path))
        };
        let rights = BTreeMap::from_iter(
            client
                .rights
                .keys()
                .map(|it| (scope(it), client.right_on(it).name())),
        );
        let words = Vec::from_iter(
            rights
                .iter()
                .map(|(volume, right)| format!("{volume}={right}")),
        );
        let _ = writeln!(
            text,
            "{:width$}  {key:.16}  {}",
            client.name,
            words.join(" ")
        );
        rows.push(json!({ "name": client.name, "key": key, "rights": rights }));
    }
    if !security.required {
        text += "Hosts without a key keep full access until 'mortar pool secure' succeeds.\n";
    }
    Ok(Report::new(
        text,
        json!({ "tls_required": security.required, "clients": rows }),
    ))
}
