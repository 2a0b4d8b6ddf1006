//! Makes sessions silent, resumes them, and ends them when they are in somebody's way.
//! See `brickd/namespace/src/session_state/silence.rs`. No caller may hold a conflict key.

use std::sync::atomic::{AtomicU64, Ordering};

use brickd_namespace::plan::{self, Context};
use brickd_namespace::session_state::{Need, SessionTable};
use mortar_common::{Gfid, SessionId};
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op;
use mortar_proto::data::{
    GetLock, KeepAlive, Lock, LockStep, Object, Request, SetLock, SilenceStep,
};
use mortar_proto::quota::Resource;
use mortar_proto::registry::Quotas;
use mortar_sys::{is_planted, now_ms};
use tracing::{debug, info};

use super::serve::{NotServed, Operation};
use crate::Replica;

/// With less free space, another brick on the same disk may be refusing writes.
const FREE_BYTES_MIN: u64 = 4 << 20;
/// An idle session goes silent this much later than the session timeout, at most.
const SILENCE_DELAY_MAX_MS: u64 = 5_000;

/// A replica's state for silent sessions. The sessions themselves are part of the session state.
pub(crate) struct SilenceState {
    /// `client.silence-timeout`.
    timeout_ms: AtomicU64,
}

impl Default for SilenceState {
    fn default() -> Self {
        SilenceState {
            timeout_ms: u64::MAX.into(),
        }
    }
}

/// The part of a replica that keeps the sessions that have timed out until their state is in
/// somebody's way.
#[derive(Clone, Copy)]
pub struct SilentSessions<'a> {
    replica: &'a Replica,
    state: &'a SilenceState,
}

impl Replica {
    /// Returns the part of this replica that manages timed-out client sessions. It keeps such a
    /// session until its state, such as a lock, obstructs another client.
    pub fn silent_sessions(&self) -> SilentSessions<'_> {
        SilentSessions {
            replica: self,
            state: &self.silence_state,
        }
    }
}

