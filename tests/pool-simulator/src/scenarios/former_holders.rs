//! Nothing of the former holder of a file lock or a service lock arrives after another has taken over.

use std::path::Path;
use std::time::Duration;

use libc::{O_CREAT, O_RDWR};
use mortar_admin_client::BrickdAddress;
use mortar_common::FsError;
use mortar_proto::control::ServiceLockId;
use mortar_proto::control::claims_client::ClaimsClient;
use mortar_proto::data::{LockKind, LockType, ServiceLockRef};
use mortar_proto::registry::ServiceLock;

use super::change_logs::take;
use super::sessions::during;
use super::silent_sessions::fail_over_twice;
use super::{BUFFERING, SPREAD, assert_fails, scenarios};
use crate::faults::{both_ways, isolate};
use crate::kernel::{App, File};
use crate::os::Host;
use crate::os::disk::Backup;
use crate::os::network::{Cut, address_of, slow_down_link};
use crate::os::scheduler::{Process, now, sleep};
use crate::plan::{CLIENTS, FULL, PEERS, Part, WRITE_BEHIND};
use crate::pool::{KEY_DIR, eventually};
use crate::random::Random;
use crate::world::World;

scenarios! {
    a_buffered_write_does_not_follow_its_unlock { sets: 2, parts: &[SPREAD, Part::VolumeOption(WRITE_BEHIND)] }
    a_holder_that_cannot_reach_its_lock_changes_no_other_set { sets: 2, replicas: 1, parts: &[SPREAD] }
    a_blocked_write_is_not_repeated_after_a_takeover_in_another_set { sets: 2, replicas: 1, parts: &[SPREAD] }
    a_write_in_a_send_buffer_does_not_outlive_its_lock { sets: 2, replicas: 1, parts: &[SPREAD] }
    a_write_in_a_send_buffer_does_not_outlive_its_lock as with_relays { sets: 2, parts: &[SPREAD] }
    a_write_does_not_outlive_a_lock_that_a_restart_has_ended { sets: 2, replicas: 1, parts: &[SPREAD] }
    a_restored_brick_waits_for_the_locks_since_its_backup { sets: 2, replicas: 1, parts: &[SPREAD] }
    a_successor_reads_the_write_that_waits_for_a_frozen_backup { sets: 2, parts: &[SPREAD, Part::VolumeOption(WRITE_BEHIND)], mount_options: "io-timeout=1" }
    a_forced_start_waits_for_the_locks_that_its_replica_has_missed { sets: 2, parts: &[SPREAD] }
    a_clean_stop_without_locks_delays_no_lock { sets: 2, replicas: 1, parts: &[SPREAD] }
    a_restart_of_the_volume_delays_no_lock { sets: 2, parts: &[SPREAD], seeds: 2 }
    a_takeover_spares_the_other_programs_of_a_silent_mount { parts: BUFFERING }
    a_takeover_spares_the_log_of_another_program { parts: BUFFERING, mount_options: FULL }
    a_broken_lock_is_reported_after_failovers {}
    a_lock_that_is_broken_before_its_grant_arrives_is_lost { replicas: 1 }
    a_frozen_primary_stores_nothing_after_a_takeover_in_another_set { sets: 2, replicas: 1, parts: &[SPREAD] }
    a_frozen_primary_stores_nothing_after_a_takeover_in_another_set as buffered { sets: 2, replicas: 1, parts: &[SPREAD, Part::VolumeOption(WRITE_BEHIND)] }
    a_late_write_is_confirmed_while_its_lock_is_held { sets: 2, replicas: 1, parts: &[SPREAD] }
    an_outage_counts_across_a_restart_of_the_client { mount_options: "x-mortar.takeover-after=30" }
    a_long_outage_fences_the_writers_of_a_replaceable_mount { mount_options: "x-mortar.takeover-after=30" }
    an_outage_counts_across_a_replacement_of_all_sets { mount_options: "x-mortar.takeover-after=30" }
    an_open_that_blocks_during_a_takeover_is_fenced { mount_options: "x-mortar.takeover-after=10,entry-timeout=90,attribute-timeout=90" }
    a_new_program_survives_the_return_of_a_second_set { sets: 2, replicas: 1, parts: &[SPREAD], mount_options: "x-mortar.takeover-after=30" }
    a_replaced_program_stays_fenced { mount_options: "x-mortar.takeover-after=30" }
    an_outage_that_only_the_replicas_can_time_counts { mount_options: "x-mortar.takeover-after=30" }
    a_call_that_blocks_in_its_lookup_is_fenced { mount_options: "x-mortar.takeover-after=30" }
    an_outage_counts_across_a_restart_of_all_replicas { mount_options: "x-mortar.takeover-after=30" }
    a_replayed_change_is_fenced { mount_options: "x-mortar.takeover-after=30,entry-timeout=90,attribute-timeout=90" }
    a_write_that_timed_out_does_not_follow_the_unlock { sets: 2, replicas: 1, parts: &[SPREAD], mount_options: "io-timeout=1" }
    a_buffer_does_not_outlive_a_failed_release { sets: 2, replicas: 1, parts: &[SPREAD, Part::VolumeOption(WRITE_BEHIND)], mount_options: "io-timeout=3" }
    an_unlock_does_not_wait_for_a_write_that_no_lock_protects { sets: 2, replicas: 1, parts: &[SPREAD], mount_options: "io-timeout=1,x-mortar.takeover-after=60" }
    an_unlock_cancels_a_write_that_waits_for_a_lease { replicas: 1 }
    a_mapped_page_of_another_file_ends_with_the_lock {}
    a_blocked_truncation_spares_the_file_that_has_been_renamed {}
    a_former_service_changes_nothing_and_its_neighbours_continue {}
    a_former_service_changes_nothing_and_its_neighbours_continue as logged { parts: BUFFERING, mount_options: FULL }
    a_change_in_the_network_ends_with_its_service_lock { replicas: 1 }
    a_primary_without_the_registry_stores_nothing_of_a_former_service { replicas: 1 }
    a_service_survives_the_loss_of_any_peer {}
    a_service_survives_the_loss_of_any_peer as two_peers { peers: 2 }
}

