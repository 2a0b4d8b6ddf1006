//! Files rot on a brick. No read, scrub, restore or drain may give up the intact replica, or hide the damage.

use std::fs;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mortar_common::FsError;

use super::snapshots::{create, run};
use super::{SPREAD, WITHOUT_CHECKSUMS, assert_fails, scenarios};
use crate::os::damage;
use crate::os::disk::corrupt;
use crate::os::scheduler::sleep;
use crate::plan::PEERS;
use crate::pool::eventually;
use crate::random::Random;
use crate::snapshot_restores::outcome_of;
use crate::workload::content;
use crate::world::World;

scenarios! {
    a_scrub_repairs_a_version_by_its_own_checksums {}
    a_read_or_a_save_repairs_a_version {}
    a_zeroed_table_is_no_source_of_a_repair {}
    a_scrub_repairs_a_zeroed_table_of_holes {}
    a_repaired_header_exposes_no_zeroed_table {}
    a_scrub_loses_nothing_to_a_truncated_backup { parts: &[WITHOUT_CHECKSUMS] }
    a_drain_keeps_the_replica_of_a_truncated_file { sets: 2, parts: &[SPREAD, WITHOUT_CHECKSUMS] }
    a_drain_does_not_copy_a_hole_that_only_the_primary_has { sets: 2, replicas: 3, parts: &[SPREAD] }
    a_drain_keeps_the_damage_that_it_finds { sets: 2, parts: &[SPREAD, WITHOUT_CHECKSUMS] }
    a_drain_waits_for_the_intact_replica { sets: 2, parts: &[SPREAD] }
    a_merge_waits_for_the_intact_replica {}
    a_save_waits_for_the_intact_replica {}
    a_version_that_is_removed_on_the_primary_is_not_saved_again {}
    a_version_that_is_removed_on_the_primary_is_read_elsewhere {}
    a_version_that_is_lost_at_a_crash_shows_no_newer_data { replicas: 1, ending: super::Ending::Damaged }
    replacing_a_stopped_brick_names_the_damage {}
    a_kept_file_that_fails_its_checksum_is_listed {}
    a_rotten_hole_entry_frees_no_kept_block { parts: &[WITHOUT_CHECKSUMS] }
    a_rotten_hole_entry_is_not_merged { parts: &[WITHOUT_CHECKSUMS] }
    a_restore_copies_no_truncated_file { parts: &[WITHOUT_CHECKSUMS] }
    a_restore_copies_no_hole_that_only_the_primary_has { replicas: 3 }
}

const BYTES: usize = 200_000;

/// Stores a file in set 0 and takes the snapshot `s`. Returns the file's path.
fn file_in_a_snapshot(world: &World) -> String {
    let path = world.store_in(0, "/top/f", &content(1, BYTES));
    create(world, "s", "");
    path
}

#[track_caller]
fn assert_intact(world: &World, path: &str) {
    world.mounts[1].drop_caches();
    assert!(world.apps()[1].load(&format!("/.snaps/s{path}")).unwrap() == content(1, BYTES));
}

/// Returns the file of the history that holds the old data, on each replica of set 0. The primary is first.
fn saved_copies(world: &World) -> Vec<PathBuf> {
    Vec::from_iter(world.pool.replicas_of(0).iter().map(|brick| {
        eventually("the data is saved", || {
            let files = fs::read_dir(brick.path.join(".mortar-history/1")).unwrap();
            files
                .map(|it| it.unwrap().path())
                .find(|it| it.metadata().unwrap().len() >= BYTES as u64)
                .ok_or(())
        })
    }))
}

/// Returns the offset of a version's table of saved blocks.
fn table_of(version: &Path) -> u64 {
    u64::from_le_bytes(*fs::read(version).unwrap().first_chunk().unwrap()).next_multiple_of(8)
}

/// Gives a file each of `sizes` in turn, and keeps its mtime.
fn resize(path: &Path, sizes: &[u64]) {
    damage::expect();
    let file = fs::File::options().write(true).open(path).unwrap();
    let mtime = file.metadata().unwrap().modified().unwrap();
    sizes.iter().for_each(|it| file.set_len(*it).unwrap());
    file.set_modified(mtime).unwrap();
}

/// Zeroes a file from `offset` on.
fn punch_from(path: &Path, offset: u64) {
    resize(path, &[offset, path.metadata().unwrap().len()]);
}

