//! Finds a working address for each peer. The addresses that peers advertise may be unreachable
//! from the client's network, whereas the bootstrap hosts given to the mount are known to work.

use std::io;
use std::time::Duration;

use mortar_proto::control::Empty;
use mortar_sys::net::connect_async;

use super::watch::{RESPONSE_TIMEOUT, connect};
use super::{Host, Shared};

/// An advertised address is considered unreachable if connecting takes longer than this.
const REACH_TIMEOUT: Duration = Duration::from_secs(1);
/// Polling interval while waiting for the first registry view.
const VIEW_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Delay before retrying a bootstrap host that did not respond.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Finds working addresses for the peers named in `bootstrap`, the hosts given to the mount. Waits
/// for the first cluster configuration, then asks each host for its peer id, retrying until it
/// replies. If that peer's advertised address is unreachable, the client uses the bootstrap address
/// instead.
pub(super) async fn discover_overrides(shared: &Shared, bootstrap: &[Host]) {
    while !shared.has_view() {
        tokio::time::sleep(VIEW_POLL_INTERVAL).await;
    }
    mortar_sys::task::join_all(
        bootstrap
            .iter()
            .map(|host| probe_bootstrap_host(shared, host)),
    )
    .await;
}

async fn probe_bootstrap_host(shared: &Shared, host: &Host) {
    loop {
        match peer_of(shared, host).await {
            Some(peer) => {
                if let Some(advertised) = shared.advertised(peer)
                    && advertised != *host
                    && !is_reachable(&advertised).await
                {
                    tracing::info!(
                        "the peer's advertised address {advertised} is unreachable from this \
                         client; using {host} instead"
                    );
                    shared.override_address(peer, advertised, host.clone());
                }
                return;
            }
            None => tokio::time::sleep(RETRY_DELAY).await,
        }
    }
}

async fn peer_of(shared: &Shared, host: &Host) -> Option<u64> {
    let mut pool = connect(shared, host).await.ok()?;
    let identity = tokio::time::timeout(RESPONSE_TIMEOUT, pool.identify(Empty {})).await;
    Some(identity.ok()?.ok()?.into_inner().peer)
}

/// Returns whether `host` responds to a TCP connect. A refused connection counts as reachable,
/// since the refusal comes from the host itself.
async fn is_reachable(host: &Host) -> bool {
    let Ok(uri) = format!("http://{host}").parse() else {
        return false;
    };
    match tokio::time::timeout(REACH_TIMEOUT, connect_async(uri, None)).await {
        Ok(Ok(_)) => true,
        Ok(Err(error)) => {
            let cause = error.source().and_then(|it| it.downcast_ref::<io::Error>());
            cause.is_some_and(|it| it.kind() == io::ErrorKind::ConnectionRefused)
        }
        Err(_) => false,
    }
}