const SECOND: Duration = Duration::from_secs(1);
const OUTAGE: Duration = Duration::from_secs(15);

fn open(app: &App, path: &str) -> File {
    app.open(path, O_CREAT | O_RDWR).unwrap()
}

fn lock(app: &App, path: &str, kind: LockKind) -> File {
    let file = open(app, path);
    file.lock_as(kind, LockType::LockWrite).unwrap();
    file
}

/// Returns a lock file in replica set 0, and a file in set 1 that contains `old`.
fn files_in_two_sets(world: &World) -> (String, String) {
    let paths = (
        world.store_in(0, "/top/lock", b""),
        world.store_in(1, "/top/data", b"old"),
    );
    sleep(5 * SECOND);
    paths
}

fn a_buffered_write_does_not_follow_its_unlock(world: &World, _: &mut Random) {
    let ([app, rival, _], (lock_path, path)) = (world.apps(), files_in_two_sets(world));
    let releases: [fn(File, LockKind); 2] = [
        |file, kind| drop(file.lock_as(kind, LockType::LockUnlock)),
        |file, _| drop(file.close()),
    ];
    for kind in [LockKind::LockPosix, LockKind::LockFlock] {
        for release in releases {
            let locked = lock(&app, &lock_path, kind);
            let data = open_for_buffering(&app, &path);
            let cut = isolate(CLIENTS[0]);
            at_once(|| data.write(0, b"new").unwrap());
            std::thread::scope(|scope| {
                scope.spawn(move || release(locked, kind));
                let _locked = lock(&rival, &lock_path, kind);
                assert_eq!(rival.load(&path).unwrap(), b"old");
                sleep(OUTAGE);
                drop(cut);
                sleep(OUTAGE);
                assert_eq!(rival.load(&path).unwrap(), b"old", "{kind:?}");
            });
            assert_fails(data.fsync(), FsError::Io);
            drop(data);
            sleep(OUTAGE);
        }
    }
}

fn a_holder_that_cannot_reach_its_lock_changes_no_other_set(world: &World, _: &mut Random) {
    let ([app, rival, _], (lock_path, path)) = (world.apps(), files_in_two_sets(world));
    let (_locked, data) = (
        lock(&app, &lock_path, LockKind::LockPosix),
        open(&app, &path),
    );
    let neighbour = open(&app.fork(), &path);
    let cut = both_ways(CLIENTS[0], &[world.pool.primary_of(0)]);
    let _successor = lock(&rival, &lock_path, LockKind::LockPosix);
    neighbour.write(0, b"O").unwrap();
    assert_fails(during(|| data.write(0, b"new"), || drop(cut)), FsError::Io);
    assert_eq!(rival.load(&path).unwrap(), b"Old");
}

/// The data's primary cannot serve, so it does not count the time, and the session there never goes silent.
fn a_blocked_write_is_not_repeated_after_a_takeover_in_another_set(world: &World, _: &mut Random) {
    let ([app, rival, _], (lock_path, path)) = (world.apps(), files_in_two_sets(world));
    let (_locked, data) = (
        lock(&app, &lock_path, LockKind::LockPosix),
        open(&app, &path),
    );
    let [of_lock, of_data] = [0, 1].map(|it| world.pool.primary_of(it));
    let cuts = [of_lock, of_data].map(|it| both_ways(CLIENTS[0], &[it]));
    let write = during(
        || data.write(0, b"new"),
        || {
            let [longer, cut] = cuts;
            world.pool.process(of_data).stop();
            drop(lock(&rival, &lock_path, LockKind::LockPosix));
            world.pool.process(of_data).resume();
            drop(cut);
            sleep(OUTAGE);
            drop(longer);
        },
    );
    assert_fails(write, FsError::Io);
    assert_eq!(rival.load(&path).unwrap(), b"old");
}

