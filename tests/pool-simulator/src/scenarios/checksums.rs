//! The checksums themselves are damaged or turned off, or a change meets damage before it is found.

use std::fs;
use std::time::Duration;

use libc::{O_CREAT, O_RDWR};
use mortar_common::FsError;
use mortar_common::destruction::Site;

use super::{Ending, SPREAD, WITHOUT_CHECKSUMS, assert_fails, scenarios};
use crate::kernel::{App, Failed};
use crate::os::damage::{self, Damage, NameDamage};
use crate::os::disk::corrupt;
use crate::os::scheduler::sleep;
use crate::plan::{OTHER_CLIENT, Part};
use crate::pool::{Replica, eventually};
use crate::random::Random;
use crate::workload::content;
use crate::world::World;

scenarios! {
    a_damaged_log_brings_back_no_stale_block { ending: Ending::Damaged }
    a_damaged_log_brings_back_no_stale_block as three_replicas { replicas: 3 }
    a_lost_log_brings_back_no_stale_block {}
    a_stale_replica_supplies_only_what_matches_the_checksum { ending: Ending::Damaged }
    a_crash_lets_no_stale_replica_undo_a_write {}
    a_power_loss_of_the_backup_undoes_no_write {}
    a_truncation_is_repaired_after_a_restart {}
    a_kill_cuts_off_no_append {}
    a_crash_frees_no_file_that_has_long_lost_its_name { replicas: 1, ending: Ending::Damaged }
    a_removal_frees_a_file_that_was_healed_without_its_name {}
    a_heal_ends_although_its_target_has_lost_a_cached_directory {}
    a_heal_ends_although_its_target_has_lost_a_cached_file { seeds: 6 }
    a_damaged_checksum_does_not_stall_a_drain_after_a_kill { sets: 2 }
    a_reset_keeps_the_only_intact_copy_as_a_stray {}
    a_damaged_file_does_not_hasten_a_replacement {}
    a_file_that_is_cut_while_it_grows_keeps_its_synced_data {}
    a_lost_directory_that_is_still_open_is_not_empty {}
    a_snapshot_shows_a_file_that_the_primary_has_lost { seeds: 3 }
    a_file_that_is_cut_during_a_blackout_keeps_its_synced_data {}
    a_removed_directory_leaves_nothing_on_a_replica_that_had_lost_it {}
    a_heal_forgets_a_removed_directory_that_its_target_had_lost {}
    a_kill_after_a_truncation_is_no_damage {}
    a_blackout_after_a_scrub_is_no_damage {}
    an_object_that_one_replica_has_lost_is_found_through_its_pointer {
        sets: 2,
        parts: &[SPREAD, Part::VolumeOption("cluster.failback-delay 3")],
    }
    a_block_that_is_damaged_during_a_crash_is_not_adopted {}
    a_read_during_a_write_is_no_damage { seeds: 3 }
    a_false_hole_is_not_copied {}
    a_removal_leaves_no_handle_of_a_stray { seeds: 3 }
    a_change_evicts_no_damaged_backup {}
    a_bad_block_in_a_small_file_does_not_fail_a_heals_target { reaches: &[Site::PartlyCoveredBlock] }
    a_scrub_covers_no_replicas_that_differ { parts: &[WITHOUT_CHECKSUMS], ending: Ending::Damaged }
    a_truncation_that_removes_the_checksums_survives_a_kill {}
    a_new_file_does_not_replace_one_that_the_primary_has_lost { ending: Ending::Damaged }
}

