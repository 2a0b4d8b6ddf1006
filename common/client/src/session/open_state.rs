//! Tracks the open files and locks that a mount holds at the primaries. This lets the mount
//! register an open only once, release it in the background, and re-register it after the session
//! is fenced.
//!
//! All sessions of a mount share one table, because an open file may migrate to another replica
//! set (`open_state/homes.rs`).

mod broken_locks;
mod held_lock;
mod homes;
mod restart;
mod suspects;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid, ProjectId};
use mortar_proto::data::{LockKind, Op, Open, op};
use mortar_sys::{HashMap, HashSet, Mutex, MutexGuard, Signal};

use super::incarnation::IncarnationNumber;
use crate::records::{Record, Store};
use homes::Announcement;
use mortar_proto::mount;

pub use held_lock::{HeldLock, LostLocks};
pub use homes::{OpenAtTarget, Transfer};
pub use suspects::{Suspect, Suspects};

/// Maximum number of opens re-registered per request.
pub(super) const REOPEN_OPS_MAX: usize = 256;

/// Interval at which a blocked caller is checked for cancellation.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Delay between the two releases of a file whose create was abandoned. It exceeds the time for which
/// another replica set retries that create once the file's set is reachable.
const SECOND_RELEASE_AFTER: Duration = Duration::from_secs(10);

/// Cancellation callback, polled every [`POLL_INTERVAL`] during a wait. An error ends the wait.
pub type CheckCancel<'a> = &'a dyn Fn() -> Result<(), FsError>;

/// A handle through which the session with one replica set accesses the mount-wide table of open
/// files and locks.
#[derive(Debug, Default)]
pub struct OpenState {
    set: SetIndex,
    table: Arc<OpenTable>,
}

/// The open files and locks of a mount, across all replica sets.
#[derive(Debug, Default)]
pub struct OpenTable {
    state: Mutex<State>,
    /// Wakes the callers that wait for a release in flight.
    release_ended: Signal,
    /// Lock order: its mutex is taken after `state`.
    suspects: Suspects,
    store: Store,
    /// Set before any file is entered with a replica set other than the first, and never cleared.
    uses_other_sets: AtomicBool,
    /// Set for good before the first file lock is recorded. Lets other mounts skip the table's lock.
    has_had_locks: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    store: Store,
    held: HashMap<Gfid, OpenObject>,
    /// The files in `held` that have locks.
    locked: HashSet<Gfid>,
    /// The migrations that are announced but not confirmed.
    migrating: HashMap<Gfid, Announcement>,
    /// The number of announcements so far.
    announcements: usize,
    /// Per replica set, the number of the last session that expired and so lost its locks.
    lost: HashMap<SetIndex, IncarnationNumber>,
    /// Wakes [`OpenState::wait_idle`]. With one signal for all sets, each close would wake a thread
    /// per set.
    became_idle: HashMap<SetIndex, Arc<Signal>>,
}

#[derive(Debug, Default)]
struct OpenObject {
    record: Record,
    /// The replica set at which the open is registered.
    set: SetIndex,
    /// The replica set that the file has last left, if it did so without this mount's opens and
    /// locks.
    left_behind_in: Option<SetIndex>,
    /// Number of this mount's handles, including those being opened.
    handles: u32,
    stage: Stage,
    /// When the last handle was closed.
    idle_since: Option<Instant>,
    /// Another open is expected until this time, so the object is not released before.
    open_expected_until: Option<Instant>,
    /// An abandoned create may open the file after its next release, so another must follow.
    needs_second_release: bool,
    locks: Vec<HeldLock>,
    /// When this mount last learned that the locks of each owner were broken.
    broken_ms: HashMap<(u64, LockKind), u64>,
    /// The quota of the file when it was last reopened at a primary that had lost its open.
    reopened_in: Option<ProjectId>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Stage {
    /// The open is not registered at the primary, or its registration is in flight.
    #[default]
    Unregistered,
    Registered,
    /// The primary may or may not have the open. It needs both a new registration and a release.
    Unconfirmed,
    /// The release is in flight to the primary. A new open waits for it to finish.
    Releasing,
}

/// The file locks that were lost when a session expired or was evicted.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LostLockSummary {
    /// The number of lock owners affected.
    pub locks: usize,
    /// The files on which the locks were held.
    pub files: Vec<Gfid>,
}

