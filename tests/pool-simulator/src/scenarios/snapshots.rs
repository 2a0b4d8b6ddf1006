//! Snapshots, where they meet other features.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use libc::{O_CREAT, O_RDONLY, O_RDWR};
use mortar_common::FsError;
use mortar_common::destruction::Site;

use super::{BUFFERING, SPREAD, assert_fails, scenarios};
use crate::os::bad_blocks;
use crate::os::disk::{Backup, corrupt};
use crate::os::scheduler::sleep;
use crate::plan::{PEERS, Part};
use crate::pool::eventually;
use crate::random::Random;
use crate::snapshots::{Image, OWN, assert_same, change, image};
use crate::workload::content;
use crate::world::{TOP, World};

scenarios! {
    a_crash_after_a_migration_changes_no_mtime { sets: 2 }
    an_open_file_with_history_blocks_no_drain_of_its_directory { sets: 2 }
    snapshots_survive_the_deletion_of_others { reaches: &[Site::DeletedSnapshot] }
    snapshots_survive_the_deletion_of_others as spread { sets: 3, parts: &[SPREAD] }
    snapshots_survive_power_losses {}
    snapshots_survive_heals_and_drains { sets: 2, parts: &[SPREAD] }
    a_snapshot_has_no_write_without_the_earlier_ones { sets: 3, replicas: 1, parts: &[SPREAD] }
    a_snapshot_has_the_buffered_writes { parts: BUFFERING, seeds: 2 }
    a_large_directory_is_saved_by_names {}
    a_directory_snapshot_outlives_changes_of_quotas { sets: 2, parts: &[SPREAD] }
    a_snapshot_survives_a_merge { peers: 2 }
    a_restored_set_serves_no_snapshot {}
    a_copy_that_began_before_the_stop_serves_no_snapshot {}
    a_copy_of_the_last_stop_keeps_its_snapshots {}
    a_copy_of_the_last_stop_keeps_its_snapshots as with_one_replica { replicas: 1 }
    a_replica_that_replaces_a_forced_one_brings_its_snapshots_back { parts: &[Part::VolumeOption("cluster.split-unit volume")] }
    damaged_history_is_eio_and_blocks_no_write { replicas: 1 }
    a_zeroed_version_is_not_an_interrupted_save { replicas: 1, seeds: 2 }
    a_full_disk_drops_no_snapshot {}
    a_scrub_repairs_a_kept_file_and_hides_a_suspect_block { parts: &[super::WITHOUT_CHECKSUMS] }
    a_scrub_lists_the_history_that_differs {}
    damaged_history_does_not_hold_up_a_drain { sets: 2, replicas: 1, parts: &[SPREAD] }
    a_schedule_keeps_the_newest_across_a_failover {}
    a_reader_of_a_snapshot_outlives_its_client {}
}

/// A snapshot, with the state of the tree at its time.
struct Taken(String, Image);

pub(super) fn run(world: &World, words: &str) -> String {
    world.pool.run_on(PEERS[0], &format!("snapshot {words}"))
}

pub(super) fn create(world: &World, name: &str, flags: &str) {
    run(world, &format!("create {name} v no-timestamp {flags}"));
    // The mounts learn of it.
    sleep(Duration::from_millis(200));
}

fn take(world: &World, name: impl ToString) -> Taken {
    let expected = image(&world.apps()[0], TOP).unwrap();
    create(world, &name.to_string(), "");
    Taken(name.to_string(), expected)
}

#[track_caller]
fn verify(world: &World, all: &[Taken]) {
    world.mounts[1].drop_caches();
    for Taken(name, expected) in all {
        let path = format!("{TOP}/.snaps/{name}");
        eventually("the mount knows the snapshot", || {
            world.apps()[1].stat(&path)
        });
        assert_same(name, &image(&world.apps()[1], &path).unwrap(), expected);
    }
}

pub(super) fn churn(world: &World, random: &mut Random, changes: usize) {
    let [app, ..] = world.apps();
    drop(app.mkdir(OWN));
    (0..changes).for_each(|_| drop(change(&app, OWN, random)));
}

