//! Finds the peers that the host names in brick arguments stand for.

use std::time::Duration;

use futures::future::BoxFuture;
use mortar_proto::registry::Peer;
use mortar_sys::task::join_all;

use crate::Refusal;
use crate::bricks::BrickSpec;

/// Timeout for resolving a brick's host name.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Pairs each brick specification with the peer that hosts it, matching by host name first and then
/// by resolved address. Fails if a host matches no peer, or if its address matches several.
pub fn resolve_brick_hosts(
    peers: &[Peer],
    specs: Vec<BrickSpec>,
) -> BoxFuture<'_, Result<Vec<(Peer, BrickSpec)>, Refusal>> {
    // Boxed, so that the crates that await it do not compile it again.
    Box::pin(resolve(peers, specs))
}

async fn resolve(peers: &[Peer], specs: Vec<BrickSpec>) -> Result<Vec<(Peer, BrickSpec)>, Refusal> {
    let mut placed = Vec::with_capacity(specs.len());
    for spec in specs {
        let peer = match peers.iter().find(|peer| is_named(peer, &spec.host)) {
            Some(peer) => peer.clone(),
            None => peer_by_address(peers, &spec.host).await.ok_or_else(|| {
                Refusal(format!(
                    "Host {0} is not in 'Peer in Cluster' state: it is not a peer of this pool; \
                     run 'mortar peer probe {0}' first",
                    spec.host
                ))
            })?,
        };
        placed.push((peer, spec));
    }
    Ok(placed)
}

fn is_named(peer: &Peer, host: &str) -> bool {
    let mut names = std::iter::once(&peer.host).chain(&peer.other_names);
    names.any(|it| it.eq_ignore_ascii_case(host))
}

/// Returns the peer that shares a resolved IP address with `host`, or `None` if no peer or more
/// than one does.
async fn peer_by_address(peers: &[Peer], host: &str) -> Option<Peer> {
    let wanted = addresses(host).await;
    let resolved = peers
        .iter()
        .map(|peer| async move { (peer, addresses(&peer.host).await) });
    let mut found = join_all(resolved)
        .await
        .into_iter()
        .filter(|(_, of_peer)| of_peer.iter().any(|address| wanted.contains(address)));
    match (found.next(), found.next()) {
        (Some((peer, _)), None) => Some(peer.clone()),
        _ => None,
    }
}

async fn addresses(host: &str) -> Vec<std::net::IpAddr> {
    let looked_up = tokio::time::timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host((host, 0)));
    match looked_up.await {
        Ok(Ok(found)) => found.map(|address| address.ip()).collect(),
        Ok(Err(_)) | Err(_) => Vec::new(),
    }
}