/// Whether an open must be registered at the primary.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Registration {
    /// The caller must send an `Open` and report its outcome.
    Needed,
    /// An earlier open is still registered at the primary.
    AlreadyRegistered,
}

impl OpenState {
    /// Creates the handle through which the session with replica set `set` accesses `table`, the
    /// mount-wide table of open files and locks.
    pub fn of(set: SetIndex, table: Arc<OpenTable>) -> Self {
        table.record_use_of(set);
        OpenState { set, table }
    }

    /// Increments the handle count of `gfid`, and returns whether the caller must send an `Open` to
    /// the primary. First waits for any release (final close) of the file that is in flight.
    ///
    /// # Errors
    /// Returns the error with which `check_cancel` cancels the wait.
    pub fn begin_open(
        &self,
        gfid: Gfid,
        check_cancel: CheckCancel<'_>,
    ) -> Result<Registration, FsError> {
        let mut state = self.lock();
        loop {
            let held = state.entry(gfid, self.set);
            if held.stage == Stage::Releasing {
                state = self.wait_for_release(state, check_cancel)?;
                continue;
            }
            return Ok(held.add_handle());
        }
    }

    /// Increments the handle count of `gfid`, and returns whether the caller must send an `Open` to
    /// the primary. Returns `None`, without a change, if the file has no handle yet. Unlike
    /// [`OpenState::begin_open`] it never waits, so the thread that is releasing the file may call
    /// it.
    pub fn share_open(&self, gfid: Gfid) -> Option<Registration> {
        let mut state = self.lock();
        state
            .held
            .get_mut(&gfid)
            .filter(|it| it.handles > 0)
            .map(OpenObject::add_handle)
    }

