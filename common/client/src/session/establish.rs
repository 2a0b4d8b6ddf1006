//! Establishes a session: at mount time, and again after fencing, when the new incarnation
//! re-registers the files that the old one had open.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use mortar_common::{FsError, ProjectId};
use mortar_proto::INTER_SET_MOUNT_POINT;
use mortar_proto::data::{
    BrokenLocks, Caller, HeldLock, KeepAlive, Op, Request, Result as OpResult, SessionOpen, op,
    result,
};

use super::call::{Attempts, EndReason, SendOutcome, assign_session_and_slot};
use super::incarnation::SessionIncarnation;
use super::route::BrickSearch;
use super::{MountInfo, OPEN_ATTEMPT_TIMEOUT, Session, WaitPolicy};

/// Polling interval while another thread is renewing the session.
const RENEWAL_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// An attempt to open a session fails at once if the view lacks its replica set.
const OPEN_RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How often one attempt to resume is repeated because more locks have been broken.
const RESUME_ROUNDS_MAX: u32 = 4;

impl Session {
    /// Opens the session at the primary under a new session id, and re-registers the client's open
    /// files. Returns the new session state, which the caller must make current.
    ///
    /// Each attempt uses a fresh id, so that `SessionOpen` is never sent twice for one id. A
    /// delayed duplicate could otherwise revive a session that lost its reply cache and locks when
    /// all bricks restarted.
    pub(super) fn establish(
        &self,
        waiting: &WaitPolicy,
    ) -> Result<Arc<SessionIncarnation>, String> {
        let mut search = BrickSearch::default();
        loop {
            let incarnation = Arc::new(SessionIncarnation::new(self.incarnation().number().next()));
            let open = vec![session_open(&self.mount)];
            if let Some(opened) = self.send_setup_ops(&incarnation, open, &mut search, waiting)? {
                let epoch = self.route.epoch();
                self.reregister_opens(&incarnation, &opened, waiting)?;
                if !self.is_open() {
                    self.opens_confirmed_in.store(epoch, Ordering::Release);
                }
                return Ok(incarnation);
            }
        }
    }

    fn reregister_opens(
        &self,
        incarnation: &Arc<SessionIncarnation>,
        opened: &[OpResult],
        waiting: &WaitPolicy,
    ) -> Result<(), String> {
        if let Some(errno) = opened
            .last()
            .map(|result| result.errno)
            .filter(|errno| *errno != 0)
        {
            return Err(format!(
                "the primary refused to open the session: {}",
                FsError::from_errno(errno)
            ));
        }
        for mut ops in self.open_state.reopen_batches() {
            while !ops.is_empty() {
                // The request stops at an object that no longer exists; resend the remaining opens.
                let mut search = BrickSearch::default();
                let results =
                    self.send_setup_ops(incarnation, ops.clone(), &mut search, waiting)?;
                let results = results.unwrap_or_default();
                let objects = results.iter().filter_map(|it| it.objects.first());
                for object in objects.filter(|it| !it.elsewhere) {
                    self.mount
                        .open_table
                        .record_reopen(object.gfid.unwrap_or_default(), ProjectId(object.project));
                }
                ops.drain(..results.len().clamp(1, ops.len()));
            }
        }
        Ok(())
    }

    /// Sends the session setup operations `ops` (`SessionOpen`, or reopens of files) under the new
    /// session id in `incarnation`, and returns their results. Returns `None` if a `SessionOpen`
    /// got no reply. Fails if the primary rejects the session id, or if the policy `waiting` gives
    /// up on waiting for a reply.
    fn send_setup_ops(
        &self,
        incarnation: &Arc<SessionIncarnation>,
        ops: Vec<Op>,
        search: &mut BrickSearch,
        waiting: &WaitPolicy,
    ) -> Result<Option<Vec<OpResult>>, String> {
        let slot = incarnation
            .take_slot(|| self.check_wait(waiting))
            .map_err(|e| e.to_string())?;
        let mut request = Request {
            caller: Some(Caller::default()),
            ops,
            ..Default::default()
        };
        assign_session_and_slot(&mut request, incarnation, Some(&slot));
        let mut attempts = Attempts::default();
        match self.send_until_processed(
            incarnation,
            &mut request,
            &[],
            (&mut attempts, search),
            waiting,
        ) {
            Ok(SendOutcome::Replied(answer)) => {
                slot.answered();
                Ok(Some(answer.results))
            }
            Ok(SendOutcome::NotOpened) => Ok(None),
            Ok(SendOutcome::Expired | SendOutcome::UnknownSession | SendOutcome::Silent(..)) => {
                Err("the primary reports the newly opened session as expired or unknown".to_owned())
            }
            Err(error) => Err(waiting.last_error().unwrap_or_else(|| error.to_string())),
        }
    }

