//! An in-process test pool: an in-memory registry, fake bricks, one peer behind a real port and one
//! frozen peer.

mod bricks;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hyper_util::rt::TokioIo;
use mortar_common::PeerId;
use mortar_common::ids::random_id;
use mortar_common::placement::Layout;
use mortar_proto::control::pool_server::PoolServer;
use mortar_proto::control::{Examined, RegistryStatusReply};
use mortar_proto::layout::to_ranges;
use mortar_proto::registry::command::What;
use mortar_proto::registry::{
    Brick, BrickStatus, Command, Copy, Epoch, Limits, Outcome, Peer, ReplicaSet, View, Volume,
    VolumeStatus,
};
use mortar_sys::Mutex;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::{Channel, Endpoint};

use self::bricks::FakePeer;
use crate::commands::{
    AdminService, BoxFuture, DirectPeers, ProbeOutcome, ProposeError, Refusal, Registry,
};

pub use self::bricks::{FakeBricks, FakeDisk};

/// Timeout for a polled condition.
const DEADLINE: Duration = Duration::from_secs(10);

/// The test pool, with the admin service running on gfs01.
pub struct Pool {
    pub admin: AdminService,
    pub registry: Arc<FakeRegistry>,
    pub local: Arc<FakeBricks>,
    pub remote: Arc<FakeBricks>,
    /// The frozen peer's listener: kept open, but never accepts a connection.
    _frozen: std::net::TcpListener,
}

