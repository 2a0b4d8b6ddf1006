//! Session maintenance on the primary: expires idle sessions and frees orphans.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use mortar_common::{Gfid, SessionId};
use mortar_proto::data::{FreeStep, FsyncStep, SessionEndStep, change::Step};
use tracing::{debug, info};

use super::gate::Pass;
use super::order::{NotDone, Origin};
use crate::brick::BrickError;
use crate::replica::clients::memory::Reclaim;
use crate::replica::core::{Role, WaitFor};
use crate::replica::keys::keys_of;
use crate::replica::{Replica, now_ms};

/// A session that sends nothing for this long is expired and fenced. Including the check interval,
/// the locks of a killed client are released within 10 s.
pub const SESSION_TIMEOUT: Duration = Duration::from_secs(8);
/// A gap this long between two session checks means that this process was stalled.
const STOOD_STILL: Duration = Duration::from_secs(2);
/// Grace period in which a new primary frees no orphans, so that sessions can reclaim their opens.
const RECLAIM_TIME: Duration = Duration::from_secs(5);
/// How long an internal change waits for the replica set to be ready.
const PATIENCE: Duration = Duration::from_millis(200);

impl Replica {
    /// Initializes a new primary: resets all session timeouts, starts the grace period in which
    /// clients reclaim their opens, and in the background loads orphans and removes hidden
    /// pointers.
    pub(in crate::replica) fn begin_as_primary(self: &Arc<Self>) {
        self.primary_since_ms.store(now_ms(), Ordering::Relaxed);
        let mut memory = self.lock_memory();
        memory.start_hearing(now_ms());
        memory.set_reclaim(Reclaim::Running);
        drop(memory);
        self.in_background("orphans", |replica| match replica.store.orphans() {
            Ok(orphans) => {
                replica.lock_memory().add_orphans(orphans);
                replica.take_hidden_pointers();
            }
            Err(failure) => replica.disk_failed(&failure),
        });
    }

    /// Runs the primary's periodic maintenance: expires timed-out sessions, frees orphans that are
    /// no longer open, and starts deferred unlinks and quarantine passes.
    pub(in crate::replica) fn look_over_sessions(self: &Arc<Self>) {
        if self.role().0 != Role::Primary {
            return;
        }
        let now = now_ms();
        // Clients cannot renew their sessions while the primary is stalled or has no lease.
        let looked_ms = self.looked_over_ms.swap(now, Ordering::Relaxed);
        let stood_still = now.saturating_sub(looked_ms) > STOOD_STILL.as_millis() as u64;
        if stood_still || self.lock_core().may_read(now).is_err() {
            self.lock_memory().forgive_silence(now);
        }
        let silent = self
            .lock_memory()
            .silent(now, SESSION_TIMEOUT.as_millis() as u64);
        for session in silent {
            info!(%session, "expiring a client session: no keepalive within the session timeout");
            let step = Step::SessionEnd(SessionEndStep { session: session.0 });
            if let Err(reason) = self.housekeeping(&step) {
                debug!(?reason, "session expiry postponed");
            }
        }
        let primary_for_ms = now.saturating_sub(self.primary_since_ms.load(Ordering::Relaxed));
        if primary_for_ms < RECLAIM_TIME.as_millis() as u64 {
            return self.look_after_debts(Reclaim::Running);
        }
        let freeable = {
            let mut memory = self.lock_memory();
            memory.set_reclaim(Reclaim::Over);
            memory.freeable()
        };
        self.look_after_debts(Reclaim::Over);
        self.look_after_quarantine();
        for gfid in freeable {
            let step = Step::Free(FreeStep { gfid: Some(gfid) });
            if let Err(reason) = self.housekeeping(&step) {
                debug!(?reason, "freeing of an orphan postponed");
                return;
            }
        }
    }

    /// Orders an internal `step`, which no client requested, and waits until all in-sync replicas
    /// have applied it. Skips a free of an object that may no longer be freed, and an fsync of a
    /// deleted object.
    pub(in crate::replica) fn housekeeping(self: &Arc<Self>, step: &Step) -> Result<(), NotDone> {
        let pass = self.gate.enter(keys_of(step, SessionId(0)));
        self.housekeeping_with(step, pass)
    }

    /// Orders an internal `step` whose conflict keys the caller already holds in `pass`, and waits
    /// until it is applied. Skips a free or fsync that has become obsolete.
    pub(in crate::replica) fn housekeeping_with(
        self: &Arc<Self>,
        step: &Step,
        pass: Pass<'_>,
    ) -> Result<(), NotDone> {
        if let Step::Free(FreeStep { gfid: Some(gfid) }) = step
            && !self.lock_memory().may_free(*gfid)
        {
            return Ok(());
        }
        if let Step::Fsync(FsyncStep {
            gfid: Some(gfid), ..
        }) = step
            && !self.is_there(*gfid)
        {
            return Ok(());
        }
        let (numbered, waiter) = self.order(
            &mut |_| Some(step.clone()),
            Bytes::new(),
            Origin::default(),
            WaitFor::Everyone,
            PATIENCE,
        )?;
        self.finish(&numbered, &waiter, Some(pass))
    }

    /// Returns whether object `gfid` still exists on the local brick.
    ///
    /// Call this with the object's conflict key held before ordering an fsync. An fsync of a
    /// deleted object would fail on every replica, and each would treat that as its own fault.
    pub(in crate::replica) fn is_there(&self, gfid: Gfid) -> bool {
        !matches!(self.store.object(gfid), Err(BrickError::Refused { .. }))
    }
}
