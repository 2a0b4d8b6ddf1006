//! POSIX locks (byte ranges, per owner) and flock locks (whole files, per open file).
//!
//! The two kinds do not conflict with each other, but a lock of unknown kind conflicts with both.
//! Open file description locks arrive as POSIX locks whose owner is the open file, and are released
//! with their handle. Each range records the handle through which it was acquired; ranges of
//! different handles are not merged.

use std::collections::{BTreeSet, HashMap, HashSet};

use mortar_common::{Gfid, SessionId};
use mortar_proto::data::{Lock, LockKind, LockStep, LockType};

/// Maximum number of locked ranges per object, across all owners.
pub const LOCKS_PER_OBJECT_MAX: usize = 4096;
/// The highest offset that a lock can cover, meaning "to the end of the file".
pub(super) const END_OF_FILE: u64 = i64::MAX as u64;

/// Identifies a lock's holder by its session and the client's lock owner id.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct LockOwner {
    session: SessionId,
    owner: u64,
}

impl LockOwner {
    /// Returns the session and owner id that identify the holder of `lock`.
    pub fn of(lock: &Lock) -> Self {
        LockOwner {
            session: SessionId(lock.session),
            owner: lock.owner,
        }
    }
}

/// The locks that a lock step applies to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LockScope {
    /// The byte range given in the step.
    Range,
    /// All locks of the step's kind and owner on the object.
    Owner,
    /// All locks of any kind acquired through the step's handle.
    Handle,
}

impl LockScope {
    /// Returns which locks the lock operation `step` applies to: all locks of its file handle if
    /// `whole_handle` is set, otherwise all of its owner's locks of that kind if `whole_owner` is
    /// set, otherwise only its byte range.
    pub fn of(step: &LockStep) -> Self {
        match (step.whole_handle, step.whole_owner) {
            (true, _) => LockScope::Handle,
            (false, true) => LockScope::Owner,
            (false, false) => LockScope::Range,
        }
    }
}

/// The error for a lock request that would wait, directly or indirectly, for its own owner.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("waiting for this lock would cause a deadlock")]
pub struct Deadlock;

#[derive(Debug, Default)]
pub(super) struct Locks {
    /// The locks on each object, sorted by start offset.
    objects: HashMap<Gfid, Vec<Lock>>,
    /// The objects on which each session holds a lock.
    sessions: HashMap<SessionId, BTreeSet<Gfid>>,
    /// The locks that each POSIX owner is waiting for, with one entry per waiting thread.
    waits: HashMap<LockOwner, Vec<(Gfid, Lock)>>,
}

impl super::SessionTable {
    /// Returns all file locks, by file.
    pub fn all_locks(&self) -> impl Iterator<Item = (Gfid, Lock)> {
        self.locks
            .objects
            .iter()
            .flat_map(|(gfid, held)| held.iter().map(|it| (*gfid, *it)))
    }
}

impl Locks {
    pub(super) fn apply(&mut self, gfid: Gfid, lock: &Lock, whole: LockScope) {
        let mut held = self.objects.remove(&gfid).unwrap_or_default();
        match whole {
            LockScope::Range => set_range(&mut held, lock),
            LockScope::Owner | LockScope::Handle => {
                held.retain(|other| !is_in_scope(other, lock, whole))
            }
        }
        let session = SessionId(lock.session);
        if held.iter().any(|other| other.session == lock.session) {
            self.sessions.entry(session).or_default().insert(gfid);
        } else if let Some(objects) = self.sessions.get_mut(&session) {
            objects.remove(&gfid);
            if objects.is_empty() {
                self.sessions.remove(&session);
            }
        }
        if !held.is_empty() {
            self.objects.insert(gfid, held);
        }
    }

    pub(super) fn end_session(&mut self, session: SessionId) {
        for gfid in self.sessions.remove(&session).unwrap_or_default() {
            if let Some(held) = self.objects.get_mut(&gfid) {
                held.retain(|lock| lock.session != session.0);
                if held.is_empty() {
                    self.objects.remove(&gfid);
                }
            }
        }
        self.waits.retain(|owner, _| owner.session != session);
    }

    /// Releases all locks that `session` holds on object `gfid`.
    pub(super) fn release_all(&mut self, session: SessionId, gfid: Gfid) {
        let Some(objects) = self.sessions.get_mut(&session) else {
            return;
        };
        objects.remove(&gfid);
        if objects.is_empty() {
            self.sessions.remove(&session);
        }
        if let Some(held) = self.objects.get_mut(&gfid) {
            held.retain(|lock| lock.session != session.0);
            if held.is_empty() {
                self.objects.remove(&gfid);
            }
        }
    }

    pub(super) fn forget(&mut self, gfid: Gfid) {
        for lock in self.objects.remove(&gfid).unwrap_or_default() {
            if let Some(objects) = self.sessions.get_mut(&SessionId(lock.session)) {
                objects.remove(&gfid);
            }
        }
    }

    pub(super) fn of_session(&self, session: SessionId) -> Vec<(Gfid, Lock)> {
        let objects = self.sessions.get(&session).into_iter().flatten();
        objects
            .flat_map(|gfid| self.on(*gfid).iter().map(|lock| (*gfid, *lock)))
            .filter(|(_, lock)| lock.session == session.0)
            .collect()
    }

    pub(super) fn count(&self, gfid: Gfid) -> usize {
        self.on(gfid).len()
    }

    pub(super) fn conflicting(&self, gfid: Gfid, lock: &Lock) -> Option<Lock> {
        self.on(gfid)
            .iter()
            .find(|other| conflict(other, lock))
            .copied()
    }

