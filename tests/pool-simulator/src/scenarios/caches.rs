//! Mounts cache names, attributes and writes under leases, while their packets are late and primaries fail.

use std::time::Duration;

use mortar_common::FsError;

use super::{BUFFERING, assert_fails, scenarios};
use crate::faults::both_ways;
use crate::os::network::{Cut, while_congested};
use crate::os::scheduler::{now, sleep};
use crate::plan::CLIENTS;
use crate::random::Random;
use crate::workload::Workload;
use crate::world::World;

scenarios! {
    no_cache_hit_is_stale_on_a_congested_network { seeds: 2 }
    no_cache_hit_is_stale_after_a_failover {}
    a_late_reply_grants_no_lease {}
    a_recall_ends_a_parked_poll {}
    a_lookup_that_waits_for_an_invalidation_does_not_outlast_its_lease {}
    a_read_that_a_change_overtakes_is_not_cached { replicas: 1 }
    a_writer_that_finds_the_new_primary_late_keeps_its_writes { parts: BUFFERING }
}

fn no_cache_hit_is_stale_on_a_congested_network(world: &World, random: &mut Random) {
    while_congested(CLIENTS[0], || {
        world.run_flat_out(Workload::Watchers, Duration::from_secs(30), random)
    });
}

/// A poll is parked after one second, and times out after two.
fn a_recall_ends_a_parked_poll(world: &World, _: &mut Random) {
    let [reader, writer, _] = world.apps();
    for round in 0..8 {
        let path = format!("/top/{round}");
        writer.store(&path, b"").unwrap();
        let file = writer.open(&path, libc::O_WRONLY).unwrap();
        sleep(Duration::from_millis(1_100 + 50 * round));
        reader.stat(&path).unwrap();
        let began = now();
        file.write(0, b"new").unwrap();
        assert!(now() - began < Duration::from_millis(200), "round {round}");
        assert_eq!(reader.stat(&path).unwrap().size, 3);
    }
}

/// The reader's lease is from the former primary, and it cannot reach the new one.
fn no_cache_hit_is_stale_after_a_failover(world: &World, _: &mut Random) {
    let ([reader, writer, _], replicas) = (world.apps(), world.pool.replicas_of(0));
    writer.store("/top/file", b"").unwrap();
    let file = writer.open("/top/file", libc::O_WRONLY).unwrap();
    // The former primary does not lead the registry, so the failover is shorter than a lease.
    for (size, host) in (1..).zip([replicas[0].host, replicas[1].host]) {
        sleep(Duration::from_secs(2));
        reader.stat("/top/file").unwrap();
        let cut = both_ways(
            reader.host(),
            &replicas
                .iter()
                .map(|it| it.host)
                .filter(|it| *it != host)
                .collect::<Vec<_>>(),
        );
        world.pool.kill(host);
        file.truncate(size).unwrap();
        drop(cut);
        assert_eq!(reader.stat("/top/file").unwrap().size, size);
        world.pool.start(host);
        world.pool.wait_healed();
    }
}

fn a_writer_that_finds_the_new_primary_late_keeps_its_writes(world: &World, _: &mut Random) {
    let ([writer, reader, _], replicas) = (world.apps(), world.pool.replicas_of(0));
    reader.stat("/top").unwrap();
    let file = writer
        .open("/top/file", libc::O_CREAT | libc::O_WRONLY)
        .unwrap();
    (0..4).for_each(|offset| file.write(offset, b"x").unwrap());
    writer.mount.freeze();
    let old = world.pool.process(replicas[0].host);
    old.stop();
    std::thread::scope(|scope| {
        let seen = scope.spawn(|| reader.stat("/top/file").unwrap().size);
        // Heartbeats cannot renew the writer's session meanwhile, but its timeout begins with the takeover.
        reader.mkdir("/other").unwrap();
        sleep(Duration::from_millis(600));
        writer.mount.thaw();
        assert_eq!(seen.join().unwrap(), 4);
    });
    old.resume();
    file.fsync().unwrap();
}

fn a_read_that_a_change_overtakes_is_not_cached(world: &World, random: &mut Random) {
    let [writer, reader, _] = world.apps();
    for path in (0..300).map(|it| format!("/top/{it}")) {
        let file = writer.open(&path, libc::O_CREAT | libc::O_WRONLY).unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| reader.stat(&path).unwrap());
            sleep(Duration::from_micros(random.within(0..100)));
            file.truncate(1).unwrap();
        });
        assert_eq!(reader.stat(&path).unwrap().size, 1);
    }
}

fn a_late_reply_grants_no_lease(world: &World, random: &mut Random) {
    let ([writer, reader, _], primary) = (world.apps(), world.pool.primary_of(0));
    for path in (0..4).map(|it| format!("/top/{it}")) {
        let file = writer.open(&path, libc::O_CREAT | libc::O_WRONLY).unwrap();
        let seen = reader.open(&path, libc::O_RDONLY).unwrap();
        sleep(Duration::from_secs(1));
        std::thread::scope(|scope| {
            let _cut = Cut::new([(primary, reader.host())]);
            scope.spawn(|| assert_eq!(seen.stat().and_then(|_| seen.stat()).unwrap().size, 1));
            sleep(random.millis(10..200));
            file.truncate(1).unwrap();
        });
    }
}

fn a_lookup_that_waits_for_an_invalidation_does_not_outlast_its_lease(
    world: &World,
    _: &mut Random,
) {
    let [reader, writer, _] = world.apps();
    reader.store("/top/file", b"old").unwrap();
    let file = reader.open("/top/file", libc::O_RDONLY).unwrap();
    file.read().unwrap();
    writer.store("/top/file", b"longer").unwrap();
    sleep(Duration::from_secs(4));
    reader.mount.delay_stores(Duration::from_secs(1));
    reader.stat("/top/file").unwrap();
    reader.mount.delay_stores(Duration::ZERO);
    writer.remove("/top/file").unwrap();
    assert_fails(reader.stat("/top/file"), FsError::NotFound);
}
