//! Files grow in a replica set that is nearly full (`cluster.spill-files`).

use std::time::Duration;

use mortar_common::FsError;

use super::{SPREAD, assert_fails, scenarios};
use crate::kernel::{Failed, File};
use crate::os::disk::Disk;
use crate::os::incidents::has_handed_over_since;
use crate::os::scheduler::{now, sleep};
use crate::plan::{PEERS, Part};
use crate::random::Random;
use crate::workload::content;
use crate::world::{TOP, World};

scenarios! {
    a_handover_ends_the_wait_for_space { parts: &[Part::VolumeOption("cluster.failback-delay 3")] }
    a_full_set_spills_a_growing_file { sets: 2, replicas: 1, parts: &[SPREAD] }
    a_full_set_spills_a_growing_file as replicated { sets: 2, parts: &[SPREAD, Part::Quota] }
    a_full_set_spills_an_unlinked_file { sets: 2, replicas: 1, parts: &[SPREAD] }
    a_full_set_spills_only_files_and_only_after_growth { sets: 2, replicas: 1, parts: &[SPREAD] }
    a_full_set_spills_only_where_it_is_safe_and_useful { sets: 2, parts: &[SPREAD] }
}

/// The free space of a disk on which users have a few MiB left, besides the reserve.
const ALMOST_FULL: u64 = 228 << 20;
/// The free space of a disk that is just not nearly full.
const TIGHT: u64 = 340 << 20;
const PIECE_BYTES: usize = 1 << 20;
/// More than fits on an almost full disk.
const PIECES: u64 = 8;
/// Only the first replica set has a brick on this disk, and only the second on [`OTHER_DISK`].
const DISK: Disk = Disk(PEERS[0]);
const OTHER_DISK: Disk = Disk(PEERS[2]);

fn piece(number: u64) -> Vec<u8> {
    content(number, PIECE_BYTES)
}

/// Writes [`PIECES`] pieces without a pause.
fn grow(file: &File) -> Result<(), Failed> {
    (0..PIECES).try_for_each(|it| file.write(it * PIECE_BYTES as u64, &piece(it)))
}

fn assert_has_grown(data: &[u8]) {
    assert!(data == (0..PIECES).flat_map(piece).collect::<Vec<u8>>());
}

/// Fills `disk`, and waits until its replica set has measured it.
fn fill(disk: Disk, left: u64) {
    disk.fill(left);
    sleep(Duration::from_secs(1));
}

fn a_full_set_spills_a_growing_file(world: &World, _: &mut Random) {
    let [app, observer, _] = world.apps();
    let path = world.store_in(0, "/top/file", b"saved");
    world
        .pool
        .run_on(PEERS[0], "snapshot create s v no-timestamp");
    let file = app.open(&path, libc::O_WRONLY).unwrap();
    fill(DISK, ALMOST_FULL);
    grow(&file).unwrap();
    assert_eq!(world.set_of(&path), 1);
    assert_has_grown(&observer.load(&path).unwrap());
    let saved = path.replace(TOP, "/top/.snaps/s");
    assert_eq!(observer.load(&saved).unwrap(), b"saved");
    DISK.free();
}

fn a_full_set_spills_an_unlinked_file(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    let path = world.store_in(0, "/top/file", b"");
    let file = app.open(&path, libc::O_RDWR).unwrap();
    app.remove(&path).unwrap();
    fill(DISK, ALMOST_FULL);
    grow(&file).unwrap();
    assert_has_grown(&file.read().unwrap());
    DISK.free();
}

fn a_full_set_spills_only_files_and_only_after_growth(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    let directory = world.mkdir_in(0, "/top/directory");
    let [idle, log] =
        ["idle", "log"].map(|it| world.store_in(0, &format!("{directory}/{it}"), &piece(0)));
    let file = app.open(&log, libc::O_WRONLY).unwrap();
    fill(DISK, ALMOST_FULL);
    for _ in 0..3 {
        file.write(0, b"overwritten").unwrap();
        sleep(Duration::from_secs(3));
    }
    assert_eq!([&idle, &log].map(|it| world.set_of(it)), [0, 0]);
    file.write(PIECE_BYTES as u64, b"appended").unwrap();
    for path in [&log, &idle] {
        world.wait_until_migrated(path, 0);
    }
    assert_eq!(world.set_of(&directory), 0);
    DISK.free();
}

fn a_full_set_spills_only_where_it_is_safe_and_useful(world: &World, _: &mut Random) {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    let path = world.store_in(0, "/top/file", b"");
    let file = app.open(&path, libc::O_WRONLY).unwrap();
    let assert_stays = || {
        let began = now();
        assert_fails(grow(&file), FsError::NoSpace);
        assert!(now() - began < Duration::from_secs(5), "ENOSPC came late");
        sleep(Duration::from_secs(5));
        assert_eq!(world.set_of(&path), 0);
    };
    fill(DISK, ALMOST_FULL);
    fill(OTHER_DISK, TIGHT);
    assert_stays();

    pool.run("set v cluster.spill-files off");
    OTHER_DISK.free();
    assert_stays();

    pool.while_stopped(&[OTHER_DISK.0], || {
        sleep(Duration::from_secs(3));
        pool.run("set v cluster.spill-files on");
        sleep(Duration::from_secs(1));
        assert_stays();
    });
    pool.wait_healed();
    // An application that keeps trying gets its space.
    crate::pool::eventually("the file grows", || grow(&file));
    assert_eq!(world.set_of(&path), 1);
    DISK.free();
}

/// A change that does not fit waits for fresh reports of the free space, which only a primary gets.
fn a_handover_ends_the_wait_for_space(world: &World, _: &mut Random) {
    let ([app, ..], preferred) = (world.apps(), world.pool.primary_of(0));
    world
        .pool
        .while_stopped(&[preferred], || sleep(Duration::from_secs(1)));
    world.pool.wait_healed();
    world.fill_volume();
    let began = now();
    assert!(!has_handed_over_since(Duration::ZERO));
    while !has_handed_over_since(began) {
        let called = now();
        assert_fails(app.mkdir("/top/new"), FsError::NoSpace);
        assert!(now() - called < Duration::from_millis(700));
    }
}
