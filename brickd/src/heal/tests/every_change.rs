//! Verifies that every kind of change made while a replica is offline or being healed is on it
//! after the heal.
//!
//! `MORTAR_HEAL_SEED=N` repeats one round.

use std::collections::BTreeMap;
use std::sync::Mutex;

use super::bricks::Bricks;
use super::changes::Random;
use super::kinds::{Made, Scene, WAYS, kind_of};

/// Number of rounds in which each change generator produces the change that the target misses.
const ROUNDS_OF_EACH: u64 = 12;
/// Number of rounds in which a directory is moved away and back.
const JOURNEYS: u64 = 300;
/// Approximate number of port calls that the healer needs for one change.
const CALLS: u64 = 24;
/// Maximum number of client changes in one burst during a heal.
const BURST_MAX: u64 = 5;
/// Maximum number of attempts to find entries and files for which a change is valid.
const TURNS_MAX: usize = 1_000;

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

    fn note(&self, when: &str, (step, _): &Made) {
        self.steps.lock().unwrap().push(format!("{when}: {step:?}"));
    }
}

impl Drop for Round {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let steps = self.steps.lock().map(|steps| steps.join("\n"));
            println!("{}", steps.unwrap_or_default());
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
fn scene(bricks: &mut Bricks, seed: u64) -> Scene {
    let mut scene = Scene::new(bricks.source.clone(), seed);
    for made in scene.tree() {
        bricks.both(made);
    }
    scene.turn();
    scene
}

#[test_macros::needs_root]
#[test]
fn every_kind_of_change_is_healed_also_when_more_changes_meanwhile() {
    let mut bricks = Bricks::new();
    let (mut first, mut later) = (BTreeMap::new(), BTreeMap::new());
    let ways = WAYS.len() as u64;
    for seed in seeds(ROUNDS_OF_EACH * ways) {
        let round = Round::new(seed, "every_kind_of_change");
        let mut scene = scene(&mut bricks, seed);
        let (kind, way) = WAYS[(seed % ways) as usize];
        let made = (0..TURNS_MAX).find_map(|_| {
            let made = way(&mut scene);
            if made.is_none() {
                scene.turn();
            }
            made
        });
        let made = made.unwrap_or_else(|| panic!("cannot generate a valid {kind}"));
        assert_eq!(kind_of(&made.0), kind);
        round.note("absent", &made);
        bricks.alone(made);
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
                let (kind, way) = if again { (kind, way) } else { WAYS[other] };
                let made = way(&mut scene).or_else(|| {
                    scene.turn();
                    way(&mut scene)
                });
                if let Some(made) = made {
                    round.note(&format!("call {calls}"), &made);
                    *later.entry(kind).or_insert(0) += 1;
                    return Some(made);
                }
            }
            None
        });
        bricks.assert_equal(&scene.gfids);
    }
    println!("while offline: {first:?}, during the heal: {later:?}");
    if std::env::var_os("MORTAR_HEAL_SEED").is_none() {
        let is_missed = |kind: &&str| !first.contains_key(*kind) || !later.contains_key(*kind);
        let kinds = WAYS.iter().map(|way| way.0);
        let missed: Vec<&str> = kinds.filter(is_missed).collect();
        assert!(missed.is_empty(), "never generated: {missed:?}");
    }
}

/// An entry that was dirtied again may refer to the same object although surrounding directories
/// have moved. Healing it unchecked would make a directory its own descendant on the target.
#[test_macros::needs_root]
#[test]
fn a_directory_that_leaves_and_comes_back_while_it_is_healed_is_healed() {
    let mut bricks = Bricks::new();
    for seed in seeds(JOURNEYS) {
        let round = Round::new(seed, "a_directory_that_leaves");
        let mut scene = scene(&mut bricks, seed);
        let (there, journey) = scene.journey();
        let made = scene.go(there).unwrap();
        round.note("absent", &made);
        bricks.alone(made);
        let at = scene.random.below(CALLS) as usize;
        let mut journey = journey.into_iter();
        let random = Random(scene.random.next());
        bricks.heal(random, &mut |calls| {
            let leg = if calls >= at { journey.next() } else { None };
            let made = scene.go(leg?).unwrap();
            round.note(&format!("call {calls}"), &made);
            Some(made)
        });
        bricks.assert_equal(&scene.gfids);
    }
}
