//! Requests to other peers and to this host's bricks, each with a timeout.

use std::collections::HashMap;
use std::time::Duration;

use mortar_proto::control::admin_client::AdminClient;
use mortar_proto::control::pool_client::PoolClient;
use mortar_proto::control::{
    Activity, BrickState, CheckPage, CheckRequest, DiskReply, DiskRequest, Empty, Examined,
    Identity, LocalDiskReply, LocalDiskRequest, PrepareBrickReply, PrepareBrickRequest,
    SessionsReply, SessionsRequest, VolumeHealReply, VolumeHealRequest, VolumeName,
    local_disk_request,
};
use mortar_proto::registry::{Peer, View};
use mortar_sys::Mutex;
use mortar_sys::task::join_all;
use tonic::transport::{Channel, Endpoint};

use super::{AdminService, MESSAGE_BYTES_MAX, PEER_TIMEOUT, Peers, Refusal};
use brickd_registry::LocalBricks;

/// Timeout for connecting to a peer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval and timeout of HTTP/2 keepalive pings. Dead connections are dropped, so that a
/// partitioned peer is reachable as soon as the partition ends.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of one `volume check` page: about a second of work, on a disk that may be busy.
const CHECK_PAGE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout of a connectivity test, in which a peer resolves and contacts all others before it
/// replies.
const CONNECTIVITY_TEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of disk-bound requests. Testing a new brick calls sync, which waits for all other writes
/// to that disk, and resolving a split-brain writes every affected file. Shorter than the CLI's
/// command timeout.
const DISK_WORK_TIMEOUT: Duration = Duration::from_secs(100);
/// Maximum number of cached channels. A pool is far smaller, so any excess belongs to former peers.
const CHANNELS_MAX: usize = 256;

/// A cache of lazily connected gRPC channels, one per peer.
#[derive(Debug, Default)]
pub struct DirectPeers {
    /// Each channel and the address it connects to, by peer id.
    channels: Mutex<HashMap<u64, (String, Channel)>>,
}

impl Peers for DirectPeers {
    fn channel(&self, peer: &Peer) -> Result<Channel, Refusal> {
        let address = address(&peer.host, peer.port);
        let mut channels = self.channels.lock();
        if let Some((known, channel)) = channels.get(&peer.id)
            && *known == address
        {
            return Ok(channel.clone());
        }
        let channel = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|error| Refusal(format!("'{address}' is not a valid peer address: {error}")))?
            .connect_timeout(CONNECT_TIMEOUT)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(KEEPALIVE_TIMEOUT)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            .connect_lazy();
        if channels.len() >= CHANNELS_MAX {
            channels.clear();
        }
        channels.insert(peer.id, (address, channel.clone()));
        Ok(channel)
    }
}

/// Formats `HOST:PORT`, with brackets around an IPv6 address.
pub fn address(host: &str, port: u32) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

impl AdminService {
    /// Queries all hosts of `volume` (empty: all volumes) for their brick states and returns them
    /// by brick id. Bricks of unreachable hosts are omitted.
    pub(super) async fn brick_states(&self, view: &View, volume: &str) -> HashMap<u64, BrickState> {
        let call = brick_hosts(view, volume)
            .into_iter()
            .map(
                |peer| async move { self.brick_states_on(peer, volume).await.unwrap_or_default() },
            );
        join_all(call)
            .await
            .into_iter()
            .flatten()
            .map(|state| (state.id, state))
            .collect()
    }

    /// Queries `peer` for the states of its bricks of `volume` (empty: all volumes).
    pub(super) async fn brick_states_on(
        &self,
        peer: &Peer,
        volume: &str,
    ) -> Result<Vec<BrickState>, Refusal> {
        if self.is_local(peer) {
            let volume = volume.to_owned();
            return self
                .call_local(peer, move |local| local.states(&volume))
                .await;
        }
        let request = VolumeName {
            volume: volume.to_owned(),
        };
        let mut client = self.pool_client(peer)?;
        let reply = await_reply(peer, client.local_bricks(request)).await?;
        Ok(reply.bricks)
    }

    /// Runs one brick provisioning step on the `peer` that hosts the brick. A rejection by the peer
    /// is returned as an error.
    pub(super) async fn prepare_on(
        &self,
        peer: &Peer,
        request: PrepareBrickRequest,
    ) -> Result<PrepareBrickReply, Refusal> {
        let reply = self.send_prepare(peer, request).await?;
        if reply.refusal.is_empty() {
            Ok(reply)
        } else {
            Err(Refusal(reply.refusal))
        }
    }

    /// Runs one brick provisioning step on `peer` and returns the reply, even if it is a rejection:
    /// a rejected directory check still reports the disk's free space. Fails if the request itself
    /// fails or times out.
    pub(super) async fn send_prepare(
        &self,
        peer: &Peer,
        request: PrepareBrickRequest,
    ) -> Result<PrepareBrickReply, Refusal> {
        if self.is_local(peer) {
            return self
                .call_local_with_timeout(DISK_WORK_TIMEOUT, peer, move |local| {
                    local.prepare(&request)
                })
                .await;
        }
        self.require_connected(peer).await?;
        let mut client = self.pool_client(peer)?;
        await_reply_with_timeout(DISK_WORK_TIMEOUT, peer, client.prepare_brick(request)).await
    }

