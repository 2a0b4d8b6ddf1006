//! Reads the wall clocks of other peers, so that a primary can tell whether its own is right.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mortar_proto::control::Empty;
use mortar_proto::control::pool_client::PoolClient;
use mortar_proto::registry::Peer;
use mortar_sys::task::join_all;

use super::{LocalPeer, Registry};

/// Number of peers that are asked at a time.
const PEERS_ASKED_MAX: usize = 3;
/// Timeout for a peer's reply. It bounds the age of a reading.
const REPLY_TIMEOUT: Duration = Duration::from_millis(500);

impl Registry {
    /// Returns the wall clocks of a few random peers, or `None` if this is the pool's only peer. Peers
    /// that do not report their clock in time are left out. Blocks.
    pub fn wall_clocks_of_peers(&self) -> Option<Vec<SystemTime>> {
        let mut others = Vec::from_iter(self.view().peers.values().cloned());
        others.retain(|peer| peer.id != self.id().0);
        if others.is_empty() {
            return None;
        }
        others.sort_by_cached_key(|_| mortar_sys::random());
        others.truncate(PEERS_ASKED_MAX);
        let clocks = self.run_blocking(|inner| async move {
            let replies = join_all(others.iter().map(|peer| inner.wall_clock_of(peer))).await;
            Ok(replies.into_iter().flatten().collect())
        });
        Some(clocks.unwrap_or_default())
    }
}

impl LocalPeer {
    async fn wall_clock_of(&self, peer: &Peer) -> Option<SystemTime> {
        let mut client = PoolClient::new(self.connections.channel(peer).ok()?);
        let reply = tokio::time::timeout(REPLY_TIMEOUT, client.identify(Empty {})).await;
        let identity = reply.ok()?.ok()?.into_inner();
        let now_us = identity.now_us.filter(|_| identity.peer == peer.id)?;
        UNIX_EPOCH.checked_add(Duration::from_micros(now_us))
    }
}