/// Empties and heals a replica of set 0. The primary is number 0.
fn refill(world: &World, replica: usize) {
    let brick = &world.pool.replicas_of(0)[replica];
    for words in ["start".to_owned(), format!("{brick} commit force")] {
        world.pool.run(&format!("reset-brick v {brick} {words}"));
    }
    world.pool.wait_healed();
}

fn a_scrub_repairs_a_version_by_its_own_checksums(world: &World, _: &mut Random) {
    let path = file_in_a_snapshot(world);
    world.apps()[0].store(&path, b"new").unwrap();
    let copies = saved_copies(world);
    let intact = fs::read(&copies[0]).unwrap();
    let table = table_of(&copies[0]);
    let faults: [&dyn Fn(&Path); 4] = [
        &|it| corrupt(it, 0),
        &|it| corrupt(it, 100_000),
        &|it| (table..table + 16).for_each(|at| corrupt(it, at)),
        &|it| punch_from(it, table),
    ];
    for copy in &copies {
        for fault in faults {
            fault(copy);
            assert!(fs::read(copy).unwrap() != intact);
            world.pool.scrub();
            assert!(copies.iter().all(|it| fs::read(it).unwrap() == intact));
            assert_intact(world, &path);
        }
    }
}

fn a_read_or_a_save_repairs_a_version(world: &World, _: &mut Random) {
    let ([app, ..], path) = (world.apps(), file_in_a_snapshot(world));
    app.store(&path, b"new").unwrap();
    let primary = &saved_copies(world)[0];
    // The commit mark, the length and the content of the header, and a block.
    for offset in [0, 16, 28, 100_000] {
        corrupt(primary, offset);
        assert_intact(world, &path);
        corrupt(primary, offset);
        app.store(&path, b"newer").unwrap();
        assert_intact(world, &path);
    }
    resize(primary, &[0]);
    app.store(&path, b"newest").unwrap();
    assert_intact(world, &path);
}

fn a_zeroed_table_is_no_source_of_a_repair(world: &World, _: &mut Random) {
    let ([app, other, _], path) = (world.apps(), file_in_a_snapshot(world));
    app.store(&path, &content(2, BYTES)).unwrap();
    let copies = saved_copies(world);
    let table = table_of(&copies[1]);
    // The primary's entry of the first block is right, but no replica can prove it.
    copies.iter().for_each(|it| corrupt(it, 5_000));
    (table..table + 8).for_each(|it| corrupt(&copies[1], it));
    assert_fails(other.load(&format!("/.snaps/s{path}")), FsError::Io);
    run(world, "delete s --now");
}

fn a_scrub_repairs_a_zeroed_table_of_holes(world: &World, _: &mut Random) {
    let [app, other, _] = world.apps();
    let file = app.open("/top/f", libc::O_CREAT | libc::O_RDWR).unwrap();
    file.write(BYTES as u64 - 1, &[0]).unwrap();
    create(world, "s", "");
    app.store("/top/f", &content(1, BYTES)).unwrap();
    for copy in saved_copies(world) {
        let table = table_of(&copy);
        (table..table + 16).for_each(|it| corrupt(&copy, it));
        world.pool.scrub();
    }
    assert!(other.load("/top/.snaps/s/f").unwrap() == vec![0; BYTES]);
}

/// The table of a large file spans more blocks than are repaired at a time.
fn a_repaired_header_exposes_no_zeroed_table(world: &World, _: &mut Random) {
    const FAR: u64 = 1 << 30;
    let [app, other, _] = world.apps();
    let file = app.open("/top/f", libc::O_CREAT | libc::O_RDWR).unwrap();
    file.write(FAR, b"old").unwrap();
    create(world, "s", "");
    file.write(FAR, b"new").unwrap();
    let copies = saved_copies(world);
    punch_from(&copies[0], 0);
    assert_eq!(other.stat("/top/.snaps/s/f").unwrap().size, FAR + 3);
    let old = other.open("/top/.snaps/s/f", libc::O_RDONLY).unwrap();
    assert_eq!(old.read_at(FAR, 3).unwrap(), &b"old"[..]);
    world.pool.scrub();
    let [repaired, intact] = [&copies[0], &copies[1]].map(|it| {
        let mut start = vec![0; 1 << 18];
        fs::File::open(it).unwrap().read_exact(&mut start).unwrap();
        start
    });
    assert!(repaired == intact);
}