/// The mount loses the lock's replica set, and after `delay` the rest of the network, with a write on its way.
/// The data's set is reachable again at the moment of the takeover, perhaps before its own timeout.
fn a_write_in_a_send_buffer_does_not_outlive_its_lock(world: &World, _: &mut Random) {
    let ([app, rival, _], (lock_path, path)) = (world.apps(), files_in_two_sets(world));
    let hosts_of_lock = Vec::from_iter(world.pool.replicas_of(0).iter().map(|it| it.host));
    for delay in [0, 1_200, 2_400, 6_000].map(Duration::from_millis) {
        let locked = lock(&app, &lock_path, LockKind::LockPosix);
        let data = open(&app, &path);
        data.write(0, b"old").unwrap();
        let longer = both_ways(CLIENTS[0], &hosts_of_lock);
        sleep(delay);
        let cut = isolate(CLIENTS[0]);
        let write = during(
            || data.write(0, b"new"),
            || {
                let _successor = lock(&rival, &lock_path, LockKind::LockPosix);
                drop(cut);
                sleep(OUTAGE);
                drop(longer);
                sleep(5 * SECOND);
            },
        );
        assert_fails(write, FsError::Io);
        assert_eq!(rival.load(&path).unwrap(), b"old", "{delay:?}");
        drop(locked);
        sleep(5 * SECOND);
    }
}

/// Asserts that the write of an isolated lock holder fails, if the lock goes to a rival after `restart`.
fn assert_restart_cancels_write(
    world: &World,
    (lock_path, path): &(String, String),
    kind: LockKind,
    restart: impl FnOnce(),
) {
    let [app, rival, _] = world.apps();
    let _locked = lock(&app, lock_path, kind);
    let data = open(&app, path);
    data.write(0, b"old").unwrap();
    let cut = isolate(CLIENTS[0]);
    let write = during(
        || data.write(0, b"new"),
        || {
            restart();
            let _successor = lock(&rival, lock_path, kind);
            drop(cut);
            sleep(OUTAGE);
        },
    );
    assert_fails(write, FsError::Io);
    assert_eq!(rival.load(path).unwrap(), b"old");
}

fn a_write_does_not_outlive_a_lock_that_a_restart_has_ended(world: &World, _: &mut Random) {
    let (pool, files) = (&world.pool, files_in_two_sets(world));
    let host = pool.primary_of(0);
    assert_restart_cancels_write(world, &files, LockKind::LockPosix, || {
        pool.kill_and_restart(host)
    });
    assert_restart_cancels_write(world, &files, LockKind::LockPosix, || {
        pool.while_stopped(&[host], || ())
    });
}

/// The backup says that nobody held a lock.
fn a_restored_brick_waits_for_the_locks_since_its_backup(world: &World, _: &mut Random) {
    let (pool, files) = (&world.pool, files_in_two_sets(world));
    let brick = pool.replicas_of(0).remove(0);
    let backup = pool.while_stopped(&[brick.host], || Backup::of(brick.path.clone()));
    assert_restart_cancels_write(world, &files, LockKind::LockFlock, || {
        pool.while_killed(&[brick.host], || backup.restore())
    });
}

/// The primary has ordered the write when the release gives up waiting for it, but no disk has it.
fn a_successor_reads_the_write_that_waits_for_a_frozen_backup(world: &World, _: &mut Random) {
    let ([app, rival, _], (lock_path, path)) = (world.apps(), files_in_two_sets(world));
    let locked = lock(&app, &lock_path, LockKind::LockFlock);
    let data = open_for_buffering(&app, &path);
    let backup = world.pool.process(world.pool.replicas_of(1)[1].host);
    backup.stop();
    at_once(|| data.write(0, b"new").unwrap());
    drop(locked.close());
    // The rival's timeout must end after that of the release.
    sleep(SECOND / 2);
    let _successor = lock(&rival, &lock_path, LockKind::LockFlock);
    let first = during(|| rival.load(&path), || backup.resume());
    sleep(OUTAGE);
    assert_eq!(first.unwrap(), rival.load(&path).unwrap());
}

fn a_forced_start_waits_for_the_locks_that_its_replica_has_missed(world: &World, _: &mut Random) {
    let ([app, rival, _], (lock_path, _)) = (world.apps(), files_in_two_sets(world));
    let (pool, replicas) = (&world.pool, world.pool.replicas_of(0));
    world.sync_disks();
    pool.stop(replicas[1].host);
    let _locked = lock(&app, &lock_path, LockKind::LockPosix);
    pool.while_killed(&[replicas[0].host], || {
        pool.start(replicas[1].host);
        let brick = format!(
            "{}:{}",
            address_of(replicas[1].host),
            replicas[1].path.display()
        );
        eventually("the start is forced", || {
            pool.volume(&format!("start v force {brick}"))
        });
        let began = now();
        drop(lock(&rival, &lock_path, LockKind::LockPosix));
        assert!(now() - began > 7 * SECOND);
    });
    // The old primary returns in split-brain if it has made a change of its own meanwhile.
    sleep(5 * SECOND);
    drop(pool.volume(&format!("heal v split-brain source-brick {}", replicas[1])));
}

fn a_restart_of_the_volume_delays_no_lock(world: &World, _: &mut Random) {
    let ([app, ..], (lock_path, _)) = (world.apps(), files_in_two_sets(world));
    for round in 0..12 {
        for command in ["stop v", "start v"] {
            world.pool.run(command);
        }
        let began = now();
        drop(lock(&app, &lock_path, LockKind::LockFlock));
        assert!(now() - began < 3 * SECOND, "round {round}");
        sleep(SECOND);
    }
}

