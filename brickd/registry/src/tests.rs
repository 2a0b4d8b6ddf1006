//! Raft tests on the real storage layer and a partitionable fake network.

mod peer_positions;
mod raft_scenarios;
mod storage;

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::BoxFuture;
use mortar_proto::registry::command::What;
use mortar_proto::registry::{Command, FoundPool, Outcome, Peer, PutPeer};
use mortar_sys::Mutex;
use openraft::BasicNode;
use tempfile::TempDir;

use super::disk::{Disk, Stored};
use super::network::{Rpc, Target, Transport, TransportError};
use super::node::{Node, Timing};
use super::rollback_gate::RollbackGate;
use super::state_machine::AppliedState;
use super::types::{Change, PoolMeta};

/// Timeout for any condition that a test waits for.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns slower timings than the default, to avoid spurious elections on a busy machine.
fn slow() -> Timing {
    Timing {
        heartbeat_ms: 100,
        election_min_ms: 400,
        election_max_ms: 800,
        ..Timing::default()
    }
}

/// The fake network: its nodes, partitioned links and message counters.
#[derive(Default)]
struct Network {
    nodes: Mutex<BTreeMap<u64, Arc<Node>>>,
    partition: Mutex<BTreeSet<(u64, u64)>>,
    appends: AtomicUsize,
    snapshots: AtomicUsize,
    /// Number of vote requests dropped by a partition.
    votes_dropped: AtomicUsize,
    elections_disabled: AtomicBool,
    /// Simulated time for a peer to persist log entries.
    append_delay_ms: AtomicU64,
}

impl Network {
    fn partition(&self, one: u64, others: &[u64]) {
        let links = others
            .iter()
            .flat_map(|other| [(one, *other), (*other, one)]);
        self.partition.lock().extend(links.filter(|(a, b)| a != b));
    }

    fn heal(&self) {
        self.partition.lock().clear();
    }

    fn is_partitioned(&self, from: u64, to: u64) -> bool {
        self.partition.lock().contains(&(from, to))
    }
}

/// One node's transport over the fake network.
struct FakeTransport {
    from: u64,
    network: Arc<Network>,
}

impl Transport for FakeTransport {
    fn call(
        &self,
        to: Target,
        rpc: Rpc,
        body: Vec<u8>,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, TransportError>> {
        let (from, network) = (self.from, Arc::clone(&self.network));
        async move {
            let failed = |why: &str| TransportError::Failed(why.to_owned());
            match rpc {
                Rpc::Append => network.appends.fetch_add(1, Ordering::Relaxed),
                Rpc::Snapshot => network.snapshots.fetch_add(1, Ordering::Relaxed),
                _ => 0,
            };
            let node = network.nodes.lock().get(&to.id).cloned();
            if network.is_partitioned(from, to.id) {
                let votes = usize::from(rpc == Rpc::Vote);
                network.votes_dropped.fetch_add(votes, Ordering::Relaxed);
                return Err(failed("cut"));
            }
            let Some(node) = node else {
                return Err(failed("gone"));
            };
            let has_entries = !String::from_utf8_lossy(&body).contains("\"entries\":[]");
            let delay_ms = match rpc {
                Rpc::Append if has_entries => network.append_delay_ms.load(Ordering::Relaxed),
                _ => 0,
            };
            let reply = async {
                let reply = node.handle_rpc(rpc, &body).await;
                tokio::time::sleep(Duration::from_millis(delay_ms)).await;
                reply
            };
            let reply = tokio::time::timeout(timeout, reply).await;
            let reply = reply.map_err(|_| failed("late"))?;
            // A partition that began during the call drops the reply too.
            if network.is_partitioned(from, to.id) {
                return Err(failed("cut"));
            }
            reply.map_err(|error| failed(&error.to_string()))
        }
        .boxed()
    }
}

/// Storage and applied state of one peer in a [`Cluster`].
struct PeerStorage {
    dir: TempDir,
    applied: AppliedState,
    disk: Disk,
}

/// Peers 1 to n of one pool, all voters.
struct Cluster {
    network: Arc<Network>,
    storage: BTreeMap<u64, PeerStorage>,
    timing: Timing,
}

impl Cluster {
    /// Starts a cluster of `peers` voters. `elect` enables automatic elections from the start.
    async fn start(peers: u64, timing: Timing, elect: bool) -> Self {
        let network = Arc::<Network>::default();
        network.elections_disabled.store(!elect, Ordering::Relaxed);
        let mut cluster = Cluster {
            network,
            storage: BTreeMap::new(),
            timing,
        };
        for id in 1..=peers {
            cluster.open(id, tempfile::tempdir().unwrap()).await;
        }
        let members: BTreeMap<u64, BasicNode> = (1..=peers)
            .map(|id| (id, BasicNode::new(format!("peer{id}"))))
            .collect();
        // Initialize all nodes with the same members while partitioned, so that no vote gets
        // through.
        let all: Vec<u64> = (1..=peers).collect();
        all.iter()
            .for_each(|id| cluster.network.partition(*id, &all));
        for id in 1..=peers {
            cluster
                .node(id)
                .raft
                .initialize(members.clone())
                .await
                .unwrap();
        }
        // Each node requests votes immediately. A request delivered after the partition heals could
        // elect a leader, whose log would then be longer than the others'.
        wait("the initial vote requests to be dropped", || async {
            let vote_requests = cluster.network.votes_dropped.load(Ordering::Relaxed);
            (vote_requests as u64 >= peers * (peers - 1)).then_some(())
        })
        .await;
        cluster.network.heal();
        cluster
    }

