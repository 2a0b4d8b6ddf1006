//! Runs each scenario on many seeds, and proves that planted bugs are found.
//!
//! `MORTAR_TEST_SEED=N` runs one seed and prints its trace. `MORTAR_TEST_SEEDS=N` runs N seeds.

use std::panic::catch_unwind;

use super::Bug;
use super::history::{History, Scenario};
use super::ledger::Totals;
use brickd::distribute::core::recovery::IntentKind;

const SEEDS: u64 = 120;

fn from_environment(name: &str) -> Option<u64> {
    Some(std::env::var(name).ok()?.parse().expect("a number"))
}

fn run_seeds(scenario: Scenario) {
    if let Some(seed) = from_environment("MORTAR_TEST_SEED") {
        History::run(seed, scenario, None, true);
        return;
    }
    let seeds = from_environment("MORTAR_TEST_SEEDS").unwrap_or(SEEDS);
    let (mut sum, mut failed) = (Totals::default(), Vec::new());
    for seed in 0..seeds {
        match catch_unwind(|| History::run(seed, scenario, None, false)) {
            Ok(totals) => {
                sum.actions += totals.actions;
                sum.migrations += totals.migrations;
                sum.migrated_directories += totals.migrated_directories;
                sum.failovers += totals.failovers;
            }
            Err(_) => failed.push(seed),
        }
    }
    let thread = std::thread::current();
    assert!(
        failed.is_empty(),
        "the seeds {failed:?} failed; to reproduce: MORTAR_TEST_SEED={} cargo test --workspace --test distribute_simulator {}",
        failed[0],
        thread.name().unwrap_or_default()
    );
    println!("{seeds} histories: {sum:?}");
    assert!(sum.actions > 10 * seeds && sum.failovers > seeds);
    if scenario != Scenario::RestoreAfterRenames {
        assert!(sum.migrations > seeds && 2 * sum.migrated_directories > seeds);
    }
}

#[test]
fn several_sets_behave_like_one_file_system_under_failovers() {
    run_seeds(Scenario::Failovers);
}

#[test]
fn the_last_action_of_a_killed_client_is_all_or_nothing() {
    run_seeds(Scenario::KilledClients);
}

#[test]
fn synced_files_survive_a_power_loss_at_any_step() {
    run_seeds(Scenario::PowerLoss);
}

#[test]
fn a_set_is_emptied_and_removed_while_in_use() {
    run_seeds(Scenario::Drain);
}

#[test]
fn a_lost_set_costs_no_file_of_another_set() {
    run_seeds(Scenario::LostSet);
}

#[test]
fn a_restored_set_yields_what_has_migrated_since_its_backup() {
    run_seeds(Scenario::Restore);
}

#[test]
fn link_counts_include_the_names_of_a_restored_set() {
    run_seeds(Scenario::RestoreAfterRenames);
    // Two rare races: a pointer moves during the inventory, and a link precedes its pointer.
    for seed in [648, 931] {
        History::run(seed, Scenario::RestoreAfterRenames, None, false);
    }
}

#[test]
fn racing_and_killed_callers_lose_no_file() {
    run_seeds(Scenario::Contention);
}

#[test]
fn racing_and_killed_moves_make_no_directory_cycle() {
    run_seeds(Scenario::DirectoryMoves);
}

/// Where the search for a rare bug begins. An outdated seed only makes the search longer.
fn first_seed(bug: Bug) -> u64 {
    match bug {
        Bug::UnsyncedDeletion => 851,
        Bug::UnsyncedPointer => 209,
        Bug::UnsyncedRemoteLink => 207,
        Bug::NoDecision => 670,
        _ => 0,
    }
}

#[test]
fn every_planted_bug_is_detected() {
    // Only release 0.2.0 wrote forwarding records.
    let kinds = IntentKind::ALL
        .into_iter()
        .filter(|it| !matches!(it, IntentKind::Forward | IntentKind::Generation));
    let unrecovered = kinds.map(|kind| (Bug::NoRecovery(kind), Scenario::PowerLoss));
    let others = [
        (Bug::UnsyncedIntent, Scenario::PowerLoss),
        (Bug::UnsyncedDeletion, Scenario::PowerLoss),
        (Bug::UnsyncedPointer, Scenario::PowerLoss),
        (Bug::UnsyncedCopy, Scenario::PowerLoss),
        (Bug::UnsyncedRemoteLink, Scenario::PowerLoss),
        (Bug::UnsyncedCommit, Scenario::PowerLoss),
        (Bug::EarlyActivation, Scenario::Failovers),
        (Bug::UntrackedWrites, Scenario::Failovers),
        (Bug::NoInterlock, Scenario::Failovers),
        (Bug::NoReplyCache, Scenario::Failovers),
        (Bug::SilenceMeansGone, Scenario::Failovers),
        (Bug::LateRenameReplaces, Scenario::Contention),
        (Bug::NoDecision, Scenario::DirectoryMoves),
        (Bug::NoMoveLocks, Scenario::DirectoryMoves),
        (Bug::LocksEndWithCaller, Scenario::DirectoryMoves),
        (Bug::NoExchange, Scenario::Failovers),
        (Bug::TrustsBackReference, Scenario::Failovers),
        (Bug::SweepFrees, Scenario::LostSet),
        (Bug::QuarantineCollides, Scenario::LostSet),
        (Bug::CutoverWaitsForRenames, Scenario::Failovers),
        (Bug::ListingNotRepeated, Scenario::Failovers),
        (Bug::NoGeneration, Scenario::Restore),
        (Bug::NoGeneration, Scenario::RestoreAfterRenames),
        (Bug::NoRecovery(IntentKind::Generation), Scenario::Restore),
        (Bug::AliasIsEntry, Scenario::Failovers),
    ];
    for (bug, scenario) in others.into_iter().chain(unrecovered) {
        let fails = |seed, bug| catch_unwind(|| History::run(seed, scenario, bug, false)).is_err();
        let found = (0..30 * SEEDS)
            .map(|it| first_seed(bug) + it)
            .find(|seed| fails(*seed, Some(bug)) && !fails(*seed, None));
        println!("{bug:?}: found with seed {found:?}");
        assert!(found.is_some(), "{bug:?} was not detected");
    }
}
