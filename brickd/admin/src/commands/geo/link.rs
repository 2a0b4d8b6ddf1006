//! The connection to the other site. It fails over between that pool's peers.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::future::{Either, select};
use mortar_common::FsError;
use mortar_net::{Dialer, Trust, root_cause};
use mortar_proto::control::geo_client::GeoClient;
use mortar_proto::control::{GeoAnswer, GeoCall, GeoDescription, GeoReadRequest};
use mortar_proto::registry::{GeoSession, Peer, Snapshot};
use prost::Message;
use tokio::sync::watch;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status};

use super::old_site;
use crate::commands::{AdminService, BoxFuture, Refusal};
use brickd_jobs::volume_tree::changes::CHANGED_MAX;
use brickd_jobs::volume_tree::round::Progress;
use brickd_jobs::volume_tree::snapshot::SnapshotTree;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval and the timeout of keep-alive pings, so a peer that is silent for twice this long
/// has failed. A call has no deadline, because the network may be slow.
const PING_INTERVAL: Duration = Duration::from_secs(5);
/// The HTTP/2 flow control window. It exceeds the data of all reads in flight.
const WINDOW_BYTES: u32 = 16 << 20;
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) const NEW_TOKEN: &str = "run 'accept' with 'force' on the secondary for a new token, \
                                    and 'create --token TOKEN force' on the primary";

/// The connection of a geo-replication session to the peers of the other site.
pub(super) struct Link {
    pub call: GeoCall,
    host: String,
    clients: Vec<GeoClient<Channel>>,
    /// The number of failovers so far, which selects the peer in `clients` that calls use.
    turn: watch::Sender<usize>,
}

/// Parses `host`, given as HOST or HOST:PORT, into the gRPC endpoint of a peer at the other
/// geo-replication site.
pub(super) fn endpoint(host: &str) -> Result<Endpoint, Refusal> {
    let address = match host.starts_with('[') && !host.ends_with(']') {
        true => host.to_owned(),
        false => {
            crate::adapters::split_port(host.trim_matches(['[', ']'])).map(|(host, port)| {
                brickd_registry::address(&Peer {
                    host,
                    port: port.into(),
                    ..Peer::default()
                })
            })?
        }
    };
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .ok()
        .filter(|_| !address.starts_with(':') && !host.contains(['/', '@', '?', '#']));
    let endpoint = endpoint.ok_or_else(|| {
        Refusal(format!(
            "'{}' is not a host: give HOST or HOST:PORT",
            host.escape_debug()
        ))
    })?;
    Ok(endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_INTERVAL)
        .initial_connection_window_size(WINDOW_BYTES))
}

/// Returns the message for the administrator about a call to `host` that has failed with `status`.
pub(super) fn explain(host: &str, status: &Status) -> Refusal {
    Refusal(match status.code() {
        Code::Unimplemented => old_site::refusal(host).0,
        _ if is_from_peer(status) => format!(
            "at {host}: {}",
            status.message().replace(char::is_control, " ")
        ),
        _ => format!(
            "{host} is unreachable ({}): check the network, and brickd there",
            root_cause(status)
        ),
    })
}

fn is_from_peer(status: &Status) -> bool {
    std::error::Error::source(status).is_none()
}

/// Completes when the geo-replication transfer that reports to `progress` is cancelled.
pub(super) async fn cancellation(progress: &Progress) {
    while !progress.is_cancelled.load(Relaxed) {
        tokio::time::sleep(CANCEL_POLL_INTERVAL).await;
    }
}

impl AdminService {
    /// Returns a dialer for the other geo-replication site. The dialer accepts only servers that
    /// `trust` accepts, or uses plaintext if `trust` is `None`. Fails if only one of the two pools
    /// is secured.
    pub(super) fn geo_dialer(&self, trust: Option<Trust>) -> Result<Dialer, Refusal> {
        match (self.peers.dialer().key(), trust) {
            (Some(key), Some(trust)) => Dialer::secured(key, trust).map_err(Refusal::new),
            (None, None) => Ok(Dialer::default()),
            (Some(_), None) | (None, Some(_)) => Err(Refusal(format!(
                "both pools must be secured before the token is made, or neither: run 'mortar \
                 pool secure' in both, then {NEW_TOKEN}"
            ))),
        }
    }

