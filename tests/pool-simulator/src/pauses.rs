//! How long calls may wait, by the table "Availability" of `docs/reference/guarantees.md`.

use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use crate::os::Host;
use crate::os::scheduler::now;

/// A call may wait this long without a fault: for a lease, a handover or a migration.
const ORDINARY: Duration = Duration::from_millis(1_500);
/// The promised pause if a brickd is killed, even the registry's leader.
pub const OF_KILL: Duration = Duration::from_secs(2);
/// The promised pause if a host freezes or is partitioned.
pub const OF_SILENCE: Duration = Duration::from_secs(10);
/// The promised delay that a silent client causes to the others.
pub const OF_LEASE: Duration = Duration::from_millis(550);
/// The same with write-behind, if it may have buffered writes.
pub const OF_WRITE_LEASE: Duration = Duration::from_millis(2_500);
/// Changes of names wait for those in flight, and then all changes wait for the snapshot.
pub const OF_SNAPSHOT: Duration = Duration::from_millis(2_500);
/// How long TCP may take to notice the end of a short partition.
pub const OF_RETRANSMISSION: Duration = Duration::from_secs(2);
/// With write-behind, a new primary waits this long for the writers of open files.
pub const OF_HANDOVER: Duration = Duration::from_millis(2_500);
/// Creates wait this long if the peer that runs `add-brick` fails.
pub const OF_ABANDONED_EXPANSION: Duration = Duration::from_secs(10);
/// The cutover of a migration takes some round trips for each of its objects.
pub const ROUND_TRIPS_OF_CUTOVER: u32 = 250;
/// With snapshots, it also takes some for each file of their history.
pub const ROUND_TRIPS_OF_CUTOVER_WITH_HISTORY: u32 = 1_000;
/// Before it fails, a change waits this long for space that is being freed.
pub const OF_FULL_VOLUME: Duration = Duration::from_secs(10);
/// With several replica sets, new locks wait this long after all replicas of their set have restarted.
pub const OF_LOCK_GRACE: Duration = Duration::from_secs(8);
/// A pause that has no bound.
pub const UNBOUNDED: Duration = Duration::from_secs(3_600);

/// A pause of one client, from the time at which its cause began.
#[derive(Clone, Copy)]
struct Pause {
    client: Host,
    from: Duration,
    length: Duration,
}

/// The allowed pauses.
#[derive(Default)]
pub struct Pauses {
    own: Mutex<Vec<Pause>>,
    /// Those of earlier episodes that have not run out.
    inherited: Vec<Pause>,
    /// What every call may take, instead of [`ORDINARY`].
    of_each_call: OnceLock<Duration>,
}

impl Pauses {
    /// Returns the pauses of the next episode. A mount may learn of a failure long after the pool has recovered from it.
    pub fn carry_over(&self) -> Pauses {
        let mut inherited = [&self.inherited[..], &self.own.lock().unwrap()].concat();
        for pause in inherited.iter_mut().filter(|it| it.length == UNBOUNDED) {
            pause.length = OF_SILENCE;
        }
        inherited.retain(|it| now() < it.from + it.length);
        Pauses {
            inherited,
            ..Pauses::default()
        }
    }

    /// Lets the calls of `clients` wait until `length` from now.
    pub fn allow(&self, clients: &[Host], length: Duration) {
        let from = now();
        let pauses = clients.iter().map(|&client| Pause {
            client,
            from,
            length,
        });
        self.own.lock().unwrap().extend(pauses);
    }

    pub fn allow_each_call(&self, length: Duration) {
        self.of_each_call
            .set(length)
            .expect("only one cause delays every call");
    }

    /// Returns the longest pause that is not inherited.
    pub fn longest(&self) -> Duration {
        let own = self.own.lock().unwrap();
        own.iter().map(|it| it.length).max().unwrap_or_default()
    }

    /// Returns how long a call of `client` that began at `began` may have taken.
    pub fn limit(&self, client: Host, began: Duration) -> Duration {
        let own = self.own.lock().unwrap();
        let pauses = own
            .iter()
            .chain(&self.inherited)
            .filter(|it| it.client == client);
        let overlaps = pauses.map(|it| (it.from + it.length).saturating_sub(began).min(it.length));
        self.of_each_call.get().copied().unwrap_or(ORDINARY) + overlaps.sum::<Duration>()
    }
}