fn a_clean_stop_without_locks_delays_no_lock(world: &World, _: &mut Random) {
    let ([app, ..], (lock_path, _)) = (world.apps(), files_in_two_sets(world));
    world.pool.while_stopped(&[world.pool.primary_of(0)], || ());
    let began = now();
    drop(lock(&app, &lock_path, LockKind::LockPosix));
    assert!(now() - began < 2 * SECOND);
}

/// Opens `path` with the content `old`, so that the next write is buffered.
fn open_for_buffering(app: &App, path: &str) -> File {
    let file = open(app, path);
    (0..3).for_each(|_| file.write(0, b"old").and_then(|()| file.fsync()).unwrap());
    file
}

/// Runs `change`, which must not wait for a primary.
fn at_once(change: impl FnOnce()) {
    let began = now();
    change();
    assert!(now() - began < SECOND, "the change is not buffered");
}

fn a_takeover_spares_the_other_programs_of_a_silent_mount(world: &World, _: &mut Random) {
    let [holder, rival, _] = world.apps();
    let neighbour = holder.fork();
    for kind in [LockKind::LockPosix, LockKind::LockFlock] {
        let contested = lock(&holder, "/top/contested", kind);
        let kept = lock(&neighbour, "/top/kept", kind);
        let unnamed = open(&neighbour, "/top/unnamed");
        unnamed.write(0, b"kept").unwrap();
        neighbour.remove("/top/unnamed").unwrap();
        let paths = ["/top/of-holder", "/top/of-neighbour"];
        let files = [(&holder, paths[0]), (&neighbour, paths[1])];
        let [lost, spared] = files.map(|it| open_for_buffering(it.0, it.1));

        let cut = isolate(CLIENTS[0]);
        for file in [&lost, &spared] {
            at_once(|| file.write(0, b"new").unwrap());
        }
        let successor = lock(&rival, "/top/contested", kind);
        sleep(OUTAGE);
        drop(cut);
        spared.fsync().unwrap();
        assert_fails(lost.fsync(), FsError::Io);
        assert_fails(contested.write(0, b"late"), FsError::Io);
        assert_fails(holder.remove(paths[1]), FsError::Io);
        assert_eq!(paths.map(|it| rival.load(it).unwrap()), [b"old", b"new"]);
        assert_eq!(unnamed.read().unwrap(), b"kept");
        kept.write(0, b"kept").unwrap();
        during(|| lock(&rival, "/top/kept", kind), || kept.close().unwrap());
        drop((contested, successor, lost, spared));
        sleep(OUTAGE);
    }
}

fn a_takeover_spares_the_log_of_another_program(world: &World, _: &mut Random) {
    let [holder, rival, _] = world.apps();
    rival.mkdir("/top/own").unwrap();
    let successor = open(&rival, "/top/lock");
    let contested = lock(&holder, "/top/lock", LockKind::LockFlock);
    let neighbour = holder.fork();
    take(&neighbour, "/top/own");
    let cut = isolate(CLIENTS[0]);
    at_once(|| neighbour.store("/top/own/logged", b"kept").unwrap());
    successor
        .lock_as(LockKind::LockFlock, LockType::LockWrite)
        .unwrap();
    drop(cut);
    neighbour.fsync_dir("/top/own").unwrap();
    assert_eq!(rival.load("/top/own/logged").unwrap(), b"kept");
    assert_fails(contested.write(0, b"late"), FsError::Io);
}

fn a_broken_lock_is_reported_after_failovers(world: &World, _: &mut Random) {
    let [holder, rival, _] = world.apps();
    let contested = lock(&holder, "/top/contested", LockKind::LockPosix);
    let kept = lock(&holder.fork(), "/top/kept", LockKind::LockPosix);
    let cut = isolate(CLIENTS[0]);
    let write = during(
        || contested.write(0, b"late"),
        || {
            drop(lock(&rival, "/top/contested", LockKind::LockPosix));
            fail_over_twice(world);
            drop(cut);
        },
    );
    assert_fails(write, FsError::Io);
    assert_eq!(rival.load("/top/contested").unwrap(), b"");
    kept.write(0, b"kept").unwrap();
}

fn a_lock_that_is_broken_before_its_grant_arrives_is_lost(world: &World, _: &mut Random) {
    let [holder, rival, _] = world.apps();
    let file = open(&holder, "/top/lock");
    // This opens the connection.
    file.set_mode(0o600).unwrap();
    let lost_replies = Cut::new(PEERS.map(|it| (it, CLIENTS[0])));
    let mut successor = None;
    let grant = during(
        || file.lock(LockType::LockWrite),
        || {
            let _cuts = [lost_replies, isolate(CLIENTS[0])];
            successor = Some(lock(&rival, "/top/lock", LockKind::LockPosix));
            sleep(OUTAGE);
        },
    );
    assert_fails(grant, FsError::Io);
    assert_fails(file.write(0, b"late"), FsError::Io);
}

