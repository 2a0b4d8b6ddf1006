//! A mount has buffered a write, and cannot flush it at once when another mount asks for the file.

use std::time::Duration;

use super::{BUFFERING, scenarios};
use crate::os::scheduler::sleep;
use crate::random::Random;
use crate::world::World;

scenarios! {
    a_primary_that_stalls_in_a_recall_passes_over_no_writer { parts: BUFFERING }
    a_primary_that_may_be_cut_off_passes_over_no_writer { parts: BUFFERING }
}

/// Exceeds the silence for which a writer is otherwise passed over.
const LATENESS: Duration = Duration::from_secs(1);

/// Freezes the replica number `victim` at the time `after` the recall begins. The writer replies only some
/// time after that outage has ended.
fn freeze_during_recall(world: &World, victim: usize, after: Duration) {
    let [writer, reader, _] = world.apps();
    let replicas = world.pool.replicas_of(0);
    let victim = world.pool.process(replicas[victim].host);
    reader.stat("/top").unwrap();
    let file = writer
        .open("/top/file", libc::O_CREAT | libc::O_WRONLY)
        .unwrap();
    let is_buffered = |len: &u64| {
        file.write(*len - 1, b"x").unwrap();
        writer.mount.process.stop();
        sleep(Duration::from_millis(50));
        let stored = std::fs::metadata(replicas[0].path.join("top/file"))
            .unwrap()
            .len();
        if stored == *len {
            writer.mount.process.resume();
        }
        stored < *len
    };
    let len = (1..20).find(is_buffered).expect("no write is buffered");
    std::thread::scope(|scope| {
        let seen = scope.spawn(|| reader.stat("/top/file").unwrap().size);
        sleep(after);
        victim.stop();
        sleep(LATENESS);
        victim.resume();
        sleep(LATENESS);
        writer.mount.process.resume();
        assert_eq!(
            seen.join().unwrap(),
            len,
            "the reader has passed the buffer"
        );
    });
    file.fsync().unwrap();
}

fn a_primary_that_stalls_in_a_recall_passes_over_no_writer(world: &World, _: &mut Random) {
    freeze_during_recall(world, 0, Duration::from_millis(200));
}

/// A frozen backup looks like a partition to the primary, whose read lease is still running.
fn a_primary_that_may_be_cut_off_passes_over_no_writer(world: &World, _: &mut Random) {
    freeze_during_recall(world, 1, Duration::ZERO);
}
