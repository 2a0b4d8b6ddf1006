//! Verifies that every kind of change made while a replica is offline or being healed is on it
//! after the heal.
//!
//! `MORTAR_HEAL_SEED=N` repeats one round.

use std::collections::BTreeMap;

use mortar_sys::Mutex;

use super::changes::Random;
use super::disk_rig::DiskRig;
use super::generators::{GENERATORS, Scene, StepWithPayload, kind_of};

/// Number of rounds in which each change generator produces the change that the target misses.
const ROUNDS_OF_EACH: u64 = 12;
/// Number of rounds in which a directory is moved away and back.
const ROUND_TRIPS: u64 = 300;
/// Approximate number of port calls that the healer needs for one change.
const CALLS: u64 = 24;
/// Maximum number of client changes in one burst during a heal.
const BURST_MAX: u64 = 5;
/// Maximum number of attempts to find entries and files for which a change is valid.
const ATTEMPTS_MAX: usize = 1_000;

/// Logs the steps of a round and, on a panic, prints them with the command that reproduces it.
struct Round {
    seed: u64,
    test: &'static str,
    steps: Mutex<Vec<String>>,
}

impl Round {
    fn new(seed: u64, test: &'static str) -> Self {
        let steps = Mutex::default();
        Round { seed, test, steps }
    }

    fn note(&self, when: &str, (step, _): &StepWithPayload) {
        self.steps.lock().push(format!("{when}: {step:?}"));
    }
}

impl Drop for Round {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("{}", self.steps.lock().join("\n"));
            println!(
                "to repeat: MORTAR_HEAL_SEED={} cargo test --workspace --lib -- {}",
                self.seed, self.test
            );
        }
    }
}

fn seeds(count: u64) -> std::ops::Range<u64> {
    let Ok(seed) = std::env::var("MORTAR_HEAL_SEED") else {
        return 1..count + 1;
    };
    let seed = seed.parse().expect("MORTAR_HEAL_SEED is a number");
    seed..seed + 1
}

/// Creates the initial tree of one round on both bricks.
fn scene(bricks: &mut DiskRig, seed: u64) -> Scene {
    let mut scene = Scene::new(bricks.source.clone(), seed);
    for generated in scene.tree() {
        bricks.apply_to_both(generated);
    }
    scene.pick_targets();
    scene
}

#[test_macros::needs_root]
#[test]
fn every_kind_of_change_is_healed_under_concurrent_changes() {
    let mut bricks = DiskRig::new();
    let (mut first, mut later) = (BTreeMap::new(), BTreeMap::new());
    let ways = GENERATORS.len() as u64;
    for seed in seeds(ROUNDS_OF_EACH * ways) {
        let round = Round::new(seed, "every_kind_of_change");
        let mut scene = scene(&mut bricks, seed);
        let (kind, generate) = GENERATORS[(seed % ways) as usize];
        let generated = (0..ATTEMPTS_MAX).find_map(|_| {
            let generated = generate(&mut scene);
            if generated.is_none() {
                scene.pick_targets();
            }
            generated
        });
        let generated = generated.unwrap_or_else(|| panic!("cannot generate a valid {kind}"));
        assert_eq!(kind_of(&generated.0), kind);
        round.note("absent", &generated);
        bricks.apply_while_offline(generated);
        *first.entry(kind).or_insert(0) += 1;
        // Use the same generator again, and others that affect the same entries and files.
        let at = scene.random.below(CALLS) as usize;
        let mut left = scene.random.below(BURST_MAX + 1);
        let random = Random(scene.random.next());
        bricks.heal(random, &mut |calls| {
            while calls >= at && left > 0 {
                left -= 1;
                let other = scene.random.below(ways) as usize;
                let again = scene.random.below(2) == 0;
                let (kind, generate) = if again {
                    (kind, generate)
                } else {
                    GENERATORS[other]
                };
                let generated = generate(&mut scene).or_else(|| {
                    scene.pick_targets();
                    generate(&mut scene)
                });
                if let Some(generated) = generated {
                    round.note(&format!("call {calls}"), &generated);
                    *later.entry(kind).or_insert(0) += 1;
                    return Some(generated);
                }
            }
            None
        });
        bricks.assert_equal(&scene.gfids);
    }
    println!("while offline: {first:?}, during the heal: {later:?}");
    if std::env::var_os("MORTAR_HEAL_SEED").is_none() {
        let is_missed = |kind: &&str| !first.contains_key(*kind) || !later.contains_key(*kind);
        let kinds = GENERATORS.iter().map(|generate| generate.0);
        let missed: Vec<&str> = kinds.filter(is_missed).collect();
        assert!(missed.is_empty(), "never generated: {missed:?}");
    }
}

/// An entry that was dirtied again may refer to the same object although surrounding directories
/// have moved. Healing it unchecked would make a directory its own descendant on the target.
#[test_macros::needs_root]
#[test]
fn a_directory_that_leaves_and_comes_back_while_it_is_healed_is_healed() {
    let mut bricks = DiskRig::new();
    for seed in seeds(ROUND_TRIPS) {
        let round = Round::new(seed, "a_directory_that_leaves");
        let mut scene = scene(&mut bricks, seed);
        let (there, journey) = scene.round_trip();
        let generated = scene.rename_between(there).unwrap();
        round.note("absent", &generated);
        bricks.apply_while_offline(generated);
        let at = scene.random.below(CALLS) as usize;
        let mut journey = journey.into_iter();
        let random = Random(scene.random.next());
        bricks.heal(random, &mut |calls| {
            let leg = if calls >= at { journey.next() } else { None };
            let generated = scene.rename_between(leg?).unwrap();
            round.note(&format!("call {calls}"), &generated);
            Some(generated)
        });
        bricks.assert_equal(&scene.gfids);
    }
}
