//! Asking other peers and this host's bricks, each question bounded in time.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use futures::future::join_all;
use mortar_proto::control::pool_client::PoolClient;
use mortar_proto::control::{
    BrickState, CheckPage, CheckRequest, Empty, Examined, Identity, PrepareBrickReply,
    PrepareBrickRequest, VolumeHealReply, VolumeHealRequest, VolumeName,
};
use mortar_proto::registry::{Peer, View};
use tonic::transport::{Channel, Endpoint};

use super::{AdminService, MESSAGE_BYTES_MAX, PEER_ANSWER_MAX, Peers, Refusal};
use crate::registry::LocalBricks;

/// How long connecting to a peer may take.
const CONNECT_MAX: Duration = Duration::from_secs(2);
/// A connection whose other end says nothing to a ping for this long is given up, so that a peer
/// that was cut off is found again at once when it is back.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// How long a page of `volume check` may take: a second of work on a disk that has other work too.
const CHECK_ANSWER_MAX: Duration = Duration::from_secs(60);
/// A peer looks up and asks all others before it answers.
const EXAMINE_MAX: Duration = Duration::from_secs(5);
/// How long work on a peer's disks may take: a new brick is tried with syncs, which wait for all that
/// others have written there, and a decision about a split writes each file. Less than a command waits.
const DISK_WORK_MAX: Duration = Duration::from_secs(100);
/// Channels kept; a pool is far smaller, so beyond this they are those of peers long gone.
const CHANNELS_MAX: usize = 256;

/// Channels to peers, one each, connected at first use and kept.
#[derive(Debug, Default)]
pub struct DirectPeers {
    /// By peer id, with the address it was made for.
    channels: Mutex<HashMap<u64, (String, Channel)>>,
}

impl Peers for DirectPeers {
    fn channel(&self, peer: &Peer) -> Result<Channel, Refusal> {
        let address = address(&peer.host, peer.port);
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((known, channel)) = channels.get(&peer.id)
            && *known == address
        {
            return Ok(channel.clone());
        }
        let channel = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|error| Refusal(format!("'{address}' is not an address: {error}")))?
            .connect_timeout(CONNECT_MAX)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(SILENCE_MAX)
            .keep_alive_timeout(SILENCE_MAX)
            .connect_lazy();
        if channels.len() >= CHANNELS_MAX {
            channels.clear();
        }
        channels.insert(peer.id, (address, channel.clone()));
        Ok(channel)
    }
}

/// `HOST:PORT`, with brackets around an IPv6 address.
pub fn address(host: &str, port: u32) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

impl AdminService {
    /// The states of a volume's bricks (empty = all), by brick id, from every peer that answers.
    pub(super) async fn brick_states(&self, view: &View, volume: &str) -> HashMap<u64, BrickState> {
        let ask = holders(view, volume)
            .into_iter()
            .map(|peer| async move { self.states_of(peer, volume).await.unwrap_or_default() });
        join_all(ask)
            .await
            .into_iter()
            .flatten()
            .map(|state| (state.id, state))
            .collect()
    }

    /// What one peer says of its bricks of a volume (empty = all).
    pub(super) async fn states_of(
        &self,
        peer: &Peer,
        volume: &str,
    ) -> Result<Vec<BrickState>, Refusal> {
        if self.is_local(peer) {
            let volume = volume.to_owned();
            return self
                .ask_local(peer, move |local| local.states(&volume))
                .await;
        }
        let request = VolumeName {
            volume: volume.to_owned(),
        };
        let mut client = self.pool_client(peer)?;
        let reply = bounded(peer, client.local_bricks(request)).await?;
        Ok(reply.bricks)
    }

    /// One step of making a brick, on the peer that is to hold it.
    pub(super) async fn prepare(
        &self,
        peer: &Peer,
        request: PrepareBrickRequest,
    ) -> Result<PrepareBrickReply, Refusal> {
        let reply = self.ask_to_prepare(peer, request).await?;
        if reply.refusal.is_empty() {
            Ok(reply)
        } else {
            Err(Refusal(reply.refusal))
        }
    }

    /// The same, with the peer's own refusal in the answer: a check tells more than that.
    pub(super) async fn ask_to_prepare(
        &self,
        peer: &Peer,
        request: PrepareBrickRequest,
    ) -> Result<PrepareBrickReply, Refusal> {
        if self.is_local(peer) {
            return self
                .ask_local_within(DISK_WORK_MAX, peer, move |local| local.prepare(&request))
                .await;
        }
        self.must_answer(peer).await?;
        let mut client = self.pool_client(peer)?;
        bounded_within(DISK_WORK_MAX, peer, client.prepare_brick(request)).await
    }

    /// Asks one peer to heal, or to report on its bricks' heal.
    pub(super) async fn heal_at(
        &self,
        peer: &Peer,
        request: VolumeHealRequest,
    ) -> Result<VolumeHealReply, Refusal> {
        self.heal_within(PEER_ANSWER_MAX, peer, request).await
    }

    /// Has one peer carry out a decision about a split.
    pub(super) async fn decide_at(
        &self,
        peer: &Peer,
        request: VolumeHealRequest,
    ) -> Result<VolumeHealReply, Refusal> {
        self.must_answer(peer).await?;
        self.heal_within(DISK_WORK_MAX, peer, request).await
    }

