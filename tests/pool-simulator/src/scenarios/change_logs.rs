//! `write-behind=full`: what happens to changes that a mount has acknowledged, and not sent.

use std::time::Duration;

use libc::{O_CREAT, O_EXCL, O_WRONLY};
use mortar_common::FsError;

use super::{BUFFERING, assert_fails, scenarios};
use crate::faults::{both_ways, isolate};
use crate::kernel::{App, File};
use crate::os::disk::Disk;
use crate::os::network::{Cut, move_away, wait_for_packets};
use crate::os::scheduler::{now, set_clock_error, sleep, true_time};
use crate::plan::Part::{self, Quota, VolumeOption};
use crate::plan::{FULL, WRITE_BEHIND};
use crate::pool::eventually;
use crate::random::Random;
use crate::workload::Workload;
use crate::workload::bursts::Bursts;
use crate::world::World;

const WITH_QUOTA: &[Part] = &[VolumeOption(WRITE_BEHIND), Quota];

scenarios! {
    logged_changes_are_seen_at_once { parts: BUFFERING, mount_options: FULL }
    an_open_file_loses_its_link_when_the_log_arrives { parts: BUFFERING, mount_options: FULL }
    a_returned_directory_is_cached_again_at_once { parts: BUFFERING, mount_options: FULL }
    a_delegation_survives_its_primary { parts: BUFFERING, mount_options: FULL }
    batches_survive_failovers { parts: BUFFERING, mount_options: FULL, seeds: 2 }
    a_silent_holder_keeps_its_log_until_it_is_needed { parts: BUFFERING, mount_options: FULL }
    killed_bricks_keep_a_prefix { parts: BUFFERING, mount_options: FULL, seeds: 2 }
    a_restart_without_a_backlog_returns_the_delegations { parts: BUFFERING, mount_options: FULL }
    a_rename_waits_for_the_logs_of_other_sets { sets: 2, replicas: 1, parts: BUFFERING, mount_options: FULL }
    a_rename_from_another_set_takes_no_logged_name { sets: 2, parts: BUFFERING, mount_options: FULL }
    a_restore_evicts_a_silent_holder { parts: WITH_QUOTA, mount_options: FULL }
    monitoring_and_listings_evict_no_holder { sets: 2, parts: WITH_QUOTA, mount_options: FULL }
    a_shutdown_of_all_hosts_waits_for_logs { parts: BUFFERING, mount_options: FULL }
    commands_wait_for_logs { parts: WITH_QUOTA, mount_options: FULL }
    add_brick_waits_for_the_logs_of_a_set_without_a_primary { sets: 2, parts: BUFFERING, mount_options: FULL, seeds: 3 }
    logged_changes_pass_a_quota_and_a_full_disk { parts: WITH_QUOTA, mount_options: FULL }
    logged_times_are_those_of_the_primary { parts: BUFFERING, mount_options: FULL }
    bursts_survive_a_drain { sets: 2, parts: BUFFERING, mount_options: FULL }
    a_sync_of_a_directory_reports_a_lost_buffer { parts: BUFFERING, mount_options: FULL }
    no_change_overtakes_an_earlier_one { parts: BUFFERING, mount_options: FULL }
    a_mount_with_timeouts_opens_no_replaced_name { parts: BUFFERING, mount_options: FULL }
    a_new_primary_expects_cached_names { parts: BUFFERING, mount_options: FULL }
    a_new_file_gets_its_second_name_in_the_log { parts: BUFFERING, mount_options: FULL }
    creates_are_logged_under_a_default_acl { parts: BUFFERING, mount_options: FULL }
    bursts_survive_their_own_crashes { parts: BUFFERING, seeds: 3 }
    a_merge_does_not_wait_for_a_holder { peers: 2, parts: BUFFERING, mount_options: FULL }
}

const SECOND: Duration = Duration::from_secs(1);

