//! The peer registry: a small Raft-replicated store of peers, volumes, bricks, options and epochs.
//!
//! A brickd that has never joined a pool has an empty view. The first proposal or probe issued *on*
//! it creates a single-peer pool; a probe *of* it adds it to the prober's pool. A probe also
//! succeeds if its own pool has no other peer and no volume.
//!
//! The view is this peer's applied state: it is readable without quorum and may be stale.
//! [`Registry::barrier`] brings it up to date. Any peer can submit changes through
//! [`Registry::propose`].
//!
//! Raft runs on a dedicated thread and writes through another, so that neither a busy brick nor a
//! slow disk delays a heartbeat.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod auth;
mod catch_up;
mod connect;
mod connectivity;
mod disk;
mod error;
mod generations;
mod host_names;
mod identity;
mod leader_placement;
mod levels;
mod local_bricks;
mod log;
mod membership;
mod network;
mod node;
mod peer_clocks;
mod pool;
mod preallocated_file;
mod propose;
mod quorum_checks;
mod raft_messages;
mod revocations;
mod rollback_detection;
mod rollback_gate;
pub mod samples;
mod serve;
mod service_locks;
mod state;
mod state_machine;
mod status;
mod stored_members;
mod transport;
mod types;
pub mod upgrade;
pub mod view_json;
mod view_stream;

use std::collections::BTreeSet;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::future::BoxFuture;
use mortar_common::cancellation::always;
use mortar_common::{PeerId, StillWanted};
use mortar_proto::registry::{Command, Outcome, Peer, View};
use mortar_proto::wire;
use mortar_sys::task::{run_on, spawn_on};
use mortar_sys::{Mutex, RwLock};
use tokio::runtime::{Handle, Runtime};
use tokio::sync::watch;

use crate::auth::Authenticator;
use disk::{Disk, Stored};
use identity::Identity;
use node::Node;
use rollback_gate::{RollbackGate, StartupState};
use state::State;
use state_machine::AppliedState;
use transport::GrpcTransport;
use types::PoolMeta;

pub use connect::{CONNECT_TIMEOUT_MS, Connections};
pub use connectivity::{ANOTHER_PEER, NEW_PEER};
pub use error::RegistryError;
pub use generations::{GenerationStatus, NewerGeneration};
pub use host_names::has_host_name;
pub use local_bricks::{LocalBricks, RefusedConnections};
pub use network::address;
pub use node::Timing;
pub use pool::ProbeOutcome;
pub use serve::{RaftService, RegistryService, services};
pub use service_locks::ServiceLockApi;
pub use state::geo::check_primary;
pub use state::{
    ANCESTRY_MAX, BRICKS_MAX, NOT_SECURED, PEERS_MAX, VOLUMES_MAX, apply, check_client_name,
    command_levels, definition, revisions,
};
pub use state::{check_no_snapshots, obstacle_to_maintenance, quotas_disabled};
pub use stored_members::StoredMembers;

/// Number of worker threads that run Raft. A second worker would be woken by every timer and
/// message. No task may block while a Raft node runs.
const THREADS: usize = 1;
/// Name of the registry database in the data directory.
const FILE: &str = "registry.redb";

/// Host-specific settings of the registry.
#[derive(Clone, Debug)]
pub struct RegistryConfig {
    /// Directory that holds `identity` and `registry.redb`. An empty directory yields a new peer.
    pub data_dir: PathBuf,
    /// Host name that other peers use to reach this host.
    pub advertise_host: String,
    /// Port that other peers use to reach this host.
    pub port: u16,
    /// Raft timeouts and log compaction thresholds.
    pub timing: Timing,
}

/// Handle to this peer's registry. Clones refer to the same registry.
#[derive(Clone)]
pub struct Registry {
    inner: Arc<LocalPeer>,
    threads: Arc<OwnedRuntime>,
}

/// Owns the runtime and shuts it down without blocking, so the last handle can be dropped anywhere.
struct OwnedRuntime(Option<Runtime>);