    pub(super) fn holds(&self, gfid: Gfid, lock: &Lock) -> bool {
        let mut next = lock.start;
        for other in self.on(gfid) {
            if is_same_owner(other, lock)
                && other.handle == lock.handle
                && other.r#type == lock.r#type
                && other.start <= next
                && other.end >= next
            {
                if other.end >= lock.end {
                    return true;
                }
                next = other.end + 1;
            }
        }
        false
    }

    pub(super) fn holds_overlapping(&self, gfid: Gfid, lock: &Lock) -> bool {
        self.on(gfid)
            .iter()
            .any(|other| is_same_owner(other, lock) && overlap(other, lock))
    }

    pub(super) fn holds_any(&self, gfid: Gfid, lock: &Lock, whole: LockScope) -> bool {
        self.on(gfid)
            .iter()
            .any(|other| is_in_scope(other, lock, whole))
    }

    pub(super) fn would_deadlock(&self, gfid: Gfid, lock: &Lock) -> bool {
        // Like the kernel, detect deadlocks only for POSIX locks; a flock waiter may block forever.
        if lock.kind() != LockKind::LockPosix {
            return false;
        }
        let me = LockOwner::of(lock);
        let mut visited: HashSet<LockOwner> = HashSet::new();
        let mut to_visit = self.blockers(gfid, lock);
        while let Some(owner) = to_visit.pop() {
            if owner == me {
                return true;
            }
            if visited.insert(owner) {
                for (gfid, wanted) in self.waits.get(&owner).into_iter().flatten() {
                    to_visit.extend(self.blockers(*gfid, wanted));
                }
            }
        }
        false
    }

    pub(super) fn wait_begin(&mut self, gfid: Gfid, lock: &Lock) -> Result<(), Deadlock> {
        if self.would_deadlock(gfid, lock) {
            return Err(Deadlock);
        }
        if lock.kind() == LockKind::LockPosix {
            self.waits
                .entry(LockOwner::of(lock))
                .or_default()
                .push((gfid, *lock));
        }
        Ok(())
    }

    pub(super) fn wait_end(&mut self, lock: &Lock) {
        let owner = LockOwner::of(lock);
        if let Some(waits) = self.waits.get_mut(&owner) {
            if let Some(at) = waits.iter().position(|(_, waited)| waited == lock) {
                waits.swap_remove(at);
            }
            if waits.is_empty() {
                self.waits.remove(&owner);
            }
        }
    }

    /// Returns all locks held on object `gfid`, sorted by start offset.
    pub(super) fn on(&self, gfid: Gfid) -> &[Lock] {
        self.objects.get(&gfid).map_or(&[], Vec::as_slice)
    }

    fn blockers(&self, gfid: Gfid, lock: &Lock) -> Vec<LockOwner> {
        self.on(gfid)
            .iter()
            .filter(|other| conflict(other, lock))
            .map(LockOwner::of)
            .collect()
    }
}

fn is_same_owner(one: &Lock, other: &Lock) -> bool {
    one.kind == other.kind && LockOwner::of(one) == LockOwner::of(other)
}

fn overlap(one: &Lock, other: &Lock) -> bool {
    one.start <= other.end && other.start <= one.end
}

pub(super) fn conflict(held: &Lock, wanted: &Lock) -> bool {
    (held.kind == wanted.kind || held.may_be_flock || wanted.may_be_flock)
        && LockOwner::of(held) != LockOwner::of(wanted)
        && overlap(held, wanted)
        && wanted.r#type() != LockType::LockUnlock
        && (held.r#type() == LockType::LockWrite || wanted.r#type() == LockType::LockWrite)
}

fn is_in_scope(held: &Lock, lock: &Lock, whole: LockScope) -> bool {
    held.session == lock.session
        && match whole {
            LockScope::Range => is_same_owner(held, lock) && overlap(held, lock),
            LockScope::Owner => is_same_owner(held, lock),
            LockScope::Handle => held.handle == lock.handle,
        }
}

/// Applies `lock`, which may be an unlock, to the list `held`: removes the owner's existing locks
/// from the range, then inserts the new range and merges it with adjacent ranges of the same type
/// and handle.
fn set_range(held: &mut Vec<Lock>, lock: &Lock) {
    let mut after = Vec::with_capacity(held.len() + 2);
    for other in held.drain(..) {
        if !is_same_owner(&other, lock) || !overlap(&other, lock) {
            after.push(other);
            continue;
        }
        if other.start < lock.start {
            after.push(Lock {
                end: lock.start - 1,
                ..other
            });
        }
        if other.end > lock.end {
            after.push(Lock {
                start: lock.end + 1,
                ..other
            });
        }
    }
    if lock.r#type() != LockType::LockUnlock {
        let mut whole = *lock;
        after.retain(|other| {
            let joins = is_same_owner(other, &whole)
                && other.r#type == whole.r#type
                && other.handle == whole.handle
                && (other.end.checked_add(1) == Some(whole.start)
                    || whole.end.checked_add(1) == Some(other.start));
            if joins {
                whole.start = whole.start.min(other.start);
                whole.end = whole.end.max(other.end);
            }
            !joins
        });
        after.push(whole);
    }
    after.sort_by_key(|other| (other.start, other.end, other.session, other.owner));
    *held = after;
}

/// Returns the lock from a client request with `session` filled in, and with the range set to the
/// whole file if it is a flock lock.
pub fn normalize_lock(lock: &Lock, session: SessionId) -> Lock {
    let mut lock = Lock {
        session: session.0,
        ..*lock
    };
    if lock.kind() == LockKind::LockFlock {
        (lock.start, lock.end) = (0, END_OF_FILE);
    }
    lock
}
