//! Names and evicts the sessions that keep responding, but do not send the changes that others wait
//! for. `brickd/namespace/src/lease_table/stalls.rs` measures the wait.

use std::collections::VecDeque;
use std::time::Duration;

use brickd_namespace::lease_table::{FLUSH_WAIT_MAX_MS, LEASE_WAIT_MS, STALLED_AFTER_MS};
use brickd_namespace::session_state::SessionTable;
use mortar_common::SessionId;

use mortar_sys::now_ms;
use tracing::warn;

use super::Delegations;
use crate::NotServed;

/// Maximum number of evicted mounts that are remembered. The oldest is forgotten first.
const EVICTED_MAX: usize = 64;
/// An evicted mount is reported for at most this long.
const EVICTED_REPORT_MS: u64 = 600_000;

/// The mounts that were evicted for a stalled log. One whose network is still faulty cannot learn
/// of its loss.
#[derive(Default)]
pub(super) struct EvictedMounts(VecDeque<EvictedMount>);

struct EvictedMount {
    mount: u64,
    session: SessionId,
    stalled_since_ms: u64,
}

impl EvictedMounts {
    /// Removes the evicted `session` from the list of mounts that are reported for not sending
    /// their locally logged directory changes. Called when those changes arrive at last.
    pub fn forget(&mut self, session: SessionId) {
        self.0.retain(|it| it.session != session);
    }

    fn add(&mut self, mount: EvictedMount) {
        self.0.truncate(EVICTED_MAX - 1);
        self.0.push_front(mount);
    }

    fn stall_ms(&self, mount: u64, now_ms: u64) -> u64 {
        let found = self.0.iter().find(|it| it.mount == mount);
        found
            .map(|it| now_ms.saturating_sub(it.stalled_since_ms))
            .filter(|it| *it < EVICTED_REPORT_MS)
            .unwrap_or(0)
    }
}

/// Returns whether it is no use to wait for the directory changes that the client of `session` has
/// logged locally: the session has timed out, or has sent none for `FLUSH_WAIT_MAX_MS` although
/// they are awaited.
pub(super) fn is_unresponsive(state: &SessionTable, session: SessionId) -> bool {
    let is_stalled = state.log_stall_ms(session, now_ms()) >= FLUSH_WAIT_MAX_MS;
    state.is_silent(session) || is_stalled && !mortar_sys::is_planted("wait-for-stalled-logs")
}

impl Delegations<'_> {
    /// Returns for how many seconds `mount`, whose session is `session`, has failed to send the
    /// buffered or logged changes that are awaited. Returns `None` if that is less than
    /// `STALLED_AFTER_MS`, or if this replica is not primary.
    pub(crate) fn stalled_secs(self, session: SessionId, mount: u64) -> Option<u64> {
        let now_ms = now_ms();
        let evicted_ms = self.with_recalls(|it| it.evicted.stall_ms(mount, now_ms))?;
        let state = self.replica.lock_session_state();
        let stall_ms = evicted_ms
            .max(state.log_stall_ms(session, now_ms))
            .max(state.leases.flush_stall_ms(session, now_ms));
        (stall_ms >= STALLED_AFTER_MS).then_some(stall_ms / 1_000)
    }

    /// Evicts `session`, whose client responds but does not send the changes that it has logged
    /// under a directory delegation. First blocks until its lease has run out, because the client
    /// may still answer from its cache. Keeps the session if it has returned all delegations by
    /// then.
    pub(super) fn evict_stalled(self, session: SessionId) -> Result<(), NotServed> {
        let name = self.replica.sessions().mount_name(session);
        let mut state = self.replica.lock_session_state();
        let now_ms = now_ms();
        let Some(mount) = state.session_state(session).map(|it| it.mount) else {
            return Ok(());
        };
        let stall_ms = state.log_stall_ms(session, now_ms);
        let suspended_ms = state.suspended_for_ms(session, now_ms).unwrap_or_else(|| {
            state.suspend(session, now_ms);
            0
        });
        drop(state);
        mortar_sys::sleep(Duration::from_millis(
            LEASE_WAIT_MS.saturating_sub(suspended_ms),
        ));
        if self
            .replica
            .sessions()
            .end_if(session, |it| it.delegations.count(session) > 0)?
        {
            warn!(
                volume = self.replica.setting.volume_name, %session, mount = name,
                "evicting a client session: it responds, but has not sent its logged changes for {} s, \
                 and others need its directory; check that host's network, especially its MTU",
                stall_ms / 1_000
            );
            self.replica.callbacks.remove(session);
            let evicted = EvictedMount {
                mount,
                session,
                stalled_since_ms: now_ms.saturating_sub(stall_ms),
            };
            self.with_recalls(|it| it.evicted.add(evicted));
        }
        Ok(())
    }

    /// Stops reporting that the mount of the evicted `session` fails to send its locally logged
    /// directory changes. Called when those changes arrive.
    pub(in crate::primary::leases) fn forget_evicted(self, session: SessionId) {
        self.with_recalls(|it| it.evicted.forget(session));
    }
}