    async fn heal_within(
        &self,
        within: Duration,
        peer: &Peer,
        request: VolumeHealRequest,
    ) -> Result<VolumeHealReply, Refusal> {
        if self.is_local(peer) {
            return self
                .ask_local_within(within, peer, move |local| local.heal(&request))
                .await;
        }
        let mut client = self.pool_client(peer)?;
        bounded_within(within, peer, client.local_heal(request)).await
    }

    /// One page of what a brick of a peer holds.
    pub(super) async fn check_at(
        &self,
        peer: &Peer,
        request: CheckRequest,
    ) -> Result<CheckPage, Refusal> {
        let page = if self.is_local(peer) {
            self.ask_local_within(CHECK_ANSWER_MAX, peer, move |local| local.check(&request))
                .await?
        } else {
            let mut client = self.pool_client(peer)?;
            bounded_within(CHECK_ANSWER_MAX, peer, client.local_check(request)).await?
        };
        match page.refusal.is_empty() {
            true => Ok(page),
            false => Err(Refusal(format!("{}: {}", peer.host, page.refusal))),
        }
    }

    /// What a peer finds out about the ways from it to the others; `None` = it does not answer.
    pub(super) async fn examine(&self, peer: &Peer) -> Option<Examined> {
        if self.is_local(peer) {
            return Some(self.registry.examine().await);
        }
        let mut client = self.pool_client(peer).ok()?;
        let within = EXAMINE_MAX;
        bounded_within(within, peer, client.examine(Empty {}))
            .await
            .ok()
    }

    /// Before a question that may take long: a peer that is gone is found at once.
    async fn must_answer(&self, peer: &Peer) -> Result<(), Refusal> {
        match self.is_connected(peer).await {
            true => Ok(()),
            false => Err(Refusal(no_answer(&peer.host))),
        }
    }

    /// Whether a peer answers, and is who it should be.
    pub(super) async fn is_connected(&self, peer: &Peer) -> bool {
        self.is_local(peer) || self.identify(peer).await.is_some()
    }

    /// The greeting of another peer, if it answers.
    pub(super) async fn identify(&self, peer: &Peer) -> Option<Identity> {
        let mut client = self.pool_client(peer).ok()?;
        let who = bounded(peer, client.identify(Empty {})).await.ok();
        who.filter(|who| who.peer == peer.id)
    }

    pub(super) fn is_local(&self, peer: &Peer) -> bool {
        self.registry.local().id == peer.id
    }

    fn pool_client(&self, peer: &Peer) -> Result<PoolClient<Channel>, Refusal> {
        let channel = self.peers.channel(peer)?;
        Ok(PoolClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Asks this host's bricks, on a thread that may block.
    async fn ask_local<T: Send + 'static>(
        &self,
        peer: &Peer,
        ask: impl FnOnce(&dyn LocalBricks) -> T + Send + 'static,
    ) -> Result<T, Refusal> {
        self.ask_local_within(PEER_ANSWER_MAX, peer, ask).await
    }

    async fn ask_local_within<T: Send + 'static>(
        &self,
        within: Duration,
        peer: &Peer,
        ask: impl FnOnce(&dyn LocalBricks) -> T + Send + 'static,
    ) -> Result<T, Refusal> {
        let local = self.local.clone();
        let calls = self.local_calls.clone();
        let answer = async move {
            let permit = calls.acquire_owned().await.ok()?;
            let job = tokio::task::spawn_blocking(move || {
                let answer = ask(local.as_ref());
                drop(permit);
                answer
            });
            job.await.ok()
        };
        match tokio::time::timeout(within, answer).await {
            Ok(Some(answer)) => Ok(answer),
            Ok(None) => Err(Refusal(format!(
                "the bricks of {} could not be asked",
                peer.host
            ))),
            Err(_) => Err(Refusal(format!("the disks of {} do not answer", peer.host))),
        }
    }
}

/// The peers that hold bricks of a volume (empty = of any), each once.
pub(super) fn holders<'a>(view: &'a View, volume: &str) -> Vec<&'a Peer> {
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

/// The sentence for a peer that gives no answer.
pub(super) fn no_answer(host: &str) -> String {
    format!("{host} does not answer")
}

async fn bounded<T>(
    peer: &Peer,
    ask: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T, Refusal> {
    bounded_within(PEER_ANSWER_MAX, peer, ask).await
}

async fn bounded_within<T>(
    within: Duration,
    peer: &Peer,
    ask: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T, Refusal> {
    match tokio::time::timeout(within, ask).await {
        Ok(Ok(reply)) => Ok(reply.into_inner()),
        Err(_) => Err(Refusal(no_answer(&peer.host))),
        Ok(Err(status)) => match status.code() {
            tonic::Code::Unavailable | tonic::Code::DeadlineExceeded | tonic::Code::Cancelled => {
                Err(Refusal(no_answer(&peer.host)))
            }
            // Only what went wrong on the way has a cause that is known here: the host died while it answered.
            _ if std::error::Error::source(&status).is_some() => {
                Err(Refusal(no_answer(&peer.host)))
            }
            _ => Err(Refusal(format!(
                "{} refuses: {}",
                peer.host,
                status.message()
            ))),
        },
    }
}