impl Drop for OwnedRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// State shared by all parts of the registry.
pub(crate) struct LocalPeer {
    config: RegistryConfig,
    identity: Mutex<Identity>,
    /// Random process id. Distinguishes hosts cloned from one image, which share the identity.
    process: u64,
    authenticator: Arc<Authenticator>,
    instance: RwLock<RaftInstance>,
    connections: Connections,
    /// Dedicated Raft connections, so that heartbeats never queue behind other traffic.
    raft_connections: Connections,
    /// Serializes pool operations on this peer: create, join, leave, probe and detach.
    pool_lock: tokio::sync::Mutex<()>,
    /// Serializes the leader's changes to the Raft membership.
    membership_lock: tokio::sync::Mutex<()>,
    catch_up: catch_up::CatchUp,
    quorum_checks: quorum_checks::QuorumChecks,
    confirmations: Mutex<service_locks::Confirmations>,
    stopping: watch::Sender<bool>,
    /// Signals the view streams, which subscribe to it, that this peer's view may be stale.
    isolated: watch::Sender<()>,
}

/// Storage, applied state and Raft node for this peer's membership in one pool generation.
#[derive(Clone)]
struct RaftInstance {
    disk: Disk,
    applied: AppliedState,
    /// `None` if this peer is in no pool.
    node: Option<Arc<Node>>,
}