fn a_scrub_loses_nothing_to_a_truncated_backup(world: &World, _: &mut Random) {
    let ([app, other, _], pool) = (world.apps(), &world.pool);
    app.store("/top/live", &content(2, 5_000)).unwrap();
    let removed = file_in_a_snapshot(world);
    app.remove(&removed).unwrap();
    resize(&saved_copies(world)[1], &[100_000]);
    resize(&pool.replicas_of(0)[1].path.join("top/live"), &[0]);
    pool.scrub();
    pool.wait_for_text(PEERS[2], "volume heal v info", "reset-brick");
    assert_intact(world, &removed);
    assert!(other.load("/top/live").unwrap() == content(2, 5_000));
    refill(world, 1);
}

fn a_drain_keeps_the_replica_of_a_truncated_file(world: &World, _: &mut Random) {
    let ([app, other, _], pool) = (world.apps(), &world.pool);
    let live = world.store_in(0, "/top/live", &content(2, 5_000));
    let removed = file_in_a_snapshot(world);
    app.remove(&removed).unwrap();
    resize(&saved_copies(world)[0], &[100_000]);
    let primary = &pool.replicas_of(0)[0].path;
    let is_live = |it: &PathBuf| it.starts_with(primary) && it.metadata().unwrap().len() == 5_000;
    resize(
        &pool.stored_files().into_iter().find(is_live).unwrap(),
        &[0],
    );
    world.drain(0);
    let drain = format!("remove-brick v {}", pool.bricks_of(0));
    sleep(Duration::from_secs(20));
    pool.volume(&format!("{drain} commit")).unwrap_err();
    pool.wait_for_text(PEERS[2], &format!("volume {drain} status"), "in size");
    refill(world, 0);
    pool.run(&format!("{drain} commit"));
    assert!(other.load(&live).unwrap() == content(2, 5_000));
    assert_intact(world, &removed);
}

fn a_drain_does_not_copy_a_hole_that_only_the_primary_has(world: &World, _: &mut Random) {
    let path = file_in_a_snapshot(world);
    world.apps()[0].remove(&path).unwrap();
    punch_from(&saved_copies(world)[0], 1 << 16);
    world.remove_set(0);
    assert_intact(world, &path);
}

fn a_drain_keeps_the_damage_that_it_finds(world: &World, _: &mut Random) {
    let ([app, ..], path) = (world.apps(), file_in_a_snapshot(world));
    app.remove(&path).unwrap();
    corrupt(&saved_copies(world)[1], 100_000);
    world.remove_set(0);
    assert_fails(app.load(&format!("/.snaps/s{path}")), FsError::Io);
    run(world, "delete s --now");
}

fn a_drain_waits_for_the_intact_replica(world: &World, _: &mut Random) {
    let (pool, data) = (&world.pool, content(1, 6 << 20));
    let path = world.store_in(0, "/top/f", &data);
    create(world, "s", "");
    world.apps()[0].remove(&path).unwrap();
    let (kept, backup) = (&saved_copies(world)[0], &pool.replicas_of(0)[1]);
    // A migration begins only while all replicas are in sync, and verifies the file first.
    world.drain_and_interrupt(0, || {
        corrupt(kept, data.len() as u64 - 1);
        pool.mortar(&format!("brick stop {backup}")).unwrap();
        sleep(Duration::from_secs(20));
        pool.mortar(&format!("brick start {backup}")).unwrap();
    });
    pool.run(&format!("remove-brick v {} commit", pool.bricks_of(0)));
    assert!(world.apps()[1].load(&format!("/.snaps/s{path}")).unwrap() == data);
}

fn a_merge_waits_for_the_intact_replica(world: &World, _: &mut Random) {
    let (pool, path) = (&world.pool, file_in_a_snapshot(world));
    overwrite_last_byte(world, &path);
    let older = saved_copies(world).swap_remove(0);
    create(world, "newer", "");
    let file = world.apps()[0].open(&path, libc::O_RDWR).unwrap();
    file.write(0, &content(2, BYTES)).unwrap();
    file.close().unwrap();
    let [primary, backup] = [0, 1].map(|it| pool.replicas_of(0).swap_remove(it));
    let folder = primary.path.join(".mortar-history/2");
    pool.while_stopped(&[backup.host], || {
        corrupt(&folder.join(older.file_name().unwrap()), 100_000);
        run(world, "delete newer --now");
        sleep(Duration::from_secs(10));
    });
    eventually("the folder is removed", || {
        (!folder.exists()).then_some(()).ok_or(())
    });
    assert_intact(world, &path);
}

