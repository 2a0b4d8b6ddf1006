//! What `docs/promises.md` allows under the faults of one episode, and no more.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use crate::os::Host;
use crate::os::scheduler::now;
use crate::plan::CLIENTS;

/// A pause that has no bound.
pub const UNBOUNDED: Duration = Duration::from_secs(3_600);

#[derive(Default)]
pub struct Excuses(Mutex<Granted>);

#[derive(Default)]
struct Granted {
    losses: Losses,
    lacks_space: bool,
    has_lost_power: bool,
    /// Each pause with its client, and the time at which its cause began.
    pauses: Vec<(Host, Duration, Duration)>,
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
    fn lock(&self) -> MutexGuard<'_, Granted> {
        self.0.lock().unwrap()
    }

    /// Lets the calls of `clients` wait until `length` from now.
    pub fn allow_pause(&self, clients: &[Host], length: Duration) {
        let pauses = clients.iter().map(|it| (*it, now(), length));
        self.lock().pauses.extend(pauses);
    }

    pub fn allow_interruption(&self, clients: &[Host]) {
        self.lock().losses.interrupted.extend(clients);
    }

    /// Records that a server has lost its page cache.
    pub fn record_power_loss(&self) {
        self.lock().has_lost_power = true;
    }

    /// Grants what follows from the end of the last servers that are in sync. One that has lost power may take over.
    pub fn allow_restart_of_all(&self) {
        self.allow_interruption(&CLIENTS);
        let mut granted = self.lock();
        granted.losses.includes_unsynced |= granted.has_lost_power;
    }

    pub fn allow_loss_of_unsynced(&self) {
        self.allow_interruption(&CLIENTS);
        self.lock().losses.includes_unsynced = true;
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

    pub fn longest_pause(&self) -> Duration {
        let granted = self.lock();
        granted
            .pauses
            .iter()
            .map(|it| it.2)
            .max()
            .unwrap_or_default()
    }

    /// Returns how long a call of `client` that began at `began` may have waited for faults.
    pub fn pause_since(&self, client: Host, began: Duration) -> Duration {
        let granted = self.lock();
        let own = granted.pauses.iter().filter(|it| it.0 == client);
        own.map(|(_, from, length)| (*from + *length).saturating_sub(began).min(*length))
            .sum()
    }
}
