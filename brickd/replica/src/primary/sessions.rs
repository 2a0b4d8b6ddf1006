//! Session maintenance on the primary: expires idle sessions and frees orphans.

use std::sync::atomic::Ordering;
use std::time::Duration;

use brickd_namespace::Origin;
use brickd_namespace::keys::keys_of;
use brickd_namespace::lease_table::LEASE_WAIT_MS;
use brickd_namespace::session_state::{SessionStatus, SessionTable};
use brickd_store::brick::BrickError;
use bytes::Bytes;
use mortar_common::events::{self, Kind};
use mortar_common::{Gfid, SessionId};
use mortar_net::Fingerprint;
use mortar_proto::INTER_SET_MOUNT_POINT;
use mortar_proto::data::change::Step;
use mortar_proto::data::{EpochRef, ReplyStatus, SessionEndStep, Time};
use mortar_sys::now_ms;
use tracing::{debug, info};

use super::conflict_scheduler::KeyGuard;
use super::order::ChangeError;
use super::serve::NotServed;
use super::snapshots::HistoryFailure;
use crate::Replica;
use crate::core::{Role, WaitFor};

/// A gap this long between two session checks means that this process was stalled.
const STALL_THRESHOLD: Duration = Duration::from_secs(2);
/// How long an internal change waits for the replica set to be ready.
const READY_TIMEOUT: Duration = Duration::from_millis(200);

impl Replica {
    /// Loads the list of unlinked files that are not yet freed, in the background.
    pub(crate) fn load_orphans(&self) {
        self.in_background(|replica| match replica.store.orphans() {
            Ok(orphans) => replica.lock_session_state().add_orphans(orphans),
            Err(failure) => replica.disk_failed(&failure),
        });
    }

    /// Runs the primary's periodic cleanup; does nothing in other roles.
    ///
    /// - Expires idle client sessions. Their timeouts restart if this primary was unable to serve.
    /// - Once the failover grace period is over, frees unlinked files that are no longer open.
    pub(crate) fn maintain_sessions(&self) {
        self.lock_session_state().age_silences(now_ms());
        let Some(tenure) = self.tenure() else {
            return;
        };
        self.maintain_leases();
        let now = now_ms();
        // Clients cannot renew their sessions while the primary is stalled or has no lease.
        let checked_ms = tenure.sessions_checked_ms.swap(now, Ordering::Relaxed);
        let was_stalled = now.saturating_sub(checked_ms) > STALL_THRESHOLD.as_millis() as u64;
        if was_stalled || self.lock_core().may_read(now).is_err() {
            self.lock_session_state().reset_idle_time(now);
        }
        let timed_out = self
            .lock_session_state()
            .idle_sessions(now, self.setting.timing.session_timeout_ms);
        timed_out.into_iter().for_each(|it| self.time_out(it));
        self.expire_silent_sessions();
        self.end_grace_period_if_due();
        let freeable = self.lock_session_state().freeable();
        for gfid in freeable {
            if let Err(reason) = self.free_orphan(gfid, SessionTable::may_free) {
                debug!(?reason, "cannot free an unlinked file now; will retry");
                // A file that a snapshot's folder has no room for must not hold up the others.
                if matches!(reason, HistoryFailure::NotServed(_)) {
                    return;
                }
            }
        }
    }

    /// Ends the sessions of the keys for which `is_revoked` holds. Their connections must be closed. The
    /// sessions outlive their leases, so that a change still waits until their caches have expired.
    pub fn revoke_sessions(&self, is_revoked: impl Fn(Fingerprint) -> bool) {
        let mut revoked = self.lock_session_state().owners();
        revoked.retain(|(_, key)| is_revoked(*key));
        revoked
            .iter()
            .for_each(|it| self.lock_session_state().revoke(it.0));
        if revoked.is_empty() || self.role().0 != Role::Primary {
            return;
        }
        self.in_background(|replica| {
            mortar_sys::sleep(Duration::from_millis(LEASE_WAIT_MS));
            for (session, key) in revoked {
                info!(%session, %key, "ending a client session: its key has lost access to the volume");
                replica.end_session(session);
                replica.callbacks.remove(session);
            }
            replica.streams.flush();
        });
    }

