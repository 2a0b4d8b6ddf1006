//! A replica set or the registry is restored from a backup.

use std::time::Duration;

use mortar_common::FsError;

use super::{SPREAD, assert_fails, scenarios};
use crate::faults::both_ways;
use crate::os::disk::{self, Backup};
use crate::os::network::address_of;
use crate::os::scheduler::sleep;
use crate::plan::{CLIENTS, PEERS};
use crate::pool::eventually;
use crate::random::Random;
use crate::world::{TOP, World};

scenarios! {
    files_without_a_directory_entry_are_quarantined { sets: 2, replicas: 1, parts: &[SPREAD] }
    a_file_with_a_name_is_never_quarantined { sets: 3, replicas: 1, parts: &[SPREAD] }
    a_directory_with_dangling_entries_can_be_removed { sets: 2, replicas: 1, parts: &[SPREAD] }
    a_directory_with_dangling_entries_can_be_replaced { sets: 2, replicas: 1, parts: &[SPREAD], seeds: 3 }
    a_rolled_back_registry_gets_its_options_from_the_bricks {}
    a_host_that_recovered_alone_does_not_redefine_the_volume { seeds: 4 }
}

const QUARANTINE: &str = "/.mortar-quarantine-1";

/// Copies the only brick of the replica set `set`, calls `work`, and restores the copy.
pub(super) fn roll_back(world: &World, set: u32, work: impl FnOnce()) {
    let brick = world.pool.replicas_of(set).remove(0);
    let backup = world
        .pool
        .while_stopped(&[brick.host], || Backup::of(brick.path.clone()));
    world.pool.wait_healed();
    work();
    // Changes become durable, and rename intents are resolved.
    sleep(Duration::from_secs(8));
    world.pool.while_stopped(&[brick.host], || backup.restore());
}

fn files_without_a_directory_entry_are_quarantined(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    let (directory, users) = (
        world.mkdir_in(0, "/top/directory"),
        world.mkdir_in(1, "/set"),
    );
    app.rename(&users, "/set1").unwrap();
    roll_back(world, 0, || {
        world.store_in(1, &format!("{directory}/file"), b"alone");
        world.store_in(
            1,
            &(world.mkdir_in(1, &format!("{directory}/tree")) + "/file"),
            b"in a tree",
        );
    });
    world
        .pool
        .wait_for_text(PEERS[2], "volume check v", "no directory entry refers");
    world.wait_for_contents(QUARANTINE, &["alone", "in a tree"]);
    assert_eq!(app.stat(QUARANTINE).unwrap().mode & 0o777, 0o700);
    for command in ["volume status --check", "doctor"] {
        world
            .pool
            .wait_for_text(PEERS[2], command, "replica set 1 has quarantined 2 files");
    }
    for name in app.list(QUARANTINE).unwrap() {
        app.rename(
            &format!("{QUARANTINE}/{name}"),
            &format!("{directory}/{name}"),
        )
        .unwrap();
    }
    assert_eq!(world.contents(TOP).unwrap(), ["alone", "in a tree"]);
    eventually("'doctor' is content", || {
        let report = world.pool.text_on(PEERS[2], "doctor");
        (!report.contains("quarantined"))
            .then_some(())
            .ok_or(report)
    });
}

/// One pointer has moved to another set than its object expects, and then that set is silent.
fn a_file_with_a_name_is_never_quarantined(world: &World, _: &mut Random) {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    let [old, new] = [0, 2].map(|set| world.mkdir_in(set, &format!("/top/{set}-")));
    for number in 0..6 {
        let directory = world.mkdir_in(0, &format!("{old}/{number}-"));
        world.store_in(1, &format!("{directory}/file"), b"kept");
    }
    world.store_in(1, &format!("{new}/file"), b"kept");
    world.remove_set(0);
    for is_cut in [false, true] {
        let _cut = is_cut.then(|| both_ways(pool.primary_of(2), pool.hosts));
        pool.kill_and_restart(pool.primary_of(1));
        for _ in 0..20 {
            sleep(Duration::from_secs(3));
            let brick = std::fs::read_dir(&pool.replicas_of(1)[0].path).unwrap();
            assert!(
                !brick
                    .flatten()
                    .any(|it| it.file_name().to_string_lossy().contains("quarantine"))
            );
        }
    }
    assert_fails(app.list(QUARANTINE), FsError::NotFound);
    assert_eq!(world.contents(TOP).unwrap(), ["kept"; 7]);
}

