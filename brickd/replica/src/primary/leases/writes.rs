//! Decides which files may have a write lease, and makes requests wait for its recall.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use brickd_namespace::lease_table::{FLUSH_WAIT_MAX_MS, Stamp};
use brickd_namespace::session_state::SessionTable;
use brickd_options::WriteBehind;
use mortar_common::{Gfid, ProjectId, SessionId};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, Presence, Request};
use mortar_sys::{HashSet, Mutex, MutexGuard, now_ms};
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

/// A replica's state for write leases.
#[derive(Default)]
pub(crate) struct WriteLeaseState {
    /// Whether new write leases may be granted.
    is_enabled: AtomicBool,
    /// Whether that has been so at any time since the replica started.
    was_enabled: AtomicBool,
}

impl WriteLeaseState {
    /// Returns whether mounts may get new rights to buffer changes: write leases on files, and
    /// delegations of directories.
    pub(super) fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::SeqCst)
    }

    /// Returns whether any mount might currently hold a write lease, which lets it buffer writes.
    pub(super) fn may_exist(&self) -> bool {
        self.was_enabled.load(Ordering::SeqCst)
    }
}

/// The state for write leases that ends with a primary's tenure.
pub(in crate::primary) struct WriteLeaseTenure {
    /// When this primary last checked for an outage, during which writers cannot reach it.
    outage_checked_ms: AtomicU64,
    /// The projects whose files may have a write lease.
    buffered_projects: Mutex<HashSet<ProjectId>>,
}

impl WriteLeaseTenure {
    /// Creates the write lease state for a term as primary that begins at `now_ms`.
    pub(in crate::primary) fn new(now_ms: u64) -> Self {
        WriteLeaseTenure {
            outage_checked_ms: AtomicU64::new(now_ms),
            buffered_projects: Mutex::default(),
        }
    }
}

/// The part of a replica that grants and recalls the leases under which mounts buffer their writes.
#[derive(Clone, Copy)]
pub struct WriteLeases<'a> {
    replica: &'a Replica,
    state: &'a WriteLeaseState,
}

impl Replica {
    /// Returns the part of this replica that grants and recalls the leases under which mounts
    /// buffer their writes.
    pub fn write_leases(&self) -> WriteLeases<'_> {
        WriteLeases {
            replica: self,
            state: &self.write_lease_state,
        }
    }
}

impl<'a> WriteLeases<'a> {
    /// Applies the volume option `performance.write-behind`.
    pub fn set_write_behind(self, option: WriteBehind) {
        let writes = self.state;
        let is_on = option == WriteBehind::On;
        writes.was_enabled.fetch_or(is_on, Ordering::SeqCst);
        if writes.is_enabled.swap(is_on, Ordering::SeqCst) && !is_on {
            self.replica.leases().revoke_all();
        }
    }

    /// Disables write-behind and waits for the clients' buffered changes, before a clean stop.
    /// After the stop, no replica may be left to accept them.
    ///
    /// This can take seconds. Meanwhile this replica must still get the other replicas' messages,
    /// or it loses its read lease and evicts those replicas.
    pub fn drain(self) {
        self.state.is_enabled.store(false, Ordering::SeqCst);
        self.flush_all();
        // A successor still knows the delegations.
        let _ = self.replica.delegations().flush_change_logs();
        self.replica.delegations().linger_for_logs();
    }

    /// Waits until the clients have sent the writes that they buffer now.
    pub fn flush_all(self) {
        let files = self.replica.lock_session_state().leases.buffered_files();
        self.recall(&files, None);
    }

    /// Returns the file that `request` has changed, and whether the client may buffer further
    /// changes to that file. Returns `None` if no write lease can exist, or if the request is not
    /// of a kind that earns one, such as a write, create or setattr.
    pub(super) fn bufferable_file(
        self,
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
            .filter(|_| self.state.may_exist() && request.logged.is_empty())?;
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

    /// Returns whether a mount may buffer changes in the quota `project`, reporting success before
    /// it sends them. Does not check free space. False if write-behind is off, a stop is expected,
    /// this replica lacks quorum, a snapshot is being taken, or a job bars mounts from `project`.
    pub(super) fn may_buffer_in(self, project: ProjectId) -> bool {
        // A merge would end the session of a standalone replica, and discard its buffers.
        self.state.is_enabled()
            && !self.replica.delegations().expects_stop()
            && !self.replica.is_standalone()
            && !self.replica.snapshots().is_quiesced()
            && !self.replica.snapshots().has_job_fence(project.0)
    }

    /// Returns whether the disk and the quota of `project` have space for buffered writes. If the
    /// space has run out since an earlier check, revokes all leases: each file that kept its write
    /// lease could add a buffer beyond the limit.
    fn check_space_for_buffers(self, project: ProjectId) -> bool {
        let Some(tenure) = self.replica.tenure() else {
            return false;
        };
        let bytes_left =
            self.replica.space().left().bytes_left / self.replica.snapshots().write_amplification();
        let has_space =
            bytes_left.min(self.replica.quota_enforcer().bytes_left(project)) >= FREE_BYTES_MIN;
        let mut projects = tenure.write_leases.buffered_projects.lock();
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
            self.replica.leases().revoke_all();
        }
        has_space
    }

