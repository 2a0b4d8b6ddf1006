//! `peer probe` and `peer detach`, as run on a member of the pool.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use mortar_common::PeerId;
use mortar_common::ids::random_id;
use mortar_net::Token;
use mortar_proto::control::pool_client::PoolClient;
use mortar_proto::control::{BrickIds, Identity as Greeting, JoinReply, JoinRequest, LeaveRequest};
use mortar_proto::registry::{Command, Outcome, Peer, RemovePeer, VolumeStatus, command::What};
use mortar_proto::wire::{self, VersionSupport};
use tokio::time::Instant;
use tonic::transport::Channel;

use super::introduce::PROBE_MS;
use super::{POLL_MS, put_peer, put_peer_replacing, refused};
use crate::auth::UNKNOWN_KEY;
use crate::error::RegistryError;
use crate::generations::GenerationStatus;
use crate::host_names::{has_host_name, names, same_host};
use crate::membership::target_voter_count;
use crate::node::Node;
use crate::types::{Change, PoolMeta};
use crate::{LocalPeer, Registry};

/// Timeout for a join request, in milliseconds. The joining peer persists its new membership first.
const JOIN_MS: u64 = 10_000;
/// Maximum wait for a new peer to enter the Raft membership, in milliseconds. The peer is in the
/// pool even if this expires.
const SETTLE_MS: u64 = 5000;

/// The result of a successful probe. Its `Display` text is the output of `peer probe`.
#[derive(Clone, Debug, PartialEq)]
pub enum ProbeOutcome {
    /// The peer joined the pool.
    Joined(Peer),
    /// The peer joined the pool and returned a notice for the administrator.
    JoinedWithNotice(Peer, String),
    /// The host had lost its data directory. It joined as a new peer and took over the old peer's
    /// bricks. The notice may be empty.
    Reinstalled(Peer, String),
    /// The probed host is this host.
    Localhost,
    /// The peer is already in the pool.
    AlreadyMember {
        /// Host name given to the probe.
        host: String,
        /// Port given to the probe.
        port: u16,
    },
}

impl fmt::Display for ProbeOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ProbeOutcome::Joined(_) => f.write_str("success"),
            ProbeOutcome::JoinedWithNotice(_, note) => write!(f, "success. {note}"),
            ProbeOutcome::Reinstalled(peer, note) => write!(
                f,
                "success. {0} had lost its data directory and joined as a new peer, which takes \
                 over the bricks of the old one. Check 'mortar volume status': if a brick was \
                 lost too, rebuild it with 'mortar volume reset-brick'{1}{note}",
                peer.host,
                if note.is_empty() { "" } else { ". " }
            ),
            ProbeOutcome::Localhost => f.write_str("Probe on localhost not needed"),
            ProbeOutcome::AlreadyMember { host, port } => {
                write!(f, "Host {host} port {port} already in peer list")
            }
        }
    }
}

impl Registry {
    /// Implements `peer probe`: asks the host to join, adds it to the pool, and waits a bounded
    /// time for it to enter the Raft membership. Creates a pool first if this peer is in none. For
    /// an existing member, only records `host` as one of its names, and the key of `token`.
    ///
    /// # Errors
    /// [`RegistryError::Refused`] with the message to print if nothing was changed; otherwise as
    /// [`Registry::propose`].
    pub fn invite(
        &self,
        host: &str,
        port: u16,
        token: Option<Token>,
    ) -> BoxFuture<'_, Result<ProbeOutcome, RegistryError>> {
        let host = host.to_owned();
        Box::pin(self.run(move |inner| async move { inner.invite(&host, port, token).await }))
    }

    /// Implements `peer detach`: removes `peer` from the Raft membership and the pool, then
    /// notifies it. `force` allows detaching an unreachable peer.
    ///
    /// # Errors
    /// [`RegistryError::Refused`] with the message to print if nothing was changed; otherwise as
    /// [`Registry::propose`], within about 10 s.
    pub fn remove(&self, peer: PeerId, force: bool) -> BoxFuture<'_, Result<(), RegistryError>> {
        Box::pin(self.run(move |inner| async move { inner.remove(peer.0, force).await }))
    }
}