fn a_save_waits_for_the_intact_replica(world: &World, _: &mut Random) {
    let (pool, path) = (&world.pool, file_in_a_snapshot(world));
    let [primary, backup] = [0, 1].map(|it| pool.replicas_of(0).swap_remove(it));
    let overwrite = || {
        let file = world.apps()[0].open(&path, libc::O_RDWR)?;
        file.write(0, &content(2, BYTES))
            .and_then(|()| file.close())
    };
    pool.while_stopped(&[backup.host], || {
        corrupt(&primary.path.join(&path[1..]), 100_000);
        assert_fails(overwrite(), FsError::Io);
    });
    pool.wait_in_sync();
    overwrite().unwrap();
    assert_intact(world, &path);
}

fn a_version_that_is_removed_on_the_primary_is_not_saved_again(world: &World, _: &mut Random) {
    let ([app, ..], path) = (world.apps(), file_in_a_snapshot(world));
    app.store(&path, &content(2, BYTES)).unwrap();
    let version = saved_copies(world).swap_remove(0);
    sleep(Duration::from_secs(5));
    damage::expect();
    let folder = fs::File::open(version.parent().unwrap()).unwrap();
    let mtime = folder.metadata().unwrap().modified().unwrap();
    fs::remove_file(version).unwrap();
    folder.set_modified(mtime).unwrap();
    eventually("the file is written", || app.store(&path, b"newer"));
    assert_intact(world, &path);
}

fn a_version_that_is_lost_at_a_crash_shows_no_newer_data(world: &World, _: &mut Random) {
    let ([app, other, _], path) = (world.apps(), file_in_a_snapshot(world));
    app.store(&path, &content(2, BYTES)).unwrap();
    let version = saved_copies(world).swap_remove(0);
    world.pool.while_killed(&[world.pool.primary_of(0)], || {
        damage::NameDamage::Cleared.inflict(version.ancestors().nth(3).unwrap(), &version);
    });
    assert_fails(other.load(&format!("/.snaps/s{path}")), FsError::Io);
}

fn a_version_that_is_removed_on_the_primary_is_read_elsewhere(world: &World, _: &mut Random) {
    let ([app, ..], path) = (world.apps(), file_in_a_snapshot(world));
    app.store(&path, &content(2, BYTES)).unwrap();
    let version = saved_copies(world).swap_remove(0);
    sleep(Duration::from_secs(5));
    damage::expect();
    fs::remove_file(version).unwrap();
    assert_intact(world, &path);
}

fn replacing_a_stopped_brick_names_the_damage(world: &World, _: &mut Random) {
    let (pool, path) = (&world.pool, file_in_a_snapshot(world));
    let [primary, backup] = [0, 1].map(|it| pool.replicas_of(0).swap_remove(it));
    let warning = "may hold their only intact version";
    assert!(
        !pool
            .run(&format!("reset-brick v {backup} start"))
            .contains(warning)
    );
    corrupt(&primary.path.join(&path[1..]), 100_000);
    assert_fails(world.apps()[1].load(&path), FsError::Io);
    let reply = pool.run(&format!(
        "replace-brick v {backup} {backup}-new commit force"
    ));
    assert!(reply.contains(warning), "{reply}");
    assert!(fs::read(backup.path.join(&path[1..])).unwrap() == content(1, BYTES));
    world.apps()[0].remove(&path).unwrap();
    run(world, "delete s --now");
}

fn a_kept_file_that_fails_its_checksum_is_listed(world: &World, _: &mut Random) {
    let (pool, path) = (&world.pool, file_in_a_snapshot(world));
    world.apps()[0].remove(&path).unwrap();
    let copies = saved_copies(world);
    sleep(Duration::from_secs(6));
    pool.scrub();
    copies.iter().for_each(|it| corrupt(it, 100_000));
    pool.scrub();
    pool.wait_for_text(PEERS[2], "volume heal v info", "data of snapshots");
    run(world, "delete s --now");
}

