//! Decides which directories may be delegated, and makes requests wait for their return.
//! The mount's side is `fuse-client/src/fs/change_log.rs`.
//!
//! | rule | the failure that it prevents |
//! |---|---|
//! | A directory that another mount uses is not delegated. | A dead client stalls a shared directory; a mount without leases opens a replaced name. |
//! | Nor is a large one. | One disk refuses a name that is already acknowledged, and its replica must leave. |
//! | A delegation is replicated. | A new primary tells B that a name which A has created is absent. |
//! | Any use by another session waits, and holds no conflict key. | B takes a name that A has given out. |
//! | A silent holder is evicted, not passed over. | A's late unlink destroys what B has synced. |
//! | So is one that makes no progress for 30 s. | A's heartbeats pass, its log does not, and B waits for ever. |

mod stalled_sessions;

use std::collections::BTreeSet;
use std::time::Duration;

use brickd_namespace::keys::{Key, Keys, Mode};
use brickd_namespace::session_state::{Need, SessionTable};
use mortar_common::{FsError, Gfid, ProjectId, SessionId};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, JobFence, Op, Request, SplitBrainWork};
use mortar_proto::quota::Resource;
use mortar_sys::{HashMap, Mutex, MutexGuard, now_ms};

use self::stalled_sessions::{EvictedMounts, is_unresponsive};
use super::writes::FREE_BYTES_MIN;
use crate::primary::conflict_scheduler::assert_holds_no_keys;
use crate::{NotServed, Operation, Replica};

/// With fewer free inodes nothing is delegated, so that a create itself reports ENOSPC or EDQUOT.
const FREE_OBJECTS_MIN: u64 = 10_000;
/// A larger directory is not delegated. This is half of what ext4 holds at worst, with blocks of 1
/// KiB.
const DIRECTORY_BYTES_MAX: u64 = 4 << 20;
/// A recalled directory is not delegated for this long.
const COOLDOWN_MS: u64 = 10_000;
/// Maximum number of directories in their cooldown. With more, it applies to all.
const COOLDOWNS_MAX: usize = 65_536;
/// Nothing is delegated for this long after a recall of all delegations.
const PAUSE_MS: u64 = 300;
/// How long a request waits for a holder before it is sent again. Another set waits only 2 s for
/// its reply.
pub(super) const WAIT_MS_MAX: u64 = 1_500;
/// A holder may not know of a delegation whose grant it has abandoned. After this long it must
/// return all.
const ESCALATE_AFTER_MS: u64 = 1_000;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The state for delegations that ends with a primary's tenure. The delegations themselves are part
/// of the session state.
#[derive(Default)]
pub(in crate::primary) struct DelegationTenure(Mutex<Recalls>);

/// What a primary remembers of its recalls.
#[derive(Default)]
struct Recalls {
    cooldown_until_ms: HashMap<Gfid, u64>,
    paused_until_ms: u64,
    stopping_until_ms: u64,
    /// The directories whose logged rmdir is running.
    removing: Vec<Gfid>,
    evicted: EvictedMounts,
}

impl Recalls {
    fn record(&mut self, directory: Gfid, now_ms: u64) {
        let all = &mut self.cooldown_until_ms;
        if all.len() == all.capacity().min(COOLDOWNS_MAX) {
            all.retain(|_, it| now_ms < *it);
        }
        match all.len() < COOLDOWNS_MAX {
            true => _ = all.insert(directory, now_ms + COOLDOWN_MS),
            false => self.paused_until_ms = now_ms + COOLDOWN_MS,
        }
    }
}

/// What a recall does about a holder whose session is silent, or whose log is stalled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SilentHolder {
    /// It ends the session, which loses its log.
    Evict,
    /// It fails.
    Spare,
}

fn is_large_directory(object: &data::Object) -> bool {
    object.is_dir()
        && object.size > DIRECTORY_BYTES_MAX
        && !mortar_sys::is_planted("delegate-large-directories")
}

fn held_by_others(
    state: &SessionTable,
    objects: impl Iterator<Item = Gfid>,
    user: Option<SessionId>,
) -> Vec<(Gfid, SessionId)> {
    objects
        .filter_map(|it| Some((it, state.delegations.holder(it)?)))
        .filter(|it| Some(it.1) != user)
        .collect()
}

/// The part of a replica that grants and recalls the delegations under which mounts log changes of
/// a directory.
#[derive(Clone, Copy)]
pub struct Delegations<'a> {
    replica: &'a Replica,
}

impl Replica {
    /// Returns the handle for granting and recalling directory delegations. A delegation lets one
    /// mount change a directory locally and send the changes later.
    pub fn delegations(&self) -> Delegations<'_> {
        Delegations { replica: self }
    }
}

