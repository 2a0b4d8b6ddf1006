//! The basic rules of replication, each under the one fault that needs it.

use std::time::Duration;

use mortar_proto::data::Time;

use super::{NO_LEASES, QUICK_EVICTION, scenarios};
use crate::faults::both_ways;
use crate::kernel::{App, File};
use crate::os::network::{
    Cut, reset_busy_connections, slow_down_link, wait_for_packets, while_rejected,
};
use crate::os::scheduler::{set_clock_error, sleep};
use crate::plan::{CLIENTS, PEERS};
use crate::pool::{PATIENCE, Replica, eventually};
use crate::random::Random;
use crate::workload::content;
use crate::world::World;

scenarios! {
    a_change_that_a_backup_lacks_is_neither_applied_nor_acknowledged {}
    a_replaced_primary_serves_no_read { mount_options: NO_LEASES, parts: &[QUICK_EVICTION] }
    an_unhealed_replica_serves_no_read { mount_options: NO_LEASES, parts: &[QUICK_EVICTION] }
    a_restarted_replica_is_healed_before_it_joins {}
    a_heal_sends_again_what_its_target_has_not_confirmed {}
    a_backup_knows_what_a_third_replica_has_missed { replicas: 3 }
    timestamps_increase_across_a_failover_to_a_slow_clock {}
    a_firewall_that_refuses_connections_proves_no_death {}
}

const PATH: &str = "/top/file";
/// No other packet has half of this size.
const FILE_BYTES: usize = 60_000;

/// Stores the first version of the file, and returns the replicas, the primary first.
fn store_original<const N: usize>(world: &World) -> [Replica; N] {
    let [app, ..] = world.apps();
    app.store(PATH, &content(0, FILE_BYTES)).unwrap();
    // The replicas sync it, and stop tracking it.
    sleep(Duration::from_secs(10));
    let replicas = world.pool.replicas_of(0);
    std::array::from_fn(|it| replicas[it].clone())
}

fn overwrite(app: &App) {
    let file = app.open(PATH, libc::O_WRONLY).unwrap();
    file.write(0, &content(1, FILE_BYTES)).unwrap();
}

fn is_overwritten_on(replica: &Replica) -> bool {
    std::fs::read(replica.path.join(&PATH[1..])).is_ok_and(|it| it == content(1, FILE_BYTES))
}

/// Opens the file so that each read is one request, which changes nothing.
fn open_directly(app: &App) -> File {
    let file = app.open(PATH, libc::O_RDONLY | libc::O_DIRECT).unwrap();
    assert!(file.read().unwrap() == content(0, FILE_BYTES));
    file
}

/// Reads `file` while `cut` keeps its mount from the primary. Ends the cut once the mount has had the
/// time to try every brick.
fn assert_no_stale_read(file: &File, cut: Cut) {
    std::thread::scope(|scope| {
        let read = scope.spawn(|| file.read().unwrap());
        sleep(Duration::from_secs(10));
        drop(cut);
        let is_current = read.join().unwrap() == content(1, FILE_BYTES);
        assert!(is_current, "a read has returned the old data");
    });
}

fn a_change_that_a_backup_lacks_is_neither_applied_nor_acknowledged(world: &World, _: &mut Random) {
    let ([app, ..], [primary, backup]) = (world.apps(), store_original(world));
    let file = app.open(PATH, libc::O_WRONLY).unwrap();
    std::thread::scope(|scope| {
        let _cut = Cut::new([(primary.host, backup.host)]);
        let write = scope.spawn(|| file.write(0, &content(1, FILE_BYTES)).unwrap());
        sleep(Duration::from_secs(1));
        assert!(!write.is_finished(), "only the primary has acknowledged");
        assert!(!is_overwritten_on(&primary), "only the primary has applied");
    });
    assert!(is_overwritten_on(&primary) && is_overwritten_on(&backup));
}

