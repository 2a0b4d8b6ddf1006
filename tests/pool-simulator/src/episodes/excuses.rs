//! What `docs/reference/guarantees.md` allows under the faults of one episode, and no more.

use std::collections::BTreeSet;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use crate::os::Host;
use crate::os::scheduler::now;
use crate::pauses::Pauses;
use crate::plan::CLIENTS;
use crate::world::World;

#[derive(Default)]
pub struct Excuses {
    pub pauses: Pauses,
    granted: Mutex<Granted>,
}

#[derive(Default)]
struct Granted {
    losses: Losses,
    lacks_space: bool,
    has_lost_power: bool,
    has_restarted_all: bool,
    is_refused_by_all: bool,
    has_forced_abort: bool,
    strikes: usize,
}

/// The acknowledged changes that may be gone.
#[derive(Clone, Default, Debug)]
pub struct Losses {
    /// The call in flight on these clients may fail, and their buffered writes may be lost.
    pub interrupted: BTreeSet<Host>,
    /// All that was not synced may be lost.
    pub includes_unsynced: bool,
}

impl Losses {
    pub fn is_empty(&self) -> bool {
        self.interrupted.is_empty()
    }
}

impl Excuses {
    /// Returns the excuses that are left for later calls.
    pub fn carry_over(&self) -> Excuses {
        Excuses {
            pauses: self.pauses.carry_over(),
            granted: Mutex::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Granted> {
        self.granted.lock().unwrap()
    }

    /// Checks that a call of `host` may have waited since `began`.
    pub fn check_pause(&self, world: &World, host: Host, began: Duration) {
        // The mounts of other hosts wait as long as the first.
        let like = if CLIENTS.contains(&host) {
            host
        } else {
            CLIENTS[0]
        };
        let (took, limit) = (
            now() - began,
            self.pauses.limit(like, began) + world.pause_of_handovers(began),
        );
        assert!(
            took <= limit,
            "a call on {host:?} took {took:?}, but may take only {limit:?}"
        );
    }

    /// Runs a call of `host`, and checks its pause, even if it never returns.
    pub fn timed<T>(&self, world: &World, host: Host, call: impl FnOnce() -> T) -> T {
        let (began, (running, has_ended)) = (now(), mpsc::channel::<()>());
        std::thread::scope(|scope| {
            scope.spawn(move || {
                while has_ended.recv_timeout(Duration::from_secs(1))
                    == Err(RecvTimeoutError::Timeout)
                {
                    self.check_pause(world, host, began);
                }
            });
            let result = call();
            drop(running);
            self.check_pause(world, host, began);
            result
        })
    }

    pub fn allow_interruption(&self, clients: &[Host]) {
        self.lock().losses.interrupted.extend(clients);
    }

    pub fn record_strike(&self) {
        self.lock().strikes += 1;
    }

    pub fn strikes(&self) -> usize {
        self.lock().strikes
    }

    /// Records that a server has lost its page cache.
    pub fn record_power_loss(&self) {
        self.lock().has_lost_power = true;
    }

    /// Grants what follows from the end of the last servers that are in sync. One that has lost power may take over.
    pub fn allow_restart_of_all(&self) {
        self.allow_interruption(&CLIENTS);
        let mut granted = self.lock();
        granted.has_restarted_all = true;
        granted.losses.includes_unsynced |= granted.has_lost_power;
    }

    pub fn allow_loss_of_unsynced(&self) {
        self.record_power_loss();
        self.allow_restart_of_all();
    }

    /// Lets changes fail with ENOSPC or EDQUOT, except for removals. Such a change must have no effect.
    pub fn allow_lack_of_space(&self) {
        self.lock().lacks_space = true;
    }

    pub fn lacks_space(&self) -> bool {
        self.lock().lacks_space
    }

    pub fn losses(&self) -> Losses {
        self.lock().losses.clone()
    }

    /// Returns whether any fault may have delayed a call.
    pub fn has_pauses(&self) -> bool {
        !self.pauses.longest().is_zero()
    }

    /// Returns whether the replicas of a set may have forgotten their sessions.
    pub fn has_restarted_all(&self) -> bool {
        self.lock().has_restarted_all
    }

    /// Records that the undo of a restore was given up.
    pub fn record_forced_abort(&self) {
        self.lock().has_forced_abort = true;
    }

    /// Returns whether a restore may have left a mix of two states.
    pub fn may_leave_mix(&self) -> bool {
        self.lock().has_forced_abort
    }

    /// Lets every disk of a replica set refuse a change.
    pub fn allow_refusal_by_all(&self) {
        self.lock().is_refused_by_all = true;
    }

    /// Returns whether that may have happened, also because the only disk that accepts has failed.
    pub fn may_refuse_all(&self) -> bool {
        let is_refused_by_all = self.lock().is_refused_by_all;
        is_refused_by_all || self.lacks_space() && self.has_pauses()
    }
}
