//! Pool membership: creating, joining, leaving and recovering a pool.
//!
//! Delayed messages cannot undo a newer membership: each membership carries the inviter's log index
//! (`joined_at`), each leave request carries the index of the removal, and the older one is
//! ignored. A peer that leaves takes a new id, so Raft never sees one id with two logs.

mod introduce;
mod invite;
mod restore;

pub use invite::ProbeOutcome;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use mortar_common::ids::random_id;
use mortar_proto::control::{Done, JoinReply, JoinRequest, LeaveRequest};
use mortar_proto::registry::command::What;
use mortar_proto::registry::{
    Command, FoundPool, NewGeneration, Peer, Policy, PutPeer, View, VolumeStatus,
};
use mortar_proto::wire::{self, VersionSupport};
use tokio::time::Instant;

use super::disk::{Key, Put, to_json};
use super::error::RegistryError;
use super::generations::{GenerationStatus, NewerGeneration};
use super::identity::Identity;
use super::network::address;
use super::propose::Attempt;
use super::state::{State, revisions};
use super::types::{Change, PoolMeta};
use super::{LocalPeer, Registry};
use crate::auth::policy_of;

/// Polling interval while waiting for a condition, in milliseconds.
const POLL_MS: u64 = 20;
/// Timeout for committing a generation's bootstrap commands, in milliseconds.
const BOOTSTRAP_TIMEOUT_MS: u64 = 5000;
/// Delay between bootstrap attempts, in milliseconds.
const BOOTSTRAP_RETRY_MS: u64 = 500;

impl Registry {
    /// Handles another peer's request that this peer join its pool. Joining discards this peer's
    /// own registry state. If `request.asks_only` is set, only checks whether the join would be
    /// accepted. A rejection is reported in the reply.
    pub async fn join(&self, request: JoinRequest) -> JoinReply {
        let judged = request.asks_only;
        let joined = self
            .run(move |inner| async move { inner.join(request).await })
            .await;
        match joined {
            Ok((peer, note)) => JoinReply {
                peer: Some(peer),
                note,
                judged,
                ..JoinReply::default()
            },
            Err(error) => JoinReply {
                refusal: error.to_string(),
                judged,
                ..JoinReply::default()
            },
        }
    }

    /// Implements `registry recover`, for use after quorum is lost: starts a new Raft cluster (a
    /// new pool generation) from this peer's latest state, with this peer as the only member. The
    /// other peers rejoin when they are probed. `stored` are the policies in this host's bricks.
    ///
    /// # Errors
    /// [`RegistryError::Refused`] if `force` is false, this peer is in no pool, the registry has
    /// quorum, or another peer has already recovered the pool and is reachable.
    pub fn recover(
        &self,
        force: bool,
        stored: Vec<Policy>,
    ) -> BoxFuture<'_, Result<(), RegistryError>> {
        Box::pin(self.run(move |inner| async move { inner.recover(force, &stored).await }))
    }
}

fn refused<T>(message: impl Into<String>) -> Result<T, RegistryError> {
    Err(RegistryError::Refused(message.into()))
}

fn put_peer(peer: Peer) -> Command {
    put_peer_replacing(peer, 0, String::new())
}

/// Builds the registry command that adds `peer` in place of the peer with the id `replaces` (0 for
/// none). `key` identifies the peer's key in a secured pool; if it is empty, the registered keys
/// are unchanged.
fn put_peer_replacing(peer: Peer, replaces: u64, key: String) -> Command {
    let put = PutPeer {
        peer: Some(peer),
        replaces,
        key,
    };
    Command {
        what: Some(What::PutPeer(put)),
    }
}

impl LocalPeer {
    fn check_running(&self) -> Result<(), RegistryError> {
        match *self.stopping.borrow() {
            true => Err(RegistryError::stopped("it was shut down")),
            false => Ok(()),
        }
    }

    /// Creates a single-peer pool if this peer is not in a pool yet.
    pub(super) async fn ensure_pool(self: &Arc<Self>) -> Result<(), RegistryError> {
        if self.node().is_some() {
            return Ok(());
        }
        let _pool_guard = self.pool_lock.lock().await;
        self.ensure_pool_locked().await
    }