impl Registry {
    /// Opens or creates the registry in the data directory and spawns its background tasks. If this
    /// peer belongs to a pool, also starts its Raft node. If the database or the identity file is
    /// missing, the host starts as a new peer outside any pool.
    ///
    /// # Errors
    /// [`RegistryError::Storage`] if the data directory is unusable.
    pub fn start(config: RegistryConfig) -> BoxFuture<'static, Result<Self, RegistryError>> {
        // An `async fn` is compiled again in each crate that awaits it. This one contains all of Raft.
        Box::pin(Self::open(config))
    }

    async fn open(config: RegistryConfig) -> Result<Self, RegistryError> {
        mortar_common::private::directory(&config.data_dir)
            .map_err(|error| RegistryError::storage(&config.data_dir, error))?;
        // A lost Raft log must never be recreated under the same peer id.
        let database = config.data_dir.join(FILE);
        let has_log = match std::fs::metadata(&database) {
            Ok(metadata) => metadata.len() > 0,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => false,
            Err(error) => return Err(RegistryError::storage(&database, error)),
        };
        let identity = match has_log {
            true => Identity::load_or_create(&config.data_dir)?,
            false => Identity::renew(&config.data_dir)?,
        };
        let runtime = mortar_sys::runtime("registry", THREADS).map_err(RegistryError::stopped)?;
        let handle = runtime.handle().clone();
        let threads = Arc::new(OwnedRuntime(Some(runtime)));
        let inner = run_on(&handle, LocalPeer::open(config, identity, handle.clone()))
            .await
            .map_err(RegistryError::stopped)??;
        spawn_on(&handle, membership::run(Arc::downgrade(&inner)));
        spawn_on(&handle, leader_placement::run(Arc::downgrade(&inner)));
        spawn_on(&handle, levels::run(Arc::downgrade(&inner)));
        spawn_on(&handle, generations::run(Arc::downgrade(&inner)));
        spawn_on(&handle, service_locks::run(Arc::downgrade(&inner)));
        spawn_on(
            &handle,
            view_stream::detect_isolation(Arc::downgrade(&inner)),
        );
        Ok(Registry { inner, threads })
    }

    /// Returns the directory that holds this peer's persistent state.
    pub fn data_dir(&self) -> &Path {
        self.inner.data_dir()
    }

    /// Returns this peer's local copy of the registry (peers, volumes, epochs). Needs no quorum, so
    /// it may be stale.
    pub fn view(&self) -> Arc<View> {
        self.inner.instance().applied.view()
    }

    /// Subscribes to registry view updates. Consecutive updates may be coalesced.
    pub fn subscribe(&self) -> watch::Receiver<Arc<View>> {
        self.inner.instance().applied.subscribe()
    }

    /// Returns whether this peer's registry is obsolete because `registry recover` on another peer
    /// has re-created the Raft cluster without it. After a restart, the status may be `Unknown`
    /// until the other peers are polled. A peer outside any pool is `Current`.
    pub fn generation_status(&self) -> GenerationStatus {
        let node = self.inner.node();
        node.map_or(GenerationStatus::Current, |node| {
            node.generation_tracker.get()
        })
    }

    /// Returns the ids of peers that a `registry recover` left in a separate Raft cluster; they
    /// need a new `peer probe` to rejoin. The set is empty if this peer is in no pool, or if its
    /// own registry may be obsolete.
    pub fn peers_in_other_generations(&self) -> BTreeSet<u64> {
        let node = self.inner.node();
        node.map_or_else(BTreeSet::new, |node| {
            node.generation_tracker.peers_in_other_generations()
        })
    }

    /// Returns the number of Raft voters. Returns 0 during a membership change, or if this peer is
    /// in no pool.
    pub fn voters(&self) -> usize {
        self.inner.node().map_or(0, |node| node.voters())
    }

    /// Returns the Raft leader as far as this peer knows, and its term.
    pub fn leader(&self) -> Option<(PeerId, u64)> {
        let metrics = self.inner.node()?.metrics();
        Some((PeerId(metrics.current_leader?), metrics.current_term))
    }

    /// Returns this peer's id. A peer gets a new id when it leaves its pool.
    pub fn id(&self) -> PeerId {
        PeerId(self.inner.identity().peer)
    }

    /// Returns this peer's record in the registry, or a record built from the local settings if it
    /// is not registered.
    pub fn local(&self) -> Peer {
        self.inner.local()
    }

    /// Returns the authenticator, which holds this host's keys and the pool's security policy.
    pub fn authenticator(&self) -> &Arc<Authenticator> {
        &self.inner.authenticator
    }

    /// Returns the shared cache of gRPC channels to other peers.
    pub fn connections(&self) -> &Connections {
        &self.inner.connections
    }

    /// Submits `command` to the Raft leader and returns its outcome. Creates a single-peer pool
    /// first if this peer is in none. Waits, with a timeout, until the local copy of the registry
    /// includes the change. Internal retries never apply the command twice.
    ///
    /// # Errors
    /// After about 2 s (10 s for slow disks or a detach): [`RegistryError::NoQuorum`] or
    /// [`RegistryError::NoLeader`] if nothing was changed, [`RegistryError::Unknown`] if the result
    /// is unknown. A command that the state machine rejects is not an error: the reason is in the
    /// outcome.
    pub fn propose(&self, command: Command) -> BoxFuture<'_, Result<Outcome, RegistryError>> {
        Box::pin(self.run(|inner| async move { inner.propose_until_stop(command, always()).await }))
    }

    /// Performs a linearizable read: returns a copy of the registry that includes every change
    /// committed before the call. A peer that is in no pool returns its local, empty copy.
    ///
    /// # Errors
    /// [`RegistryError::NoQuorum`] or [`RegistryError::NoLeader`] within about 2 s.
    pub fn barrier(&self) -> BoxFuture<'_, Result<Arc<View>, RegistryError>> {
        Box::pin(self.run(|inner| async move { inner.barrier_until_stop().await }))
    }

    /// Submits `command` to the Raft leader and blocks until its outcome is known, like
    /// [`Registry::propose`]. Gives up once `wanted` returns false, unless an earlier attempt may
    /// already have reached a leader.
    ///
    /// # Errors
    /// As [`Registry::propose`], and [`RegistryError::Cancelled`] if cancelled.
    pub fn propose_while(
        &self,
        command: Command,
        wanted: StillWanted,
    ) -> Result<Outcome, RegistryError> {
        self.run_blocking(|inner| async move { inner.propose_until_stop(command, wanted).await })
    }

    /// Returns a copy of the registry that includes every change committed before the call (a
    /// linearizable read). Blocking version of [`Registry::barrier`].
    ///
    /// # Errors
    /// As [`Registry::barrier`].
    pub fn barrier_blocking(&self) -> Result<Arc<View>, RegistryError> {
        self.run_blocking(|inner| async move { inner.barrier_until_stop().await })
    }

    /// Stops the Raft node and closes the database. The in-memory copy of the registry stays
    /// readable.
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let stopped = self.run(|inner| async move {
                inner.stop().await;
                Ok(())
            });
            // Fails only if the runtime has already stopped.
            drop(stopped.await);
        })
    }

    /// Runs `work` on the registry's dedicated tokio runtime and returns its result. `work` runs to
    /// completion even if the caller is cancelled.
    async fn run<T, F, W>(&self, work: W) -> Result<T, RegistryError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, RegistryError>> + Send + 'static,
        W: FnOnce(Arc<LocalPeer>) -> F,
    {
        let done = run_on(&self.handle()?, work(Arc::clone(&self.inner)));
        done.await.map_err(RegistryError::stopped)?
    }

    fn run_blocking<T, F, W>(&self, work: W) -> Result<T, RegistryError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, RegistryError>> + Send + 'static,
        W: FnOnce(Arc<LocalPeer>) -> F,
    {
        let (done, result) = std::sync::mpsc::sync_channel(1);
        let work = work(Arc::clone(&self.inner));
        spawn_on(&self.handle()?, async move {
            // The caller is blocked in `recv` below.
            drop(done.send(work.await));
        });
        result.recv().map_err(RegistryError::stopped)?
    }

    fn handle(&self) -> Result<Handle, RegistryError> {
        let runtime = self.threads.0.as_ref().map(Runtime::handle).cloned();
        runtime.ok_or_else(|| RegistryError::stopped("the registry's tokio runtime has shut down"))
    }
}

