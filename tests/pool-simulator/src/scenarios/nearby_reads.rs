//! A mount reads from a backup on its host or in its zone.

use std::fs;
use std::time::Duration;

use super::scenarios;
use crate::faults::both_ways;
use crate::kernel::{App, File};
use crate::os::Host;
use crate::os::damage::{self, Damage};
use crate::os::disk::stall_next_write;
use crate::os::network::{Cut, address_of, bytes_sent_by, slow_down_link};
use crate::os::scheduler::{now, sleep};
use crate::plan::{OTHER_CLIENT, PEERS};
use crate::pool::Replica;
use crate::random::Random;
use crate::world::World;

scenarios! {
    reads_come_from_the_nearest_replica {}
    reads_stay_near_beside_own_writes {}
    a_backup_shows_no_write_before_the_primary {}
    a_backup_that_lags_serves_no_read {}
    an_unreachable_or_evicted_backup_delays_one_read {}
    a_damaged_backup_returns_intact_data {}
    a_truncated_backup_shortens_no_read { parts: &[super::WITHOUT_CHECKSUMS], ending: super::Ending::Damaged }
    a_backup_serves_no_file_that_lacks_checksums { parts: &[super::WITHOUT_CHECKSUMS] }
}

const PATH: &str = "/top/file";
const PIECE_BYTES: u32 = 64 << 10;
const PIECES: u64 = 32;
const FILE_BYTES: u64 = PIECES * PIECE_BYTES as u64;
const SECOND: Duration = Duration::from_secs(1);
const OLD: u8 = b'o';
const NEW: u8 = b'n';

/// Writes the file, and puts its backup in the zone `near`. Returns the primary and the backup.
fn prepare(world: &World) -> [Replica; 2] {
    let replicas = [0, 1].map(|it| world.pool.replicas_of(0).swap_remove(it));
    let file = world.apps()[0]
        .open(PATH, libc::O_CREAT | libc::O_WRONLY)
        .unwrap();
    for piece in 0..PIECES {
        file.write(piece * u64::from(PIECE_BYTES), &[OLD; PIECE_BYTES as usize])
            .unwrap();
    }
    let zone = format!("peer zone {} near", address_of(replicas[1].host));
    world.pool.mortar(&zone).unwrap();
    sleep(5 * SECOND);
    replicas
}

fn open_on(world: &World, host: Host, options: &str) -> File {
    let mount = world.pool.mount_with(host, "/v", options).unwrap();
    let file = App::new(&mount).open(PATH, libc::O_RDWR).unwrap();
    file.read_at(0, PIECE_BYTES).unwrap();
    file
}

fn open_in_zone(world: &World) -> File {
    open_on(world, OTHER_CLIENT, "zone=near,direct-io-mode=enable")
}

fn first_byte(file: &File) -> u8 {
    file.read_at(0, PIECE_BYTES).unwrap()[0]
}

/// Reads the file but for its first piece, slowly enough for several leases. Returns which percentage of
/// it `host` has sent.
fn share_of(host: Host, file: &File) -> u64 {
    let before = bytes_sent_by(host);
    for offset in (1..PIECES).map(|it| it * u64::from(PIECE_BYTES)) {
        assert!(file.read_at(offset, PIECE_BYTES).unwrap() == [OLD; PIECE_BYTES as usize]);
        sleep(Duration::from_millis(40));
    }
    (bytes_sent_by(host) - before) * 100 / FILE_BYTES
}

fn reads_come_from_the_nearest_replica(world: &World, _: &mut Random) {
    let [primary, backup] = prepare(world).map(|it| it.host);
    let third = PEERS
        .into_iter()
        .find(|it| ![primary, backup].contains(it))
        .unwrap();
    world
        .pool
        .mortar(&format!("peer zone {} near", address_of(third)))
        .unwrap();
    let near = [(backup, ""), (third, ""), (OTHER_CLIENT, "zone=near")];
    let near = near.map(|(host, options)| open_on(world, host, options));
    for file in &near {
        assert!(share_of(primary, file) <= 2);
    }
    for (host, options) in [
        (primary, "zone=near"),
        (OTHER_CLIENT, ""),
        (backup, "attribute-timeout=1"),
    ] {
        assert!(share_of(primary, &open_on(world, host, options)) >= 90);
    }
    world.pool.run("set v cluster.choose-local off");
    sleep(SECOND);
    assert!(share_of(primary, &near[0]) >= 90);
}

/// As in a virtual machine, some write is always in flight.
fn reads_stay_near_beside_own_writes(world: &World, _: &mut Random) {
    let [primary, backup] = prepare(world).map(|it| it.host);
    let file = open_in_zone(world);
    slow_down_link([primary, backup], Duration::from_millis(30));
    let until = now() + 2 * SECOND;
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while now() < until {
                file.write(0, &[NEW]).unwrap();
            }
        });
        assert!(share_of(primary, &file) <= 5);
    });
    slow_down_link([primary, backup], Duration::ZERO);
    assert_eq!(first_byte(&file), NEW);
}