    /// Reopens the session under a new id after the primary reported the `old` id as expired or
    /// unknown (`end` says which). First marks the locks held under `old` as lost and runs the
    /// lost-locks callback. For an unknown id, also checks whether unsynced writes may have been
    /// lost.
    ///
    /// Concurrent callers wait their turn, and do nothing if `old` has already been replaced. Fails
    /// with ENOTCONN once the session is being closed.
    pub(super) fn renew(
        &self,
        old: &Arc<SessionIncarnation>,
        end: EndReason,
        waiting: &WaitPolicy,
    ) -> Result<(), FsError> {
        let _one = self.lock_renewal(waiting)?;
        if self.incarnation().id() != old.id() {
            return Ok(());
        }
        // A keepalive can arrive just after the close. A session reopened for it would stay on the
        // bricks until it expires.
        if self.close_started.load(Ordering::Acquire) {
            return Err(FsError::NotConnected);
        }
        self.lease_cache().reset(mortar_sys::now_ms());
        let lost = self.open_state.lose_locks(old.number());
        if let Some(callback) = self.on_lost_locks.get() {
            (callback.0)(&lost.files);
        }
        match end {
            EndReason::Expired => self.report_timeout(None),
            EndReason::UnknownSession => {
                // No replica remembers when it last heard of this mount.
                if self.route.has_lost_clock() {
                    self.report_timeout(None);
                }
                self.caches.reset_loss_check(old.number());
            }
        }
        let incarnation = self.establish(waiting).map_err(|problem| {
            tracing::debug!("cannot reopen the lost session: {problem}");
            // Avoid ENOTCONN, which an application would take for a dead mount.
            self.check_wait(waiting).err().unwrap_or(FsError::Io)
        })?;
        // A session between replica sets has no open files, and syncs whatever must be durable.
        let is_mount = self.mount.mount_point != INTER_SET_MOUNT_POINT;
        if end == EndReason::UnknownSession && self.caches.check_for_loss() && is_mount {
            tracing::warn!(
                "all replicas restarted and the primary's page cache did not survive: unsynced \
                 writes may be lost; the next fsync of each open file or directory returns EIO"
            );
        }
        self.log_renewal(old, &incarnation, lost.locks);
        self.set_incarnation(incarnation);
        self.idle.close(|_| true);
        Ok(())
    }