    fn wait_for_release<'a>(
        &self,
        state: MutexGuard<'a, State>,
        check_cancel: CheckCancel<'_>,
    ) -> Result<MutexGuard<'a, State>, FsError> {
        let state = self.table.release_ended.wait_timeout(state, POLL_INTERVAL);
        check_cancel()?;
        Ok(state)
    }

    /// Records that the primary now considers `gfid` open by this mount, after an `Open` or a
    /// create.
    pub fn mark_registered(&self, gfid: Gfid) {
        self.lock().entry(gfid, self.set).stage = Stage::Registered;
    }

    /// Counts a handle of the file `gfid`, which the primary has just created and opened. No release
    /// of such a file can be in flight.
    pub fn open_created(&self, gfid: Gfid) {
        let mut state = self.lock();
        let held = state.entry(gfid, self.set);
        held.add_handle();
        held.stage = Stage::Registered;
    }

    /// Records that an `Open` of `gfid` has failed, but may have been applied.
    pub fn mark_unconfirmed(&self, gfid: Gfid) {
        let mut state = self.lock();
        let held = state.entry(gfid, self.set);
        if held.stage == Stage::Unregistered {
            held.stage = Stage::Unconfirmed;
        }
    }

    /// Schedules the release of the new file `gfid`, which may be open at the primary but gets no
    /// handle. The directory's replica set may still be forwarding the create, so the file is released
    /// twice.
    pub fn abandon_created(&self, gfid: Gfid) {
        let mut state = self.lock();
        let held = state.entry(gfid, self.set);
        held.add_handle();
        if held.stage == Stage::Unregistered {
            held.stage = Stage::Unconfirmed;
        }
        held.needs_second_release = !mortar_sys::is_planted("release-abandoned-create-once");
        drop(state);
        self.close(gfid);
    }

    /// Closes a handle of `gfid`, but keeps the file open at the primary at least until `until`.
    /// Used when an application is about to open the file, so that an unlink by another client
    /// cannot free it first.
    pub fn close_expecting_open(&self, gfid: Gfid, until: Instant) {
        if let Some(held) = self.lock().held.get_mut(&gfid) {
            held.open_expected_until = Some(until);
        }
        self.close(gfid);
    }

    /// Decrements the handle count of `gfid` after a close or a failed open. At zero, a file that
    /// is open at the primary becomes idle, and is closed there later. Any other file is removed
    /// from the table at once.
    pub fn close(&self, gfid: Gfid) {
        let mut state = self.lock();
        let Some(held) = state.held.get_mut(&gfid) else {
            return;
        };
        held.handles = held.handles.saturating_sub(1);
        if held.handles == 0 {
            if held.stage == Stage::Unregistered {
                state.held.remove(&gfid);
            } else {
                held.idle_since = Some(mortar_sys::now());
                let set = held.set;
                state.notify_idle(set);
            }
        }
    }

    /// Removes the newly created file `gfid`, whose create has not been sent, from the table of
    /// open files. Returns whether the file was removed. That requires that the caller has the last
    /// handle, and that no further open is expected.
    pub fn forget_unsent(&self, gfid: Gfid) -> bool {
        let mut state = self.lock();
        let is_unused = |it: &OpenObject| {
            it.handles == 1 && it.stage == Stage::Registered && it.open_expected_until.is_none()
        };
        state.held.get(&gfid).is_some_and(is_unused) && state.held.remove(&gfid).is_some()
    }

    /// Returns up to `max` files that the caller must now close at this replica set's primary, and
    /// marks them as being released. Selects files that are still open there but have had no local
    /// handle for at least `age`. Skips files that are expected to be opened again.
    pub fn take_idle(&self, max: usize, age: Duration) -> Vec<Gfid> {
        let mut taken = Vec::new();
        let mut state = self.lock();
        for (gfid, held) in &mut state.held {
            if taken.len() == max {
                break;
            }
            let is_idle = held.idle_since.is_some_and(|since| since.elapsed() >= age);
            if held.set == self.set && held.releasable() && is_idle {
                held.stage = Stage::Releasing;
                taken.push(*gfid);
            }
        }
        taken
    }

    /// Marks `gfid` as being released if it is open at the primary, has no local handle, and is not
    /// expected to be opened again. Returns `true` if so; the caller must then send the release
    /// (final close) to the primary.
    ///
    /// First waits for any release of `gfid` that is in flight. Otherwise an unlink could overtake
    /// that release, and the primary would keep the file and its space as an open orphan.
    ///
    /// # Errors
    /// Returns the error with which `check_cancel` cancels the wait.
    pub fn take_if_idle(&self, gfid: Gfid, check_cancel: CheckCancel<'_>) -> Result<bool, FsError> {
        let mut state = self.lock();
        loop {
            match state.held.get_mut(&gfid) {
                Some(held) if held.stage == Stage::Releasing => {
                    state = self.wait_for_release(state, check_cancel)?;
                }
                Some(held) if held.releasable() => {
                    held.stage = Stage::Releasing;
                    return Ok(true);
                }
                _ => return Ok(false),
            }
        }
    }

    /// Ends the release of `gfids`, which this replica set no longer lists as open. A file that has
    /// migrated meanwhile may have taken its open along, and is released again in its new set.
    pub fn finish_release(&self, gfids: &[Gfid]) {
        self.end_release(gfids, |held| held.set == self.set);
    }

    /// Ends a release of `gfids` whose outcome is unknown. They are released again later.
    pub fn abort_release(&self, gfids: &[Gfid]) {
        self.end_release(gfids, |_| false);
    }

    fn end_release(&self, gfids: &[Gfid], is_closed: impl Fn(&OpenObject) -> bool) {
        let mut state = self.lock();
        for gfid in gfids {
            match state.held.get_mut(gfid) {
                Some(held) if held.stage != Stage::Releasing => {}
                Some(held) if !is_closed(held) => held.stage = Stage::Unconfirmed,
                Some(held) if held.needs_second_release => {
                    (held.stage, held.needs_second_release) = (Stage::Unconfirmed, false);
                    held.open_expected_until = Some(mortar_sys::now() + SECOND_RELEASE_AFTER);
                }
                _ => drop(state.held.remove(gfid)),
            }
        }
        drop(state);
        self.table.release_ended.notify_all();
    }

    /// Waits until a file of this replica set is idle: closed locally, but still open at the
    /// primary. Returns whether there is such a file. Waits at most `timeout`, and may wake early.
    pub fn wait_idle(&self, timeout: Duration) -> bool {
        let is_idle = |held: &OpenObject| held.set == self.set && held.idle_since.is_some();
        let any = |state: &State| state.held.values().any(is_idle);
        let mut state = self.lock();
        if !any(&state) {
            let became_idle = state.became_idle.entry(self.set).or_default().clone();
            state = became_idle.wait_timeout(state, timeout);
        }
        any(&state)
    }

    /// Returns whether this mount has an open handle for `gfid`.
    pub fn is_open(&self, gfid: Gfid) -> bool {
        self.lock()
            .held
            .get(&gfid)
            .is_some_and(|held| held.handles > 0)
    }

    /// Returns whether the mount has no open file in any replica set.
    pub fn is_empty(&self) -> bool {
        self.table.lock().held.is_empty()
    }

    /// Records a `lock` on `gfid` that the primary granted to the session numbered `incarnation`.
    /// Keeps one record per owner, lock kind and file handle.
    ///
    /// # Errors
    /// [`FsError::Io`] if that session has expired since, the lock was broken, or the file has
    /// migrated without its locks. The lock is then flagged as lost, and its holder is recorded as
    /// a [`Suspect`] (a process that may have lost a lock).
    pub fn lock_granted(
        &self,
        gfid: Gfid,
        lock: HeldLock,
        incarnation: IncarnationNumber,
    ) -> Result<(), FsError> {
        let mut state = self.lock();
        let is_expired = state
            .last_fenced(self.set)
            .is_some_and(|lost| incarnation <= lost);
        let held = state.held.get(&gfid);
        if is_expired || held.is_some_and(|it| it.left_behind_in == Some(self.set)) {
            self.table.suspects.lose(&lock);
            return Err(FsError::Io);
        }
        // Its record is kept, because the primary may have granted it again.
        let is_broken = held.is_some_and(|it| it.was_broken(&lock));
        if is_broken {
            self.table.suspects.lose(&lock);
        }
        self.table.has_had_locks.store(true, Ordering::SeqCst);
        state.locked.insert(gfid);
        let locks = &mut state.entry(gfid, self.set).locks;
        if !locks.iter().any(|have| {
            have.is_of(lock.holder.owner, lock.kind) && have.holder.handle == lock.holder.handle
        }) {
            locks.push(lock);
        }
        (!is_broken).then_some(()).ok_or(FsError::Io)
    }

    /// Returns whether `owner` holds a lock of type `kind` on `gfid`.
    pub fn holds_lock(&self, gfid: Gfid, owner: u64, kind: LockKind) -> bool {
        if !self.table.has_had_locks() {
            return false;
        }
        let state = self.lock();
        let held = state.held.get(&gfid);
        held.is_some_and(|held| held.locks.iter().any(|lock| lock.is_of(owner, kind)))
    }

    /// Returns whether a lock on `gfid` was taken through `handle`.
    pub fn holds_lock_through(&self, gfid: Gfid, handle: u64) -> bool {
        let state = self.lock();
        let held = state.held.get(&gfid);
        held.is_some_and(|held| held.locks.iter().any(|it| it.holder.handle == handle))
    }

    /// Removes and returns the records of the locks of type `kind` that `owner` holds on `gfid`.
    pub fn take_locks_of(&self, gfid: Gfid, owner: u64, kind: LockKind) -> Vec<HeldLock> {
        self.take_locks(gfid, |lock| lock.is_of(owner, kind))
    }

    /// Removes and returns the records of the locks on `gfid` that were taken through `handle`.
    pub fn take_locks_through(&self, gfid: Gfid, handle: u64) -> Vec<HeldLock> {
        self.take_locks(gfid, |lock| lock.holder.handle == handle)
    }

    /// Puts the records of `locks` on `gfid` back after a failed unlock. `incarnation` is the
    /// number of the session that held them. If that session has expired since, flags them as lost
    /// instead.
    pub fn restore_locks(&self, gfid: Gfid, locks: Vec<HeldLock>, incarnation: IncarnationNumber) {
        for lock in locks {
            // On failure the lock's `lost` flag is set, which notifies the handle.
            let _ = self.lock_granted(gfid, lock, incarnation);
        }
    }

    /// Flags the file locks of the expired session numbered `incarnation` as lost, removes them,
    /// and returns a summary. Covers the files that are in this replica set or may have migrated to
    /// it. A lock whose grant arrives later for that session is lost too.
    ///
    /// Sessions with other replica sets may have expired too, so every lock holder on this mount is
    /// recorded as a [`Suspect`] (a process that may have lost a lock).
    pub fn lose_locks(&self, incarnation: IncarnationNumber) -> LostLockSummary {
        let mut state = self.lock();
        state.lost.insert(self.set, incarnation);
        let mut lost = LostLockSummary::default();
        let State {
            held,
            migrating,
            locked,
            ..
        } = &mut *state;
        for (gfid, held) in held {
            for lock in &held.locks {
                self.table.suspects.add(lock);
            }
            if !held.may_be_in(self.set, migrating.get(gfid)) {
                continue;
            }
            if !held.locks.is_empty() {
                lost.files.push(*gfid);
                locked.remove(gfid);
            }
            for lock in held.locks.drain(..) {
                self.table.suspects.lose(&lock);
                lost.locks += 1;
            }
        }
        lost
    }

    /// Builds the `Open` operations that reopen this client's files on the server after its session
    /// was lost. Each inner vector fills one request, with at most `REOPEN_OPS_MAX` operations.
    ///
    /// Includes only the files that are in this session's replica set or may have migrated to it.
    pub fn reopen_batches(&self) -> Vec<Vec<Op>> {
        let state = self.lock();
        let may_be_here =
            |gfid: &Gfid, held: &OpenObject| held.may_be_in(self.set, state.migrating.get(gfid));
        let open: Vec<Op> = state
            .held
            .iter()
            .filter(|(gfid, held)| held.stage == Stage::Registered && may_be_here(gfid, held))
            .map(|(gfid, _)| reopen(*gfid))
            .collect();
        open.chunks(REOPEN_OPS_MAX).map(<[Op]>::to_vec).collect()
    }

    /// Marks this replica set's opens as unconfirmed, because a new primary may not know them.
    /// Returns the files that have handles, which the caller must register again. Each file gets
    /// one more handle, which the caller must close, so that no release overtakes the registration.
    pub fn doubt_registrations(&self) -> Vec<Gfid> {
        let mut open = Vec::new();
        let mut state = self.lock();
        for (gfid, held) in state.held.iter_mut().filter(|it| it.1.set == self.set) {
            if held.handles > 0 {
                held.handles += 1;
                open.push(*gfid);
            }
            if let (0, Stage::Registered) | (1.., Stage::Unregistered) = (held.handles, held.stage)
            {
                held.stage = Stage::Unconfirmed;
            }
        }
        open
    }

    fn take_locks(&self, gfid: Gfid, of: impl Fn(&HeldLock) -> bool) -> Vec<HeldLock> {
        if !self.table.has_had_locks() {
            return Vec::new();
        }
        let mut state = self.lock();
        let Some(held) = state.held.get_mut(&gfid) else {
            return Vec::new();
        };
        let (taken, kept) = std::mem::take(&mut held.locks).into_iter().partition(of);
        held.locks = kept;
        if held.locks.is_empty() {
            state.locked.remove(&gfid);
        }
        taken
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.table.lock()
    }
}

