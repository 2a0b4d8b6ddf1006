//! Connectivity checks from this peer to the others.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, UNIX_EPOCH};

use futures::future::BoxFuture;
use mortar_proto::control::pool_client::PoolClient;
use mortar_proto::control::{Empty, Examined, WayToPeer};
use mortar_proto::registry::Peer;
use mortar_sys::task::join_all;

use super::{LocalPeer, Registry};

/// Problem reported when a peer's address reaches a different member of the pool.
pub const ANOTHER_PEER: &str = "another peer answers there";
/// Problem reported when a peer's address reaches an unknown peer, as after the loss of a data
/// directory.
pub const NEW_PEER: &str = "a new peer answers there";
/// Timeout for resolving a host name, and for a peer's reply.
const STEP_TIMEOUT: Duration = Duration::from_secs(1);

impl Registry {
    /// Checks connectivity for `mortar doctor`: resolves and contacts every other peer and verifies
    /// its identity. Returns the results, along with this host's current time and Mortar version.
    pub fn examine(&self) -> BoxFuture<'_, Examined> {
        Box::pin(async move { self.inner.examine().await })
    }
}

impl LocalPeer {
    pub(super) async fn examine(&self) -> Examined {
        let (view, me) = (self.instance().applied.view(), self.local());
        let others = view.peers.values().filter(|peer| peer.id != me.id);
        let ways = join_all(others.map(|peer| self.check_peer(peer))).await;
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        Examined {
            now_us: now.as_micros() as u64,
            ways,
            release: env!("CARGO_PKG_VERSION").to_owned(),
        }
    }

    async fn check_peer(&self, peer: &Peer) -> WayToPeer {
        let addresses = resolve(peer).await;
        let problem = match self.connections.open_uncached(peer) {
            Err(problem) => problem,
            Ok(channel) => {
                let mut client = PoolClient::new(channel);
                match tokio::time::timeout(STEP_TIMEOUT, client.identify(Empty {})).await {
                    Ok(Ok(identity)) if identity.get_ref().peer == peer.id => String::new(),
                    Ok(Ok(identity)) => match self.peer(identity.get_ref().peer).is_some() {
                        true => ANOTHER_PEER.to_owned(),
                        false => NEW_PEER.to_owned(),
                    },
                    Ok(Err(_)) | Err(_) => "no answer".to_owned(),
                }
            }
        };
        WayToPeer {
            peer: peer.id,
            addresses: addresses.iter().map(IpAddr::to_string).collect(),
            problem,
        }
    }
}

async fn resolve(peer: &Peer) -> Vec<IpAddr> {
    let place = (peer.host.clone(), peer.port as u16);
    let found = tokio::time::timeout(STEP_TIMEOUT, tokio::net::lookup_host(place)).await;
    let found = found.ok().and_then(Result::ok);
    found.map_or_else(Vec::new, |found| {
        found.map(|address: SocketAddr| address.ip()).collect()
    })
}
