//! Selects the tests for `--changed`: those of the changed subjects, and one share of the others.
//!
//! The commit's id draws the share and the order. So a run can be repeated, and no pattern of commits
//! keeps a test out: neither their number, nor a time budget that always ends at the same point.

use std::collections::BTreeSet;

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::changes::Changes;
use super::subjects;
use super::test::Case;

/// The rotation divides the tests into this many shares.
const SHARES: u64 = 4;
/// These programs are large to install and slow to run, so no selection has the tests that need them.
const FULL_RUN_ONLY: [&str; 5] = [
    "chromium",
    "dockerd",
    "lintian",
    "qemu-system-x86_64",
    "smbd",
];

/// Why a test is selected or not. Selected tests start in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Class {
    Changed,
    InRotation,
    OtherShare,
    FullRunOnly,
}

pub(super) struct Selection {
    subjects: BTreeSet<&'static str>,
    seed: u64,
}

impl Selection {
    pub fn new(changes: &Changes, cases: &[Case]) -> Self {
        let all = cases.iter().map(Case::subject).collect();
        Selection {
            subjects: subjects::of_paths(&changes.paths, &all),
            seed: xxh3_64(changes.commit.as_bytes()),
        }
    }

    fn class(&self, case: &Case) -> Class {
        if case.programs().iter().any(|it| FULL_RUN_ONLY.contains(it)) {
            Class::FullRunOnly
        } else if self.subjects.contains(case.subject()) {
            Class::Changed
        } else if xxh3_64(case.name.as_bytes()) % SHARES == self.seed % SHARES {
            Class::InRotation
        } else {
            Class::OtherShare
        }
    }

    /// Removes the cases that are not selected, and sorts the others into their start order.
    pub fn apply(&self, cases: &mut Vec<Case>) {
        cases.retain(|it| matches!(self.class(it), Class::Changed | Class::InRotation));
        cases.sort_by_cached_key(|case| {
            let (is_timed, length, _) = case.start_order();
            let draw = xxh3_64_with_seed(case.name.as_bytes(), self.seed);
            (is_timed, self.class(case), length, draw)
        });
    }

    /// Says how many of `cases` are selected, and why the others are not.
    pub fn describe(&self, cases: &[Case]) -> String {
        let count = |class| cases.iter().filter(|it| self.class(it) == class).count();
        let subjects = match self.subjects.is_empty() {
            true => "none".to_owned(),
            false => Vec::from_iter(self.subjects.iter().copied()).join(", "),
        };
        format!(
            "changed subjects: {subjects}\n\
             selected: {} tests of these subjects, and {} in share {} of {SHARES} of the rotation\n\
             not selected: {} in the other shares, and {} that need one of {}",
            count(Class::Changed),
            count(Class::InRotation),
            self.seed % SHARES + 1,
            count(Class::OtherShare),
            count(Class::FullRunOnly),
            FULL_RUN_ONLY.join(", "),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::super::Test;
    use super::*;

    const TESTS_PER_SUBJECT: usize = 40;

    fn test(path: String) -> Test {
        Test::new(path.leak(), || ())
    }

    /// Returns the names that run after a change of `heal`, in their order.
    fn selected(commit: u32, more: &[Test]) -> Vec<String> {
        let names = (0..TESTS_PER_SUBJECT)
            .flat_map(|it| ["heal", "quota"].map(|subject| format!("cluster::{subject}::{it}")));
        let tests = names.map(test).chain(more.iter().copied());
        let mut cases = Vec::from_iter(tests.map(|it| Case::new(it, None)));
        let changes = Changes {
            commit: format!("{commit:040x}"),
            paths: vec!["tests/tests/cluster/heal/check.rs".to_owned()],
        };
        Selection::new(&changes, &cases).apply(&mut cases);
        cases.into_iter().map(|it| it.name).collect()
    }

    #[test]
    fn a_changed_subject_runs_whole_and_before_a_share_of_the_rest() {
        let names = selected(1, &[]);
        let (changed, rest) = names.split_at(TESTS_PER_SUBJECT);
        assert!(changed.iter().all(|it| it.starts_with("heal::")));
        assert!((1..TESTS_PER_SUBJECT / 2).contains(&rest.len()), "{rest:?}");
        assert_eq!(selected(1, &[]), names);
    }

    #[test]
    fn every_test_is_reached_although_the_budget_ends_early() {
        let started = |commit| {
            selected(commit, &[])
                .into_iter()
                .take(TESTS_PER_SUBJECT + 3)
        };
        let reached = BTreeSet::from_iter((0..400).flat_map(started));
        assert_eq!(reached.len(), 2 * TESTS_PER_SUBJECT);
    }

    #[test]
    fn long_tests_start_first_and_timed_ones_last() {
        let long = test("cluster::heal::long".to_owned()).long();
        let timed = test("cluster::heal::timed".to_owned()).timed();
        let names = selected(1, &[timed, long]);
        assert_eq!(names.first().unwrap(), "heal::long");
        assert_eq!(names.last().unwrap(), "heal::timed");
    }

    #[test]
    fn a_change_does_not_select_a_test_of_the_full_run() {
        let small = test("cluster::heal::git".to_owned()).requires(&["git"]);
        let large = test("cluster::heal::docker".to_owned()).requires(&["git", "dockerd"]);
        let names = selected(1, &[small, large]);
        assert!(names.contains(&"heal::git".to_owned()));
        assert!(!names.contains(&"heal::docker".to_owned()));
    }
}