impl Pool {
    /// Creates a three-peer test pool: gfs01 is local, gfs02 replies on a loopback port, and gfs03
    /// is frozen.
    pub async fn new() -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let frozen = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let there_port = listener.local_addr().unwrap().port();
        let frozen_port = frozen.local_addr().unwrap().port();
        let registry = Arc::new(FakeRegistry::default());
        for (id, host, port) in [
            (1, "gfs01", 1),
            (2, "gfs02", there_port),
            (3, "gfs03", frozen_port),
        ] {
            // All peers listen on loopback; the host names are those that commands use.
            let peer = Peer {
                id,
                uuid: format!("uuid-{id}"),
                host: "127.0.0.1".to_owned(),
                port: u32::from(port),
                ..Peer::default()
            };
            registry.put_peer(Peer {
                host: host.to_owned(),
                ..peer
            });
        }
        let (here, there) = (
            Arc::new(FakeBricks::default()),
            Arc::new(FakeBricks::default()),
        );
        here.serve(
            &registry,
            1,
            Limits {
                links: 65_000,
                xattr_bytes: 0,
                file_bytes: 1 << 44,
                ..Limits::default()
            },
        );
        there.serve(
            &registry,
            2,
            Limits {
                links: 0,
                xattr_bytes: 4_000,
                file_bytes: 1 << 40,
                ..Limits::default()
            },
        );
        let server = tonic::transport::Server::builder().add_service(PoolServer::new(FakePeer {
            bricks: there.clone(),
            id: 2,
        }));
        tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
        let admin = AdminService::new(
            registry.clone(),
            Arc::new(OnLoopback::default()),
            here.clone(),
        );
        Pool {
            admin,
            registry,
            local: here,
            remote: there,
            _frozen: frozen,
        }
    }

    pub fn has_volume(&self, name: &str) -> bool {
        self.registry.view().volumes.contains_key(name)
    }

    pub fn volume(&self, name: &str) -> Volume {
        self.registry.view().volumes[name].clone()
    }

    /// Sets the in-sync replicas of the first replica set of volume `name`, as if the set had
    /// changed its epoch. `indexes` are indexes into the volume's brick list.
    pub fn set_in_sync(&self, name: &str, indexes: &[usize]) {
        let mut state = self.registry.state.lock();
        let volume = state.volumes.get_mut(name).unwrap();
        let copy = |index: &usize| epoch_member(volume.bricks[*index].id);
        let in_sync: Vec<Copy> = indexes.iter().map(copy).collect();
        volume.sets[0].epoch.as_mut().unwrap().in_sync = in_sync;
    }

    /// Sets the replica count of volume `name`. Further bricks of a set are then those that it moves to.
    pub fn set_replica_count(&self, name: &str, count: u32) {
        let mut state = self.registry.state.lock();
        state.volumes.get_mut(name).unwrap().replica = count;
    }

    /// Makes each brick of volume `name` a replica set of its own.
    pub fn split_into_single_brick_sets(&self, name: &str) {
        let mut state = self.registry.state.lock();
        let volume = state.volumes.get_mut(name).unwrap();
        let whole = volume.sets[0].clone();
        let set = |(index, brick): (u32, &u64)| ReplicaSet {
            index,
            bricks: vec![*brick],
            ..whole.clone()
        };
        volume.sets = (0..).zip(&whole.bricks).map(set).collect();
    }

    /// Inserts a volume with one replica set into the fake registry, without provisioning its
    /// bricks.
    pub fn add_volume(&self, name: &str, bricks: &[(&str, &str)], status: VolumeStatus) {
        let view = self.registry.view();
        let brick = |(host, path): &(&str, &str)| Brick {
            id: random_id(),
            peer: view
                .peers
                .values()
                .find(|peer| peer.host == *host)
                .unwrap()
                .id,
            path: (*path).to_owned(),
            status: BrickStatus::BrickUp.into(),
            disk: 0,
        };
        let bricks: Vec<Brick> = bricks.iter().map(brick).collect();
        let set = ReplicaSet {
            bricks: bricks.iter().map(|brick| brick.id).collect(),
            epoch: Some(Epoch {
                number: 4,
                id: random_id(),
                in_sync: bricks.iter().map(|brick| epoch_member(brick.id)).collect(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let volume = Volume {
            name: name.to_owned(),
            id: vec![7; 16],
            status: status.into(),
            replica: bricks.len() as u32,
            bricks,
            sets: vec![set],
            layout: to_ranges(&Layout::even(1)),
            ..Default::default()
        };
        self.registry
            .state
            .lock()
            .volumes
            .insert(name.to_owned(), volume);
    }
}

/// Returns the epoch member for `brick`, with the incarnation that [`FakeBricks`] reports.
fn epoch_member(brick: u64) -> Copy {
    Copy {
        brick,
        incarnation: 77,
    }
}

/// Polls until `holds` returns true. Panics with the description `what` after `DEADLINE`.
pub async fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(
            began.elapsed() < DEADLINE,
            "timed out after {DEADLINE:?} waiting until {what}"
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

pub async fn channel_to_socket(path: &Path) -> Channel {
    let path = path.to_owned();
    let connector = tower::service_fn(move |_| {
        let path = path.clone();
        async move {
            tokio::net::UnixStream::connect(path)
                .await
                .map(TokioIo::new)
        }
    });
    Endpoint::from_static("http://brickd")
        .connect_with_connector(connector)
        .await
        .unwrap()
}

/// Connects to every peer on loopback, whatever its host name.
#[derive(Default)]
struct OnLoopback(DirectPeers);

impl crate::commands::Peers for OnLoopback {
    fn channel(&self, peer: &Peer) -> Result<Channel, Refusal> {
        self.0.channel(&Peer {
            host: "127.0.0.1".to_owned(),
            ..peer.clone()
        })
    }
}

/// A registry without Raft that applies commands immediately.
#[derive(Default)]
pub struct FakeRegistry {
    state: Mutex<View>,
    fail: Mutex<Option<ProposeError>>,
    /// The error of quorum reads; `None` while there is a quorum.
    no_quorum: Mutex<Option<String>>,
    /// The ids of the peers in a different pool generation.
    pub apart: Mutex<BTreeSet<u64>>,
    epoch_change: Mutex<Option<What>>,
}

impl FakeRegistry {
    /// Makes the next registry proposal fail with `error` without being applied.
    pub fn fail_next(&self, error: ProposeError) {
        *self.fail.lock() = Some(error);
    }

    /// Simulates loss of quorum: from now on `current_view` fails with the message `why`.
    pub fn lose_quorum(&self, why: &str) {
        *self.no_quorum.lock() = Some(why.to_owned());
    }

    pub fn last_epoch_change(&self) -> Option<What> {
        self.epoch_change.lock().clone()
    }

    /// Clears the peer list, to simulate a brickd that has never been in a pool.
    pub fn leave_pool(&self) {
        self.state.lock().peers.clear();
    }

    pub fn remove_peer(&self, id: u64) {
        self.state.lock().peers.remove(&id);
    }

    fn put_peer(&self, peer: Peer) {
        self.state.lock().peers.insert(peer.id, peer);
    }

    fn apply(&self, what: What) -> String {
        let mut state = self.state.lock();
        match what {
            What::CreateVolume(command) => {
                let volume = command.volume.unwrap();
                state.volumes.insert(volume.name.clone(), volume);
            }
            What::SetVolumeStatus(command) => {
                let status = command.status();
                state
                    .volumes
                    .get_mut(&command.volume)
                    .unwrap()
                    .set_status(status);
            }
            What::DeleteVolume(command) => drop(state.volumes.remove(&command.volume)),
            What::SetOptions(command) => {
                state
                    .volumes
                    .get_mut(&command.volume)
                    .unwrap()
                    .options
                    .extend(command.options);
            }
            What::ResetOptions(command) => {
                let volume = state.volumes.get_mut(&command.volume).unwrap();
                volume
                    .options
                    .retain(|key, _| !command.keys.is_empty() && !command.keys.contains(key));
            }
            What::SetBrickStatus(command) => {
                let status = command.status();
                let volume = state.volumes.get_mut(&command.volume).unwrap();
                let brick = volume
                    .bricks
                    .iter_mut()
                    .find(|brick| brick.id == command.brick);
                brick.unwrap().set_status(status);
                // Simulate the set evicting a stopped brick if another replica is in sync.
                let epoch = volume.sets[0].epoch.as_mut().unwrap();
                if status == BrickStatus::BrickDown && epoch.in_sync.len() > 1 {
                    epoch.in_sync.retain(|copy| copy.brick != command.brick);
                }
            }
            What::ReplaceBrick(command) => {
                let volume = state.volumes.get_mut(&command.volume).unwrap();
                let with = command.with.unwrap();
                for id in &mut volume.sets[0].bricks {
                    if *id == command.brick {
                        *id = with.id;
                    }
                }
                for brick in &mut volume.bricks {
                    if brick.id == command.brick {
                        *brick = with.clone();
                    }
                }
            }
            What::MoveSet(command) if command.add.is_empty() => {
                let volume = state.volumes.get_mut(&command.volume).unwrap();
                let stays = |id: &u64| !command.remove.contains(id);
                volume.sets[0].bricks.retain(stays);
                volume.bricks.retain(|brick| stays(&brick.id));
            }
            change @ What::ChangeEpoch(_) => {
                *self.epoch_change.lock() = Some(change);
            }
            other => return format!("command not supported by the fake registry: {other:?}"),
        }
        String::new()
    }
}

impl Registry for FakeRegistry {
    fn view(&self) -> Arc<View> {
        Arc::new(self.state.lock().clone())
    }

    fn current_view(&self) -> BoxFuture<'_, Result<Arc<View>, String>> {
        let outcome = match self.no_quorum.lock().clone() {
            Some(why) => Err(why),
            None => Ok(self.view()),
        };
        Box::pin(std::future::ready(outcome))
    }

    fn peers_in_other_generation(&self) -> BTreeSet<u64> {
        self.apart.lock().clone()
    }

    fn leader(&self) -> Option<(PeerId, u64)> {
        Some((PeerId(1), 1))
    }

    fn voters(&self) -> usize {
        self.state.lock().peers.len()
    }

    fn local(&self) -> Peer {
        let known = self.state.lock().peers.get(&1).cloned();
        known.unwrap_or_else(|| Peer {
            id: 1,
            host: "gfs01".to_owned(),
            ..Peer::default()
        })
    }

    fn propose(&self, command: Command) -> BoxFuture<'_, Result<Outcome, ProposeError>> {
        Box::pin(async move {
            if let Some(error) = self.fail.lock().take() {
                return Err(error);
            }
            Ok(Outcome {
                refusal: self.apply(command.what.unwrap()),
                index: 1,
            })
        })
    }

    fn test_connectivity(&self) -> BoxFuture<'_, Examined> {
        Box::pin(async { Examined::default() })
    }

    fn failed_peers(&self) -> BoxFuture<'_, Vec<(String, String)>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    fn status(&self) -> BoxFuture<'_, RegistryStatusReply> {
        Box::pin(std::future::ready(RegistryStatusReply::default()))
    }

    fn key_faults(&self) -> BoxFuture<'_, Vec<mortar_proto::control::Finding>> {
        Box::pin(async { Vec::new() })
    }

    fn invite(
        &self,
        host: String,
        _: Option<mortar_net::Token>,
    ) -> BoxFuture<'_, Result<ProbeOutcome, Refusal>> {
        Box::pin(async move {
            match host.as_str() {
                "new" => Ok(ProbeOutcome::Joined),
                "gfs02" => Ok(ProbeOutcome::AlreadyMember(24017)),
                _ => Err(Refusal(format!(
                    "{host} is already part of another cluster"
                ))),
            }
        })
    }

    fn remove(&self, peer: PeerId, _force: bool) -> BoxFuture<'_, Result<(), Refusal>> {
        Box::pin(async move {
            self.state.lock().peers.remove(&peer.0);
            Ok(())
        })
    }

    fn restore(&self, _view: View) -> BoxFuture<'_, Result<(), Refusal>> {
        Box::pin(async { Err(Refusal::new("not supported by the fake registry")) })
    }

    fn recover(&self) -> BoxFuture<'_, Result<String, Refusal>> {
        Box::pin(std::future::ready(Ok(String::new())))
    }
}
