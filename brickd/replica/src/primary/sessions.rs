//! Session maintenance on the primary: expires, revokes and evicts sessions, and frees the orphans
//! that they have closed.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use brickd_namespace::lease_table::LEASE_WAIT_MS;
use brickd_namespace::session_state::{SessionStatus, SessionTable};
use mortar_common::SessionId;
use mortar_common::events::{self, Kind};
use mortar_net::Fingerprint;
use mortar_proto::INTER_SET_MOUNT_POINT;
use mortar_proto::data::change::Step;
use mortar_proto::data::{EpochRef, ReplyStatus, SessionEndStep};
use mortar_sys::now_ms;
use tracing::{debug, info};

use super::order::ChangeError;
use super::serve::NotServed;
use super::snapshots::HistoryFailure;
use crate::Replica;
use crate::core::Role;

/// A gap this long between two session checks means that this process was stalled.
const STALL_THRESHOLD: Duration = Duration::from_secs(2);

/// The state for sessions that ends with a primary's tenure.
pub(super) struct SessionTenure {
    /// When the sessions were last checked for expiry.
    checked_ms: AtomicU64,
}

impl SessionTenure {
    /// Creates the session expiry state for a term as primary that begins at `now_ms`.
    pub(super) fn new(now_ms: u64) -> Self {
        SessionTenure {
            checked_ms: AtomicU64::new(now_ms),
        }
    }
}

/// The part of a replica that expires and evicts the sessions of clients.
#[derive(Clone, Copy)]
pub struct Sessions<'a> {
    replica: &'a Replica,
}

impl Replica {
    /// Returns the part of this replica that expires and evicts the sessions of clients.
    pub fn sessions(&self) -> Sessions<'_> {
        Sessions { replica: self }
    }
}

