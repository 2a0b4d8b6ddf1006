//! Interrupts the protocols between replica sets after a random one of their messages.
//!
//! Most of these volumes have one replica per set. Then no two sets share a disk, so that one's fsync cannot
//! hide that another's is missing.

mod names;
mod unnamed_files;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::{SPREAD, scenarios};
use crate::checker::Excuse;
use crate::faults::{both_ways, isolate};
use crate::kernel::App;
use crate::os::network::{Cut, wait_for_packets};
use crate::os::scheduler::{now, sleep};
use crate::plan::{PEERS, Part};
use crate::pool::eventually;
use crate::random::Random;
use crate::workload::{Workload, content};
use crate::world::{TOP, World};
use names::{directory_moves_make_no_cycle, name_changes_are_all_or_nothing};
use unnamed_files::{
    a_killed_callers_late_create_is_released, unnamed_files_are_linked_or_freed_after_a_crash,
    unnamed_files_are_placed_like_named_ones,
    unnamed_files_that_lose_the_race_for_a_name_are_freed,
};

const MIGRATING: &[Part] = &[
    SPREAD,
    Part::VolumeOption("cluster.rebal-throttle aggressive"),
];

scenarios! {
    name_changes_are_all_or_nothing { sets: 3, replicas: 1, parts: &[SPREAD], seeds: 2 }
    name_changes_are_all_or_nothing as replicated { sets: 3, parts: &[SPREAD] }
    directory_moves_make_no_cycle { sets: 3, replicas: 1, parts: &[SPREAD] }
    unnamed_files_are_placed_like_named_ones { sets: 2, parts: &[SPREAD, Part::Quota] }
    unnamed_files_that_lose_the_race_for_a_name_are_freed { sets: 3, replicas: 1, parts: &[SPREAD] }
    unnamed_files_are_linked_or_freed_after_a_crash { sets: 3, replicas: 1, parts: &[SPREAD], seeds: 3 }
    unnamed_files_are_linked_or_freed_after_a_crash as replicated { sets: 3, parts: &[SPREAD] }
    a_killed_callers_late_create_is_released { sets: 2, replicas: 1, parts: &[SPREAD] }
    a_synced_file_keeps_its_name { sets: 2, replicas: 1, parts: &[SPREAD] }
    a_change_whose_reply_is_lost_is_applied_once {}
    a_synced_link_is_counted_in_the_set_of_its_file { sets: 2, replicas: 1, parts: &[SPREAD] }
    a_file_is_freed_only_after_its_name { sets: 2, replicas: 1, parts: &[SPREAD] }
    a_pending_rename_neither_blocks_nor_loses_a_migrating_file { sets: 3, replicas: 1, parts: MIGRATING }
    a_listing_misses_no_file_that_joins_its_directory { sets: 2, replicas: 1, parts: MIGRATING }
    a_pointer_in_flight_follows_its_target { sets: 3, replicas: 1, parts: MIGRATING }
    a_migration_loses_no_write { sets: 3, replicas: 1, parts: MIGRATING, seeds: 2 }
    a_tree_is_used_while_it_migrates { sets: 3, replicas: 1, parts: MIGRATING }
}

/// How many operations one history interrupts.
const ROUNDS: usize = 12;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Crash {
    Kill,
    PowerLoss,
    /// The host cannot reach the other peers for longer than their requests wait.
    Partition,
}

impl Crash {
    fn draw(world: &World, random: &mut Random) -> Crash {
        match world.plan.replicas {
            1 => random.pick(&[
                Crash::Kill,
                Crash::PowerLoss,
                Crash::PowerLoss,
                Crash::Partition,
            ]),
            _ => Crash::Kill,
        }
    }

    /// Strikes one host, calls `meanwhile`, and brings the host back.
    fn run(self, world: &World, random: &mut Random, meanwhile: impl FnOnce()) {
        let (host, pool) = (random.pick(&PEERS[..world.plan.sets]), &world.pool);
        tracing::info!("fault: {self:?} of {host:?}");
        let cut = (self != Crash::Kill).then(|| both_ways(host, &PEERS));
        match self {
            Crash::Kill => pool.kill(host),
            Crash::PowerLoss => {
                let _cut = isolate(host);
                pool.power_off(host);
            }
            Crash::Partition => {}
        }
        meanwhile();
        let longest = random.pick(&[100, 3_000, 8_000]);
        sleep(random.millis(0..longest));
        drop(cut);
        if self != Crash::Partition {
            pool.start(host);
        }
        // Until a mount has noticed that its session is gone, a change may fail with EIO.
        sleep(Duration::from_secs(3));
        pool.wait_healed();
    }
}

