//! An rmdir between replica sets removes the directory first, and then its entry. No fault leaves only the entry.

use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use mortar_common::placement::SetIndex;
use mortar_common::pointer::HOME_XATTR;
use mortar_common::{FsError, Pointer};
use rustix::fs::XattrFlags;

use super::restores::roll_back;
use super::{Ending, SPREAD, assert_fails, scenarios};
use crate::kernel::App;
use crate::os::disk::Disk;
use crate::os::scheduler::sleep;
use crate::os::steps::{self, Sprung, Step};
use crate::pool::{PATIENCE, eventually};
use crate::random::Random;
use crate::world::{TOP, World};

scenarios! {
    an_interrupted_rmdir_leaves_no_dangling_entry { sets: 2, replicas: 1, parts: &[SPREAD], seeds: 2 }
    a_power_loss_after_an_rmdir_leaves_no_dangling_entry { sets: 2, replicas: 1, parts: &[SPREAD], seeds: 2 }
    an_rmdir_without_room_for_a_snapshot_removes_nothing { sets: 2, replicas: 1, parts: &[SPREAD] }
    an_rmdir_that_was_given_up_hides_no_later_loss { sets: 2, replicas: 1, parts: &[SPREAD], ending: Ending::Damaged }
    a_drain_waits_for_an_interrupted_rmdir { sets: 2, replicas: 1, parts: &[SPREAD], seeds: 4 }
    an_interrupted_rmdir_ends_beside_its_directory { sets: 2, replicas: 1, parts: &[SPREAD] }
    an_rmdir_that_recovery_completes_succeeds { sets: 2, parts: &[SPREAD], seeds: 3 }
    a_refused_rmdir_is_not_completed_later { sets: 2, replicas: 1, parts: &[SPREAD] }
}

/// Durably creates a directory in another set than its entry.
fn far_directory(world: &World) -> String {
    let path = world.mkdir_in(1 - world.set_of(TOP), "/top/far");
    world.sync_disks();
    path
}

fn wait_until_top_is_empty(world: &World) {
    let reader = App::new(&world.mount_other(""));
    eventually("the entry is gone", || match reader.list(TOP) {
        Ok(names) if names.is_empty() => Ok(()),
        listed => Err(listed),
    });
}

/// Stops the server of the directory `path` once it has removed that. Then kills the caller, and runs `fault`.
fn interrupt_rmdir(world: &World, caller: &App, path: &str, fault: impl FnOnce()) {
    let server = world
        .pool
        .process(world.pool.primary_of(world.set_of(path)));
    std::thread::scope(|scope| {
        // The outcome is unknown to the caller.
        scope.spawn(|| drop(caller.remove(path)));
        let sprung = steps::wait_for(Step::DirectoryRemoval, 1, vec![server], PATIENCE);
        assert!(matches!(sprung, Sprung::By(_)));
        caller.kill();
        fault();
    });
}

fn an_interrupted_rmdir_leaves_no_dangling_entry(world: &World, _: &mut Random) {
    let ([app, ..], pool, path) = (world.apps(), &world.pool, far_directory(world));
    let [near, far] = [TOP, &path].map(|it| pool.primary_of(world.set_of(it)));
    interrupt_rmdir(world, &app, &path, || {
        pool.power_off(near);
        pool.process(far).resume();
        pool.start(near);
    });
    wait_until_top_is_empty(world);
}

/// The new primary removes the entry before the client retransmits its request.
fn an_rmdir_that_recovery_completes_succeeds(world: &World, _: &mut Random) {
    let ([app, ..], pool, path) = (world.apps(), &world.pool, far_directory(world));
    let [near, far] = [TOP, &path].map(|it| pool.primary_of(world.set_of(it)));
    std::thread::scope(|scope| {
        let removed = scope.spawn(|| app.remove(&path));
        let sprung = steps::wait_for(Step::DirectoryRemoval, 1, vec![pool.process(far)], PATIENCE);
        assert!(matches!(sprung, Sprung::By(_)));
        app.mount.freeze();
        pool.while_killed(&[near], || {
            pool.process(far).resume();
            wait_until_top_is_empty(world);
            app.mount.thaw();
            removed.join().unwrap().unwrap();
        });
    });
}

