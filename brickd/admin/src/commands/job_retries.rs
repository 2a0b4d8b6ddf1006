//! What a background job does after a failed attempt: it reports the failure, and backs off.

use std::fmt::Display;
use std::time::Duration;

use mortar_common::Backoff;

/// The interval at which a job looks for changes of its record in the registry.
pub(super) const TICK: Duration = Duration::from_millis(250);
/// The pause after a job's first failure.
const PAUSE_MIN: Duration = Duration::from_millis(500);

/// The backoff of one job.
pub(super) struct Retries(Backoff);

impl Retries {
    /// Creates the retry backoff of a background job. A pause between attempts lasts at most
    /// `pause_max`.
    pub fn new(pause_max: Duration) -> Self {
        Retries(Backoff::new(PAUSE_MIN, pause_max))
    }

    /// Resets the retry backoff to its shortest pause.
    pub fn reset(&mut self) {
        self.0.reset();
    }

    /// Waits for the backoff pause before a failed job's next attempt. If `is_unchanged` returns
    /// `false`, the pause ends at once and the backoff is reset, because a command or a failover
    /// may have removed the cause of the failure.
    pub async fn pause(&mut self, is_unchanged: impl Fn() -> bool) {
        let mut left = self.0.next_delay();
        while !left.is_zero() {
            tokio::time::sleep(TICK).await;
            left = left.saturating_sub(TICK);
            if !is_unchanged() {
                return self.reset();
            }
        }
    }
}

/// Logs that an attempt of the job called `title` has failed in `volume`.
pub(super) fn log_failure(volume: &str, title: impl Display, why: impl Display) {
    tracing::info!(volume, %why, "{title} was interrupted; will retry");
}
