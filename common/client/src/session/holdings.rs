//! Tracks the open files and locks that a mount holds at the primaries. This lets the mount
//! register an open only once, release it in the background, and re-register it after the session
//! is fenced.
//!
//! All sessions of a mount share one table, because an open file may migrate to another replica
//! set. Its primary announces that in advance (`attendant.rs`). From then on the file may be in
//! either set: losing either session loses its locks, and the next request finds out where the file
//! is ([`Table::has_moved`]).

mod suspects;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid, Signal};
use mortar_proto::data::{LockKind, Op, Open, op};

use super::life::LifeNumber;

pub use suspects::{Suspect, Suspects};

/// Maximum number of opens re-registered per request after fencing.
const REOPEN_OPS_MAX: usize = 256;

/// Maximum number of open files that may be migrating at a time. Further migrations are declined.
const MOVING_MAX: usize = 4096;

/// Interval at which a blocked caller is checked for cancellation.
const TICK: Duration = Duration::from_millis(100);

/// Cancellation callback, polled every [`TICK`] during a wait. An error ends the wait.
pub type GoOn<'a> = &'a dyn Fn() -> Result<(), FsError>;

/// One session's view of the mount's table of open files and locks.
#[derive(Debug, Default)]
pub struct Holdings {
    set: SetIndex,
    table: Arc<Table>,
}

/// The open files and locks of a mount, across all replica sets.
#[derive(Debug, Default)]
pub struct Table {
    state: Mutex<State>,
    changed: Signal,
    /// Whether any open file has ever started to migrate. Lets readers skip the mutex.
    has_moving: AtomicBool,
    /// Lock order: its mutex is taken after `state`.
    suspects: Suspects,
}

#[derive(Debug, Default)]
struct State {
    held: HashMap<Gfid, Held>,
    /// Target set of each file that may have migrated, together with its opens and locks.
    moving: HashMap<Gfid, SetIndex>,
    /// Per replica set, the last session incarnation whose locks were lost.
    lost: HashMap<SetIndex, LifeNumber>,
}

#[derive(Debug, Default)]
struct Held {
    /// The replica set at which the open is registered.
    set: SetIndex,
    /// Whether the file migrated to `set` while it was open.
    has_moved: bool,
    /// Number of this mount's handles, including those being opened.
    handles: u32,
    stage: Stage,
    /// When the last handle was closed.
    idle_since: Option<Instant>,
    /// Another open is expected until this time, so the object is not released before.
    awaited_until: Option<Instant>,
    locks: Vec<HeldLock>,
    /// The last fenced incarnation at the time when the release began.
    taken_after: Option<LifeNumber>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Stage {
    /// The open is not registered at the primary, or its registration is in flight.
    #[default]
    Unregistered,
    Registered,
    /// The release is in flight to the primary. A new open waits for it to finish.
    Releasing,
}

/// An owner that holds at least one lock on the object.
#[derive(Clone, Debug)]
pub struct HeldLock {
    /// The kernel's lock owner.
    pub owner: u64,
    /// The process (thread group) that took the lock; 0 if it is outside the mount's PID namespace.
    pub process: u32,
    /// `CLOCK_BOOTTIME` at the lock request. A process that started later has merely reused the
    /// PID.
    pub requested_at: Duration,
    /// The file handle through which the lock was taken.
    pub handle: u64,
    /// POSIX lock or flock. An open file description lock and a flock on the same open file have
    /// the same owner.
    pub kind: LockKind,
    /// Set when the lock is lost because the session was fenced.
    pub lost: Arc<AtomicBool>,
}

/// The locks lost when a session was fenced.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Lost {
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
    Known,
}

impl Holdings {
    /// Creates the view of the mount's `table` for the session with replica set `set`.
    pub fn of(set: SetIndex, table: Arc<Table>) -> Self {
        Holdings { set, table }
    }

