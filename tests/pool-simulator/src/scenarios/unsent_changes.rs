//! The client process dies with buffered or logged changes, and its successor sends them.

use std::time::Duration;

use libc::{O_CREAT, O_RDWR};
use mortar_client::session::Exit;
use mortar_common::FsError;
use mortar_proto::data::LockType;

use super::change_logs::{assert_has_failed, log_in, open_leased, take};
use super::client_restarts::restart;
use super::sessions::during;
use super::{BUFFERING, SPREAD, assert_fails, scenarios};
use crate::faults::isolate;
use crate::kernel::App;
use crate::os::scheduler::sleep;
use crate::plan::Part::{self, VolumeOption};
use crate::plan::{FULL, WRITE_BEHIND};
use crate::random::Random;
use crate::workload::bursts::Bursts;
use crate::workload::content;
use crate::world::World;

const SPREAD_BUFFERING: &[Part] = &[SPREAD, VolumeOption(WRITE_BEHIND)];

scenarios! {
    logged_changes_survive_kills_anywhere { parts: BUFFERING, mount_options: FULL }
    logged_changes_survive_kills_anywhere as spread { sets: 2, parts: SPREAD_BUFFERING, mount_options: FULL }
    logged_changes_survive_kills_and_failovers { parts: BUFFERING, mount_options: FULL }
    buffered_writes_survive_kills_anywhere { parts: BUFFERING }
    an_inherited_log_precedes_its_readers { parts: BUFFERING, mount_options: FULL }
    a_reader_waits_for_the_buffer_of_a_dead_client { parts: BUFFERING }
    an_inherited_buffer_overwrites_no_newer_data { parts: BUFFERING }
    an_inherited_log_is_lost_after_an_eviction { parts: BUFFERING, mount_options: FULL }
    an_inherited_buffer_needs_its_lock { sets: 2, replicas: 1, parts: SPREAD_BUFFERING }
    an_inherited_buffer_follows_its_lock_out_of_a_removed_set { sets: 2, replicas: 1, parts: SPREAD_BUFFERING }
    changes_that_keep_killing_the_client_are_lost { parts: BUFFERING, mount_options: FULL }
}

const SECOND: Duration = Duration::from_secs(1);
/// A narrow path drops a request with this much data.
const LARGE: &[u8] = &[1; 5_000];

fn apps(world: &World) -> [App; 2] {
    let [other, writer, _] = world.apps();
    writer.mount.allow_kills();
    [writer, other]
}

/// Runs `work`, and kills the client of `app` again and again, between any two locks of any thread.
fn with_kills(app: &App, mut random: Random, work: impl FnOnce() + Send) {
    let (mount, mut kills) = (&app.mount, 0);
    std::thread::scope(|scope| {
        let work = scope.spawn(work);
        loop {
            let longest = random.pick(&[150, 1_500, 4_000]);
            mount
                .process()
                .stop_after_locks(Some(random.within(0..longest)));
            if !mount.wait_for_trap(|| work.is_finished()) {
                break mount.process().stop_after_locks(None);
            }
            restart(app);
            kills += 1;
        }
    });
    assert!(kills >= 10, "only {kills} kills");
}

fn logged_changes_survive_kills_anywhere(world: &World, random: &mut Random) {
    let [writer, other] = &apps(world);
    sleep(SECOND);
    let mut bursts = Bursts::new(world, writer, "/top/d").unwrap();
    with_kills(writer, Random::new(random.next()), || {
        for _ in 0..400 {
            // Only a listing tells a new client which names are free.
            writer.list("/top/d").unwrap();
            (0..2).for_each(|_| bursts.change(writer, random).unwrap());
        }
        bursts.close_journals().unwrap();
    });
    [writer, other]
        .iter()
        .for_each(|it| bursts.verify(it).unwrap());
    bursts.sync(writer).unwrap();
}

fn logged_changes_survive_kills_and_failovers(world: &World, random: &mut Random) {
    std::thread::scope(|scope| {
        let work = scope.spawn(|| logged_changes_survive_kills_anywhere(world, random));
        sleep(3 * SECOND);
        for _ in (0..6).take_while(|_| !work.is_finished()) {
            world.pool.kill_and_restart(world.pool.primary_of(0));
            world.pool.wait_healed();
            sleep(2 * SECOND);
        }
    });
}

fn buffered_writes_survive_kills_anywhere(world: &World, random: &mut Random) {
    const FILE_BYTES: usize = 3 << 19;
    let [writer, other] = &apps(world);
    let paths = ["/top/0", "/top/1"];
    let mut expected = paths.map(|_| vec![0; FILE_BYTES]);
    let files = paths.map(|it| open_leased(writer, it));
    files
        .iter()
        .for_each(|it| it.write(0, &expected[0]).unwrap());
    with_kills(writer, Random::new(random.next()), || {
        for _ in 0..1_000 {
            let (at, len) = (random.below(2), random.within(1..9_000) as usize);
            let len = if random.percent(1) { 1 << 20 } else { len };
            let (offset, bytes) = (random.below(20_000), content(random.next(), len));
            files[at].write(offset as u64, &bytes).unwrap();
            expected[at][offset..][..len].copy_from_slice(&bytes);
            match random.below(20) {
                0 => files[at].set_mode(0o640).unwrap(),
                1 | 2 => sleep(random.millis(0..12)),
                _ => {}
            }
        }
    });
    for ((file, path), expected) in files.into_iter().zip(paths).zip(expected) {
        file.close().unwrap();
        assert!(other.load(path).unwrap() == expected, "{path}");
    }
}

