//! The `mortar peer` and `mortar pool` commands.

use std::fmt::Write;

use mortar_common::PeerId;
use mortar_proto::control::disk_request::What;
use mortar_proto::control::{
    DiskRequest, Empty, MaintenanceRequest, MaintenanceStep, PeerDetachRequest, PeerName,
    PeerState, PeerStatusReply, PoolAdminAllowRequest, SecureRequest, ZoneRequest,
};
use serde_json::{Value, json};

use super::gluster::schema;
use super::grammar::{MaintenanceAction, PeerCommand, PoolCommand};
use super::keywords::{self, Force};
use super::session::Session;
use super::{Failure, Report, disk, report_outcome};

/// Minimum width of the hostname column in `pool list`.
const HOST_WIDTH_MIN: usize = 8;
/// A shorter maintenance could end before its handovers do.
const MAINTENANCE_MIN: std::time::Duration = std::time::Duration::from_secs(10);

/// Runs a `mortar peer` subcommand.
pub async fn run(command: PeerCommand, session: &Session<'_>) -> Result<Report, Failure> {
    match command {
        PeerCommand::Probe { peer, token } => {
            let mut client = session.client().await?;
            let done = session
                .call(client.peer_probe(PeerName {
                    host: peer,
                    token: token.unwrap_or_default(),
                }))
                .await?;
            if !done.failed && !done.message.is_empty() {
                return Ok(Report::message(format!("peer probe: {}", done.message)));
            }
            report_outcome("peer probe", done)
        }
        PeerCommand::Detach { peer, words } => {
            let force = keywords::force(&words)? == Force::Yes;
            let mut client = session.client().await?;
            let request = PeerDetachRequest { host: peer, force };
            report_outcome(
                "peer detach",
                session.call(client.peer_detach(request)).await?,
            )
        }
        PeerCommand::Zone { peer, zone } => {
            let request = disk::request_of(What::Zone(ZoneRequest { host: peer, zone }));
            disk::execute("peer zone", request, session).await
        }
        PeerCommand::Maintenance {
            peer,
            action,
            words,
            length,
        } => {
            let force = keywords::force(&words)? == Force::Yes;
            let step = match action {
                MaintenanceAction::Check => MaintenanceStep::MaintenanceCheck,
                MaintenanceAction::Start => MaintenanceStep::MaintenanceStart,
                MaintenanceAction::Stop => MaintenanceStep::MaintenanceStop,
            };
            if length < MAINTENANCE_MIN {
                return Err(Failure(
                    "peer maintenance: failed: --for must be at least 10s: write 30min or 4h"
                        .to_owned(),
                ));
            }
            let request = disk::request_of(What::Maintenance(MaintenanceRequest {
                host: peer,
                step: step.into(),
                secs: length.as_secs(),
            }));
            disk::execute(
                "peer maintenance",
                DiskRequest { force, ..request },
                session,
            )
            .await
        }
        PeerCommand::Status => {
            let reply = status(session).await?;
            let xml = schema::peers(reply.peers.iter().filter(|state| !state.local));
            Ok(Report::new(status_text(&reply), to_json(&reply)).with_xml(xml))
        }
    }
}

/// Runs a `mortar pool` subcommand.
pub async fn pool(command: PoolCommand, session: &Session<'_>) -> Result<Report, Failure> {
    match command {
        PoolCommand::List => {
            let reply = status(session).await?;
            let xml = schema::peers(reply.peers.iter());
            Ok(Report::new(pool_text(&reply), to_json(&reply)).with_xml(xml))
        }
        PoolCommand::Secure { force } => report_outcome(
            "pool secure",
            session
                .call(session.security().await?.secure(SecureRequest { force }))
                .await?,
        ),
        PoolCommand::RotateCa => report_outcome(
            "pool rotate-ca",
            session
                .call(session.security().await?.rotate_authority(Empty {}))
                .await?,
        ),
        PoolCommand::WebCa => crate::security::web_ca(session).await,
        PoolCommand::WebToken => match session
            .call(session.security().await?.new_web_token(Empty {}))
            .await?
        {
            done if done.failed => report_outcome("pool web-token", done),
            done => Ok(Report::new(
                done.message.clone(),
                json!({ "token": done.message }),
            )),
        },
        PoolCommand::AdminAllow { hosts } if hosts.is_empty() => {
            let view = session.view().await?;
            let text = match &view.admin_allow[..] {
                [] => "all".to_owned(),
                hosts => hosts.join(" "),
            };
            Ok(Report::new(
                text,
                json!({ "admin_allow": view.admin_allow }),
            ))
        }
        PoolCommand::AdminAllow { hosts } => {
            let mut client = session.client().await?;
            let request = PoolAdminAllowRequest { hosts };
            report_outcome(
                "pool admin-allow",
                session.call(client.pool_admin_allow(request)).await?,
            )
        }
    }
}

async fn status(session: &Session<'_>) -> Result<PeerStatusReply, Failure> {
    let mut client = session.client().await?;
    session.call(client.peer_status(Empty {})).await
}

fn status_text(reply: &PeerStatusReply) -> String {
    let others: Vec<&PeerState> = reply.peers.iter().filter(|state| !state.local).collect();
    let mut text = format!("Number of Peers: {}\n", others.len());
    for state in others {
        let peer = state.peer.clone().unwrap_or_default();
        let _ = write!(
            text,
            "\nHostname: {}\nUuid: {}\nState: {} ({})\n",
            peer.host,
            peer.uuid,
            state.state,
            connected(state)
        );
        if !peer.other_names.is_empty() {
            let _ = writeln!(text, "Other names:\n{}", peer.other_names.join("\n"));
        }
    }
    text
}

fn pool_text(reply: &PeerStatusReply) -> String {
    let rows: Vec<(String, &str, &str)> = reply
        .peers
        .iter()
        .map(|state| {
            let peer = state.peer.as_ref();
            let uuid = peer.map_or(String::new(), |peer| peer.uuid.clone());
            let host = match (state.local, peer) {
                (true, _) => "localhost",
                (false, Some(peer)) => peer.host.as_str(),
                (false, None) => "",
            };
            (uuid, host, connected(state))
        })
        .collect();
    let longest = rows.iter().map(|(_, host, _)| host.len()).max();
    let width = longest.unwrap_or(0).max(HOST_WIDTH_MIN);
    let mut text = format!("UUID\t\t\t\t\t{:<width$}\tState\n", "Hostname");
    for (uuid, host, state) in rows {
        let _ = writeln!(text, "{uuid}\t{host:<width$}\t{state}");
    }
    text
}

/// Formats the peer list as `{"peers": [{id, uuid, host, port, other_names, state, connected,
/// local}]}`.
fn to_json(reply: &PeerStatusReply) -> Value {
    let peers = reply.peers.iter().map(|state| {
        let peer = state.peer.clone().unwrap_or_default();
        json!({
            "id": PeerId(peer.id).to_string(),
            "uuid": peer.uuid,
            "host": peer.host,
            "port": peer.port,
            "other_names": peer.other_names,
            "state": state.state,
            "connected": state.connected,
            "local": state.local,
        })
    });
    json!({ "peers": peers.collect::<Vec<Value>>() })
}

fn connected(state: &PeerState) -> &'static str {
    if state.connected {
        "Connected"
    } else {
        "Disconnected"
    }
}