/// Gets the delegation of the empty `directory`, and stores the file `old` in it.
pub(super) fn take(app: &App, directory: &str) {
    // An earlier delegation has been returned by then.
    sleep(SECOND * 3 / 2);
    app.list(directory).unwrap();
    app.store(&format!("{directory}/old"), b"old")
        .and_then(|()| app.fsync_dir(directory))
        .unwrap();
}

fn an_open_file_loses_its_link_when_the_log_arrives(world: &World, _: &mut Random) {
    let [app, observer, _] = world.apps();
    app.store("/top/open", b"data").unwrap();
    sleep(SECOND * 2);
    let file = observer.open("/top/open", libc::O_RDONLY).unwrap();
    take(&app, "/top");
    app.stat("/top/open").unwrap();
    let cut = isolate(app.host());
    app.remove("/top/open").unwrap();
    assert_eq!(file.stat().unwrap().nlink, 1, "the unlink is only logged");
    drop(cut);
    app.fsync_dir("").unwrap();
    assert_eq!(file.stat().unwrap().nlink, 0);
    assert_eq!(file.read().unwrap(), b"data");
}

/// Replaces `old` by `new` in the log, which cannot leave until the result is dropped.
pub(super) fn log_in(app: &App, directory: &str) -> Cut {
    take(app, directory);
    let cut = isolate(app.host());
    app.store(&format!("{directory}/new"), b"new")
        .and_then(|()| app.remove(&format!("{directory}/old")))
        .unwrap();
    cut
}

/// Runs `work` while the log of [`log_in`] is held back for `time`.
fn while_logged<T>(app: &App, directory: &str, time: Duration, work: impl FnOnce() -> T) -> T {
    drop(app.mkdir(directory));
    let cut = log_in(app, directory);
    let result = std::thread::scope(|scope| {
        scope.spawn(|| {
            sleep(time);
            drop(cut);
        });
        work()
    });
    app.fsync_dir("").unwrap();
    result
}

fn logged_changes_are_seen_at_once(world: &World, _: &mut Random) {
    let [other, writer, _] = world.apps();
    for (app, name) in [(&other, "/top/other"), (&writer, "/top/own")] {
        let [a, b, c] = [0, 1, 2].map(|it| format!("{name}{it}"));
        assert_eq!(
            while_logged(&writer, &a, 2 * SECOND, || app.list(&a)).unwrap(),
            ["new"]
        );
        assert_fails(
            while_logged(&writer, &b, 2 * SECOND, || {
                app.open(&format!("{b}/new"), O_CREAT | O_EXCL)
            }),
            FsError::Exists,
        );
        while_logged(&writer, &c, 2 * SECOND, || {
            app.link(&format!("{c}/new"), &format!("{c}/old"))
        })
        .unwrap();
        assert_eq!(other.load(&format!("{c}/old")).unwrap(), b"new");
    }
    writer
        .mkdir("/top/now")
        .and_then(|()| writer.store("/top/now/a", b"a"))
        .unwrap();
    for name in ["/top/now/b", "/top/now/c"] {
        writer.store(name, b"data").unwrap();
        assert_eq!(writer.load(name).unwrap(), b"data");
        writer
            .remove(name)
            .and_then(|()| writer.link("/top/now/a", name))
            .unwrap();
    }
    // Without leases, the attributes come from a lookup in the parent.
    let other = App::new(
        &world
            .pool
            .mount_with(other.host(), "/v", "attribute-timeout=10")
            .unwrap(),
    );
    let seen = while_logged(&writer, "/top/times", 2 * SECOND, || {
        [&writer, &other].map(|it| it.stat("/top/times").unwrap().mtime)
    });
    assert_eq!(seen[0], seen[1]);
}

fn a_returned_directory_is_cached_again_at_once(world: &World, _: &mut Random) {
    const ROUND_TRIP: Duration = Duration::from_millis(10);
    let [other, writer, _] = world.apps();
    other.mkdir("/top/d").unwrap();
    move_away(other.host(), ROUND_TRIP);
    sleep(2 * SECOND);
    while_logged(&writer, "/top/d", Duration::ZERO, || ());
    other.stat("/top/d/new").unwrap();
    let began = now();
    (0..20).for_each(|_| _ = other.stat("/top/d/new").unwrap());
    assert!(now() - began < 3 * ROUND_TRIP, "{:?}", now() - began);
}

