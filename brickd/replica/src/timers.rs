//! A replica's periodic tasks: core ticks, syncs and session expiry.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mortar_sys::workers;

use super::Replica;
use super::core::Role;

/// Interval between ticks of the core state machine.
const TICK: Duration = Duration::from_millis(50);
/// Interval between periodic syncs of the brick. Writing [`SYNC_BYTES`] triggers one earlier.
const SYNC_EVERY: Duration = Duration::from_secs(30);
/// Number of bytes written since the last sync that triggers the next one.
const SYNC_BYTES: u64 = 1 << 30;
/// Idle time after the last change that triggers a sync, so that a replica evicted later misses
/// only subsequent changes.
const SYNC_QUIET: Duration = Duration::from_secs(3);
/// Interval between session maintenance passes.
const SESSIONS_EVERY: Duration = Duration::from_millis(500);
/// Interval between checks for timestamps that are ahead of the wall clock.
const CLOCK_CHECK_EVERY: Duration = Duration::from_secs(1);

pub(super) fn start(replica: &Arc<Replica>) {
    replica.every(TICK, |replica| {
        replica.refresh_siblings();
        replica.event(|core, now| core.tick(now));
    });
    replica.every(SESSIONS_EVERY, |replica| {
        replica.sessions().maintain();
        replica.streams.flush();
    });
    replica.every(CLOCK_CHECK_EVERY, |it| it.follow_corrected_clock());
    let mut due = SyncSchedule::new();
    let mut seen = (Role::Starting, 0);
    replica.every(Duration::from_secs(1), move |replica| {
        replica.check_brick_health();
        let number = replica.newest_change_number();
        let written = replica.written_bytes();
        // A sync after a heal lets the primary detect a later restore of the unhealed brick.
        let (role, epoch) = replica.role();
        let is_new_epoch = std::mem::replace(&mut seen, (role.clone(), epoch.number)) != seen;
        let has_joined = is_new_epoch && role == Role::Backup;
        if has_joined || due.is_due(number, written) || replica.heal_tracker.wants_sync() {
            replica.sync_and_confirm();
            due.synced(number, written);
        }
        replica.forget_replaced();
        replica.store_recorded_syncs();
        replica.damaged_files().persist();
        replica.integrity().maintain();
        replica.trim_dirty_spans();
    });
}

/// Decides when a replica's next periodic sync is due.
struct SyncSchedule {
    synced_at: Instant,
    synced_bytes: u64,
    synced_number: u64,
    newest_number: u64,
    changed_at: Instant,
}

impl SyncSchedule {
    fn new() -> Self {
        SyncSchedule {
            synced_at: mortar_sys::now(),
            synced_bytes: 0,
            synced_number: 0,
            newest_number: 0,
            changed_at: mortar_sys::now(),
        }
    }

    /// Returns whether the brick should be flushed to disk now. A flush is due `SYNC_EVERY` after
    /// the last one, after `SYNC_BYTES` of writes, or when unflushed changes have paused for
    /// `SYNC_QUIET`. `number` is the newest change number, recorded here to detect pauses.
    /// `written_bytes` is the total written so far.
    fn is_due(&mut self, number: u64, written_bytes: u64) -> bool {
        if number != self.newest_number {
            self.newest_number = number;
            self.changed_at = mortar_sys::now();
        }
        let is_quiet = number != self.synced_number && self.changed_at.elapsed() >= SYNC_QUIET;
        is_quiet
            || self.synced_at.elapsed() >= SYNC_EVERY
            || written_bytes - self.synced_bytes >= SYNC_BYTES
    }

    fn synced(&mut self, number: u64, written_bytes: u64) {
        self.synced_at = mortar_sys::now();
        self.synced_number = number;
        self.synced_bytes = written_bytes;
    }
}

impl Replica {
    /// Runs `work` once per `interval` on a shared thread, until the replica stops.
    pub fn every(&self, interval: Duration, mut work: impl FnMut(&Arc<Replica>) + Send + 'static) {
        let weak = self.this.clone();
        workers::every(interval, move || {
            let Some(replica) = weak.upgrade().filter(|it| !it.is_stopped()) else {
                return ControlFlow::Break(());
            };
            work(&replica);
            ControlFlow::Continue(())
        });
    }

    /// Runs `work` in the background on a shared thread, and returns at once. `work` is allowed to
    /// block.
    pub fn in_background(&self, work: impl FnOnce(&Arc<Replica>) + Send + 'static) {
        let replica = self
            .this
            .upgrade()
            .expect("a replica that is in use has an owner");
        workers::spawn(move || work(&replica));
    }
}