impl SilentSessions<'_> {
    /// Applies the volume option `client.silence-timeout`.
    pub fn set_timeout(self, timeout_ms: u64) {
        self.state.timeout_ms.store(timeout_ms, Ordering::Relaxed);
    }

    /// Handles a session whose client has sent no keepalive within the session timeout.
    pub(super) fn time_out(self, session: SessionId) {
        let is_enabled = self.state.timeout_ms.load(Ordering::Relaxed) > 0;
        let Some(last) = self
            .replica
            .lock_session_state()
            .silence_of(session)
            .filter(|_| is_enabled)
        else {
            info!(%session, "expiring a client session: no keepalive within the session timeout");
            return self.replica.sessions().end(session);
        };
        let step = Step::Silence(SilenceStep {
            silences: last.silences + 1,
            silent_ms: Some(0),
            ..last
        });
        match self.replica.run_internal_step(&step, |_| true) {
            Ok(_) => {
                info!(
                    %session,
                    "a client has sent no keepalive within the session timeout; it keeps its file \
                     locks until another client needs them"
                )
            }
            Err(reason) => debug!(?reason, "session timeout postponed"),
        }
    }

    /// Revives the timed-out session of `request`, whose operation is the keepalive `alive`. The
    /// session stays timed out if it has timed out again since the request was sent, or if its
    /// client does not know of all the locks that it has lost meanwhile.
    pub(super) fn resume(self, request: &Request, alive: &KeepAlive) -> Result<(), NotServed> {
        let session = SessionId(request.session);
        let silences = request.silences;
        self.replica
            .sessions()
            .check_lock_origin(session, request.epoch)?;
        let fenced = alive.fenced.as_ref().map_or(&[][..], |it| &it.locks);
        let is_informed = |table: &SessionTable| {
            let mut broken = table.broken_locks(session).iter();
            broken.all(|it| fenced.contains(it)) || is_planted("resume-with-broken-locks")
        };
        self.replica
            .lock_session_state()
            .record_activity(session, now_ms());
        let step = Step::Silence(SilenceStep {
            session: session.0,
            silences,
            lasted_ms: self.replica.lock_session_state().silence_ms(session),
            ..SilenceStep::default()
        });
        if self.replica.run_internal_step(&step, |it| {
            it.is_silent(session) && it.silences(session) == silences && is_informed(it)
        })? {
            info!(%session, "a silent client has resumed its session after a keepalive timeout");
        }
        Ok(())
    }

    /// Returns an upper bound on how long the client of `session` was out of contact before it last
    /// resumed the session.
    pub(super) fn outage_ms(self, session: SessionId) -> u64 {
        let unnoticed_ms = self.replica.setting.timing.session_timeout_ms + SILENCE_DELAY_MAX_MS;
        let silence_ms = self.replica.lock_session_state().silence_ms(session);
        silence_ms.saturating_add(unnoticed_ms)
    }

    /// Ends `session` if it has timed out and its client has not returned. `need` is the reason to
    /// log.
    ///
    /// # Errors
    /// The status for a client if the replica set is not ready.
    pub fn end(self, session: SessionId, need: Need) -> Result<(), NotServed> {
        let mount = self
            .replica
            .lock_session_state()
            .session_state(session)
            .map(|it| format!("{}:{}", it.host, it.mount_point));
        if self
            .replica
            .sessions()
            .end_if(session, |it| it.is_silent(session))?
        {
            info!(
                %session,
                mount,
                "evicting a client session that is silent (no keepalive within the session \
                 timeout); reason why it cannot be kept: {need}"
            );
        }
        Ok(())
    }

    /// Ends the sessions that have been silent for longer than `client.silence-timeout`. On a full
    /// disk, also ends one that keeps an unlinked file.
    pub(super) fn expire(self) {
        let expired = self
            .replica
            .lock_session_state()
            .expired_silences(self.state.timeout_ms.load(Ordering::Relaxed));
        // The next round repeats a failed attempt.
        let _ = expired
            .into_iter()
            .try_for_each(|it| self.end(it, Need::Expiry));
        let has_silent = !self
            .replica
            .lock_session_state()
            .silent_sessions()
            .is_empty();
        if has_silent && self.replica.space().left().bytes_left < FREE_BYTES_MIN {
            self.replica
                .lock_session_state()
                .leases
                .forget_presumed_opens();
            self.end_holder_of_orphans(|it| it.blocks > 0);
        }
    }

    /// Frees what timed-out sessions hold and `operation` needs. Breaks their conflicting file
    /// locks or, if `operation` opens a session and the table is full, ends the oldest timed-out
    /// session.
    ///
    /// A lock test (F_OFD_GETLK) also breaks locks, because some programs take only shared locks
    /// and detect conflicts with that test.
    pub(super) fn end_rivals(self, operation: &Operation<'_>) -> Result<(), NotServed> {
        if let Some(
            Op::Setlock(SetLock {
                gfid: Some(file),
                lock: Some(lock),
                ..
            })
            | Op::Getlock(GetLock {
                gfid: Some(file),
                lock: Some(lock),
            }),
        ) = &operation.op.op
        {
            std::iter::from_fn(|| self.replica.lock_session_state().silent_rival(*file, lock))
                .try_for_each(|held| self.break_lock(*file, held))
                .map_err(NotServed::without_effect)?;
        }
        if let Some(Op::SessionOpen(_)) = &operation.op.op {
            let oldest_if_full = |table: &SessionTable| {
                let oldest = table.silent_sessions().first().copied();
                oldest.filter(|_| !table.can_add_session())
            };
            std::iter::from_fn(|| oldest_if_full(&self.replica.lock_session_state()))
                .try_for_each(|it| self.end(it, Need::Table))
                .map_err(NotServed::without_effect)?;
        }
        Ok(())
    }

    /// Releases all locks that the owner of the lock `held` has on `file`, because the owner's
    /// session has timed out. Other programs on that mount keep their locks and data. Ends the
    /// whole session instead if single locks cannot be broken.
    fn break_lock(self, file: Gfid, held: Lock) -> Result<(), NotServed> {
        let session = SessionId(held.session);
        if !self.replica.lock_session_state().can_break_lock(session)
            || is_planted("evict-for-one-lock")
        {
            return self.end(session, Need::Lock);
        }
        let step = Step::Lock(LockStep {
            gfid: Some(file),
            lock: Some(held),
            whole_owner: true,
            whole_handle: false,
            is_broken: true,
        });
        let is_due =
            |it: &SessionTable| it.is_silent(session) && it.holds_overlapping_lock(file, &held);
        if self.replica.run_internal_step(&step, is_due)? {
            let mount = self.replica.sessions().mount_name(session);
            info!(%session, mount, %file, pid = held.pid, "breaking a lock of a silent client: another client needs it");
        }
        Ok(())
    }

    /// Returns whether `operation`, which lacks disk space, would fit if the unlinked files that
    /// timed-out sessions keep open were freed.
    pub(super) fn would_fit_without_orphans(
        self,
        operation: &Operation<'_>,
        context: &Context<'_>,
    ) -> bool {
        let orphans = self.replica.lock_session_state().silent_orphans();
        let mut context = context.clone();
        for file in orphans
            .iter()
            .flat_map(|it| self.replica.store.object(it.1))
        {
            context.space.bytes_left = context.space.bytes_left.saturating_add(file.blocks * 512);
            context.space.objects_left = context.space.objects_left.saturating_add(1);
        }
        !orphans.is_empty() && plan::plan(operation.op, &context).is_ok()
    }

    /// Ends the oldest timed-out session that keeps open an unlinked file for which `is_needed`
    /// returns `true`. Returns whether there was such a session.
    pub(super) fn end_holder_of_orphans(self, is_needed: impl Fn(&Object) -> bool) -> bool {
        let orphans = self.replica.lock_session_state().silent_orphans();
        orphans
            .into_iter()
            .find(|it| {
                self.replica
                    .store
                    .object(it.1)
                    .is_ok_and(|it| is_needed(&it))
            })
            .is_some_and(|it| self.end(it.0, Need::Space).is_ok())
    }

    /// Ends the timed-out sessions that keep open unlinked files which count towards `quota`.
    pub(super) fn end_holders_in_quota(self, quotas: &Quotas, quota: u32) {
        let is_charged = |file: &Object| {
            quotas.chain(file.project).any(|it| {
                it.id == quota && (file.size > 0 || it.limit(Resource::Objects).is_some())
            })
        };
        self.replica
            .lock_session_state()
            .leases
            .forget_presumed_opens();
        while self.end_holder_of_orphans(is_charged) {}
    }
}