fn a_delegation_survives_its_primary(world: &World, _: &mut Random) {
    let ([other, writer, _], primary) = (world.apps(), world.pool.primary_of(0));
    let seen = while_logged(&writer, "/top/d", 3 * SECOND, || {
        world.pool.kill_and_restart(primary);
        world.pool.wait_healed();
        // The next primary has received the delegation with the session state.
        world.pool.kill_and_restart(world.pool.primary_of(0));
        other.list("/top/d")
    });
    assert_eq!(seen.unwrap(), ["new"]);
}

fn batches_survive_failovers(world: &World, random: &mut Random) {
    let [other, writer, _] = world.apps();
    let mut bursts = Bursts::new(world, &writer, "/top/d").unwrap();
    for _ in 0..4 {
        sleep(SECOND);
        let (primary, packets) = (world.pool.primary_of(0), random.within(1..12));
        std::thread::scope(|scope| {
            scope.spawn(|| {
                wait_for_packets(packets, 500, SECOND);
                world.pool.kill_and_restart(primary);
            });
            for _ in 0..150 {
                let began = now();
                bursts.change(&writer, random).unwrap();
                assert!(now() - began < SECOND, "a pause of {:?}", now() - began);
            }
        });
        world.pool.wait_healed();
    }
    bursts.verify(&other).unwrap();
}

pub(super) fn assert_has_failed(app: &App) {
    assert_fails(app.fsync_dir("/top"), FsError::Io);
    assert_fails(app.mkdir("/top/later"), FsError::Io);
}

fn a_silent_holder_keeps_its_log_until_it_is_needed(world: &World, _: &mut Random) {
    let [other, writer, _] = world.apps();
    while_logged(&writer, "/top/kept", 30 * SECOND, || {
        sleep(15 * SECOND);
        world.pool.mortar("snapshot create s v").unwrap();
    });
    assert_eq!(other.list("/top/kept").unwrap(), ["new"]);

    other.mkdir("/top/lost").unwrap();
    sleep(2 * SECOND);
    let (cut, began) = (log_in(&writer, "/top/lost"), now());
    other.commit("lost/old");
    assert!(now() - began < 10 * SECOND);
    drop(cut);
    assert_has_failed(&writer);
    assert_eq!(writer.list("/top/lost").unwrap(), ["old"]);
    assert_eq!(writer.load("/top/lost/old").unwrap(), b"lost/old");
}

fn killed_bricks_keep_a_prefix(world: &World, random: &mut Random) {
    let ([other, writer, _], hosts) = (
        world.apps(),
        Vec::from_iter(world.pool.replicas_of(0).iter().map(|it| it.host)),
    );
    sleep(SECOND);
    let (mut bursts, packets) = (
        Bursts::new(world, &writer, "/top/d").unwrap(),
        random.within(5..30),
    );
    std::thread::scope(|scope| {
        scope.spawn(|| {
            wait_for_packets(packets, 500, SECOND);
            hosts
                .iter()
                .take(1)
                .for_each(|it| crate::os::disk::stall_next_write(*it, SECOND));
            sleep(SECOND / 10);
            world.pool.while_killed(&hosts, || ());
        });
        assert!((0..2_000).any(|_| bursts.change(&writer, random).is_err()));
    });
    bursts.verify_loss(&other).unwrap();
}

fn a_restart_without_a_backlog_returns_the_delegations(world: &World, _: &mut Random) {
    let [other, writer, _] = world.apps();
    writer.mount.allow_kills();
    let restart = || {
        writer.mount.kill_client();
        writer.mount.restart_client();
    };
    writer.mkdir("/top/crash").unwrap();
    take(&writer, "/top/crash");
    restart();
    assert_eq!(other.list("/top/crash").unwrap(), ["old"]);
    while_logged(&writer, "/top/planned", SECOND, || {
        assert!(writer.mount.drain_buffers());
        restart();
    });
    assert_eq!(other.list("/top/planned").unwrap(), ["new"]);
}

