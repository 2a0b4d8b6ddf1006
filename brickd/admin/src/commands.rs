//! The admin service: executes administrative commands using the registry, the other peers and this
//! host's bricks.
//!
//! It makes no decisions about epochs or data. A command either completes or fails with an error
//! message and leaves no partial state. All RPCs are served on the admin socket (root only) and
//! also on the TCP port, so that `mortar --host` works. Unless the pool is secured, the port should
//! therefore be reachable only from the pool's own network.

mod access_summary;
mod capacity;
mod check;
mod cut_over;
mod disks;
mod doctor;
mod drain;
mod expand;
mod force_start;
mod generations;
pub mod geo;
mod heal;
mod job_retries;
mod job_runner;
mod lost_set;
mod move_targets;
pub(crate) mod overview;
pub(crate) mod peer_rpc;
pub(crate) mod peers;
mod provisioning;
mod quota;
mod rebalance;
mod replace;
mod replica_count;
mod restart;
mod serve;
mod service;
mod sessions;
mod shrink;
pub(crate) mod snapshots;
mod status;
mod volume_options;
mod volumes;

use std::collections::BTreeSet;

use std::sync::Arc;
use std::time::Duration;

use brickd_jobs::volume_tree::{PoolAccess, Tree};
use brickd_registry::LocalBricks;
use bytes::Bytes;
use mortar_admin_common::MESSAGE_BYTES_MAX;
use mortar_common::PeerId;
use mortar_net::{Dialer, Token};
use mortar_proto::SetCall;
use mortar_proto::control::admin_server::AdminServer;
use mortar_proto::control::{Examined, Finding, RegistryStatusReply};
use mortar_proto::registry::{Command, Outcome, Peer, View, Volume};
use tokio::sync::Semaphore;
use tonic::transport::Channel;

pub use futures::future::BoxFuture;
pub use mortar_admin_common::{PORT, Refusal, SOCKET_NAME};
pub use peer_rpc::DirectPeers;
pub use serve::{ServeError, serve_socket};

/// Timeout of one request to a peer or to this host's disks. A frozen peer delays a command by this
/// long and is then treated as offline.
const PEER_TIMEOUT: Duration = Duration::from_millis(2500);
/// Timeout of a registry change. Leaves ample time for an election and a commit.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(15);
/// How long `volume start` waits for the bricks to come online before it replies anyway.
const START_WAIT_MAX: Duration = Duration::from_secs(3);
/// Polling interval while waiting for bricks to start or stop.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of concurrent calls to this host's bricks, so that a hung disk cannot exhaust the
/// thread pool.
const LOCAL_CALLS_MAX: usize = 16;

/// The reason why a proposed registry change was not confirmed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The change was not applied and never will be ("no quorum: 1 of 2 voters reachable").
    #[error("{0}")]
    NotApplied(String),
    /// The reply was lost: the change may have been applied, or may be applied later.
    #[error("{0}")]
    Unknown(String),
}

/// The result of probing a host to add it to the pool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProbeOutcome {
    /// The host was in no pool and has joined this one.
    Joined,
    /// The host had lost its data directory and has rejoined as its former peer. Holds the message
    /// for the administrator.
    Rejoined(String),
    /// The host is already in this pool. Holds its port.
    AlreadyMember(u32),
    /// The probed host is this host.
    Localhost,
}

/// The registry operations that the admin service depends on.
pub trait Registry: Send + Sync + 'static {
    /// Returns the registry state that this peer has applied. Needs no quorum, so it may be stale.
    fn view(&self) -> Arc<View>;
    /// Returns the registry state, including every change committed before this call (a
    /// linearizable read). Fails with the reason if there is no quorum.
    fn current_view(&self) -> BoxFuture<'_, Result<Arc<View>, String>>;
    /// Returns the ids of the peers whose registry has diverged from this peer's because of a
    /// forced `registry recover`. Each recovery starts a new registry generation. These peers must
    /// be probed again to rejoin.
    fn peers_in_other_generation(&self) -> BTreeSet<u64>;
    /// Returns the registry's leader as far as this peer knows, and its term.
    fn leader(&self) -> Option<(PeerId, u64)>;
    /// Returns the number of the registry's voters, or 0 while they change.
    fn voters(&self) -> usize;
    /// Returns this host's peer record, or the record it would have if it is not in a pool yet.
    fn local(&self) -> Peer;
    /// Proposes one registry change and waits for the result. If the state machine rejects the
    /// command, the reason is in the `Outcome`.
    fn propose(&self, command: Command) -> BoxFuture<'_, Result<Outcome, ProposeError>>;
    /// Tests name resolution and connectivity from this peer to every other peer, for `mortar
    /// doctor`.
    fn test_connectivity(&self) -> BoxFuture<'_, Examined>;
    /// Returns the Raft status of the registry: the leader, the followers and their lag.
    fn status(&self) -> BoxFuture<'_, RegistryStatusReply>;
    /// Returns the host name and the error of each peer whose Raft node has stopped after a fatal
    /// error.
    fn failed_peers(&self) -> BoxFuture<'_, Vec<(String, String)>>;
    /// Returns a finding for each running peer of a secured pool that lacks its own key or the
    /// CA's.
    fn key_faults(&self) -> BoxFuture<'_, Vec<Finding>>;
    /// Adds the brickd at `host` (HOST or HOST:PORT) to the pool.
    fn invite(
        &self,
        host: String,
        token: Option<Token>,
    ) -> BoxFuture<'_, Result<ProbeOutcome, Refusal>>;
    /// Removes a peer from the pool. With `force`, also removes an unreachable peer.
    fn remove(&self, peer: PeerId, force: bool) -> BoxFuture<'_, Result<(), Refusal>>;
    /// Re-forms the registry from this peer's state, with this peer as its only member (`registry
    /// recover`). Returns a message that describes the result.
    fn recover(&self) -> BoxFuture<'_, Result<String, Refusal>>;
    /// Creates a new registry from the backed-up registry state `view` (`registry restore`). This
    /// peer must not be in a pool.
    fn restore(&self, view: View) -> BoxFuture<'_, Result<(), Refusal>>;
}

