//! Serializes requests whose conflict keys overlap, with a FIFO queue per key.

use std::collections::HashMap;
use std::sync::{Arc, Condvar, Mutex, PoisonError};

use crate::replica::keys::{KeyQueue, Keys};

/// Admits requests with conflicting keys one at a time, in arrival order.
#[derive(Default)]
pub struct ConflictScheduler {
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    queue: KeyQueue<u64>,
    next_ticket: u64,
    waiting: HashMap<u64, Arc<Grant>>,
}

#[derive(Default)]
struct Grant {
    granted: Mutex<bool>,
    woken: Condvar,
}

/// Holds a set of conflict keys and releases them when dropped.
pub struct KeyGuard<'a> {
    scheduler: &'a ConflictScheduler,
    ticket: u64,
}

impl ConflictScheduler {
    /// Acquires the locks `keys`, blocking until no earlier request conflicts with them. Returns a
    /// guard that releases them on drop.
    pub fn acquire(&self, keys: Keys) -> KeyGuard<'_> {
        let (ticket, grant) = {
            let mut inner = self.inner.lock().unwrap_or_else(PoisonError::into_inner);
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
            let mut granted = grant.granted.lock().unwrap_or_else(PoisonError::into_inner);
            while !*granted {
                granted = grant
                    .woken
                    .wait(granted)
                    .unwrap_or_else(PoisonError::into_inner);
            }
        }
        KeyGuard {
            scheduler: self,
            ticket,
        }
    }

    /// Returns the number of requests that are blocked by an earlier conflicting request.
    #[cfg(test)]
    pub fn waiting(&self) -> usize {
        let inner = self.inner.lock().unwrap_or_else(PoisonError::into_inner);
        inner.waiting.len()
    }
}

impl Drop for KeyGuard<'_> {
    fn drop(&mut self) {
        let mut inner = self
            .scheduler
            .inner
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        for ticket in inner.queue.done(&self.ticket) {
            if let Some(grant) = inner.waiting.remove(&ticket) {
                *grant.granted.lock().unwrap_or_else(PoisonError::into_inner) = true;
                grant.woken.notify_one();
            }
        }
    }
}
