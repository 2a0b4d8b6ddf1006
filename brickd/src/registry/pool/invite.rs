//! Peers come and go: `peer probe` and `peer detach`, from the side of the pool.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use mortar_common::PeerId;
use mortar_common::ids::random_id;
use mortar_proto::control::pool_client::PoolClient;
use mortar_proto::control::{
    BrickIds, Empty, Identity as Greeting, JoinReply, JoinRequest, LeaveRequest,
};
use mortar_proto::registry::{Command, Outcome, Peer, RemovePeer, VolumeStatus, command::What};
use mortar_proto::wire::{self, Speaks};
use tokio::time::Instant;
use tonic::transport::Channel;

use super::{LOOK_MS, put_peer, put_peer_for, refused};
use crate::registry::error::RegistryError;
use crate::registry::names::{is_called, names, same_host};
use crate::registry::newer::Standing;
use crate::registry::node::Node;
use crate::registry::steward::voters_wanted;
use crate::registry::types::{Change, PoolMeta};
use crate::registry::{Inner, Registry};

/// Longest wait for an answer of a peer that is probed, in milliseconds.
const PROBE_MS: u64 = 3000;
/// Longest wait for a peer to join, in milliseconds: it writes to its disk what it is from now on.
const JOIN_MS: u64 = 10_000;
/// Longest wait for a peer that joined to be counted by Raft, in milliseconds. It is in the pool
/// all the same when that takes longer.
const SETTLE_MS: u64 = 5000;

/// How a probe ended well. Displayed, it is what `peer probe` prints.
#[derive(Clone, Debug, PartialEq)]
pub enum Invited {
    /// The peer joined the pool.
    Joined(Peer),
    /// The peer joined the pool, and has something to tell.
    JoinedWith(Peer, String),
    /// The host had lost its data directory: it is a new peer, with the bricks of the old one.
    Returned(Peer),
    /// The host is this one.
    Localhost,
    /// The peer is in the pool already; the name it was probed by.
    Already {
        /// As it was probed.
        host: String,
        /// As it was probed.
        port: u16,
    },
}

impl fmt::Display for Invited {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Invited::Joined(_) => f.write_str("success"),
            Invited::JoinedWith(_, note) => write!(f, "success. {note}"),
            Invited::Returned(peer) => write!(
                f,
                "success. {0} had lost its data directory and is a new peer; it has the bricks of \
                 the old one. Look at 'mortar volume status': a brick that was lost too is filled \
                 by 'mortar volume reset-brick'",
                peer.host
            ),
            Invited::Localhost => f.write_str("Probe on localhost not needed"),
            Invited::Already { host, port } => {
                write!(f, "Host {host} port {port} already in peer list")
            }
        }
    }
}

impl Registry {
    /// The whole of `peer probe` from this side: finds the peer, asks it to join, puts it into the
    /// pool and waits until Raft counts it.
    ///
    /// # Errors
    /// [`RegistryError::Refused`] with the sentence to print, when nothing was changed; else as
    /// [`Registry::propose`].
    pub async fn invite(&self, host: &str, port: u16) -> Result<Invited, RegistryError> {
        let host = host.to_owned();
        self.run(move |inner| async move { inner.invite(&host, port).await })
            .await
    }

    /// Detaches a peer: out of Raft's membership, out of the pool, and told to forget it. With
    /// `force` also when it does not answer.
    ///
    /// # Errors
    /// [`RegistryError::Refused`] with the sentence to print, when nothing was changed; else as
    /// [`Registry::propose`], within about 10 s.
    pub async fn remove(&self, peer: PeerId, force: bool) -> Result<(), RegistryError> {
        self.run(move |inner| async move { inner.remove(peer.0, force).await })
            .await
    }
}

