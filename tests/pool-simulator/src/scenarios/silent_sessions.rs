//! A mount loses its network for longer than the session timeout.

use std::time::Duration;

use libc::{O_APPEND, O_CREAT, O_RDWR};
use mortar_common::FsError;
use mortar_proto::data::LockType;

use super::sessions::during;
use super::{SPREAD, assert_fails, scenarios};
use crate::faults::isolate;
use crate::kernel::File;
use crate::os::disk::DISK_BYTES;
use crate::os::network::Cut;
use crate::os::scheduler::{now, sleep};
use crate::plan::{CLIENTS, PEERS, Part, WRITE_BEHIND};
use crate::random::Random;
use crate::world::World;

scenarios! {
    an_outage_is_a_pause_even_across_failovers {}
    a_rival_fences_the_holder_in_every_set { sets: 2, parts: &[SPREAD] }
    a_rival_fences_the_holder_in_every_set as buffered { sets: 2, parts: &[SPREAD, Part::VolumeOption(WRITE_BEHIND)] }
    silence_expires_despite_failovers { parts: &[Part::VolumeOption("client.silence-timeout 40")] }
    a_file_opened_under_a_lease_stays_until_its_space_is_needed {}
    unlinked_files_give_way_to_a_full_disk {}
    unlinked_files_give_way_to_their_quota { sets: 2, parts: &[SPREAD] }
    a_rebalance_spares_a_silent_session_and_a_drain_ends_it { sets: 2, parts: &[SPREAD] }
    an_administrator_sees_and_evicts_a_silent_mount {}
}

const OUTAGE: Duration = Duration::from_secs(15);

fn lock(world: &World, mount: usize, path: &str) -> File {
    let file = world.apps()[mount].open(path, O_CREAT | O_RDWR).unwrap();
    file.lock(LockType::LockWrite).map(|()| file).unwrap()
}

fn while_silent(work: impl FnOnce()) {
    let _cut = isolate(CLIENTS[0]);
    sleep(OUTAGE);
    work();
}

/// The second primary has learned of the sessions through a state transfer.
pub(super) fn fail_over_twice(world: &World) {
    for _ in 0..2 {
        world
            .pool
            .while_killed(&[world.pool.primary_of(0)], || sleep(OUTAGE));
        world.pool.wait_healed();
    }
}

fn an_outage_is_a_pause_even_across_failovers(world: &World, _: &mut Random) {
    let (locked, [app, other, _]) = (lock(world, 0, "/top/locked"), world.apps());
    let log = app.open("/top/log", O_CREAT | O_RDWR | O_APPEND).unwrap();
    log.write(0, b"only ").unwrap();
    let lost_replies = Cut::new(PEERS.map(|it| (it, CLIENTS[0])));
    during(
        || log.write(0, b"once"),
        || {
            while_silent(|| {
                drop(lost_replies);
                other.remove("/top/log").unwrap();
                fail_over_twice(world);
            })
        },
    )
    .unwrap();
    assert_eq!(log.read().unwrap(), b"only once");
    during(|| lock(world, 1, "/top/locked"), || locked.close().unwrap());
}

fn a_rival_fences_the_holder_in_every_set(world: &World, _: &mut Random) {
    let path = world.store_in(0, "/top/locked", b"");
    let journal_path = world.store_in(1, "/top/journal", b"");
    sleep(Duration::from_secs(5));
    let locked = lock(world, 0, &path);
    let journal = locked
        .app
        .open(&journal_path, O_RDWR | libc::O_TRUNC)
        .unwrap();
    // The journal's replica set is reachable first.
    let [cut, longer] = [
        isolate(CLIENTS[0]),
        Cut::new(PEERS[..2].iter().map(|it| (CLIENTS[0], *it))),
    ];
    let began = now();
    let write = during(
        || journal.write(0, b"old").and_then(|()| journal.fsync()),
        || {
            lock(world, 1, &path);
            assert!(now() - began < Duration::from_secs(10));
            sleep(Duration::from_secs(2));
            drop(cut);
            sleep(OUTAGE);
            drop(longer);
        },
    );
    assert_fails(write, FsError::Io);
    assert_eq!(world.apps()[1].load(&journal_path).unwrap(), b"");
}

fn silence_expires_despite_failovers(world: &World, _: &mut Random) {
    let locked = lock(world, 0, "/top/locked");
    while_silent(|| {
        fail_over_twice(world);
        sleep(Duration::from_secs(5));
    });
    assert_fails(locked.write(0, b"late"), FsError::Io);
}