/// Returns the operation that registers the open of `gfid`, even if the file has been unlinked.
pub(super) fn reopen(gfid: Gfid) -> Op {
    let open = Open {
        gfid: Some(gfid),
        unnamed: true,
        ..Open::default()
    };
    Op {
        op: Some(op::Op::Open(open)),
    }
}

impl OpenTable {
    /// Records every holder of a lock in the selected replica sets as a [`Suspect`].
    pub fn suspect_lock_holders(&self, is_selected: impl Fn(SetIndex) -> bool) {
        self.lock()
            .held
            .values()
            .filter(|it| is_selected(it.set))
            .flat_map(|it| &it.locks)
            .for_each(|lock| self.suspects.add(lock));
    }

    /// Returns whether the mount may hold a file lock.
    pub fn has_locks(&self) -> bool {
        self.has_had_locks() && !self.lock().locked.is_empty()
    }

    fn has_had_locks(&self) -> bool {
        self.has_had_locks.load(Ordering::SeqCst)
    }

    /// Returns the holders of the locks in the replica sets `sets`.
    pub fn lock_holders_in(&self, sets: &[SetIndex]) -> Vec<mount::Holder> {
        let state = self.lock();
        let files = state.held.values().filter(|it| sets.contains(&it.set));
        files.flat_map(|it| &it.locks).map(|it| it.holder).collect()
    }