/// The write is in the socket of the data's primary when its mount is cut off.
fn a_frozen_primary_stores_nothing_after_a_takeover_in_another_set(world: &World, _: &mut Random) {
    let ([app, rival, _], (lock_path, path)) = (world.apps(), files_in_two_sets(world));
    let _locked = lock(&app, &lock_path, LockKind::LockPosix);
    let data = open_for_buffering(&app, &path);
    let primary = world.pool.process(world.pool.primary_of(1));
    primary.stop();
    let write = during(
        || data.write(0, b"new").and_then(|()| data.fsync()),
        || {
            let _cut = isolate(CLIENTS[0]);
            let _successor = lock(&rival, &lock_path, LockKind::LockPosix);
            primary.resume();
            sleep(OUTAGE);
        },
    );
    assert_eq!(rival.load(&path).unwrap(), b"old");
    assert_fails(write, FsError::Io);
}

fn a_late_write_is_confirmed_while_its_lock_is_held(world: &World, _: &mut Random) {
    let ([app, other, _], (lock_path, path)) = (world.apps(), files_in_two_sets(world));
    let _locked = lock(&app, &lock_path, LockKind::LockPosix);
    let log = app.open(&path, O_RDWR | libc::O_APPEND).unwrap();
    log.write(0, b", early").unwrap();
    let primary = world.pool.process(world.pool.primary_of(1));
    primary.stop();
    let thaw = || {
        sleep(6 * SECOND);
        primary.resume();
    };
    during(|| log.write(0, b", late"), thaw).unwrap();
    assert_eq!(other.load(&path).unwrap(), b"old, early, late");
}

fn an_outage_counts_across_a_restart_of_the_client(world: &World, _: &mut Random) {
    let [app, other, _] = world.apps();
    app.mount.allow_kills();
    let log = open(&app, "/top/log");
    log.write(0, b"old").unwrap();
    app.mount.kill_client();
    sleep(3 * OUTAGE);
    app.mount.restart_client();
    assert_fails(log.write(0, b"bad"), FsError::Io);
    assert_eq!(other.load("/top/log").unwrap(), b"old");
}

/// Like a paused VM, the new client has no time of its own for the outage.
fn an_outage_that_only_the_replicas_can_time_counts(world: &World, _: &mut Random) {
    let [app, other, _] = world.apps();
    app.mount.allow_kills();
    let log = open(&app, "/top/log");
    app.mount.kill_client();
    sleep(3 * OUTAGE);
    world.pool.while_stopped(&PEERS, || {});
    eventually("the successor writes", || other.store("/top/log", b"new"));
    app.mount.restart_client();
    assert_fails(log.write(0, b"bad"), FsError::Io);
    assert_eq!(other.load("/top/log").unwrap(), b"new");
}

fn a_long_outage_fences_the_writers_of_a_replaceable_mount(world: &World, _: &mut Random) {
    let [app, other, _] = world.apps();
    let paths = ["/top/mapped", "/top/log"];
    paths.iter().for_each(|it| app.store(it, b"old").unwrap());
    let [mapped, log] = paths.map(|it| open(&app, it));
    mapped.store(0, b'O').unwrap();
    let cut = isolate(CLIENTS[0]);
    let short_outage = || {
        sleep(OUTAGE);
        drop(cut);
    };
    during(|| log.write(0, b"OLD"), short_outage).unwrap();

    let cut = isolate(CLIENTS[0]);
    let long_outage = || {
        sleep(3 * OUTAGE);
        open(&other, paths[0]).write(0, b"new").unwrap();
        drop(cut);
    };
    assert_fails(during(|| log.set_mode(0o600), long_outage), FsError::Io);
    assert_fails(log.write(0, b"bad"), FsError::Io);
    // The mount may have made the kernel write the page back already.
    drop(mapped.write_back(0, Duration::ZERO));
    assert_eq!(paths.map(|it| other.load(it).unwrap()), [b"new", b"OLD"]);
    drop((mapped, log));
    sleep(SECOND);
    app.fork().store(paths[1], b"restarted").unwrap();
}

fn an_outage_counts_across_a_replacement_of_all_sets(world: &World, _: &mut Random) {
    let [app, other, _] = world.apps();
    let cut = isolate(CLIENTS[0]);
    world
        .pool
        .run(&format!("add-brick v {} force", world.pool.new_set(1, 2)));
    world.remove_set(0);
    sleep(3 * OUTAGE);
    other.store("/top/state", b"new").unwrap();
    drop(cut);
    assert_fails(app.store("/top/state", b"old"), FsError::Io);
    assert_eq!(other.load("/top/state").unwrap(), b"new");
    sleep(SECOND);
}