fn a_damaged_log_brings_back_no_stale_block(world: &World, _: &mut Random) {
    let ([app, other, _], pool) = (world.apps(), &world.pool);
    let write = |seed| {
        let file = app.open("/top/image", O_CREAT | O_RDWR).unwrap();
        (0..8).for_each(|it| file.write(it << 22, &content(seed, 4_096)).unwrap());
        file.fsync().and_then(|()| file.close()).unwrap();
        sleep(Duration::from_secs(35));
    };
    write(1);
    let replicas = pool.replicas_of(0);
    let hosts = Vec::from_iter(replicas.iter().map(|it| it.host));
    let gfid = damage::gfid_of(&replicas[0].path.join("top/image"));
    let log = replicas[0].path.join(format!(".mortar/digest/log/{gfid}"));
    let read = || {
        let file = other.open("/top/image", libc::O_RDONLY);
        let seen = file.and_then(|it| it.read_at(7 << 22, 4_096));
        seen.map(|it| assert!(it == content(2, 4_096), "a read has returned stale data"))
    };
    pool.while_stopped(&hosts[1..2], || {
        write(2);
        pool.run("stop v");
        corrupt(&log, log.metadata().unwrap().len() - 1);
        pool.run("start v force");
    });
    pool.wait_in_sync();
    match world.plan.replicas {
        2 => drop(read()),
        _ => eventually("the block is read", read),
    }
}

/// The primary's data is intact, and the backup's matches the checksums from before the log.
fn a_lost_log_brings_back_no_stale_block(world: &World, _: &mut Random) {
    let pool = &world.pool;
    let file = world.apps()[0].open(IMAGE, O_CREAT | O_RDWR).unwrap();
    let write = |pages: std::ops::Range<u64>, seed| {
        pages.for_each(|it| file.write(it << 22, &content(seed, 4_096)).unwrap());
        file.fsync().unwrap();
        sleep(Duration::from_secs(35));
    };
    // So few pages of checksums need no log.
    write(0..4, 1);
    write(4..8, 1);
    let replicas = pool.replicas_of(0);
    pool.while_stopped(&[replicas[1].host], || {
        write(0..8, 2);
        pool.while_stopped(&[replicas[0].host], || {
            match fs::remove_dir_all(replicas[0].path.join(".mortar/digest/log")) {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                removed => removed.unwrap(),
            }
        });
    });
    pool.wait_healed();
    assert!(read_image(world, 7 << 22, 4_096).unwrap() == content(2, 4_096));
}

const IMAGE: &str = "/top/image";
const IMAGE_BYTES: usize = 1 << 20;

/// Stores [`IMAGE`], and waits until its checksums are synced. Returns the primary and the backup.
fn store_image(world: &World) -> [Replica; 2] {
    world.apps()[0]
        .store(IMAGE, &content(1, IMAGE_BYTES))
        .unwrap();
    sleep(Duration::from_secs(35));
    [0, 1].map(|it| world.pool.replicas_of(0).swap_remove(it))
}

fn image_in(replica: &Replica) -> std::path::PathBuf {
    replica.path.join(&IMAGE[1..])
}

/// Overwrites the start of [`IMAGE`].
fn overwrite(world: &World, bytes: &[u8]) -> crate::kernel::File {
    let file = world.apps()[0].open(IMAGE, O_RDWR).unwrap();
    file.write(0, bytes).unwrap();
    file
}

fn read_image(world: &World, offset: u64, len: usize) -> Result<Vec<u8>, Failed> {
    world.mounts[1].drop_caches();
    world.apps()[1]
        .open(IMAGE, libc::O_RDONLY)?
        .read_at(offset, len as u32)
}

/// The backup has missed the first block, and has the only intact copy of the second.
fn a_stale_replica_supplies_only_what_matches_the_checksum(world: &World, _: &mut Random) {
    let (pool, [primary, backup]) = (&world.pool, store_image(world));
    let mut new = content(1, 8_192);
    new[..4_096].fill(2);
    pool.run("heal v disable");
    pool.while_stopped(&[backup.host], || {
        overwrite(world, &new).fsync().unwrap();
        sleep(Duration::from_secs(35));
        [0, 4_096]
            .into_iter()
            .for_each(|it| corrupt(&image_in(&primary), it));
    });
    sleep(Duration::from_secs(5));
    assert!(read_image(world, 4_096, 4_096).unwrap() == new[4_096..]);
    assert_fails(read_image(world, 0, 4_096), FsError::Io);
    pool.run("heal v enable");
    pool.wait_in_sync();
    pool.while_stopped(&[primary.host], || {
        assert_fails(read_image(world, 0, 4_096), FsError::Io);
    });
}