fn a_rename_waits_for_the_logs_of_other_sets(world: &World, _: &mut Random) {
    let ([other, writer, _], top) = (world.apps(), world.set_of("/top"));
    let (data, far) = (
        world.mkdir_in(1 - top, "/top/data"),
        world.pool.primary_of(1 - top),
    );
    let lock = writer.open("/top/lock", O_CREAT | O_WRONLY).unwrap();
    writer.commit("manifest.part");
    lock.lock(mortar_proto::data::LockType::LockWrite).unwrap();
    let publishers: [&dyn Fn(); 3] = [
        &|| {
            writer
                .rename("/top/manifest.part", "/top/manifest")
                .unwrap()
        },
        &|| lock.lock(mortar_proto::data::LockType::LockUnlock).unwrap(),
        &|| lock.fsync().unwrap(),
    ];
    for (at, publish) in publishers.into_iter().enumerate() {
        sleep(11 * SECOND);
        take(&writer, &data);
        writer.remove(&format!("{data}/old")).unwrap();
        let (cut, began) = (both_ways(writer.host(), &[far]), now());
        writer.store(&format!("{data}/{at}"), b"data").unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                sleep(SECOND);
                drop(cut);
            });
            publish();
            assert!(now() - began >= SECOND, "{at}");
        });
    }
    assert_eq!(other.list(&data).unwrap().len(), 3);
}

fn a_rename_from_another_set_takes_no_logged_name(world: &World, _: &mut Random) {
    let ([other, writer, _], [from, to]) = (
        world.apps(),
        [0, 1].map(|it| world.mkdir_in(it, &format!("/top/{it}-"))),
    );
    other.store(&format!("{from}/file"), b"other").unwrap();
    sleep(11 * SECOND);
    // The kernel has looked up both names before the directory is delegated.
    assert!(
        other.stat(&format!("{from}/file")).is_ok() && other.stat(&format!("{to}/new")).is_err()
    );
    let cut = isolate(other.host());
    std::thread::scope(|scope| {
        scope.spawn(|| {
            sleep(SECOND * 7 / 4);
            drop(cut);
        });
        let renamed = scope.spawn(|| {
            other.rename_with(
                &format!("{from}/file"),
                &format!("{to}/new"),
                libc::RENAME_NOREPLACE,
            )
        });
        while_logged(&writer, &to, 3 * SECOND, || ());
        assert_fails(renamed.join().unwrap(), FsError::Exists);
    });
}

fn commands_wait_for_logs(world: &World, _: &mut Random) {
    let ([other, writer, _], pool) = (world.apps(), &world.pool);
    let during = |directory: &str, words: &str| {
        while_logged(&writer, directory, SECOND, || pool.mortar(words).unwrap())
    };
    during(
        "/top/a",
        "snapshot create s v no-timestamp --directory /top",
    );
    assert_eq!(other.list("/top/.snaps/s/a").unwrap(), ["new"]);
    during("/top/b", "snapshot restore s");
    assert_eq!(other.list("/top").unwrap(), ["a"]);
    let safety = pool.mortar("snapshot list").unwrap();
    assert_eq!(
        other
            .list(&format!("/top/.snaps/{}/b", safety.lines().last().unwrap()))
            .unwrap(),
        ["new"]
    );
    during("/top/c", "volume set v features.read-only on");
    assert_fails(writer.mkdir("/top/c/later"), FsError::ReadOnly);
    pool.run("set v features.read-only off");
    eventually("the volume is writable", || writer.mkdir("/top/d"));
    while_logged(&writer, "/top/d", SECOND / 2, || {
        ["stop v", "start v"].map(|it| pool.run(it))
    });
    pool.wait_healed();
    // The gfids of the logged files would fall under the new layout.
    set_clock_error(writer.host(), 86_400);
    while_logged(&writer, "/top/e", SECOND, || {
        (0..10).for_each(|it| writer.store(&format!("/top/e/{it}"), b"").unwrap());
        pool.run(&format!("add-brick v {} force", pool.new_set(1, 2)))
    });
    ["c", "d", "e"]
        .iter()
        .for_each(|it| assert_eq!(other.load(&format!("/top/{it}/new")).unwrap(), b"new"));
}

