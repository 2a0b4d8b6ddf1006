//! Damage to one replica: leaked files, corrupt data, bad blocks and a full disk.

use std::time::Duration;

use mortar_common::FsError;
use mortar_common::destruction::Site;

use super::{scenarios, wait_until_reached};
use crate::os::bad_blocks;
use crate::os::disk::{Disk, corrupt};
use crate::os::scheduler::sleep;
use crate::plan::PEERS;
use crate::random::Random;
use crate::workload::content;
use crate::world::World;

scenarios! {
    a_crash_during_an_unlink_leaks_no_file { reaches: &[Site::LeakedFile] }
    a_scrub_repairs_a_corrupt_replica_by_majority { replicas: 3, reaches: &[Site::DifferingRange] }
    bad_blocks_on_both_replicas_are_repaired { reaches: &[Site::BadBlock, Site::PartlyCoveredBlock] }
    a_rebooted_replica_is_no_source_for_a_bad_block {}
    rebooted_replicas_do_not_outvote_the_primary { replicas: 3 }
    a_fallocate_that_one_replica_cannot_hold_changes_nothing { reaches: &[Site::FailedReservation] }
}

const PATH: &str = "/top/file";

fn a_crash_during_an_unlink_leaks_no_file(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    app.store(PATH, b"data").unwrap();
    let backup = &world.pool.replicas_of(0)[1];
    world.pool.kill(backup.host);
    // The first half of an unlink: the file keeps its handle.
    std::fs::remove_file(backup.path.join(&PATH[1..])).unwrap();
    app.remove(PATH).unwrap();
    world.pool.start(backup.host);
}

fn a_scrub_repairs_a_corrupt_replica_by_majority(world: &World, random: &mut Random) {
    let ([app, observer, _], data) = (world.apps(), content(random.next(), 20_000));
    app.store(PATH, &data).unwrap();
    let replicas = world.pool.replicas_of(0);
    corrupt(&replicas[0].path.join(&PATH[1..]), random.within(0..20_000));
    world.pool.run("heal v full");
    wait_until_reached(Site::DifferingRange);
    world.pool.wait_healed();
    assert!(observer.load(PATH).unwrap() == data);
}

fn bad_blocks_on_both_replicas_are_repaired(world: &World, random: &mut Random) {
    let ([app, observer, _], mut data) = (world.apps(), content(random.next(), 20_000));
    app.store(PATH, &data).unwrap();
    let replicas = world.pool.replicas_of(0);
    for (replica, at) in replicas.iter().zip([5_000, 13_000]) {
        bad_blocks::add(replica.host, &replica.path.join(&PATH[1..]), at);
        let file = app.open(PATH, libc::O_WRONLY).unwrap();
        file.write(at, b"part").unwrap();
        data[at as usize..][..4].copy_from_slice(b"part");
    }
    world.pool.scrub();
    world.pool.while_stopped(&[replicas[0].host], || {
        assert!(observer.load(PATH).unwrap() == data);
    });
}

/// The backups lose an overwrite, and are back before the primary has noticed. Then `event` runs.
fn reboot_backups(world: &World, event: impl FnOnce()) {
    let [app, observer, _] = world.apps();
    let file = app.open(PATH, libc::O_CREAT | libc::O_WRONLY).unwrap();
    file.write(0, b"old").and_then(|()| file.fsync()).unwrap();
    sleep(Duration::from_secs(10));
    file.write(0, b"new").unwrap();
    for host in &PEERS[1..world.plan.replicas] {
        world.pool.power_off(*host);
        world.pool.start(*host);
    }
    sleep(Duration::from_millis(50));
    event();
    match observer.load(PATH) {
        Ok(data) => assert_eq!(data, b"new"),
        Err(failed) => assert_eq!((failed.error, world.plan.replicas), (FsError::Io, 2)),
    }
    app.remove(PATH).unwrap();
}

fn a_rebooted_replica_is_no_source_for_a_bad_block(world: &World, _: &mut Random) {
    let stored = world.pool.brick_paths()[0].join(&PATH[1..]);
    reboot_backups(world, || bad_blocks::add(PEERS[0], &stored, 0));
}

fn rebooted_replicas_do_not_outvote_the_primary(world: &World, _: &mut Random) {
    reboot_backups(world, || world.pool.scrub());
}

fn a_fallocate_that_one_replica_cannot_hold_changes_nothing(world: &World, _: &mut Random) {
    let [app, observer, _] = world.apps();
    app.store(PATH, b"data").unwrap();
    let (file, before) = (
        app.open(PATH, libc::O_RDWR).unwrap(),
        app.stat(PATH).unwrap(),
    );
    // The primary has not heard of this yet.
    let disk = Disk(world.pool.replicas_of(0)[1].host);
    disk.fill(300 << 20);
    assert_eq!(
        file.fallocate(0, 0, 500 << 20).unwrap_err().error,
        FsError::NoSpace
    );
    let after = observer.stat(PATH).unwrap();
    assert_eq!((after.size, after.mtime), (before.size, before.mtime));
    // ext4 may keep a block of its extent tree.
    assert!(after.blocks <= before.blocks + 8, "{after:?}");
    assert_eq!(observer.load(PATH).unwrap(), b"data");
    disk.free();
}
