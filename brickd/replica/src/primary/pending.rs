//! Wait queue for ordered changes. The thread that ordered a change sleeps here until the core lets
//! it apply the change, and again until it may reply.

use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, OnceLock};

use mortar_sys::{HashMap, Mutex, MutexGuard, Signal};

use super::ack_reader::AckReader;

/// The replication progress of a change that this primary has ordered.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Stage {
    /// The change has been sent to the backups.
    Ordered,
    /// Every in-sync backup has received the change, so the primary may apply it.
    MayApply,
    /// Every in-sync replica has applied the change, so the primary may reply.
    MayReply,
    /// This replica may no longer report the outcome of the change.
    Abandoned,
}

impl Stage {
    /// All stages, in their order.
    const ALL: [Stage; 4] = [
        Stage::Ordered,
        Stage::MayApply,
        Stage::MayReply,
        Stage::Abandoned,
    ];
}

/// The changes that this primary has ordered and that are not yet complete.
#[derive(Default)]
pub struct Pending {
    waiters: Mutex<HashMap<u64, Arc<Waiter>>>,
}

/// The handle on which a thread waits for the progress of one change.
pub struct Waiter {
    /// The [`Stage`] of the change.
    stage: AtomicU8,
    /// Set before the thread first checks the stage in order to sleep. A thread that reads its own
    /// acks never does, and needs no wakeup.
    may_sleep: AtomicBool,
    /// Whether the primary has applied the change while it ordered it.
    is_applied: AtomicBool,
    /// Set when the waiting thread is to take over reading acks.
    must_read: Mutex<bool>,
    woken: Signal,
    /// The source of the change's acks. Set only if the change goes to exactly one backup.
    ack_reader: OnceLock<Arc<AckReader>>,
}

/// The outcome of [`Waiter::wait_or_read`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WaitOutcome {
    /// The change has reached the requested stage or a later one.
    Reached {
        /// The stage that the change has reached.
        stage: Stage,
        /// The thread was also offered the reader role, and must pass it on.
        to_read: bool,
    },
    /// The stage is not reached yet, and the thread must take over reading acks.
    Read,
}

impl Pending {
    /// Starts tracking the replication of change `number`, which the primary has just sequenced.
    /// Returns the handle on which a thread waits for its progress.
    pub fn insert(&self, number: u64) -> Arc<Waiter> {
        let waiter = Arc::new(Waiter {
            stage: AtomicU8::new(Stage::Ordered as u8),
            may_sleep: AtomicBool::new(false),
            is_applied: AtomicBool::new(false),
            must_read: Mutex::new(false),
            woken: Signal::default(),
            ack_reader: OnceLock::new(),
        });
        self.lock().insert(number, Arc::clone(&waiter));
        waiter
    }

    /// Advances change `number` to the replication `stage` and wakes the thread that waits for it.
    /// A final stage (`MayReply` or `Abandoned`) also unregisters the change. Never moves a change
    /// backwards, and ignores unregistered changes.
    pub fn advance(&self, number: u64, stage: Stage) {
        let waiter = match stage {
            Stage::MayReply | Stage::Abandoned => self.lock().remove(&number),
            Stage::Ordered | Stage::MayApply => self.lock().get(&number).cloned(),
        };
        if let Some(waiter) = waiter
            && waiter.stage.fetch_max(stage as u8, Ordering::SeqCst) < stage as u8
            && waiter.may_sleep.load(Ordering::SeqCst)
        {
            let _between_check_and_sleep = waiter.must_read.lock();
            waiter.woken.notify_all();
        }
    }

    fn lock(&self) -> mortar_sys::MutexGuard<'_, HashMap<u64, Arc<Waiter>>> {
        self.waiters.lock()
    }
}

impl Waiter {
    /// Blocks until the change reaches the replication `stage` or a later one, and returns the
    /// stage reached. `Abandoned` counts as later than all others.
    pub fn wait(&self, stage: Stage) -> Stage {
        if self.stage() < stage {
            drop(
                self.woken
                    .wait_while(self.lock_to_sleep(), |_| self.stage() < stage),
            );
        }
        self.stage()
    }

    /// Blocks until the change reaches the replication `stage`, or until it is this thread's turn
    /// to read the backup's ack socket. All threads that wait for changes take turns at reading
    /// that socket.
    ///
    /// If both happen, the outcome has `to_read` set, and the caller must pass its turn to another
    /// waiting thread.
    pub fn wait_or_read(&self, stage: Stage) -> WaitOutcome {
        let must_sleep = |must_read: &mut bool| self.stage() < stage && !*must_read;
        let mut must_read = self.woken.wait_while(self.lock_to_sleep(), must_sleep);
        let to_read = std::mem::take(&mut *must_read);
        match self.reached(stage) {
            Some(stage) => WaitOutcome::Reached { stage, to_read },
            None => WaitOutcome::Read,
        }
    }

    /// Returns the current stage of the change if it is `stage` or later. Does not block.
    pub fn reached(&self, stage: Stage) -> Option<Stage> {
        Some(self.stage()).filter(|current| *current >= stage)
    }

    /// Asks the thread that waits for this change to take its turn at reading the backup's ack
    /// socket. Returns `false`, without asking, if the change has already reached `stage`, the
    /// replication stage that the thread waits for.
    pub fn offer_reading(&self, stage: Stage) -> bool {
        let mut must_read = self.must_read.lock();
        if self.stage() >= stage {
            return false;
        }
        *must_read = true;
        self.woken.notify_all();
        true
    }

    /// Sets the connection on which the acks for this change arrive, so that the waiting thread can
    /// read them itself. Only for a change sent to a single backup.
    pub fn set_ack_reader(&self, acks: Arc<AckReader>) {
        // Cannot fail: a change is ordered only once.
        let _ = self.ack_reader.set(acks);
    }

    /// Returns the connection on which the backup acknowledges this change, so that the thread
    /// waiting for the change can read the ack directly. Returns `None` unless the change was sent
    /// to exactly one backup.
    pub fn ack_reader(&self) -> Option<&Arc<AckReader>> {
        self.ack_reader.get()
    }

    /// Records that the primary has applied the change without waiting for the backups.
    pub fn mark_applied(&self) {
        self.is_applied.store(true, Ordering::Relaxed);
    }

    /// Returns whether [`Waiter::mark_applied`] was called.
    pub fn is_applied(&self) -> bool {
        self.is_applied.load(Ordering::Relaxed)
    }

    fn stage(&self) -> Stage {
        Stage::ALL[usize::from(self.stage.load(Ordering::SeqCst))]
    }

    fn lock_to_sleep(&self) -> MutexGuard<'_, bool> {
        self.may_sleep.store(true, Ordering::SeqCst);
        self.must_read.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stage_never_goes_back() {
        let pending = Pending::default();
        let waiter = pending.insert(7);
        pending.advance(7, Stage::MayApply);
        assert_eq!(waiter.wait(Stage::MayApply), Stage::MayApply);
        pending.advance(7, Stage::MayReply);
        pending.advance(7, Stage::MayApply);
        assert_eq!(waiter.wait(Stage::MayApply), Stage::MayReply);
    }
}