    async fn ensure_pool_locked(self: &Arc<Self>) -> Result<(), RegistryError> {
        self.check_running()?;
        if self.node().is_some() {
            return Ok(());
        }
        let pool = random_id();
        let meta = PoolMeta {
            peer: self.identity().peer,
            pool,
            generation: 1,
            generation_id: random_id(),
            joined_at: 0,
            founding: vec![
                Command {
                    what: Some(What::FoundPool(FoundPool { pool })),
                },
                put_peer(self.local()),
            ],
        };
        self.bootstrap(meta, State::default()).await?;
        tracing::info!("created a new pool with this peer as its only member");
        Ok(())
    }

    /// Initializes Raft and commits the initial commands of a new or recovered pool, then records
    /// the completion in the registry database. Does nothing if there is no Raft node or no such
    /// commands are pending. Can be repeated after a crash.
    async fn finish_bootstrap(self: &Arc<Self>) -> Result<(), RegistryError> {
        let Some(node) = self.node() else {
            return Ok(());
        };
        if node.is_bootstrapped() {
            return Ok(());
        }
        node.initialize(address(&self.local()))
            .await
            .map_err(RegistryError::stopped)?;
        let deadline = Instant::now() + Duration::from_millis(BOOTSTRAP_TIMEOUT_MS);
        for command in &node.pool.founding {
            let change = Change {
                id: 0,
                command: command.clone(),
            };
            while !matches!(
                self.commit(&node, &change, deadline).await?,
                Attempt::Decided(_)
            ) {
                if Instant::now() >= deadline {
                    return Err(RegistryError::NoLeader {
                        reachable: 1,
                        voters: 1,
                    });
                }
                tokio::time::sleep(Duration::from_millis(POLL_MS)).await;
            }
        }
        node.set_bootstrapped();
        let done = PoolMeta {
            founding: Vec::new(),
            ..node.pool.clone()
        };
        let bytes = to_json(&done).map_err(RegistryError::stopped)?;
        let written = self
            .instance()
            .disk
            .write_durable(vec![Put::Meta(Key::Pool, bytes)])
            .await;
        written.map_err(|error| RegistryError::storage(&self.file(), error))
    }

    /// Spawns a task that retries the bootstrap of this peer's new or recovered pool until it
    /// completes. The registry accepts no other commands until the bootstrap is complete.
    pub(super) fn spawn_finish_bootstrap(self: &Arc<Self>) {
        let inner = Arc::downgrade(self);
        mortar_sys::task::spawn(async move {
            while let Some(inner) = inner.upgrade() {
                match inner.finish_bootstrap().await {
                    Ok(()) => return,
                    Err(_) if *inner.stopping.borrow() => return,
                    Err(error) => {
                        tracing::info!(
                            "pool bootstrap is incomplete (the initial state of the new or \
                             recovered registry is not committed yet) and will be retried: \
                             {error}"
                        )
                    }
                }
                drop(inner);
                tokio::time::sleep(Duration::from_millis(BOOTSTRAP_RETRY_MS)).await;
            }
        });
    }

    /// Returns the index of the last Raft log entry applied on this peer, or 0 if there is none.
    fn log_applied(&self) -> u64 {
        let applied = self.node().and_then(|node| node.metrics().last_applied);
        applied.map_or(0, |log_id| log_id.index)
    }

    async fn join(self: &Arc<Self>, request: JoinRequest) -> Result<(Peer, String), RegistryError> {
        let Ok(_pool_guard) = self.pool_lock.try_lock() else {
            return refused(
                "another pool operation, such as a probe or detach, is running on the probed \
                 host: try again later",
            );
        };
        self.check_running()?;
        let identity = self.identity();
        let invitee = request.you.clone().unwrap_or_default();
        let inviter = request.inviter.as_ref();
        let inviter = inviter.map_or("the inviting peer", |inviter| inviter.host.as_str());
        let us = (invitee.host.as_str(), &VersionSupport::ours());
        if let Err(message) = wire::negotiate(us, (inviter, &request.version_support())) {
            return refused(message);
        }
        let names_a_pool = request.pool != 0 && (request.generation_id != 0 || request.asks_only);
        if invitee.id != identity.peer || !names_a_pool {
            return refused(format!(
                "the peer identity of {} changed during the probe: probe again",
                invitee.host
            ));
        }
        let joined = self.check_join(&request, &invitee.host)?;
        if request.asks_only {
            return Ok((invitee, String::new()));
        }
        let note = self.join_notice(&request, &invitee.host);
        let identity = match joined {
            JoinMode::AlreadyJoined => identity,
            JoinMode::KeepIdentity => {
                self.enter_pool(&request, identity.clone()).await?;
                identity
            }
            JoinMode::NewIdentity => {
                let renewed = self.renew_identity()?;
                self.enter_pool(&request, renewed.clone()).await?;
                renewed
            }
        };
        self.replace_policy(request.policy).await?;
        let peer = Peer {
            id: identity.peer,
            uuid: identity.uuid,
            ..invitee
        };
        Ok((peer, note))
    }

