//! Waits for stopped bricks to close. A brick closes when the last thread that uses it exits.

use std::time::Duration;

use mortar_common::BrickId;
use tracing::warn;

use super::{BrickHost, POLL_INTERVAL};

/// Maximum time that a graceful shutdown waits for threads that still use a brick.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum time to wait for a brick to close before its directory is released.
const BRICK_CLOSE_TIMEOUT: Duration = Duration::from_secs(20);

impl BrickHost {
    /// Waits, with a timeout, until all stopped bricks have closed. A brick records a clean
    /// shutdown only after the last thread that uses it exits.
    pub(super) fn wait_for_bricks_to_close(&self) {
        let deadline = mortar_sys::now() + SHUTDOWN_TIMEOUT;
        while self.any_brick_still_open() {
            if mortar_sys::now() > deadline {
                warn!(
                    "a brick is still in use at shutdown and cannot be closed cleanly: its next \
                     start will be treated as crash recovery"
                );
                return;
            }
            mortar_sys::sleep(POLL_INTERVAL);
        }
    }

    /// Waits, with a timeout, until `brick` has stopped and closed. A brick that was just removed
    /// from the registry may still be shutting down.
    pub(super) fn wait_for_brick_to_close(&self, brick: BrickId) {
        let deadline = mortar_sys::now() + BRICK_CLOSE_TIMEOUT;
        let is_there =
            || self.lock_running().contains_key(&brick) || self.is_brick_still_open(brick);
        while is_there() && mortar_sys::now() < deadline {
            mortar_sys::sleep(POLL_INTERVAL);
        }
    }

    pub(super) fn is_brick_still_open(&self, brick: BrickId) -> bool {
        let mut holds = self.liveness_tokens.lock();
        holds.retain(|_, hold| hold.strong_count() > 0);
        holds.contains_key(&brick)
    }

    fn any_brick_still_open(&self) -> bool {
        self.liveness_tokens
            .lock()
            .values()
            .any(|hold| hold.strong_count() > 0)
    }
}
