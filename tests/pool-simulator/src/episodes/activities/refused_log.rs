//! No replica can store a name that a mount has logged. The log must end at that entry, and its sync must say so.

use std::time::Duration;

use mortar_common::FsError;

use crate::kernel::App;
use crate::os::disk::fill_directory;
use crate::os::scheduler::{now, sleep};
use crate::plan::FULL;
use crate::pool::eventually;
use crate::random::Random;
use crate::world::World;

const SYNC_TIME_MAX: Duration = Duration::from_secs(20);

/// No other fault may strike meanwhile. The disks must be simulated.
pub fn run(world: &World, mut random: Random) {
    let ([other, ..], writer) = (world.apps(), App::new(&world.mount_other(FULL)));
    let dir = format!("/refused-{:x}", random.next());
    writer.mkdir(&dir).unwrap();
    writer.fsync_dir("").unwrap();
    let places = world.places_of(&dir);
    writer.list(&dir).unwrap();
    writer.store(&format!("{dir}/old"), b"old").unwrap();
    writer.fsync_dir(&dir).unwrap();
    places.iter().for_each(|it| fill_directory(it));
    let paths = Vec::from_iter((0..random.within(1..4)).map(|it| format!("{dir}/{it}")));
    let stored = std::thread::scope(|scope| {
        let began = now();
        let work = scope.spawn(|| {
            paths.iter().try_for_each(|it| writer.store(it, b"new"))?;
            writer.fsync_dir(&dir)
        });
        while !work.is_finished() {
            assert!(
                now() - began < SYNC_TIME_MAX,
                "a refused log is sent for ever"
            );
            sleep(Duration::from_millis(50));
        }
        work.join().unwrap()
    });
    match stored {
        // Their objects are in other sets, so the names are not in that directory of the bricks.
        Ok(()) => paths
            .iter()
            .for_each(|it| assert_eq!(other.load(it).unwrap(), b"new")),
        Err(failed) => assert!(
            [FsError::Io, FsError::NoSpace].contains(&failed.error),
            "{failed:?}"
        ),
    }
    assert_eq!(other.load(&format!("{dir}/old")).unwrap(), b"old");
    eventually("the directory is removed", || {
        other.empty(&dir).and_then(|()| other.remove(&dir))
    });
    eventually("the removal is synced", || other.fsync_dir(""));
}