/// The primary's checksum is as old as the backup's data.
fn a_crash_lets_no_stale_replica_undo_a_write(world: &World, _: &mut Random) {
    let (pool, [primary, backup]) = (&world.pool, store_image(world));
    pool.while_stopped(&[backup.host], || {
        overwrite(world, &[2; 4_096]).fsync().unwrap();
        pool.kill_and_restart(primary.host);
    });
    pool.wait_healed();
    assert!(read_image(world, 0, 4_096).unwrap() == [2; 4_096]);
}

/// The primary's page cache has the write, and the backup verifies the older data.
fn a_power_loss_of_the_backup_undoes_no_write(world: &World, _: &mut Random) {
    let pool = &world.pool;
    store_image(world);
    for byte in 2..6 {
        let [primary, backup] = [0, 1].map(|it| pool.replicas_of(0)[it].host);
        let _file = overwrite(world, &vec![byte; IMAGE_BYTES]);
        pool.while_killed(&[primary], || pool.power_off(backup));
        pool.start(backup);
        pool.wait_healed();
        assert!(read_image(world, 0, IMAGE_BYTES).unwrap() == vec![byte; IMAGE_BYTES]);
        sleep(Duration::from_secs(35));
    }
}

fn a_truncation_is_repaired_after_a_restart(world: &World, random: &mut Random) {
    let (pool, [primary, _]) = (&world.pool, store_image(world));
    pool.while_killed(pool.joined(), || {
        Damage::Truncation.inflict((primary.host, &primary.path), &image_in(&primary), random);
    });
    pool.wait_healed();
    pool.scrub();
    assert!(fs::read(image_in(&primary)).unwrap() == content(1, IMAGE_BYTES));
}

/// The kill raises the backup's data version of the file, so it cannot prove itself current.
fn a_damaged_checksum_does_not_stall_a_drain_after_a_kill(world: &World, random: &mut Random) {
    let (pool, data) = (&world.pool, content(1, IMAGE_BYTES));
    world.apps()[0].store(IMAGE, &data).unwrap();
    sleep(Duration::from_secs(5));
    let set = world.set_of(IMAGE);
    let [primary, backup] = [0, 1].map(|it| pool.replicas_of(set).swap_remove(it));
    Damage::FlippedChecksum.inflict((primary.host, &primary.path), &image_in(&primary), random);
    pool.while_killed(&[backup.host], || ());
    pool.wait_healed();
    world.remove_set(set);
    assert!(read_image(world, 0, IMAGE_BYTES).unwrap() == data);
}

/// The directory is not emptied, and has the only intact copy of a block that nobody has read.
fn a_reset_keeps_the_only_intact_copy_as_a_stray(world: &World, _: &mut Random) {
    let (pool, [primary, backup]) = (&world.pool, store_image(world));
    corrupt(&image_in(&primary), 200_000);
    pool.run(&format!("reset-brick v {backup} start"));
    pool.run(&format!("reset-brick v {backup} {backup} commit force"));
    pool.wait_in_sync();
    assert_fails(read_image(world, 0, IMAGE_BYTES), FsError::Io);
    let strays = fs::read_dir(backup.path.join(".mortar/stray")).unwrap();
    let mut copies = strays.flat_map(|it| fs::read(it.unwrap().path().join(&IMAGE[1..])));
    let intact = copies.next().unwrap();
    assert!(intact == content(1, IMAGE_BYTES));
    world.apps()[0].remove(IMAGE).unwrap();
    world.apps()[0].store(IMAGE, &intact).unwrap();
}

/// The removal of a file of the same age makes the crash recovery examine its handle.
fn a_crash_frees_no_file_that_has_long_lost_its_name(world: &World, _: &mut Random) {
    let ([app, ..], brick) = (world.apps(), world.pool.replicas_of(0).swap_remove(0));
    app.mkdir("/top/other").unwrap();
    for path in [
        "/top/lost",
        "/top/other/removed",
        "/top/other/1",
        "/top/other/2",
    ] {
        app.store(path, path.as_bytes()).unwrap();
    }
    sleep(Duration::from_secs(35));
    let gfid = damage::gfid_of(&brick.path.join("top/lost"));
    NameDamage::Removed.inflict(&brick.path, &brick.path.join("top/lost"));
    sleep(Duration::from_secs(70));
    app.store("/top/other/1", b"").unwrap();
    sleep(Duration::from_secs(35));
    app.remove("/top/other/removed").unwrap();
    world.pool.kill_and_restart(brick.host);
    app.load("/top/other/2").unwrap();
    let mut buckets = fs::read_dir(brick.path.join(".mortar/handle")).unwrap();
    assert!(buckets.any(|it| it.unwrap().path().join(gfid.to_string()).exists()));
}

