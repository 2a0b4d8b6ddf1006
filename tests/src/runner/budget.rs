//! The time after which no more tests start, and the count of those that it has left out.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use super::schedule::Load;
use super::test::Case;

pub(super) struct Budget {
    began: Instant,
    limit: Duration,
    /// The number of tests by subject.
    left_out: Mutex<BTreeMap<&'static str, usize>>,
}

impl Budget {
    pub fn starting_now(limit: Duration) -> Self {
        Budget {
            began: Instant::now(),
            limit,
            left_out: Mutex::default(),
        }
    }

    /// Returns whether `case` may start now, and otherwise counts it as left out.
    ///
    /// The few timed tests always start. They come last, so a tight budget would never reach them.
    pub fn admits(&self, case: &Case) -> bool {
        if self.began.elapsed() < self.limit || case.load() == Load::Timed {
            return true;
        }
        let mut left_out = self.left_out.lock().unwrap_or_else(PoisonError::into_inner);
        *left_out.entry(case.subject()).or_default() += 1;
        false
    }

    /// Says what was left out, if anything was.
    pub fn report(&self) -> Option<String> {
        let left_out = self.left_out.lock().unwrap_or_else(PoisonError::into_inner);
        let total: usize = left_out.values().sum();
        let counts = left_out.iter().map(|(it, count)| format!("{it} {count}"));
        (total > 0).then(|| {
            format!(
                "the time budget of {} s has left out {total} tests: {}",
                self.limit.as_secs(),
                Vec::from_iter(counts).join(", ")
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::Test;
    use super::*;

    fn admitted(budget: &Budget) -> [bool; 4] {
        let tests = [
            Test::new("cluster::quota::one", || ()),
            Test::new("cluster::heal::one", || ()),
            Test::new("cluster::heal::two", || ()).busy(),
            Test::new("cluster::failover::one", || ()).timed(),
        ];
        tests.map(|it| budget.admits(&Case::new(it, None)))
    }

    #[test]
    fn every_test_starts_within_the_budget() {
        let budget = Budget::starting_now(Duration::MAX);
        assert_eq!(admitted(&budget), [true; 4]);
        assert_eq!(budget.report(), None);
    }

    #[test]
    fn a_used_up_budget_starts_only_timed_tests_and_counts_the_others() {
        let budget = Budget::starting_now(Duration::ZERO);
        assert_eq!(admitted(&budget), [false, false, false, true]);
        assert_eq!(
            budget.report().unwrap(),
            "the time budget of 0 s has left out 3 tests: heal 2, quota 1"
        );
    }
}