fn a_synced_file_keeps_its_name(world: &World, random: &mut Random) {
    let [app, observer, _] = world.apps();
    for round in 0..ROUNDS {
        let path = format!("{TOP}/{round}");
        let file = eventually("a file is created", || {
            app.open(&path, libc::O_CREAT | libc::O_WRONLY)
        });
        file.write(0, b"data").unwrap();
        // The first may report an earlier power loss.
        file.fsync().or_else(|_| file.fsync()).unwrap();
        Crash::PowerLoss.run(world, random, || {});
        assert_eq!(observer.load(&path).unwrap(), b"data");
    }
}

fn a_change_whose_reply_is_lost_is_applied_once(world: &World, _: &mut Random) {
    let ([app, observer, _], primary) = (world.apps(), world.pool.primary_of(0));
    let log = app
        .open("/top/log", libc::O_CREAT | libc::O_WRONLY | libc::O_APPEND)
        .unwrap();
    std::thread::scope(|scope| {
        let _cut = Cut::new([(primary, app.host())]);
        let append = scope.spawn(|| log.write(0, b"once").unwrap());
        sleep(Duration::from_millis(300));
        world.pool.kill_and_restart(primary);
        append.join().unwrap();
    });
    assert_eq!(observer.load("/top/log").unwrap(), b"once");
}

fn a_synced_link_is_counted_in_the_set_of_its_file(world: &World, _: &mut Random) {
    let ([app, observer, _], set) = (world.apps(), 1 - world.set_of(TOP));
    let (path, host) = (
        world.store_in(set, "/top/file", b"data"),
        world.pool.primary_of(set),
    );
    world.sync_disks();
    app.link(&path, "/top/link")
        .and_then(|()| app.fsync_dir(TOP))
        .unwrap();
    world.pool.power_off(host);
    world.pool.start(host);
    assert_eq!(observer.stat("/top/link").unwrap().nlink, 2);
}

/// The directory's set loses power when the other set has just freed the file.
fn a_file_is_freed_only_after_its_name(world: &World, _: &mut Random) {
    let ([app, observer, _], set) = (world.apps(), world.set_of(TOP));
    let path = world.store_in(1 - set, "/top/file", b"data");
    sleep(Duration::from_secs(10));
    let host = world.pool.primary_of(set);
    app.remove(&path).unwrap();
    sleep(Duration::from_millis(1_500));
    world.pool.power_off(host);
    world.pool.start(host);
    assert_eq!(observer.list(TOP).unwrap(), [""; 0]);
}

/// A directory is in one set, and its name is on its way between the two others.
fn a_pending_rename_neither_blocks_nor_loses_a_migrating_file(world: &World, random: &mut Random) {
    let [app, writer, _] = world.apps();
    let [from, to] = [1, 2].map(|set| world.mkdir_in(set, &format!("{TOP}/set{set}-")));
    let paths = Vec::from_iter((0..4).map(|it| world.mkdir_in(0, &format!("{from}/{it}-"))));
    let open = |directory: &String| {
        writer
            .open(
                &world.store_in(0, &format!("{directory}/file"), b"old"),
                libc::O_WRONLY,
            )
            .unwrap()
    };
    let (files, hosts) = (
        Vec::from_iter(paths.iter().map(open)),
        [1, 2].map(|it| world.pool.primary_of(it)),
    );
    sleep(Duration::from_secs(10));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            paths
                .iter()
                .try_for_each(|it| app.rename(it, &it.replace(&from, &to)))
                .unwrap()
        });
        wait_for_packets(random.within(1..40), 0, Duration::from_secs(1));
        let _cut = both_ways(hosts[0], &hosts[1..]);
        world.drain(0);
        for file in files.iter().cycle().take(60) {
            let began = now();
            file.write(0, b"new").unwrap();
            assert!(
                now() - began < Duration::from_secs(3),
                "a write was blocked"
            );
            sleep(Duration::from_millis(100));
        }
    });
    world.pool.run(&format!(
        "remove-brick v {} commit",
        world.pool.bricks_of(0)
    ));
    assert_eq!(world.contents(&to).unwrap(), ["new"; 4]);
}

fn a_listing_misses_no_file_that_joins_its_directory(world: &World, _: &mut Random) {
    let ([app, others @ ..], set) = (world.apps(), 1 - world.set_of(TOP));
    (0..60).for_each(|it| app.store(&format!("{TOP}/{it}"), b"").unwrap());
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for app in &others {
            scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    assert_eq!(app.list(TOP).unwrap().len(), 60);
                    sleep(Duration::from_millis(2));
                }
            });
        }
        world.remove_set(set);
        is_over.store(true, Ordering::Relaxed);
    });
    let directory = world.pool.brick_paths()[0].join(&TOP[1..]);
    eventually("the files are at their paths on the brick", || {
        let count = std::fs::read_dir(&directory).unwrap().count();
        (count == 60).then_some(()).ok_or(count)
    });
}