/// The crash recovery frees the backup's copy, and a scrub has it healed before the directory is.
fn a_removal_frees_a_file_that_was_healed_without_its_name(world: &World, _: &mut Random) {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    app.mkdir("/top/directory").unwrap();
    for name in ["1", "2", "3"] {
        app.store(&format!("/top/directory/{name}"), b"data")
            .unwrap();
    }
    sleep(Duration::from_secs(5));
    let backup = pool.replicas_of(0).swap_remove(1);
    pool.while_stopped(&[backup.host], || {
        NameDamage::Cleared.inflict(&backup.path, &backup.path.join("top/directory/1"));
        // The heal copies the file, but has no record of its name.
        app.store("/top/directory/1", b"new").unwrap();
    });
    pool.wait_in_sync();
    app.empty("/top/directory")
        .and_then(|()| app.remove("/top/directory"))
        .unwrap();
    eventually("the file is freed", || {
        (pool.orphans() == 0).then_some(()).ok_or(())
    });
}

fn a_heal_ends_although_its_target_has_lost_a_cached_directory(world: &World, _: &mut Random) {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    app.mkdir("/top/directory").unwrap();
    for name in ["directory/file", "1", "2", "3"] {
        app.store(&format!("/top/{name}"), b"data").unwrap();
    }
    sleep(Duration::from_secs(5));
    let backup = pool.replicas_of(0).swap_remove(1);
    NameDamage::Cleared.inflict(&backup.path, &backup.path.join("top/directory"));
    for (from, to) in [("directory/file", "file"), ("file", "directory/file")] {
        app.rename(&format!("/top/{from}"), &format!("/top/{to}"))
            .unwrap();
        sleep(Duration::from_secs(1));
        pool.wait_healed();
    }
    eventually("the backup has the file again", || {
        pool.volume("bitrot v scrub ondemand")?;
        sleep(Duration::from_secs(2));
        let path = backup.path.join("top/directory/file");
        crate::os::scheduler::observe(|| std::fs::read(path).map_err(|it| it.to_string()))
    });
}

fn a_heal_ends_although_its_target_has_lost_a_cached_file(world: &World, _: &mut Random) {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    // Too large to be healed in one step with its name.
    let data = content(1, 1 << 20);
    app.store("/top/file", &data).unwrap();
    for name in ["1", "2", "3"] {
        app.store(&format!("/top/{name}"), b"data").unwrap();
    }
    sleep(Duration::from_secs(5));
    let backup = pool.replicas_of(0).swap_remove(1);
    NameDamage::Cleared.inflict(&backup.path, &backup.path.join("top/file"));
    app.rename("/top/file", "/top/renamed").unwrap();
    sleep(Duration::from_secs(1));
    pool.wait_healed();
    let path = backup.path.join("top/renamed");
    assert!(crate::os::scheduler::observe(|| fs::read(path)).unwrap() == data);
}

/// The digest on the disk still has the old size.
fn a_kill_cuts_off_no_append(world: &World, _: &mut Random) {
    let (pool, end) = (&world.pool, IMAGE_BYTES as u64);
    store_image(world);
    let file = overwrite(world, &[2; 4_096]);
    file.write(end, &[3; 4_096]).unwrap();
    pool.while_killed(pool.joined(), || ());
    pool.wait_healed();
    assert!(read_image(world, end, 4_096).unwrap() == [3; 4_096]);
}