impl LocalPeer {
    async fn open(
        config: RegistryConfig,
        identity: Identity,
        runtime: Handle,
    ) -> Result<Arc<Self>, RegistryError> {
        let path = config.data_dir.join(FILE);
        let (disk, stored) =
            Disk::open(&path).map_err(|error| RegistryError::storage(&path, error))?;
        // Sync the directory: the database must survive a power failure along with its identity.
        std::fs::File::open(&config.data_dir)
            .and_then(|dir| dir.sync_all())
            .map_err(|error| RegistryError::storage(&config.data_dir, error))?;
        let authenticator = Authenticator::open(&config.data_dir)?;
        let found = stored.pool.clone();
        let peer = identity.peer;
        let inner = Arc::new(LocalPeer {
            config,
            identity: Mutex::new(identity),
            process: mortar_common::ids::random_id(),
            instance: RwLock::new(RaftInstance {
                disk,
                applied: AppliedState::default(),
                node: None,
            }),
            connections: Connections::new(runtime.clone(), authenticator.dialer().clone()),
            raft_connections: Connections::without_expiry(runtime, authenticator.dialer().clone()),
            authenticator,
            pool_lock: tokio::sync::Mutex::new(()),
            membership_lock: tokio::sync::Mutex::new(()),
            catch_up: catch_up::CatchUp::default(),
            quorum_checks: Default::default(),
            confirmations: Mutex::default(),
            stopping: watch::Sender::new(false),
            isolated: watch::Sender::new(()),
        });
        match found {
            Some(pool) if pool.peer == peer => {
                let instance = inner.instance();
                let gate = RollbackGate::for_restart(peer, StartupState::from_stored(&stored));
                inner
                    .start_node(pool, instance.disk, instance.applied, stored, gate)
                    .await?;
                if let Some(node) = inner.node() {
                    inner.spawn_rollback_check(&node);
                }
                inner.spawn_finish_bootstrap();
            }
            Some(pool) => {
                // The identity was lost, so this is a new peer and must not reuse the old peer's
                // log.
                tracing::info!(
                    "this host has a new peer identity: discarding the registry's Raft log, \
                     which belongs to its former identity {:016x}",
                    pool.peer
                );
                inner.reset_instance(None, State::default()).await?;
            }
            None => {}
        }
        Ok(inner)
    }