/// The read reaches the backup after a write that the primary's disk delays.
fn a_backup_shows_no_write_before_the_primary(world: &World, _: &mut Random) {
    let [primary, backup] = prepare(world).map(|it| it.host);
    let (reader, observer) = (open_in_zone(world), open_on(world, primary, ""));
    let other = world.apps()[0].open(PATH, libc::O_WRONLY).unwrap();
    for (writer, hears_recall) in [(&reader, true), (&other, true), (&other, false)] {
        reader.write(0, &[OLD]).unwrap();
        sleep(5 * SECOND);
        assert_eq!([first_byte(&reader), first_byte(&reader)], [OLD; 2]);
        let cut = (!hears_recall).then(|| {
            sleep(SECOND);
            Cut::new([(primary, OTHER_CLIENT)])
        });
        slow_down_link([OTHER_CLIENT, backup], Duration::from_millis(200));
        std::thread::scope(|scope| {
            scope.spawn(|| {
                sleep(Duration::from_millis(20));
                stall_next_write(primary, 3 * SECOND);
                writer.write(0, &[NEW]).unwrap();
            });
            scope.spawn(|| {
                sleep(SECOND);
                drop(cut);
            });
            let seen = [first_byte(&reader), first_byte(&observer)];
            assert_ne!(seen, [NEW, OLD]);
        });
        slow_down_link([OTHER_CLIENT, backup], Duration::ZERO);
    }
}

fn a_backup_that_lags_serves_no_read(world: &World, _: &mut Random) {
    let [_, backup] = prepare(world).map(|it| it.host);
    let mount = world.mount_other("zone=near,direct-io-mode=enable");
    let writer = world.apps()[0].open(PATH, libc::O_WRONLY).unwrap();
    stall_next_write(backup, 8 * SECOND);
    std::thread::scope(|scope| {
        scope.spawn(|| writer.write(0, &[NEW]).unwrap());
        sleep(4 * SECOND);
        let reader = App::new(&mount).open(PATH, libc::O_RDONLY).unwrap();
        assert_eq!([(); 3].map(|()| first_byte(&reader)), [NEW; 3]);
    });
}

fn an_unreachable_or_evicted_backup_delays_one_read(world: &World, _: &mut Random) {
    let [primary, backup] = prepare(world).map(|it| it.host);
    let file = open_in_zone(world);
    let cut = both_ways(backup, &[OTHER_CLIENT]);
    let began = now();
    assert!(share_of(primary, &file) >= 90);
    assert!(now() - began < 3 * SECOND);
    drop(cut);
    sleep(10 * SECOND);
    assert!(share_of(primary, &file) <= 5);
    let cut = both_ways(
        backup,
        &Vec::from_iter(PEERS.into_iter().filter(|it| *it != backup)),
    );
    file.write(0, &[NEW]).unwrap();
    assert_eq!([(); 3].map(|()| first_byte(&file)), [NEW; 3]);
    drop(cut);
    world.pool.wait_healed();
    sleep(10 * SECOND);
    assert_eq!(first_byte(&file), NEW);
    assert!(share_of(primary, &file) <= 5);
}

fn a_damaged_backup_returns_intact_data(world: &World, random: &mut Random) {
    let [primary, backup] = prepare(world);
    let (file, place) = (open_in_zone(world), backup.path.join(&PATH[1..]));
    Damage::FlippedBit.inflict((backup.host, &backup.path), &place, random);
    assert!(file.read_at(0, PIECE_BYTES).unwrap() == [OLD; PIECE_BYTES as usize]);
    assert!(share_of(primary.host, &file) <= 10);
    assert!(fs::read(place).unwrap().iter().all(|it| *it == OLD));
}

fn a_truncated_backup_shortens_no_read(world: &World, _: &mut Random) {
    let [primary, backup] = prepare(world);
    let file = open_in_zone(world);
    assert!(share_of(primary.host, &file) <= 5);
    damage::expect();
    let copy = fs::File::options()
        .write(true)
        .open(backup.path.join(&PATH[1..]));
    copy.unwrap().set_len(FILE_BYTES - 100).unwrap();
    assert_eq!(
        file.read_at(FILE_BYTES - 1_000, PIECE_BYTES).unwrap().len(),
        1_000
    );
}

fn a_backup_serves_no_file_that_lacks_checksums(world: &World, _: &mut Random) {
    let [primary, _] = prepare(world);
    world.pool.run("bitrot v enable");
    sleep(SECOND);
    assert!(share_of(primary.host, &open_in_zone(world)) >= 90);
}