fn a_block_that_is_damaged_during_a_crash_is_not_adopted(world: &World, _: &mut Random) {
    let (pool, [primary, _]) = (&world.pool, store_image(world));
    overwrite(world, &content(1, 4_096)).fsync().unwrap();
    pool.while_killed(pool.joined(), || corrupt(&image_in(&primary), 900_000));
    pool.wait_healed();
    sleep(Duration::from_secs(5));
    assert!(read_image(world, 0, IMAGE_BYTES).unwrap() == content(1, IMAGE_BYTES));
}

/// A false alarm fails the history.
fn a_read_during_a_write_is_no_damage(world: &World, _: &mut Random) {
    store_image(world);
    let open = || {
        world.apps()[0]
            .open(IMAGE, O_RDWR | libc::O_DIRECT)
            .unwrap()
    };
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let file = open();
            (1..=1_000).for_each(|it| file.write(0, &content(it, 8_192)).unwrap());
        });
        for _ in 0..2 {
            let file = open();
            scope.spawn(move || (0..1_500).for_each(|_| drop(file.read_at(0, 8_192).unwrap())));
        }
        writer.join().unwrap();
    });
    assert!(read_image(world, 0, 8_192).unwrap() == content(1_000, 8_192));
}

fn a_false_hole_is_not_copied(world: &World, _: &mut Random) {
    let (pool, [primary, backup]) = (&world.pool, store_image(world));
    let file = fs::File::options()
        .write(true)
        .open(image_in(&primary))
        .unwrap();
    let hole = rustix::fs::FallocateFlags::PUNCH_HOLE | rustix::fs::FallocateFlags::KEEP_SIZE;
    damage::expect();
    rustix::fs::fallocate(&file, hole, 0, IMAGE_BYTES as u64).unwrap();
    pool.run(&format!(
        "replace-brick v {backup} {backup}-new commit force"
    ));
    eventually("the old brick has left", || {
        (pool.bricks().len() == 2).then_some(()).ok_or(())
    });
    pool.wait_healed();
    for replica in pool.replicas_of(0) {
        assert!(fs::read(image_in(&replica)).unwrap() == content(1, IMAGE_BYTES));
    }
}

fn a_change_evicts_no_damaged_backup(world: &World, random: &mut Random) {
    let (pool, [_, backup]) = (&world.pool, store_image(world));
    let epoch = pool.epoch();
    Damage::Truncation.inflict((backup.host, &backup.path), &image_in(&backup), random);
    let copy = world.apps()[0].open("/top/copy", O_CREAT | O_RDWR).unwrap();
    overwrite(world, &content(1, 100))
        .copy_on_bricks(&copy, IMAGE_BYTES as u64)
        .unwrap();
    copy.fsync().unwrap();
    sleep(Duration::from_secs(5));
    assert_eq!(pool.epoch(), epoch);
    assert!(fs::read(image_in(&backup)).unwrap() == content(1, IMAGE_BYTES));
}

fn a_scrub_covers_no_replicas_that_differ(world: &World, _: &mut Random) {
    let (pool, [primary, _]) = (&world.pool, store_image(world));
    corrupt(&image_in(&primary), 900_000);
    pool.run("bitrot v enable");
    pool.scrub();
    assert_fails(read_image(world, 0, IMAGE_BYTES), FsError::Io);
}

fn a_truncation_that_removes_the_checksums_survives_a_kill(world: &World, _: &mut Random) {
    let ([app, other, _], pool) = (world.apps(), &world.pool);
    app.store("/top/f", &content(1, 200_000)).unwrap();
    sleep(Duration::from_secs(35));
    pool.run("bitrot v disable");
    sleep(Duration::from_secs(2));
    app.store("/top/f", b"new").unwrap();
    pool.while_killed(pool.joined(), || ());
    assert_eq!(
        eventually("the file is read", || other.load("/top/f")),
        b"new"
    );
}

fn a_new_file_does_not_replace_one_that_the_primary_has_lost(world: &World, _: &mut Random) {
    let ([app, other, _], replicas) = (world.apps(), world.pool.replicas_of(0));
    app.store("/top/f", b"precious").unwrap();
    sleep(Duration::from_secs(35));
    // The next lookup does not verify the directory again.
    other.stat("/top/absent").unwrap_err();
    NameDamage::Removed.inflict(&replicas[0].path, &replicas[0].path.join("top/f"));
    drop(other.store("/top/f", b"new"));
    sleep(Duration::from_secs(30));
    let kept = fs::read(replicas[1].path.join("top/f"));
    assert_eq!(kept.unwrap(), b"precious");
}

