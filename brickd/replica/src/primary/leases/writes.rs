//! Decides which files may have a write lease, and makes requests wait for its recall.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use brickd_namespace::lease_table::{FLUSH_WAIT_MAX_MS, Stamp};
use brickd_namespace::session_state::SessionTable;
use brickd_options::WriteBehind;
use mortar_common::{Gfid, ProjectId, SessionId};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, Presence, Request};
use mortar_sys::{MutexGuard, now_ms};
use tracing::warn;

use super::delegations::WAIT_MS_MAX;
use crate::primary::conflict_scheduler::assert_holds_no_keys;
use crate::{NotServed, Operation, Replica};

/// With less free space, writes are not buffered, so that write(2) itself reports ENOSPC.
pub(super) const FREE_BYTES_MIN: u64 = 256 << 20;
/// Maximum number of projects that are remembered. One more revokes all leases.
const PROJECTS_MAX: usize = 8_192;
/// A longer gap between two periodic checks means that this host was stalled.
const CHECK_GAP_MAX_MS: u64 = 1_500;
/// Interval at which a request that waits for a writer checks for an outage.
const WAIT_STEP_MS: u64 = 100;
/// If such a request wakes up this much too late, this host was stalled.
const OVERSLEEP_MAX_MS: u64 = 200;

#[derive(Default)]
pub(super) struct WriteLeases {
    is_enabled: AtomicBool,
    was_enabled: AtomicBool,
}

impl WriteLeases {
    pub fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::SeqCst)
    }

    pub fn may_exist(&self) -> bool {
        self.was_enabled.load(Ordering::SeqCst)
    }
}

impl Replica {
    /// Applies the volume option `performance.write-behind`.
    pub fn set_write_behind(&self, option: WriteBehind) {
        let (writes, is_on) = (&self.leases.writes, option == WriteBehind::On);
        writes.was_enabled.fetch_or(is_on, Ordering::SeqCst);
        if writes.is_enabled.swap(is_on, Ordering::SeqCst) && !is_on {
            self.revoke_leases();
        }
    }

    /// Ends write-behind before a clean stop. No replica may be left to accept the buffers afterwards.
    ///
    /// This can take seconds. The replica must still get its partners' messages, or it loses its lease and evicts them.
    pub fn drain_write_leases(&self) {
        self.leases.writes.is_enabled.store(false, Ordering::SeqCst);
        self.flush_write_leases();
        // A successor still knows the delegations.
        let _ = self.flush_change_logs();
        self.linger_for_logs();
    }

    /// Waits until the clients have sent the writes that they buffer now.
    pub fn flush_write_leases(&self) {
        let files = self.lock_session_state().leases.buffered_files();
        self.recall_writes(&files, None);
    }

    /// Returns the file that `request` has changed, and whether its further changes can be buffered.
    pub(super) fn bufferable_file(
        &self,
        request: &Request,
        results: &[data::Result],
    ) -> Option<(Gfid, bool)> {
        let at = request
            .ops
            .iter()
            .rposition(|it| !matches!(it.op, Some(OpKind::Fsync(_))))?;
        let object = results
            .get(at)?
            .objects
            .first()
            .filter(|_| self.leases.writes.may_exist() && request.logged.is_empty())?;
        let is_plain_op = match request.ops[at].op.as_ref()? {
            OpKind::Write(write) => !write.append && !write.sync,
            OpKind::Open(open) if open.truncate => true,
            OpKind::Create(_) | OpKind::Update(_) | OpKind::Setattr(_) | OpKind::Setxattr(_) => {
                true
            }
            _ => return None,
        };
        let is_plain_file = object.mode & (libc::S_IFMT | libc::S_ISUID | libc::S_ISGID)
            == libc::S_IFREG
            && object.presence & (Presence::AclAccess as u32 | Presence::Capability as u32) == 0;
        Some((
            object.gfid?,
            self.may_buffer_in(ProjectId(object.project))
                && self.check_space_for_buffers(ProjectId(object.project))
                && is_plain_op
                && is_plain_file
                && request.confined_to == 0,
        ))
    }

    /// Returns whether a mount may acknowledge changes in `project` before it sends them, given the space.
    pub(super) fn may_buffer_in(&self, project: ProjectId) -> bool {
        // A merge would end the session of a standalone replica, and discard its buffers.
        self.leases.writes.is_enabled()
            && !self.expects_stop()
            && !self.is_standalone()
            && !self.is_quiesced()
            && !self.has_job_fence(project.0)
    }

