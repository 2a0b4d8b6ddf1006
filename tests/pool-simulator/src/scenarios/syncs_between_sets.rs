//! An fsync keeps a new directory entry together with its object, although they are in different replica sets.

use std::time::Duration;

use mortar_common::FsError;

use super::synced_mounts::after_blackout;
use super::{Ending, QUICK_EVICTION, SPREAD, assert_fails, scenarios};
use crate::kernel::App;
use crate::os::scheduler::{set_clock_error, sleep};
use crate::random::Random;
use crate::world::{TOP, World};

scenarios! {
    an_fsync_of_a_directory_keeps_its_objects_in_other_sets { sets: 2, replicas: 1, parts: &[SPREAD] }
    an_fsync_reaches_other_sets_after_a_jump_of_the_clock { sets: 2, replicas: 1, parts: &[SPREAD], seeds: 2 }
    an_fsync_reaches_other_sets_from_a_replica_that_has_rejoined { peers: 5, sets: 2, parts: &[SPREAD, QUICK_EVICTION], seeds: 2 }
    an_fsync_of_a_directory_reports_objects_that_another_set_has_lost { sets: 2, replicas: 1, parts: &[SPREAD], ending: Ending::Damaged }
    an_fsync_of_a_directory_does_not_wait_for_the_set_of_old_entries { sets: 2, replicas: 1, parts: &[SPREAD] }
}

/// Creates enough symlinks that some are in another set than `dir`, and that a power loss rarely keeps all.
fn make_symlinks(app: &App, dir: &str) -> Vec<String> {
    let paths = Vec::from_iter((0..24).map(|it| format!("{dir}/link{it}")));
    for path in &paths {
        app.make_symlink(path, b"release").unwrap();
    }
    paths
}

fn assert_survive_a_blackout(world: &World, paths: &[String]) {
    let reader = after_blackout(world);
    for path in paths {
        reader.stat(path).unwrap();
    }
}

fn an_fsync_of_a_directory_keeps_its_objects_in_other_sets(world: &World, _: &mut Random) {
    let [app, other, _] = world.apps();
    let staging = world.mkdir_in(world.set_of(TOP), "/top/staging");
    for dir in [TOP, &staging] {
        let paths = Vec::from_iter((0..8).map(|it| format!("{TOP}/{}-{it}", dir.len())));
        for (number, path) in paths.iter().enumerate() {
            let new = format!("{dir}/new");
            match number % 2 {
                0 => app.make_symlink(&new, b"release").unwrap(),
                _ => app.store(&new, b"").unwrap(),
            }
            app.rename(&new, path).unwrap();
        }
        // The first may report the last blackout.
        other
            .fsync_dir(TOP)
            .or_else(|_| other.fsync_dir(TOP))
            .unwrap();
        assert_survive_a_blackout(world, &paths);
    }
}

fn an_fsync_reaches_other_sets_after_a_jump_of_the_clock(world: &World, _: &mut Random) {
    let ([app, ..], far) = (world.apps(), 1 - world.set_of(TOP));
    let advance = |secs| {
        for host in world.pool.joined() {
            set_clock_error(*host, secs);
        }
    };
    let links = make_symlinks(&app, TOP);
    advance(1_000);
    app.fsync_dir(TOP).unwrap();
    assert_survive_a_blackout(world, &links);

    let path = world.store_in(far, "/top/file", b"data");
    advance(2_000);
    app.open(&path, libc::O_RDONLY).unwrap().fsync().unwrap();
    assert_survive_a_blackout(world, &[path]);
}

fn an_fsync_reaches_other_sets_from_a_replica_that_has_rejoined(world: &World, _: &mut Random) {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    let near = world.set_of(TOP);
    let (replicas, busy) = (
        pool.replicas_of(near),
        world.store_in(1 - near, "/top/busy", b""),
    );
    std::thread::scope(|scope| {
        let sync = scope.spawn(|| {
            let links = pool.while_stopped(&[replicas[1].host], || make_symlinks(&app, TOP));
            pool.wait_healed();
            pool.while_stopped(&[replicas[0].host], || app.fsync_dir(TOP).unwrap());
            links
        });
        // An idle set would sync by itself.
        let file = app.open(&busy, libc::O_WRONLY).unwrap();
        while !sync.is_finished() {
            file.write(0, b"busy").unwrap();
            sleep(Duration::from_millis(100));
        }
        assert_survive_a_blackout(world, &sync.join().unwrap());
    });
}

fn an_fsync_of_a_directory_reports_objects_that_another_set_has_lost(
    world: &World,
    _: &mut Random,
) {
    let ([_, app, _], near) = (world.apps(), world.set_of(TOP));
    let host = world.pool.primary_of(1 - near);
    let published = world.mkdir_in(near, "/top/published");
    for link in &make_symlinks(&app, TOP)[..12] {
        app.rename(link, &link.replace(TOP, &published)).unwrap();
    }
    world.pool.power_off(host);
    world.pool.start(host);
    for dir in [TOP, &published] {
        assert_fails(app.fsync_dir(dir), FsError::Io);
        app.fsync_dir(dir).unwrap();
    }
}

fn an_fsync_of_a_directory_does_not_wait_for_the_set_of_old_entries(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    let host = world.pool.primary_of(1 - world.set_of(TOP));
    make_symlinks(&app, TOP);
    sleep(Duration::from_secs(330));
    world
        .pool
        .while_killed(&[host], || app.fsync_dir(TOP).unwrap());
}