/// A directory or a file loses its gfid on the backup. It is removed, while still open, before that is noticed.
fn a_removal_leaves_no_handle_of_a_stray(world: &World, _: &mut Random) {
    let app = &world.apps()[0];
    for damaged in ["top/outer/inner", "top/outer/inner/file"] {
        app.mkdir("/top/outer").unwrap();
        app.mkdir("/top/outer/inner").unwrap();
        app.store("/top/outer/inner/file", b"data").unwrap();
        sleep(Duration::from_secs(35));
        let backup = world.pool.replicas_of(0).swap_remove(1);
        world.pool.while_stopped(&[backup.host], || {
            NameDamage::LostGfid.inflict(&backup.path, &backup.path.join(damaged));
        });
        world.pool.wait_healed();
        let file = app.open("/top/outer/inner/file", O_RDWR).unwrap();
        for path in ["/top/outer/inner/file", "/top/outer/inner", "/top/outer"] {
            app.remove(path).unwrap();
        }
        world.pool.wait_healed();
        file.close().unwrap();
    }
}

/// The truncation changes the checksum of the last block, but no byte that a heal would send.
fn a_kill_after_a_truncation_is_no_damage(world: &World, _: &mut Random) {
    const SIZE: usize = 177_109;
    let ([app, other, _], pool) = (world.apps(), &world.pool);
    let data = content(1, 200_000);
    app.store("/top/f", &data).unwrap();
    sleep(Duration::from_secs(35));
    let replicas = pool.replicas_of(0);
    let file = app.open("/top/f", O_RDWR).unwrap();
    file.truncate(SIZE as u64).unwrap();
    file.close().unwrap();
    pool.kill_and_restart(replicas[1].host);
    pool.wait_healed();
    sleep(Duration::from_secs(5));
    pool.while_stopped(&[replicas[0].host], || {
        assert!(other.load("/top/f").unwrap() == data[..SIZE]);
    });
}

/// The set of the object is asked for its gfid, and never for a name in the damaged directory.
fn an_object_that_one_replica_has_lost_is_found_through_its_pointer(world: &World, _: &mut Random) {
    let ([app, other, _], pool) = (world.apps(), &world.pool);
    let set = 1 - world.set_of("/top");
    for damage in [NameDamage::LostGfid, NameDamage::Cleared] {
        let file = world.store_in(set, &format!("/top/file-{damage:?}"), b"data");
        let directory = world.mkdir_in(set, &format!("/directory-{damage:?}"));
        for path in [&file, &directory] {
            sleep(Duration::from_secs(35));
            let primary = pool.replicas_of(set).swap_remove(0);
            let mut places = world.places_of(path).into_iter();
            let place = places.find(|it| it.starts_with(&primary.path)).unwrap();
            pool.run("stop v");
            damage.inflict(&primary.path, &place);
            pool.run("start v");
            pool.wait_in_sync();
            eventually("the damaged brick is the primary", || {
                (pool.primary_of(set) == primary.host)
                    .then_some(())
                    .ok_or(())
            });
            world.mounts.iter().for_each(|it| it.drop_caches());
            other.stat(path).unwrap();
            pool.wait_healed();
        }
        assert_eq!(other.load(&file).unwrap(), b"data");
        app.remove(&directory).unwrap();
    }
}

