//! Both peers of a pool of two continue in a partition.

use std::path::Path;
use std::time::Duration;

use mortar_common::FsError;
use mortar_common::destruction::Site;
use mortar_proto::data::LockType;
use serde_json::Value;

use super::{NO_LEASES, QUICK_EVICTION, assert_fails, scenarios};
use crate::kernel::{App, File};
use crate::os::scheduler::sleep;
use crate::plan::{PEERS, Part};
use crate::pool::eventually;
use crate::random::Random;
use crate::split_brain::{VERSIONS_DIR, partition};
use crate::workload::content;
use crate::world::World;

scenarios! {
    a_merge_keeps_the_removals_of_both_sides { peers: 2, reaches: &[Site::MergedRemoval] }
    a_chosen_version_reaches_all_names_of_its_file {
        peers: 2,
        reaches: &[Site::LinkedConflict],
    }
    an_interrupted_merge_starts_its_copy_again { peers: 2, reaches: &[Site::StagedCopy] }
    restarts_in_a_partition_neither_lose_changes_nor_cause_conflicts { peers: 2, seeds: 2 }
    a_merge_restores_what_a_power_loss_took_from_one_side { peers: 2, parts: &[QUICK_EVICTION] }
    a_quota_survives_the_removal_of_its_directory_on_one_side { peers: 2 }
    a_quota_stays_on_a_directory_that_the_other_side_created_anew { peers: 2 }
    a_lock_from_the_other_side_is_lost { peers: 2, seeds: 2 }
    a_lock_from_the_other_side_is_lost as in_two_sets { peers: 2, sets: 2 }
    a_lock_from_before_the_partition_is_kept { peers: 2 }
    a_lock_that_an_idle_mount_released_on_the_other_side_is_free { peers: 2, sets: 2, mount_options: NO_LEASES, seeds: 2 }
    no_mount_keeps_the_pages_of_the_discarded_side {
        peers: 2,
        parts: &[Part::VolumeOption("cluster.split-unit volume")],
    }
    the_chosen_side_replaces_the_other {
        peers: 2,
        parts: &[Part::VolumeOption("cluster.split-unit volume")],
        reaches: &[Site::DiscardedSide, Site::HealTarget],
    }
}

/// Calls `change` on each side of a partition, with the side's number.
pub(super) fn diverge(world: &World, change: impl Fn(&App, usize) + Sync) {
    sleep(Duration::from_secs(1));
    let (_cut, change) = (partition(), &change);
    std::thread::scope(|scope| {
        for (side, app) in world.apps().into_iter().take(2).enumerate() {
            scope.spawn(move || change(&app, side));
        }
    });
}

fn a_merge_keeps_the_removals_of_both_sides(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    for name in ["0", "1", "kept"] {
        app.store(&format!("/top/{name}"), b"data").unwrap();
    }
    diverge(world, |app, side| {
        app.remove(&format!("/top/{side}")).unwrap()
    });
    eventually("both files are gone", || match app.list("/top").unwrap() {
        names if names == ["kept"] => Ok(()),
        names => Err(names),
    });
}

fn a_chosen_version_reaches_all_names_of_its_file(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    // Whichever side survives, one of the two files gets the saved version.
    for file in 0..2 {
        app.store(&format!("/top/{file}"), b"old").unwrap();
        app.link(&format!("/top/{file}"), &format!("/top/{file}-link"))
            .unwrap();
    }
    diverge(world, |app, side| {
        app.store(&format!("/top/{side}"), b"the bigger version")
            .unwrap();
        app.store(&format!("/top/{}", 1 - side), b"smaller")
            .unwrap();
    });
    for file in 0..2 {
        world
            .pool
            .run(&format!("heal v split-brain bigger-file /top/{file}"));
        for path in [format!("/top/{file}"), format!("/top/{file}-link")] {
            assert_eq!(app.load(&path).unwrap(), b"the bigger version");
        }
    }
}

fn the_chosen_side_replaces_the_other(world: &World, random: &mut Random) {
    diverge(world, |app, side| {
        app.store(&format!("/top/{side}"), b"data").unwrap()
    });
    world
        .pool
        .wait_for_text(PEERS[0], "volume status v", "split-brain");
    let chosen = random.any(world.pool.replicas_of(0)).unwrap();
    world
        .pool
        .run(&format!("heal v split-brain source-brick {chosen}"));
    world.pool.wait_healed();
    for app in world.apps() {
        assert_eq!(app.list("/top").unwrap(), [chosen.host.0.to_string()]);
    }
}