fn a_directory_with_dangling_entries_can_be_removed(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    let directory = world.mkdir_in(0, "/top/directory");
    let old = world.store_in(1, &format!("{directory}/old"), b"old");
    let mut new = String::new();
    roll_back(world, 1, || {
        new = world.store_in(1, &format!("{directory}/new"), b"new")
    });
    assert_fails(app.remove(&directory), FsError::NotEmpty);
    assert_eq!(app.load(&old).unwrap(), b"old");
    assert_fails(app.load(&new), FsError::NotFound);
    app.remove(&old)
        .and_then(|()| app.remove(&directory))
        .unwrap();
}

fn a_directory_with_dangling_entries_can_be_replaced(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    let other_parent = world.mkdir_in(1, "/top/other");
    // The source is stored with its target, behind a pointer, and with a parent in the other set.
    let sources = [(0, TOP), (1, TOP), (1, other_parent.as_str())]
        .map(|(set, parent)| world.mkdir_in(set, &format!("{parent}/source{set}-")));
    let targets = [0, 1, 2].map(|it| world.mkdir_in(0, &format!("/top/target{it}-")));
    roll_back(world, 1, || {
        for (target, name) in targets.iter().flat_map(|it| [(it, "a"), (it, "b")]) {
            world.store_in(1, &format!("{target}/{name}"), b"new");
        }
    });
    for (source, target) in sources.iter().zip(&targets) {
        app.rename(source, target).unwrap();
        assert_fails(app.stat(source), FsError::NotFound);
    }
}

fn a_rolled_back_registry_gets_its_options_from_the_bricks(world: &World, _: &mut Random) {
    let pool = &world.pool;
    let backups = pool.while_stopped(&PEERS, || {
        PEERS.map(|it| Backup::of(disk::home(it).join("data")))
    });
    pool.run("set v network.ping-timeout 7");
    sleep(Duration::from_secs(5));
    pool.while_stopped(&PEERS, || backups.into_iter().for_each(Backup::restore));
    eventually("the option is back", || {
        let info = pool.run("info v");
        info.contains("network.ping-timeout: 7")
            .then_some(())
            .ok_or(info)
    });
}

/// The host drops the other replica, loses its data directory, and rejoins the two that went on without it.
fn a_host_that_recovered_alone_does_not_redefine_the_volume(world: &World, random: &mut Random) {
    let pool = &world.pool;
    let (bricks, lone, others) = (pool.bricks(), PEERS[1], [PEERS[0], PEERS[2]]);
    let run = |host, words: &str| eventually(words, || pool.mortar_on(host, words));
    pool.while_stopped(&[lone], || {
        sleep(Duration::from_secs(3));
        pool.while_stopped(&others, || {
            let _cut = both_ways(lone, &CLIENTS);
            pool.start(lone);
            run(lone, "registry recover --force");
            run(lone, &format!("volume start v force {}", bricks[1]));
            run(
                lone,
                &format!("volume remove-brick v replica 1 {} force", bricks[0]),
            );
            sleep(Duration::from_secs(2));
            pool.kill(lone);
        });
        std::fs::remove_dir_all(disk::home(lone).join("data")).unwrap();
        if random.percent(50) {
            // Both sides then have the same generation.
            pool.while_stopped(&others[1..], || run(others[0], "registry recover --force"));
        }
    });
    for host in [others[1], lone] {
        run(others[0], &format!("peer probe {}", address_of(host)));
    }
    sleep(Duration::from_secs(10));
    assert!(run(others[0], "volume info v").contains(&bricks[0]));
}