    /// Records that the open file `gfid` was in the quota `project` when it was reopened, after the
    /// primary had lost its open.
    pub fn record_reopen(&self, gfid: Gfid, project: ProjectId) {
        if let Some(held) = self.lock().held.get_mut(&gfid) {
            held.reopened_in = Some(project);
            held.save(gfid);
        }
    }

    /// Returns what [`OpenTable::record_reopen`] has last recorded for `gfid`.
    pub fn reopened_in(&self, gfid: Gfid) -> Option<ProjectId> {
        self.lock().held.get(&gfid)?.reopened_in
    }

    /// Returns the list of processes that have lost a file lock, or may have.
    pub fn suspects(&self) -> &Suspects {
        &self.suspects
    }

    /// Flags the locks on `gfid` as lost, because no replica set can confirm them.
    pub fn lose_locks_on(&self, gfid: Gfid) {
        if let Some(held) = self.lock().held.get(&gfid) {
            held.flag_locks_lost(&self.suspects);
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl State {
    fn entry(&mut self, gfid: Gfid, set: SetIndex) -> &mut OpenObject {
        self.held.entry(gfid).or_insert_with(|| OpenObject {
            set,
            record: self.store.insert(&mount::Open {
                file: Some(gfid),
                set: set.0,
                reopened_in: None,
            }),
            ..OpenObject::default()
        })
    }

    fn notify_idle(&self, set: SetIndex) {
        if let Some(signal) = self.became_idle.get(&set) {
            signal.notify_all();
        }
    }

    fn last_fenced(&self, set: SetIndex) -> Option<IncarnationNumber> {
        self.lost.get(&set).copied()
    }
}

impl OpenObject {
    /// Updates the record from which a restarted client recovers this open.
    fn save(&mut self, gfid: Gfid) {
        self.record.set(&mount::Open {
            file: Some(gfid),
            set: self.set.0,
            reopened_in: self.reopened_in.map(|it| it.0),
        });
    }

    fn add_handle(&mut self) -> Registration {
        self.handles += 1;
        self.idle_since = None;
        match self.stage {
            Stage::Registered => Registration::AlreadyRegistered,
            Stage::Unregistered | Stage::Unconfirmed | Stage::Releasing => Registration::Needed,
        }
    }

    fn may_be_in(&self, set: SetIndex, migration: Option<&Announcement>) -> bool {
        self.set == set || migration.and_then(|it| it.target_from(self.set)) == Some(set)
    }

    /// Flags the file's locks as lost, so that their holders' modifications fail. The locks stay in
    /// the table, so that a close releases any lock that a primary still has.
    fn flag_locks_lost(&self, suspects: &Suspects) {
        for lock in &self.locks {
            suspects.lose(lock);
        }
    }

    fn releasable(&self) -> bool {
        let is_awaited = self
            .open_expected_until
            .is_some_and(|it| mortar_sys::now() < it);
        let may_be_open = matches!(self.stage, Stage::Registered | Stage::Unconfirmed);
        self.handles == 0 && may_be_open && !is_awaited
    }
}