    /// Returns the connection of `session`, which belongs to the volume `name`, to its other site.
    pub(super) fn link(&self, name: &str, session: &GeoSession) -> Result<Link, Refusal> {
        let site = session.site.as_ref().ok_or_else(|| {
            Refusal::new("the token has not been used: run 'create --token TOKEN' on the primary")
        })?;
        let dialer = self.geo_dialer(site.security.as_ref().map(Trust::in_pool))?;
        let mut endpoints = vec![endpoint(&session.host)?];
        // A stored session may have this site in the place of the other. The next reply corrects it.
        let own = self.own_site(&self.volume(name)?);
        let is_own = own.volume_id == site.volume_id;
        for other in site
            .addresses
            .iter()
            .filter(|it| !(is_own && own.addresses.contains(it)))
            .take(super::ADDRESSES_MAX)
            .flat_map(|it| endpoint(it))
        {
            if other.uri() != endpoints[0].uri() {
                endpoints.push(other);
            }
        }
        Ok(Link {
            call: GeoCall {
                volume: session.volume.clone(),
                session: session.id,
                volume_id: match is_own {
                    true => Vec::new(),
                    false => site.volume_id.clone(),
                },
            },
            host: session.host.clone(),
            turn: watch::Sender::new(0),
            clients: endpoints
                .iter()
                .map(|it| {
                    GeoClient::new(dialer.lazy_channel(it))
                        .max_decoding_message_size(32 * CHANGED_MAX)
                })
                .collect(),
        })
    }
}

type Call<'a, T> =
    dyn Fn(GeoClient<Channel>) -> BoxFuture<'a, Result<Response<T>, Status>> + Sync + 'a;

impl Link {
    /// Runs `call` on a peer of the other site, and fails over to the next if that one cannot serve
    /// it. Tries each peer at most once.
    pub async fn send<T>(&self, call: &Call<'_, T>) -> Result<T, Status> {
        let mut turns = self.turn.subscribe();
        let mut worst = None;
        for _ in 0..self.clients.len() {
            let turn = *turns.borrow_and_update();
            let reply = call(self.clients[turn % self.clients.len()].clone());
            let failover = pin!(turns.changed());
            let status = match select(reply, failover).await {
                Either::Left((Ok(reply), _)) => return Ok(reply.into_inner()),
                Either::Left((Err(status), _)) => status,
                // Another call has found this peer unusable.
                Either::Right(_) => continue,
            };
            if matches!(status.code(), Code::FailedPrecondition | Code::Aborted) {
                return Err(status);
            }
            self.turn.send_if_modified(|it| {
                let is_first = *it == turn;
                *it += usize::from(is_first);
                is_first
            });
            // The other site's private address may lead to a host of this one.
            if status.code() != Code::NotFound || worst.is_none() {
                let is_telling = |it: &Status| is_from_peer(it) && it.code() != Code::NotFound;
                worst = worst.filter(is_telling).or(Some(status));
            }
        }
        Err(worst.unwrap_or_else(|| {
            Status::unavailable("no peer has replied: check the network, and brickd there")
        }))
    }

    /// Returns the state of the other site. Fails if that site is too old.
    pub async fn describe(&self) -> Result<GeoDescription, Refusal> {
        self.send(&|mut it| Box::pin(async move { it.describe(self.call.clone()).await }))
            .await
            .map_err(|it| explain(&self.host, &it))
            .and_then(|it| old_site::check_description(&self.host, it))
    }

    /// Returns a reader for `snapshot` at the other geo-replication site. Reads block during
    /// outages and pauses instead of failing, so that a transfer keeps its position.
    pub fn tree(self: &Arc<Self>, snapshot: &Snapshot, progress: &Arc<Progress>) -> SnapshotTree {
        let link = self.clone();
        let progress = progress.clone();
        let id = snapshot.id;
        let runtime = tokio::runtime::Handle::current();
        let reader = move |reads| {
            let request = GeoReadRequest {
                call: Some(link.call.clone()),
                snapshot: id,
                reads,
                accepts_damage: true,
            };
            let link = link.clone();
            let progress = progress.clone();
            let (send, reply) = std::sync::mpsc::sync_channel(1);
            mortar_sys::task::spawn_on(&runtime, async move {
                let read = pin!(link.read(&request, &progress));
                let cancelled = pin!(cancellation(&progress));
                if let Either::Left((answers, _)) = select(read, cancelled).await {
                    drop(send.send(answers));
                }
            });
            reply.recv().unwrap_or(Err(FsError::Interrupted))
        };
        SnapshotTree::through(Arc::new(reader), snapshot)
    }

    async fn read(
        &self,
        request: &GeoReadRequest,
        progress: &Progress,
    ) -> Result<Vec<GeoAnswer>, FsError> {
        loop {
            match self
                .send(&|mut it| Box::pin(async move { it.read(request.clone()).await }))
                .await
            {
                Ok(reply) => {
                    progress.count_request(
                        request.encoded_len() + reply.encoded_len(),
                        reply.operations,
                    );
                    *progress.delay.lock() = None;
                    return Ok(reply.answers);
                }
                Err(status) if status.code() == Code::FailedPrecondition => {
                    *progress.failure.lock() = Some(explain(&self.host, &status).0);
                    return Err(FsError::Io);
                }
                Err(status) => {
                    *progress.delay.lock() =
                        (!status.message().is_empty()).then(|| explain(&self.host, &status).0)
                }
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}