/// Turns the first entry of a version's table from "unsaved" into "hole", or back.
fn flip_hole_bit(version: &Path) {
    damage::expect();
    let table = table_of(version);
    let flipped = fs::read(version).unwrap()[table as usize] ^ 1;
    let file = fs::File::options().write(true).open(version).unwrap();
    let mtime = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(&[flipped], table).unwrap();
    file.set_modified(mtime).unwrap();
}

fn overwrite_last_byte(world: &World, path: &str) {
    let file = world.apps()[0].open(path, libc::O_RDWR).unwrap();
    file.write(BYTES as u64 - 1, b"x").unwrap();
    file.close().unwrap();
}

fn a_rotten_hole_entry_frees_no_kept_block(world: &World, _: &mut Random) {
    let (pool, path) = (&world.pool, file_in_a_snapshot(world));
    overwrite_last_byte(world, &path);
    let versions = saved_copies(world);
    let kept = Vec::from_iter(versions.iter().map(|it| it.with_extension("kept")));
    let assert_kept = || {
        sleep(Duration::from_secs(10));
        for file in &kept {
            assert!(fs::read(file).unwrap()[..1 << 16] == content(1, BYTES)[..1 << 16]);
        }
    };
    flip_hole_bit(&versions[0]);
    world.apps()[0].remove(&path).unwrap();
    assert_kept();
    pool.while_stopped(&[pool.replicas_of(0)[1].host], assert_kept);
    flip_hole_bit(&versions[0]);
    pool.wait_healed();
    eventually("the last block is freed", || {
        let is_freed = |it: &PathBuf| fs::read(it).unwrap().ends_with(&[0; 100]);
        kept.iter().all(is_freed).then_some(()).ok_or(())
    });
    assert_intact(world, &path);
}

fn a_rotten_hole_entry_is_not_merged(world: &World, _: &mut Random) {
    let path = file_in_a_snapshot(world);
    overwrite_last_byte(world, &path);
    let older = saved_copies(world).swap_remove(0);
    create(world, "newer", "");
    overwrite_last_byte(world, &path);
    let folder = world.pool.replicas_of(0)[0].path.join(".mortar-history/2");
    let newer = folder.join(older.file_name().unwrap());
    flip_hole_bit(&newer);
    run(world, "delete newer --now");
    sleep(Duration::from_secs(10));
    assert!(newer.exists(), "the rotten version has been merged");
    flip_hole_bit(&newer);
    eventually("the folder is removed", || {
        (!folder.exists()).then_some(()).ok_or(())
    });
    assert_intact(world, &path);
}

/// Removes `/top/f` after the snapshot `s`, and returns its content. Its data follows a hole, which a restore skips.
fn remove_sparse_file(world: &World) -> Vec<u8> {
    const HOLE_BYTES: usize = 6 << 20;
    let [app, ..] = world.apps();
    let file = app.open("/top/f", libc::O_CREAT | libc::O_RDWR).unwrap();
    file.write(HOLE_BYTES as u64, b"old").unwrap();
    create(world, "s", "");
    // The append saves the old size, so that a truncation looks like a hole too.
    file.write(HOLE_BYTES as u64 + 3, b"new").unwrap();
    app.remove("/top/f").unwrap();
    [&vec![0; HOLE_BYTES][..], b"old"].concat()
}

fn a_restore_copies_no_truncated_file(world: &World, _: &mut Random) {
    let ([app, ..], data) = (world.apps(), remove_sparse_file(world));
    resize(&saved_copies(world)[0], &[2 << 20]);
    run(world, "restore s --directory /top --no-wait");
    let job = outcome_of(world, "s").unwrap();
    assert_eq!(job["state"], "incomplete");
    assert_eq!(job["damage"]["paths"][0], "/top/f");
    assert_fails(app.stat("/top/f"), FsError::NotFound);
    refill(world, 0);
    run(world, "restore s --directory /top");
    assert!(eventually("the file is back", || app.load("/top/f")) == data);
}

fn a_restore_copies_no_hole_that_only_the_primary_has(world: &World, _: &mut Random) {
    let ([app, ..], data) = (world.apps(), remove_sparse_file(world));
    punch_from(&saved_copies(world)[0], 0);
    run(world, "restore s --directory /top");
    assert!(eventually("the file is back", || app.load("/top/f")) == data);
}