fn an_inherited_log_precedes_its_readers(world: &World, _: &mut Random) {
    let [writer, other] = &apps(world);
    writer.mkdir("/top/d").unwrap();
    take(writer, "/top/d");
    let narrow = writer.mount.drop_large_packets();
    writer.store("/top/d/new", LARGE).unwrap();
    drop(narrow);
    writer.mount.kill_client();
    // The successor is on a narrow path from its first request on.
    let cut = isolate(writer.host());
    writer.mount.restart_client();
    let narrow = writer.mount.drop_large_packets();
    drop(cut);
    std::thread::scope(|scope| {
        let readers = [writer, other].map(|it| scope.spawn(|| it.load("/top/d/new")));
        sleep(3 * SECOND);
        drop(narrow);
        for reader in readers {
            assert_eq!(reader.join().unwrap().unwrap(), LARGE);
        }
    });
    writer.fsync_dir("").unwrap();
}

fn a_reader_waits_for_the_buffer_of_a_dead_client(world: &World, _: &mut Random) {
    let [writer, other] = &apps(world);
    let file = open_leased(writer, "/top/file");
    file.write(0, LARGE).unwrap();
    writer.mount.kill_client();
    let seen = during(
        || other.load("/top/file"),
        || {
            let cut = isolate(writer.host());
            writer.mount.restart_client();
            let _narrow = writer.mount.drop_large_packets();
            drop(cut);
            sleep(2 * SECOND);
        },
    );
    assert_eq!(seen.unwrap(), LARGE);
    file.close().unwrap();
}

fn an_inherited_buffer_overwrites_no_newer_data(world: &World, _: &mut Random) {
    let [writer, other] = &apps(world);
    let file = open_leased(writer, "/top/file");
    file.write(0, b"old").unwrap();
    writer.mount.kill_client();
    other.store("/top/file", b"new").unwrap();
    writer.mount.restart_client();
    assert_fails(file.fsync(), FsError::Io);
    restart(writer);
    assert_fails(file.write(3, b"more"), FsError::Io);
    assert_fails(file.close(), FsError::Io);
    assert_eq!(writer.load("/top/file").unwrap(), b"new");
}

fn an_inherited_log_is_lost_after_an_eviction(world: &World, _: &mut Random) {
    let [writer, other] = &apps(world);
    writer.mkdir("/top/d").unwrap();
    let cut = log_in(writer, "/top/d");
    writer.mount.kill_client();
    other.commit("d/old");
    drop(cut);
    writer.mount.restart_client();
    assert_has_failed(writer);
    assert_eq!(writer.list("/top/d").unwrap(), ["old"]);
    assert_eq!(writer.load("/top/d/old").unwrap(), b"d/old");
}

/// The client learns of the lost lock while its batch waits for another replica set.
fn an_inherited_buffer_needs_its_lock(world: &World, _: &mut Random) {
    let [writer, other] = &apps(world);
    let [lock, data] = [0, 1].map(|it| world.store_in(it, &format!("/top/in{it}-"), b""));
    sleep(11 * SECOND);
    let locked = writer.open(&lock, O_RDWR).unwrap();
    let rival = other.open(&lock, O_CREAT | O_RDWR).unwrap();
    locked.lock(LockType::LockWrite).unwrap();
    let file = open_leased(writer, &data);
    let brickd = world.pool.process(world.pool.primary_of(1));
    brickd.stop();
    file.write(0, b"late").unwrap();
    sleep(SECOND / 10);
    let cut = isolate(writer.host());
    rival.lock(LockType::LockWrite).unwrap();
    drop(cut);
    sleep(5 * SECOND);
    restart(writer);
    brickd.resume();
    assert_fails(file.fsync(), FsError::Io);
    assert_eq!(other.load(&data).unwrap(), b"0");
}

fn an_inherited_buffer_follows_its_lock_out_of_a_removed_set(world: &World, _: &mut Random) {
    let [writer, other] = &apps(world);
    let [data, lock] = [0, 1].map(|it| world.store_in(it, &format!("/top/in{it}-"), b""));
    let locked = writer.open(&lock, O_RDWR).unwrap();
    locked.lock(LockType::LockWrite).unwrap();
    world.remove_set(1);
    let file = open_leased(writer, &data);
    file.write(0, b"kept").unwrap();
    restart(writer);
    file.fsync().unwrap();
    assert_eq!(other.load(&data).unwrap(), b"kept");
    locked.write(0, b"still locked").unwrap();
}

fn changes_that_keep_killing_the_client_are_lost(world: &World, _: &mut Random) {
    let [writer, other] = &apps(world);
    for (directory, crashes) in [("/top/kept", 3), ("/top/lost", 4)] {
        writer.mkdir(directory).unwrap();
        let cut = log_in(writer, directory);
        for _ in 0..crashes {
            writer.mount.kill_client();
            writer.mount.restart_client_after(Exit::Crash);
            sleep(SECOND / 10);
        }
        drop(cut);
        assert_eq!(writer.fsync_dir("").is_ok(), crashes == 3);
    }
    assert_eq!(other.list("/top/kept").unwrap(), ["new"]);
    assert_eq!(other.list("/top/lost").unwrap(), ["old"]);
}