/// The primary has restarted, and its backup does not know that yet.
fn add_brick_waits_for_the_logs_of_a_set_without_a_primary(world: &World, random: &mut Random) {
    let ([other, writer, _], pool) = (world.apps(), &world.pool);
    // The new set takes over the slots of one directory in three.
    let directory = format!("/{:x}", random.next());
    writer.mkdir(&directory).unwrap();
    let replicas = pool.replicas_of(world.set_of(&directory));
    let [primary, backup] = [0, 1].map(|it| replicas[it].host);
    let witness = pool
        .joined()
        .iter()
        .find(|it| ![primary, backup].contains(it));
    let command = format!("volume add-brick v {} force", pool.new_set(1, 2));
    // The gfids of the logged files would fall under the new layout.
    set_clock_error(writer.host(), 86_400);
    while_logged(&writer, &directory, 6 * SECOND, || {
        for number in 0..20 {
            writer
                .store(&format!("{directory}/file{number}"), b"")
                .unwrap();
        }
        let _cut = both_ways(primary, &[backup]);
        pool.power_off(primary);
        pool.start(primary);
        // It may be refused.
        drop(pool.mortar_on(*witness.unwrap(), &command));
    });
    assert_eq!(other.list(&directory).unwrap().len(), 21);
}

fn logged_changes_pass_a_quota_and_a_full_disk(world: &World, _: &mut Random) {
    let ([_, writer, _], disk) = (world.apps(), Disk(world.pool.primary_of(0)));
    while_logged(&writer, "/top/a", 3 * SECOND, || {
        disk.fill(215 << 20);
        eventually("the disk is full", || {
            world.apps()[0]
                .mkdir(&format!("/top/{:?}", now()))
                .err()
                .ok_or(())
        })
    });
    assert_fails(writer.mkdir("/top/a/more"), FsError::NoSpace);
    disk.free();
    eventually("there is space", || writer.mkdir("/top/b"));
    sleep(3 * SECOND);
    while_logged(&writer, "/top/b", 3 * SECOND, || {
        world.pool.run("quota v limit-objects /top 2")
    });
    assert_fails(writer.mkdir("/top/b/more"), FsError::Quota);
    world.pool.run("quota v limit-objects /top 1000000");
}

fn logged_times_are_those_of_the_primary(world: &World, _: &mut Random) {
    let [other, writer, _] = world.apps();
    set_clock_error(writer.host(), 86_400);
    let times = |app: &App| {
        app.stat("/top/d/new")
            .map(|it| [it.atime, it.mtime, it.ctime])
            .unwrap()
    };
    let shown = while_logged(&writer, "/top/d", 3 * SECOND, || times(&writer));
    assert_eq!(shown, times(&other));
    assert!((true_time().as_secs() as i64 - shown[1].secs).abs() < 10);
}

fn bursts_survive_a_drain(world: &World, random: &mut Random) {
    let [other, writer, _] = world.apps();
    let mut bursts = Bursts::new(world, &writer, "/top/d").unwrap();
    let set = world.set_of("/top/d");
    sleep(11 * SECOND);
    std::thread::scope(|scope| {
        let drain = scope.spawn(|| {
            sleep(SECOND);
            world.remove_set(set)
        });
        while !drain.is_finished() {
            (0..4).for_each(|_| bursts.change(&writer, random).unwrap());
            sleep(random.millis(0..60));
        }
    });
    bursts.verify(&other).unwrap();
    let directory = "/top/e";
    writer.mkdir(directory).unwrap();
    world
        .pool
        .run(&format!("add-brick v {} force", world.pool.new_set(2, 2)));
    sleep(11 * SECOND);
    while_logged(&writer, directory, 6 * SECOND, || world.remove_set(1 - set));
    assert_eq!(other.list(directory).unwrap(), ["new"]);
}

