//! A replica set is restored from a backup that predates migrations or renames. Each set has one brick.

use std::time::Duration;

use mortar_common::Gfid;

use super::{SPREAD, scenarios};
use crate::os::disk::{Backup, Disk};
use crate::os::scheduler::sleep;
use crate::plan::PEERS;
use crate::random::Random;
use crate::world::{TOP, World};

scenarios! {
    an_old_version_with_the_current_size_and_mtime_is_quarantined { sets: 2, replicas: 1, parts: &[SPREAD] }
    restored_pointers_follow_objects_that_migrated_between_other_sets { sets: 3, replicas: 1, parts: &[SPREAD] }
    the_root_returns_to_its_former_set_if_all_sets_are_restored { sets: 2, replicas: 1, parts: &[SPREAD] }
    a_backup_from_the_middle_of_a_migration_frees_no_file { sets: 2, replicas: 1, parts: &[SPREAD] }
    a_backup_from_the_middle_of_a_link_frees_no_file { sets: 2, replicas: 1, parts: &[SPREAD] }
}

/// Copies the bricks of the first `sets` replica sets, calls `work`, and restores the copies.
fn roll_back(world: &World, sets: usize, work: impl FnOnce()) {
    let (pool, bricks) = (&world.pool, world.pool.brick_paths());
    let back_up = || Vec::from_iter(bricks.into_iter().take(sets).map(Backup::of));
    let backups = pool.while_stopped(&PEERS[..sets], back_up);
    work();
    pool.while_stopped(&PEERS[..sets], || {
        backups.into_iter().for_each(Backup::restore)
    });
}

/// Waits until the drain of `set` has emptied it, and keeps the set in the volume.
fn finish_drain(world: &World, set: u32) {
    let remove = format!("volume remove-brick v {}", world.pool.bricks_of(set));
    world
        .pool
        .wait_for_text(PEERS[2], &format!("{remove} status"), "run 'commit'");
    world.pool.run_on(PEERS[2], &format!("{remove} stop"));
}

fn an_old_version_with_the_current_size_and_mtime_is_quarantined(world: &World, _: &mut Random) {
    // The versions differ only after the first range that is compared.
    let old = "0123456".repeat(700_000);
    let path = world.store_in(0, "/top/changed", old.as_bytes());
    world.store_in(0, "/top/same", b"same");
    roll_back(world, 1, || {
        world.drain(0);
        finish_drain(world, 0);
        let file = world.apps()[0].open(&path, libc::O_WRONLY).unwrap();
        let mtime = file.stat().unwrap().mtime;
        file.write(old.len() as u64 - 1, b"x").unwrap();
        file.set_mtime(mtime).and_then(|()| file.fsync()).unwrap();
    });
    sleep(Duration::from_secs(60));
    assert!(world.contents("/.mortar-quarantine-0").unwrap() == [old]);
    assert!(world.apps()[1].load(&path).unwrap().ends_with(b"x"));
}

fn restored_pointers_follow_objects_that_migrated_between_other_sets(
    world: &World,
    _: &mut Random,
) {
    let [app, ..] = world.apps();
    let directories = Vec::from_iter((0..8).map(|it| world.mkdir_in(1, &format!("/{it}-"))));
    for directory in &directories {
        world.store_in(1, &format!("{directory}/file"), b"kept");
    }
    // The drain prefers the emptier third set.
    Disk(PEERS[0]).fill(400 << 20);
    roll_back(world, 1, || {
        world.drain(1);
        finish_drain(world, 1);
        assert!(directories.iter().all(|it| world.set_of(it) == 2));
    });
    for directory in &directories {
        app.rename(directory, &format!("{TOP}{directory}")).unwrap();
    }
    assert_eq!(world.contents(TOP).unwrap(), ["kept"; 8]);
}

fn the_root_returns_to_its_former_set_if_all_sets_are_restored(world: &World, _: &mut Random) {
    for set in 0..2 {
        world.store_in(set, &format!("/top/{set}-"), b"kept");
    }
    roll_back(world, 2, || {
        world.drain(0);
        finish_drain(world, 0);
    });
    assert_eq!(world.contents(TOP).unwrap(), ["kept"; 2]);
}

fn a_backup_from_the_middle_of_a_migration_frees_no_file(world: &World, _: &mut Random) {
    let path = world.store_in(0, "/top/file", &vec![b'x'; 1 << 20]);
    let (source, mut backup) = (world.pool.replicas_of(0).remove(0), None);
    world.drain_and_interrupt(0, || backup = Some(Backup::of(source.path)));
    finish_drain(world, 0);
    world.apps()[0].store(&path, b"newer").unwrap();
    world
        .pool
        .while_stopped(&[source.host], || backup.unwrap().restore());
    sleep(Duration::from_secs(60));
    assert_eq!(world.contents(TOP).unwrap(), ["newer"]);
}

fn a_backup_from_the_middle_of_a_link_frees_no_file(world: &World, _: &mut Random) {
    let ([app, ..], set) = (world.apps(), world.set_of(TOP));
    let brick = world.pool.replicas_of(set).remove(0);
    // Only the link of a file in the other set creates a pointer without a name.
    let has_link_intent = || {
        let mut orphans = std::fs::read_dir(brick.path.join(".mortar/orphan")).unwrap();
        orphans.any(|it| {
            let gfid = it.unwrap().file_name().to_str().unwrap().parse::<Gfid>();
            gfid.unwrap().is_pointer()
        })
    };
    let link_and_back_up = |number: u32| {
        let file = app.open_unnamed(TOP).unwrap();
        file.write(0, format!("file {number}").as_bytes()).unwrap();
        file.fsync().unwrap();
        std::thread::scope(|scope| {
            let link = scope.spawn(|| file.link(&format!("{TOP}/{number}")).unwrap());
            while !link.is_finished() && !has_link_intent() {
                sleep(Duration::from_micros(20));
            }
            has_link_intent().then(|| (number, Backup::of(brick.path.clone())))
        })
    };
    let (number, backup) = (0..40).find_map(link_and_back_up).unwrap();
    // The set raises its generation, by which it recognizes the backup.
    sleep(Duration::from_secs(5));
    world.pool.while_stopped(&[brick.host], || backup.restore());
    let quarantine = format!("/.mortar-quarantine-{}", 1 - set);
    world.wait_for_contents(&quarantine, &[&format!("file {number}")]);
}