fn snapshots_survive_the_deletion_of_others(world: &World, random: &mut Random) {
    let [app, ..] = world.apps();
    app.commit("f");
    let mut all = vec![take(world, "older")];
    create(world, "newer", "");
    // The second change comes before the deleted snapshot has passed on its version.
    app.store("/top/f", b"A").unwrap();
    run(world, "delete newer --now");
    app.store("/top/f", b"B").unwrap();
    verify(world, &all);
    for round in 0..12 {
        churn(world, random, 15);
        all.push(take(world, round));
        churn(world, random, 15);
        if round > 2 {
            verify(world, &all[..1]);
            let at = if random.percent(50) {
                all.len() - 1
            } else {
                random.below(all.len())
            };
            run(world, &format!("delete {} --now", all.remove(at).0));
        }
    }
    world.apps()[0].empty(TOP).unwrap();
    sleep(Duration::from_secs(10));
    verify(world, &all);
    assert_eq!(world.apps()[0].list("").unwrap(), ["top"]);
    assert_fails(
        world.apps()[0].mkdir("/.mortar-history"),
        FsError::NotPermitted,
    );
}

fn snapshots_survive_power_losses(world: &World, random: &mut Random) {
    let mut all = Vec::new();
    for round in 0..4 {
        churn(world, random, 20);
        all.push(take(world, round));
        let packets = random.within(0..200);
        std::thread::scope(|scope| {
            scope.spawn(|| churn(world, random, 20));
            crate::os::network::wait_for_packets(packets, 0, Duration::from_secs(1));
            crate::faults::Fault::Blackout.run(world, Duration::ZERO);
        });
        sleep(Duration::from_secs(6));
        verify(world, &all);
    }
}

fn snapshots_survive_heals_and_drains(world: &World, random: &mut Random) {
    let (pool, [app, ..]) = (&world.pool, world.apps());
    let [cut, removed] =
        ["/top/cut", "/top/removed"].map(|it| world.store_in(0, it, &content(1, 5 << 20)));
    churn(world, random, 60);
    let mut all = vec![take(world, "first")];
    let root_time = app.stat("/.snaps/first").unwrap().mtime;
    pool.while_killed(&[PEERS[1]], || {
        app.store(&cut, b"")
            .and_then(|()| app.remove(&removed))
            .unwrap();
        churn(world, random, 30);
        all.push(take(world, "degraded"));
    });
    pool.wait_healed();
    pool.run(&format!("add-brick v {} force", pool.new_set(2, 2)));
    for set in 0..2 {
        std::thread::scope(|scope| {
            let drain = scope.spawn(|| world.remove_set(set));
            for round in (0..3).take_while(|_| !drain.is_finished()) {
                churn(world, random, 20);
                all.push(take(world, format!("{set}-{round}")));
                sleep(random.millis(0..2_000));
            }
            run(world, &format!("delete {} --now", all.remove(1).0));
        });
    }
    churn(world, random, 30);
    verify(world, &all);
    assert_eq!(
        world.apps()[1].stat("/.snaps/first").unwrap().mtime,
        root_time
    );
    assert!(!run(world, "info").contains("damaged"));
}

fn a_snapshot_has_no_write_without_the_earlier_ones(world: &World, _: &mut Random) {
    let ([writer, mover, reader], is_done) = (world.apps(), AtomicBool::new(false));
    let paths = [1, 2].map(|it| world.store_in(it, &format!("/top/in{it}-"), &[0; 8]));
    let places = [2, 0].map(|it| world.mkdir_in(it, &format!("/top/dir{it}-")) + "/moved");
    mover.mkdir(&places[0]).unwrap();

    let turns = || (1_u64..).take_while(|_| !is_done.load(Ordering::Relaxed));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let files = paths.each_ref().map(|it| writer.open(it, O_RDWR).unwrap());
            turns().for_each(|turn| {
                files
                    .iter()
                    .for_each(|it| it.write(0, &turn.to_be_bytes()).unwrap())
            });
        });
        scope.spawn(|| {
            turns().for_each(|it| {
                mover
                    .rename(&places[1 - it as usize % 2], &places[it as usize % 2])
                    .unwrap()
            })
        });
        // The orders of the barrier reach the last set late.
        crate::os::network::slow_down_link([PEERS[0], PEERS[2]], Duration::from_millis(20));
        for name in 0..4 {
            create(world, &name.to_string(), "");
            let counts = paths.each_ref().map(|it| {
                u64::from_be_bytes(
                    reader
                        .load(&format!("/.snaps/{name}{it}"))
                        .unwrap()
                        .try_into()
                        .unwrap(),
                )
            });
            assert!(
                counts.iter().rev().is_sorted() && counts[0] <= counts[1] + 1,
                "{counts:?}"
            );
            assert_eq!(
                places
                    .iter()
                    .filter(|it| reader.stat(&format!("/.snaps/{name}{it}")).is_ok())
                    .count(),
                1
            );
        }
        is_done.store(true, Ordering::Relaxed);
    });
}

