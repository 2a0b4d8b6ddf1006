//! The mount options `dirsync` and `sync`: a change is durable when it returns, although nobody calls fsync.

use std::time::Duration;

use mortar_common::FsError;

use super::{SPREAD, assert_fails, scenarios};
use crate::faults::black_out;
use crate::kernel::{App, Failed};
use crate::os::scheduler::sleep;
use crate::random::Random;
use crate::world::{TOP, World};

scenarios! {
    published_files_survive_a_blackout { mount_options: "dirsync" }
    each_change_of_names_is_durable { mount_options: "dirsync" }
    each_change_of_names_is_durable as between_sets { sets: 2, replicas: 1, parts: &[SPREAD], mount_options: "sync" }
    attributes_are_durable_with_sync { mount_options: "sync" }
    a_replayed_rename_is_durable { mount_options: "dirsync" }
    a_file_that_has_lost_data_is_not_published { mount_options: "dirsync" }
    a_lost_rename_fails_only_itself { mount_options: "dirsync", seeds: 2 }
}

/// Cuts the power of all hosts. Returns an application on a new mount, which has cached nothing.
pub(super) fn after_blackout(world: &World) -> App {
    black_out(&world.pool, Duration::from_secs(1));
    world.pool.wait_healed();
    let host = world.apps()[2].host();
    App::new(&world.pool.mount_with(host, "/v", "").unwrap())
}

fn publish(app: &App, path: &str) -> Result<(), Failed> {
    app.store("/top/part", path.as_bytes())?;
    app.rename("/top/part", path)
}

fn published_files_survive_a_blackout(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    let paths = Vec::from_iter((0..1_000).map(|it| format!("{TOP}/{it}")));
    paths.iter().for_each(|it| publish(&app, it).unwrap());
    let reader = after_blackout(world);
    for path in &paths {
        assert_eq!(reader.load(path).unwrap(), path.as_bytes());
    }
}

/// A later sync would commit the disk's whole journal, so each change gets a blackout of its own.
fn each_change_of_names_is_durable(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    let (top, sets) = (world.set_of(TOP), world.plan.sets as u32);
    let far = world.mkdir_in((top + 1) % sets, "/top/far");
    let moved = format!("{far}/moved");
    let survives = |change: Result<(), Failed>, path: &str| {
        change.unwrap();
        after_blackout(world).stat(path).is_ok()
    };
    assert!(survives(app.mkdir("/top/d"), "/top/d"));
    assert!(!survives(app.remove("/top/d"), "/top/d"));
    // With two sets, some of these files are not in the set of their directory.
    for path in (0..2 * sets).map(|it| format!("/top/{it}")) {
        assert!(survives(app.store(&path, b""), &path));
    }
    app.store("/top/0", b"data").unwrap();
    assert!(survives(app.link("/top/0", "/top/link"), "/top/link"));
    assert_eq!(app.load("/top/link").unwrap(), b"data");
    assert!(!survives(app.remove("/top/0"), "/top/0"));
    assert!(survives(app.rename("/top/link", &moved), &moved));
    assert_fails(app.stat("/top/link"), FsError::NotFound);
}

fn attributes_are_durable_with_sync(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    let stat = || after_blackout(world).stat("/top/file").unwrap();
    let open = |flags| app.open("/top/file", libc::O_WRONLY | flags).unwrap();
    app.commit("file");
    open(0).set_mode(0o600).unwrap();
    assert_eq!(stat().mode & 0o777, 0o600);
    open(0).fallocate(0, 0, 10_000).unwrap();
    assert_eq!(stat().size, 10_000);
    drop(open(libc::O_TRUNC));
    assert_eq!(stat().size, 0);
}

fn a_replayed_rename_is_durable(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    app.mount.allow_kills();
    let brick = world.pool.replicas_of(0).remove(0).path;
    app.store("/top/part", b"data").unwrap();
    std::thread::scope(|scope| {
        let renamed = scope.spawn(|| app.rename("/top/part", "/top/file"));
        while !brick.join("top/file").exists() {
            sleep(Duration::from_micros(10));
        }
        assert!(!renamed.is_finished());
        app.mount.kill_client();
        app.mount.restart_client();
        renamed.join().unwrap().unwrap();
    });
    assert_eq!(after_blackout(world).load("/top/file").unwrap(), b"data");
}

fn a_file_that_has_lost_data_is_not_published(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    publish(&app, "/top/file").unwrap();
    app.store("/top/other", b"").unwrap();
    app.store("/top/part", b"").unwrap();
    world.sync_disks();
    for path in ["/top/part", "/top/other"] {
        app.store(path, b"new").unwrap();
    }
    let reader = after_blackout(world);
    assert_fails(app.rename("/top/part", "/top/file"), FsError::Io);
    assert_fails(app.link("/top/other", "/top/link"), FsError::Io);
    assert_eq!(reader.load("/top/file").unwrap(), b"/top/file");
}

/// The blackout moves through the time between the rename and its last sync.
fn a_lost_rename_fails_only_itself(world: &World, _: &mut Random) {
    let ([app, ..], mut losses) = (world.apps(), 0);
    let brick = world.pool.replicas_of(0).remove(0).path;
    app.mkdir("/top/from").and(app.mkdir("/top/to")).unwrap();
    for step in 0..6 {
        let [from, to] = ["from", "to"].map(|it| format!("/top/{it}/{step}"));
        app.store(&from, b"").unwrap();
        std::thread::scope(|scope| {
            let renamed = scope.spawn(|| app.rename(&from, &to));
            while !brick.join(&to[1..]).exists() {
                sleep(Duration::from_micros(10));
            }
            sleep(Duration::from_micros(200) * step);
            black_out(&world.pool, Duration::ZERO);
            losses += usize::from(renamed.join().unwrap().is_err());
        });
        world.pool.wait_healed();
        for directory in [from, to] {
            app.mkdir(&format!("{directory}-later")).unwrap();
        }
    }
    assert!(losses > 0);
}