    /// Records the primary's notice that an open file may migrate to the replica set `to`, and
    /// returns whether the migration is accepted. Returns `false` if too many files are migrating,
    /// or if `to` is this session's set, which cancels the migration.
    pub fn may_move(&self, gfid: Gfid, to: SetIndex) -> bool {
        let mut state = self.lock();
        if let Some(held) = state.held.get_mut(&gfid) {
            // The primary that sends the notice holds the file.
            held.has_moved |= held.set != self.set;
            held.set = self.set;
        }
        if to == self.set || state.moving.len() >= MOVING_MAX {
            state.moving.remove(&gfid);
            return false;
        }
        state.moving.insert(gfid, to);
        self.table.has_moving.store(true, Ordering::Release);
        true
    }

    /// Counts a new handle for `gfid` and returns whether the open must be registered at the
    /// primary. Blocks while a release of the object is in flight.
    ///
    /// # Errors
    /// Returns the error with which `go_on` cancels the wait.
    pub fn begin_open(&self, gfid: Gfid, go_on: GoOn<'_>) -> Result<Registration, FsError> {
        let mut state = self.lock();
        loop {
            let held = state.entry(gfid, self.set);
            if held.stage == Stage::Releasing {
                state = self.wait_for_release(state, go_on)?;
                continue;
            }
            held.handles += 1;
            held.idle_since = None;
            return Ok(match held.stage {
                Stage::Registered => Registration::Known,
                Stage::Unregistered | Stage::Releasing => Registration::Needed,
            });
        }
    }