fn a_snapshot_has_the_buffered_writes(world: &World, _: &mut Random) {
    sleep(Duration::from_secs(3));
    let file = world.apps()[0].open("/top/f", O_CREAT | O_RDWR).unwrap();
    file.write(0, b"old").unwrap();
    let mtime = world.apps()[1].stat("").unwrap().mtime;
    create(world, "s", "");
    assert_eq!(world.apps()[1].stat("/.snaps/s").unwrap().mtime, mtime);
    file.write(0, b"new").and_then(|()| file.close()).unwrap();
    assert_eq!(world.apps()[1].load("/top/.snaps/s/f").unwrap(), b"old");
}

fn a_large_directory_is_saved_by_names(world: &World, _: &mut Random) {
    let ([app, ..], path) = (world.apps(), |it: u32| format!("/top/{it:0>60}"));
    app.commit("f");
    (0..1_400).for_each(|it| app.link("/top/f", &path(it)).unwrap());
    let mut expected = Vec::new();
    for (name, removed) in [("0", 0..5), ("1", 5..10), ("2", 10..60)] {
        expected.push(app.list(TOP).unwrap());
        create(world, name, "");
        removed.for_each(|it| app.rename(&path(it), &path(it + 9_000)).unwrap());
        assert_eq!(app.list("/top/.snaps/0").unwrap(), expected[0]);
    }
    let sizes = serde_json::from_str::<serde_json::Value>(&run(world, "status --json")).unwrap();
    assert_eq!(
        [0, 2].map(|it| sizes["snapshots"][it]["bytes"].as_u64().unwrap() > 50_000),
        [false, true]
    );
    for deleted in [1, 2] {
        assert_eq!(
            app.list(&format!("/top/.snaps/{deleted}")).unwrap(),
            expected[deleted]
        );
        run(world, &format!("delete {deleted} --now"));
        sleep(Duration::from_secs(2));
        assert_eq!(app.list("/top/.snaps/0").unwrap(), expected[0]);
        assert_fails(
            app.stat(&format!("/.snaps/0{}", path(9_007))),
            FsError::NotFound,
        );
    }
}

fn a_directory_snapshot_outlives_changes_of_quotas(world: &World, random: &mut Random) {
    let ([app, ..], quota) = (world.apps(), |words: &str| {
        world.pool.run(&format!("quota v {words}"));
        sleep(Duration::from_secs(3));
    });
    app.commit("outside");
    churn(world, random, 60);
    app.mkdir("/top/own/inner").unwrap();
    app.commit("own/inner/f");
    assert!(
        world
            .pool
            .mortar("snapshot create s v --directory /top/own")
            .unwrap_err()
            .contains("limit-usage")
    );
    ["enable", "limit-usage /top 1GB", "limit-usage /top/own 1GB"]
        .into_iter()
        .for_each(quota);
    let expected = image(&app, OWN).unwrap();
    create(world, "s", "--directory /top/own");
    app.store("/top/outside", b"new").unwrap();
    assert!(
        run(world, "status").contains("0Bytes 0Bytes")
            && app.list("/top/.snaps").unwrap().is_empty()
    );
    for words in [
        "limit-usage /top/own/inner 1GB",
        "remove /top/own",
        "disable",
    ] {
        quota(words);
        app.store("/top/own/inner/f", words.as_bytes()).unwrap();
        churn(world, random, 15);
        app.mount.drop_caches();
        assert_same(words, &image(&app, "/top/own/.snaps/s").unwrap(), &expected);
    }
}

fn a_snapshot_survives_a_merge(world: &World, _: &mut Random) {
    ["changed0", "changed1", "removed0", "removed1", "both"]
        .iter()
        .for_each(|it| world.apps()[0].commit(it));
    let all = [take(world, "s")];
    super::merges::diverge(world, |app, side| {
        app.store(&format!("/top/changed{side}"), b"new").unwrap();
        app.remove(&format!("/top/removed{side}")).unwrap();
        app.store("/top/both", ["other", "both sides"][side].as_bytes())
            .unwrap();
    });
    world.pool.run("heal v split-brain bigger-file /top/both");
    world.wait_for_contents(TOP, &["both sides", "new", "new"]);
    verify(world, &all);
}