impl LocalPeer {
    async fn invite(
        self: &Arc<Self>,
        host: &str,
        port: u16,
        token: Option<Token>,
    ) -> Result<ProbeOutcome, RegistryError> {
        let Some((channel, greeting)) = self.introduce(host, port, token).await? else {
            let host = host.to_owned();
            return Ok(ProbeOutcome::AlreadyMember { host, port });
        };
        let us = (self.local().host, VersionSupport::ours());
        if let Err(message) = wire::negotiate((&us.0, &us.1), (host, &greeting.version_support())) {
            return refused(message);
        }
        if let Some(message) = self.level_rejection(host, &greeting.version_support()) {
            return refused(message);
        }
        if greeting.peer == self.identity().peer {
            return match greeting.process == self.process {
                true => Ok(ProbeOutcome::Localhost),
                false => refuse_clone(host, &us.0),
            };
        }
        let Ok(_pool_guard) = self.pool_lock.try_lock() else {
            return refused(
                "Another transaction is in progress. Please try again after some time.",
            );
        };
        self.ensure_pool_locked().await?;
        if let Err(error) = self.barrier().await {
            if let Some(GenerationStatus::Superseded(newer)) =
                self.node().map(|node| node.generation_tracker.get())
            {
                return refused(newer.advice(&self.local().host));
            }
            return refused(format!(
                "Cluster quorum is not met. Changing peers is not allowed in this state ({error})"
            ));
        }
        let mut node = self
            .node()
            .ok_or_else(|| RegistryError::stopped("this peer is no longer in a pool"))?;
        if self
            .instance()
            .applied
            .state()
            .members
            .contains(&greeting.peer)
        {
            self.add_name(&greeting, host, port).await?;
            if let Some(peer) = token.and_then(|_| self.peer(greeting.peer)) {
                self.submit_command(put_peer_replacing(peer.clone(), 0, greeting.key))
                    .await?;
                return Ok(ProbeOutcome::JoinedWithNotice(
                    peer,
                    format!("The key of {host} is registered"),
                ));
            }
            return Ok(ProbeOutcome::AlreadyMember {
                host: host.to_owned(),
                port,
            });
        }
        let in_other_pool = greeting.pool != 0 && greeting.pool != node.pool.pool;
        if in_other_pool && (greeting.volumes > 0 || greeting.peers > 1) {
            return refused(format!(
                "{host} is either already part of another cluster or having volumes configured"
            ));
        }
        let old = self.former_peer(greeting.peer, host, port);
        if let Some(old) = &old {
            self.check_gone(old, greeting.peer, host).await?;
        }
        let revoked = self.learn_from_invitee(channel.clone(), host).await?;
        if self.needs_new_generation(&node, &greeting) {
            // Do a dry run first: even if it does not join, the peer would see the newer generation
            // and treat itself as superseded.
            let request = self.join_request(&node.pool, &greeting, host, port);
            check_would_join(channel.clone(), request).await?;
            self.start_generation(greeting.generation, &[]).await?;
            node = self
                .node()
                .ok_or_else(|| RegistryError::stopped("this peer is no longer in a pool"))?;
        }
        let request = self.join_request(&node.pool, &greeting, host, port);
        let reply = send_join_request(channel, request).await?;
        let (peer, note) = match reply.peer {
            Some(peer) if reply.refusal.is_empty() => {
                let notes = revoked.into_iter().chain([reply.note]);
                let notes = Vec::from_iter(notes.filter(|it| !it.is_empty()));
                (peer, notes.join(". "))
            }
            _ if reply.refusal.is_empty() => {
                return refused(format!(
                    "{host} sent an empty reply to the join request: probe again"
                ));
            }
            _ => return refused(reply.refusal),
        };
        match old {
            None => {
                self.admit(
                    &node.pool,
                    put_peer_replacing(peer.clone(), 0, greeting.key),
                    peer.clone(),
                )
                .await?;
                Ok(match note.is_empty() {
                    true => ProbeOutcome::Joined(peer),
                    false => ProbeOutcome::JoinedWithNotice(peer, note),
                })
            }
            Some(old) => {
                let peer = Peer {
                    host: old.host,
                    other_names: old.other_names,
                    ..peer
                };
                let put = put_peer_replacing(peer.clone(), old.id, greeting.key);
                self.admit(&node.pool, put, peer.clone()).await?;
                Ok(ProbeOutcome::Reinstalled(peer, note))
            }
        }
    }

