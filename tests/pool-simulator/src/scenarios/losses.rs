//! fsync reports, once, that acknowledged changes are gone.

use std::time::Duration;

use mortar_common::FsError;

use super::{SPREAD, assert_fails, scenarios};
use crate::faults::isolate;
use crate::kernel::File;
use crate::os::scheduler::sleep;
use crate::random::Random;
use crate::world::World;

scenarios! {
    fsync_reports_a_power_loss_in_the_new_set_of_its_file { sets: 2, replicas: 1, parts: &[SPREAD] }
    fsync_through_a_new_descriptor_reports_an_earlier_power_loss { replicas: 1 }
    fsync_reports_a_power_loss_of_a_set_that_was_removed_meanwhile { sets: 2, replicas: 1, parts: &[SPREAD] }
}

fn reboot(world: &World, set: u32) {
    let host = world.pool.primary_of(set);
    world.pool.power_off(host);
    world.pool.start(host);
}

fn open_synced(world: &World, prefix: &str) -> File {
    let file = world.apps()[0]
        .open(&world.store_in(0, prefix, b"old"), libc::O_RDWR)
        .unwrap();
    file.fsync().unwrap();
    file
}

#[track_caller]
fn assert_reports_one_loss(file: &File) {
    assert_fails(file.fsync(), FsError::Io);
    file.fsync().unwrap();
}

fn fsync_reports_a_power_loss_in_the_new_set_of_its_file(world: &World, _: &mut Random) {
    let file = open_synced(world, "/top/file");
    world.remove_set(0);
    // The lookup learns the new home before any request through the descriptor.
    file.app.stat(&file.path).unwrap();
    file.write(0, b"new").unwrap();
    reboot(world, 1);
    assert_reports_one_loss(&file);
}

fn fsync_through_a_new_descriptor_reports_an_earlier_power_loss(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    let [synced, unsynced, rewritten] =
        ["/top/a", "/top/b", "/top/c"].map(|it| open_synced(world, it).path.clone());
    [&unsynced, &rewritten]
        .iter()
        .for_each(|it| app.store(it, b"new").unwrap());
    reboot(world, 0);
    assert_reports_one_loss(&app.open(&unsynced, libc::O_RDONLY).unwrap());
    app.store(&rewritten, b"newer").unwrap();
    for path in [synced, unsynced, rewritten] {
        app.open(&path, libc::O_RDONLY).unwrap().fsync().unwrap();
    }
}

fn fsync_reports_a_power_loss_of_a_set_that_was_removed_meanwhile(world: &World, _: &mut Random) {
    let [synced, unsynced] = ["/top/a", "/top/b"].map(|it| open_synced(world, it));
    unsynced.write(0, b"new").unwrap();
    let cut = isolate(unsynced.app.host());
    reboot(world, 0);
    world.remove_set(0);
    sleep(Duration::from_secs(8));
    drop(cut);
    assert_reports_one_loss(&unsynced);
    synced.fsync().unwrap();
}
