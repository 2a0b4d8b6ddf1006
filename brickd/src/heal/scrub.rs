//! Comparing copies that are in sync: what is different there, no change explains.
//!
//! A copy that matches the stored checksum is right about a file's content. Without one, two of three
//! that agree are right; between two, people decide. Attributes and names are only reported.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mortar_common::{BrickId, Gfid};
use mortar_proto::control::HealEntry;

/// Differences kept to be listed; more are only counted.
const FINDINGS_MAX: usize = 1_000;

/// Which of the copies are right about one thing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Judgement {
    /// All hold the same.
    Equal,
    /// More than half hold what this one holds.
    Right(usize),
    /// Nobody can tell.
    Nobody,
}

/// Judges by what each copy holds, this one first.
pub fn judge<T: PartialEq>(held: &[T]) -> Judgement {
    let with = |one: &T| held.iter().filter(|other| *other == one).count();
    match held.iter().position(|one| 2 * with(one) > held.len()) {
        Some(at) if with(&held[at]) == held.len() => Judgement::Equal,
        Some(at) => Judgement::Right(at),
        None => Judgement::Nobody,
    }
}

/// Which objects a scrub compares.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Extent {
    /// All: `volume heal V full`.
    #[default]
    All,
    /// New ones, and those that were last scrubbed this long ago. It runs in the background.
    Due(Duration),
}

/// What is different of an object.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum What {
    /// Type, owner, mode, size, mtime or xattrs.
    Attributes,
    /// What a name in it holds.
    Name(Vec<u8>),
    /// Bytes of its content.
    Bytes(Range<u64>),
}

/// One difference that is for people to settle.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Finding {
    /// Of this object.
    pub gfid: Gfid,
    /// In words, for `heal info`.
    pub why: String,
}

/// One comparison of all copies, running or ended.
#[derive(Default)]
pub struct Scrub {
    /// The copies that are compared with this one.
    others: Vec<BrickId>,
    extent: Extent,
    compared: AtomicU64,
    repaired: AtomicU64,
    ended: AtomicBool,
    findings: Mutex<Findings>,
}

#[derive(Default)]
struct Findings {
    listed: Vec<Finding>,
    total: u64,
    /// A full scrub was requested while this one ran, which may have passed the file in question.
    repeats: bool,
}

impl Scrub {
    /// One with these copies.
    pub fn with(others: Vec<BrickId>, extent: Extent) -> Self {
        Scrub {
            others,
            extent,
            ..Scrub::default()
        }
    }

    /// Which objects it compares.
    pub fn extent(&self) -> Extent {
        self.extent
    }

    /// Whether one of the compared copies is among `bricks`. What was found of others has gone with
    /// them: a copy that comes later is filled from this one.
    pub fn concerns(&self, bricks: &[BrickId]) -> bool {
        self.others.iter().any(|copy| bricks.contains(copy))
    }

    /// Objects are compared.
    pub fn add_compared(&self, objects: u64) {
        self.compared.fetch_add(objects, Ordering::Relaxed);
    }

    /// A file was repaired.
    pub fn add_repaired(&self) {
        self.repaired.fetch_add(1, Ordering::Relaxed);
    }

    /// Objects compared, and repaired.
    pub fn counts(&self) -> (u64, u64) {
        let compared = self.compared.load(Ordering::Relaxed);
        (compared, self.repaired.load(Ordering::Relaxed))
    }

    /// It has ended, or is to end.
    pub fn end(&self) {
        self.ended.store(true, Ordering::Release);
    }

    /// Has another pass follow the running one. `false`: the scrub has ended.
    pub fn request_repeat(&self) -> bool {
        let mut findings = self.findings();
        findings.repeats = true;
        !self.has_ended()
    }

    /// A pass is complete. Returns whether another one follows, which finds everything again.
    pub fn repeat_or_end(&self) -> bool {
        let mut findings = self.findings();
        let repeats = findings.repeats;
        match repeats {
            true => *findings = Findings::default(),
            false => self.end(),
        }
        repeats
    }

    /// Whether it has ended.
    pub fn has_ended(&self) -> bool {
        self.ended.load(Ordering::Acquire)
    }

    /// Keeps a difference that is for people to settle.
    pub fn found(&self, finding: Finding) {
        let mut findings = self.findings();
        findings.total += 1;
        if findings.listed.len() < FINDINGS_MAX {
            findings.listed.push(finding);
        }
    }

    /// How many differences are for people to settle.
    pub fn differing(&self) -> u64 {
        self.findings().total
    }

    /// What `heal info` lists: that it runs, and what was found; and how many these are.
    pub fn entries(
        &self,
        others: &str,
        paths_of: impl FnOnce(&[Gfid]) -> HashMap<Gfid, String>,
    ) -> (Vec<HealEntry>, u64) {
        let gfids: Vec<Gfid> = {
            let findings = self.findings();
            findings.listed.iter().map(|found| found.gfid).collect()
        };
        // The disk is read before the findings are held.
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
        if !self.has_ended() && self.extent == Extent::All {
            let compared = self.compared.load(Ordering::Relaxed);
            let running = HealEntry {
                path: "/".to_owned(),
                why: format!(
                    "all of this copy is compared with {others} ({compared} files and directories \
                     compared so far)"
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
        self.findings.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_copies_never_outvote_each_other_and_two_of_three_do() {
        assert_eq!(judge(&[1]), Judgement::Equal);
        assert_eq!(judge(&[1, 1]), Judgement::Equal);
        assert_eq!(judge(&[1, 2]), Judgement::Nobody);
        assert_eq!(judge(&[1, 1, 1]), Judgement::Equal);
        assert_eq!(judge(&[1, 2, 1]), Judgement::Right(0));
        assert_eq!(judge(&[1, 2, 2]), Judgement::Right(1));
        assert_eq!(judge(&[1, 2, 3]), Judgement::Nobody);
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
    fn what_is_found_is_listed_and_beyond_the_bound_counted() {
        let scrub = Scrub::default();
        for number in 0..FINDINGS_MAX as u64 + 5 {
            let gfid = Gfid { hi: 1, lo: number };
            let why = "differs".to_owned();
            scrub.found(Finding { gfid, why });
        }
        let (entries, total) = scrub.entries("gfs02:/b", |_| HashMap::new());
        assert_eq!(
            (entries.len(), total),
            (FINDINGS_MAX + 1, FINDINGS_MAX as u64 + 6)
        );
        assert!(entries[0].why.contains("is compared with gfs02:/b"));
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