    pub(super) fn has_member(&self, host: &str, port: u16) -> bool {
        let instance = self.instance();
        let state = instance.applied.state();
        let mut members = state
            .members
            .iter()
            .filter_map(|id| state.view.peers.get(id));
        members.any(|peer| has_host_name(peer, host) && peer.port == u32::from(port))
    }

    /// Returns whether this peer must raise its pool generation before admitting the probed host
    /// that sent `greeting`. Each `registry recover` raises the generation, and clients follow the
    /// highest one that they have seen.
    ///
    /// True if the host has separately recovered the same pool to an equal or higher generation,
    /// and this peer is the only member of its own Raft cluster.
    fn needs_new_generation(&self, node: &Node, greeting: &Greeting) -> bool {
        let is_other = greeting.pool == node.pool.pool
            && greeting.generation_id != node.pool.generation_id
            && greeting.generation >= node.pool.generation;
        let metrics = node.metrics();
        is_other && metrics.membership_config.membership().nodes().count() == 1
    }

    /// Finds the old peer record of a probed host that has lost its data directory and so has a new
    /// peer id. `responder` is the id that now replies at `host` and `port`. Returns a peer
    /// registered at that address under another id, preferring a primary host name to an alias.
    fn former_peer(&self, responder: u64, host: &str, port: u16) -> Option<Peer> {
        let instance = self.instance();
        let state = instance.applied.state();
        let was_there = |peer: &&Peer| peer.port == u32::from(port) && peer.id != responder;
        let peers = || state.view.peers.values().filter(was_there);
        let by_first_name = peers().find(|peer| same_host(&peer.host, host));
        by_first_name
            .or_else(|| peers().find(|peer| has_host_name(peer, host)))
            .cloned()
    }

    /// Checks that the registered peer `old` is gone, before a new peer replaces it. `responder` is
    /// the id of the new peer, which was probed at `host`. Fails if `old` still replies under any
    /// of its other names, or if its primary host name does not reach the new peer.
    async fn check_gone(
        &self,
        old: &Peer,
        responder: u64,
        host: &str,
    ) -> Result<(), RegistryError> {
        let port = u16::try_from(old.port).unwrap_or_default();
        let queries = names(old)
            .filter(|name| !same_host(name, host))
            .map(|name| async move {
                let greeted = self.identify_host(name, port).await.ok();
                (name, greeted.map(|(_, greeting)| greeting.peer))
            });
        let replies = mortar_sys::task::join_all(queries).await;
        if let Some((name, _)) = replies.iter().find(|(_, peer)| *peer == Some(old.id)) {
            return refused(format!(
                "{host} is a registered name of the peer {}, which still responds at {name}, but \
                 {host} now reaches a different host: correct {host} in DNS and /etc/hosts, or \
                 probe the new host by its own name",
                old.host
            ));
        }
        let is_its_host = |(name, peer): &(&str, Option<u64>)| {
            !same_host(name, &old.host) || *peer == Some(responder)
        };
        if !replies.iter().all(is_its_host) {
            return refused(format!(
                "{host} is an alias of the peer {0}, but now reaches a new peer that does not \
                 respond at {0}, so the old peer may still be alive. If it has lost its data \
                 directory, probe {0}; otherwise probe the new host by its own name",
                old.host
            ));
        }
        Ok(())
    }

