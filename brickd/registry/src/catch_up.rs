//! Fetches newer views from other peers while this peer's log is behind.
//!
//! Under `pool admin-allow`, a peer accepts Raft messages only from addresses in its view. If the
//! leader joined while this peer was offline, this peer learns of it from the peers it already
//! knows.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mortar_proto::control::WatchViewRequest;
use mortar_proto::control::pool_client::PoolClient;
use mortar_proto::registry::{Peer, View};
use mortar_sys::Mutex;

use super::transport::MESSAGE_BYTES_MAX;
use super::{LocalPeer, Registry};

/// Minimum interval between fetches, and the timeout of each.
const FETCH_INTERVAL: Duration = Duration::from_secs(2);

/// Time of the last fetch, and the newest view received from another peer.
#[derive(Default)]
pub struct CatchUp(Mutex<(Option<Instant>, Option<Arc<View>>)>);

impl Registry {
    /// Returns a newer copy of the registry fetched from another peer, or `None` if none is known
    /// yet. A peer that was offline needs it to recognize, and admit, a Raft leader that joined in
    /// the meantime. Never waits: calls start a background fetch at most every 2 s, so a later call
    /// may succeed.
    pub fn newer_view(&self) -> Option<Arc<View>> {
        let own = self.view();
        let mut catch_up = self.inner.catch_up.0.lock();
        let (fetched_at, newest) = &mut *catch_up;
        if fetched_at.is_none_or(|fetched_at| fetched_at.elapsed() >= FETCH_INTERVAL) {
            *fetched_at = Some(mortar_sys::now());
            let handle = self.handle().ok()?;
            for peer in own.peers.values() {
                let (inner, peer) = (Arc::clone(&self.inner), peer.clone());
                mortar_sys::task::spawn_on(&handle, async move {
                    let _ = tokio::time::timeout(FETCH_INTERVAL, inner.fetch_view(&peer)).await;
                });
            }
        }
        newest.clone().filter(|newest| is_later(newest, &own))
    }
}

impl LocalPeer {
    async fn fetch_view(&self, peer: &Peer) -> Option<()> {
        let channel = self.connections.channel(peer).ok()?;
        let mut client = PoolClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let views = client.watch_view(WatchViewRequest::default()).await.ok()?;
        let view = views.into_inner().message().await.ok()??;
        let own = self.instance().applied.view();
        let mut catch_up = self.catch_up.0.lock();
        let (_, newest) = &mut *catch_up;
        let known = newest.as_deref().filter(|known| is_later(known, &own));
        if is_later(&view, known.unwrap_or(&own)) {
            *newest = Some(Arc::new(view));
        }
        Some(())
    }
}

fn is_later(view: &View, than: &View) -> bool {
    view.pool == than.pool && (view.generation, view.index) > (than.generation, than.index)
}
