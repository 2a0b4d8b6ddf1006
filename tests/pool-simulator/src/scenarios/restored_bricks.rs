//! One brick is replaced by an older copy. It never serves the old state, nor overwrites its partner.

use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use mortar_proto::data::LockType;

use super::failovers::QUICK_FAILBACK;
use super::scenarios;
use crate::os::disk::{Backup, Disk, Effect, Original, corrupt};
use crate::os::scheduler::sleep;
use crate::plan::PEERS;
use crate::pool::{Replica, eventually};
use crate::random::Random;
use crate::world::{TOP, World};

scenarios! {
    a_primary_that_was_rolled_back_by_seconds_does_not_take_over { peers: 2 }
    a_brick_from_a_torn_backup_does_not_take_over { peers: 2 }
    a_backup_from_before_an_eviction_does_not_overwrite_the_evicted_replica {}
    an_original_is_not_healed_from_an_older_backup { seeds: 2 }
    an_original_is_not_healed_from_a_backup_that_was_forced_beside_a_stale_replica {}
    a_power_loss_during_an_eviction_damages_no_snapshot {}
    only_a_common_clean_stop_spares_the_comparison { seeds: 4 }
    a_restored_primary_reports_no_loss_after_its_heal { parts: &[QUICK_FAILBACK] }
}

/// Copies the running primary between two commits. Returns the copy, and the replicas.
fn back_up_between_commits(world: &World) -> (Backup, Vec<Replica>) {
    let ([app, ..], replicas) = (world.apps(), world.pool.replicas_of(0));
    app.commit("first");
    let backup = Backup::of(replicas[0].path.clone());
    app.commit("kept");
    (backup, replicas)
}

fn a_primary_that_was_rolled_back_by_seconds_does_not_take_over(world: &World, _: &mut Random) {
    let (backup, _) = back_up_between_commits(world);
    world.pool.while_killed(&PEERS[..2], || backup.restore());
    assert_eq!(world.contents(TOP).unwrap(), ["first", "kept"]);
}

/// Both bricks are restored and serve. Then one original returns, or both do.
fn an_original_is_not_healed_from_an_older_backup(world: &World, random: &mut Random) {
    let (pool, hosts) = (&world.pool, &PEERS[..2]);
    let back_up = || Vec::from_iter(pool.brick_paths().into_iter().map(Backup::of));
    let (replicas, mut expected) = (pool.replicas_of(0), vec!["first"]);
    world.apps()[0].commit("first");
    for (returning, chosen, name) in [(1, 0, "a"), (1, 1, "b"), (2, 1, "c")] {
        let backups = match random.percent(50) {
            true => pool.while_stopped(hosts, back_up),
            false => back_up(),
        };
        pool.wait_healed();
        world.apps()[0].commit(name);
        world.sync_disks();
        let originals = pool.while_stopped(hosts, || {
            let originals = Vec::from_iter(replicas.iter().map(|it| Original::of(&it.path)));
            backups.into_iter().for_each(Backup::restore);
            originals
        });
        sleep(Duration::from_secs(5));
        if pool.check_healed().is_err() {
            pool.run(&format!("start v force {}", replicas[0]));
        }
        pool.wait_healed();
        world.apps()[0].commit("on-backup");
        pool.while_stopped(hosts, || {
            originals
                .into_iter()
                .take(returning)
                .for_each(Original::put_back)
        });
        pool.wait_for_text(PEERS[2], "volume status v", "older than this brick");
        sleep(Duration::from_secs(20));
        assert!(replicas[0].path.join("top").join(name).exists());
        pool.run(&format!(
            "heal v split-brain source-brick {}",
            replicas[chosen]
        ));
        pool.wait_healed();
        expected.push(if chosen < returning {
            name
        } else {
            "on-backup"
        });
        expected.sort_unstable();
        for replica in &replicas {
            let entries = replica.path.join("top").read_dir().unwrap();
            let mut names = Vec::from_iter(entries.map(|it| it.unwrap().file_name()));
            names.sort();
            assert_eq!(names, expected);
        }
    }
}

fn an_original_is_not_healed_from_a_backup_that_was_forced_beside_a_stale_replica(
    world: &World,
    _: &mut Random,
) {
    let pool = &world.pool;
    let app = &world.apps()[0];
    let [lone, stale] = [0, 1].map(|it| pool.replicas_of(0).swap_remove(it));
    app.commit("first");
    let original = pool.while_stopped(&[stale.host], || {
        app.commit("second");
        let backup = pool.while_stopped(&[lone.host], || Backup::of(lone.path.clone()));
        // A create that is sent to the stopped process has an unknown outcome, and fails.
        sleep(Duration::from_secs(2));
        app.commit("only-original");
        world.sync_disks();
        pool.while_stopped(&[lone.host], || {
            let original = Original::of(&lone.path);
            backup.restore();
            original
        })
    });
    sleep(Duration::from_secs(10));
    pool.run(&format!("start v force {lone}"));
    pool.wait_healed();
    pool.while_stopped(&[lone.host], || original.put_back());
    pool.wait_for_text(PEERS[2], "volume status v", "older than this brick");
    pool.run(&format!("heal v split-brain source-brick {lone}"));
    pool.wait_healed();
    assert!(stale.path.join("top/only-original").exists());
}

