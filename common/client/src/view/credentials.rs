//! Keeps a mount's TLS credentials in step with its pool.

use std::time::Duration;

use mortar_net::Dialer;

use super::watch::RESPONSE_TIMEOUT;
use super::{Host, ViewWatch, channels};

/// How often a plaintext mount of a secured pool looks for a key.
const KEY_POLL_INTERVAL: Duration = Duration::from_secs(1);

impl ViewWatch {
    /// Returns the credentials for connections to the pool.
    pub fn dialer(&self) -> &Dialer {
        &self.shared.channels.dialer
    }

    /// Returns whether all bootstrap hosts were asked for the cluster configuration, and one has
    /// denied access or runs an incompatible release.
    pub fn is_denied(&self) -> bool {
        self.shared.lock().is_denied()
    }
}

/// Adopts new credentials that `host` accepts. Fails if there are no usable ones.
pub(super) async fn refresh(dialer: &Dialer, host: &Host) -> Result<(), String> {
    let refreshed =
        tokio::time::timeout(RESPONSE_TIMEOUT, dialer.refresh(&channels::endpoint(host)?)).await;
    refreshed
        .unwrap_or(Ok(()))
        .map_err(|why| format!("cannot join the pool of {host}: {why}"))
}

/// Polls `host` for new credentials until `dialer` has switched to TLS or a refresh fails.
pub(super) async fn wait_for_key(dialer: &Dialer, host: &Host) {
    while refresh(dialer, host).await.is_ok() && dialer.is_plaintext() {
        tokio::time::sleep(KEY_POLL_INTERVAL).await;
    }
}