fn a_drain_waits_for_an_interrupted_rmdir(world: &World, random: &mut Random) {
    let ([app, ..], pool, path) = (world.apps(), &world.pool, far_directory(world));
    let (near, far) = (world.set_of(TOP), pool.primary_of(world.set_of(&path)));
    let drain = format!("remove-brick v {}", pool.bricks_of(near));
    pool.run(&format!("{drain} start"));
    interrupt_rmdir(world, &app, &path, || {
        // The mount gives the call up, and the migration of the parent begins.
        sleep(random.millis(600..900));
        pool.kill_and_restart(far);
    });
    pool.wait_for_text(
        pool.hosts[0],
        &format!("volume {drain} status"),
        "completed",
    );
    wait_until_top_is_empty(world);
}

/// A migration can leave a pointer in the set of its own directory for a moment.
fn an_interrupted_rmdir_ends_beside_its_directory(world: &World, _: &mut Random) {
    let ([app, ..], pool, path) = (world.apps(), &world.pool, far_directory(world));
    let (near, far) = (
        world.set_of(TOP),
        pool.process(pool.primary_of(world.set_of(&path))),
    );
    let (host, symlink) = (pool.primary_of(near), pool.pointer_in(near, &path));
    let pointer = Pointer::from_text(std::fs::read_link(&symlink).unwrap().as_os_str().as_bytes());
    let home = Pointer::home_xattr_value(SetIndex(near), &pointer.unwrap().remote_name);
    interrupt_rmdir(world, &app, &path, || {
        pool.while_killed(&[host], || {
            far.resume();
            rustix::fs::lsetxattr(&symlink, HOME_XATTR, &home, XattrFlags::empty()).unwrap();
        });
    });
    wait_until_top_is_empty(world);
}

fn a_power_loss_after_an_rmdir_leaves_no_dangling_entry(world: &World, _: &mut Random) {
    let ([app, ..], pool, path) = (world.apps(), &world.pool, far_directory(world));
    let near = pool.primary_of(world.set_of(TOP));
    app.remove(&path).unwrap();
    pool.power_off(near);
    pool.start(near);
    wait_until_top_is_empty(world);
}

fn a_refused_rmdir_is_not_completed_later(world: &World, _: &mut Random) {
    let ([app, ..], pool, path) = (world.apps(), &world.pool, far_directory(world));
    let (near, file) = (pool.primary_of(world.set_of(TOP)), format!("{path}/file"));
    app.store(&file, b"data").unwrap();
    assert_fails(app.remove(&path), FsError::NotEmpty);
    app.remove(&file).unwrap();
    pool.power_off(near);
    pool.start(near);
    sleep(Duration::from_secs(10));
    App::new(&world.mount_other("")).stat(&path).unwrap();
}

fn an_rmdir_without_room_for_a_snapshot_removes_nothing(world: &World, _: &mut Random) {
    let ([app, ..], pool, path) = (world.apps(), &world.pool, far_directory(world));
    let near = pool.primary_of(world.set_of(TOP));
    pool.run_on(near, "snapshot create s v no-timestamp");
    Disk(near).fill(1 << 20);
    sleep(Duration::from_secs(3));
    assert_fails(app.remove(&path), FsError::NoSpace);
    Disk(near).free();
    App::new(&world.mount_other("")).stat(&path).unwrap();
}

fn an_rmdir_that_was_given_up_hides_no_later_loss(world: &World, _: &mut Random) {
    let ([app, caller, _], pool, near) = (world.apps(), &world.pool, world.set_of(""));
    let mut path = String::new();
    roll_back(world, 1 - near, || {
        path = world.create_in(1 - near, "/far", |it| app.mkdir(it).unwrap());
        app.store(&format!("{path}/file"), b"data").unwrap();
        let far = pool.primary_of(1 - near);
        caller.stat(&path).unwrap();
        pool.while_killed(&[far], || {
            std::thread::scope(|scope| {
                scope.spawn(|| caller.remove(&path).unwrap_err());
                sleep(Duration::from_millis(100));
                caller.kill();
            });
            sleep(Duration::from_secs(5));
        });
    });
    pool.kill_and_restart(pool.primary_of(near));
    pool.wait_healed();
    sleep(Duration::from_secs(5));
    let report = pool.wait_for_text(
        pool.hosts[0],
        "volume check v",
        &format!("{path} - dangling"),
    );
    assert!(
        report.contains("create a file of that name and remove that"),
        "{report}"
    );
    let curer = App::new(&world.mount_other(""));
    curer.store(&path, b"").unwrap();
    curer.remove(&path).unwrap();
    assert!(
        !pool
            .text_on(pool.hosts[0], "volume check v")
            .contains(&path)
    );
}