/// The primary evicts its backup, but loses power before it has stored that epoch and its last changes.
fn a_power_loss_during_an_eviction_damages_no_snapshot(world: &World, _: &mut Random) {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    let [primary, backup] = [0, 1].map(|it| pool.replicas_of(0)[it].host);
    app.commit("file");
    pool.run_on(primary, "snapshot create s v no-timestamp");
    world.sync_disks();
    app.store("/top/unsynced", b"data").unwrap();
    Disk(primary).fail_next(Some(Effect::Sync));
    pool.kill(backup);
    sleep(Duration::from_secs(1));
    pool.power_off(primary);
    [primary, backup].iter().for_each(|it| pool.start(*it));
    pool.wait_healed();
    let read = eventually("the snapshot is read", || app.load("/top/.snaps/s/file"));
    assert_eq!(read, b"file");
}

/// The backup has read a file before a change, and `.mortar` after it.
fn a_brick_from_a_torn_backup_does_not_take_over(world: &World, _: &mut Random) {
    let pool = &world.pool;
    world.apps()[0].commit("file");
    let tear = |brick: &Replica| {
        corrupt(&brick.path.join("top/file"), 0);
        Backup::of(brick.path.clone()).restore();
    };
    let primary = &pool.replicas_of(0)[0];
    pool.while_killed(&PEERS[..2], || tear(primary));
    pool.wait_healed();
    // No recent change is left for the heal log.
    drop(["stop v", "start v"].map(|it| pool.run(it)));
    pool.wait_healed();
    let primary = &pool.replicas_of(0)[0];
    pool.while_stopped(&[primary.host], || tear(primary));
    assert_eq!(world.contents(TOP).unwrap(), ["file"]);
}

fn a_backup_from_before_an_eviction_does_not_overwrite_the_evicted_replica(
    world: &World,
    _: &mut Random,
) {
    let ((backup, replicas), pool) = (back_up_between_commits(world), &world.pool);
    pool.while_killed(&[replicas[1].host], || {
        world.apps()[0].mkdir("/top/late").unwrap();
        pool.while_killed(&[replicas[0].host], || backup.restore());
        // The brick learns of the eviction, and must not trust it after a restart either.
        pool.wait_for_text(PEERS[2], "volume status v", "waiting for");
        pool.kill_and_restart(replicas[0].host);
    });
    pool.wait_for_text(
        PEERS[2],
        "volume status v",
        "this brick may be more complete",
    );
    pool.run(&format!("start v force {}", replicas[1]));
    assert_eq!(world.contents(TOP).unwrap(), ["first", "kept"]);
}

fn a_restored_primary_reports_no_loss_after_its_heal(world: &World, _: &mut Random) {
    let ((backup, _), pool) = (back_up_between_commits(world), &world.pool);
    let file = world.apps()[0].open("/top/kept", libc::O_RDWR).unwrap();
    file.lock(LockType::LockWrite).unwrap();
    pool.kill_and_restart(PEERS[1]);
    sleep(Duration::from_secs(5));
    pool.while_killed(&PEERS[..1], || backup.restore());
    sleep(Duration::from_secs(15));
    assert_eq!(pool.primary_of(0), PEERS[0]);
    file.write(0, b"new").and_then(|()| file.fsync()).unwrap();
}

/// Only a comparison notices the mode that is changed on one brick.
fn only_a_common_clean_stop_spares_the_comparison(world: &World, _: &mut Random) {
    let (pool, hosts) = (&world.pool, &PEERS[..2]);
    let places = Vec::from_iter(pool.brick_paths().iter().map(|it| it.join("top/f")));
    let are_equal = || {
        pool.wait_healed();
        places[0].metadata().unwrap().permissions() == places[1].metadata().unwrap().permissions()
    };
    let tamper = || std::fs::set_permissions(&places[1], PermissionsExt::from_mode(0o604)).unwrap();
    world.apps()[0].commit("f");
    // A release that is in flight at the stop would reach only one replica.
    sleep(Duration::from_secs(1));
    pool.run("stop v");
    sleep(Duration::from_secs(1));
    tamper();
    pool.run("start v");
    assert!(!are_equal());
    world.apps()[0].commit("f");
    pool.while_killed(hosts, || ());
    assert!(are_equal());
}