impl Inner {
    async fn greet(&self, host: &str, port: u16) -> Result<(Channel, Greeting), RegistryError> {
        let limit = Duration::from_millis(PROBE_MS);
        let resolved = tokio::time::timeout(limit, tokio::net::lookup_host((host, port))).await;
        let resolved = resolved.is_ok_and(|found| found.is_ok_and(|found| found.count() > 0));
        if !resolved {
            return refused(format!(
                "Probe returned with Name or service not known: '{host}' cannot be resolved to an \
                 address; check the name, DNS and /etc/hosts"
            ));
        }
        let channel = self
            .connections
            .to_host(host, port)
            .map_err(RegistryError::Refused)?;
        let mut client = PoolClient::new(channel.clone());
        let answer = tokio::time::timeout(limit, client.identify(Empty {})).await;
        match answer {
            Ok(Ok(greeting)) => {
                let mut greeting = greeting.into_inner();
                if greeting.generation == 0 && greeting.pool != 0 {
                    // Older ones tell it in another place.
                    let status = tokio::time::timeout(limit, client.status(Empty {})).await;
                    if let Ok(Ok(status)) = status {
                        greeting.generation = status.get_ref().generation;
                    }
                }
                Ok((channel, greeting))
            }
            Ok(Err(status)) => refused(format!(
                "Probe returned with Transport endpoint is not connected: no brickd answers on \
                 {host} port {port} ({}); start it there, or open the port",
                status.message()
            )),
            Err(_late) => refused(format!(
                "Probe returned with Connection timed out: no answer from {host} port {port} in \
                 {PROBE_MS} ms; check the host and its firewall"
            )),
        }
    }

    async fn invite(self: &Arc<Self>, host: &str, port: u16) -> Result<Invited, RegistryError> {
        let (channel, greeting) = match self.greet(host, port).await {
            Ok(greeted) => greeted,
            // A member that is away stays one.
            Err(_) if self.has_member(host, port) => {
                let host = host.to_owned();
                return Ok(Invited::Already { host, port });
            }
            Err(error) => return Err(error),
        };
        let us = (self.local().host, Speaks::ours());
        if let Err(sentence) = wire::agree((&us.0, &us.1), (host, &greeting.speaks())) {
            return refused(sentence);
        }
        if let Some(sentence) = self.refusal_of_level(host, &greeting.speaks()) {
            return refused(sentence);
        }
        if greeting.peer == self.identity().peer {
            return match greeting.process == self.process {
                true => Ok(Invited::Localhost),
                false => refuse_clone(host, &us.0),
            };
        }
        let Ok(_one_at_a_time) = self.pool_lock.try_lock() else {
            return refused(
                "Another transaction is in progress. Please try again after some time.",
            );
        };
        self.found_locked().await?;
        if let Err(error) = self.barrier().await {
            if let Some(Standing::LeftBehind(newer)) = self.node().map(|node| node.standing.get()) {
                return refused(newer.advice(&self.local().host));
            }
            return refused(format!(
                "Cluster quorum is not met. Changing peers is not allowed in this state ({error})"
            ));
        }
        let mut node = self
            .node()
            .ok_or_else(|| RegistryError::stopped("this peer left its pool"))?;
        if self.life().applied.state().members.contains(&greeting.peer) {
            self.add_name(&greeting, host, port).await?;
            return Ok(Invited::Already {
                host: host.to_owned(),
                port,
            });
        }
        let elsewhere = greeting.pool != 0 && greeting.pool != node.pool.pool;
        if elsewhere && (greeting.volumes > 0 || greeting.peers > 1) {
            return refused(format!(
                "{host} is either already part of another cluster or having volumes configured"
            ));
        }
        let old = self.former_peer(greeting.peer, host, port);
        if let Some(old) = &old {
            self.check_gone(old, greeting.peer, host).await?;
        }
        if self.is_to_overtake(&node, &greeting) {
            // The peer hears of a newer generation even if it does not join, and would give way to it.
            let request = self.join_request(&node.pool, &greeting, host, port);
            would_join(channel.clone(), request).await?;
            self.begin_generation(greeting.generation).await?;
            node = self
                .node()
                .ok_or_else(|| RegistryError::stopped("this peer left its pool"))?;
        }
        let request = self.join_request(&node.pool, &greeting, host, port);
        let reply = ask_to_join(channel, request).await?;
        let (peer, note) = match reply.peer {
            Some(peer) if reply.refusal.is_empty() => {
                // An older release gives back only the fields that it knows.
                let level = greeting.speaks().level;
                (Peer { level, ..peer }, reply.note)
            }
            _ if reply.refusal.is_empty() => {
                return refused(format!("{host} gave no answer: probe again"));
            }
            _ => return refused(reply.refusal),
        };
        match old {
            None => {
                self.admit(&node.pool, put_peer(peer.clone()), peer.clone())
                    .await?;
                Ok(match note.is_empty() {
                    true => Invited::Joined(peer),
                    false => Invited::JoinedWith(peer, note),
                })
            }
            Some(old) => {
                let peer = Peer {
                    host: old.host,
                    other_names: old.other_names,
                    ..peer
                };
                let put = put_peer_for(peer.clone(), old.id);
                self.admit(&node.pool, put, peer.clone()).await?;
                Ok(Invited::Returned(peer))
            }
        }
    }

