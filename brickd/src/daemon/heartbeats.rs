//! Serves the heartbeat streams of clients. One stream renews all sessions of a mount with this host's
//! bricks, and needs no thread.

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use brickd_registry::auth::Registration;
use brickd_replica::Summons;
use brickd_replica::clients::heartbeats::{CoveredSession, HeartbeatContext};
use brickd_replica::core::VotingMode;
use futures::{Stream, stream};
use mortar_common::BrickId;
use mortar_proto::control::clients_server::{Clients, ClientsServer};
use mortar_proto::control::{Heartbeat, HeartbeatReply, SessionHeartbeat, SessionReport};
use mortar_proto::data::{Hello, Role};
use mortar_sys::now_ms;
use tokio::sync::mpsc;
use tonic::transport::server::TcpConnectInfo;
use tonic::{Request, Response, Status, Streaming};

use super::connection_limits::{ConnectionLimits, MountPermit, SessionCount};
use crate::host::{Access, AccessDenied, BrickHost};

/// Interval between the heartbeats of a busy client.
const INTERVAL_MS: u32 = 1_000;
/// The longest interval for an idle client. With two voters it gets [`INTERVAL_MS`], because the replicas decide
/// by the clients that they have heard within two seconds.
const IDLE_INTERVAL_MS: u32 = 5_000;
/// Maximum size of a heartbeat: enough for 20,000 sessions.
const HEARTBEAT_BYTES_MAX: usize = 1 << 20;
/// Maximum number of unsent summonses per client. The callback of a further one times out.
const SUMMONSES_MAX: usize = 64;

/// The gRPC service `Clients`.
pub struct HeartbeatService {
    host: Arc<BrickHost>,
    limits: Arc<ConnectionLimits>,
}

impl HeartbeatService {
    pub fn server(host: Arc<BrickHost>, limits: Arc<ConnectionLimits>) -> ClientsServer<Self> {
        ClientsServer::new(HeartbeatService { host, limits })
            .max_decoding_message_size(HEARTBEAT_BYTES_MAX)
    }
}

#[tonic::async_trait]
impl Clients for HeartbeatService {
    type KeepAliveStream = Pin<Box<dyn Stream<Item = Result<HeartbeatReply, Status>> + Send>>;

    async fn keep_alive(
        &self,
        request: Request<Streaming<Heartbeat>>,
    ) -> Result<Response<Self::KeepAliveStream>, Status> {
        let connection = request.extensions().get::<TcpConnectInfo>();
        let endpoints = connection
            .and_then(|it| Some((it.remote_addr()?.ip(), it.local_addr()?.ip())))
            .ok_or_else(|| Status::internal("the connection has no address"))?;
        let caller = request
            .extensions()
            .get()
            .cloned()
            .ok_or_else(|| Status::internal("the connection is not registered"))?;
        let (summon, summoned) = mpsc::channel(SUMMONSES_MAX);
        let client = Client {
            host: Arc::clone(&self.host),
            limits: Arc::clone(&self.limits),
            endpoints,
            caller,
            heartbeats: request.into_inner(),
            hello: Hello::default(),
            permit: None,
            admitted_under: None,
            sessions: Vec::new(),
            previous_reply_ms: 0,
            covered: self.limits.count_sessions(),
            was_crowded: Arc::default(),
            summon,
            summoned,
        };
        let replies = stream::try_unfold(Box::new(client), |mut client| async move {
            Ok(client.next_reply().await?.map(|reply| (reply, client)))
        });
        Ok(Response::new(Box::pin(replies)))
    }
}

/// The state of one heartbeat stream.
struct Client {
    host: Arc<BrickHost>,
    limits: Arc<ConnectionLimits>,
    endpoints: (IpAddr, IpAddr),
    caller: Arc<Registration>,
    heartbeats: Streaming<Heartbeat>,
    hello: Hello,
    /// Counts the mount against `--max-clients` while it has no other connection.
    permit: Option<MountPermit>,
    /// The [`BrickHost::mount_restriction`] under which the client was last admitted.
    admitted_under: Option<u64>,
    /// In the order of the last heartbeat, each with its brick and session id.
    sessions: Vec<Option<((u64, u64), CoveredSession)>>,
    previous_reply_ms: u64,
    covered: SessionCount,
    /// Whether any reply has said that the host is crowded.
    was_crowded: Arc<AtomicBool>,
    summon: mpsc::Sender<u64>,
    summoned: mpsc::Receiver<u64>,
}

