//! Waits for stopped bricks to close. A brick closes when the last thread that uses it exits.

use std::time::{Duration, Instant};

use mortar_common::BrickId;
use tracing::warn;

use super::{BrickHost, LOOK_AGAIN, lock};

/// Maximum time that a graceful shutdown waits for threads that still use a brick.
const BRICKS_END_WITHIN: Duration = Duration::from_secs(2);

/// Maximum time to wait for a brick to close before its directory is released.
const BRICK_FREED_WITHIN: Duration = Duration::from_secs(20);

impl BrickHost {
    /// Waits, with a timeout, until all stopped bricks have closed. A brick records a clean
    /// shutdown only after the last thread that uses it exits.
    pub(super) fn wait_for_ended_bricks(&self) {
        let until = Instant::now() + BRICKS_END_WITHIN;
        while self.any_still_ends() {
            if Instant::now() > until {
                warn!(
                    "a brick is still in use at shutdown: its next start will be treated as \
                     crash recovery"
                );
                return;
            }
            std::thread::sleep(LOOK_AGAIN);
        }
    }

    /// Waits, with a timeout, until `brick` has stopped and closed. A brick that was just removed
    /// from the registry may still be shutting down.
    pub(super) fn wait_for_end_of(&self, brick: BrickId) {
        let until = Instant::now() + BRICK_FREED_WITHIN;
        let is_there = || self.lock_running().contains_key(&brick) || self.still_ends(brick);
        while is_there() && Instant::now() < until {
            std::thread::sleep(LOOK_AGAIN);
        }
    }

    pub(super) fn still_ends(&self, brick: BrickId) -> bool {
        let mut holds = lock(&self.holds);
        holds.retain(|_, hold| hold.strong_count() > 0);
        holds.contains_key(&brick)
    }

    fn any_still_ends(&self) -> bool {
        lock(&self.holds)
            .values()
            .any(|hold| hold.strong_count() > 0)
    }
}
