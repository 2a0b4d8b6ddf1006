//! The heartbeats of a logging mount pass, but its log does not. Whoever needs that log may wait only for a bounded time.

use std::time::Duration;

use crate::kernel::App;
use crate::os::scheduler::{now, sleep};
use crate::plan::FULL;
use crate::pool::eventually;
use crate::random::Random;
use crate::world::World;

const LARGE: &[u8] = &[1; 5_000];
/// docs/use/write-behind.md: a stalled mount delays the others for 30 s. A command that has given up by then is repeated.
const DELAY_MAX: Duration = Duration::from_secs(70);

/// No other fault may strike meanwhile.
pub fn run(world: &World, episode: usize, mut random: Random) {
    let ([other, ..], writer) = (world.apps(), App::new(&world.mount_other(FULL)));
    let dir = format!("/stalled-{:x}", random.next());
    let (old, new) = (format!("{dir}/old"), format!("{dir}/new"));
    writer.mkdir(&dir).unwrap();
    writer.list(&dir).unwrap();
    writer.store(&old, b"old").unwrap();
    writer.fsync_dir(&dir).unwrap();
    let (narrow, began) = (writer.mount.drop_large_packets(), now());
    let is_snapshot = random.percent(70);
    std::thread::scope(|scope| {
        // It blocks if the create is not logged.
        scope.spawn(|| drop(writer.store(&new, LARGE)));
        sleep(Duration::from_millis(100));
        let waiter = scope.spawn(|| match is_snapshot {
            true => drop(eventually("a snapshot is taken", || {
                world.pool.mortar(&format!("snapshot create s{episode} v"))
            })),
            false => assert_eq!(other.load(&old).unwrap(), b"old"),
        });
        while !waiter.is_finished() {
            assert!(now() - began < DELAY_MAX, "a stalled log holds others up");
            sleep(Duration::from_millis(200));
        }
        drop(narrow);
    });
    // A snapshot passes over the log, and does not cost it.
    match writer.fsync_dir(&dir) {
        Ok(()) => assert_eq!(other.load(&new).unwrap(), LARGE),
        Err(failed) => assert!(!is_snapshot, "{failed:?}"),
    }
    eventually("the directory is removed", || {
        other.empty(&dir).and_then(|()| other.remove(&dir))
    });
    eventually("the removal is synced", || other.fsync_dir(""));
}
