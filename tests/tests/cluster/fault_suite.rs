//! The cluster fault suite: injects seeded faults into real processes and mounts, and checks the
//! recorded results of all operations against the guarantees ([`tests::faults`]).
//!
//! It runs a fixed number of rounds. `MORTAR_FAULT_SECONDS=3600` runs for an hour instead. The seed
//! is printed: `MORTAR_FAULT_SEED=N` repeats its plan, and `MORTAR_FAULT_ROUND=M` one round of it.

use std::time::{Duration, Instant};

use tests::faults::{Features, Rig, Summary};
use tests::runner::Variant;
use tests::{report, scale};

/// Number of rounds in an ordinary run. The last one uses three replicas. A variant runs only the first.
const ROUNDS: u64 = FIRST_ROUNDS + 1;
/// Number of rounds on each of the first two clusters, which have two and three replicas.
const FIRST_ROUNDS: u64 = 2;
/// Number of rounds on each later cluster before its hosts are recreated.
const ROUNDS_PER_CLUSTER: u64 = 5;
/// One in this many clusters has three replicas.
const THREE_REPLICAS_EVERY: u64 = 3;

/// Selects the rounds to run.
#[derive(Clone, Copy)]
enum RoundSelection {
    Rounds(u64),
    Until(Instant),
    Only(u64),
}

impl RoundSelection {
    fn from_environment(rounds: u64) -> Self {
        match (
            env_number("MORTAR_FAULT_ROUND"),
            env_number("MORTAR_FAULT_SECONDS"),
        ) {
            (Some(round), _) => RoundSelection::Only(round),
            (None, Some(seconds)) => {
                RoundSelection::Until(Instant::now() + Duration::from_secs(seconds))
            }
            (None, None) => RoundSelection::Rounds(rounds),
        }
    }

    fn first(self) -> u64 {
        match self {
            RoundSelection::Only(round) => round,
            RoundSelection::Rounds(_) | RoundSelection::Until(_) => 0,
        }
    }

    fn includes(self, round: u64) -> bool {
        match self {
            RoundSelection::Rounds(count) => round < count,
            RoundSelection::Until(end) => Instant::now() < end,
            RoundSelection::Only(only) => round == only,
        }
    }
}

/// Returns the index of the cluster that `round` runs on, and that cluster's replica count.
fn cluster_of(round: u64) -> (u64, usize) {
    let number = match round / FIRST_ROUNDS {
        first @ 0..2 => first,
        _ => 2 + (round - 2 * FIRST_ROUNDS) / ROUNDS_PER_CLUSTER,
    };
    match number % THREE_REPLICAS_EVERY {
        1 => (number, 3),
        _ => (number, 2),
    }
}

#[test(also(Secured, Sqlite), long)]
fn guarantees_hold_under_host_faults() {
    let is_variant =
        [Variant::Rebalance, Variant::Secured, Variant::Sqlite].map(Variant::is_active);
    let rounds = if is_variant.contains(&true) {
        1
    } else {
        ROUNDS
    };
    run_rounds(rounds, Features::Plain);
}

/// Write-behind, a quota, scrubs, snapshots and drains are all active, and clients are evicted while their
/// processes hold locks and open files.
#[test(guarantee, also(ChangeLog), long)]
fn guarantees_hold_with_all_features_combined() {
    let total = run_rounds(1, Features::Combined);
    report::measurement(&format!("features: {}", total.features()));
    let mut expected = vec![
        "writes seen to be buffered",
        "quota refusals",
        "quota recounts",
        "scrubs",
        "snapshots",
        "sets added",
        "sets drained",
        "evictions with locks held",
        "fenced writes to a locked file",
        "fenced writes to another file",
        "descriptors reused after an eviction",
    ];
    // Only round 0 is certain to have these.
    if env_number("MORTAR_FAULT_ROUND").is_none() {
        expected.extend(["sets drained with the root", "evictions across a drain"]);
    }
    if Variant::ChangeLog.is_active() {
        expected.push("prefixes checked on a new mount");
    }
    expected.retain(|what| total.features().of(what) == 0);
    assert!(expected.is_empty(), "the run had no {expected:?}");
}

/// Runs rounds one after another, `rounds` of them by default, and returns their combined summary.
/// Panics if one fails.
fn run_rounds(rounds: u64, features: Features) -> Summary {
    let seed = scale::seed("MORTAR_FAULT_SEED");
    let extent = RoundSelection::from_environment(rounds);
    report::measurement(&format!("MORTAR_FAULT_SEED={seed}"));
    let mut replay = ReproductionHint { seed, round: 0 };
    let mut total = Summary::default();
    let start = Instant::now();
    let mut rig: Option<(u64, Rig)> = None;
    for round in (extent.first()..).take_while(|round| extent.includes(*round)) {
        replay.round = round;
        let (number, replicas) = cluster_of(round);
        if rig.as_ref().is_none_or(|(of, _)| *of != number) {
            if let Some((_, old)) = rig.take() {
                total.add(&old.finish());
            }
            rig = Some((number, Rig::new(replicas, features)));
        }
        let Some((_, rig)) = &rig else { continue };
        match rig.round(seed, round) {
            Ok(summary) => {
                report::measurement(&format!("round {round} passed: {}", summary.line()));
                total.add(&summary);
            }
            Err(failed) => panic!("round {round}: {failed}"),
        }
    }
    if let Some((_, rig)) = rig {
        total.add(&rig.finish());
    }
    let seconds = start.elapsed().as_secs();
    total
        .lines()
        .iter()
        .for_each(|line| report::measurement(&format!("in {seconds} s: {line}")));
    assert!(
        total.faults() > 0 && total.operations() > 0,
        "nothing was tested"
    );
    total
}

/// Prints the settings that reproduce a round when it is dropped during a panic.
struct ReproductionHint {
    seed: u64,
    round: u64,
}

impl Drop for ReproductionHint {
    fn drop(&mut self) {
        if std::thread::panicking() {
            report::measurement(&format!(
                "to repeat only this round, set MORTAR_FAULT_SEED={} MORTAR_FAULT_ROUND={}",
                self.seed, self.round
            ));
        }
    }
}

fn env_number(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|_| panic!("{variable}={text} is not a number")),
    )
}
