//! Serializes requests whose conflict keys overlap, with a FIFO queue per key.

use std::collections::HashMap;
use std::sync::{Arc, Condvar, Mutex, PoisonError};

use crate::replica::keys::{KeyQueue, Keys};

/// Admits requests with conflicting keys one at a time, in arrival order.
#[derive(Default)]
pub struct Gate {
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    queue: KeyQueue<u64>,
    next_ticket: u64,
    waiting: HashMap<u64, Arc<Turn>>,
}

#[derive(Default)]
struct Turn {
    come: Mutex<bool>,
    woken: Condvar,
}

/// Holds a set of conflict keys and releases them when dropped.
pub struct Pass<'a> {
    gate: &'a Gate,
    ticket: u64,
}

impl Gate {
    /// Blocks until no earlier request conflicts with `keys`, and returns a guard that holds them.
    pub fn enter(&self, keys: Keys) -> Pass<'_> {
        let (ticket, turn) = {
            let mut inner = self.inner.lock().unwrap_or_else(PoisonError::into_inner);
            inner.next_ticket += 1;
            let ticket = inner.next_ticket;
            let turn = if inner.queue.admit(ticket, keys) {
                None
            } else {
                let turn = Arc::new(Turn::default());
                inner.waiting.insert(ticket, Arc::clone(&turn));
                Some(turn)
            };
            (ticket, turn)
        };
        if let Some(turn) = turn {
            let mut come = turn.come.lock().unwrap_or_else(PoisonError::into_inner);
            while !*come {
                come = turn
                    .woken
                    .wait(come)
                    .unwrap_or_else(PoisonError::into_inner);
            }
        }
        Pass { gate: self, ticket }
    }

    /// Returns the number of requests that are blocked on their keys.
    #[cfg(test)]
    pub fn waiting(&self) -> usize {
        let inner = self.inner.lock().unwrap_or_else(PoisonError::into_inner);
        inner.waiting.len()
    }
}

impl Drop for Pass<'_> {
    fn drop(&mut self) {
        let mut inner = self
            .gate
            .inner
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        for ticket in inner.queue.done(&self.ticket) {
            if let Some(turn) = inner.waiting.remove(&ticket) {
                *turn.come.lock().unwrap_or_else(PoisonError::into_inner) = true;
                turn.woken.notify_one();
            }
        }
    }
}