/// The bricks have not synced as a whole, so the primary cannot tell this from a lost append.
fn a_file_that_is_cut_during_a_blackout_keeps_its_synced_data(world: &World, _: &mut Random) {
    let ([app, other, _], pool) = (world.apps(), &world.pool);
    let files = [("top/small", 30_000), ("top/large", 2_500_000)];
    for (path, size) in files {
        let file = app.open(&format!("/{path}"), O_CREAT | O_RDWR).unwrap();
        file.write(0, &content(1, size)).unwrap();
        file.fsync().and_then(|()| file.close()).unwrap();
    }
    // The checksums are written back, but the bricks do not become idle.
    for _ in 0..10 {
        app.store("/top/busy", b"").unwrap();
        sleep(Duration::from_millis(250));
    }
    let replicas = pool.replicas_of(0);
    for (path, _) in files {
        let file = fs::File::options()
            .write(true)
            .open(replicas[0].path.join(path));
        file.unwrap().set_len(1_000).unwrap();
    }
    world.sync_disks();
    replicas.iter().for_each(|it| pool.power_off(it.host));
    replicas.iter().for_each(|it| pool.start(it.host));
    pool.wait_healed();
    for (path, size) in files {
        let seen = other.load(&format!("/{path}")).unwrap();
        assert!(seen == content(1, size), "{path} has {} bytes", seen.len());
    }
}

fn a_removed_directory_leaves_nothing_on_a_replica_that_had_lost_it(world: &World, _: &mut Random) {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    let backup = pool.replicas_of(0).swap_remove(1);
    for damage in NameDamage::ALL {
        app.mkdir("/top/outer").unwrap();
        app.mkdir("/top/outer/inner").unwrap();
        sleep(Duration::from_secs(5));
        let place = backup.path.join("top/outer/inner");
        let handle = backup.path.join(damage::handle_of(&place));
        damage.inflict(&backup.path, &place);
        app.remove("/top/outer/inner").unwrap();
        app.remove("/top/outer").unwrap();
        assert!(!handle.is_symlink(), "{damage:?} has left a handle");
        pool.wait_healed();
    }
}

fn a_heal_forgets_a_removed_directory_that_its_target_had_lost(world: &World, _: &mut Random) {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    let backup = pool.replicas_of(0).swap_remove(1);
    // With fewer files, the brick would count as emptied.
    (0..200).for_each(|it| app.store(&format!("/top/{it}"), b"").unwrap());
    for damage in NameDamage::ALL {
        app.mkdir("/top/outer").unwrap();
        app.mkdir("/top/outer/inner").unwrap();
        app.store("/top/outer/inner/file", b"data").unwrap();
        sleep(Duration::from_secs(5));
        let place = backup.path.join("top/outer/inner");
        let handle = backup.path.join(damage::handle_of(&place));
        pool.while_stopped(&[backup.host], || {
            damage.inflict(&backup.path, &place);
            app.empty("/top/outer")
                .and_then(|()| app.remove("/top/outer"))
                .unwrap();
        });
        pool.wait_healed();
        let is_left = damage == NameDamage::MovedToLostAndFound && handle.is_symlink();
        assert!(!is_left, "{damage:?} has left a handle");
    }
}

/// The mount knows the directory, and so does not look it up in its parent.
fn a_lost_directory_that_is_still_open_is_not_empty(world: &World, _: &mut Random) {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    app.mkdir("/top/lost").unwrap();
    app.store("/top/lost/f", b"data").unwrap();
    let inside = pool.mount_with(OTHER_CLIENT, "/v/top/lost", "").unwrap();
    sleep(Duration::from_secs(65));
    let primary = pool.replicas_of(0).swap_remove(0);
    NameDamage::Removed.inflict(&primary.path, &primary.path.join("top/lost"));
    assert_eq!(App::new(&inside).load("/f").unwrap(), b"data");
    pool.wait_healed();
}

/// The snapshot has saved the names of the directory, and reads the file by its gfid.
fn a_snapshot_shows_a_file_that_the_primary_has_lost(world: &World, _: &mut Random) {
    let ([app, other, _], pool) = (world.apps(), &world.pool);
    app.mkdir("/top/d").unwrap();
    app.store("/top/d/f", b"data").unwrap();
    pool.mortar("snapshot create s v no-timestamp").unwrap();
    app.rename("/top/d/f", "/top/d/g").unwrap();
    sleep(Duration::from_secs(5));
    let primary = pool.replicas_of(0).swap_remove(0);
    NameDamage::Cleared.inflict(&primary.path, &primary.path.join("top/d/g"));
    pool.run("stop v");
    pool.run("start v");
    assert_eq!(other.load("/top/.snaps/s/d/f").unwrap(), b"data");
    pool.wait_healed();
    crate::snapshots::delete_all(world);
}

