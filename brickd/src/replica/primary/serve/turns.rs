//! Mutual exclusion per key.

use std::collections::HashSet;
use std::hash::Hash;
use std::sync::{Mutex, PoisonError};

use mortar_common::Signal;

/// A mutex per key. Used for session slots, so that a retransmission on another connection waits
/// for the result of the original, and for remote objects whose entries are being renamed or
/// removed.
#[derive(Default)]
pub struct Turns<K> {
    busy: Mutex<HashSet<K>>,
    done: Signal,
}

pub(super) struct Turn<'a, K: Copy + Eq + Hash> {
    turns: &'a Turns<K>,
    of: K,
}

impl<K: Copy + Eq + Hash> Turns<K> {
    pub(super) fn take(&self, of: K) -> Turn<'_, K> {
        let mut busy = self.busy.lock().unwrap_or_else(PoisonError::into_inner);
        while !busy.insert(of) {
            busy = self.done.wait(busy);
        }
        Turn { turns: self, of }
    }
}

impl<K: Copy + Eq + Hash> Turn<'_, K> {
    pub(super) fn of(&self) -> K {
        self.of
    }
}

impl<K: Copy + Eq + Hash> Drop for Turn<'_, K> {
    fn drop(&mut self) {
        self.turns
            .busy
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .remove(&self.of);
        self.turns.done.notify_all();
    }
}