/// A failover restarts the primary's count, so the session never times out.
fn an_open_that_blocks_during_a_takeover_is_fenced(world: &World, _: &mut Random) {
    let [app, other, _] = world.apps();
    app.store("/top/state", b"old").unwrap();
    app.load("/top/state").unwrap();
    let cut = isolate(CLIENTS[0]);
    let outage = || {
        sleep(6 * SECOND);
        world.pool.kill_and_restart(world.pool.primary_of(0));
        sleep(5 * SECOND);
        open(&other, "/top/state").write(0, b"new").unwrap();
        drop(cut);
    };
    let late = during(|| app.open("/top/state", O_RDWR), outage);
    let stored = late.and_then(|it| {
        it.store(0, b'O')
            .and_then(|()| it.write_back(0, Duration::ZERO))
    });
    assert_eq!(other.load("/top/state").unwrap(), b"new");
    assert!(stored.is_err());
    sleep(SECOND);
}

fn a_new_program_survives_the_return_of_a_second_set(world: &World, _: &mut Random) {
    let ([app, ..], (first, second)) = (world.apps(), files_in_two_sets(world));
    let [early, late] = [0, 1].map(|it| both_ways(CLIENTS[0], &[world.pool.primary_of(it)]));
    sleep(3 * OUTAGE);
    drop(early);
    let file = eventually("a new program writes", || app.fork().open(&first, O_RDWR));
    drop(late);
    file.app.load(&second).unwrap();
    file.write(0, b"new").unwrap();
}

fn a_replaced_program_stays_fenced(world: &World, _: &mut Random) {
    let [app, other, _] = world.apps();
    let pod = app.fork_container();
    app.mount.allow_kills();
    let cut = isolate(CLIENTS[0]);
    sleep(3 * OUTAGE);
    other.store("/top/state", b"new").unwrap();
    drop(cut);
    for _ in 0..2 {
        sleep(5 * OUTAGE);
        for replaced in [&app, &pod, &pod.fork_child()] {
            assert_fails(replaced.open("/top/state", O_RDWR), FsError::Io);
            assert_fails(replaced.remove("/top/state"), FsError::Io);
            assert_eq!(replaced.load("/top/state").unwrap(), b"new");
        }
        for new in [app.fork_child(), app.fork_container().fork_child()] {
            new.store("/top/own", b"kept").unwrap();
        }
        assert!(app.mount.drain_buffers());
        app.mount.kill_client();
        app.mount.restart_client();
    }
}

fn a_call_that_blocks_in_its_lookup_is_fenced(world: &World, _: &mut Random) {
    let [app, other, _] = world.apps();
    other.store("/top/state", b"old").unwrap();
    let cut = isolate(CLIENTS[0]);
    sleep(2 * SECOND);
    let long_outage = || {
        sleep(3 * OUTAGE);
        other.store("/top/state", b"new").unwrap();
        drop(cut);
    };
    assert_fails(
        during(|| app.remove("/top/state"), long_outage),
        FsError::Io,
    );
    assert_eq!(other.load("/top/state").unwrap(), b"new");
}

fn a_replayed_change_is_fenced(world: &World, _: &mut Random) {
    let [app, other, _] = world.apps();
    app.mount.allow_kills();
    app.store("/top/state", b"old").unwrap();
    app.stat("/top/state").unwrap();
    let cut = isolate(CLIENTS[0]);
    let crash = || {
        app.mount.kill_client();
        sleep(3 * OUTAGE);
        drop(cut);
        app.mount.restart_client();
    };
    assert_fails(
        during(|| app.chmod("/top/state", 0o600), crash),
        FsError::Io,
    );
    assert_eq!(other.stat("/top/state").unwrap().mode & 0o777, 0o644);
}

/// The buffer is in the socket of a frozen primary when the release gives up waiting for it.
fn a_buffer_does_not_outlive_a_failed_release(world: &World, _: &mut Random) {
    let ([app, rival, _], (lock_path, path)) = (world.apps(), files_in_two_sets(world));
    let locked = lock(&app, &lock_path, LockKind::LockFlock);
    let data = open_for_buffering(&app, &path);
    let primary = world.pool.process(world.pool.primary_of(1));
    primary.stop();
    at_once(|| data.write(0, b"new").unwrap());
    drop(locked.close());
    let _successor = lock(&rival, &lock_path, LockKind::LockFlock);
    primary.resume();
    sleep(OUTAGE);
    assert_eq!(rival.load(&path).unwrap(), b"old");
    assert!(data.fsync().is_err());
}

/// The replica set counts as down before the write's deadline has passed.
fn a_write_that_timed_out_does_not_follow_the_unlock(world: &World, _: &mut Random) {
    let ([app, rival, _], (lock_path, path)) = (world.apps(), files_in_two_sets(world));
    let locked = lock(&app, &lock_path, LockKind::LockFlock);
    let data = open(&app, &path);
    data.write(0, b"old").unwrap();
    let primary = world.pool.process(world.pool.primary_of(1));
    primary.stop();
    sleep(3 * SECOND);
    assert_fails(data.write(0, b"new"), FsError::TimedOut);
    drop(locked.close());
    let successor = open(&rival, &lock_path);
    eventually("the lock is free", || {
        successor.lock_as(LockKind::LockFlock, LockType::LockWrite)
    });
    primary.resume();
    sleep(OUTAGE);
    assert_eq!(rival.load(&path).unwrap(), b"old");
}

