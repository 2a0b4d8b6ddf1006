//! Locks that were held when the mount lost a session.
//!
//! Locks of that session are lost. Locks in other replica sets may be lost too, before their sessions report it.
//! The mount uses this table to fence the lock holders.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use mortar_sys::Mutex;

use super::{HeldLock, LostLocks};
use crate::records::{Kept, Record, Store};
use mortar_proto::mount;

/// Maximum number of losses that are remembered with their holder. An older one counts as everybody's.
const LOSSES_MAX: usize = 1_024;

/// The holder of a lock that is lost or may be lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Suspect {
    /// Who has taken the lock.
    pub holder: mount::Holder,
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
    store: Store,
    last_loss_ms: AtomicU64,
}

#[derive(Debug, Default)]
struct State {
    last_serial: u64,
    by_handle_and_owner: HashMap<(u64, u64), (Suspect, Record)>,
    /// The holders of lost locks, each with the time of the loss, oldest first.
    losses: VecDeque<(mount::Holder, u64)>,
    /// Has the time of the last loss. For a successor, it counts as everybody's.
    last_loss: Record,
}

impl Suspects {
    pub(super) fn new(store: Store) -> Self {
        let this = Suspects {
            store,
            ..Suspects::default()
        };
        let mut last = store.inherit::<mount::LockLoss>().next();
        let last_ms = last.as_ref().map_or(0, |it| it.time_ms);
        if !mortar_sys::is_planted("inherit-no-lock-loss") {
            this.last_loss_ms.store(last_ms, Ordering::Release);
        }
        this.state.lock().last_loss = last.as_mut().map_or(store.empty(), Kept::take_record);
        store
            .inherit::<mount::Holder>()
            .for_each(|mut it| this.insert(*it, it.take_record()));
        this
    }

    pub(super) fn add(&self, lock: &HeldLock) {
        self.insert(lock.holder, self.store.insert(&lock.holder));
    }

    /// Records that `lock` is lost, so that further modifications by its holder fail.
    pub(super) fn lose(&self, lock: &HeldLock) {
        self.add(lock);
        let mut state = self.state.lock();
        if state.losses.len() == LOSSES_MAX
            && let Some((_, lost_ms)) = state.losses.pop_front()
        {
            self.last_loss_ms.fetch_max(lost_ms, Ordering::AcqRel);
        }
        let time_ms = mortar_sys::now_ms();
        state.last_loss.set(&mount::LockLoss { time_ms });
        state.losses.push_back((lock.holder, time_ms));
        drop(state);
        self.fence_handle(lock.holder.handle, &lock.lost);
    }

    /// Sets `flag`, the lost-locks flag of the file handle `handle`, and stores it so that it
    /// survives a restart of the client process.
    pub fn fence_handle(&self, handle: u64, flag: &LostLocks) {
        // The flag may be set already.
        let _ = flag.0.set(self.store.insert(&mount::LostLocks { handle }));
    }

    /// Records the current time as that of a lock loss which affects every process on the mount.
    pub fn record_loss(&self) {
        let mut state = self.state.lock();
        let time_ms = mortar_sys::now_ms();
        state.last_loss.set(&mount::LockLoss { time_ms });
        self.last_loss_ms.fetch_max(time_ms, Ordering::AcqRel);
    }

    /// Returns whether a lock loss has been recorded since `since_ms` that affects either all
    /// processes or a lock holder for which `matters` returns `true`.
    pub fn has_loss_since(&self, since_ms: u64, matters: impl Fn(&mount::Holder) -> bool) -> bool {
        let mut losses = self.state.lock().losses.clone();
        losses.retain(|it| it.1 >= since_ms);
        self.last_loss_ms.load(Ordering::Acquire) >= since_ms
            || losses.iter().any(|it| matters(&it.0))
    }

    fn insert(&self, holder: mount::Holder, record: Record) {
        self.update(|state| {
            state.last_serial += 1;
            let suspect = Suspect {
                holder,
                serial: state.last_serial,
            };
            state
                .by_handle_and_owner
                .insert((holder.handle, holder.owner), (suspect, record));
        });
    }

    /// Returns a snapshot of all holders of lost or possibly lost locks.
    pub fn all(&self) -> Vec<Suspect> {
        if self.is_empty() {
            return Vec::new();
        }
        self.update(|state| state.by_handle_and_owner.values().map(|it| it.0).collect())
    }

    /// Removes `suspect` from the table of holders of possibly lost locks. Does nothing if a later
    /// session loss has replaced its entry since the caller read it.
    pub fn clear(&self, suspect: Suspect) {
        let key = (suspect.holder.handle, suspect.holder.owner);
        self.update(|state| {
            if state
                .by_handle_and_owner
                .get(&key)
                .is_some_and(|it| it.0 == suspect)
            {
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
