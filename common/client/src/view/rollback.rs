//! Tells a peer that lags from a registry that was rolled back on all peers. Both send views that are
//! older than the client's. After a rollback, the client must follow them.

use std::time::Duration;

use mortar_proto::control::Empty;
use mortar_proto::control::pool_client::PoolClient;
use mortar_proto::registry::View;
use tonic::transport::Channel;

use super::Shared;
use super::watch::RESPONSE_TIMEOUT;

/// The time that a peer gets to catch up before each read barrier.
const CATCH_UP: Duration = Duration::from_secs(2);

/// Follows a rollback of the cluster configuration: adopts `sent`, the peer's latest configuration,
/// if it is older than the client's but a quorum confirms it as current. The caller drops this
/// future when the peer sends the next configuration.
pub(super) async fn follow(shared: &Shared, pool: &mut PoolClient<Channel>, sent: &View) {
    while shared
        .lock()
        .view
        .as_ref()
        .is_some_and(|known| may_revert(known, sent, &shared.name))
    {
        tokio::time::sleep(CATCH_UP).await;
        let barrier = tokio::time::timeout(RESPONSE_TIMEOUT, pool.barrier(Empty {})).await;
        if let Ok(Ok(reply)) = barrier
            && reply.get_ref().refusal.is_empty()
            && reply.get_ref().index == sent.index
        {
            tracing::warn!(
                "the registry was rolled back: following its volume options, although this \
                 cluster configuration is older than the one that the client had"
            );
            let mut state = shared.lock();
            state.newest = (sent.generation, sent.index);
            shared.publish(state, sent.clone());
        }
    }
}

/// Returns whether `sent` is older than `known`, but has the same layout of `volume`. An older layout
/// would hide files.
fn may_revert(known: &View, sent: &View, volume: &str) -> bool {
    let [ours, theirs] = [known, sent].map(|view| {
        view.volumes
            .get(volume)
            .map(|it| (&it.id, it.layout_version))
    });
    sent.generation == known.generation && sent.index < known.index && ours == theirs
}