fn an_unlock_does_not_wait_for_a_write_that_no_lock_protects(world: &World, _: &mut Random) {
    let ([app, ..], (lock_path, path)) = (world.apps(), files_in_two_sets(world));
    let (data, primary) = (
        open(&app, &path),
        world.pool.process(world.pool.primary_of(1)),
    );
    data.write(0, b"old").unwrap();
    primary.stop();
    assert_fails(data.write(0, b"new"), FsError::TimedOut);
    sleep(5 * SECOND);
    let locked = lock(&app, &lock_path, LockKind::LockFlock);
    at_once(|| {
        locked
            .lock_as(LockKind::LockFlock, LockType::LockUnlock)
            .unwrap()
    });
    primary.resume();
}

/// The write has its conflict keys when its caller is killed.
fn an_unlock_cancels_a_write_that_waits_for_a_lease(world: &World, _: &mut Random) {
    let [app, reader, rival] = world.apps();
    app.store("/top/data", b"old").unwrap();
    let (locked, data) = (
        lock(&app, "/top/lock", LockKind::LockFlock),
        open(&app, "/top/data"),
    );
    (0..3).for_each(|_| drop(reader.load("/top/data").unwrap()));
    let cut = isolate(reader.host());
    std::thread::scope(|scope| {
        scope.spawn(|| assert_fails(data.write(0, b"new"), FsError::Interrupted));
        sleep(SECOND / 50);
        app.kill();
    });
    drop(locked);
    let _successor = lock(&rival, "/top/lock", LockKind::LockFlock);
    sleep(2 * SECOND);
    drop(cut);
    assert_eq!(rival.load("/top/data").unwrap(), b"old");
}

fn an_outage_counts_across_a_restart_of_all_replicas(world: &World, _: &mut Random) {
    let [app, other, _] = world.apps();
    let file = open(&app, "/top/data");
    let restart = || world.pool.while_stopped(&PEERS, || {});
    restart();
    file.write(0, b"old").unwrap();
    let cut = isolate(CLIENTS[0]);
    sleep(3 * OUTAGE);
    restart();
    eventually("the successor writes", || other.store("/top/data", b"new"));
    drop(cut);
    assert_fails(file.write(0, b"bad"), FsError::Io);
    assert_eq!(other.load("/top/data").unwrap(), b"new");
    // Until the mount has reached its primary, every new program counts as replaced too.
    sleep(5 * SECOND);
}

fn a_mapped_page_of_another_file_ends_with_the_lock(world: &World, _: &mut Random) {
    let [app, rival, _] = world.apps();
    let paths = ["/top/early", "/top/late", "/top/neighbour"];
    for kind in [LockKind::LockPosix, LockKind::LockFlock] {
        paths.iter().for_each(|it| rival.store(it, b"old").unwrap());
        let locked = lock(&app, "/top/lock", kind);
        let [early, late] = [0, 1].map(|it| open(&app, paths[it]));
        let neighbour = open(&app.fork(), paths[2]);
        for file in [&early, &late, &neighbour] {
            file.store(0, b'O').unwrap();
        }
        let cut = isolate(CLIENTS[0]);
        let _successor = lock(&rival, "/top/lock", kind);
        drop(cut);
        assert_fails(early.write_back(0, Duration::ZERO), FsError::Io);
        assert_fails(locked.close(), FsError::Io);
        sleep(SECOND);
        for file in [&late, &neighbour] {
            file.write_back(0, Duration::ZERO).unwrap();
        }
        assert_eq!(
            paths.map(|it| rival.load(it).unwrap()),
            [b"old", b"old", b"Old"]
        );
        late.store(1, b'L').unwrap();
        late.write_back(0, Duration::ZERO).unwrap();
        assert_eq!(rival.load(paths[1]).unwrap(), b"oLd");
    }
}

fn a_blocked_truncation_spares_the_file_that_has_been_renamed(world: &World, _: &mut Random) {
    let [app, other, _] = world.apps();
    app.store("/top/log", b"old").unwrap();
    app.load("/top/log").unwrap();
    let cut = isolate(CLIENTS[0]);
    let truncated = during(
        || app.open("/top/log", O_RDWR | libc::O_TRUNC),
        || {
            sleep(OUTAGE);
            other.rename("/top/log", "/top/archive").unwrap();
            other.store("/top/log", b"new").unwrap();
            sleep(OUTAGE);
            drop(cut);
        },
    );
    truncated.unwrap();
    assert_eq!(other.load("/top/archive").unwrap(), b"old");
    assert_eq!(other.load("/top/log").unwrap(), b"");
}