/// After a restart, both sides are in epochs of the same number. The first side's changes overtake those of
/// the second, so that some file has the same position in both.
fn no_mount_keeps_the_pages_of_the_discarded_side(world: &World, _: &mut Random) {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    let paths = Vec::from_iter((0..24).map(|it| format!("/top/{it}")));
    paths.iter().for_each(|it| app.store(it, b"-").unwrap());
    let mtime = app.stat("/top").unwrap().mtime;
    diverge(world, |app, side| {
        app.commit("standalone");
        pool.while_stopped(&[PEERS[side]], || ());
        let files = Vec::from_iter(paths.iter().map(|it| app.open(it, libc::O_WRONLY).unwrap()));
        let write =
            |file: &File, times| (0..times).for_each(|_| file.write(0, &[side as u8]).unwrap());
        write(&files[0], 12 * side);
        files.iter().for_each(|it| write(it, 2 - side));
        files
            .into_iter()
            .for_each(|it| it.set_mtime(mtime).unwrap());
        paths.iter().for_each(|it| drop(app.load(it).unwrap()));
    });
    pool.wait_for_text(PEERS[0], "volume status v", "split-brain");
    pool.run(&format!(
        "heal v split-brain source-brick {}",
        pool.bricks()[0]
    ));
    sleep(REUNION);
    for path in &paths {
        assert_eq!(world.apps()[1].load(path).unwrap(), [0], "{path}");
    }
}

fn an_interrupted_merge_starts_its_copy_again(world: &World, random: &mut Random) {
    let (replicas, data) = (world.pool.replicas_of(0), content(random.next(), 1 << 20));
    diverge(world, |app, side| {
        app.store(&format!("/top/{side}"), &data).unwrap()
    });
    let is_copying = |brick: &Path| {
        let mut entries = std::fs::read_dir(brick.join(".split-brain"))
            .into_iter()
            .flatten();
        entries.any(|it| it.unwrap().path().extension() == Some("part".as_ref()))
    };
    let fenced = loop {
        match replicas.iter().position(|it| is_copying(&it.path)) {
            Some(survivor) => break replicas[1 - survivor].host,
            None => sleep(Duration::from_micros(200)),
        }
    };
    world.pool.kill_and_restart(fenced);
    world.pool.wait_healed();
    for side in 0..2 {
        assert!(world.apps()[0].load(&format!("/top/{side}")).unwrap() == data);
    }
}

fn restarts_in_a_partition_neither_lose_changes_nor_cause_conflicts(world: &World, _: &mut Random) {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    for name in [
        "changed0", "changed1", "moved0", "moved1", "removed0", "removed1", "shared",
    ] {
        app.commit(name);
    }
    diverge(world, |app, side| {
        let path = |name| format!("/top/{name}{side}");
        // Each side writes the shared file at another point: before its restarts, or after them.
        let share =
            |turn| (side == turn).then(|| app.store("/top/shared", &b"ab"[side..]).unwrap());
        share(0);
        app.store(&path("changed"), b"new").unwrap();
        app.remove(&path("removed")).unwrap();
        pool.while_stopped(&[PEERS[side]], || ());
        app.rename(&path("moved"), &path("renamed")).unwrap();
        pool.kill_and_restart(PEERS[side]);
        app.list("/top").unwrap();
        app.commit(&format!("late{side}"));
        share(1);
    });
    pool.run("heal v split-brain bigger-file /top/shared");
    world.wait_for_contents(
        "/top",
        &["ab", "late0", "late1", "moved0", "moved1", "new", "new"],
    );
    assert!(!app.list("/top").unwrap().concat().contains("moved"));
}

/// Both sides have the write from before the partition, so neither logs it as its own. Only one syncs it.
/// It must end up in the file, or in a conflict.
fn a_merge_restores_what_a_power_loss_took_from_one_side(world: &World, _: &mut Random) {
    const PATH: &str = "/top/file";
    let ([app, _, reader], pool) = (world.apps(), &world.pool);
    let [old, new] = ["o", "n"].map(|letter| letter.repeat(64 << 10));
    app.store(PATH, old.as_bytes()).unwrap();
    let victim = pool.primary_of(0);
    sleep(Duration::from_secs(10));
    world.sync_disks();
    app.open(PATH, libc::O_WRONLY)
        .and_then(|file| file.write(0, new.as_bytes()))
        .unwrap();
    // A further change tells the backup that the write is complete.
    app.mkdir("/top/common").unwrap();
    diverge(world, |app, side| {
        app.mkdir(&format!("/top/{side}")).unwrap();
        if PEERS[side] == victim {
            pool.power_off(victim);
            pool.start(victim);
        } else {
            app.open(PATH, libc::O_WRONLY)
                .and_then(|file| file.fsync())
                .unwrap();
        }
        app.mkdir(&format!("/top/late{side}")).unwrap();
    });
    sleep(REUNION);
    pool.wait_in_sync();
    let saved = world.contents(VERSIONS_DIR).unwrap_or_default();
    let is_kept = saved.contains(&new) || reader.load(PATH).unwrap() == new.as_bytes();
    assert!(is_kept, "synced data is lost");
    if !saved.is_empty() {
        reader.empty(VERSIONS_DIR).unwrap();
    }
}