/// The request that creates a pointer's new name is delayed, while the pointer's target migrates.
fn a_pointer_in_flight_follows_its_target(world: &World, _: &mut Random) {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    let [from, to] = [1, 2].map(|set| world.mkdir_in(set, &format!("{TOP}/set{set}-")));
    let paths = Vec::from_iter((0..4).map(|it| world.mkdir_in(0, &format!("{from}/{it}-"))));
    paths
        .iter()
        .for_each(|it| app.store(&format!("{it}/file"), b"data").unwrap());
    sleep(Duration::from_secs(10));
    let rename = |app: App, path: &String| app.rename(path, &path.replace(&from, &to)).unwrap();
    // This opens the connection between the sets.
    rename(app, &paths[0]);
    let hosts = (pool.primary_of(1), pool.primary_of(2));
    world.drain(0);
    std::thread::scope(|scope| {
        let _cut = Cut::new([hosts]);
        for (app, path) in world.apps().into_iter().zip(&paths[1..]) {
            scope.spawn(move || rename(app, path));
        }
        sleep(Duration::from_millis(1_500));
    });
    sleep(Duration::from_secs(10));
    assert_eq!(world.contents(TOP).unwrap(), ["data"; 4]);
    pool.run(&format!("remove-brick v {} commit", pool.bricks_of(0)));
}

/// A set is drained of a directory, linked files and a large file that is being written.
fn a_migration_loses_no_write(world: &World, random: &mut Random) {
    let ([app, writer, observer], pool) = (world.apps(), &world.pool);
    for round in 0..ROUNDS / 3 {
        let (set, top) = (random.within(0..3) as u32, format!("{TOP}/{round}"));
        app.mkdir(&top).unwrap();
        let mut data = content(random.next(), 1_200_000);
        let large = world.store_in(set, &format!("{top}/large"), &data);
        let directory = world.mkdir_in(set, &format!("{top}/directory"));
        let small = world.store_in(set, &format!("{directory}/small"), b"small");
        app.link(&small, &format!("{top}/link")).unwrap();
        world.sync_disks();
        let (is_over, crash) = (AtomicBool::new(false), Crash::draw(world, random));
        // Stamps that were written, but whose fsync has failed.
        let mut doubtful = Vec::new();
        std::thread::scope(|scope| {
            scope.spawn(|| world.drain(set));
            wait_for_packets(1, 1 << 16, Duration::from_secs(10));
            scope.spawn(|| {
                let file = writer
                    .open(&large, libc::O_WRONLY)
                    .ok()
                    .filter(|_| round % 2 == 0);
                for at in (0..40).take_while(|_| !is_over.load(Ordering::Relaxed)) {
                    data[at] = 0;
                    if file.as_ref().is_none_or(|it| {
                        it.write(at as u64, &[0]).and_then(|()| it.fsync()).is_err()
                    }) {
                        return doubtful.push(at);
                    }
                }
            });
            wait_for_packets(random.within(0..60), 0, Duration::from_secs(1));
            crash.run(world, random, || is_over.store(true, Ordering::Relaxed));
        });
        world.wait_until_migrated(&large, set);
        pool.run(&format!("remove-brick v {} stop", pool.bricks_of(set)));
        let seen = observer.load(&large).unwrap();
        doubtful.iter().for_each(|at| data[*at] = seen[*at]);
        assert!(seen == data, "{large} has changed");
        assert_eq!(world.contents(&directory).unwrap(), ["small"]);
        assert_eq!(observer.stat(&format!("{top}/link")).unwrap().nlink, 2);
    }
}

/// The sets are drained in turn, so the root migrates too.
fn a_tree_is_used_while_it_migrates(world: &World, random: &mut Random) {
    let (pool, [app, ..]) = (&world.pool, world.apps());
    let names = Vec::from_iter(
        (0..10)
            .map(|it| format!("entry{it}"))
            .chain([TOP[1..].to_owned()]),
    );
    names[..10]
        .iter()
        .for_each(|it| app.store(&format!("/{it}"), b"").unwrap());
    let _excuse = world.checker.excuse(Excuse::Replacement);
    std::thread::scope(|scope| {
        let drains = scope.spawn(|| {
            for set in [1, 0, 2, 1] {
                world.drain(set);
                sleep(Duration::from_millis(1_500));
                pool.run(&format!("remove-brick v {} stop", pool.bricks_of(set)));
            }
        });
        let mut random_of_tree = random.fork();
        scope.spawn(move || {
            world.run_flat_out(Workload::Tree, Duration::from_secs(6), &mut random_of_tree)
        });
        while !drains.is_finished() {
            assert_eq!(app.list("").unwrap(), names);
            sleep(random.millis(0..8));
        }
    });
}