    /// Records `host` as an alias of the existing member that replied to a probe. If the member no
    /// longer responds at its primary name, `host` becomes the primary name and the old one an
    /// alias. Fails if the two names reach different processes with the same identity (a cloned
    /// host).
    async fn add_name(
        self: &Arc<Self>,
        probed: &Greeting,
        host: &str,
        port: u16,
    ) -> Result<(), RegistryError> {
        let Some(mut peer) = self.peer(probed.peer) else {
            return Ok(());
        };
        if same_host(&peer.host, host) {
            return Ok(());
        }
        let responder = self.identify_host(&peer.host, port).await;
        let member = responder.ok().map(|(_, greeting)| greeting);
        if let Some(member) = member.filter(|member| member.peer == probed.peer) {
            if member.process != probed.process {
                return refuse_clone(host, &peer.host);
            }
            if has_host_name(&peer, host) {
                return Ok(());
            }
            peer.other_names.push(host.to_owned());
        } else {
            peer.other_names.retain(|name| !same_host(name, host));
            let old = std::mem::replace(&mut peer.host, host.to_owned());
            tracing::info!("peer {old} changed its address and is now reached as {host}");
            peer.other_names.push(old);
        }
        self.submit_command(put_peer(peer)).await.map(drop)
    }

    async fn submit_command(self: &Arc<Self>, command: Command) -> Result<Outcome, RegistryError> {
        self.submit(Change {
            id: random_id(),
            command,
        })
        .await
    }

    fn join_request(
        &self,
        pool: &PoolMeta,
        greeting: &Greeting,
        host: &str,
        port: u16,
    ) -> JoinRequest {
        let (bricks, stopped) = {
            let applied = self.instance().applied;
            let state = applied.state();
            let volumes = || state.view.volumes.values();
            let ids = volumes().flat_map(|volume| &volume.bricks).map(|it| it.id);
            let stopped = volumes().filter(|it| it.status() != VolumeStatus::VolumeStarted);
            let ids = ids.collect();
            (
                BrickIds { ids },
                stopped.map(|it| it.name.clone()).collect(),
            )
        };
        let members = {
            let applied = self.instance().applied;
            let state = applied.state();
            state
                .view
                .peers
                .values()
                .filter(|peer| state.members.contains(&peer.id))
                .map(|peer| self.with_level(peer.clone()))
                .collect()
        };
        JoinRequest {
            pool: pool.pool,
            generation: pool.generation,
            generation_id: pool.generation_id,
            inviter: Some(self.local()),
            you: Some(Peer {
                id: greeting.peer,
                uuid: greeting.uuid.clone(),
                host: host.to_owned(),
                port: u32::from(port),
                other_names: Vec::new(),
                level: greeting.version_support().level,
            }),
            members,
            wire_version: wire::OLDEST,
            program: Some(wire::ours()),
            index: self.log_applied(),
            bricks: Some(bricks),
            stopped,
            asks_only: false,
            policy: self.policy_for_invitee(),
        }
    }

    /// Commits the registry command `put`, which adds a `peer` that has agreed to join, then waits
    /// a bounded time for the Raft membership to include it. If the command definitely failed,
    /// tells the peer to leave the pool.
    async fn admit(
        self: &Arc<Self>,
        pool: &PoolMeta,
        put: Command,
        peer: Peer,
    ) -> Result<(), RegistryError> {
        let outcome = match self.submit_command(put).await {
            Ok(outcome) => outcome,
            Err(error) => {
                if !matches!(error, RegistryError::Unknown { .. }) {
                    self.notify_detached(pool, &peer, self.log_applied() + 1)
                        .await;
                }
                return Err(error);
            }
        };
        if !outcome.refusal.is_empty() {
            self.notify_detached(pool, &peer, self.log_applied() + 1)
                .await;
            return refused(outcome.refusal);
        }
        let deadline = Instant::now() + Duration::from_millis(SETTLE_MS);
        while Instant::now() < deadline {
            let Some(node) = self.node() else { break };
            let metrics = node.metrics();
            let membership = metrics.membership_config.membership();
            let voters = membership.voter_ids().count();
            let settled = target_voter_count(membership.nodes().count()) == voters;
            if membership.get_node(&peer.id).is_some()
                && settled
                && membership.get_joint_config().len() == 1
            {
                break;
            }
            tokio::time::sleep(Duration::from_millis(POLL_MS)).await;
        }
        if let Some(node) = self.node() {
            node.generation_tracker.record_join(peer.id);
        }
        tracing::info!("{} joined the pool", peer.host);
        Ok(())
    }