    /// Returns a warning that lists what this host stops serving by joining the pool that sent
    /// `request`, or "" if there is nothing to list. The warning names local bricks that are
    /// unknown to that pool, and volumes that run here but are stopped in that pool. `me` is this
    /// host's name.
    fn join_notice(&self, request: &JoinRequest, me: &str) -> String {
        let mut notes = Vec::from_iter(self.security_notice(request, me));
        let left = self.bricks_unknown_to_inviter(request);
        if !left.is_empty() {
            notes.push(format!(
                "{me} has bricks that this registry does not list: {}. They are left untouched. \
                 Those that were added to a listed volume return to it within a minute: check \
                 'mortar volume info'. The others are not served; copy any data that you still need \
                 from them",
                left.join(", ")
            ));
        }
        let applied = self.instance().applied;
        let state = applied.state();
        let is_started = |name: &&String| {
            let volume = state.view.volumes.get(*name);
            volume.is_some_and(|volume| volume.status() == VolumeStatus::VolumeStarted)
        };
        for name in request.stopped.iter().filter(is_started) {
            notes.push(format!(
                "volume {name} was running on {me} but is stopped in this pool: run 'mortar \
                 volume start {name}' to start it"
            ));
        }
        notes.join(". ")
    }

    /// Lists the local bricks that the inviting pool does not have, each as "PATH of volume NAME".
    /// Such bricks can exist if the pool was recovered without this host. The list is empty if this
    /// peer is in no pool or `request` carries no brick list.
    fn bricks_unknown_to_inviter(&self, request: &JoinRequest) -> Vec<String> {
        let (Some(node), Some(known)) = (self.node(), &request.bricks) else {
            return Vec::new();
        };
        let me = node.pool.peer;
        let applied = self.instance().applied;
        let state = applied.state();
        let volumes = state.view.volumes.values();
        let bricks = volumes.flat_map(|volume| volume.bricks.iter().map(move |it| (volume, it)));
        bricks
            .filter(|(_, brick)| brick.peer == me && !known.ids.contains(&brick.id))
            .map(|(volume, brick)| format!("{} of volume {}", brick.path, volume.name))
            .collect()
    }

    async fn enter_pool(
        self: &Arc<Self>,
        request: &JoinRequest,
        identity: Identity,
    ) -> Result<(), RegistryError> {
        let meta = PoolMeta {
            peer: identity.peer,
            pool: request.pool,
            generation: request.generation,
            generation_id: request.generation_id,
            joined_at: request.index,
            founding: Vec::new(),
        };
        self.reset_instance(Some(meta), State::default()).await?;
        self.record_levels(&request.members);
        let inviter = request
            .inviter
            .as_ref()
            .map_or("", |inviter| inviter.host.as_str());
        tracing::info!("joined the pool of {inviter}");
        Ok(())
    }

