//! A mutex for state that is empty unless a feature is in use, but that every request consults.

use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicBool, Ordering};

use crate::{Mutex, MutexGuard};

/// State that may have nothing to tell its readers.
pub trait MayBeEmpty {
    /// Returns whether this mutex-protected value is empty, so that callers of `lock_unless_empty`
    /// can skip taking the lock.
    fn is_empty(&self) -> bool;
}

/// A mutex that readers can skip while its value is empty.
///
/// A value counts as empty only while no thread holds the lock. So a reader that skips the lock
/// learns the same as one that takes it.
#[derive(Debug)]
pub struct OftenEmpty<T> {
    value: Mutex<T>,
    is_empty: AtomicBool,
}

/// Exclusive access to the value of an [`OftenEmpty`].
pub struct OftenEmptyGuard<'a, T: MayBeEmpty> {
    value: MutexGuard<'a, T>,
    is_empty: &'a AtomicBool,
}

impl<T: MayBeEmpty> OftenEmpty<T> {
    /// Creates an unlocked mutex.
    pub fn new(value: T) -> Self {
        OftenEmpty {
            is_empty: AtomicBool::new(value.is_empty()),
            value: Mutex::new(value),
        }
    }

    /// Blocks until the lock is acquired.
    pub fn lock(&self) -> OftenEmptyGuard<'_, T> {
        let value = self.value.lock();
        if self.is_empty.load(Ordering::Relaxed) {
            self.is_empty.store(false, Ordering::SeqCst);
        }
        OftenEmptyGuard {
            value,
            is_empty: &self.is_empty,
        }
    }

    /// Returns `None` if the value is empty. Otherwise blocks until the lock is acquired, by which
    /// time the value may have become empty.
    #[inline]
    pub fn lock_unless_empty(&self) -> Option<OftenEmptyGuard<'_, T>> {
        (!self.is_empty.load(Ordering::SeqCst)).then(|| self.lock())
    }
}

impl<T: MayBeEmpty + Default> Default for OftenEmpty<T> {
    fn default() -> Self {
        OftenEmpty::new(T::default())
    }
}

impl<T: MayBeEmpty> Deref for OftenEmptyGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T: MayBeEmpty> DerefMut for OftenEmptyGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.value
    }
}

impl<T: MayBeEmpty> Drop for OftenEmptyGuard<'_, T> {
    fn drop(&mut self) {
        if self.value.is_empty() {
            self.is_empty.store(true, Ordering::Release);
        }
    }
}

/// A counter is empty until its first event.
impl MayBeEmpty for u64 {
    fn is_empty(&self) -> bool {
        *self == 0
    }
}

impl<K, V, S> MayBeEmpty for std::collections::HashMap<K, V, S> {
    fn is_empty(&self) -> bool {
        self.is_empty()
    }
}

impl<K, V> MayBeEmpty for std::collections::BTreeMap<K, V> {
    fn is_empty(&self) -> bool {
        self.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_waits_for_a_writer_of_an_empty_value() {
        let counter = OftenEmpty::<u64>::default();
        assert!(counter.lock_unless_empty().is_none());
        let mut writer = counter.lock();
        assert!(!counter.is_empty.load(Ordering::SeqCst));
        std::thread::scope(|scope| {
            let reader = scope.spawn(|| counter.lock_unless_empty().map(|it| *it));
            *writer = 7;
            drop(writer);
            assert_eq!(reader.join().unwrap(), Some(7));
        });
        *counter.lock() = 0;
        assert!(counter.lock_unless_empty().is_none());
    }
}
