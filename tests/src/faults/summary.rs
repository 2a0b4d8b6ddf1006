//! Statistics of a fault suite run: operations, faults, heals and I/O stalls.

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use super::Counts;
use super::history::{Entry, Op, Outcome};
use super::nemesis::{GroupRecord, Report};
use super::round::counts_as_stall;

/// Statistics of one or more rounds.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    rounds: u64,
    /// How many of the rounds used three replicas.
    three_replica_rounds: u64,
    faults: BTreeMap<String, u64>,
    operations: BTreeMap<&'static str, u64>,
    /// Number of errors that the rules allowed.
    errors: u64,
    /// Per kind of fault group: the longest operation, and how often the group ran.
    stalls: BTreeMap<String, (Duration, u64)>,
    failovers: u64,
    heals: u64,
    heals_interrupted: u64,
    heals_missed: u64,
    undecided: usize,
    /// What the features of [`super::Features::Combined`] did.
    features: Counts,
}

impl Summary {
    /// Computes the statistics of one round from its history and the nemesis report.
    pub(super) fn of(
        replicas: usize,
        entries: &[Entry],
        report: &Report,
        undecided: usize,
        features: Counts,
    ) -> Self {
        let mut summary = Summary {
            rounds: 1,
            three_replica_rounds: u64::from(replicas == 3),
            heals_missed: report.heals_missed,
            undecided,
            features,
            ..Summary::default()
        };
        for (fault, _) in &report.faults {
            *summary.faults.entry(fault.to_string()).or_default() += 1;
        }
        for entry in entries {
            *summary.operations.entry(kind_of(&entry.op)).or_default() += 1;
            summary.errors += u64::from(matches!(entry.outcome, Outcome::Failed(_)));
        }
        for group in &report.groups {
            summary.record_stall(&group.label, Duration::ZERO, 1);
        }
        for entry in entries.iter().filter(|entry| counts_as_stall(entry)) {
            let Some(end) = entry.end else { continue };
            // An operation that spans two groups is attributed to the one it overlaps most.
            let shared =
                |group: &&GroupRecord| end.min(group.to).since(entry.start.max(group.from));
            let Some(group) = report.groups.iter().max_by_key(shared) else {
                continue;
            };
            let is_hit = group.hit.contains(&usize::from(entry.client.0));
            if !is_hit && !shared(&group).is_zero() {
                summary.record_stall(&group.label, end.since(entry.start), 0);
            }
        }
        summary
    }

    /// Counts the failovers, the scrubs, and the finished and interrupted heals in the given log files.
    pub(super) fn of_logs(logs: impl Iterator<Item = PathBuf>) -> Self {
        let mut summary = Summary::default();
        for log in logs {
            let text = fs::read(&log).unwrap_or_default();
            let text = String::from_utf8_lossy(&text);
            let count = |words: &str| text.matches(words).count() as u64;
            summary.failovers += count("all received changes are applied");
            summary.heals += count("heal ended");
            summary.heals_interrupted += count("heal interrupted");
            let is_scrub =
                |line: &&str| line.contains("scrub finished") && !line.contains("compared=0");
            let scrubs = text.lines().filter(is_scrub).count();
            summary.features.add("scrubs", scrubs as u64);
        }
        summary
    }

    /// Merges `other` into this summary: adds the counters and keeps the longest stalls.
    pub fn add(&mut self, other: &Summary) {
        self.rounds += other.rounds;
        self.three_replica_rounds += other.three_replica_rounds;
        for (fault, count) in &other.faults {
            *self.faults.entry(fault.clone()).or_default() += count;
        }
        for (kind, count) in &other.operations {
            *self.operations.entry(kind).or_default() += count;
        }
        for (label, (longest, count)) in &other.stalls {
            self.record_stall(label, *longest, *count);
        }
        self.errors += other.errors;
        self.failovers += other.failovers;
        self.heals += other.heals;
        self.heals_interrupted += other.heals_interrupted;
        self.heals_missed += other.heals_missed;
        self.undecided += other.undecided;
        self.features.add_all(&other.features);
    }

    fn record_stall(&mut self, label: &str, longest: Duration, count: u64) {
        let known = self.stalls.entry(label.to_owned()).or_default();
        known.0 = known.0.max(longest);
        known.1 += count;
    }

    /// Formats the fault count, operation count and longest stall as one line.
    pub fn line(&self) -> String {
        let worst = self.stalls.iter().max_by_key(|(_, (longest, _))| longest);
        let worst = worst.map_or_else(String::new, |(label, (longest, _))| {
            format!(", longest stall {} ms ({label})", longest.as_millis())
        });
        format!(
            "{} faults, {} operations{worst}",
            self.faults(),
            self.operations()
        )
    }

    /// Formats all statistics as human-readable lines.
    pub fn lines(&self) -> Vec<String> {
        let mut lines = vec![
            format!(
                "{} rounds, {} of them with three replicas",
                self.rounds, self.three_replica_rounds
            ),
            format!("{} faults: {}", self.faults(), list(self.faults.iter())),
            format!(
                "{} operations: {}; {} returned an allowed error, {} namespaces were left \
                 unchecked",
                self.operations(),
                list(self.operations.iter()),
                self.errors,
                self.undecided
            ),
            format!("{} failovers", self.failovers),
            format!(
                "{} heals finished, {} were interrupted, {} finished before a fault could be \
                 injected",
                self.heals, self.heals_interrupted, self.heals_missed
            ),
        ];
        lines.extend(self.stalls.iter().map(|(label, (longest, count))| {
            let ms = longest.as_millis();
            format!("longest stall {ms} ms: {label} ({count} times)")
        }));
        lines
    }

    /// Returns the counters that show what the combined features did.
    pub fn features(&self) -> &Counts {
        &self.features
    }

    /// Returns the total number of injected faults.
    pub fn faults(&self) -> u64 {
        self.faults.values().sum()
    }

    /// Returns the total number of recorded operations.
    pub fn operations(&self) -> u64 {
        self.operations.values().sum()
    }
}

fn kind_of(op: &Op) -> &'static str {
    match op {
        Op::Create(..) => "make",
        Op::Fill(_) => "fill",
        Op::Replace(..) => "replace",
        Op::Remove(_) => "remove",
        Op::Rename(..) => "rename",
        Op::Lookup(_) => "look",
        Op::List(_) => "list",
        Op::Write(..) => "overwrite",
        Op::Read(_) => "read",
        Op::Append(_) => "append",
        Op::ReadJournal => "read the journal",
        Op::CriticalSection(..) => "locked section",
        Op::Insert(_) => "transaction",
        Op::ReadRows => "read the database",
        Op::FollowJournal => "follow the journal",
        Op::BufferedWrite(..) => "write to an open file",
        Op::Flush(_) => "fsync or close",
        Op::Acquire(_) => "take a lock",
        Op::Guarded(..) => "write under a lock",
        Op::ReadLocked(_) | Op::ReadSecond(_) => "read a guarded file",
        Op::Other(what) => what,
    }
}

fn list<K: fmt::Display>(counts: impl Iterator<Item = (K, impl fmt::Display)>) -> String {
    let all: Vec<String> = counts
        .map(|(kind, count)| format!("{kind} {count}"))
        .collect();
    all.join(", ")
}