fn a_restored_set_serves_no_snapshot(world: &World, _: &mut Random) {
    world.apps()[0].commit("f");
    take(world, "old");
    let (pool, bricks) = (&world.pool, world.pool.brick_paths());
    let backups = pool.while_stopped(&PEERS[..2], || {
        Vec::from_iter(bricks.into_iter().map(Backup::of))
    });
    pool.wait_healed();
    pool.while_stopped(&PEERS[..2], || {
        backups.into_iter().for_each(Backup::restore)
    });
    check_only_new_snapshots_serve(world);
}

fn a_copy_that_began_before_the_stop_serves_no_snapshot(world: &World, _: &mut Random) {
    world.apps()[0].commit("f");
    take(world, "old");
    let bricks = world.pool.brick_paths();
    world.pool.while_stopped(&PEERS[..2], || {
        for brick in bricks {
            std::fs::remove_file(brick.join(mortar_common::name::STOP_SEAL)).unwrap();
            Backup::of(brick).restore();
        }
    });
    check_only_new_snapshots_serve(world);
}

fn a_copy_of_the_last_stop_keeps_its_snapshots(world: &World, random: &mut Random) {
    churn(world, random, 20);
    let all = [take(world, "s")];
    churn(world, random, 20);
    let bricks = world.pool.brick_paths();
    for _ in 0..2 {
        world.pool.while_stopped(&PEERS[..2], || {
            bricks
                .iter()
                .for_each(|it| Backup::of(it.clone()).restore())
        });
        world.pool.wait_healed();
        verify(world, &all);
    }
    assert!(!run(world, "info").contains("damaged"));
}

/// The volume must have the file `f` and the snapshot `old`.
fn check_only_new_snapshots_serve(world: &World) {
    let [app, ..] = world.apps();
    world
        .pool
        .wait_for_text(PEERS[2], "snapshot info", "old is damaged");
    assert_fails(app.load("/top/.snaps/old/f"), FsError::Io);
    let all = [take(world, "new")];
    app.remove("/top/f").unwrap();
    verify(world, &all);
}

fn a_replica_that_replaces_a_forced_one_brings_its_snapshots_back(world: &World, _: &mut Random) {
    let ([app, ..], pool, bricks) = (world.apps(), &world.pool, world.pool.bricks());
    app.commit("f");
    let all = [take(world, "s")];
    let cut = crate::faults::both_ways(PEERS[0], &PEERS[1..2]);
    app.remove("/top/f").unwrap();
    app.commit("missed");
    pool.while_stopped(&PEERS[..1], || {
        drop(cut);
        pool.wait_for_text(PEERS[2], "volume status v", "salvage --snapshot");
        let brick = &pool.brick_paths()[1];
        let copy = brick.with_extension("salvaged");
        let salvage = format!(
            "salvage --snapshot s {} {}",
            brick.display(),
            copy.display()
        );
        // It fails because it cannot vouch for the copy.
        pool.while_stopped(&PEERS[1..2], || {
            pool.mortar_on(PEERS[2], &salvage).unwrap_err()
        });
        assert_eq!(std::fs::read(copy.join("top/f")).unwrap(), b"f");
        eventually("the force", || {
            pool.mortar_on(PEERS[1], &format!("volume start v force {}", bricks[1]))
        });
        pool.wait_for_text(PEERS[2], "snapshot info", "s is damaged");
    });
    pool.wait_for_text(PEERS[0], "volume status v", "split-brain");
    eventually("the choice", || {
        pool.volume(&format!("heal v split-brain source-brick {}", bricks[0]))
    });
    pool.wait_healed();
    verify(world, &all);
    eventually("the restore", || {
        pool.mortar("snapshot restore s --directory /top")
    });
    eventually("the file is back", || app.load("/top/f"));
}

fn damaged_history_is_eio_and_blocks_no_write(world: &World, _: &mut Random) {
    let ([app, other, _], brick) = (world.apps(), &world.pool.replicas_of(0)[0]);
    ["/top/bad", "/top/rotten", "/top/sound"]
        .iter()
        .for_each(|it| app.store(it, &content(1, 1 << 20)).unwrap());
    create(world, "s", "");
    app.store("/top/rotten", b"new").unwrap();
    let version = std::fs::read_dir(brick.path.join(".mortar-history/1"))
        .unwrap()
        .map(|it| it.unwrap().path())
        .max_by_key(|it| it.metadata().unwrap().len())
        .unwrap();
    corrupt(&version, 100_000);
    (0..200).for_each(|it| bad_blocks::add(brick.host, &brick.path.join("top/bad"), it * 4096));
    app.store("/top/bad", b"new").unwrap();
    ["bad", "rotten"]
        .iter()
        .for_each(|it| assert_fails(other.load(&format!("/top/.snaps/s/{it}")), FsError::Io));
    assert!(other.load("/top/.snaps/s/sound").unwrap() == content(1, 1 << 20));
    corrupt(&version, 40);
    app.store("/top/rotten", b"newer").unwrap();
    app.remove("/top/bad").unwrap();
    world.pool.mortar("snapshot delete s --now").unwrap();
}