impl Sessions<'_> {
    /// Loads the list of unlinked files that are not yet freed, in the background.
    pub(crate) fn load_orphans(self) {
        self.replica
            .in_background(|replica| match replica.store.orphans() {
                Ok(orphans) => replica.lock_session_state().add_orphans(orphans),
                Err(failure) => replica.disk_failed(&failure),
            });
    }

    /// Runs the primary's periodic cleanup; does nothing in other roles.
    ///
    /// - Expires idle client sessions. Their timeouts restart if this primary was unable to serve.
    /// - Once the failover grace period is over, frees unlinked files that are no longer open.
    pub(crate) fn maintain(self) {
        self.replica.lock_session_state().age_silences(now_ms());
        let Some(tenure) = self.replica.tenure() else {
            return;
        };
        self.replica.leases().maintain();
        let now = now_ms();
        // Clients cannot renew their sessions while the primary is stalled or has no lease.
        let checked_ms = tenure.sessions.checked_ms.swap(now, Ordering::Relaxed);
        let was_stalled = now.saturating_sub(checked_ms) > STALL_THRESHOLD.as_millis() as u64;
        if was_stalled || self.replica.lock_core().may_read(now).is_err() {
            self.replica.lock_session_state().reset_idle_time(now);
        }
        let timed_out = self
            .replica
            .lock_session_state()
            .idle_sessions(now, self.replica.setting.timing.session_timeout_ms);
        timed_out
            .into_iter()
            .for_each(|it| self.replica.silent_sessions().time_out(it));
        self.replica.silent_sessions().expire();
        self.replica.end_grace_period_if_due();
        let freeable = self.replica.lock_session_state().freeable();
        for gfid in freeable {
            if let Err(reason) = self
                .replica
                .snapshots()
                .free_orphan(gfid, SessionTable::may_free)
            {
                debug!(?reason, "cannot free an unlinked file now; will retry");
                // A file that a snapshot's folder has no room for must not hold up the others.
                if matches!(reason, HistoryFailure::NotServed(_)) {
                    return;
                }
            }
        }
    }

    /// Ends the sessions of the clients whose key fingerprint satisfies `is_revoked`. The
    /// connections of those clients must be closed. Each session ends only after its leases have
    /// run out, so that changes still wait until the client's cache has expired.
    pub fn revoke(self, is_revoked: impl Fn(Fingerprint) -> bool) {
        let mut revoked = self.replica.lock_session_state().owners();
        revoked.retain(|(_, key)| is_revoked(*key));
        revoked
            .iter()
            .for_each(|it| self.replica.lock_session_state().revoke(it.0));
        if revoked.is_empty() || self.replica.role().0 != Role::Primary {
            return;
        }
        self.replica.in_background(|replica| {
            mortar_sys::sleep(Duration::from_millis(LEASE_WAIT_MS));
            for (session, key) in revoked {
                info!(%session, %key, "ending a client session: its key has lost access to the volume");
                replica.sessions().end(session);
                replica.callbacks.remove(session);
            }
            replica.streams.flush();
        });
    }

    /// Ends `session` and returns an error if the session last took or released a file lock on the
    /// other side of a split-brain. `locked_in` is the epoch of that lock change, if any.
    pub(super) fn check_lock_origin(
        self,
        session: SessionId,
        locked_in: Option<EpochRef>,
    ) -> Result<(), NotServed> {
        let is_known =
            || self.replica.lock_session_state().session_status(session) == SessionStatus::Known;
        if !(locked_in.is_some_and(|it| self.replica.lock_core().lacks_locks_of(it)) && is_known())
        {
            return Ok(());
        }
        let reason = "its locks are from the other side of a split-brain";
        info!(%session, "ending a client session: {reason}");
        self.end(session);
        Err(NotServed::new(ReplyStatus::ReplySessionEnded, reason))
    }

    /// Begins the eviction of `sessions`: lets their clients flush buffered changes, then makes
    /// their requests wait, so that their leases run out. [`Self::evict`] completes the eviction.
    pub fn suspend(self, sessions: &[SessionId]) {
        // A client that still responds keeps its logged changes and its buffered writes.
        let _ = self
            .replica
            .delegations()
            .flush_logs_of(|it| sessions.contains(&it));
        let mut files = self.replica.lock_session_state().leases.buffered_files();
        files.retain(|file| {
            sessions.iter().any(|it| {
                !self
                    .replica
                    .write_leases()
                    .has_other_writer(&[*file], Some(*it))
            })
        });
        self.replica.write_leases().recall(&files, None);
        sessions
            .iter()
            .for_each(|it| self.replica.lock_session_state().suspend(*it, now_ms()));
    }

    /// Completes the eviction that [`Self::suspend`] began: waits until the leases of `sessions`
    /// have run out, and ends those sessions. Skips any that is not suspended. Returns whether all
    /// of them are gone.
    pub fn evict(self, sessions: &[SessionId]) -> bool {
        for &session in sessions {
            let Some(waited_ms) = self
                .replica
                .lock_session_state()
                .suspended_for_ms(session, now_ms())
            else {
                continue;
            };
            mortar_sys::sleep(Duration::from_millis(
                LEASE_WAIT_MS.saturating_sub(waited_ms),
            ));
            info!(%session, "ending a client session: an administrator has evicted it");
            self.end(session);
            self.replica.callbacks.remove(session);
        }
        self.replica.streams.flush();
        sessions
            .iter()
            .all(|it| self.replica.lock_session_state().session_status(*it) != SessionStatus::Known)
    }

    /// Ends the client `session` on all replicas. A failure is only logged; the session then
    /// expires later.
    pub(super) fn end(self, session: SessionId) {
        if let Err(reason) = self.end_if(session, |_| true) {
            debug!(?reason, "session expiry postponed");
        }
    }

    /// Locks the client `session`, and ends it if `is_due` then returns `true` for the session
    /// table. Returns whether it ended the session.
    pub(super) fn end_if(
        self,
        session: SessionId,
        is_due: impl FnOnce(&SessionTable) -> bool,
    ) -> Result<bool, ChangeError> {
        let state = self.replica.lock_session_state().session_state(session);
        let step = Step::SessionEnd(SessionEndStep { session: session.0 });
        // The session may end although this primary loses its role before it learns of that.
        let is_due = |table: &SessionTable| {
            let is_due = is_due(table);
            if is_due {
                mortar_sys::simulation::Incident::SessionEnded.report();
            }
            is_due
        };
        let has_ended = self.replica.run_internal_step(&step, is_due)?;
        if has_ended && let Some(it) = state.filter(|it| it.mount_point != INTER_SET_MOUNT_POINT) {
            let volume = &self.replica.setting.volume_name;
            let set = self.replica.setting.set;
            events::record(
                Kind::Eviction,
                &format!(
                    "{volume}: replica set {set} has evicted the mount {}:{}",
                    it.host, it.mount_point
                ),
            );
        }
        Ok(has_ended)
    }

    /// Returns `HOST:MOUNTPOINT` of `session`.
    pub(super) fn mount_name(self, session: SessionId) -> String {
        let state = self.replica.lock_session_state().session_state(session);
        state.map_or_else(
            || "an unknown host".to_owned(),
            |it| format!("{}:{}", it.host, it.mount_point),
        )
    }
}