    fn has_member(&self, host: &str, port: u16) -> bool {
        let life = self.life();
        let state = life.applied.state();
        let mut members = state
            .members
            .iter()
            .filter_map(|id| state.view.peers.get(id));
        members.any(|peer| is_called(peer, host) && peer.port == u32::from(port))
    }

    /// Whether a host of this pool was recovered too, without this peer, and this one can take it in
    /// under a newer generation than both: clients believe the newest that they have seen.
    fn is_to_overtake(&self, node: &Node, greeting: &Greeting) -> bool {
        let is_other = greeting.pool == node.pool.pool
            && greeting.generation_id != node.pool.generation_id
            && greeting.generation >= node.pool.generation;
        let metrics = node.metrics();
        is_other && metrics.membership_config.membership().nodes().count() == 1
    }

    /// The peer that was at this address before the one that answers there now: nothing of it is
    /// left but what the pool knows of it.
    fn former_peer(&self, answers: u64, host: &str, port: u16) -> Option<Peer> {
        let life = self.life();
        let state = life.applied.state();
        let was_there = |peer: &&Peer| peer.port == u32::from(port) && peer.id != answers;
        let peers = || state.view.peers.values().filter(was_there);
        let by_first_name = peers().find(|peer| same_host(&peer.host, host));
        by_first_name
            .or_else(|| peers().find(|peer| is_called(peer, host)))
            .cloned()
    }

    /// Refuses when a former peer may live: a name that now leads to another host proves nothing.
    /// It is gone when it answers at none of its names, and the host that the pool knows it by is
    /// the one that was probed.
    async fn check_gone(&self, old: &Peer, answers: u64, host: &str) -> Result<(), RegistryError> {
        let port = u16::try_from(old.port).unwrap_or_default();
        let asks = names(old)
            .filter(|name| !same_host(name, host))
            .map(|name| async move {
                let greeted = self.greet(name, port).await.ok();
                (name, greeted.map(|(_, greeting)| greeting.peer))
            });
        let told = futures::future::join_all(asks).await;
        if let Some((name, _)) = told.iter().find(|(_, peer)| *peer == Some(old.id)) {
            return refused(format!(
                "{host} is a name of the peer {}, which still answers on {name}, but another host \
                 answers on {host} now: correct {host} in DNS and /etc/hosts, or probe the new host \
                 by a name of its own",
                old.host
            ));
        }
        let is_its_host = |(name, peer): &(&str, Option<u64>)| {
            !same_host(name, &old.host) || *peer == Some(answers)
        };
        if !told.iter().all(is_its_host) {
            return refused(format!(
                "{host} is another name of the peer {0}, but what answers there does not answer on \
                 {0}, so that peer may still live: probe {0} if it has lost its data directory, or \
                 probe the new host by a name of its own",
                old.host
            ));
        }
        Ok(())
    }

