//! Waits for stopped bricks to close. A brick closes when the last thread that uses it exits.

use std::time::{Duration, Instant};

use mortar_common::BrickId;
use tracing::warn;

use super::{BrickHost, POLL_INTERVAL, lock};

/// Maximum time that a graceful shutdown waits for threads that still use a brick.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum time to wait for a brick to close before its directory is released.
const BRICK_CLOSE_TIMEOUT: Duration = Duration::from_secs(20);

impl BrickHost {
    /// Waits, with a timeout, until all stopped bricks have closed. A brick records a clean
    /// shutdown only after the last thread that uses it exits.
    pub(super) fn wait_for_bricks_to_close(&self) {
        let deadline = Instant::now() + SHUTDOWN_TIMEOUT;
        while self.any_brick_still_open() {
            if Instant::now() > deadline {
                warn!(
                    "a brick is still in use at shutdown and cannot be closed cleanly: its next \
                     start will be treated as crash recovery"
                );
                return;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits, with a timeout, until `brick` has stopped and closed. A brick that was just removed
    /// from the registry may still be shutting down.
    pub(super) fn wait_for_brick_to_close(&self, brick: BrickId) {
        let deadline = Instant::now() + BRICK_CLOSE_TIMEOUT;
        let is_there =
            || self.lock_running().contains_key(&brick) || self.is_brick_still_open(brick);
        while is_there() && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    pub(super) fn is_brick_still_open(&self, brick: BrickId) -> bool {
        let mut holds = lock(&self.liveness_tokens);
        holds.retain(|_, hold| hold.strong_count() > 0);
        holds.contains_key(&brick)
    }

    fn any_brick_still_open(&self) -> bool {
        lock(&self.liveness_tokens)
            .values()
            .any(|hold| hold.strong_count() > 0)
    }
}
