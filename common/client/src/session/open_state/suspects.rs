//! Locks that were held when the mount lost a session.
//!
//! Locks of that session are lost. Locks in other replica sets may be lost too, before their sessions report it.
//! The mount uses this table to fence the lock holders.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use mortar_sys::Mutex;

use super::HeldLock;

/// The holder of a lock that is lost or may be lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Suspect {
    /// The handle through which the lock was taken.
    pub handle: u64,
    /// The process that took the lock. See [`HeldLock::process`].
    pub process: u32,
    /// When the lock was requested. See [`HeldLock::requested_at`].
    pub requested_at: Duration,
    owner: u64,
    /// Distinguishes this entry from one that a later session loss adds for the same lock.
    serial: u64,
}

/// The holders of locks that are lost or may be lost, with at most one entry per handle and lock
/// owner. Empty until a session is lost.
#[derive(Debug, Default)]
pub struct Suspects {
    state: Mutex<State>,
    /// Number of entries, to skip the mutex while there are none.
    len: AtomicUsize,
}

#[derive(Debug, Default)]
struct State {
    last_serial: u64,
    by_handle_and_owner: HashMap<(u64, u64), Suspect>,
}

impl Suspects {
    pub(super) fn add(&self, lock: &HeldLock) {
        self.update(|state| {
            state.last_serial += 1;
            let suspect = Suspect {
                handle: lock.handle,
                process: lock.process,
                requested_at: lock.requested_at,
                owner: lock.owner,
                serial: state.last_serial,
            };
            let key = (lock.handle, lock.owner);
            state.by_handle_and_owner.insert(key, suspect);
        });
    }

    /// Returns a snapshot of all holders of lost or possibly lost locks.
    pub fn all(&self) -> Vec<Suspect> {
        if self.is_empty() {
            return Vec::new();
        }
        self.update(|state| state.by_handle_and_owner.values().copied().collect())
    }

    /// Removes `suspect` from the table of holders of possibly lost locks. Does nothing if a later
    /// session loss has replaced its entry since the caller read it.
    pub fn clear(&self, suspect: Suspect) {
        let key = (suspect.handle, suspect.owner);
        self.update(|state| {
            if state.by_handle_and_owner.get(&key) == Some(&suspect) {
                state.by_handle_and_owner.remove(&key);
            }
        });
    }

    /// Removes the lock owner `owner` of file handle `handle` from the table of holders of possibly
    /// lost locks. Called after that owner has closed its descriptor.
    pub fn closed(&self, handle: u64, owner: u64) {
        if !self.is_empty() {
            self.update(|state| state.by_handle_and_owner.remove(&(handle, owner)));
        }
    }

    fn is_empty(&self) -> bool {
        self.len.load(Ordering::Acquire) == 0
    }

    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);
        let len = state.by_handle_and_owner.len();
        self.len.store(len, Ordering::Release);
        result
    }
}
