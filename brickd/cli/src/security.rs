//! `mortar token` and the `mortar client` commands.

use std::fmt::Write;

use brickd_registry::NOT_SECURED;
use mortar_net::{KeyDir, authority};
use mortar_proto::control::{AddClientRequest, ClientName, Empty};
use mortar_proto::registry::{Security, SetRights, View};
use serde_json::json;

use super::grammar::{ClientCommand, Global};
use super::rights::{describe_rights, prepare_rights};
use super::session::Session;
use super::{Failure, Report, print_status, report_outcome};

/// Runs `mortar token`, which creates the one-time token with which `peer probe` adds this host to
/// a secured pool. The JSON form is `{token, key}`.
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
            "Note: {} has joined a pool. This token adds it to that pool again, or as a client to a further one.",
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
            let token = if token == "-" {
                crate::enrollment::read_token("-".as_ref())?
            } else {
                token
            };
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
        ClientCommand::Token(command) => crate::enrollment::run(command, session).await,
        ClientCommand::List => list(
            &session.call(service.get_settings(Empty {})).await?,
            &session.view().await?,
        ),
    }
}

/// Returns the report of `client list`: the registered clients with their keys and rights. Fails if
/// the pool is not secured. The JSON form is `{tls_required, clients: [{name, key, rights: {VOLUME:
/// RIGHT}}]}`.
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
        let (rights, words) = describe_rights(client, view);
        let _ = writeln!(text, "{:width$}  {key:.16}  {}", client.name, words);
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

/// Runs `pool web-ca`, which reports the CA certificate for web browsers. Fails if the pool is not
/// secured. The JSON form is `{certificate}`.
pub async fn web_ca(session: &Session<'_>) -> Result<Report, Failure> {
    let failed = |why: &str| Failure(format!("pool web-ca: failed: {why}"));
    let view = session.view().await?;
    view.security.as_ref().ok_or_else(|| failed(NOT_SECURED))?;
    let pem = session
        .call(session.security().await?.get_authority_key(Empty {}))
        .await?
        .pem;
    let key = pem
        .parse()
        .map_err(|_| failed("this peer lacks the CA's key: use another peer"))?;
    let names = view
        .peers
        .values()
        .flat_map(|it| it.other_names.iter().chain([&it.host]));
    let certificate = authority::for_browsers(&key, names.map(String::as_str))
        .map_err(|it| failed(&it.to_string()))?;
    Ok(Report::new(
        certificate.clone(),
        json!({ "certificate": certificate }),
    ))
}