    fn instance(&self) -> RaftInstance {
        self.instance.read().clone()
    }

    fn node(&self) -> Option<Arc<Node>> {
        self.instance().node
    }

    fn identity(&self) -> Identity {
        self.identity.lock().clone()
    }

    fn file(&self) -> PathBuf {
        self.config.data_dir.join(FILE)
    }

    fn data_dir(&self) -> &Path {
        &self.config.data_dir
    }

    fn local(&self) -> Peer {
        let identity = self.identity();
        let known = self
            .instance()
            .applied
            .state()
            .view
            .peers
            .get(&identity.peer)
            .cloned();
        known.unwrap_or_else(|| Peer {
            id: identity.peer,
            uuid: identity.uuid,
            host: self.config.advertise_host.clone(),
            port: u32::from(self.config.port),
            other_names: Vec::new(),
            level: wire::LEVEL,
        })
    }

    /// Starts this peer's Raft node for `pool` from the persisted state `stored`, and makes it the
    /// registry's active node. `gate` controls when the node may send and handle Raft messages.
    async fn start_node(
        self: &Arc<Self>,
        pool: PoolMeta,
        disk: Disk,
        applied: AppliedState,
        stored: Stored,
        gate: RollbackGate,
    ) -> Result<(), RegistryError> {
        let transport = GrpcTransport::new(self, &pool, &gate);
        let timing = &self.config.timing;
        let node = Node::start(
            pool,
            timing,
            disk.clone(),
            stored,
            applied.clone(),
            Arc::new(transport),
            gate,
        )
        .await
        .map_err(|error| RegistryError::storage(&self.file(), error))?;
        self.set_instance(RaftInstance {
            disk,
            applied,
            node: Some(Arc::new(node)),
        });
        Ok(())
    }

    /// Discards this peer's Raft node and registry database, in order to leave, join or re-create a
    /// pool. `state` becomes the new in-memory registry. If `pool` is given, stores it and starts a
    /// new Raft node with an empty log.
    async fn reset_instance(
        self: &Arc<Self>,
        pool: Option<PoolMeta>,
        state: State,
    ) -> Result<(), RegistryError> {
        let old = self.instance();
        if let Some(node) = &old.node {
            node.raft.shutdown().await.map_err(RegistryError::stopped)?;
        }
        let disk = old.disk.reset(pool.as_ref()).await;
        let disk = disk.map_err(|error| RegistryError::storage(&self.file(), error))?;
        let applied = old.applied.successor(state);
        self.set_instance(RaftInstance {
            disk: disk.clone(),
            applied: applied.clone(),
            node: None,
        });
        match pool {
            Some(pool) => {
                let (stored, gate) = (Stored::default(), RollbackGate::open());
                self.start_node(pool, disk, applied, stored, gate).await
            }
            None => Ok(()),
        }
    }

    fn set_instance(&self, instance: RaftInstance) {
        *self.instance.write() = instance;
    }

    async fn stop(&self) {
        self.stopping.send_replace(true);
        let _pool_guard = self.pool_lock.lock().await;
        let instance = self.instance();
        if let Some(node) = &instance.node
            && let Err(error) = node.raft.shutdown().await
        {
            tracing::info!("Raft had already stopped at registry shutdown: {error}");
        }
        self.set_instance(RaftInstance {
            node: None,
            ..instance.clone()
        });
        if mortar_sys::task::run_blocking(move || instance.disk.close())
            .await
            .is_err()
        {
            tracing::info!(
                "registry shutdown: the task that closes the database panicked or was cancelled"
            );
        }
    }
}

#[cfg(test)]
mod tests;
