//! Peer commands: probe, detach, status and `pool admin-allow`.

use brickd_options::HostList;
use mortar_admin_common::health::too_old_state;
use mortar_proto::control::{PeerDetachRequest, PeerState, PeerStatusReply};
use mortar_proto::registry::command::What;
use mortar_proto::registry::{Peer, SetAdminAllow};
use mortar_proto::wire::OLDEST_LEVEL;
use mortar_sys::task::join_all;

use super::generations::other_generation_message;
use super::{AdminService, ProbeOutcome, REGISTRY_TIMEOUT, Refusal};
use brickd_registry::has_host_name;

/// The reply of `peer probe` when the target is this host.
const PROBE_SELF: &str = "Probe on localhost not needed";

/// The `pool admin-allow` keyword that allows only the pool's own hosts.
const PEERS: &str = "peers";

impl AdminService {
    pub(super) async fn probe(&self, host: &str, token: &str) -> Result<String, Refusal> {
        let token = (!token.is_empty())
            .then(|| token.parse())
            .transpose()
            .map_err(Refusal::new)?;
        check_host(host)?;
        let view = self.registry.view();
        let known = view.peers.values().find(|peer| has_host_name(peer, host));
        match known {
            _ if host.eq_ignore_ascii_case("localhost") => return Ok(PROBE_SELF.to_owned()),
            Some(peer) if self.is_local(peer) => return Ok(PROBE_SELF.to_owned()),
            // A known name may now belong to a different peer, or to one left behind by a registry
            // recovery. The registry decides.
            Some(_) | None => {}
        }
        let invited = tokio::time::timeout(
            REGISTRY_TIMEOUT,
            self.registry.invite(host.to_owned(), token),
        );
        match invited.await {
            Err(_) => Err(Refusal(format!(
                "{host} was probed but did not finish joining within {} s: check 'mortar peer \
                 status'",
                REGISTRY_TIMEOUT.as_secs()
            ))),
            Ok(Err(refusal)) => Err(refusal),
            Ok(Ok(ProbeOutcome::Joined)) => Ok(String::new()),
            Ok(Ok(ProbeOutcome::Rejoined(message))) => Ok(message),
            Ok(Ok(ProbeOutcome::AlreadyMember(port))) => Ok(already_member_message(host, port)),
            Ok(Ok(ProbeOutcome::Localhost)) => Ok(PROBE_SELF.to_owned()),
        }
    }

    /// Runs `pool admin-allow`: sets which hosts may administer the pool over the network. `hosts`
    /// is `all`, `peers`, or entries in `auth.allow` syntax. Peers are always allowed.
    pub(super) async fn allow_administrators(&self, hosts: Vec<String>) -> Result<String, Refusal> {
        let is_all = |host: &String| host == "all" || host == "*";
        let hosts: Vec<String> = match &hosts[..] {
            [] => {
                return Err(Refusal::new(
                    "specify who may administer the pool: all, peers, or a list of hosts",
                ));
            }
            [all] if is_all(all) => Vec::new(),
            several if several.iter().any(is_all) => {
                return Err(Refusal::new("'all' cannot be combined with other entries"));
            }
            _ => hosts,
        };
        for host in hosts.iter().filter(|host| *host != PEERS) {
            HostList::parse_strict(host)?;
        }
        let command = SetAdminAllow {
            hosts: hosts.clone(),
        };
        self.propose(What::SetAdminAllow(command)).await?;
        tracing::info!(
            ?hosts,
            "changed the list of hosts allowed to administer the pool over the network"
        );
        Ok(match hosts.is_empty() {
            true => "any host that can reach the port may administer the pool".to_owned(),
            false => {
                "apart from the pool's peers and any hosts you listed, other hosts can no longer \
                 administer the pool over the network"
                    .to_owned()
            }
        })
    }

    pub(super) async fn detach(&self, request: PeerDetachRequest) -> Result<String, Refusal> {
        let host = request.host;
        check_host(&host)?;
        let view = self.registry.view();
        let peer = view.peers.values().find(|peer| has_host_name(peer, &host));
        if host.eq_ignore_ascii_case("localhost") || peer.is_some_and(|peer| self.is_local(peer)) {
            return Err(Refusal(format!(
                "{host} is localhost: detach it from another peer of the pool"
            )));
        }
        let Some(peer) = peer else {
            return Err(Refusal(format!("{host} is not part of cluster")));
        };
        let mut bricks = view.volumes.values().flat_map(|volume| &volume.bricks);
        if bricks.any(|brick| brick.peer == peer.id) {
            return Err(Refusal(format!(
                "Peer {host} hosts one or more bricks. If the peer is in not recoverable state then \
                 use replace-brick to give their places to bricks of other peers, or delete the \
                 volumes they belong to, and attempt the peer detach again."
            )));
        }
        if !request.force && !self.is_connected(peer).await {
            return Err(Refusal(format!(
                "One of the peers is probably down: {host} does not respond. Check with 'peer \
                 status', or use 'force' to detach it anyway"
            )));
        }
        let removed = self
            .registry
            .remove(mortar_common::PeerId(peer.id), request.force);
        match tokio::time::timeout(REGISTRY_TIMEOUT, removed).await {
            Ok(done) => done.map(|()| match view.security {
                Some(_) => format!(
                    "{host} has held the CA's key: run 'mortar pool rotate-ca' unless you trust it"
                ),
                None => String::new(),
            }),
            Err(_) => Err(Refusal(format!(
                "detaching {host} did not finish within {} s: check 'mortar peer status'",
                REGISTRY_TIMEOUT.as_secs()
            ))),
        }
    }

    pub(super) async fn peer_status(&self) -> PeerStatusReply {
        let view = self.registry.view();
        let other_generation = &self.registry.peers_in_other_generation();
        let requests = view.peers.values().map(|peer| async move {
            let (overloaded, support) = match self.is_local(peer) {
                true => (Some(self.local.refused_connections().is_recent), None),
                false => {
                    let identity = self.identify(peer).await;
                    identity
                        .map(|it| (it.overloaded, it.version_support()))
                        .unzip()
                }
            };
            let state = match support.filter(|it| it.level < OLDEST_LEVEL) {
                Some(old) => too_old_state(&peer.host, &old.release),
                None if other_generation.contains(&peer.id) => other_generation_message(&peer.host),
                None => "Peer in Cluster".to_owned(),
            };
            PeerState {
                peer: Some(peer.clone()),
                connected: overloaded.is_some(),
                overloaded: overloaded == Some(true),
                local: self.is_local(peer),
                state,
            }
        });
        let mut peers = join_all(requests).await;
        peers.sort_by(|one, other| host_of(one).cmp(host_of(other)));
        PeerStatusReply { peers }
    }
}

fn host_of(state: &PeerState) -> &str {
    state
        .peer
        .as_ref()
        .map_or("", |peer: &Peer| peer.host.as_str())
}

fn already_member_message(host: &str, port: u32) -> String {
    format!("Host {host} port {port} already in peer list")
}

fn check_host(host: &str) -> Result<(), Refusal> {
    let is_host_char =
        |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_' | ':' | '[' | ']');
    if host.is_empty()
        || host.len() > 262
        || host.starts_with('-')
        || !host.chars().all(is_host_char)
    {
        return Err(Refusal(format!(
            "'{}' is not a valid host name",
            host.escape_debug()
        )));
    }
    Ok(())
}