    /// Validates an invitation to join a pool, and returns whether this peer keeps its id, needs a
    /// new one, or has already joined. Fails if this peer is an established member of that pool, or
    /// if joining would discard its own peers or volumes. `host` names this peer in errors.
    fn check_join(&self, request: &JoinRequest, host: &str) -> Result<JoinMode, RegistryError> {
        let Some(node) = self.node() else {
            return Ok(JoinMode::KeepIdentity);
        };
        let mine = &node.pool;
        if mine.generation_id == request.generation_id {
            let applied = self.log_applied();
            let listed = request.members.iter().any(|member| member.id == mine.peer);
            return if applied == 0 && request.index >= mine.joined_at {
                Ok(JoinMode::AlreadyJoined)
            } else if request.index > applied.max(mine.joined_at) && !listed {
                Ok(JoinMode::NewIdentity)
            } else {
                refused(format!("{host} is already in the pool"))
            };
        }
        if mine.pool == request.pool {
            let metrics = node.metrics();
            let members = metrics.membership_config.membership().nodes().count();
            let is_sole_member = members == 1;
            if is_sole_member && let [left, ..] = &self.bricks_unknown_to_inviter(request)[..] {
                return refused(format!(
                    "{host} serves {left}, which this pool does not have: its data would become \
                     inaccessible. Copy the data from a mount of {host}, delete the volume there, \
                     and probe again"
                ));
            }
            return if request.generation > mine.generation || is_sole_member {
                Ok(JoinMode::KeepIdentity)
            } else if request.generation == mine.generation {
                refused(format!(
                    "the registry was recovered separately on {host}, which has other peers: run \
                     'mortar peer detach HOST' on {host} for each of them, then probe again"
                ))
            } else {
                refused(format!(
                    "{host} belongs to a more recent recovery of this pool (generation {}) and \
                     has other peers: probe in the other direction, by running 'mortar peer \
                     probe' there for each peer of this host's pool",
                    mine.generation
                ))
            };
        }
        let applied = self.instance().applied;
        let state = applied.state();
        if state.view.peers.len() > 1 || !state.view.volumes.is_empty() {
            return refused(format!(
                "{host} is either already part of another cluster or having volumes configured"
            ));
        }
        Ok(JoinMode::KeepIdentity)
    }

    pub(super) fn renew_identity(&self) -> Result<Identity, RegistryError> {
        let renewed = Identity::renew(self.data_dir())?;
        let mut identity = self.identity.lock();
        *identity = renewed.clone();
        Ok(renewed)
    }

    /// Handles the notification that this peer was detached from its pool: takes a new peer id and
    /// wipes the registry state.
    ///
    /// If `request` predates this peer's join or comes from another Raft cluster, changes nothing
    /// and returns a reply with `failed` set.
    pub(super) async fn leave(
        self: &Arc<Self>,
        request: &LeaveRequest,
    ) -> Result<Done, RegistryError> {
        let _pool_guard = self.pool_lock.lock().await;
        let ignored = Done {
            failed: true,
            message:
                "request to leave the pool ignored: it is stale, or this peer is not in that pool"
                    .to_owned(),
        };
        let Some(node) = self.node() else {
            return Ok(ignored);
        };
        if node.pool.generation_id != request.generation_id || request.index <= node.pool.joined_at
        {
            return Ok(ignored);
        }
        self.check_running()?;
        self.renew_identity()?;
        self.reset_instance(None, State::default()).await?;
        self.replace_policy(None).await?;
        tracing::info!("this peer was detached from the pool {:016x}", request.pool);
        Ok(Done::default())
    }

    /// Spawns a task that leaves `pool`, after a member reported that this peer was detached at log
    /// index `at`. The task takes a new peer id and wipes the registry state, unless the report is
    /// stale.
    pub(super) fn handle_detachment(self: &Arc<Self>, pool: &PoolMeta, at: u64) {
        let request = LeaveRequest {
            pool: pool.pool,
            generation_id: pool.generation_id,
            index: at,
        };
        let inner = Arc::clone(self);
        mortar_sys::task::spawn(async move {
            if let Err(error) = inner.leave(&request).await {
                tracing::info!(
                    "this peer was detached from the pool but failed to reset its identity and \
                     registry state: {error}"
                );
            }
        });
    }

    async fn recover(
        self: &Arc<Self>,
        force: bool,
        stored: &[Policy],
    ) -> Result<(), RegistryError> {
        let Some(node) = self.node() else {
            return refused("this peer is in no pool: there is nothing to recover");
        };
        if !force {
            return refused(
                "recovery would restart the registry from this peer's last known state, with \
                 this peer as the only member. Every other peer must then be probed again, and \
                 changes known only to them are lost. Use --force if quorum cannot be restored",
            );
        }
        if let GenerationStatus::Superseded(newer) = self.poll_generations(&node, 0).await {
            self.check_generation_unreachable(&newer).await?;
        } else if self.barrier().await.is_ok() {
            return refused("the registry has a quorum: there is nothing to recover");
        }
        let _pool_guard = self.pool_lock.lock().await;
        self.check_running()?;
        self.start_generation(0, stored).await
    }

