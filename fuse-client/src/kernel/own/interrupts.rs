//! Routes FUSE_INTERRUPT to blocked requests by request ID.
//!
//! The kernel sends an interrupt only once, possibly before the thread that read the request has
//! registered it here. Such early interrupts are kept for a while.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use mortar_sys::Mutex;

use crate::fs::Interrupt;

/// Maximum number of interrupts kept for unregistered requests. Beyond it the oldest are dropped;
/// their requests completed long ago.
const EARLY_MAX: usize = 256;

/// The table of interruptible requests and early interrupts.
#[derive(Debug, Default)]
pub struct Interrupts {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    waiting: HashMap<u64, Arc<Interrupt>>,
    early: VecDeque<u64>,
}

impl Interrupts {
    /// Registers request `unique` as interruptible and returns its interrupt flag. The flag is
    /// already set if the FUSE_INTERRUPT arrived earlier.
    pub fn register(&self, unique: u64) -> Arc<Interrupt> {
        let interrupt = Arc::new(Interrupt::default());
        let mut state = self.state.lock();
        if let Some(at) = state.early.iter().position(|early| *early == unique) {
            state.early.remove(at);
            interrupt.set();
        }
        state.waiting.insert(unique, interrupt.clone());
        interrupt
    }

    /// Removes request `unique` from the table of interruptible requests, when its reply is sent.
    pub fn unregister(&self, unique: u64) {
        let mut state = self.state.lock();
        state.waiting.remove(&unique);
    }

    /// Handles a FUSE_INTERRUPT: sets the interrupt flag of the request with ID `unique`. If that
    /// request is not registered, remembers the interrupt for its registration; only the latest 256
    /// are kept.
    pub fn interrupt(&self, unique: u64) {
        let mut state = self.state.lock();
        if let Some(interrupt) = state.waiting.get(&unique) {
            interrupt.set();
            return;
        }
        if state.early.len() == EARLY_MAX {
            state.early.pop_front();
        }
        state.early.push_back(unique);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interrupt_is_delivered_before_and_after_registration() {
        let interrupts = Interrupts::default();
        let first = interrupts.register(2);
        assert!(!first.is_set());
        interrupts.interrupt(2);
        assert!(first.is_set());
        interrupts.interrupt(4);
        assert!(interrupts.register(4).is_set());
        assert!(!interrupts.register(6).is_set());
        interrupts.unregister(4);
        for unique in 100..100 + 2 * EARLY_MAX as u64 {
            interrupts.interrupt(unique);
        }
        let state = interrupts.state.lock();
        assert_eq!((state.early.len(), state.waiting.len()), (EARLY_MAX, 2));
    }
}
