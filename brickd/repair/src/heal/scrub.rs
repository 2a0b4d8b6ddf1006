//! Scrub state and voting. A scrub compares in-sync replicas, so no missed change explains a
//! difference.
//!
//! A replica that matches the stored checksum has the correct content. Without a checksum, a
//! majority of two out of three wins; with two replicas, the administrator decides. Differences in
//! attributes and directory entries are only reported.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use mortar_common::{BrickId, Gfid};
use mortar_proto::control::HealEntry;
use mortar_sys::{Mutex, MutexGuard};

/// Maximum number of findings listed; the rest are only counted.
const FINDINGS_MAX: usize = 1_000;

/// The result of a majority vote among replicas on one value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VoteOutcome {
    /// All replicas have the same value.
    Equal,
    /// More than half have the same value as the replica at this index.
    Majority(usize),
    /// No value has a majority.
    NoMajority,
}

/// Takes a strict majority vote over `values`, one per replica. Reports whether all agree, more
/// than half agree (with the index of the first of those), or there is no majority.
pub fn majority_vote<T: PartialEq>(values: &[T]) -> VoteOutcome {
    let with = |one: &T| values.iter().filter(|other| *other == one).count();
    match values.iter().position(|one| 2 * with(one) > values.len()) {
        Some(at) if with(&values[at]) == values.len() => VoteOutcome::Equal,
        Some(at) => VoteOutcome::Majority(at),
        None => VoteOutcome::NoMajority,
    }
}

/// Selects the objects that a scrub compares.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ScrubScope {
    /// All objects, as for `volume heal V full`.
    #[default]
    All,
    /// Objects that were never scrubbed, or last scrubbed at least this long ago. Runs in the
    /// background.
    Due(Duration),
}

/// The part of an object that differs between replicas.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Mismatch {
    /// Type, owner, mode, size, mtime or xattrs.
    Attributes,
    /// The directory entry with this name.
    Name(Vec<u8>),
    /// A byte range of the content.
    Bytes(Range<u64>),
}

/// A difference that the administrator must resolve.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Finding {
    /// The affected object.
    pub gfid: Gfid,
    /// The description shown by `heal info`.
    pub why: String,
}

/// The state of one running or finished scrub of a replica set.
#[derive(Default)]
pub struct Scrub {
    /// The replicas that are compared with the local one.
    others: Vec<BrickId>,
    scope: ScrubScope,
    compared: AtomicU64,
    repaired: AtomicU64,
    ended: AtomicBool,
    findings: Mutex<Findings>,
}

#[derive(Default)]
struct Findings {
    listed: Vec<Finding>,
    total: u64,
    /// A full scrub was requested during this one, which may already have passed the file in
    /// question.
    repeats: bool,
}

impl Scrub {
    /// Creates the state of a scrub that compares the objects in `scope` between the local replica
    /// and the replicas `others`.
    pub fn new(others: Vec<BrickId>, scope: ScrubScope) -> Self {
        Scrub {
            others,
            scope,
            ..Scrub::default()
        }
    }

    /// Returns the scrub's scope: all objects, or only those not scrubbed within a given interval.
    pub fn scope(&self) -> ScrubScope {
        self.scope
    }

    /// Returns whether `bricks`, the current members of the replica set, includes any replica that
    /// this scrub compared with the local one. If all have been replaced, the scrub's findings are
    /// obsolete.
    pub fn involves_any(&self, bricks: &[BrickId]) -> bool {
        self.others.iter().any(|replica| bricks.contains(replica))
    }

    /// Adds `objects` to the count of objects compared.
    pub fn add_compared(&self, objects: u64) {
        self.compared.fetch_add(objects, Ordering::Relaxed);
    }

