//! Holds back clients that move from the fenced replica of a split-brain to the surviving one,
//! until their changes are merged.
//!
//! Otherwise they would read data older than their own writes, and a file that they modify again
//! would be in conflict.

/// How long clients wait for a merge to start, in milliseconds.
const BEGINS_WITHIN_MS: u64 = 10_000;
/// How long clients wait for the next request of a running merge, in milliseconds.
const GOES_ON_WITHIN_MS: u64 = 5_000;
/// Clients stop waiting after more merge attempts than this, because the merge is evidently stuck.
const ATTEMPTS_MAX: u32 = 5;

/// Decides how long clients of the fenced replica wait for a split-brain merge.
#[derive(Debug, Default)]
pub struct Returning {
    /// The epoch and time at which the first such client arrived.
    first: Option<(u64, u64)>,
    merge_heard_ms: Option<u64>,
    attempts: u32,
}

impl Returning {
    /// Counts the start of a merge attempt, including a retry.
    pub fn merge_begins(&mut self) {
        self.attempts += 1;
    }

    /// Records that the merge sent a request at `now_ms`, which extends the clients' wait.
    pub fn merge_goes_on(&mut self, now_ms: u64) {
        self.merge_heard_ms = Some(now_ms);
    }

    /// Resets the wait state after the merge has completed.
    pub fn merge_ends(&mut self) {
        *self = Returning::default();
    }

    /// Returns whether a client of the fenced replica must keep waiting: the merge can still start
    /// in time or is making progress, and has not been retried too often. The first call in each
    /// `epoch` starts the timeout.
    pub fn is_to_wait(&mut self, epoch: u64, now_ms: u64) -> bool {
        let since_ms = match self.first {
            Some((of, since_ms)) if of == epoch => since_ms,
            _ => {
                self.first = Some((epoch, now_ms));
                now_ms
            }
        };
        let begins = now_ms < since_ms + BEGINS_WITHIN_MS;
        let heard = |at_ms: u64| now_ms < at_ms + GOES_ON_WITHIN_MS;
        self.attempts <= ATTEMPTS_MAX && (begins || self.merge_heard_ms.is_some_and(heard))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_wait_as_long_as_there_is_a_merge() {
        let mut returning = Returning::default();
        assert!(returning.is_to_wait(7, 1_000) && returning.is_to_wait(7, 10_999));
        assert!(!returning.is_to_wait(7, 11_000), "no merge has started");
        returning.merge_begins();
        for now_ms in (11_000..100_000).step_by(4_000) {
            returning.merge_goes_on(now_ms);
            assert!(returning.is_to_wait(7, now_ms + 4_999));
        }
        assert!(!returning.is_to_wait(7, 200_000), "the merge has stalled");
        returning.merge_ends();
        assert!(returning.is_to_wait(8, 300_000), "the next split-brain starts a new wait");
    }

    #[test]
    fn a_merge_without_an_end_is_not_waited_for() {
        let mut returning = Returning::default();
        for _ in 0..ATTEMPTS_MAX {
            returning.merge_begins();
            returning.merge_goes_on(0);
            assert!(returning.is_to_wait(1, 1));
        }
        returning.merge_begins();
        assert!(!returning.is_to_wait(1, 2));
    }
}