fn a_merge_does_not_wait_for_a_holder(world: &World, _: &mut Random) {
    let directories = ["/top/0", "/top/1"];
    directories
        .iter()
        .for_each(|it| world.apps()[2].mkdir(it).unwrap());
    sleep(2 * SECOND);
    let (apps, start) = (world.apps(), std::sync::Barrier::new(3));
    std::thread::scope(|scope| {
        for (app, directory) in apps.iter().zip(directories) {
            let start = &start;
            scope.spawn(move || {
                take(app, directory);
                start.wait();
                start.wait();
                app.commit(&format!("{}/new", &directory[5..]));
                start.wait();
            });
        }
        start.wait();
        let _cut = crate::split_brain::partition();
        start.wait();
        start.wait();
    });
    world.wait_for_contents("/top", &["0/new", "1/new", "old", "old"]);
}

fn a_restore_evicts_a_silent_holder(world: &World, _: &mut Random) {
    let [other, writer, _] = world.apps();
    writer.mkdir("/top/d").unwrap();
    world
        .pool
        .mortar("snapshot create s v no-timestamp --directory /top")
        .unwrap();
    sleep(11 * SECOND);
    // The directory is unchanged on the bricks, so the restore has nothing to do in it.
    writer.list("/top/d").unwrap();
    writer.store("/top/d/new", b"new").unwrap();
    let cut = isolate(writer.host());
    world.pool.mortar("snapshot restore s").unwrap();
    drop(cut);
    assert_has_failed(&writer);
    assert!(other.list("/top/d").unwrap().is_empty());
}

fn monitoring_and_listings_evict_no_holder(world: &World, _: &mut Random) {
    let [other, writer, _] = world.apps();
    sleep(11 * SECOND);
    while_logged(&writer, "/top", 50 * SECOND, || {
        let began = now();
        assert_eq!(other.list("").unwrap(), ["top"]);
        assert!(now() - began < SECOND);
        sleep(10 * SECOND);
        [
            "doctor",
            "status",
            "volume quota v list",
            "volume check v",
            "volume rebalance v start force",
        ]
        .iter()
        .for_each(|it| drop(world.pool.mortar(it)));
    });
}

fn a_shutdown_of_all_hosts_waits_for_logs(world: &World, _: &mut Random) {
    let ([other, writer, _], hosts) = (world.apps(), world.plan.brick_hosts());
    writer.mkdir("/top/d").unwrap();
    take(&writer, "/top/d");
    writer.store("/top/d/new", b"new").unwrap();
    std::thread::scope(|scope| {
        hosts
            .iter()
            .for_each(|it| _ = scope.spawn(|| world.pool.stop(*it)))
    });
    hosts.iter().for_each(|it| world.pool.start(*it));
    assert_eq!(other.load("/top/d/new").unwrap(), b"new");
    writer.fsync_dir("").unwrap();
}

/// Creates the file `path` with one byte, and gets its write lease.
pub(super) fn open_leased(app: &App, path: &str) -> File {
    let file = app.open(path, O_CREAT | O_WRONLY).unwrap();
    for _ in 0..2 {
        file.write(0, b"0").and_then(|()| file.fsync()).unwrap();
    }
    file
}

fn a_sync_of_a_directory_reports_a_lost_buffer(world: &World, _: &mut Random) {
    let [other, writer, _] = world.apps();
    let file = open_leased(&writer, "/top/file");
    file.write(0, b"new").unwrap();
    writer.mount.freeze();
    other.store("/top/file", b"other").unwrap();
    writer.mount.thaw();
    // A shell ignores the result of close(2).
    drop(file);
    assert_eq!(other.load("/top/file").unwrap(), b"other");
    assert_has_failed(&writer);
}

