//! An fsync keeps a new directory entry together with its object, although they are in different replica sets.

use std::time::Duration;

use mortar_common::FsError;

use super::sessions::during;
use super::synced_mounts::after_blackout;
use super::{Ending, SPREAD, assert_fails, scenarios};
use crate::kernel::App;
use crate::os::disk::{Disk, Effect, while_denied};
use crate::os::scheduler::{set_clock_error, sleep};
use crate::random::Random;
use crate::world::{TOP, World};

scenarios! {
    a_replaced_name_survives_a_power_loss_of_its_new_object { sets: 2, replicas: 1, parts: &[SPREAD], seeds: 3 }
    an_exchanged_name_survives_a_power_loss_of_its_new_object { sets: 3, replicas: 1, parts: &[SPREAD], seeds: 2 }
    a_replaced_name_survives_a_restart_and_a_power_loss { sets: 2, replicas: 1, parts: &[SPREAD], seeds: 3 }
    an_fsync_of_a_new_directory_keeps_entries_from_before_a_restart { sets: 2, replicas: 1, parts: &[SPREAD], seeds: 4 }
    an_fsync_fails_while_the_entry_is_unreadable { sets: 2, replicas: 1, parts: &[SPREAD] }
    an_fsync_fails_with_the_disk_of_the_other_set { sets: 2, replicas: 1, parts: &[SPREAD], ending: Ending::Damaged, seeds: 4 }
    an_fsync_reaches_a_set_whose_disk_is_full { sets: 2, replicas: 1, parts: &[SPREAD] }
    an_fsync_keeps_objects_that_are_migrating { sets: 2, replicas: 1, parts: &[SPREAD], seeds: 2 }
    an_fsync_reaches_other_sets_after_a_restart { sets: 2, replicas: 1, parts: &[SPREAD], seeds: 3 }
    an_fsync_of_a_file_reports_a_name_that_another_set_has_lost { sets: 2, replicas: 1, parts: &[SPREAD], ending: Ending::Damaged }
    an_fsync_of_a_directory_does_not_wait_for_synced_or_removed_files { sets: 2, replicas: 1, parts: &[SPREAD] }
    an_fsync_of_a_directory_does_not_report_an_earlier_loss { sets: 2, replicas: 1, parts: &[SPREAD] }
    an_fsync_of_a_directory_keeps_its_objects_in_other_sets { sets: 2, replicas: 1, parts: &[SPREAD] }
    an_fsync_reaches_other_sets_after_a_jump_of_the_clock { sets: 2, replicas: 1, parts: &[SPREAD], seeds: 2 }
    an_fsync_reaches_other_sets_from_a_replica_that_has_rejoined { peers: 5, sets: 2, parts: &[SPREAD] }
    an_fsync_of_a_directory_reports_objects_that_another_set_has_lost { sets: 2, replicas: 1, parts: &[SPREAD], ending: Ending::Damaged, seeds: 4 }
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
    let ([app, other, _], pool, near) = (world.apps(), &world.pool, world.set_of(TOP));
    let (replicas, far) = (
        pool.replicas_of(near),
        pool.process(pool.primary_of(1 - near)),
    );
    // The primary then knows of all new entries.
    sleep(Duration::from_secs(61));
    pool.while_stopped(&[replicas[1].host], || make_symlinks(&app, TOP));
    pool.wait_healed();
    pool.while_stopped(&[replicas[0].host], || {
        other.chmod(TOP, 0o700).unwrap();
        far.stop();
        during(|| other.fsync_dir(TOP), || far.resume()).unwrap();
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
    let reader = App::new(&world.mount_other(""));
    for dir in [TOP, &published] {
        let synced = app.fsync_dir(dir);
        if reader
            .list(dir)
            .unwrap()
            .iter()
            .filter(|it| it.starts_with("link") && reader.stat(&format!("{dir}/{it}")).is_ok())
            .count()
            < 12
        {
            assert_fails(synced, FsError::Io);
        }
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

fn an_fsync_reaches_other_sets_after_a_restart(world: &World, _: &mut Random) {
    let ([app, ..], near) = (world.apps(), world.set_of(TOP));
    let restart = |set| world.pool.kill_and_restart(world.pool.primary_of(set));
    let path = world.store_in(1 - near, "/top/file", b"data");
    restart(1 - near);
    app.open(&path, libc::O_RDONLY).unwrap().fsync().unwrap();
    assert_survive_a_blackout(world, &[path]);

    let app = App::new(&world.mount_other(""));
    let links = make_symlinks(&app, TOP);
    restart(near);
    app.fsync_dir(TOP).unwrap();
    assert_survive_a_blackout(world, &links);
}

fn an_fsync_of_a_file_reports_a_name_that_another_set_has_lost(world: &World, _: &mut Random) {
    let ([app, ..], near) = (world.apps(), world.set_of(TOP));
    let path = world.store_in(1 - near, "/top/file", b"data");
    let (file, host) = (
        app.open(&path, libc::O_WRONLY).unwrap(),
        world.pool.primary_of(near),
    );
    world.pool.power_off(host);
    world.pool.start(host);
    assert_fails(file.fsync(), FsError::Io);
    file.fsync().unwrap();
}

fn an_fsync_of_a_directory_does_not_wait_for_synced_or_removed_files(
    world: &World,
    _: &mut Random,
) {
    let ([app, ..], far) = (world.apps(), 1 - world.set_of(TOP));
    let [synced, removed] =
        ["/top/synced", "/top/removed"].map(|it| world.store_in(far, it, b"data"));
    app.rename(&synced, "/top/published").unwrap();
    app.open("/top/published", libc::O_RDONLY)
        .unwrap()
        .fsync()
        .unwrap();
    app.remove(&removed).unwrap();
    let host = world.pool.primary_of(far);
    world
        .pool
        .while_killed(&[host], || app.fsync_dir(TOP).unwrap());
}

fn an_fsync_of_a_directory_does_not_report_an_earlier_loss(world: &World, _: &mut Random) {
    let ([app, ..], far) = (world.apps(), 1 - world.set_of(TOP));
    app.remove(&world.store_in(far, "/top/file", b"data"))
        .unwrap();
    app.fsync_dir(TOP).unwrap();
    world.sync_disks();
    let host = world.pool.primary_of(far);
    world.pool.power_off(host);
    world.pool.start(host);
    for number in 0..12 {
        app.make_symlink(&format!("{TOP}/{number}"), b"release")
            .unwrap();
    }
    app.fsync_dir(TOP).unwrap();
}

/// Returns when the mounts have new sessions.
fn restart_set_of_top(world: &World) {
    let host = world.pool.primary_of(world.set_of(TOP));
    world.pool.kill_and_restart(host);
    sleep(Duration::from_secs(2));
}

/// Calls `before_rename` when the new object exists.
fn replace_and_lose_power(world: &World, before_rename: impl FnOnce()) {
    let ([app, reader, _], far) = (world.apps(), 1 - world.set_of(TOP));
    app.make_symlink("/top/current", b"old").unwrap();
    world.sync_disks();
    let new = world.create_in(far, "/top/new", |it| app.make_symlink(it, b"new").unwrap());
    before_rename();
    app.rename(&new, "/top/current").unwrap();
    let host = world.pool.primary_of(far);
    world.pool.power_off(host);
    world.pool.start(host);
    assert_eq!(reader.read_link("/top/current").unwrap(), b"new");
}

fn a_replaced_name_survives_a_power_loss_of_its_new_object(world: &World, _: &mut Random) {
    replace_and_lose_power(world, || ());
}

fn an_exchanged_name_survives_a_power_loss_of_its_new_object(world: &World, _: &mut Random) {
    let ([app, ..], near) = (world.apps(), world.set_of(TOP));
    let (other, far) = (world.mkdir_in((near + 1) % 3, "/top/other"), (near + 2) % 3);
    let host = world.pool.primary_of(far);
    for (round, (directory, is_reversed)) in [(TOP, false), (&other, false), (&other, true)]
        .into_iter()
        .enumerate()
    {
        let current = world.create_in(near, &format!("/top/current{round}-"), |it| {
            app.make_symlink(it, b"old").unwrap()
        });
        world.sync_disks();
        let new = world.create_in(far, &format!("{directory}/new{round}-"), |it| {
            app.make_symlink(it, b"new").unwrap()
        });
        let (from, to) = if is_reversed {
            (&new, &current)
        } else {
            (&current, &new)
        };
        app.rename_with(from, to, libc::RENAME_EXCHANGE).unwrap();
        world.pool.power_off(host);
        world.pool.start(host);
        sleep(Duration::from_secs(2));
        let reader = App::new(&world.mount_other(""));
        assert_eq!(reader.read_link(&current).unwrap(), b"new", "round {round}");
    }
}

fn a_replaced_name_survives_a_restart_and_a_power_loss(world: &World, _: &mut Random) {
    replace_and_lose_power(world, || restart_set_of_top(world));
}

fn an_fsync_of_a_new_directory_keeps_entries_from_before_a_restart(world: &World, _: &mut Random) {
    let ([app, ..], near) = (world.apps(), world.set_of(TOP));
    // A mkdir in the other set would sync it, so the name is chosen first.
    let published = world.create_in(near, "/top/published", |it| app.mkdir(it).unwrap());
    app.remove(&published).unwrap();
    let links = make_symlinks(&app, TOP);
    restart_set_of_top(world);
    app.mkdir(&published).unwrap();
    let moved = Vec::from_iter(links.iter().map(|it| it.replace(TOP, &published)));
    for (from, to) in links.iter().zip(&moved) {
        app.rename(from, to).unwrap();
    }
    app.fsync_dir(&published).unwrap();
    assert_survive_a_blackout(world, &moved);
}

fn an_fsync_fails_while_the_entry_is_unreadable(world: &World, _: &mut Random) {
    let ([app, ..], near) = (world.apps(), world.set_of(TOP));
    let path = world.store_in(1 - near, "/top/file", b"data");
    let file = app.open(&path, libc::O_RDONLY).unwrap();
    let pointer = world.pool.pointer_in(near, &path);
    let synced = while_denied(&pointer, || {
        [app.fsync_dir(TOP).is_ok(), file.fsync().is_ok()]
    });
    assert_eq!(synced, [false, false], "the directory, and the file");
    file.fsync().unwrap();
    assert_survive_a_blackout(world, &[path]);
}

fn an_fsync_fails_with_the_disk_of_the_other_set(world: &World, _: &mut Random) {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    let host = pool.primary_of(1 - world.set_of(TOP));
    let links = make_symlinks(&app, TOP);
    Disk(host).fail_next(Some(Effect::Sync));
    let reboot = || {
        pool.power_off(host);
        pool.start(host);
    };
    match during(|| app.fsync_dir(TOP), reboot) {
        Ok(()) => assert_survive_a_blackout(world, &links),
        failed => assert_fails(failed, FsError::Io),
    }
}

fn an_fsync_reaches_a_set_whose_disk_is_full(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    let disk = Disk(world.pool.primary_of(1 - world.set_of(TOP)));
    let links = make_symlinks(&app, TOP);
    disk.fill(0);
    app.fsync_dir(TOP).unwrap();
    assert_survive_a_blackout(world, &links);
    disk.free();
}

fn an_fsync_keeps_objects_that_are_migrating(world: &World, _: &mut Random) {
    let ([app, ..], far) = (world.apps(), 1 - world.set_of(TOP));
    world.store_in(far, "/top/large", &[1; 1 << 20]);
    let links = make_symlinks(&app, TOP);
    world.drain_and_interrupt(far, || app.fsync_dir(TOP).unwrap());
    assert_survive_a_blackout(world, &links);
}
