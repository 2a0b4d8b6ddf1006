//! Session maintenance on the primary: expires idle sessions and frees orphans.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use mortar_common::{Gfid, SessionId};
use mortar_net::Fingerprint;
use mortar_proto::data::{FreeStep, SessionEndStep, change::Step};
use tracing::{debug, info};

use super::order::{ChangeError, Origin};
use crate::brick::BrickError;
use crate::replica::clients::lease_table::LEASE_WAIT_MS;
use crate::replica::clients::session_state::Reclaim;
use crate::replica::core::{Role, WaitFor};
use crate::replica::keys::keys_of;
use crate::replica::{Replica, now_ms};

/// A session that sends nothing for this long is expired and fenced. Including the check interval,
/// the locks of a killed client are released within 10 s.
pub const SESSION_TIMEOUT: Duration = Duration::from_secs(8);
/// A gap this long between two session checks means that this process was stalled.
const STALL_THRESHOLD: Duration = Duration::from_secs(2);
/// Grace period in which a new primary frees no orphans, so that sessions can reclaim their opens.
const RECLAIM_TIME: Duration = Duration::from_secs(5);
/// How long an internal change waits for the replica set to be ready.
const READY_TIMEOUT: Duration = Duration::from_millis(200);

impl Replica {
    /// Takes over the client sessions when this replica becomes primary: resets their timeouts and
    /// starts the grace period in which clients reclaim their opens.
    ///
    /// In the background, loads the list of unlinked files that are not yet freed.
    pub(in crate::replica) fn begin_as_primary(self: &Arc<Self>) {
        self.primary_since_ms.store(now_ms(), Ordering::Relaxed);
        let mut session_state = self.lock_session_state();
        session_state.start_expiry_timers(now_ms());
        session_state.set_reclaim(Reclaim::Running);
        drop(session_state);
        self.maintain_leases();
        self.in_background(|replica| match replica.store.orphans() {
            Ok(orphans) => replica.lock_session_state().add_orphans(orphans),
            Err(failure) => replica.disk_failed(&failure),
        });
    }

    /// Runs the primary's periodic cleanup; does nothing in other roles.
    ///
    /// - Expires idle client sessions. Their timeouts restart if this primary was unable to serve.
    /// - Once the failover grace period is over, frees unlinked files that are no longer open.
    pub(in crate::replica) fn maintain_sessions(self: &Arc<Self>) {
        if self.role().0 != Role::Primary {
            return;
        }
        self.maintain_leases();
        let now = now_ms();
        // Clients cannot renew their sessions while the primary is stalled or has no lease.
        let checked_ms = self.sessions_checked_ms.swap(now, Ordering::Relaxed);
        let was_stalled = now.saturating_sub(checked_ms) > STALL_THRESHOLD.as_millis() as u64;
        if was_stalled || self.lock_core().may_read(now).is_err() {
            self.lock_session_state().reset_idle_time(now);
        }
        let timed_out = self
            .lock_session_state()
            .idle_sessions(now, SESSION_TIMEOUT.as_millis() as u64);
        for session in timed_out {
            info!(%session, "expiring a client session: no keepalive within the session timeout");
            self.end_session(session);
        }
        let primary_for_ms = now.saturating_sub(self.primary_since_ms.load(Ordering::Relaxed));
        if primary_for_ms < RECLAIM_TIME.as_millis() as u64 {
            return;
        }
        let freeable = {
            let mut session_state = self.lock_session_state();
            session_state.set_reclaim(Reclaim::Over);
            session_state.freeable()
        };
        for gfid in freeable {
            let step = Step::Free(FreeStep { gfid: Some(gfid) });
            if let Err(reason) = self.run_internal_step(&step) {
                debug!(?reason, "cannot free an unlinked file now; will retry");
                return;
            }
        }
    }

    /// Ends the sessions of the keys for which `is_revoked` holds. Their connections must be closed. The
    /// sessions outlive their leases, so that a change still waits until their caches have expired.
    pub fn revoke_sessions(self: &Arc<Self>, is_revoked: impl Fn(Fingerprint) -> bool) {
        let mut revoked = self.lock_session_state().owners();
        revoked.retain(|(_, key)| is_revoked(*key));
        revoked
            .iter()
            .for_each(|it| self.lock_session_state().revoke(it.0));
        if revoked.is_empty() || self.role().0 != Role::Primary {
            return;
        }
        self.in_background(|replica| {
            std::thread::sleep(Duration::from_millis(LEASE_WAIT_MS));
            for (session, key) in revoked {
                info!(%session, %key, "ending a client session: its key has lost access to the volume");
                replica.end_session(session); replica.callbacks.remove(session);
            }
            replica.streams.flush();
        });
    }

    /// If this fails, the session expires later.
    fn end_session(self: &Arc<Self>, session: SessionId) {
        let step = Step::SessionEnd(SessionEndStep { session: session.0 });
        if let Err(reason) = self.run_internal_step(&step) {
            debug!(?reason, "session expiry postponed");
        }
    }

    /// Replicates `step`, an internal change that no client requested, and waits until all in-sync
    /// replicas have applied it. Skips freeing an object that is linked or open again.
    fn run_internal_step(self: &Arc<Self>, step: &Step) -> Result<(), ChangeError> {
        let guard = self.lock_keys(keys_of(step, SessionId(0)));
        if let Step::Free(FreeStep { gfid: Some(gfid) }) = step
            && !self.lock_session_state().may_free(*gfid)
        {
            return Ok(());
        }
        let (numbered, waiter) = self.order(
            &mut |_| Some(step.clone()),
            Bytes::new(),
            Origin::default(),
            WaitFor::Everyone,
            READY_TIMEOUT,
        )?;
        self.complete_change(&numbered, &waiter, Some(guard))
    }

    /// Returns whether object `gfid` still exists on the local brick. A disk error counts as
    /// existing.
    ///
    /// Call this with the object locked before replicating an fsync. An fsync of a deleted object
    /// would fail on every replica, and each would treat that as its own failure.
    pub(in crate::replica) fn object_exists(&self, gfid: Gfid) -> bool {
        !matches!(self.store.object(gfid), Err(BrickError::Refused { .. }))
    }
}