/// The network holds back a large change. A small one that follows must not reach the bricks alone.
fn no_change_overtakes_an_earlier_one(world: &World, _: &mut Random) {
    const LARGE: &[u8] = &[1; 5_000];
    const BEYOND: u64 = 10_000;
    type Change = fn(&App, &str, &[File; 2]);
    let earlier: [(&str, Change); 2] = [
        ("a logged file", |app, directory, _| {
            app.store(&format!("{directory}/new"), LARGE).unwrap()
        }),
        ("a buffered write", |_, _, files| {
            files[0].write(1, LARGE).unwrap()
        }),
    ];
    let later: [(&str, Change); 4] = [
        ("a write to another file", |_, _, files| {
            files[1].write(1, b"1").unwrap()
        }),
        ("a write to the same file", |_, _, files| {
            files[0].write(BEYOND, b"1").unwrap()
        }),
        ("a mkdir", |app, directory, _| {
            app.mkdir(&format!("{directory}/done")).unwrap()
        }),
        ("a truncation", |_, _, files| files[1].truncate(0).unwrap()),
    ];
    let ([_, writer, _], brick) = (world.apps(), world.pool.replicas_of(0).remove(0).path);
    let pairs = earlier.iter().flat_map(|one| later.map(|it| (*one, it)));
    let mut overtaken = Vec::new();
    for (number, (earlier, later)) in pairs.enumerate() {
        let directory = format!("/top/{number}");
        writer.mkdir(&directory).unwrap();
        take(&writer, &directory);
        let files = [0, 1].map(|it| open_leased(&writer, &format!("{directory}/{it}")));
        let stored = || {
            ["0", "1", "new", "done"].map(|name| {
                let found = brick.join(&directory[1..]).join(name).metadata();
                found.ok().map(|it| it.len())
            })
        };
        let (before, narrow) = (stored(), writer.mount.drop_large_packets());
        earlier.1(&writer, &directory, &files);
        // Its batch has left by then, and is not yet overdue.
        sleep(Duration::from_millis(25));
        std::thread::scope(|scope| {
            scope.spawn(|| later.1(&writer, &directory, &files));
            sleep(SECOND / 4);
            overtaken.extend((stored() != before).then_some((earlier.0, later.0)));
            drop(narrow);
        });
        writer.fsync_dir(&directory).unwrap();
        assert_ne!(stored(), before);
    }
    assert_eq!(overtaken, []);
}

/// Lets a mount without leases cache a name, runs `meanwhile`, and replaces the file through another mount.
fn replace_cached_name(world: &World, meanwhile: impl FnOnce()) {
    let [other, writer, _] = world.apps();
    let options = "attribute-timeout=1,entry-timeout=1";
    let other = App::new(&world.pool.mount_with(other.host(), "/v", options).unwrap());
    other.mkdir("/top/d").unwrap();
    other.store("/top/d/file", b"old").unwrap();
    sleep(3 * SECOND);
    other.stat("/top/d/file").unwrap();
    let cached_until = now() + SECOND;
    meanwhile();
    writer.list("/top/d").unwrap();
    writer.store("/top/d/part", b"new").unwrap();
    writer.rename("/top/d/part", "/top/d/file").unwrap();
    assert!(now() < cached_until, "the name is no longer cached");
    assert_eq!(other.load("/top/d/file").unwrap(), b"new");
    // The directory is delegated again when nobody else uses it.
    sleep(11 * SECOND);
    while_logged(&writer, "/top/d", SECOND, || ());
}

fn a_mount_with_timeouts_opens_no_replaced_name(world: &World, _: &mut Random) {
    replace_cached_name(world, || ());
}

fn a_new_primary_expects_cached_names(world: &World, _: &mut Random) {
    let primary = world.pool.primary_of(0);
    replace_cached_name(world, || world.pool.kill(primary));
    world.pool.start(primary);
}

fn bursts_survive_their_own_crashes(world: &World, random: &mut Random) {
    world.run_flat_out(Workload::Bursts, 4 * SECOND, random);
}

