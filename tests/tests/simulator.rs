//! Runs the deterministic whole-cluster simulator over ranges of seeds.

use std::thread;
use std::time::Instant;

use tests::scale::pick;
use tests::simulator::{Bug, MIGRATION_SEEDS, Summary, TWO_VOTER_SEEDS, run};

/// Number of seeds at CI scale.
const SEEDS: u64 = 600;
/// Number of seeds at full scale.
const SEEDS_FULL: u64 = 500_000;
/// One extra two-voter seed runs per this many regular seeds.
const TWO_VOTERS_SHARE: u64 = 4;
/// One replica set migration seed runs per this many regular seeds.
const MOVES_SHARE: u64 = 4;
/// An injected bug must be detected within this many seeds, which take under a minute on one core.
const BUG_SEEDS: u64 = 6_000;

#[test]
fn invariants_hold_under_faults() {
    let seeds = pick(SEEDS, SEEDS_FULL);
    let threads = thread::available_parallelism()
        .map_or(2, |count| count.get())
        .min(8) as u64;
    let began = Instant::now();
    let workers: Vec<_> = (0..threads)
        .map(|worker| {
            thread::spawn(move || -> Result<Vec<Summary>, String> {
                let two_voters = TWO_VOTER_SEEDS..TWO_VOTER_SEEDS + seeds / TWO_VOTERS_SHARE;
                let seeds = (1..=seeds).chain(two_voters);
                seeds
                    .filter(|seed| seed % threads == worker)
                    .map(|seed| run(seed, Bug::None).map_err(|failure| failure.to_string()))
                    .collect()
            })
        })
        .collect();
    let mut summaries = Vec::new();
    for worker in workers {
        match worker.join().expect("a worker panicked") {
            Ok(runs) => summaries.extend(runs),
            Err(failure) => panic!("{failure}"),
        }
    }
    let mut total = Summary::default();
    summaries.iter().for_each(|run| total.add(run));
    let seconds = began.elapsed().as_secs_f64();
    let count = |what: fn(&Summary) -> bool| summaries.iter().filter(|run| what(run)).count();
    println!(
        "{} clusters, {total}; {} continued after a rollback, {} had a split-brain; {seconds:.1} \
         s, {:.0} clusters and {:.0} steps per second",
        summaries.len(),
        count(|run| run.rolled_back),
        count(|run| run.split_brain),
        summaries.len() as f64 / seconds,
        total.steps as f64 / seconds
    );
    // The runs must cover the scenarios that they are meant to test.
    assert_eq!(total.missed_kinds(), Vec::<&str>::new());
    // Fenced although only one side continued standalone. This takes a late registry decision, and
    // must be rare.
    let fenced = count(|run| run.operator && !run.split_brain);
    assert!(
        fenced * 500 <= summaries.len(),
        "{fenced} replica sets were fenced without a split-brain"
    );
    assert!(total.operations > 100 * summaries.len());
    assert!(count(|run| run.joins > 0) > summaries.len() / 2);
    assert!(count(|run| run.handovers > 0) > summaries.len() / 2);
    assert!(count(|run| run.epochs > 4) > summaries.len() / 4);
    assert!(count(|run| run.split_brain) > 0 && count(|run| run.rolled_back) > 0);
    let merged = count(|run| run.merges > 0);
    assert!(
        merged * 100 > summaries.len(),
        "only {merged} replica sets merged"
    );
    // Even under this many faults, most heals must be able to use the heal log.
    assert!(total.full_heals * 3 < total.heals, "too many full heals");
}

/// A replica set migrates to other disks under host faults. The migration completes without data
/// loss.
#[test]
fn replica_set_migration_completes_under_faults() {
    let seeds = pick(SEEDS, SEEDS_FULL) / MOVES_SHARE;
    let mut total = Summary::default();
    for seed in MIGRATION_SEEDS..MIGRATION_SEEDS + seeds {
        let summary = run(seed, Bug::None).unwrap_or_else(|failure| panic!("{failure}"));
        total.add(&summary);
    }
    println!("{seeds} replica sets migrated, {total}");
    assert_eq!(total.migrations as u64, seeds);
}

/// The checks that apply to the real code detect every injected bug.
#[test]
fn every_injected_bug_is_detected() {
    for bug in Bug::ALL {
        let began = Instant::now();
        let first = match bug {
            // These bugs need a rare event order, which occurs in a seed shortly after these
            // starting points.
            Bug::ForgetStandalone => TWO_VOTER_SEEDS + 800,
            Bug::ForgetIncarnations => TWO_VOTER_SEEDS + 3_400,
            Bug::ApplyEarly => 500,
            _ => 1,
        };
        let failure = (first..first + BUG_SEEDS)
            .find_map(|seed| run(seed, bug).err())
            .unwrap_or_else(|| panic!("{bug:?} was not detected in {BUG_SEEDS} seeds"));
        println!(
            "{bug:?}: {:.2} s, seed {}: {}",
            began.elapsed().as_secs_f64(),
            failure.seed,
            failure.message.lines().next().unwrap_or("")
        );
    }
}

/// A failure report is sufficient to reproduce the failure.
#[test]
fn failure_reports_its_seed_and_is_reproducible() {
    let failure = (1..1_000)
        .find_map(|seed| run(seed, Bug::NoLease).err())
        .expect("no seed failed");
    let again = run(failure.seed, Bug::NoLease).expect_err("the failure should reproduce");
    assert_eq!(
        (&again.message, &again.trace),
        (&failure.message, &failure.trace)
    );
    assert!(!failure.trace.is_empty());
    let report = failure.to_string();
    let command = format!(
        "cargo run --release -p tests --bin simulate -- --seed {}",
        failure.seed
    );
    assert!(report.contains(&command), "{report}");
}