impl Client {
    /// Returns the next message for the client: the reply to its next heartbeat, or a primary's
    /// request that an idle session poll for callbacks (a summons). Returns `None` when the client
    /// has ended the stream.
    async fn next_reply(&mut self) -> Result<Option<HeartbeatReply>, Status> {
        let heartbeat = tokio::select! {
            heartbeat = self.heartbeats.message() => heartbeat?,
            Some(summoned) = self.summoned.recv() => {
                return Ok(Some(HeartbeatReply { summoned, ..HeartbeatReply::default() }));
            }
        };
        let Some(mut heartbeat) = heartbeat else {
            return Ok(None);
        };
        if self.previous_reply_ms == 0 {
            let status = |refusal| match refusal {
                AccessDenied::NotAllowed(why) => Status::permission_denied(why),
                AccessDenied::Unrecognized(why) => Status::unavailable(why),
            };
            // A heartbeat without sessions has no handshake.
            if let Some(hello) = heartbeat.hello.take() {
                self.host
                    .check_release(&hello, self.endpoints.0)
                    .map_err(status)?;
                self.hello = hello;
            }
            // A change of the caller's rights closes the connection.
            self.host
                .privilege(&self.caller.principal(), &self.hello)
                .map_err(status)?;
            self.caller.set_client(self.endpoints.0, &self.hello);
        }
        self.admit().await?;
        Ok(Some(self.reply(&heartbeat)))
    }

    /// Checks the client of this heartbeat stream against `auth.allow` and `--max-clients`, and
    /// fails if either refuses it.
    async fn admit(&mut self) -> Result<(), Status> {
        let restriction = self.host.mount_restriction(&self.hello.volume);
        if restriction.is_some() && restriction != self.admitted_under {
            let (host, volume, endpoints) = (
                Arc::clone(&self.host),
                self.hello.volume.clone(),
                self.endpoints,
            );
            let admit = move || host.admit_command(Access::Data(Role::Client, &volume), endpoints);
            let admitted = mortar_sys::task::run_blocking(admit).await;
            let admitted = admitted.map_err(|error| Status::internal(error.to_string()))?;
            admitted.map_err(|refusal| Status::permission_denied(refusal.to_string()))?;
            self.admitted_under = restriction;
        }
        if self.previous_reply_ms == 0 && !self.host.is_from_pool(self.endpoints) {
            let permit = self.limits.try_acquire_mount(&self.hello);
            self.permit = Some(permit.map_err(Status::resource_exhausted)?);
        }
        Ok(())
    }

    fn reply(&mut self, heartbeat: &Heartbeat) -> HeartbeatReply {
        self.covered.set(heartbeat.sessions.len());
        let is_crowded = self.limits.is_crowded();
        self.was_crowded.fetch_or(is_crowded, Ordering::SeqCst);
        let mut reply = HeartbeatReply {
            is_crowded,
            interval_ms: IDLE_INTERVAL_MS,
            clock_ms: now_ms(),
            ..HeartbeatReply::default()
        };
        let interval_ms = heartbeat.interval_ms.clamp(INTERVAL_MS, IDLE_INTERVAL_MS);
        let context = HeartbeatContext {
            hello: &self.hello,
            key: self.caller.transport.key(),
            now_ms: now_ms(),
            previous_reply_ms: self.previous_reply_ms,
            extra_delay_ms: u64::from(interval_ms - INTERVAL_MS),
        };
        let mut sessions = std::mem::take(&mut self.sessions);
        sessions.resize_with(heartbeat.sessions.len(), || None);
        for (beat, known) in heartbeat.sessions.iter().zip(&mut sessions) {
            let id = (beat.brick, beat.session);
            if known.as_ref().is_none_or(|it| it.0 != id) {
                *known = self.cover(beat).map(|it| (id, it));
            }
            let renewed = known.as_mut().and_then(|it| it.1.renew(beat, &context));
            let (report, votes) = renewed.unwrap_or_else(|| {
                *known = None;
                (SessionReport::default(), VotingMode::Quorum)
            });
            if votes == VotingMode::Two {
                reply.interval_ms = INTERVAL_MS;
            }
            reply.sessions.push(report);
        }
        (self.sessions, self.previous_reply_ms) = (sessions, context.now_ms);
        reply
    }

    fn cover(&self, beat: &SessionHeartbeat) -> Option<CoveredSession> {
        let replica = self.host.running_replica(BrickId(beat.brick));
        let replica = replica.filter(|it| it.setting().volume.0 == self.hello.volume[..])?;
        let summons = StreamSummons {
            sender: self.summon.clone(),
            session: beat.session,
            was_crowded: Arc::clone(&self.was_crowded),
        };
        Some(CoveredSession::new(&replica, Arc::new(summons)))
    }
}

/// Summons one session over its client's stream.
struct StreamSummons {
    sender: mpsc::Sender<u64>,
    session: u64,
    was_crowded: Arc<AtomicBool>,
}

impl Summons for StreamSummons {
    fn send(&self) {
        // The caller's wait for the client times out.
        let _ = self.sender.try_send(self.session);
    }

    fn may_skip_polls(&self) -> bool {
        self.was_crowded.load(Ordering::SeqCst)
    }
}