impl Delegations<'_> {
    /// Runs `access` on the locked state of this primary's recalls of directory delegations (a
    /// client's right to change a directory locally). Returns its result, or `None` unless this
    /// replica is primary.
    fn with_recalls<T>(self, access: impl FnOnce(&mut Recalls) -> T) -> Option<T> {
        self.replica
            .tenure()
            .map(|it| access(&mut it.delegations.0.lock()))
    }

    /// Returns the error for `op` if it requests a directory delegation (the right to change a
    /// directory locally) that `session` cannot have now. The error is `NotSupported` if
    /// delegations are disabled, and otherwise `Busy`. Returns `None` if `op` may proceed.
    pub(in crate::primary) fn refusal(
        self,
        op: &Op,
        session: Option<SessionId>,
    ) -> Option<FsError> {
        let Some(OpKind::Delegate(op)) = &op.op else {
            return None;
        };
        let directory = op.directory?;
        if !self.replica.write_lease_state.is_enabled() {
            return Some(FsError::NotSupported);
        }
        let is_shared = self
            .replica
            .lock_session_state()
            .leases
            .is_directory_shared(directory, session?, now_ms());
        let is_free =
            !is_shared
                && self.with_recalls(|it| {
                    it.cooldown_until_ms
                        .get(&directory)
                        .is_none_or(|it| *it <= now_ms())
                }) == Some(true)
                && self.replica.store.object(directory).is_ok_and(|it| {
                    !is_large_directory(&it) && self.may_log_in(ProjectId(it.project))
                });
        (!is_free).then_some(FsError::Busy)
    }

    /// Returns whether a mount may log directory changes locally, under a delegation, in the quota
    /// `project`. True if delegations are not paused, there are enough free bytes and inodes, and
    /// write buffering is allowed in `project`.
    fn may_log_in(self, project: ProjectId) -> bool {
        let space = self.replica.space().left();
        let in_quota = self
            .replica
            .quota_enforcer()
            .space(project)
            .and_then(|it| Some(it.objects?.saturating_sub(it.used?.of(Resource::Objects))));
        self.with_recalls(|it| it.paused_until_ms <= now_ms()) == Some(true)
            && space
                .bytes_left
                .min(self.replica.quota_enforcer().bytes_left(project))
                >= FREE_BYTES_MIN
            && space.objects_left.min(in_quota.unwrap_or(u64::MAX)) >= FREE_OBJECTS_MIN
            && self.replica.write_leases().may_buffer_in(project)
    }

    /// Recalls the directory delegations (rights to change a directory locally) of the sender of
    /// `request`, if their preconditions, such as enough free space, no longer hold. Acts only if
    /// `request` asked for a delegation or carried changes made under one. The recall is sent in
    /// the reply.
    pub(super) fn review(self, request: &Request, results: &[data::Result]) {
        let session = SessionId(request.session);
        let recalled = if let [
            op @ Op {
                op: Some(OpKind::Delegate(delegate)),
            },
        ] = &request.ops[..]
        {
            self.replica.leases().acknowledgements().notify_all();
            delegate
                .directory
                .filter(|_| self.refusal(op, Some(session)).is_some())
        } else if !request.logged.is_empty() {
            let objects = || results.iter().flat_map(|it| &it.objects);
            let projects = BTreeSet::from_iter(objects().map(|it| it.project));
            projects
                .into_iter()
                .any(|it| !self.may_log_in(ProjectId(it)))
                .then_some(Gfid::ROOT)
                .or_else(|| objects().find(|it| is_large_directory(it))?.gfid)
        } else {
            None
        };
        if let Some(directory) = recalled
            && let mut state = self.replica.lock_session_state()
            && state.delegations.count(session) > 0
        {
            state.leases.recall_delegation(session, directory);
        }
    }

    /// Runs `execute`, an rmdir of `directory` that a client made locally and sends now, and flags
    /// the directory as being removed meanwhile. If another replica set stores the directory, the
    /// rmdir causes a request back to this set. The flag keeps that request from waiting for the
    /// same client's unsent changes.
    pub fn while_removing<T>(self, directory: Gfid, execute: impl FnOnce() -> T) -> T {
        self.with_recalls(|it| it.removing.push(directory));
        let outcome = execute();
        self.with_recalls(|it| it.removing.retain(|it| *it != directory));
        outcome
    }

    /// Returns the directories that `operation` uses, according to its conflict `keys` (request
    /// locks), and that are delegated to another session. Those delegations must be returned before
    /// `operation` can run.
    pub(in crate::primary) fn held_by_others(
        self,
        sessions: MutexGuard<'_, SessionTable>,
        operation: &Operation<'_>,
        keys: &Keys,
    ) -> Vec<Gfid> {
        let is_mount = operation.requester().is_some() && !operation.request.for_set;
        // A server syncs a directory only for its own changes.
        let used = keys
            .iter()
            .filter(|it| is_mount || it.1 != Mode::Sync)
            .filter_map(|it| {
                if let Key::Object(gfid) = it.0 {
                    Some(gfid)
                } else {
                    None
                }
            });
        let held = held_by_others(&sessions, used, operation.requester());
        drop(sessions);
        let is_own_removal = |gfid: &Gfid| {
            !is_mount
                && matches!(operation.op.op, Some(OpKind::Rmdir(_)))
                && self.with_recalls(|it| it.removing.contains(gfid)) == Some(true)
        };
        held.into_iter()
            .map(|it| it.0)
            .filter(|it| !is_own_removal(it))
            .collect()
    }

    /// Recalls other sessions' delegations (rights to change a directory locally) on `objects`, and
    /// waits until `operation` may use those objects. Evicts an unresponsive holder, and fails if
    /// another takes too long. Returns the running total of ended delegations.
    pub(in crate::primary) fn recall_for(
        self,
        operation: &Operation<'_>,
        objects: &[Gfid],
    ) -> Result<u64, NotServed> {
        let held = |state: &SessionTable| {
            held_by_others(state, objects.iter().copied(), operation.requester())
        };
        self.await_returns(SilentHolder::Evict, Some(operation.request), &held, || ())
            .inspect_err(|_| {
                // The requests of a holder from the other side of a split-brain wait for this
                // merge.
                if operation.request.split_brain_work() == SplitBrainWork::Merge {
                    let holders = Vec::from_iter(
                        held(&self.replica.lock_session_state())
                            .iter()
                            .map(|it| it.1),
                    );
                    holders
                        .iter()
                        .for_each(|it| self.replica.lock_session_state().suspend(*it, now_ms()));
                    self.replica.sessions().evict(&holders);
                }
            })
    }

    /// Returns whether a session other than that of `operation` holds a delegation (the right to
    /// change a directory locally) on one of `objects`.
    pub(in crate::primary) fn is_held_by_other(
        self,
        operation: &Operation<'_>,
        objects: &[Gfid],
    ) -> bool {
        !held_by_others(
            &self.replica.lock_session_state(),
            objects.iter().copied(),
            operation.requester(),
        )
        .is_empty()
    }

    /// Recalls the delegations (rights to change a directory locally) on `objects`, and waits until
    /// they are returned. Ignores holders that have timed out or have stopped sending their
    /// changes. Fails if another holder takes too long.
    pub(in crate::primary) fn recall_from_responsive(
        self,
        objects: &[Gfid],
    ) -> Result<(), NotServed> {
        let held = |state: &SessionTable| {
            let mut all = held_by_others(state, objects.iter().copied(), None);
            all.retain(|it| !is_unresponsive(state, it.1));
            all
        };
        self.await_returns(SilentHolder::Spare, None, &held, || ())
            .map(drop)
    }

    /// Recalls the delegations (rights to change a directory locally) on `objects`, and waits until
    /// they are returned. `silent` says whether an unresponsive holder is evicted or makes the call
    /// fail.
    ///
    /// # Errors
    /// Fails if a holder takes too long.
    pub fn recall(self, objects: &[Gfid], silent: SilentHolder) -> Result<(), NotServed> {
        self.await_returns(
            silent,
            None,
            &|it| held_by_others(it, objects.iter().copied(), None),
            || (),
        )
        .map(drop)
    }

    /// Recalls all directory delegations, and waits until the clients have sent the changes that
    /// they logged under them. Ignores sessions that have timed out or have stopped sending their
    /// logs.
    ///
    /// # Errors
    /// Fails if a client takes too long.
    pub fn flush_change_logs(self) -> Result<(), NotServed> {
        self.flush_logs_of(|_| true)
    }

    /// Prepares for a stop of the volume: waits until all mounts have sent their buffered writes
    /// and locally logged changes, and forbids new buffering for `COOLDOWN_MS`.
    ///
    /// # Errors
    /// Fails if a mount takes too long.
    pub fn drain_mounts(self) -> Result<(), NotServed> {
        self.with_recalls(|it| it.stopping_until_ms = now_ms() + COOLDOWN_MS);
        let flushed = self.flush_change_logs();
        self.replica.write_leases().flush_all();
        flushed
    }

    /// Returns whether `drain_mounts` ran within the last `COOLDOWN_MS`, so that a stop of the
    /// volume is expected. Also returns `true` if this replica is not primary.
    pub(super) fn expects_stop(self) -> bool {
        self.with_recalls(|it| now_ms() < it.stopping_until_ms) != Some(false)
    }

    /// Delays a backup's shutdown by up to `PAUSE_MS` while any client may still have directory
    /// changes to send (holds a delegation). The primary may be stopping too, and still be
    /// receiving those changes.
    pub(super) fn linger_for_logs(self) {
        let until_ms = now_ms() + PAUSE_MS;
        while now_ms() < until_ms
            && self
                .replica
                .lock_session_state()
                .delegations
                .sessions()
                .next()
                .is_some()
        {
            mortar_sys::sleep(POLL_INTERVAL);
        }
    }

    /// Recalls all directory delegations of the sessions for which `is_wanted` holds, and waits
    /// until their clients have sent their logged changes. Grants no new delegation meanwhile.
    /// Ignores unresponsive sessions, and fails if another one takes too long.
    pub(in crate::primary) fn flush_logs_of(
        self,
        is_wanted: impl Fn(SessionId) -> bool,
    ) -> Result<(), NotServed> {
        let pause = || {
            _ = self
                .with_recalls(|it| it.paused_until_ms = it.paused_until_ms.max(now_ms() + PAUSE_MS))
        };
        let held = |state: &SessionTable| {
            state
                .delegations
                .sessions()
                .filter(|it| is_wanted(*it) && !is_unresponsive(state, *it))
                .map(|it| (Gfid::ROOT, it))
                .collect()
        };
        self.await_returns(SilentHolder::Spare, None, &held, pause)
            .map(drop)
    }

    /// Recalls the delegations (rights to change a directory locally) on the directories that
    /// `fence` covers, and waits until they are returned. `fence` is a job's ban on client changes,
    /// which local changes would bypass. It must already be in force.
    ///
    /// # Errors
    /// Fails if a holder takes too long.
    pub fn end_behind(self, fence: &JobFence) -> Result<(), NotServed> {
        // A batch may have made further directories.
        loop {
            let state = self.replica.lock_session_state();
            let mut left = Vec::from_iter(
                state
                    .delegations
                    .sessions()
                    .flat_map(|it| state.delegations.of(it)),
            );
            drop(state);
            left.retain(|it| {
                self.replica.store.object(*it).map_or_else(
                    |_| self.replica.object_exists(*it),
                    |it| fence.excludes(it.project),
                )
            });
            if left.is_empty() {
                return Ok(());
            }
            self.recall(&left, SilentHolder::Evict)?;
        }
    }

    /// Recalls the delegations that `held` lists as (directory, holder), and waits on behalf of
    /// `request` until none is left. Calls `on_poll` before each check. Returns the total number of
    /// delegations that have ended.
    ///
    /// `silent` says whether an unresponsive holder is evicted or makes the call fail. Also fails
    /// on a timeout, or if this replica is no longer primary.
    fn await_returns(
        self,
        silent: SilentHolder,
        request: Option<&Request>,
        held: &dyn Fn(&SessionTable) -> Vec<(Gfid, SessionId)>,
        on_poll: impl Fn(),
    ) -> Result<u64, NotServed> {
        assert_holds_no_keys();
        let mut began_ms = None;
        let mut asked = BTreeSet::new();
        loop {
            on_poll();
            let state = self.replica.lock_session_state();
            let left = held(&state);
            if left.is_empty() {
                return Ok(state.delegations.ended());
            }
            let mute = left
                .iter()
                .map(|it| it.1)
                .find(|it| is_unresponsive(&state, *it));
            let now_ms = now_ms();
            let is_silent = mute.is_some_and(|it| state.is_silent(it));
            drop(state);
            let waited_ms = now_ms - *began_ms.get_or_insert(now_ms);
            let is_primary = self
                .with_recalls(|all| left.iter().for_each(|it| all.record(it.0, now_ms)))
                .is_some();
            if !is_primary
                || waited_ms > WAIT_MS_MAX
                || mute.is_some() && silent == SilentHolder::Spare
            {
                return Err(self
                    .replica
                    .leases()
                    .held_up_by(mute.unwrap_or(left[0].1), request));
            }
            if let Some(session) = mute {
                match is_silent {
                    true => self
                        .replica
                        .silent_sessions()
                        .end(session, Need::Delegation)?,
                    false => self.evict_stalled(session)?,
                }
                continue;
            }
            let wanted = left.iter().map(|it| {
                (
                    if waited_ms < ESCALATE_AFTER_MS {
                        it.0
                    } else {
                        Gfid::ROOT
                    },
                    it.1,
                )
            });
            let wanted = Vec::from_iter(wanted.filter(|it| asked.insert(*it)));
            let mut state = self.replica.lock_session_state();
            for (directory, session) in &wanted {
                if state.delegations.count(*session) > 0 {
                    state.await_return(*session, *directory, now_ms);
                }
            }
            self.replica.leases().notify_holders(state);
            BTreeSet::from_iter(wanted.iter().map(|it| it.1))
                .into_iter()
                .for_each(|it| self.replica.callbacks.summon(it));
            drop(self.replica.leases().acknowledgements().wait_timeout_while(
                self.replica.lock_session_state(),
                POLL_INTERVAL,
                |it| !held(it).is_empty(),
            ));
        }
    }
}
