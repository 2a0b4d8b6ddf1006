//! On a crowded host, a session that only reads now and then costs as little as an idle one.
//!
//! Such reads do not count as use, so the session neither polls for callbacks nor speeds up its heartbeats.
//! The heartbeat stream takes the place of all those polls: a primary that recalls a lease sends a summons
//! over it. If that is lost, the primary waits for the end of the lease, as for any silent client.
//!
//! These sessions also share their connections to a host. A further handshake moves one to another brick.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use mortar_sys::Mutex;

use super::connections::IdleConnections;
use super::{Idempotency, IdleConnection, Session};
use crate::connection::Connection;
use crate::view::{BrickAddress, SetView};

/// A session is in use if it has more reads than this in [`WINDOW`].
const READS_MAX: u32 = 8;
const WINDOW: Duration = Duration::from_secs(1);
/// So it is if a read takes this long. Only a session in use searches for its primary with keepalives.
const WAIT_MAX: Duration = Duration::from_secs(3);

/// Counts the recent reads of a session on a crowded host.
#[derive(Debug, Default)]
pub(super) struct SporadicReads {
    is_crowded: AtomicBool,
    /// When the current window began, and its reads.
    recent: Mutex<Option<(Instant, u32)>>,
}

impl SporadicReads {
    /// Records what the host of the session's primary has reported.
    pub fn set_crowded(&self, is_crowded: bool) {
        self.is_crowded.store(is_crowded, Ordering::Relaxed);
    }

    fn count(&self, now: Instant) -> u32 {
        let mut recent = self.recent.lock();
        recent.take_if(|it| now - it.0 >= WINDOW);
        let (_, reads) = recent.get_or_insert((now, 0));
        *reads += 1;
        *reads
    }
}

impl Session {
    #[inline]
    fn is_crowded(&self) -> bool {
        self.sporadic.is_crowded.load(Ordering::Relaxed)
    }

    /// Returns until when a new request with `effect` does not count as use, or `None` if it does at once.
    #[inline]
    pub(super) fn admit_sporadic(&self, effect: Option<Idempotency>) -> Option<Instant> {
        if effect != Some(Idempotency::Read) || !self.is_crowded() || !self.open_state.is_empty() {
            return None;
        }
        let now = mortar_sys::now();
        (self.sporadic.count(now) <= READS_MAX).then(|| now + WAIT_MAX)
    }

    /// Starts to poll if the reply to a sporadic read has left work for that thread.
    pub(super) fn finish_sporadic(&self) {
        let has_task = self
            .lease_cache()
            .kernel
            .next_task(mortar_sys::now_ms())
            .is_some();
        if has_task {
            self.record_use();
        }
    }

    /// Returns the connections that the sporadic sessions of this mount share, if this is one.
    #[inline]
    pub(super) fn shared_connections(&self) -> Option<&IdleConnections> {
        let is_sporadic = self.is_crowded() && self.callbacks.is_idle();
        let heartbeats = is_sporadic.then(|| self.view.heartbeats.get())??;
        Some(&heartbeats.shared)
    }

    /// Moves a shared connection to the brick `to`. Returns `None` if there is none, or that fails.
    pub(super) fn rebind_shared(
        &self,
        set: &SetView,
        to: &BrickAddress,
        session: u64,
        should_cancel: &dyn Fn() -> bool,
    ) -> Option<Connection> {
        let shared = self
            .shared_connections()
            .filter(|_| !self.route.is_relayed(to.brick))?;
        let is_to_host = |it: &IdleConnection| it.brick.host == to.host && it.brick.port == to.port;
        let connection = shared.take(is_to_host)?.connection;
        match connection.rebind(to, &set.volume, session, should_cancel) {
            Ok(moved) => Some(moved),
            Err(error) => {
                tracing::debug!("{error}");
                // Each of the others might cost a timeout too.
                shared.close(is_to_host);
                None
            }
        }
    }
}