    /// Returns whether the disk and the quota of `project` have space for buffered writes. When that
    /// ends, revokes the leases: each file that kept its own could add a buffer beyond the limit.
    fn check_space_for_buffers(&self, project: ProjectId) -> bool {
        let Some(tenure) = self.tenure() else {
            return false;
        };
        let bytes_left = self.space_left().bytes_left / self.write_amplification();
        let has_space = bytes_left.min(self.quota_bytes_left(project)) >= FREE_BYTES_MIN;
        let mut projects = tenure.buffered_projects.lock();
        let must_revoke =
            projects.len() > PROJECTS_MAX || !has_space && projects.contains(&project);
        if must_revoke {
            projects.clear();
        }
        if has_space {
            projects.insert(project);
        }
        drop(projects);
        if must_revoke {
            self.revoke_leases();
        }
        has_space
    }

    /// Returns the lease table's time before a read, or `None` if there are no write leases.
    pub(crate) fn write_lease_stamp(&self) -> Option<Stamp> {
        self.leases
            .writes
            .may_exist()
            .then(|| self.lock_session_state().leases.stamp())
    }

    /// Returns whether a session other than `session` may have buffered changes to one of `files`.
    pub(crate) fn has_other_writer(&self, files: &[Gfid], session: Option<SessionId>) -> bool {
        let state = self
            .leases
            .writes
            .may_exist()
            .then(|| self.lock_session_state());
        state.is_some_and(|state| {
            files
                .iter()
                .any(|it| state.leases.has_other_writer(*it, session))
        })
    }

    /// Locks the session state, and records an outage if this primary is cut off or was stalled.
    /// `due_ms` is when the caller should have woken up. Also returns the time of the check.
    pub(super) fn lock_leases_checked(
        &self,
        due_ms: Option<u64>,
    ) -> (MutexGuard<'_, SessionTable>, u64) {
        let is_cut_off = self.lock_core().may_be_cut_off(now_ms());
        let tenure = self.tenure();
        let (mut state, now_ms) = (self.lock_session_state(), now_ms());
        let checked_ms =
            tenure.map_or(0, |it| it.outage_checked_ms.swap(now_ms, Ordering::Relaxed));
        let was_stalled = now_ms > checked_ms + CHECK_GAP_MAX_MS
            || due_ms.is_some_and(|it| now_ms > it + OVERSLEEP_MAX_MS);
        if is_cut_off || was_stalled {
            state.leases.record_outage(now_ms);
        }
        (state, now_ms)
    }

    /// Blocks until all sessions but `session` have flushed `files`, or are passed over.
    /// The caller must hold no conflict key.
    pub(crate) fn recall_writes(&self, files: &[Gfid], session: Option<SessionId>) {
        while self.await_flushes(files, session).is_some() {}
    }

    /// Like [`Replica::recall_writes`], for the sender of `operation`.
    ///
    /// # Errors
    /// Fails if a writer is stalled. The sender then logs its name, and sends the request again.
    pub(crate) fn recall_writes_for(
        &self,
        operation: &Operation<'_>,
        files: &[Gfid],
    ) -> Result<(), NotServed> {
        self.await_flushes(files, operation.requester())
            .map_or(Ok(()), |it| {
                Err(self.held_up_by(it, Some(operation.request)))
            })
    }

    /// Waits for the writers of `files`. If one is stalled, returns it after a while.
    fn await_flushes(&self, files: &[Gfid], session: Option<SessionId>) -> Option<SessionId> {
        assert_holds_no_keys();
        let (began_ms, mut due_ms, mut stalled) = (now_ms(), None, None);
        while !self.is_stopped() {
            let (mut state, now_ms) = self.lock_leases_checked(due_ms);
            let Some(until_ms) = files
                .iter()
                .filter_map(|it| state.leases.recall_write(*it, session, now_ms))
                .min()
            else {
                let overdue = stalled.filter(|it| {
                    let since_ms = state.leases.flush_awaited_since(*it);
                    since_ms.is_some_and(|it| now_ms >= it + FLUSH_WAIT_MAX_MS)
                });
                drop(state);
                if let Some(writer) = overdue {
                    warn!(
                        volume = self.setting.volume_name,
                        mount = self.mount_name(writer),
                        "a request has waited {} s for the buffered writes of a mount, and now \
                         continues without them; see that client's log for lost writes",
                        FLUSH_WAIT_MAX_MS / 1_000
                    );
                }
                return None;
            };
            stalled = files
                .iter()
                .filter_map(|it| state.leases.writer_of(*it))
                .filter(|it| Some(*it) != session)
                .find(|it| state.leases.flush_stall_ms(*it, now_ms) >= WAIT_MS_MAX);
            let wait_ms = WAIT_STEP_MS.min(until_ms - now_ms);
            due_ms = Some(now_ms + wait_ms);
            let holders = state.leases.take_notifications();
            if holders.is_empty() && stalled.is_some() && now_ms >= began_ms + WAIT_MS_MAX {
                return stalled;
            }
            if holders.is_empty() {
                state = self
                    .leases
                    .acknowledged
                    .wait_timeout(state, Duration::from_millis(wait_ms));
            }
            drop(state);
            holders.into_iter().for_each(|it| self.callbacks.wake(it));
        }
        None
    }
}