    /// Sends `request` to the disks of `peer`. A refusal by the peer is returned as an error.
    pub(super) async fn disks_on(
        &self,
        peer: &Peer,
        request: LocalDiskRequest,
    ) -> Result<LocalDiskReply, Refusal> {
        let timeout = match request.what {
            Some(local_disk_request::What::Report(_)) => PEER_TIMEOUT,
            _ => self
                .require_connected(peer)
                .await
                .map(|()| DISK_WORK_TIMEOUT)?,
        };
        let reply = if self.is_local(peer) {
            self.call_local_with_timeout(timeout, peer, move |local| local.disks(&request))
                .await?
        } else {
            let mut client = self.pool_client(peer)?;
            await_reply_with_timeout(timeout, peer, client.local_disks(request)).await?
        };
        match reply.refusal.is_empty() {
            true => Ok(reply),
            false => Err(Refusal(reply.refusal)),
        }
    }

    /// Has the admin service of `peer` answer a query about disks, in which it asks all hosts twice.
    pub(super) async fn forward_disk_query(
        &self,
        peer: &Peer,
        request: DiskRequest,
    ) -> Result<DiskReply, Refusal> {
        self.require_connected(peer).await?;
        let mut client = AdminClient::new(self.peers.channel(peer)?);
        await_reply_with_timeout(3 * PEER_TIMEOUT, peer, client.disks(request)).await
    }

    /// Sends `peer` a request to start a heal or to report the heal status of its bricks.
    pub(super) async fn heal_on(
        &self,
        peer: &Peer,
        request: VolumeHealRequest,
    ) -> Result<VolumeHealReply, Refusal> {
        self.heal_with_timeout(PEER_TIMEOUT, peer, request).await
    }

    /// Sends a split-brain resolution request to `peer` and waits for the result, using the long
    /// timeout for disk-bound work.
    pub(super) async fn resolve_split_brain_on(
        &self,
        peer: &Peer,
        request: VolumeHealRequest,
    ) -> Result<VolumeHealReply, Refusal> {
        self.require_connected(peer).await?;
        self.heal_with_timeout(DISK_WORK_TIMEOUT, peer, request)
            .await
    }

    async fn heal_with_timeout(
        &self,
        timeout: Duration,
        peer: &Peer,
        request: VolumeHealRequest,
    ) -> Result<VolumeHealReply, Refusal> {
        if self.is_local(peer) {
            return self
                .call_local_with_timeout(timeout, peer, move |local| local.heal(&request))
                .await;
        }
        let mut client = self.pool_client(peer)?;
        await_reply_with_timeout(timeout, peer, client.local_heal(request)).await
    }

    /// Sends `request`, a lock listing or one step of a client's eviction, to the primary bricks on
    /// `peer`, and waits up to `timeout` for the reply.
    pub(super) async fn sessions_on(
        &self,
        peer: &Peer,
        request: SessionsRequest,
        timeout: Duration,
    ) -> Result<SessionsReply, Refusal> {
        if timeout > PEER_TIMEOUT {
            self.require_connected(peer).await?;
        }
        if self.is_local(peer) {
            return self
                .call_local_with_timeout(timeout, peer, move |local| local.sessions(&request))
                .await;
        }
        await_reply_with_timeout(
            timeout,
            peer,
            self.pool_client(peer)?.local_sessions(request),
        )
        .await
    }

    /// Returns the host name and the recent activity (counter samples and events) of each peer that
    /// replies.
    pub(crate) async fn activities(&self) -> Vec<(String, Activity)> {
        let view = self.registry.view();
        let replies = view.peers.values().map(|peer| async move {
            let activity = match self.is_local(peer) {
                true => brickd_registry::samples::of_this_host(),
                false => await_reply(peer, self.pool_client(peer).ok()?.local_history(Empty {}))
                    .await
                    .ok()?,
            };
            Some((peer.host.clone(), activity))
        });
        join_all(replies).await.into_iter().flatten().collect()
    }

    /// Fetches one page of `volume check` data from a brick on `peer`.
    pub(super) async fn check_page_on(
        &self,
        peer: &Peer,
        request: CheckRequest,
    ) -> Result<CheckPage, Refusal> {
        let page = if self.is_local(peer) {
            self.call_local_with_timeout(CHECK_PAGE_TIMEOUT, peer, move |local| {
                local.check(&request)
            })
            .await?
        } else {
            let mut client = self.pool_client(peer)?;
            await_reply_with_timeout(CHECK_PAGE_TIMEOUT, peer, client.local_check(request)).await?
        };
        match page.refusal.is_empty() {
            true => Ok(page),
            false => Err(Refusal(format!("{}: {}", peer.host, page.refusal))),
        }
    }