    async fn remove(self: &Arc<Self>, id: u64, force: bool) -> Result<(), RegistryError> {
        let Ok(_pool_guard) = self.pool_lock.try_lock() else {
            return refused(
                "Another transaction is in progress. Please try again after some time.",
            );
        };
        let view = self.barrier().await?;
        let Some((node, peer)) = self.node().zip(view.peers.get(&id).cloned()) else {
            return refused(format!("peer {id:016x} is not part of cluster"));
        };
        if id == node.pool.peer {
            return refused(format!("{} is localhost", peer.host));
        }
        if !force && self.query_status(id).await.is_none() {
            return refused("One of the peers is probably down. Check with 'peer status'");
        }
        let command = Command {
            what: Some(What::RemovePeer(RemovePeer { id })),
        };
        let outcome = self
            .submit(Change {
                id: random_id(),
                command,
            })
            .await?;
        if !outcome.refusal.is_empty() {
            return refused(outcome.refusal);
        }
        let at = self.instance().applied.state().detached_at(id);
        self.notify_detached(&node.pool, &peer, at.unwrap_or_else(|| self.log_applied()))
            .await;
        tracing::info!("{} was detached from the pool", peer.host);
        Ok(())
    }

    /// Notifies `peer` that it was removed from the pool at log `index`. Best effort: otherwise the
    /// peer finds out when it next contacts a member.
    async fn notify_detached(&self, pool: &PoolMeta, peer: &Peer, index: u64) {
        let request = LeaveRequest {
            pool: pool.pool,
            generation_id: pool.generation_id,
            index,
        };
        let Ok(channel) = self.connections.channel(peer) else {
            return;
        };
        let limit = Duration::from_millis(PROBE_MS);
        let replies = tokio::time::timeout(limit, PoolClient::new(channel).leave(request)).await;
        if !matches!(replies, Ok(Ok(_))) {
            tracing::info!(
                "cannot notify {} that it was detached from the pool",
                peer.host
            );
        }
    }
}

fn refuse_clone<T>(host: &str, original: &str) -> Result<T, RegistryError> {
    refused(format!(
        "{host} is a clone of {original}, with the same identity: stop brickd on {host}, remove its \
         data directory (/var/lib/mortar by default), start it, and probe again"
    ))
}

/// Asks the probed peer, in a dry run, whether it would accept the join `request`. Fails with the
/// peer's reason if not.
///
/// The dry run sends the maximum pool generation (number of registry recoveries). This avoids a
/// refusal for too low a generation, which the local peer can still raise before the real join.
async fn check_would_join(channel: Channel, request: JoinRequest) -> Result<(), RegistryError> {
    let ask = JoinRequest {
        asks_only: true,
        generation: u64::MAX,
        generation_id: 0,
        ..request
    };
    let reply = send_join_request(channel, ask).await?;
    match reply.refusal.is_empty() {
        true => Ok(()),
        false => refused(reply.refusal),
    }
}

async fn send_join_request(
    channel: Channel,
    request: JoinRequest,
) -> Result<JoinReply, RegistryError> {
    let limit = Duration::from_millis(JOIN_MS);
    let host = request.you.as_ref().map(|you| you.host.clone());
    match tokio::time::timeout(limit, PoolClient::new(channel).join(request)).await {
        Ok(Ok(reply)) => Ok(reply.into_inner()),
        Ok(Err(status)) if status.message() == UNKNOWN_KEY => refused(format!(
            "{} does not know this peer's key: run 'mortar token' there, and probe with --token",
            host.unwrap_or_default()
        )),
        Ok(Err(status)) => refused(format!(
            "Probe returned with {}: probe again",
            status.message()
        )),
        Err(_elapsed) => refused(format!(
            "Probe returned with Connection timed out: {} did not finish joining in {JOIN_MS} ms; \
             probe again",
            host.unwrap_or_default()
        )),
    }
}
