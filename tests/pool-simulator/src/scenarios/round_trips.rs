//! The shortcuts of the default mode: reads in batches, and a backup that applies changes in parallel.

use std::time::Duration;

use super::scenarios;
use crate::os::bad_blocks;
use crate::os::disk::stall_next_write;
use crate::os::network::move_away;
use crate::os::scheduler::{now, sleep};
use crate::random::Random;
use crate::world::{TOP, World};

scenarios! {
    small_files_are_read_in_batches_and_never_stale {}
    a_damaged_neighbour_fails_no_read { replicas: 1 }
    a_stalled_change_on_the_backup_delays_no_other_mount {}
}

const ROUND_TRIP: Duration = Duration::from_millis(10);

fn fill(world: &World, data: &[u8]) -> Vec<String> {
    let paths = Vec::from_iter((0..100).map(|it| format!("{TOP}/{it}")));
    paths
        .iter()
        .for_each(|it| world.apps()[0].store(it, data).unwrap());
    // Keys are granted again after a second.
    sleep(Duration::from_secs(2));
    world.apps()[1].list(TOP).unwrap();
    paths
}

fn small_files_are_read_in_batches_and_never_stale(world: &World, _: &mut Random) {
    let ([_, reader, _], paths) = (world.apps(), fill(world, b"old"));
    paths[..40]
        .iter()
        .for_each(|it| assert_eq!(reader.load(it).unwrap(), b"old"));
    fill(world, b"new");
    move_away(reader.host(), ROUND_TRIP);
    let began = now();
    paths
        .iter()
        .rev()
        .for_each(|it| assert_eq!(reader.load(it).unwrap(), b"new"));
    assert!(now() - began < 70 * ROUND_TRIP, "{:?}", now() - began);
}

fn a_damaged_neighbour_fails_no_read(world: &World, _: &mut Random) {
    let (paths, brick) = (fill(world, b"data"), world.pool.replicas_of(0).remove(0));
    paths[..10]
        .iter()
        .for_each(|it| bad_blocks::add(brick.host, &brick.path.join(&it[1..]), 0));
    paths[10..]
        .iter()
        .for_each(|it| assert_eq!(world.apps()[1].load(it).unwrap(), b"data"));
    bad_blocks::clear();
    world.apps()[0].empty(TOP).unwrap();
}

fn a_stalled_change_on_the_backup_delays_no_other_mount(world: &World, _: &mut Random) {
    const STALL: Duration = Duration::from_secs(1);
    let [one, two, _] = world.apps();
    let file = one
        .open("/top/slow", libc::O_CREAT | libc::O_WRONLY)
        .unwrap();
    sleep(STALL);
    stall_next_write(world.pool.replicas_of(0)[1].host, STALL);
    let began = now();
    std::thread::scope(|scope| {
        scope.spawn(|| file.write(0, b"data").unwrap());
        sleep(STALL / 20);
        (0..5).for_each(|it| two.store(&format!("/top/{it}"), b"data").unwrap());
        assert!(now() - began < STALL / 2, "{:?}", now() - began);
    });
    assert!(now() - began >= STALL);
}