/// Does what `mortar lock` does on `peer` before it starts its command. First breaks the lock, whose holder
/// has the number before `holder`.
pub fn take_service_lock(peer: Host, holder: u64) -> ServiceLockRef {
    let service_lock = ServiceLock {
        id: holder,
        name: "service".to_owned(),
        holder: holder.to_string(),
        ttl_ms: 3_600_000,
        ..ServiceLock::default()
    };
    let take = async || -> Result<ServiceLockRef, Box<dyn std::error::Error>> {
        let address = BrickdAddress::Host(address_of(peer).to_string());
        let mut client = ClaimsClient::new(address.connect(Path::new(KEY_DIR), SECOND).await?);
        client.release(ServiceLockId { id: holder - 1 }).await?;
        assert!(client.take(service_lock.clone()).await?.get_ref().held);
        let reply = client
            .fence_former_holders(service_lock.clone())
            .await?
            .into_inner();
        match reply.busy_hosts.is_empty() {
            true => Ok(ServiceLockRef {
                pool: reply.pool,
                id: holder,
            }),
            false => Err("a change is in progress".into()),
        }
    };
    eventually("the lock is taken", || {
        let attempt = async { tokio::time::timeout(OUTAGE, take()).await? };
        Process::new(peer).run(|| mortar_sys::runtime("cli", 0).unwrap().block_on(attempt))
    })
}

fn a_former_service_changes_nothing_and_its_neighbours_continue(world: &World, _: &mut Random) {
    let [app, other, _] = world.apps();
    app.mount.allow_kills();
    let service = app.fork_service(take_service_lock(PEERS[0], 1));
    service.mkdir("/top/service").unwrap();
    let paths = ["/top/service/mapped", "/top/service/written"];
    paths
        .iter()
        .for_each(|it| service.store(it, b"old").unwrap());
    let [mapped, written] = paths.map(|it| open(&service, it));
    mapped.lock(LockType::LockWrite).unwrap();
    mapped.store(0, b'O').unwrap();
    app.store("/top/neighbour", b"old").unwrap();
    let neighbour = lock(&app, "/top/neighbour", LockKind::LockPosix);
    neighbour.store(0, b'O').unwrap();
    assert!(app.mount.drain_buffers());
    app.mount.kill_client();
    app.mount.restart_client();
    (0..3).for_each(|_| written.write(0, b"old").unwrap());

    let cut = isolate(CLIENTS[0]);
    let blocked = during(
        || written.write(0, b"OLD"),
        || {
            sleep(OUTAGE);
            let successor = other.fork_service(take_service_lock(PEERS[1], 2));
            let state = lock(&successor, paths[0], LockKind::LockPosix);
            state.write(0, b"new").unwrap();
            drop(cut);
        },
    );
    assert_fails(blocked, FsError::Io);
    // The loss of its file lock may have made the kernel write the page back already.
    drop(mapped.write_back(0, Duration::ZERO));
    app.mkdir("/top/own").unwrap();
    app.store("/top/own/first", b"kept").unwrap();
    assert_fails(service.remove("/top/own/first"), FsError::Io);
    assert_fails(service.rename(paths[1], paths[0]), FsError::Io);
    app.store("/top/own/second", b"kept").unwrap();
    app.fsync_dir("/top/own").unwrap();
    neighbour.write_back(0, Duration::ZERO).unwrap();
    assert_eq!(paths.map(|it| other.load(it).unwrap()), [b"new", b"old"]);
    assert_eq!(other.load("/top/neighbour").unwrap(), b"Old");
    assert_eq!(other.list("/top/own").unwrap().len(), 2);
}

/// Starts a service on the first mount, and lets it write `old` to the file that this returns.
fn start_service(world: &World) -> File {
    let service = world.apps()[0].fork_service(take_service_lock(PEERS[0], 1));
    let file = open(&service, "/top/state");
    file.write(0, b"old").unwrap();
    file
}

fn a_change_in_the_network_ends_with_its_service_lock(world: &World, _: &mut Random) {
    let (file, link) = (start_service(world), [CLIENTS[0], world.pool.primary_of(0)]);
    slow_down_link(link, 2 * SECOND);
    let write = during(
        || file.write(0, b"OLD"),
        || {
            let began = now();
            take_service_lock(PEERS[1], 2);
            assert!(now() - began < SECOND, "the takeover has waited for a peer");
        },
    );
    slow_down_link(link, Duration::ZERO);
    assert_fails(write, FsError::Io);
    assert_eq!(world.apps()[1].load("/top/state").unwrap(), b"old");
}

fn a_primary_without_the_registry_stores_nothing_of_a_former_service(
    world: &World,
    _: &mut Random,
) {
    let (file, other) = (start_service(world), &world.apps()[1]);
    let cut = both_ways(world.pool.primary_of(0), &PEERS);
    take_service_lock(PEERS[1], 2);
    let write = during(
        || file.write(0, b"OLD"),
        || {
            open(other, "/top/state").write(0, b"new").unwrap();
            sleep(OUTAGE);
            drop(cut);
        },
    );
    assert_fails(write, FsError::Io);
    assert_eq!(other.load("/top/state").unwrap(), b"new");
}

fn a_service_survives_the_loss_of_any_peer(world: &World, _: &mut Random) {
    let file = start_service(world);
    for peer in &PEERS[..world.plan.peers] {
        world.pool.while_killed(&[*peer], || {
            for _ in 0..20 {
                let began = now();
                file.write(0, b"new").unwrap();
                assert!(now() - began < 5 * SECOND);
                sleep(SECOND / 2);
            }
        });
        world.pool.wait_healed();
    }
    let foreign = file.app.fork_service(ServiceLockRef { pool: 1, id: 7 });
    foreign.store("/top/foreign", b"kept").unwrap();
}
