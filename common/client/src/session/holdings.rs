//! What a mount holds at the primaries: which objects are registered as open, and which owners hold locks.
//! Kept so that an open is registered once, released in the background, and taken again by the next session
//! after a fence.
//!
//! All sessions of a mount share one table, because a file that is open may move to another replica set. The
//! primary of its set says so before (`attendant.rs`). From then on the file may be in either set: what one of
//! the two loses counts as lost, and the next request finds out where the file is ([`Table::has_moved`]).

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

/// Opens taken again in one request after a fence.
const REOPEN_OPS_MAX: usize = 256;

/// Files that may be on their way at a time. One more stays where it is.
const MOVING_MAX: usize = 4096;

/// Whoever waits is asked this often whether it still wants to.
const TICK: Duration = Duration::from_millis(100);

/// Asked every [`TICK`] while something is waited for.
pub type GoOn<'a> = &'a dyn Fn() -> Result<(), FsError>;

/// Opens and locks of a mount, as its session with one replica set sees them.
#[derive(Debug, Default)]
pub struct Holdings {
    set: SetIndex,
    table: Arc<Table>,
}

/// Opens and locks of a mount.
#[derive(Debug, Default)]
pub struct Table {
    state: Mutex<State>,
    changed: Signal,
    /// Whether a file may have moved while it was open.
    has_moving: AtomicBool,
    /// Its mutex is taken after `state`.
    suspects: Suspects,
}

#[derive(Debug, Default)]
struct State {
    held: HashMap<Gfid, Held>,
    /// Files that may have moved to another set, with all that is held of them.
    moving: HashMap<Gfid, SetIndex>,
    /// The last life of each session whose locks are lost.
    lost: HashMap<SetIndex, LifeNumber>,
}

#[derive(Debug, Default)]
struct Held {
    /// The set that has it registered.
    set: SetIndex,
    /// It moved there while it was held.
    has_moved: bool,
    /// Handles of this mount, those being opened included.
    handles: u32,
    stage: Stage,
    /// When the last handle was closed.
    idle_since: Option<Instant>,
    /// Until then another open is expected: it is not released.
    awaited_until: Option<Instant>,
    locks: Vec<HeldLock>,
    /// The last life that was lost when it was taken to be released.
    taken_after: Option<LifeNumber>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Stage {
    /// The primary does not know (or is being told).
    #[default]
    Unregistered,
    Registered,
    /// The primary is being told that nobody has it open: a new open waits for that to end.
    Releasing,
}

/// An owner that holds at least one lock on the object.
#[derive(Clone, Debug)]
pub struct HeldLock {
    /// The kernel's lock owner.
    pub owner: u64,
    /// The thread group that took it; 0 if that is outside the mount's PID namespace.
    pub process: u32,
    /// `CLOCK_BOOTTIME` at the request. A process that started later has only reused the id.
    pub requested_at: Duration,
    /// The handle through which it was taken.
    pub handle: u64,
    /// Its kind. An open-file-description lock and a flock of one open file have one owner.
    pub kind: LockKind,
    /// Set when a fence has taken the lock away.
    pub lost: Arc<AtomicBool>,
}

/// What a fence took away.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Lost {
    /// How many owners lost one.
    pub locks: usize,
    /// Files they were held on.
    pub files: Vec<Gfid>,
}

/// Whether an open must be registered at the primary.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Registration {
    /// Send an Open, then say how it went.
    Needed,
    /// The primary knows of an earlier one.
    Known,
}

impl Holdings {
    /// What the session with this set sees of a mount's table.
    pub fn of(set: SetIndex, table: Arc<Table>) -> Self {
        Holdings { set, table }
    }