    fn wait_for_release<'a>(
        &self,
        state: MutexGuard<'a, State>,
        go_on: GoOn<'_>,
    ) -> Result<MutexGuard<'a, State>, FsError> {
        let state = self.table.changed.wait_timeout(state, TICK);
        go_on()?;
        Ok(state)
    }

    /// Records that the primary has registered an open of `gfid`, by an `Open` or as part of a
    /// create.
    pub fn registered(&self, gfid: Gfid) {
        let mut state = self.lock();
        let held = state.entry(gfid, self.set);
        if held.stage == Stage::Unregistered {
            held.set = self.set;
        }
        held.stage = Stage::Registered;
    }

    /// Closes a placeholder handle, but keeps the open registered until `until` because a real open
    /// is expected. An unlink by another client cannot free the object in the meantime.
    pub fn close_awaiting_open(&self, gfid: Gfid, until: Instant) {
        if let Some(held) = self.lock().held.get_mut(&gfid) {
            held.awaited_until = Some(until);
        }
        self.close(gfid);
    }

    /// Decrements the handle count of `gfid` after a close or a failed open. A registered object
    /// without handles becomes idle and is released later.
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
                held.idle_since = Some(Instant::now());
                self.table.changed.notify_all();
            }
        }
    }

    /// Marks up to `max` objects that have had no handle for at least `age` as being released, and
    /// returns them. The caller sends the releases.
    pub fn take_idle(&self, max: usize, age: Duration) -> Vec<Gfid> {
        let mut taken = Vec::new();
        let mut state = self.lock();
        let lost = state.lost_of(self.set);
        for (gfid, held) in &mut state.held {
            if taken.len() == max {
                break;
            }
            let is_idle = held.idle_since.is_some_and(|since| since.elapsed() >= age);
            if held.set == self.set && held.releasable() && is_idle {
                held.stage = Stage::Releasing;
                held.taken_after = lost;
                taken.push(*gfid);
            }
        }
        taken
    }

    /// Marks `gfid` as being released if it is registered but has no handles, and returns whether
    /// it did so. Blocks while another release of it is in flight, because a file unlinked during
    /// that time would be kept as an orphan and keep its space.
    ///
    /// # Errors
    /// Returns the error with which `go_on` cancels the wait.
    pub fn take_if_idle(&self, gfid: Gfid, go_on: GoOn<'_>) -> Result<bool, FsError> {
        let mut state = self.lock();
        loop {
            let lost = state.lost_of(self.set);
            match state.held.get_mut(&gfid) {
                Some(held) if held.stage == Stage::Releasing => {
                    state = self.wait_for_release(state, go_on)?;
                }
                Some(held) if held.releasable() => {
                    held.stage = Stage::Releasing;
                    held.taken_after = lost;
                    return Ok(true);
                }
                _ => return Ok(false),
            }
        }
    }

    /// Removes objects from the table after their release has completed or been abandoned, and
    /// wakes waiting threads.
    pub fn released(&self, gfids: &[Gfid]) {
        let mut state = self.lock();
        for gfid in gfids {
            if state
                .held
                .get(gfid)
                .is_some_and(|held| held.stage == Stage::Releasing)
            {
                state.held.remove(gfid);
            }
        }
        drop(state);
        self.table.changed.notify_all();
    }

    /// Marks objects as registered again after their release failed. If the session was fenced in
    /// the meantime, removes them instead, because the new incarnation has not registered them.
    pub fn not_released(&self, gfids: &[Gfid]) {
        let mut state = self.lock();
        let lost = state.lost_of(self.set);
        for gfid in gfids {
            match state.held.get_mut(gfid) {
                Some(held) if held.taken_after == lost => held.stage = Stage::Registered,
                _ => drop(state.held.remove(gfid)),
            }
        }
        drop(state);
        self.table.changed.notify_all();
    }

    /// Waits up to `timeout` for an object of this replica set to become idle (no open handles),
    /// and returns whether any is idle.
    pub fn wait_idle(&self, timeout: Duration) -> bool {
        let is_idle = |held: &Held| held.set == self.set && held.idle_since.is_some();
        let any = |state: &State| state.held.values().any(is_idle);
        let mut state = self.lock();
        if !any(&state) {
            state = self.table.changed.wait_timeout(state, timeout);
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

    /// Records a lock on `gfid` that was granted in the session incarnation `life`.
    ///
    /// # Errors
    /// [`FsError::Io`] if that incarnation has been fenced since, so that the lock is already lost.
    pub fn lock_granted(
        &self,
        gfid: Gfid,
        lock: HeldLock,
        life: LifeNumber,
    ) -> Result<(), FsError> {
        let mut state = self.lock();
        if state.lost_of(self.set).is_some_and(|lost| life <= lost) {
            self.table.suspects.add(&lock);
            lock.lost.store(true, Ordering::Release);
            return Err(FsError::Io);
        }
        let locks = &mut state.entry(gfid, self.set).locks;
        if !locks
            .iter()
            .any(|have| have.is_of(lock.owner, lock.kind) && have.handle == lock.handle)
        {
            locks.push(lock);
        }
        Ok(())
    }

    /// Returns whether `owner` holds a lock of type `kind` on `gfid`.
    pub fn holds_lock(&self, gfid: Gfid, owner: u64, kind: LockKind) -> bool {
        let state = self.lock();
        let held = state.held.get(&gfid);
        held.is_some_and(|held| held.locks.iter().any(|lock| lock.is_of(owner, kind)))
    }

    /// Removes and returns the records of the locks of type `kind` that `owner` holds on `gfid`.
    pub fn take_locks_of(&self, gfid: Gfid, owner: u64, kind: LockKind) -> Vec<HeldLock> {
        self.take_locks(gfid, |lock| lock.is_of(owner, kind))
    }

    /// Removes and returns the records of the locks on `gfid` that were taken through `handle`.
    pub fn take_locks_through(&self, gfid: Gfid, handle: u64) -> Vec<HeldLock> {
        self.take_locks(gfid, |lock| lock.handle == handle)
    }

    /// Restores lock records that were removed for an unlock that then failed. If the session
    /// incarnation `life` has been fenced since, marks the locks as lost instead.
    pub fn put_back(&self, gfid: Gfid, locks: Vec<HeldLock>, life: LifeNumber) {
        for lock in locks {
            // On failure the lock's `lost` flag is set, which notifies the handle.
            let _ = self.lock_granted(gfid, lock, life);
        }
    }

    /// Marks all locks in this replica set as lost because the session incarnation `life` was
    /// fenced, and returns a summary. Grants from that incarnation that arrive later are lost too.
    /// Every lock of the mount, in any set, becomes a [`Suspect`].
    pub fn lose_locks(&self, life: LifeNumber) -> Lost {
        let mut state = self.lock();
        state.lost.insert(self.set, life);
        let mut lost = Lost::default();
        let State { held, moving, .. } = &mut *state;
        for (gfid, held) in held {
            for lock in &held.locks {
                self.table.suspects.add(lock);
            }
            if held.set != self.set && moving.get(gfid) != Some(&self.set) {
                continue;
            }
            if !held.locks.is_empty() {
                lost.files.push(*gfid);
            }
            for lock in held.locks.drain(..) {
                lock.lost.store(true, Ordering::Release);
                lost.locks += 1;
            }
        }
        lost
    }

    /// Returns batches of `Open` operations that re-register this replica set's open files in a new
    /// session.
    pub fn reopen_in_pieces(&self) -> Vec<Vec<Op>> {
        let state = self.lock();
        let may_be_here = |gfid: &Gfid, held: &Held| {
            held.set == self.set || state.moving.get(gfid) == Some(&self.set)
        };
        let open: Vec<Op> = state
            .held
            .iter()
            .filter(|(gfid, held)| held.stage == Stage::Registered && may_be_here(gfid, held))
            .map(|(gfid, _)| Op {
                op: Some(op::Op::Open(Open {
                    gfid: Some(*gfid),
                    unnamed: true,
                    ..Default::default()
                })),
            })
            .collect();
        open.chunks(REOPEN_OPS_MAX).map(<[Op]>::to_vec).collect()
    }

    fn take_locks(&self, gfid: Gfid, of: impl Fn(&HeldLock) -> bool) -> Vec<HeldLock> {
        let mut state = self.lock();
        let Some(held) = state.held.get_mut(&gfid) else {
            return Vec::new();
        };
        let (taken, kept) = std::mem::take(&mut held.locks).into_iter().partition(of);
        held.locks = kept;
        taken
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.table.lock()
    }
}

impl Table {
    /// Returns the holders of locks that are lost or may be lost.
    pub fn suspects(&self) -> &Suspects {
        &self.suspects
    }

    /// Returns the replica set to which an open file may have migrated, or `None` if no migration
    /// is pending.
    pub fn moving_to(&self, gfid: Gfid) -> Option<SetIndex> {
        if !self.has_moving.load(Ordering::Acquire) {
            return None;
        }
        self.lock().moving.get(&gfid).copied()
    }

    /// Returns the current replica set of a file that migrated while it was open, or `None` for any
    /// other file. The result takes precedence over the home set in replies, which may be stale.
    pub fn home(&self, gfid: Gfid) -> Option<SetIndex> {
        if !self.has_moving.load(Ordering::Acquire) {
            return None;
        }
        let state = self.lock();
        let held = state.held.get(&gfid)?;
        held.has_moved.then_some(held.set)
    }

    /// Forgets the recorded location of a file that has left `set` unannounced, which means that
    /// the mount held no open or lock on it there.
    pub fn has_gone_from(&self, gfid: Gfid, set: SetIndex) {
        let mut state = self.lock();
        if let Some(held) = state.held.get_mut(&gfid).filter(|held| held.set == set) {
            held.has_moved = false;
            state.moving.remove(&gfid);
        }
    }

    /// Records that an open file has migrated to the replica set `to`, together with its opens and
    /// locks.
    pub fn has_moved(&self, gfid: Gfid, to: SetIndex) {
        let mut state = self.lock();
        state.moving.remove(&gfid);
        if let Some(held) = state.held.get_mut(&gfid) {
            (held.set, held.has_moved) = (to, true);
        }
        drop(state);
        self.changed.notify_all();
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn entry(&mut self, gfid: Gfid, set: SetIndex) -> &mut Held {
        self.held.entry(gfid).or_insert_with(|| Held {
            set,
            ..Held::default()
        })
    }

    fn lost_of(&self, set: SetIndex) -> Option<LifeNumber> {
        self.lost.get(&set).copied()
    }
}

impl HeldLock {
    fn is_of(&self, owner: u64, kind: LockKind) -> bool {
        self.owner == owner && self.kind == kind
    }
}

impl Held {
    fn releasable(&self) -> bool {
        let is_awaited = self.awaited_until.is_some_and(|it| Instant::now() < it);
        self.handles == 0 && self.stage == Stage::Registered && !is_awaited
    }
}