    async fn open(&mut self, id: u64, dir: TempDir) {
        let (disk, stored) = Disk::open(&dir.path().join("registry.redb")).unwrap();
        let applied = AppliedState::default();
        let node = self.raft(id, disk.clone(), stored, applied.clone()).await;
        self.network.nodes.lock().insert(id, Arc::new(node));
        self.storage.insert(id, PeerStorage { dir, applied, disk });
    }

    async fn raft(&self, id: u64, disk: Disk, stored: Stored, applied: AppliedState) -> Node {
        let pool = PoolMeta {
            peer: id,
            pool: 1,
            generation: 1,
            ..PoolMeta::default()
        };
        let wire = Arc::new(FakeTransport {
            from: id,
            network: Arc::clone(&self.network),
        });
        let node = Node::start(
            pool,
            &self.timing,
            disk,
            stored,
            applied,
            wire,
            RollbackGate::open(),
        )
        .await
        .unwrap();
        node.raft
            .runtime_config()
            .elect(!self.network.elections_disabled.load(Ordering::Relaxed));
        node
    }

    /// Stops peer `id` without notifying the others, as a crash would, and returns its data
    /// directory.
    async fn stop(&mut self, id: u64) -> TempDir {
        let node = self.network.nodes.lock().remove(&id).unwrap();
        node.raft.shutdown().await.unwrap();
        let place = self.storage.remove(&id).unwrap();
        place.disk.close();
        place.dir
    }

    fn node(&self, id: u64) -> Arc<Node> {
        Arc::clone(&self.network.nodes.lock()[&id])
    }

    fn enable_elections(&self) {
        self.network
            .elections_disabled
            .store(false, Ordering::Relaxed);
        for node in self.network.nodes.lock().values() {
            node.raft.runtime_config().elect(true);
        }
    }

    /// Waits until all `peers` agree on a leader among them, and returns its id.
    async fn leader_of(&self, peers: &[u64]) -> u64 {
        wait("a leader", || async {
            let leaders: BTreeSet<Option<u64>> = peers
                .iter()
                .map(|id| self.node(*id).metrics().current_leader)
                .collect();
            match leaders.into_iter().collect::<Vec<_>>()[..] {
                [Some(leader)] if peers.contains(&leader) => Some(leader),
                _ => None,
            }
        })
        .await
    }

    /// Commits `command` through the leader of `peers`, retrying if the leader changes.
    async fn write(&self, peers: &[u64], command: Command) -> Outcome {
        let change = Change {
            id: mortar_common::ids::random_id(),
            command,
        };
        wait("a change to commit", || async {
            let leader = self.leader_of(peers).await;
            let raft = self.node(leader).raft.clone();
            let write =
                tokio::time::timeout(Duration::from_secs(5), raft.client_write(change.clone()));
            Some(write.await.ok()?.ok()?.data)
        })
        .await
    }

    fn view_index(&self, id: u64) -> u64 {
        self.storage[&id].applied.view().index
    }

    async fn shutdown(mut self) {
        let ids: Vec<u64> = self.storage.keys().copied().collect();
        for id in ids {
            self.stop(id).await;
        }
    }
}

/// Polls `look` until it returns a value. Panics on timeout, with `what` in the message.
async fn wait<T, F: Future<Output = Option<T>>>(what: &str, mut look: impl FnMut() -> F) -> T {
    let begin = Instant::now();
    loop {
        if let Some(found) = look().await {
            return found;
        }
        assert!(begin.elapsed() < TIMEOUT, "waited {TIMEOUT:?} for {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

fn create_pool(pool: u64) -> Command {
    Command {
        what: Some(What::FoundPool(FoundPool { pool })),
    }
}

fn put(id: u64) -> Command {
    let peer = Peer {
        id,
        host: format!("peer{id}"),
        port: 24017,
        ..Peer::default()
    };
    Command {
        what: Some(What::PutPeer(PutPeer {
            key: String::new(),
            peer: Some(peer),
            replaces: 0,
        })),
    }
}