    /// Returns the current logical time of the lease table, or `None` if no mount can hold a write
    /// lease. Call it before executing a read.
    pub(in crate::primary) fn stamp(self) -> Option<Stamp> {
        self.state
            .may_exist()
            .then(|| self.replica.lock_session_state().leases.stamp())
    }

    /// Returns whether a session other than `session` may have buffered changes to one of `files`.
    pub(in crate::primary) fn has_other_writer(
        self,
        files: &[Gfid],
        session: Option<SessionId>,
    ) -> bool {
        let state = self
            .state
            .may_exist()
            .then(|| self.replica.lock_session_state());
        state.is_some_and(|state| {
            files
                .iter()
                .any(|it| state.leases.has_other_writer(*it, session))
        })
    }

    /// Locks the session state, and records an outage if this primary is cut off or was stalled.
    /// `due_ms` is when the caller should have woken up. Also returns the time of the check.
    pub(super) fn lock_after_outage_check(
        self,
        due_ms: Option<u64>,
    ) -> (MutexGuard<'a, SessionTable>, u64) {
        let is_cut_off = self.replica.lock_core().may_be_cut_off(now_ms());
        let tenure = self.replica.tenure();
        let mut state = self.replica.lock_session_state();
        let now_ms = now_ms();
        let checked_ms = tenure.map_or(0, |it| {
            it.write_leases
                .outage_checked_ms
                .swap(now_ms, Ordering::Relaxed)
        });
        let was_stalled = now_ms > checked_ms + CHECK_GAP_MAX_MS
            || due_ms.is_some_and(|it| now_ms > it + OVERSLEEP_MAX_MS);
        if is_cut_off || was_stalled {
            state.leases.record_outage(now_ms);
        }
        (state, now_ms)
    }

    /// Recalls the write leases on `files` from all sessions but `session`. Blocks until their
    /// clients have flushed their buffered writes, or the wait for them has expired. The caller
    /// must hold no conflict key (request lock).
    pub(in crate::primary) fn recall(self, files: &[Gfid], session: Option<SessionId>) {
        while self.await_flushes(files, session).is_some() {}
    }

    /// Recalls the write leases on `files` from all sessions but that of `operation`, and waits for
    /// their buffered writes. The caller must hold no conflict key (request lock).
    ///
    /// # Errors
    /// Fails if a writer makes no progress with its flush. The requesting client then logs the
    /// writer's name, and sends the request again.
    pub(in crate::primary) fn recall_for(
        self,
        operation: &Operation<'_>,
        files: &[Gfid],
    ) -> Result<(), NotServed> {
        self.await_flushes(files, operation.requester())
            .map_or(Ok(()), |it| {
                Err(self
                    .replica
                    .leases()
                    .held_up_by(it, Some(operation.request)))
            })
    }

    /// Recalls the write leases on `files` from all sessions but `session`, and waits for their
    /// buffered writes. Returns a writer that has made no progress for `WAIT_MS_MAX`, or `None`
    /// once there is nothing left to wait for or this replica stops.
    fn await_flushes(self, files: &[Gfid], session: Option<SessionId>) -> Option<SessionId> {
        assert_holds_no_keys();
        let began_ms = now_ms();
        let mut due_ms = None;
        let mut stalled = None;
        while !self.replica.is_stopped() {
            let (mut state, now_ms) = self.lock_after_outage_check(due_ms);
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
                        volume = self.replica.setting.volume_name,
                        mount = self.replica.sessions().mount_name(writer),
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
                    .replica
                    .leases()
                    .acknowledgements()
                    .wait_timeout(state, Duration::from_millis(wait_ms));
            }
            drop(state);
            holders
                .into_iter()
                .for_each(|it| self.replica.callbacks.wake(it));
        }
        None
    }
}
