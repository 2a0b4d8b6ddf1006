//! Serializes requests whose conflict keys overlap, with a FIFO queue per key.
//!
//! Keys exclude only the changes that this replica orders. If another replica is primary in between,
//! its changes arrive regardless. So a thread may order changes only in the tenure in which it has
//! acquired its keys: whatever it has read and planned under them may be outdated in a later one.

use std::cell::Cell;
use std::collections::HashMap;
use std::marker::PhantomData;
use std::sync::Arc;

use brickd_namespace::keys::{KeyQueue, Keys};
use mortar_sys::{Mutex, Signal};

use crate::core::Succession;

thread_local! {
    /// The number of this thread's guards, and the tenure in which it acquired the first.
    static HELD: Cell<(usize, u64)> = const { Cell::new((0, 0)) };
}

/// Panics in a debug build if the calling thread holds conflict keys (request locks). Call it
/// before waiting for a client's changes: those changes may queue behind a request that needs the
/// held keys.
#[track_caller]
pub fn assert_holds_no_keys() {
    debug_assert_eq!(HELD.get().0, 0, "waiting for a client under conflict keys");
}

/// Returns whether the calling thread still holds conflict keys (request locks) from an earlier
/// term of this replica as primary. `current` identifies the present term.
pub fn holds_outdated_keys(current: Succession) -> bool {
    let (guards, tenure) = HELD.get();
    guards > 0 && tenure != current.number
}

/// Admits requests with conflicting keys one at a time, in arrival order.
#[derive(Default)]
pub struct ConflictScheduler {
    inner: Mutex<KeyTable>,
}

#[derive(Default)]
struct KeyTable {
    queue: KeyQueue<u64>,
    next_ticket: u64,
    waiting: HashMap<u64, Arc<Grant>>,
}

#[derive(Default)]
struct Grant {
    granted: Mutex<bool>,
    woken: Signal,
}

/// Holds a set of conflict keys and releases them when dropped.
pub struct KeyGuard<'a> {
    scheduler: &'a ConflictScheduler,
    ticket: u64,
    tenure: Option<TenureBinding>,
}

/// One count in [`HELD`]. It stays on its thread.
struct TenureBinding(PhantomData<*const ()>);

impl Drop for TenureBinding {
    fn drop(&mut self) {
        let (guards, tenure) = HELD.get();
        HELD.set((guards - 1, tenure));
    }
}

impl KeyGuard<'_> {
    /// Records that the calling thread took this guard's locks in term `succession_number` of this
    /// replica as primary, and returns the guard. [`holds_outdated_keys`] can then detect locks
    /// that are still held in a later term.
    pub fn in_tenure(mut self, succession_number: u64) -> Self {
        HELD.set(match HELD.get() {
            (0, _) => (1, succession_number),
            (guards, first) => (guards + 1, first),
        });
        self.tenure = Some(TenureBinding(PhantomData));
        self
    }
}

impl ConflictScheduler {
    /// Acquires the locks `keys`, blocking until no earlier request conflicts with them. Returns a
    /// guard that releases them on drop.
    pub fn acquire(&self, keys: Keys) -> KeyGuard<'_> {
        let (ticket, grant) = {
            let mut inner = self.inner.lock();
            inner.next_ticket += 1;
            let ticket = inner.next_ticket;
            let grant = if inner.queue.admit(ticket, keys) {
                None
            } else {
                let grant = Arc::new(Grant::default());
                inner.waiting.insert(ticket, Arc::clone(&grant));
                Some(grant)
            };
            (ticket, grant)
        };
        if let Some(grant) = grant {
            let mut granted = grant.granted.lock();
            while !*granted {
                granted = grant.woken.wait(granted);
            }
        }
        KeyGuard {
            scheduler: self,
            ticket,
            tenure: None,
        }
    }

    /// Like [`ConflictScheduler::acquire`], but returns `None` instead of blocking.
    pub fn try_acquire(&self, keys: Keys) -> Option<KeyGuard<'_>> {
        let mut inner = self.inner.lock();
        inner.next_ticket += 1;
        let ticket = inner.next_ticket;
        let is_free = inner.queue.admit(ticket, keys);
        drop(inner);
        Some(KeyGuard {
            scheduler: self,
            ticket,
            tenure: None,
        })
        .filter(|_| is_free)
    }

    /// Returns the number of requests that are blocked by an earlier conflicting request.
    #[cfg(test)]
    pub fn waiting(&self) -> usize {
        let inner = self.inner.lock();
        inner.waiting.len()
    }
}

impl Drop for KeyGuard<'_> {
    fn drop(&mut self) {
        let mut inner = self.scheduler.inner.lock();
        for ticket in inner.queue.done(&self.ticket) {
            if let Some(grant) = inner.waiting.remove(&ticket) {
                *grant.granted.lock() = true;
                grant.woken.notify_one();
            }
        }
    }
}