    /// Fails if another peer has already recovered the pool, as described by `newer`, and is still
    /// reachable. This peer should then rejoin that pool instead of recovering again.
    async fn check_generation_unreachable(
        &self,
        newer: &NewerGeneration,
    ) -> Result<(), RegistryError> {
        if !self.is_generation_reachable(newer).await {
            return Ok(());
        }
        let (host, me) = (&newer.host, self.local().host);
        refused(format!(
            "the pool was already recovered and is running without this peer, at generation {} \
             on {host}: run 'mortar peer probe {me}' there. To continue from this peer's state \
             instead, first stop brickd on {host}",
            newer.generation
        ))
    }

    /// Re-creates the registry as a new Raft cluster with this peer as its only member, as
    /// `registry recover` does. The contents carry over, including uncommitted log entries. The new
    /// cluster's generation (recovery count) is higher than `after` and than every generation that
    /// this peer knows of.
    pub(super) async fn start_generation(
        self: &Arc<Self>,
        after: u64,
        stored: &[Policy],
    ) -> Result<(), RegistryError> {
        let Some(node) = self.node() else {
            return Err(RegistryError::stopped("this peer is no longer in a pool"));
        };
        let mut view = node.state_with_uncommitted(&self.instance().applied).view;
        let reported = match node.generation_tracker.get() {
            GenerationStatus::Superseded(newer) => newer.generation,
            GenerationStatus::Current | GenerationStatus::Unknown => 0,
        };
        let known = [after, reported, node.pool.generation, view.generation];
        let generation = known
            .into_iter()
            .max()
            .unwrap_or_default()
            .saturating_add(1);
        self.merge_known_revocations(&mut view, stored).await;
        self.bootstrap_generation((node.pool.pool, generation), view, self.local(), 0)
            .await
    }

    /// Wipes the registry database and starts a new Raft cluster with this peer, `me`, as its only
    /// member. Used to recover or restore the pool with the id `pool`.
    ///
    /// - `generation`: the pool's new generation number, which increases with each recovery.
    /// - `view`: the initial contents of the registry.
    /// - `replaces`: the id of a former peer whose bricks `me` takes over, or 0 for none.
    async fn bootstrap_generation(
        self: &Arc<Self>,
        (pool, generation): (u64, u64),
        mut view: View,
        me: Peer,
        replaces: u64,
    ) -> Result<(), RegistryError> {
        revisions::restart(&mut view, random_id());
        let key = view
            .security
            .as_ref()
            .map(|_| self.authenticator.key())
            .transpose()?;
        let key = key
            .map(|it| it.fingerprint().to_string())
            .unwrap_or_default();
        let next = NewGeneration {
            generation,
            view: Some(view.clone()),
        };
        let meta = PoolMeta {
            peer: me.id,
            pool,
            generation,
            generation_id: random_id(),
            joined_at: 0,
            founding: vec![
                Command {
                    what: Some(What::NewGeneration(next)),
                },
                put_peer_replacing(me, replaces, key),
            ],
        };
        self.bootstrap(meta, State::from_view(view)).await?;
        tracing::info!(
            "recovery re-created the registry with this peer as its only member; this is \
             generation {generation} of pool {pool:016x} (each recovery starts a new generation)"
        );
        Ok(())
    }

    async fn bootstrap(
        self: &Arc<Self>,
        meta: PoolMeta,
        state: State,
    ) -> Result<(), RegistryError> {
        let policy = policy_of(&state.view);
        self.reset_instance(Some(meta), state).await?;
        let replaced = self.replace_policy(policy).await;
        let result = self.finish_bootstrap().await;
        if result.is_err() {
            self.spawn_finish_bootstrap();
        }
        result.and(replaced)
    }
}

/// How a peer joins the inviting pool.
enum JoinMode {
    /// It has already accepted this or another invitation and is waiting for the leader's first
    /// message.
    AlreadyJoined,
    /// With its current id.
    KeepIdentity,
    /// With a new id, because it was a member and was detached.
    NewIdentity,
}