/// One client shares the fate of the primary.
fn a_replaced_primary_serves_no_read(world: &World, _: &mut Random) {
    let ([writer, reader, _], [primary, _]) = (world.apps(), store_original(world));
    let file = open_directly(&reader);
    let mut others = Vec::from_iter(PEERS.into_iter().filter(|it| *it != primary.host));
    others.extend([CLIENTS[0], CLIENTS[2]]);
    let _cut = both_ways(primary.host, &others);
    let reader_cut = both_ways(reader.host(), &others);
    overwrite(&writer);
    assert_no_stale_read(&file, reader_cut);
}

/// The evicted replica has kept running, so it knows the reader's session.
fn an_unhealed_replica_serves_no_read(world: &World, _: &mut Random) {
    let ([writer, reader, _], [primary, backup]) = (world.apps(), store_original(world));
    world.pool.run("heal v disable");
    let file = open_directly(&reader);
    let cut = both_ways(backup.host, &PEERS);
    writer.commit("evicted");
    overwrite(&writer);
    drop(cut);
    sleep(Duration::from_secs(5));
    assert!(!is_overwritten_on(&backup));
    assert_no_stale_read(&file, both_ways(reader.host(), &[primary.host]));
    world.pool.run("heal v enable");
}

fn a_restarted_replica_is_healed_before_it_joins(world: &World, _: &mut Random) {
    let ([app, ..], [_, backup], pool) = (world.apps(), store_original(world), &world.pool);
    pool.run("heal v disable");
    pool.while_killed(&[backup.host], || overwrite(&app));
    sleep(Duration::from_secs(3));
    let in_sync = pool.epoch()["in_sync"].as_array().unwrap().len();
    assert_eq!(in_sync, 1, "a stale replica is in sync");
    pool.run("heal v enable");
    pool.wait_healed();
    assert!(is_overwritten_on(&backup), "a stale replica is in sync");
}

fn a_heal_sends_again_what_its_target_has_not_confirmed(world: &World, _: &mut Random) {
    let ([app, ..], [primary, backup], pool) = (world.apps(), store_original(world), &world.pool);
    slow_down_link([primary.host, backup.host], Duration::from_millis(20));
    pool.while_stopped(&[backup.host], || {
        sleep(Duration::from_secs(2));
        overwrite(&app);
    });
    wait_for_packets(1, FILE_BYTES / 2, PATIENCE);
    let cut = Cut::new([(primary.host, backup.host)]);
    sleep(Duration::from_secs(1));
    assert!(!is_overwritten_on(&backup), "the heal has ended too early");
    reset_busy_connections(primary.host, backup.host);
    drop(cut);
    pool.wait_healed();
    assert!(is_overwritten_on(&backup), "a stale replica is in sync");
}

fn a_backup_knows_what_a_third_replica_has_missed(world: &World, _: &mut Random) {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    let [primary, _, third] = store_original(world);
    pool.stop(third.host);
    app.commit("evicted");
    sleep(Duration::from_secs(2));
    overwrite(&app);
    // The backup no longer takes the write for one in flight.
    app.commit("later");
    pool.while_killed(&[primary.host], || {
        pool.start(third.host);
        eventually("the third replica has the write", || {
            is_overwritten_on(&third).then_some(()).ok_or(())
        });
    });
}

fn timestamps_increase_across_a_failover_to_a_slow_clock(world: &World, _: &mut Random) {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    let [primary, backup] = [0, 1].map(|it| pool.replicas_of(0)[it].host);
    let time_of_new = |path| {
        app.store(path, b"data").unwrap();
        Time::from(app.stat(path).unwrap().mtime).as_ns()
    };
    set_clock_error(backup, -3_600);
    let before = time_of_new("/top/before");
    let after = pool.while_killed(&[primary], || time_of_new("/top/after"));
    assert!(
        after > before,
        "the time went back by {} ns",
        before - after
    );
}

/// The watch between the two peers times out, and cannot connect again. A proof of death would
/// start a failover while the primary has its read lease.
fn a_firewall_that_refuses_connections_proves_no_death(world: &World, _: &mut Random) {
    let epoch = world.pool.epoch();
    while_rejected([PEERS[0], PEERS[1]], || sleep(Duration::from_secs(3)));
    sleep(Duration::from_secs(10));
    assert_eq!(world.pool.epoch(), epoch);
}
