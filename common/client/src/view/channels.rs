//! The control plane connections of a mount. The view and the heartbeats share one per host.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use mortar_net::Dialer;
use mortar_sys::{Mutex, MutexGuard};
use tonic::transport::{Channel, Endpoint};

use super::{Host, ViewWatch};

/// Timeout for connecting to a peer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A ping is sent after this long without a message. Heartbeats are more frequent, so pings are rare.
const PING_AFTER: Duration = Duration::from_millis(5_500);
/// The connection is closed if a ping gets no reply in this time.
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest delay before a dormant mount reconnects.
const STAGGER_MAX_MS: u64 = 3_000;

/// The open connections. Each closes when its last user drops it.
#[derive(Debug, Default)]
pub struct Channels {
    pub(super) dialer: Dialer,
    open: Mutex<HashMap<Host, Weak<Channel>>>,
    is_dormant: AtomicBool,
}

impl Channels {
    pub(super) fn new(dialer: Dialer) -> Self {
        Channels {
            dialer,
            ..Channels::default()
        }
    }

    /// Returns the connection to `host`, and opens it if there is none. The error is a message.
    pub async fn get(&self, host: &Host) -> Result<Arc<Channel>, String> {
        let existing = self.lock().get(host).and_then(Weak::upgrade);
        match existing {
            Some(channel) => Ok(channel),
            None => Ok(self.share(host.clone(), &Arc::new(connect(&self.dialer, host).await?))),
        }
    }

    /// Records whether the mount is neither in use nor has open files.
    pub fn set_dormant(&self, is_dormant: bool) {
        self.is_dormant.store(is_dormant, Ordering::Relaxed);
    }

    /// Sleeps for a random time if the mount is dormant (not in use, and without open files).
    /// Called after the loss of a host, when the other hosts are busy with the failover.
    pub async fn stagger(&self) {
        if self.is_dormant.load(Ordering::Relaxed) {
            let delay_ms = mortar_sys::random_below(STAGGER_MAX_MS);
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
        }
    }

    /// Makes `channel` the shared connection to `host`, unless there already is one. Returns the
    /// shared connection.
    pub(super) fn share(&self, host: Host, channel: &Arc<Channel>) -> Arc<Channel> {
        let mut channels = self.lock();
        channels.retain(|_, it| it.strong_count() > 0);
        let shared = channels
            .entry(host)
            .or_insert_with(|| Arc::downgrade(channel));
        shared.upgrade().unwrap_or_else(|| Arc::clone(channel))
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Host, Weak<Channel>>> {
        self.open.lock()
    }
}

impl ViewWatch {
    /// Runs the future that `task` returns on the background thread, until this watch is dropped.
    pub(crate) fn spawn<F>(&self, task: impl FnOnce(Arc<Channels>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.runtime.spawn(task(Arc::clone(&self.shared.channels)));
    }
}

pub(super) fn endpoint(host: &Host) -> Result<Endpoint, String> {
    Ok(Endpoint::from_shared(format!("http://{host}"))
        .map_err(|_| format!("'{host}' is not a valid host name"))?
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(PING_AFTER)
        .keep_alive_timeout(PING_TIMEOUT)
        .keep_alive_while_idle(true))
}

pub(super) async fn connect(dialer: &Dialer, host: &Host) -> Result<Channel, String> {
    match tokio::time::timeout(CONNECT_TIMEOUT * 2, dialer.channel(&endpoint(host)?)).await {
        Ok(connected) => connected.map_err(|why| format!("cannot reach {host}: {why}")),
        Err(_) => Err(format!("cannot reach {host}: connection timed out")),
    }
}
