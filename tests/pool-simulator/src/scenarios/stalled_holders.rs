//! A client's heartbeats pass, but the changes that it has buffered or logged do not.

use std::time::Duration;

use super::change_logs::{assert_has_failed, open_leased, take};
use super::{BUFFERING, scenarios};
use crate::faults::isolate;
use crate::kernel::App;
use crate::os::log::reported_waits;
use crate::os::network::NarrowPath;
use crate::os::scheduler::{now, sleep};
use crate::plan::FULL;
use crate::random::Random;
use crate::world::World;

scenarios! {
    a_stalled_log_delays_others_for_a_bounded_time { parts: BUFFERING, mount_options: FULL }
    stalled_buffers_delay_others_only_once { parts: BUFFERING }
    a_snapshot_passes_over_a_stalled_log { parts: BUFFERING, mount_options: FULL }
    an_outage_of_the_primary_does_not_count_as_a_stall { parts: BUFFERING, mount_options: FULL }
}

const SECOND: Duration = Duration::from_secs(1);
const DELAY_MAX: Duration = Duration::from_secs(35);
const LARGE: &[u8] = &[1; 5_000];
/// How a message names the stalled mount.
const NAMED: &str = ":/mnt has not sent";

/// Logs the file `/top/d/new`, which cannot leave until the result is dropped.
fn stall_log(writer: &App) -> NarrowPath {
    writer.mkdir("/top/d").unwrap();
    take(writer, "/top/d");
    let narrow = writer.mount.drop_large_packets();
    writer.store("/top/d/new", LARGE).unwrap();
    narrow
}

fn is_named_by_doctor(world: &World) -> bool {
    let report = world.pool.mortar("doctor").unwrap_or_else(|it| it);
    report.contains(NAMED)
}

/// Runs `work`, in which `waiter` needs the changes of a stalled mount.
fn assert_bounded_and_named(world: &World, waiter: &App, work: impl FnOnce() + Send) {
    let began = now();
    std::thread::scope(|scope| {
        let waiting = scope.spawn(work);
        sleep(10 * SECOND);
        assert!(!waiting.is_finished(), "the holder has had too little time");
        assert!(is_named_by_doctor(world));
        let waits = reported_waits(waiter.host());
        assert!(waits.iter().any(|it| it.contains(NAMED)), "{waits:?}");
        sleep(DELAY_MAX.saturating_sub(now() - began));
        assert!(waiting.is_finished(), "the other mount still waits");
    });
    sleep(10 * SECOND);
    assert!(is_named_by_doctor(world));
}

fn a_stalled_log_delays_others_for_a_bounded_time(world: &World, _: &mut Random) {
    let [other, writer, _] = world.apps();
    let narrow = stall_log(&writer);
    assert_bounded_and_named(world, &other, || {
        assert_eq!(other.list("/top/d").unwrap(), ["old"])
    });
    drop(narrow);
    assert_has_failed(&writer);
    assert_eq!(other.list("/top/d").unwrap(), ["old"]);
    assert!(!is_named_by_doctor(world));
}

fn stalled_buffers_delay_others_only_once(world: &World, _: &mut Random) {
    let [other, writer, _] = world.apps();
    let paths = [0, 1, 2].map(|it| format!("/top/{it}"));
    let files = paths.each_ref().map(|it| open_leased(&writer, it));
    let narrow = writer.mount.drop_large_packets();
    files.iter().for_each(|it| it.write(0, LARGE).unwrap());
    assert_bounded_and_named(world, &other, || {
        for path in &paths {
            assert_eq!(other.stat(path).unwrap().size, 1);
        }
    });
    drop(narrow);
    // Nobody else has changed the files.
    files.iter().for_each(|it| it.fsync().unwrap());
    assert_eq!(other.load(&paths[0]).unwrap(), LARGE);
    sleep(3 * SECOND);
    assert!(!is_named_by_doctor(world));
}

fn a_snapshot_passes_over_a_stalled_log(world: &World, _: &mut Random) {
    let [other, writer, _] = world.apps();
    let (narrow, began) = (stall_log(&writer), now());
    while let Err(refusal) = world.pool.mortar("snapshot create s v") {
        assert!(now() - began < 2 * DELAY_MAX, "{refusal}");
        sleep(SECOND);
    }
    drop(narrow);
    writer.fsync_dir("/top/d").unwrap();
    assert_eq!(other.load("/top/d/new").unwrap(), LARGE);
}

fn an_outage_of_the_primary_does_not_count_as_a_stall(world: &World, _: &mut Random) {
    let [other, writer, _] = world.apps();
    let narrow = stall_log(&writer);
    std::thread::scope(|scope| {
        let seen = scope.spawn(|| other.list("/top/d").unwrap());
        sleep(3 * SECOND);
        let cuts = Vec::from_iter(world.pool.hosts.iter().copied().map(isolate));
        sleep(40 * SECOND);
        drop((cuts, narrow));
        assert_eq!(seen.join().unwrap(), ["new", "old"]);
    });
    writer.fsync_dir("/top/d").unwrap();
}
