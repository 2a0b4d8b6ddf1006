//! Mutual exclusion per key.

use std::hash::Hash;

use mortar_sys::{HashSet, Mutex, Signal};

/// A mutex per key. Used for session slots, so that a retransmission on another connection waits
/// for the result of the original.
#[derive(Default)]
pub struct KeyedMutex<K> {
    busy: Mutex<HashSet<K>>,
    done: Signal,
}

pub(super) struct KeyedMutexGuard<'a, K: Copy + Eq + Hash> {
    mutex: &'a KeyedMutex<K>,
    key: K,
}

impl<K: Copy + Eq + Hash> KeyedMutex<K> {
    pub(super) fn lock(&self, key: K) -> KeyedMutexGuard<'_, K> {
        let mut busy = self.busy.lock();
        while !busy.insert(key) {
            busy = self.done.wait(busy);
        }
        KeyedMutexGuard { mutex: self, key }
    }
}

impl<K: Copy + Eq + Hash> Drop for KeyedMutexGuard<'_, K> {
    fn drop(&mut self) {
        self.mutex.busy.lock().remove(&self.key);
        self.mutex.done.notify_all();
    }
}