fn a_zeroed_version_is_not_an_interrupted_save(world: &World, random: &mut Random) {
    let ([app, other, _], brick) = (world.apps(), &world.pool.replicas_of(0)[0]);
    app.store("/top/f", b"old").unwrap();
    create(world, "s", "");
    app.store("/top/f", b"new").unwrap();
    app.store("/top/later", b"new").unwrap();
    // One version is emptied, and the next is zeroed.
    crate::os::damage::expect();
    let versions = std::fs::read_dir(brick.path.join(".mortar-history/1")).unwrap();
    for (version, turn) in versions.zip(random.next() as usize % 2..) {
        std::fs::write(version.unwrap().path(), vec![0; turn % 2 * 4096]).unwrap();
    }
    ["f", "later"]
        .iter()
        .for_each(|it| assert_fails(other.load(&format!("/top/.snaps/s/{it}")), FsError::Io));
    app.store("/top/f", b"newer").unwrap();
    assert_fails(other.load("/top/.snaps/s/f"), FsError::Io);
    assert_eq!(other.load("/top/f").unwrap(), b"newer");
    world.pool.mortar("snapshot delete s --now").unwrap();
}

fn a_scrub_repairs_a_kept_file_and_hides_a_suspect_block(world: &World, _: &mut Random) {
    let ([app, other, _], brick) = (world.apps(), &world.pool.replicas_of(0)[0]);
    app.commit("scrubbed");
    sleep(Duration::from_secs(6));
    world.pool.scrub();
    app.commit("suspect");
    create(world, "s", "");
    ["top/scrubbed", "top/suspect"]
        .iter()
        .for_each(|it| corrupt(&brick.path.join(it), 0));
    app.remove("/top/scrubbed").unwrap();
    sleep(Duration::from_secs(3));
    world.pool.scrub();
    assert_eq!(other.load("/top/.snaps/s/scrubbed").unwrap(), b"scrubbed");
    assert_fails(other.load("/top/.snaps/s/suspect"), FsError::Io);
    app.empty("/.split-brain").unwrap();
}

fn a_scrub_lists_the_history_that_differs(world: &World, _: &mut Random) {
    let [app, other, _] = world.apps();
    app.commit("f");
    create(world, "older", "");
    create(world, "hit", "");
    app.store("/top/f", b"new").unwrap();
    let newer = [take(world, "newer")];
    // Neither replica is intact.
    for (brick, offset) in world.pool.brick_paths().iter().zip([0, 16]) {
        for version in std::fs::read_dir(brick.join(".mortar-history/2")).unwrap() {
            corrupt(&version.unwrap().path(), offset);
        }
    }
    world.pool.scrub();
    assert_fails(other.load("/top/.snaps/hit/f"), FsError::Io);
    assert!(!run(world, "info").contains("damaged"));
    world
        .pool
        .wait_for_text(PEERS[2], "volume heal v info", "data of snapshots");
    verify(world, &newer);
    run(world, "delete hit --now");
    run(world, "delete older --now");
    verify(world, &newer);
}

fn damaged_history_does_not_hold_up_a_drain(world: &World, _: &mut Random) {
    let ([app, ..], brick) = (world.apps(), &world.pool.replicas_of(0)[0]);
    let [bad, sound] =
        ["/top/bad", "/top/sound"].map(|it| world.store_in(0, it, &content(1, 1 << 20)));
    create(world, "s", "");
    app.remove(&bad).unwrap();
    let kept = eventually("the file is kept", || {
        std::fs::read_dir(brick.path.join(".mortar-history/1"))
            .unwrap()
            .map(|it| it.unwrap().path())
            .find(|it| it.extension().is_some())
            .ok_or(())
    });
    bad_blocks::add(brick.host, &kept, 8192);
    app.remove(&sound).unwrap();
    world.remove_set(0);
    assert_fails(app.load(&format!("/.snaps/s{bad}")), FsError::Io);
    assert!(app.load(&format!("/.snaps/s{sound}")).unwrap() == content(1, 1 << 20));
    run(world, "delete s --now");
}