/// Provides gRPC channels to the `Pool` service of other peers.
pub trait Peers: Send + Sync + 'static {
    /// Returns a gRPC channel to `peer`. The channel may connect lazily, on first use.
    fn channel(&self, peer: &Peer) -> Result<Channel, Refusal>;
    /// Returns the dialer, which holds this host's credentials, for opening connections to peers.
    fn dialer(&self) -> Dialer {
        Dialer::default()
    }
}

/// The admin service of one brickd. Cheap to clone.
#[derive(Clone)]
pub struct AdminService {
    registry: Arc<dyn Registry>,
    peers: Arc<dyn Peers>,
    local: Arc<dyn LocalBricks>,
    local_calls: Arc<Semaphore>,
    usage_counts: Arc<capacity::UsageCounts>,
    planner: Arc<mortar_sys::Mutex<disks::PlannerMemory>>,
}

impl AdminService {
    /// Creates the admin service from the registry, the peer channels and this host's bricks.
    pub fn new(
        registry: Arc<dyn Registry>,
        peers: Arc<dyn Peers>,
        local: Arc<dyn LocalBricks>,
    ) -> Self {
        let local_calls = Arc::new(Semaphore::new(LOCAL_CALLS_MAX));
        AdminService {
            registry,
            peers,
            local,
            local_calls,
            usage_counts: Arc::default(),
            planner: Arc::default(),
        }
    }

    /// Wraps the admin service in a tonic server, for use on both the admin socket and the TCP
    /// port.
    pub fn server(&self) -> AdminServer<AdminService> {
        AdminServer::new(self.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    fn volume(&self, name: &str) -> Result<Volume, Refusal> {
        self.registry
            .view()
            .volumes
            .get(name)
            .cloned()
            .ok_or_else(|| Refusal(format!("Volume {name} does not exist")))
    }

    /// Returns a handle for accessing the files and directories of `volume`.
    fn tree(&self, volume: &Volume) -> Tree {
        Tree::new(Arc::new(self.clone()), volume)
    }

    /// Proposes the registry change `what` and waits for the result, for at most
    /// `REGISTRY_TIMEOUT`. Fails with `NotApplied` if the change was rejected or there is no
    /// quorum. Fails with `Unknown` on a timeout or a lost reply: the change may still be applied.
    async fn propose(
        &self,
        what: mortar_proto::registry::command::What,
    ) -> Result<(), ProposeError> {
        let command = Command { what: Some(what) };
        match tokio::time::timeout(REGISTRY_TIMEOUT, self.registry.propose(command)).await {
            Err(_) => Err(ProposeError::Unknown(format!(
                "the registry did not reply within {} s, so the change may or may not have been \
                 applied: check 'mortar registry status' and 'mortar volume info'",
                REGISTRY_TIMEOUT.as_secs()
            ))),
            Ok(Err(error)) => Err(error),
            Ok(Ok(outcome)) if outcome.refusal.is_empty() => Ok(()),
            Ok(Ok(outcome)) => Err(ProposeError::NotApplied(outcome.refusal)),
        }
    }
}

impl PoolAccess for AdminService {
    fn view(&self) -> Arc<View> {
        self.registry.view()
    }

    fn call_set(&self, call: SetCall<'_>) -> Option<(mortar_proto::data::Result, Bytes)> {
        self.local.call_set(call)
    }
}

impl From<ProposeError> for Refusal {
    fn from(error: ProposeError) -> Self {
        Refusal(error.to_string())
    }
}

#[cfg(test)]
mod tests;