    /// Increments the count of repaired files.
    pub fn add_repaired(&self) {
        self.repaired.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of objects compared and the number of files repaired.
    pub fn counts(&self) -> (u64, u64) {
        let compared = self.compared.load(Ordering::Relaxed);
        (compared, self.repaired.load(Ordering::Relaxed))
    }

    /// Marks the scrub as ended, which also tells a running scrub to stop.
    pub fn end(&self) {
        self.ended.store(true, Ordering::Release);
    }

    /// Requests another scrub pass after the running one. Returns `false` if the scrub has already
    /// ended.
    pub fn request_repeat(&self) -> bool {
        let mut findings = self.findings();
        findings.repeats = true;
        !self.has_ended()
    }

    /// Completes a scrub pass. If a repeat was requested, clears the findings for the next pass and
    /// returns `true`; otherwise ends the scrub.
    pub fn repeat_or_end(&self) -> bool {
        let mut findings = self.findings();
        let repeats = findings.repeats;
        match repeats {
            true => *findings = Findings::default(),
            false => self.end(),
        }
        repeats
    }

    /// Returns whether the scrub has finished or was told to stop.
    pub fn has_ended(&self) -> bool {
        self.ended.load(Ordering::Acquire)
    }

    /// Records a difference between replicas that the scrub has found and the administrator must
    /// resolve. If the list of findings is full, the difference is only counted.
    pub fn add_finding(&self, finding: Finding) {
        let mut findings = self.findings();
        findings.total += 1;
        if findings.listed.len() < FINDINGS_MAX {
            findings.listed.push(finding);
        }
    }

    /// Drops the findings about objects for which `is_removed` returns `true`. Does nothing while
    /// the scrub runs.
    pub fn forget_removed(&self, is_removed: impl Fn(Gfid) -> bool) {
        if !self.has_ended() {
            return;
        }
        let mut removed = Vec::from_iter(self.findings().listed.iter().map(|it| it.gfid));
        removed.retain(|gfid| is_removed(*gfid));
        let mut findings = self.findings();
        let listed = findings.listed.len();
        findings.listed.retain(|it| !removed.contains(&it.gfid));
        findings.total -= (listed - findings.listed.len()) as u64;
    }

    /// Returns the number of differences found that the administrator must resolve.
    pub fn finding_count(&self) -> u64 {
        self.findings().total
    }

    /// Returns the scrub's findings as `heal info` entries, and the total number of entries,
    /// including those omitted from a long list. `paths_of` resolves gfids to paths.
    ///
    /// While a full scrub runs, the first entry shows its progress. `others` is the text that names
    /// the other replicas in that entry.
    pub fn entries(
        &self,
        others: &str,
        paths_of: impl FnOnce(&[Gfid]) -> HashMap<Gfid, String>,
    ) -> (Vec<HealEntry>, u64) {
        let gfids: Vec<Gfid> = {
            let findings = self.findings();
            findings.listed.iter().map(|found| found.gfid).collect()
        };
        // Resolve the paths from disk without holding the findings lock.
        let paths = paths_of(&gfids);
        let findings = self.findings();
        let entry = |finding: &Finding| HealEntry {
            path: match paths.get(&finding.gfid) {
                Some(path) => path.clone(),
                None => format!("<gfid:{}>", finding.gfid),
            },
            gfid: finding.gfid.to_string(),
            why: finding.why.clone(),
            split_brain: false,
            healing: false,
            damaged: false,
        };
        let mut entries: Vec<HealEntry> = findings.listed.iter().map(entry).collect();
        let mut total = findings.total;
        if !self.has_ended() && self.scope == ScrubScope::All {
            let compared = self.compared.load(Ordering::Relaxed);
            let running = HealEntry {
                path: "/".to_owned(),
                why: format!(
                    "full scrub: comparing this replica with {others} ({compared} files and \
                     directories compared so far)"
                ),
                healing: true,
                ..Default::default()
            };
            entries.insert(0, running);
            total += 1;
        }
        (entries, total)
    }

    fn findings(&self) -> MutexGuard<'_, Findings> {
        self.findings.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn majority_needs_two_of_three_and_two_replicas_tie() {
        assert_eq!(majority_vote(&[1]), VoteOutcome::Equal);
        assert_eq!(majority_vote(&[1, 1]), VoteOutcome::Equal);
        assert_eq!(majority_vote(&[1, 2]), VoteOutcome::NoMajority);
        assert_eq!(majority_vote(&[1, 1, 1]), VoteOutcome::Equal);
        assert_eq!(majority_vote(&[1, 2, 1]), VoteOutcome::Majority(0));
        assert_eq!(majority_vote(&[1, 2, 2]), VoteOutcome::Majority(1));
        assert_eq!(majority_vote(&[1, 2, 3]), VoteOutcome::NoMajority);
    }

    #[test]
    fn a_request_during_a_pass_is_served_by_another_pass() {
        let scrub = Scrub::default();
        assert!(scrub.request_repeat() && scrub.request_repeat());
        assert!(scrub.repeat_or_end() && !scrub.has_ended());
        assert!(!scrub.repeat_or_end() && scrub.has_ended());
        assert!(!scrub.request_repeat());
    }

    #[test]
    fn findings_beyond_the_limit_are_only_counted() {
        let scrub = Scrub::default();
        for number in 0..FINDINGS_MAX as u64 + 5 {
            let gfid = Gfid { hi: 1, lo: number };
            let why = "differs".to_owned();
            scrub.add_finding(Finding { gfid, why });
        }
        let (entries, total) = scrub.entries("gfs02:/b", |_| HashMap::new());
        assert_eq!(
            (entries.len(), total),
            (FINDINGS_MAX + 1, FINDINGS_MAX as u64 + 6)
        );
        assert!(
            entries[0]
                .why
                .contains("comparing this replica with gfs02:/b")
        );
        scrub.end();
        let first = |gfids: &[Gfid]| HashMap::from([(gfids[0], "/f".to_owned())]);
        let (entries, total) = scrub.entries("gfs02:/b", first);
        assert_eq!(
            (entries.len(), total),
            (FINDINGS_MAX, FINDINGS_MAX as u64 + 5)
        );
        assert_eq!(entries[0].path, "/f");
    }
}