fn a_full_disk_drops_no_snapshot(world: &World, _: &mut Random) {
    let ([app, ..], data) = (world.apps(), content(1, 1 << 20));
    ["/top/0", "/top/1"]
        .iter()
        .for_each(|it| app.store(it, &data).unwrap());
    let all = [take(world, "s")];
    let filler = app.open("/filler", O_CREAT | O_RDWR).unwrap();
    for len in (12..30).rev().map(|it| 1 << it) {
        while filler
            .fallocate(0, filler.stat().unwrap().size, len)
            .is_ok()
        {}
    }
    let file = app.open("/top/0", O_RDWR).unwrap();
    assert_fails(file.write(0, &data), FsError::NoSpace);
    app.remove("/top/1").unwrap();
    verify(world, &all);
    run(world, "delete s --now");
    file.write(0, &data)
        .and_then(|()| app.remove("/filler"))
        .unwrap();
}

fn a_schedule_keeps_the_newest_across_a_failover(world: &World, _: &mut Random) {
    create(world, "manual", "");
    run(world, "schedule add often '* * * * *' v --keep 1");
    let listed = || {
        Vec::from_iter(
            world
                .pool
                .run_on(PEERS[2], "snapshot list")
                .lines()
                .map(str::to_owned),
        )
    };
    let next = |old: &[String]| {
        eventually("the schedule runs", || {
            Some(listed())
                .filter(|it| it.len() == 2 && it != old)
                .ok_or(())
        })
    };
    let first = next(&[]);
    let second = world
        .pool
        .while_killed(&[world.pool.primary_of(0)], || next(&first));
    assert!(second[0] == "manual" && second[1] > first[1], "{second:?}");
    run(world, "schedule delete often v");
}

fn a_reader_of_a_snapshot_outlives_its_client(world: &World, _: &mut Random) {
    world.mounts[0].allow_kills();
    let [app, ..] = world.apps();
    app.commit("old");
    create(world, "s", "");
    let file = app.open("/top/.snaps/s/old", O_RDONLY).unwrap();
    app.store("/top/old", b"new").unwrap();
    app.mount.kill_client();
    app.mount.restart_client();
    assert_eq!(file.read().unwrap(), b"old");
    assert_fails(app.open(&file.path, O_RDWR), FsError::ReadOnly);
    run(world, "deactivate s");
    sleep(Duration::from_secs(2));
    assert_fails(app.stat(&file.path), FsError::NotFound);
}

fn an_open_file_with_history_blocks_no_drain_of_its_directory(world: &World, _: &mut Random) {
    let ([app, ..], directory) = (world.apps(), world.mkdir_in(1, "/top/d"));
    let path = |at| format!("{directory}/{at}");
    for turn in 0..7 {
        (0..4).for_each(|it| app.store(&path(it), &[turn]).unwrap());
        create(world, &format!("s{turn}"), "");
    }
    let _open = app.open(&path(0), libc::O_RDWR).unwrap();
    world.remove_set(1);
    assert_eq!(app.load(&format!("{directory}/.snaps/s2/0")).unwrap(), [2]);
}

/// A migration changes the entries of a directory on the disk, and so its mtime there.
fn a_crash_after_a_migration_changes_no_mtime(world: &World, _: &mut Random) {
    let ([first, second, _], pool, top) = (world.apps(), &world.pool, world.set_of(TOP));
    let far = world.mkdir_in(1 - top, "/top/far");
    pool.mortar("snapshot create s v no-timestamp").unwrap();
    let before = eventually("the mount knows the snapshot", || {
        first.stat("/.snaps/s/top")
    })
    .mtime;
    let (replicas, bricks) = (pool.replicas_of(top), pool.bricks_of(1 - top));
    pool.run(&format!("remove-brick v {bricks} start"));
    assert!((0..6_000).any(|_| {
        sleep(Duration::from_millis(5));
        replicas.iter().all(|it| it.path.join(&far[1..]).exists())
    }));
    pool.while_killed(&PEERS, || ());
    pool.run(&format!("remove-brick v {bricks} commit"));
    for path in ["/.snaps/s/top", TOP] {
        assert_eq!(second.stat(path).unwrap().mtime, before, "{path}");
    }
}