fn a_new_file_gets_its_second_name_in_the_log(world: &World, _: &mut Random) {
    let [other, writer, _] = world.apps();
    writer.mkdir("/top/d").unwrap();
    let cut = log_in(&writer, "/top/d");
    let files = [("moved", Some("a")), ("kept", Some("b")), ("both", None)];
    for (name, removed) in files {
        let [first, second] = ["a", "b"].map(|it| format!("/top/d/{name}-{it}"));
        writer.store(&first, name.as_bytes()).unwrap();
        writer.link(&first, &second).unwrap();
        removed.inspect(|it| writer.remove(&format!("/top/d/{name}-{it}")).unwrap());
    }
    let names = ["both-a", "both-b", "kept-a", "moved-b"];
    let look = |app: &App| {
        names.map(|it| {
            app.stat(&format!("/top/d/{it}"))
                .map(|it| (it.nlink, it.size, it.mtime, it.ctime))
                .unwrap()
        })
    };
    let predicted = look(&writer);
    drop(cut);
    assert_eq!(predicted.map(|it| it.0), [2, 2, 1, 1]);
    assert_eq!(look(&other), predicted);
    assert_eq!(other.list("/top/d").unwrap().len(), names.len() + 1);
    assert_eq!(other.load("/top/d/moved-b").unwrap(), b"moved");
}

fn creates_are_logged_under_a_default_acl(world: &World, _: &mut Random) {
    const ACCESS: &str = "system.posix_acl_access";
    const DEFAULT: &str = "system.posix_acl_default";
    // Each entry is a tag, its permissions and an id.
    let encode = |entries: &[(u16, u16, u32)]| {
        let entries = entries.iter().flat_map(|(tag, permissions, id)| {
            [
                &tag.to_le_bytes()[..],
                &permissions.to_le_bytes(),
                &id.to_le_bytes(),
            ]
            .concat()
        });
        Vec::from_iter(2u32.to_le_bytes().into_iter().chain(entries))
    };
    let minimal = encode(&[(1, 7, !0), (4, 1, !0), (32, 0, !0)]);
    let extended = encode(&[
        (1, 7, !0),
        (2, 7, 500),
        (4, 5, !0),
        (16, 6, !0),
        (32, 1, !0),
    ]);
    let [other, writer, _] = world.apps();
    let work = |app: &App, top: &str| {
        app.mkdir(&format!("{top}/d")).unwrap();
        for name in ["plain", "d/plain", "d/wide"] {
            app.store(&format!("{top}/{name}"), b"").unwrap();
        }
        app.chmod(&format!("{top}/d/wide"), 0o775).unwrap();
        app.make_symlink(&format!("{top}/link"), b"plain").unwrap();
    };
    let names = ["plain", "link", "d", "d/plain", "d/wide"];
    let modes = |app: &App, top: &str| {
        names.map(|it| {
            app.stat(&format!("{top}/{it}"))
                .map(|it| (it.mode, it.presence))
                .unwrap()
        })
    };
    let acls = |top: &str| {
        names.map(|name| [ACCESS, DEFAULT].map(|it| other.xattr(&format!("{top}/{name}"), it).ok()))
    };
    for (number, acl) in [minimal, extended].iter().enumerate() {
        let [logged, sent] = ["logged", "sent"].map(|it| format!("/top/{it}{number}"));
        for (app, top) in [(&writer, &logged), (&other, &sent)] {
            app.mkdir(top)
                .and_then(|()| app.set_xattr(top, DEFAULT, acl))
                .unwrap();
        }
        let cut = log_in(&writer, &logged);
        work(&writer, &logged);
        let predicted = modes(&writer, &logged);
        drop(cut);
        work(&App::new(&world.mount_other("")), &sent);
        assert_eq!(predicted, modes(&other, &sent));
        assert_eq!(predicted, modes(&other, &logged));
        assert_eq!(acls(&logged), acls(&sent));
    }
}
