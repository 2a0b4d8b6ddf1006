//! Renames between directories in different replica sets.

use std::time::Duration;

use mortar_common::FsError;
use mortar_common::destruction::Site;

use super::{SPREAD, scenarios};
use crate::faults::both_ways;
use crate::os::log::reached;
use crate::os::scheduler::sleep;
use crate::pool::eventually;
use crate::random::Random;
use crate::world::World;

scenarios! {
    a_directory_whose_rename_is_killed_has_one_name { sets: 2, seeds: 3 }
    a_request_to_an_unreachable_set_does_not_outlast_a_stop { sets: 2, replicas: 1, seeds: 2 }
    a_rename_between_sets_replaces_its_target {
        sets: 2,
        parts: &[SPREAD],
        reaches: &[Site::RenameTarget],
    }
    a_rename_that_loses_a_race_leaves_no_dentry { sets: 2, parts: &[SPREAD] }
    a_rename_that_loses_a_race_with_rmdir_keeps_the_old_name {
        sets: 2,
        parts: &[SPREAD],
        reaches: &[Site::RefusedRenameLink],
    }
}

fn a_rename_between_sets_replaces_its_target(world: &World, _: &mut Random) {
    let [app, observer, _] = world.apps();
    let [from, to] = [0, 1].map(|set| world.mkdir_in(set, &format!("/in{set}-")) + "/file");
    app.store(&from, b"new").unwrap();
    app.store(&to, b"old").unwrap();
    app.rename(&from, &to).unwrap();
    assert_eq!(observer.load(&to).unwrap(), b"new");
    assert_eq!(observer.load(&from).unwrap_err().error, FsError::NotFound);
}

/// The winner's rename recalls the old name while the loser's kernel has it locked.
fn a_rename_that_loses_a_race_leaves_no_dentry(world: &World, random: &mut Random) {
    let apps = world.apps();
    let source = world.mkdir_in(0, "/source");
    let target = world.mkdir_in(1, "/target");
    for round in 0..12 {
        let from = world.store_in(0, &format!("{source}/{round}-"), b"data");
        // A mount lets its kernel cache only names that nobody else has changed lately.
        sleep(Duration::from_secs(15));
        std::thread::scope(|scope| {
            for (number, app) in apps.iter().enumerate() {
                let from = &from;
                let to = format!("{target}/{round}-{number}");
                let delay = Duration::from_micros(random.within(0..2_000));
                scope.spawn(move || {
                    drop(app.stat(from));
                    sleep(delay);
                    drop(app.rename(from, &to));
                });
            }
        });
        for app in &apps {
            assert_eq!(app.stat(&from).unwrap_err().error, FsError::NotFound);
        }
    }
}

fn a_rename_that_loses_a_race_with_rmdir_keeps_the_old_name(world: &World, random: &mut Random) {
    let [app, remover, observer] = world.apps();
    let source = world.mkdir_in(0, "/source");
    for round in (0..50).take_while(|_| !reached().contains(&Site::RefusedRenameLink)) {
        let from = world.store_in(0, &format!("{source}/{round}-"), b"data");
        let directory = world.mkdir_in(1, &format!("/{round}-"));
        let (to, delay) = (
            format!("{directory}/file"),
            random.millis(0..1 << (round % 5)),
        );
        let (renamed, removed) = std::thread::scope(|scope| {
            let renamed = scope.spawn(|| app.rename(&from, &to));
            sleep(delay);
            let removed = remover.remove(&directory);
            (renamed.join().unwrap(), removed)
        });
        assert_ne!(renamed.is_ok(), removed.is_ok(), "{renamed:?}, {removed:?}");
        let path = if renamed.is_ok() { to } else { from };
        assert_eq!(observer.load(&path).unwrap(), b"data");
        assert_eq!(observer.stat(&path).unwrap().nlink, 1);
    }
}

/// The caller dies while the old name is being recalled, after the new one was committed.
fn a_directory_whose_rename_is_killed_has_one_name(world: &World, _: &mut Random) {
    let [app, observer, _] = world.apps();
    let [from, to] = [0, 1].map(|set| world.mkdir_in(set, &format!("/in{set}-")));
    let directory = world.mkdir_in(1, &format!("{from}/directory"));
    app.store(&format!("{directory}/file"), b"data").unwrap();
    sleep(Duration::from_secs(12));
    observer.list(&directory).unwrap();
    app.kill();
    let renamed = app.rename(&directory, &format!("{to}/directory"));
    sleep(Duration::from_secs(5));
    assert_eq!(world.contents("").unwrap(), ["data"], "{renamed:?}");
}

/// The simulator fails on a stop that leaves a brick open.
fn a_request_to_an_unreachable_set_does_not_outlast_a_stop(world: &World, random: &mut Random) {
    let [app, observer, _] = world.apps();
    let dirs = [0, 1].map(|set| world.mkdir_in(set, &format!("/in{set}-")));
    let hosts = [0, 1].map(|set| world.pool.primary_of(set));
    for (round, stopped) in [0, 1, 0, 1].into_iter().enumerate() {
        let from = world.store_in(0, &format!("{}/{round}-", dirs[0]), b"data");
        let to = format!("{}/{round}", dirs[1]);
        std::thread::scope(|scope| {
            let cut = both_ways(hosts[1], world.pool.hosts);
            scope.spawn(|| app.rename(&from, &to));
            sleep(random.millis(10..3_000));
            world.pool.while_stopped(&[hosts[stopped]], || drop(cut));
        });
        eventually("the file has one name", || {
            match [&from, &to].map(|it| observer.load(it).ok()) {
                [Some(data), None] | [None, Some(data)] if data == b"data" => Ok(()),
                seen => Err(seen),
            }
        });
    }
}