    /// Ends `session` if it has changed its locks in `locked_in`, an epoch of the other side of a split-brain.
    pub(super) fn check_lock_origin(
        &self,
        session: SessionId,
        locked_in: Option<EpochRef>,
    ) -> Result<(), NotServed> {
        let is_known = || self.lock_session_state().session_status(session) == SessionStatus::Known;
        if !(locked_in.is_some_and(|it| self.lock_core().lacks_locks_of(it)) && is_known()) {
            return Ok(());
        }
        let reason = "its locks are from the other side of a split-brain";
        info!(%session, "ending a client session: {reason}");
        self.end_session(session);
        Err(NotServed::new(ReplyStatus::ReplySessionEnded, reason))
    }

    /// The first step of an eviction: makes the requests of `sessions` wait until their leases have ended.
    pub fn suspend_sessions(&self, sessions: &[SessionId]) {
        // A client that still responds keeps its logged changes and its buffered writes.
        let _ = self.flush_logs_of(|it| sessions.contains(&it));
        let mut files = self.lock_session_state().leases.buffered_files();
        files.retain(|file| {
            sessions
                .iter()
                .any(|it| !self.has_other_writer(&[*file], Some(*it)))
        });
        self.recall_writes(&files, None);
        sessions
            .iter()
            .for_each(|it| self.lock_session_state().suspend(*it, now_ms()));
    }

    /// The second step: ends the suspended `sessions`. Returns whether none of them is left.
    pub fn evict_sessions(&self, sessions: &[SessionId]) -> bool {
        for &session in sessions {
            let Some(waited_ms) = self
                .lock_session_state()
                .suspended_for_ms(session, now_ms())
            else {
                continue;
            };
            mortar_sys::sleep(Duration::from_millis(
                LEASE_WAIT_MS.saturating_sub(waited_ms),
            ));
            info!(%session, "ending a client session: an administrator has evicted it");
            self.end_session(session);
            self.callbacks.remove(session);
        }
        self.streams.flush();
        sessions
            .iter()
            .all(|it| self.lock_session_state().session_status(*it) != SessionStatus::Known)
    }

    /// If this fails, the session expires later.
    pub(super) fn end_session(&self, session: SessionId) {
        if let Err(reason) = self.end_session_if(session, |_| true) {
            debug!(?reason, "session expiry postponed");
        }
    }

    /// Ends `session` if `is_due` holds under its conflict key, and returns whether it did.
    pub(super) fn end_session_if(
        &self,
        session: SessionId,
        is_due: impl FnOnce(&SessionTable) -> bool,
    ) -> Result<bool, ChangeError> {
        let state = self.lock_session_state().session_state(session);
        let step = Step::SessionEnd(SessionEndStep { session: session.0 });
        // The session may end although this primary loses its role before it learns of that.
        let is_due = |table: &SessionTable| {
            let is_due = is_due(table);
            if is_due {
                mortar_sys::simulation::Incident::SessionEnded.report();
            }
            is_due
        };
        let has_ended = self.run_internal_step(&step, is_due)?;
        if has_ended && let Some(it) = state.filter(|it| it.mount_point != INTER_SET_MOUNT_POINT) {
            let (volume, set) = (&self.setting.volume_name, self.setting.set);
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

    /// Replicates `step`, an internal change that no client requested, and waits until all in-sync
    /// replicas have applied it. Returns `false` and does nothing unless `is_due` holds under its conflict keys.
    pub(super) fn run_internal_step(
        &self,
        step: &Step,
        is_due: impl FnOnce(&SessionTable) -> bool,
    ) -> Result<bool, ChangeError> {
        let guard = self.lock_keys(keys_of(step));
        if !is_due(&self.lock_session_state()) {
            return Ok(false);
        }
        self.order_maintenance(&mut |_| Some(step.clone()), Some(guard))
            .map(|()| true)
    }

    /// Replicates the step that `step_at` returns, if the replica set is ready soon.
    pub(super) fn order_maintenance(
        &self,
        step_at: &mut dyn FnMut(Time) -> Option<Step>,
        guard: Option<KeyGuard<'_>>,
    ) -> Result<(), ChangeError> {
        let (numbered, waiter) = self.order(
            step_at,
            Bytes::new(),
            Origin::default(),
            WaitFor::Everyone,
            READY_TIMEOUT,
        )?;
        self.complete_change(&numbered, &waiter, guard)
    }

    /// Returns whether object `gfid` still exists on the local brick. A disk error counts as
    /// existing.
    ///
    /// Call this with the object locked before replicating an fsync. An fsync of a deleted object
    /// would fail on every replica, and each would treat that as its own failure.
    pub(crate) fn object_exists(&self, gfid: Gfid) -> bool {
        !matches!(self.store.object(gfid), Err(BrickError::Refused { .. }))
    }
}
