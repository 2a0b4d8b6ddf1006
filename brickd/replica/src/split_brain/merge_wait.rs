//! Holds back clients that move from the fenced replica of a split-brain to the surviving one,
//! until their changes are merged.
//!
//! Otherwise they would read data older than their own writes, and a file that they modify again
//! would be in conflict.

/// How long clients wait for a merge to start, in milliseconds.
const START_TIMEOUT_MS: u64 = 10_000;
/// How long clients wait for the next request of a running merge, in milliseconds.
const PROGRESS_TIMEOUT_MS: u64 = 5_000;
/// Clients stop waiting after more merge attempts than this, because the merge is evidently stuck.
const ATTEMPTS_MAX: u32 = 5;

/// Decides how long clients of the fenced replica wait for a split-brain merge.
#[derive(Debug, Default)]
pub struct MergeWait {
    /// The epoch and time at which the first such client arrived.
    first: Option<(u64, u64)>,
    last_progress_ms: Option<u64>,
    attempts: u32,
}

impl MergeWait {
    /// Counts the start of a split-brain merge attempt, including a retry. Clients stop waiting for
    /// the merge after more than `ATTEMPTS_MAX` attempts.
    pub fn on_merge_started(&mut self) {
        self.attempts += 1;
    }

    /// Records that the split-brain merge sent a request at `now_ms`. Clients that wait for the
    /// merge keep waiting while it makes progress.
    pub fn on_merge_progress(&mut self, now_ms: u64) {
        self.last_progress_ms = Some(now_ms);
    }

    /// Resets the wait state after the merge has completed.
    pub fn on_merge_completed(&mut self) {
        *self = MergeWait::default();
    }

    /// Returns whether a client that reconnected from the fenced replica to this replica must keep
    /// waiting for the split-brain merge. The wait lasts 10 s from the first call for `epoch`, and
    /// continues while the merge has made progress in the last 5 s. Always returns `false` once the
    /// merge has been attempted more than 5 times.
    pub fn must_wait(&mut self, epoch: u64, now_ms: u64) -> bool {
        let since_ms = match self.first {
            Some((of, since_ms)) if of == epoch => since_ms,
            _ => {
                self.first = Some((epoch, now_ms));
                now_ms
            }
        };
        let begins = now_ms < since_ms + START_TIMEOUT_MS;
        let heard = |at_ms: u64| now_ms < at_ms + PROGRESS_TIMEOUT_MS;
        self.attempts <= ATTEMPTS_MAX && (begins || self.last_progress_ms.is_some_and(heard))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_wait_while_the_merge_makes_progress() {
        let mut returning = MergeWait::default();
        assert!(returning.must_wait(7, 1_000) && returning.must_wait(7, 10_999));
        assert!(!returning.must_wait(7, 11_000), "no merge has started");
        returning.on_merge_started();
        for now_ms in (11_000..100_000).step_by(4_000) {
            returning.on_merge_progress(now_ms);
            assert!(returning.must_wait(7, now_ms + 4_999));
        }
        assert!(!returning.must_wait(7, 200_000), "the merge has stalled");
        returning.on_merge_completed();
        assert!(
            returning.must_wait(8, 300_000),
            "the next split-brain starts a new wait"
        );
    }

    #[test]
    fn clients_stop_waiting_after_too_many_merge_attempts() {
        let mut returning = MergeWait::default();
        for _ in 0..ATTEMPTS_MAX {
            returning.on_merge_started();
            returning.on_merge_progress(0);
            assert!(returning.must_wait(1, 1));
        }
        returning.on_merge_started();
        assert!(!returning.must_wait(1, 2));
    }
}
