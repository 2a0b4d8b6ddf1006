//! Migrations that are aborted, meet an rmdir, or are undone in one replica set by a backup.

use std::time::Duration;

use mortar_common::FsError;
use mortar_common::destruction::Site;

use super::{SPREAD, assert_fails, scenarios, wait_until_reached};
use crate::os::disk::Backup;
use crate::os::scheduler::{now, sleep};
use crate::plan::PEERS;
use crate::random::Random;
use crate::workload::content;
use crate::world::{TOP, World};

scenarios! {
    a_migration_whose_source_is_killed_starts_again {
        sets: 2,
        parts: &[SPREAD],
        reaches: &[Site::AbortedCopies],
    }
    migration_notices_do_not_outlast_a_stop { sets: 2, parts: &[SPREAD] }
    a_cutover_and_an_rmdir_do_not_wait_for_each_other { sets: 2, replicas: 1 }
    a_restored_set_gives_up_the_files_that_have_migrated {
        sets: 2,
        parts: &[SPREAD],
        reaches: &[Site::SupersededObject],
    }
}

fn a_migration_whose_source_is_killed_starts_again(world: &World, random: &mut Random) {
    let [_, observer, _] = world.apps();
    let (set, data) = (1 - world.set_of(TOP), content(random.next(), 1 << 20));
    let path = world.store_in(set, "/top/file", &data);
    let source = world.pool.primary_of(set);
    world.drain_and_interrupt(set, || world.pool.kill_and_restart(source));
    world.wait_until_migrated(&path, set);
    assert!(observer.load(&path).unwrap() == data);
}

/// The simulator fails on a stop that leaves a brick open.
fn migration_notices_do_not_outlast_a_stop(world: &World, random: &mut Random) {
    let (apps, pool) = (world.apps(), &world.pool);
    let (set, data) = (1 - world.set_of(TOP), content(random.next(), 1 << 20));
    let path = world.store_in(set, "/top/file", &data);
    let _open = apps
        .each_ref()
        .map(|it| it.open(&path, libc::O_RDWR).unwrap());
    let source = [pool.primary_of(set)];
    world.drain_and_interrupt(set, || pool.while_stopped(&source, || ()));
    world.wait_until_migrated(&path, set);
    assert!(apps[0].load(&path).unwrap() == data);
}

/// The drain replaces both entries with pointers, so the rmdir asks its own set about both directories.
fn a_cutover_and_an_rmdir_do_not_wait_for_each_other(world: &World, random: &mut Random) {
    let ([app, ..], set) = (world.apps(), 1 - world.set_of(TOP));
    let parent = world.mkdir_in(set, "/top/far");
    let outer = world.mkdir_in(set, &format!("{parent}/outer"));
    let inner = world.mkdir_in(set, &format!("{outer}/inner"));
    std::thread::scope(|scope| {
        let drain = scope.spawn(|| {
            world.drain(set);
            world.wait_until_migrated(&inner, set);
        });
        while !drain.is_finished() {
            let began = now();
            assert_fails(app.remove(&outer), FsError::NotEmpty);
            assert!(now() - began < Duration::from_millis(1_500));
            sleep(random.millis(0..2));
        }
    });
}

fn a_restored_set_gives_up_the_files_that_have_migrated(world: &World, _: &mut Random) {
    let ([app, observer, _], pool) = (world.apps(), &world.pool);
    let set = 1 - world.set_of(TOP);
    let [kept, changed] = ["/top/kept", "/top/changed"].map(|it| world.store_in(set, it, b"old"));
    let replicas = pool.replicas_of(set);
    let back_up = || Vec::from_iter(replicas.iter().map(|it| Backup::of(it.path.clone())));
    pool.run("stop v");
    let backups = pool.while_stopped(&PEERS, back_up);
    pool.run("start v");
    world.drain(set);
    for path in [&kept, &changed] {
        world.wait_until_migrated(path, set);
    }
    app.store(&changed, b"new").unwrap();
    pool.run(&format!("remove-brick v {} stop", pool.bricks_of(set)));
    pool.while_stopped(&PEERS, || backups.into_iter().for_each(Backup::restore));
    wait_until_reached(Site::SupersededObject);
    assert_eq!(observer.load(&kept).unwrap(), b"old");
    assert_eq!(observer.load(&changed).unwrap(), b"new");
}