/// Gives each side a directory with a quota, in which it stores a file. Meanwhile the other side removes
/// that directory, and calls `replace` with its path. Returns both paths after the merge.
fn replace_quota_directories(world: &World, replace: fn(&App, &str)) -> [&'static str; 2] {
    let ([app, ..], paths) = (world.apps(), ["/top/0", "/top/1"]);
    world.pool.run("quota v enable");
    for path in paths {
        app.mkdir(path).unwrap();
        world.pool.run(&format!("quota v limit-usage {path} 1MB"));
    }
    diverge(world, |app, side| {
        app.store(&format!("{}/own", paths[side]), b"x").unwrap();
        app.remove(paths[1 - side]).unwrap();
        replace(app, paths[1 - side]);
    });
    sleep(REUNION);
    paths
}

fn a_quota_stays_on_a_directory_that_the_other_side_created_anew(world: &World, _: &mut Random) {
    let paths = replace_quota_directories(world, |app, path| {
        app.mkdir(path).unwrap();
        app.store(&format!("{path}/other"), b"x").unwrap();
    });
    assert_quotas_apply(world, paths, 2);
}

fn a_quota_survives_the_removal_of_its_directory_on_one_side(world: &World, _: &mut Random) {
    assert_quotas_apply(world, replace_quota_directories(world, |_, _| {}), 1);
}

fn assert_quotas_apply(world: &World, paths: [&str; 2], files: u64) {
    for path in paths {
        let listed = world.pool.run(&format!("quota v list {path} --json"));
        let quota = &serde_json::from_str::<Value>(&listed).unwrap()["quotas"][0];
        assert!(
            quota["state"] == "active" && quota["files"] == files,
            "{quota}"
        );
        let file = world.apps()[0].open(&format!("{path}/own"), libc::O_WRONLY);
        assert_fails(file.unwrap().truncate(2 << 20), FsError::Quota);
    }
    world.pool.run("quota v disable");
}

/// Exceeds the time for a merge, a heal and a failback.
const REUNION: Duration = Duration::from_secs(20);

/// Opens the file with the number `name(side)` on each side.
fn open_on_both_sides(world: &World, name: fn(usize) -> usize) -> [File; 2] {
    let apps = world.apps();
    [0, 1].map(|side| {
        let path = format!("/top/lock-{}", name(side));
        apps[side]
            .open(&path, libc::O_CREAT | libc::O_RDWR)
            .unwrap()
    })
}

/// Ends a split-brain that is not merged.
fn choose_a_side(world: &World) {
    if world.plan.sets > 1 {
        let chosen = &world.pool.replicas_of(0)[0];
        let choice = format!("heal v split-brain source-brick {chosen}");
        world.pool.run(&choice);
    }
}

fn a_lock_from_the_other_side_is_lost(world: &World, _: &mut Random) {
    let files = open_on_both_sides(world, |_| 0);
    diverge(world, |app, side| {
        files[side].lock(LockType::LockWrite).unwrap();
        app.store(&format!("/top/{side}"), b"data").unwrap();
    });
    sleep(REUNION);
    let can_write = files.each_ref().map(|it| it.write(0, b"mine").is_ok());
    assert!(can_write[0] != can_write[1], "{can_write:?}");
    choose_a_side(world);
}

fn a_lock_from_before_the_partition_is_kept(world: &World, _: &mut Random) {
    let files = open_on_both_sides(world, |side| side);
    files
        .iter()
        .for_each(|it| it.lock(LockType::LockWrite).unwrap());
    diverge(world, |app, side| {
        app.store(&format!("/top/{side}"), b"data").unwrap()
    });
    sleep(REUNION);
    files.iter().for_each(|it| it.write(0, b"mine").unwrap());
}

fn a_lock_that_an_idle_mount_released_on_the_other_side_is_free(world: &World, _: &mut Random) {
    let files = open_on_both_sides(world, |side| side);
    for file in &files {
        file.lock(LockType::LockWrite).unwrap();
    }
    diverge(world, |app, side| {
        files[side].lock(LockType::LockUnlock).unwrap();
        app.store(&format!("/top/{side}"), b"data").unwrap();
    });
    sleep(REUNION);
    for file in &files {
        let third = world.apps()[2].open(&file.path, libc::O_RDWR).unwrap();
        third.lock(LockType::LockWrite).unwrap();
    }
    choose_a_side(world);
}
