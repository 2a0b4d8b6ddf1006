//! Tests of concurrent migrations and of crashes during a migration.

use super::*;

const SEEDS: u64 = 300;

/// Returns a volume of `sets` replica sets with some random files and directories, all durable.
fn populated_volume(random: &mut StdRng, sets: u32) -> Volume {
    let mut volume = Volume::new(sets, Bug::None);
    for request in 1..20 {
        let tree = volume.tree();
        let act = random_action(random, &tree);
        let gfid = volume.new_gfid(random.random_range(0..volume.sets.len()), request);
        if let Some((directory, op)) = op_of(&act, &tree, || gfid) {
            let _ = volume.run(volume.home(directory), vec![Op { op: Some(op) }], request);
        }
    }
    volume.settle();
    (0..volume.sets.len()).for_each(|set| volume.sync(set));
    volume
}

/// Two migrations overlap. They may move the same file, or move files in opposite directions.
#[test]
fn concurrent_rebalances_preserve_every_entry() {
    let mut both = 0;
    for seed in 0..SEEDS {
        let mut random = StdRng::seed_from_u64(seed);
        let mut of_second = StdRng::seed_from_u64(!seed);
        let mut volume = populated_volume(&mut random, 2 + seed as u32 % 2);
        let before = volume.tree();
        let mut second = None;
        let first = migrate_random_file(&mut volume, &mut random, &before, 101, |volume| {
            second = migrate_random_file(volume, &mut of_second, &before, 102, |_| ());
        });
        let what = format!("seed {seed}: {first:?} and {second:?}");
        both += u32::from(
            [first, second]
                .iter()
                .all(|it| matches!(it, Some((_, _, Ok(()))))),
        );
        if random.random_bool(0.5) {
            volume.cut_power(random.random_range(0..volume.sets.len()));
        }
        volume.settle();
        assert_eq!(volume.tree(), before, "{what}");
        volume.assert_no_leftovers(&what);
    }
    assert!(both > 30, "both migrations succeeded only {both} times");
}

/// The source primary crashes while it blocks requests for the file to copy the last part.
#[test]
fn file_survives_a_primary_crash_during_cutover() {
    let mut deaths = 0;
    for seed in 0..SEEDS {
        let mut random = StdRng::seed_from_u64(seed);
        let mut volume = populated_volume(&mut random, 2 + seed as u32 % 2);
        let before = volume.tree();
        let moved = migrate_random_file(&mut volume, &mut random, &before, 101, |volume| {
            volume.steps_left = Some(0);
        });
        let Some((path, _, Err(Stop::Crash))) = moved else {
            continue;
        };
        deaths += 1;
        if random.random_bool(0.5) {
            volume.cut_power(volume.home(before[&path].1));
        }
        volume.settle();
        let what = format!("seed {seed}: {path}");
        assert_eq!(volume.tree(), before, "{what}");
        volume.assert_no_leftovers(&what);
    }
    assert!(deaths > 30, "only {deaths} primaries crashed");
}

/// The source set loses power before the set that holds the directory entry learns the new home.
#[test]
fn migrated_file_is_found_through_its_forwarding_record() {
    /// An odd request number, which makes the driver delay the pointer update.
    const LATE: u64 = 101;
    let mut moves = 0;
    for seed in 0..SEEDS {
        let mut random = StdRng::seed_from_u64(seed);
        let mut volume = populated_volume(&mut random, 3);
        let before = volume.tree();
        let moved = migrate_random_file(&mut volume, &mut random, &before, LATE, |_| ());
        let Some((path, _, Ok(()))) = moved else {
            continue;
        };
        moves += 1;
        let what = format!("seed {seed}: {path}");
        assert_eq!(volume.tree(), before, "{what}, right after the migration");
        let old = volume.home(before[&path].1);
        volume.cut_power(old);
        assert_eq!(
            volume.tree(),
            before,
            "{what}, after a power loss in set {old}"
        );
        volume.settle();
        assert_eq!(volume.tree(), before, "{what}, after background work");
        volume.assert_no_leftovers(&what);
    }
    assert!(moves > 30, "only {moves} files migrated");
}