    /// The primary of this set says that a file may move to another one. Where that is this set, the file stays.
    /// Returns whether it may: not when too many do.
    pub fn may_move(&self, gfid: Gfid, to: SetIndex) -> bool {
        let mut state = self.lock();
        if let Some(held) = state.held.get_mut(&gfid) {
            // Who says it has the file.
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

    /// One more handle is being opened. Waits while the object is being released, for as long as
    /// `go_on` allows.
    ///
    /// # Errors
    /// Those of `go_on`.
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

    /// The primary has registered the open that was begun, or one made by a create.
    pub fn registered(&self, gfid: Gfid) {
        let mut state = self.lock();
        let held = state.entry(gfid, self.set);
        if held.stage == Stage::Unregistered {
            held.set = self.set;
        }
        held.stage = Stage::Registered;
    }

    /// A handle was closed that stands for one to come: nobody else's removal frees the object until then.
    pub fn close_awaiting_open(&self, gfid: Gfid, until: Instant) {
        if let Some(held) = self.lock().held.get_mut(&gfid) {
            held.awaited_until = Some(until);
        }
        self.close(gfid);
    }

    /// A handle was closed, or its open failed.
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

    /// Takes up to `max` objects that have been closed for `age`, to be released.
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

    /// Takes this object to be released if nobody has it open. Waits while it is being released:
    /// what is removed in that moment would be kept as an orphan, and its room with it.
    ///
    /// # Errors
    /// Those of `go_on`.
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

    /// What was taken has been released, or is given up.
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

    /// What was taken has not been released: it is as before. A session that began meanwhile has
    /// not been told of it, though.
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

    /// Waits, at most `timeout`, until an object may have become idle; whether any is.
    pub fn wait_idle(&self, timeout: Duration) -> bool {
        let is_idle = |held: &Held| held.set == self.set && held.idle_since.is_some();
        let any = |state: &State| state.held.values().any(is_idle);
        let mut state = self.lock();
        if !any(&state) {
            state = self.table.changed.wait_timeout(state, timeout);
        }
        any(&state)
    }

    /// Whether the object has a handle in this mount.
    pub fn is_open(&self, gfid: Gfid) -> bool {
        self.lock()
            .held
            .get(&gfid)
            .is_some_and(|held| held.handles > 0)
    }

    /// Remembers that an owner was granted a lock in that life of the session.
    ///
    /// # Errors
    /// [`FsError::Io`] when that life has been fenced meanwhile: the lock is lost already.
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

    /// Whether this owner holds a lock of this kind here.
    pub fn holds_lock(&self, gfid: Gfid, owner: u64, kind: LockKind) -> bool {
        let state = self.lock();
        let held = state.held.get(&gfid);
        held.is_some_and(|held| held.locks.iter().any(|lock| lock.is_of(owner, kind)))
    }

    /// Takes out the locks of this kind of an owner.
    pub fn take_locks_of(&self, gfid: Gfid, owner: u64, kind: LockKind) -> Vec<HeldLock> {
        self.take_locks(gfid, |lock| lock.is_of(owner, kind))
    }

    /// Takes out the locks taken through a handle.
    pub fn take_locks_through(&self, gfid: Gfid, handle: u64) -> Vec<HeldLock> {
        self.take_locks(gfid, |lock| lock.handle == handle)
    }

    /// What was taken out in that life of the session was not given up after all.
    pub fn put_back(&self, gfid: Gfid, locks: Vec<HeldLock>, life: LifeNumber) {
        for lock in locks {
            // Lost meanwhile: the handle is told by that.
            let _ = self.lock_granted(gfid, lock, life);
        }
    }

    /// This life of the session was fenced: all locks are gone, and their handles are told. So are
    /// those whose grants of this life come in later. Every lock of the mount becomes a [`Suspect`].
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

    /// Requests that register again all that is open.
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
    /// Locks that are lost or may be lost.
    pub fn suspects(&self) -> &Suspects {
        &self.suspects
    }

    /// The set to which a file that is held may have moved.
    pub fn moving_to(&self, gfid: Gfid) -> Option<SetIndex> {
        if !self.has_moving.load(Ordering::Acquire) {
            return None;
        }
        self.lock().moving.get(&gfid).copied()
    }

    /// The set of a file that has moved while it was held. What replies say of its home may be older.
    pub fn home(&self, gfid: Gfid) -> Option<SetIndex> {
        if !self.has_moving.load(Ordering::Acquire) {
            return None;
        }
        let state = self.lock();
        let held = state.held.get(&gfid)?;
        held.has_moved.then_some(held.set)
    }

    /// A file is not in this set any more, which did not say so before: nothing was held of it there.
    pub fn has_gone_from(&self, gfid: Gfid, set: SetIndex) {
        let mut state = self.lock();
        if let Some(held) = state.held.get_mut(&gfid).filter(|held| held.set == set) {
            held.has_moved = false;
            state.moving.remove(&gfid);
        }
    }

    /// A file that was held has moved to this set, with all that is held of it.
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