    /// A member answered by this name: remembers it. Where it does not answer by the name that the pool has
    /// for it, its host has another address now, and the pool uses this one.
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
        let answers = self.greet(&peer.host, port).await;
        let member = answers.ok().map(|(_, greeting)| greeting);
        if let Some(member) = member.filter(|member| member.peer == probed.peer) {
            if member.process != probed.process {
                return refuse_clone(host, &peer.host);
            }
            if is_called(&peer, host) {
                return Ok(());
            }
            peer.other_names.push(host.to_owned());
        } else {
            peer.other_names.retain(|name| !same_host(name, host));
            let old = std::mem::replace(&mut peer.host, host.to_owned());
            tracing::info!("{old} is reached as {host} from now on");
            peer.other_names.push(old);
        }
        self.put(put_peer(peer)).await.map(drop)
    }

    async fn put(self: &Arc<Self>, command: Command) -> Result<Outcome, RegistryError> {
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
            let applied = self.life().applied;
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
            let applied = self.life().applied;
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
                level: greeting.speaks().level,
            }),
            members,
            wire_version: wire::OLDEST,
            program: Some(wire::ours()),
            index: self.log_applied(),
            bricks: Some(bricks),
            stopped,
            asks_only: false,
        }
    }

    /// Puts a peer that agreed to join into the pool; sends it away again if that is refused.
    async fn admit(
        self: &Arc<Self>,
        pool: &PoolMeta,
        put: Command,
        peer: Peer,
    ) -> Result<(), RegistryError> {
        let outcome = match self.put(put).await {
            Ok(outcome) => outcome,
            Err(error) => {
                if !matches!(error, RegistryError::Unknown { .. }) {
                    self.send_away(pool, &peer, self.log_applied() + 1).await;
                }
                return Err(error);
            }
        };
        if !outcome.refusal.is_empty() {
            self.send_away(pool, &peer, self.log_applied() + 1).await;
            return refused(outcome.refusal);
        }
        let deadline = Instant::now() + Duration::from_millis(SETTLE_MS);
        while Instant::now() < deadline {
            let Some(node) = self.node() else { break };
            let metrics = node.metrics();
            let membership = metrics.membership_config.membership();
            let voters = membership.voter_ids().count();
            let settled = voters_wanted(membership.nodes().count()) == voters;
            if membership.get_node(&peer.id).is_some()
                && settled
                && membership.get_joint_config().len() == 1
            {
                break;
            }
            tokio::time::sleep(Duration::from_millis(LOOK_MS)).await;
        }
        if let Some(node) = self.node() {
            node.standing.joined(peer.id);
        }
        tracing::info!("{} joined the pool", peer.host);
        Ok(())
    }

    async fn remove(self: &Arc<Self>, id: u64, force: bool) -> Result<(), RegistryError> {
        let Ok(_one_at_a_time) = self.pool_lock.try_lock() else {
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
        if !force && self.ask_status(id).await.is_none() {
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
        let at = self.life().applied.state().detached_at(id);
        self.send_away(&node.pool, &peer, at.unwrap_or_else(|| self.log_applied()))
            .await;
        tracing::info!("{} was detached from the pool", peer.host);
        Ok(())
    }

    /// Tells a peer that it is no member any more. If it does not hear it, it will be told when it
    /// next speaks to a member.
    async fn send_away(&self, pool: &PoolMeta, peer: &Peer, index: u64) {
        let request = LeaveRequest {
            pool: pool.pool,
            generation_id: pool.generation_id,
            index,
        };
        let Ok(channel) = self.connections.channel(peer) else {
            return;
        };
        let limit = Duration::from_millis(PROBE_MS);
        let told = tokio::time::timeout(limit, PoolClient::new(channel).leave(request)).await;
        if !matches!(told, Ok(Ok(_))) {
            tracing::info!("{} could not be told that it was detached", peer.host);
        }
    }
}

fn refuse_clone<T>(host: &str, original: &str) -> Result<T, RegistryError> {
    refused(format!(
        "{host} is a clone of {original}, with the same identity: stop brickd on {host}, remove its \
         data directory (/var/lib/mortar by default), start it, and probe again"
    ))
}

/// Refuses when the peer would not join a newer generation of its pool. One of an older release is not asked.
async fn would_join(channel: Channel, request: JoinRequest) -> Result<(), RegistryError> {
    let ask = JoinRequest {
        asks_only: true,
        generation: u64::MAX,
        generation_id: 0,
        ..request
    };
    let reply = ask_to_join(channel, ask).await?;
    match reply.judged && !reply.refusal.is_empty() {
        true => refused(reply.refusal),
        false => Ok(()),
    }
}

async fn ask_to_join(channel: Channel, request: JoinRequest) -> Result<JoinReply, RegistryError> {
    let limit = Duration::from_millis(JOIN_MS);
    let host = request.you.as_ref().map(|you| you.host.clone());
    match tokio::time::timeout(limit, PoolClient::new(channel).join(request)).await {
        Ok(Ok(reply)) => Ok(reply.into_inner()),
        Ok(Err(status)) => refused(format!(
            "Probe returned with {}: probe again",
            status.message()
        )),
        Err(_late) => refused(format!(
            "Probe returned with Connection timed out: {} did not finish joining in {JOIN_MS} ms; \
             probe again",
            host.unwrap_or_default()
        )),
    }
}