/// The old brick has the only intact copy of another file, which nobody has read.
fn a_damaged_file_does_not_hasten_a_replacement(world: &World, _: &mut Random) {
    let ([app, other, _], pool) = (world.apps(), &world.pool);
    let data = content(1, 300_000);
    for path in ["/top/lost", "/top/intact"] {
        app.store(path, &data).unwrap();
    }
    sleep(Duration::from_secs(5));
    let [old, backup] = [0, 1].map(|it| pool.replicas_of(0).swap_remove(it));
    for (replica, path) in [
        (&old, "top/lost"),
        (&backup, "top/lost"),
        (&backup, "top/intact"),
    ] {
        corrupt(&replica.path.join(path), 200_000);
    }
    assert_fails(other.load("/top/lost"), FsError::Io);
    let reply = pool.run(&format!("replace-brick v {old} {old}-new commit force"));
    assert!(other.load("/top/intact").unwrap() == data);
    assert!(reply.contains("remove the 1 damaged files"), "{reply}");
    app.remove("/top/lost").unwrap();
    eventually("the old brick has left", || {
        match pool.replicas_of(0).len() {
            2 => Ok(()),
            count => Err(format!("{count} replicas")),
        }
    });
    pool.wait_healed();
    pool.scrub();
    for replica in pool.replicas_of(0) {
        assert!(fs::read(replica.path.join("top/intact")).unwrap() == data);
    }
}

/// The intact replica is longer than its checksums record, and so does not verify its blocks.
fn a_file_that_is_cut_while_it_grows_keeps_its_synced_data(world: &World, _: &mut Random) {
    let ([app, other, _], pool) = (world.apps(), &world.pool);
    let (data, synced) = (content(1, 20_000), 10_000);
    let file = app.open("/top/log", O_CREAT | O_RDWR).unwrap();
    file.write(0, &data[..synced]).unwrap();
    file.fsync().unwrap();
    for offset in (synced..data.len()).step_by(1_000) {
        file.write(offset as u64, &data[offset..offset + 1_000])
            .unwrap();
        sleep(Duration::from_millis(250));
    }
    file.close().unwrap();
    let replicas = pool.replicas_of(0);
    let path = replicas[0].path.join("top/log");
    let on_primary = fs::File::options().write(true).open(path);
    on_primary.unwrap().set_len(1_000).unwrap();
    world.sync_disks();
    replicas.iter().for_each(|it| pool.power_off(it.host));
    replicas.iter().for_each(|it| pool.start(it.host));
    pool.wait_healed();
    let seen = other.load("/top/log").unwrap();
    assert!(seen.starts_with(&data[..synced]), "{} bytes", seen.len());
}

/// The disks may keep the new blocks, and lose the file's new version. A false alarm fails the history.
fn a_blackout_after_a_scrub_is_no_damage(world: &World, _: &mut Random) {
    let (pool, replicas) = (&world.pool, store_image(world));
    for byte in 2..6 {
        pool.scrub();
        sleep(Duration::from_secs(35));
        // The bricks store their dirty span now, so that nothing syncs the next write.
        world.apps()[0].store("/top/other", b"").unwrap();
        let _file = overwrite(world, &[byte; 65_536]);
        replicas.iter().for_each(|it| pool.power_off(it.host));
        replicas.iter().for_each(|it| pool.start(it.host));
        pool.wait_healed();
    }
    pool.scrub();
}

/// The backup has not confirmed a sync, so the heal sends the new file again, in one step.
fn a_bad_block_in_a_small_file_does_not_fail_a_heals_target(world: &World, _: &mut Random) {
    let (pool, backup) = (&world.pool, world.pool.replicas_of(0).swap_remove(1));
    let (data, place) = (content(1, 5_000), backup.path.join("top/small"));
    sleep(Duration::from_secs(5));
    world.apps()[0].store("/top/small", &data).unwrap();
    pool.while_killed(&[backup.host], || {
        crate::os::bad_blocks::add(backup.host, &place, 4_096);
        sleep(Duration::from_secs(1));
    });
    pool.wait_healed();
    assert!(fs::read(place).unwrap() == data);
}