    /// Takes the mutex that serializes the reopening and resuming of the session. Polls instead of
    /// blocking, so that it can fail when `waiting` ends the wait, as for a killed caller.
    fn lock_renewal(
        &self,
        waiting: &WaitPolicy,
    ) -> Result<mortar_sys::MutexGuard<'_, ()>, FsError> {
        loop {
            if let Some(guard) = self.renewal.try_lock() {
                return Ok(guard);
            }
            self.check_wait(waiting)?;
            self.route.sleep(RENEWAL_POLL_INTERVAL);
        }
    }

    /// Tries to resume the session after the primary has rejected the request `refused`, because it
    /// had not heard from this client for too long. `silences` is the primary's count of such
    /// timeouts. Drops the lease cache, and fences the holders of locks that were given away. The
    /// caller's retry shows the outcome.
    pub(super) fn resume(
        &self,
        incarnation: &SessionIncarnation,
        refused: &Request,
        silences: u64,
        waiting: &WaitPolicy,
    ) -> Result<(), FsError> {
        let _one = self.lock_renewal(waiting)?;
        if incarnation.silences() != refused.silences {
            return Ok(());
        }
        self.lease_cache().reset(mortar_sys::now_ms());
        self.opens_confirmed_in.store(0, Ordering::Release);
        let mut fenced = Vec::new();
        for _ in 0..RESUME_ROUNDS_MAX {
            let mut request = resume_request(incarnation, silences, &fenced);
            let progress = (&mut Attempts::default(), &mut BrickSearch::default());
            match self.send_until_processed(incarnation, &mut request, &[], progress, waiting)? {
                SendOutcome::Replied(reply) => {
                    let outage_ms = match reply.results.first().and_then(|it| it.ok.as_ref()) {
                        Some(result::Ok::Count(reported_ms)) => Some(*reported_ms),
                        _ => None,
                    };
                    self.report_timeout(outage_ms.map(Duration::from_millis));
                    self.finish_resume(incarnation, silences);
                    break;
                }
                SendOutcome::Silent(again, broken) if again == silences => {
                    self.fence_holders(&broken);
                    fenced = broken;
                }
                SendOutcome::Silent(..)
                | SendOutcome::Expired
                | SendOutcome::UnknownSession
                | SendOutcome::NotOpened => break,
            }
        }
        Ok(())
    }

    fn finish_resume(&self, incarnation: &SessionIncarnation, silences: u64) {
        // Another set may have given away a lock that protects data in this one.
        self.mount.open_table.suspect_lock_holders(|_| true);
        self.resumed_ms
            .store(mortar_sys::now_ms(), Ordering::Release);
        incarnation.set_silences(silences);
        tracing::info!(set = self.set.0, "resumed the session after a timeout");
    }

    /// Flags the `broken` locks, which the primary has given to other mounts, as lost.
    /// Modifications by the processes that held them then fail with EIO.
    fn fence_holders(&self, broken: &[HeldLock]) {
        let lost = self.mount.open_table.lose_broken_locks(broken);
        if lost.locks == 0 {
            return;
        }
        if let Some(callback) = self.on_lost_locks.get() {
            (callback.0)(&lost.files);
        }
        tracing::warn!(
            "other mounts have taken over while this client was cut off. {} locks are lost: the locked \
             files return EIO until they are closed. Until then, all modifications by the processes \
             that held the locks also fail with EIO",
            lost.locks
        );
    }

    /// Logs that the session `old` was lost and replaced by `new`. Logs a warning instead of an
    /// info message if `lost_locks` is not 0, because the data that the locks protected may have
    /// changed.
    fn log_renewal(&self, old: &SessionIncarnation, new: &SessionIncarnation, lost_locks: usize) {
        let (old, new) = (old.id(), new.id());
        if lost_locks == 0 {
            tracing::info!(
                "session {old:016x} ended and was replaced by session {new:016x}: this client \
                 timed out or was evicted, or all bricks that knew the session restarted"
            );
        } else {
            tracing::warn!(
                "session {old:016x} ended and was replaced by session {new:016x}: this client \
                 timed out or was evicted, or all bricks that knew the session restarted. {lost_locks} locks are \
                 lost: the locked files return EIO until they are closed. Until then, all \
                 modifications by the processes that held the locks also fail with EIO"
            );
        }
    }
}

/// Builds the request that resumes the session `incarnation` after a timeout. `silences` is the
/// primary's count of the session's timeouts. `fenced` lists the lost locks whose holders this
/// client has fenced.
fn resume_request(incarnation: &SessionIncarnation, silences: u64, fenced: &[HeldLock]) -> Request {
    let resume = op::Op::Keepalive(KeepAlive {
        resume: true,
        locked_in: incarnation.locked_in(),
        fenced: Some(BrokenLocks {
            locks: fenced.to_vec(),
        }),
        ..KeepAlive::default()
    });
    Request {
        session: incarnation.id(),
        silences,
        caller: Some(Caller::default()),
        ops: vec![resume.into()],
        ..Request::default()
    }
}

fn session_open(mount: &MountInfo) -> Op {
    let open = SessionOpen {
        host: mount.host.clone(),
        pid: mount.lineage.pid,
        mount: mount.lineage.id,
        mount_point: mount.mount_point.clone(),
    };
    Op {
        op: Some(op::Op::SessionOpen(open)),
    }
}

/// Retries opening the session until it succeeds or the session is closed or dropped. On success,
/// starts the heartbeats and wakes blocked calls. Runs on a background thread.
pub(super) fn open_when_serving(weak: &Weak<Session>) {
    loop {
        let Some(session) = weak
            .upgrade()
            .filter(|it| !it.is_closing() && !it.view.is_retired(it.set))
        else {
            return;
        };
        let waiting = WaitPolicy::until(mortar_sys::now() + OPEN_ATTEMPT_TIMEOUT);
        match session.establish(&waiting) {
            Ok(incarnation) => {
                session.set_incarnation(incarnation);
                session.finish_open();
                tracing::info!(
                    set = session.set.0,
                    "session opened: a brick of the replica set is now serving, and blocked \
                     requests resume"
                );
                return;
            }
            Err(problem) => {
                tracing::debug!(
                    "cannot open the session with the replica set yet, retrying: {problem}"
                );
                session.route.sleep(OPEN_RETRY_PAUSE);
            }
        }
    }
}
