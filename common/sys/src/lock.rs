//! Locks without poisoning: a panic fails one request, and the others continue.

pub use std::sync::MutexGuard;
use std::sync::{self, PoisonError, RwLockReadGuard, RwLockWriteGuard, TryLockError};

use crate::simulation::preemption_point;

/// A mutual exclusion lock.
#[derive(Debug, Default)]
pub struct Mutex<T>(sync::Mutex<T>);

impl<T> Mutex<T> {
    /// Creates an unlocked mutex.
    pub const fn new(value: T) -> Self {
        Mutex(sync::Mutex::new(value))
    }

    /// Blocks until the lock is acquired.
    #[inline]
    pub fn lock(&self) -> MutexGuard<'_, T> {
        preemption_point();
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Acquires the lock without blocking. Returns `None` if another thread holds it.
    pub fn try_lock(&self) -> Option<MutexGuard<'_, T>> {
        match self.0.try_lock() {
            Ok(guard) => Some(guard),
            Err(TryLockError::Poisoned(poisoned)) => Some(poisoned.into_inner()),
            Err(TryLockError::WouldBlock) => None,
        }
    }

    /// Returns the protected value, which needs no lock while nobody else can reach it.
    pub fn get_mut(&mut self) -> &mut T {
        self.0.get_mut().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the protected value.
    pub fn into_inner(self) -> T {
        self.0.into_inner().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T> From<T> for Mutex<T> {
    fn from(value: T) -> Self {
        Mutex::new(value)
    }
}

/// A reader-writer lock.
#[derive(Debug, Default)]
pub struct RwLock<T>(sync::RwLock<T>);

impl<T> RwLock<T> {
    /// Creates an unlocked lock.
    pub const fn new(value: T) -> Self {
        RwLock(sync::RwLock::new(value))
    }

    /// Acquires the lock for shared reading. Blocks while a thread holds it for writing.
    #[inline]
    pub fn read(&self) -> RwLockReadGuard<'_, T> {
        preemption_point();
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Acquires the lock for exclusive writing. Blocks while another thread holds it.
    #[inline]
    pub fn write(&self) -> RwLockWriteGuard<'_, T> {
        preemption_point();
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }
}