    /// Has `peer` test its connectivity to all other peers, and returns its report. Returns `None`
    /// if `peer` does not reply.
    pub(super) async fn test_connectivity_from(&self, peer: &Peer) -> Option<Examined> {
        if self.is_local(peer) {
            return Some(self.registry.test_connectivity().await);
        }
        let mut client = self.pool_client(peer).ok()?;
        let timeout = CONNECTIVITY_TEST_TIMEOUT;
        await_reply_with_timeout(timeout, peer, client.examine(Empty {}))
            .await
            .ok()
    }

    /// Fails if `peer` is unreachable. Called before a request with a long timeout, so that a dead
    /// peer is detected quickly.
    async fn require_connected(&self, peer: &Peer) -> Result<(), Refusal> {
        match self.is_connected(peer).await {
            true => Ok(()),
            false => Err(Refusal(unreachable_message(&peer.host))),
        }
    }

    /// Returns whether `peer` is this host, or replies with the expected peer id.
    pub(super) async fn is_connected(&self, peer: &Peer) -> bool {
        self.is_local(peer) || self.identify(peer).await.is_some()
    }

    /// Requests the identity of a remote peer. Returns `None` if it does not reply, or replies with
    /// a different peer id.
    pub(super) async fn identify(&self, peer: &Peer) -> Option<Identity> {
        let mut client = self.pool_client(peer).ok()?;
        let identity = await_reply(peer, client.identify(Empty {})).await.ok();
        identity.filter(|identity| identity.peer == peer.id)
    }

    pub(super) fn is_local(&self, peer: &Peer) -> bool {
        self.registry.local().id == peer.id
    }

    fn pool_client(&self, peer: &Peer) -> Result<PoolClient<Channel>, Refusal> {
        let channel = self.peers.channel(peer)?;
        Ok(PoolClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Runs the closure `call` against this host's bricks on a blocking thread, with the standard
    /// peer timeout. `peer` is this host, named in errors.
    async fn call_local<T: Send + 'static>(
        &self,
        peer: &Peer,
        call: impl FnOnce(&dyn LocalBricks) -> T + Send + 'static,
    ) -> Result<T, Refusal> {
        self.call_local_with_timeout(PEER_TIMEOUT, peer, call).await
    }

    async fn call_local_with_timeout<T: Send + 'static>(
        &self,
        timeout: Duration,
        peer: &Peer,
        call: impl FnOnce(&dyn LocalBricks) -> T + Send + 'static,
    ) -> Result<T, Refusal> {
        let local = self.local.clone();
        let calls = self.local_calls.clone();
        let result = async move {
            let permit = calls.acquire_owned().await.ok()?;
            let job = mortar_sys::task::run_blocking(move || {
                let result = call(local.as_ref());
                drop(permit);
                result
            });
            job.await.ok()
        };
        match tokio::time::timeout(timeout, result).await {
            Ok(Some(result)) => Ok(result),
            Ok(None) => Err(Refusal(format!(
                "internal error: a request to the local bricks on {} panicked or was cancelled",
                peer.host
            ))),
            Err(_) => Err(Refusal(format!(
                "a request to the bricks on {} timed out: the disks do not respond or are \
                 overloaded",
                peer.host
            ))),
        }
    }
}

/// Returns the distinct peers that host bricks of `volume` (empty: of any volume).
pub(super) fn brick_hosts<'a>(view: &'a View, volume: &str) -> Vec<&'a Peer> {
    let mut peers: Vec<&Peer> = Vec::new();
    for (name, of_view) in &view.volumes {
        if !volume.is_empty() && name != volume {
            continue;
        }
        for brick in &of_view.bricks {
            if let Some(peer) = view.peers.get(&brick.peer)
                && !peers.iter().any(|known| known.id == peer.id)
            {
                peers.push(peer);
            }
        }
    }
    peers
}

/// Returns the error message for a peer that does not reply.
pub(super) fn unreachable_message(host: &str) -> String {
    format!("{host} does not respond")
}

async fn await_reply<T>(
    peer: &Peer,
    call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T, Refusal> {
    await_reply_with_timeout(PEER_TIMEOUT, peer, call).await
}

async fn await_reply_with_timeout<T>(
    timeout: Duration,
    peer: &Peer,
    call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T, Refusal> {
    match tokio::time::timeout(timeout, call).await {
        Ok(Ok(reply)) => Ok(reply.into_inner()),
        Err(_) => Err(Refusal(unreachable_message(&peer.host))),
        Ok(Err(status)) => match status.code() {
            tonic::Code::Unavailable | tonic::Code::DeadlineExceeded | tonic::Code::Cancelled => {
                Err(Refusal(unreachable_message(&peer.host)))
            }
            tonic::Code::Unimplemented if status.message().is_empty() => Err(Refusal(format!(
                "{} rejected the request: its release is too old",
                peer.host
            ))),
            // Only transport errors have a local source: the host died while it was replying.
            _ if std::error::Error::source(&status).is_some() => {
                Err(Refusal(unreachable_message(&peer.host)))
            }
            _ => Err(Refusal(format!(
                "{} rejected the request: {}",
                peer.host,
                status.message()
            ))),
        },
    }
}