fn allocate(world: &World, mount: usize, path: &str, bytes: u64) -> File {
    let file = world.apps()[mount].open(path, O_CREAT | O_RDWR).unwrap();
    file.fallocate(0, 0, bytes)
        .and_then(|()| file.app.remove(path))
        .map(|()| file)
        .unwrap()
}

fn survives_a_hopeless_allocation(world: &World, scratch: &File, (bytes, error): (u64, FsError)) {
    let huge = world.apps()[1].open("/top/huge", O_CREAT | O_RDWR).unwrap();
    while_silent(|| assert_fails(huge.fallocate(0, 0, bytes), error));
    scratch.write(0, b"kept").unwrap();
}

fn a_file_opened_under_a_lease_stays_until_its_space_is_needed(world: &World, _: &mut Random) {
    let (locked, [app, other, _]) = (lock(world, 0, "/top/locked"), world.apps());
    let paths = ["/top/early", "/top/late", "/top/large"];
    paths
        .iter()
        .for_each(|it| other.store(it, b"data").unwrap());
    other
        .open(paths[2], O_RDWR)
        .and_then(|it| it.fallocate(0, 0, DISK_BYTES / 10 * 6))
        .unwrap();
    sleep(OUTAGE);
    let files = [0, 1].map(|it| app.open(paths[it], libc::O_RDONLY).unwrap());
    let cut = isolate(CLIENTS[0]);
    other.remove(paths[0]).unwrap();
    sleep(OUTAGE);
    other.remove(paths[1]).unwrap();
    sleep(OUTAGE);
    drop(cut);
    sleep(OUTAGE);
    files
        .into_iter()
        .for_each(|it| assert_eq!(it.read().unwrap(), b"data"));

    let _large = app.open(paths[2], libc::O_RDONLY).unwrap();
    while_silent(|| {
        other.remove(paths[2]).unwrap();
        drop(allocate(world, 1, "/top/new", DISK_BYTES / 10 * 6));
    });
    locked.write(0, b"kept").unwrap();
}

fn unlinked_files_give_way_to_a_full_disk(world: &World, _: &mut Random) {
    let scratch = allocate(world, 0, "/top/scratch", DISK_BYTES / 10 * 6);
    survives_a_hopeless_allocation(world, &scratch, (2 * DISK_BYTES, FsError::NoSpace));
    while_silent(|| drop(allocate(world, 1, "/top/new", DISK_BYTES / 10 * 6)));
    assert_fails(scratch.write(0, b"late"), FsError::Io);
}

fn unlinked_files_give_way_to_their_quota(world: &World, _: &mut Random) {
    let paths = [0, 1].map(|it| world.store_in(it, &format!("/top/in{it}-"), b""));
    drop(["quota v enable", "quota v limit-usage /top 10MB"].map(|it| world.pool.run(it)));
    let scratch = allocate(world, 0, &paths[0], 6 << 20);
    survives_a_hopeless_allocation(world, &scratch, (20 << 20, FsError::Quota));
    while_silent(|| drop(allocate(world, 1, &paths[1], 6 << 20)));
    assert_fails(scratch.write(0, b"late"), FsError::Io);
}

fn a_rebalance_spares_a_silent_session_and_a_drain_ends_it(world: &World, _: &mut Random) {
    let files = Vec::from_iter((0..8).map(|it| {
        lock(
            world,
            0,
            &world.store_in(1, &format!("/top/{it}-"), &[1; 1 << 20]),
        )
    }));
    while_silent(|| {
        world.pool.run("rebalance v start");
        sleep(OUTAGE);
        drop(world.pool.volume("rebalance v stop"));
    });
    files.iter().for_each(|it| it.write(0, b"kept").unwrap());
    while_silent(|| world.remove_set(1));
    assert_fails(files[0].write(0, b"late"), FsError::Io);
}

fn an_administrator_sees_and_evicts_a_silent_mount(world: &World, _: &mut Random) {
    let locked = lock(world, 0, "/top/locked");
    while_silent(|| {
        let status = world.pool.run("status v clients");
        assert!(
            status.contains("Clients connected : 2") && status.contains("Silent for"),
            "{status}"
        );
        let advice = world.pool.text_on(PEERS[0], "doctor");
        world.pool.run(
            advice
                .split("'mortar volume ")
                .nth(1)
                .unwrap()
                .split('\'')
                .next()
                .unwrap(),
        );
    });
    assert_fails(locked.write(0, b"late"), FsError::Io);
}
