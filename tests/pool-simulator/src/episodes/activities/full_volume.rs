//! What must hold on a volume that a user has filled.

use std::time::Duration;

use mortar_common::FsError;

use crate::episodes::excuses::Excuses;
use crate::os::disk::{DISK_BYTES, Disk};
use crate::os::incidents::has_handed_over_since;
use crate::os::scheduler::{now, sleep};
use crate::pauses;
use crate::plan::CLIENTS;
use crate::pool::eventually;
use crate::world::{FILLER, TOP, World};

/// A volume with this much room counts as nearly full.
const LITTLE_ROOM: u64 = 40 << 20;
/// If no space is being freed, a refusal takes no longer, even across a handover.
const REFUSAL_TIME_MAX: Duration = Duration::from_millis(900);
const FAILBACK_TIME_MAX: Duration = Duration::from_secs(6);

/// Fills the volume, restarts its primary, and repeats a call until that has its role back.
pub fn retry_across_failback(world: &World, excuses: &Excuses) {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    eventually("all removed files are freed", || {
        (pool.orphans() == 0).then_some(()).ok_or(())
    });
    excuses.pauses.allow(&CLIENTS, pauses::OF_KILL);
    pool.while_stopped(&[pool.primary_of(0)], || world.fill_volume());
    pool.wait_healed();
    let began = now();
    while !has_handed_over_since(began) && now() < began + FAILBACK_TIME_MAX {
        let (called, filler) = (now(), app.open(FILLER, libc::O_WRONLY).unwrap());
        let refused = filler.fallocate(0, DISK_BYTES, LITTLE_ROOM);
        assert_eq!(refused.map_err(|it| it.error), Err(FsError::NoSpace));
        let limit = REFUSAL_TIME_MAX + world.pause_of_handovers(called);
        assert!(
            now() - called < limit,
            "a refusal took {:?}",
            now() - called
        );
        sleep(Duration::from_millis(1));
    }
}

/// Frees a little space, and checks that the volume's status reports it.
fn check_report(world: &World) {
    let [app, ..] = world.apps();
    let filler = eventually("the filler is opened", || app.open(FILLER, libc::O_RDWR));
    let size = filler.stat().unwrap().size;
    filler.truncate(size - LITTLE_ROOM).unwrap();
    let percent = 100 * LITTLE_ROOM / DISK_BYTES;
    eventually(
        &format!("the status reports at least {percent} % as left"),
        || {
            let report = world
                .pool
                .volume("status v --check")
                .unwrap_or_else(|it| it);
            let is_less =
                (0..percent).any(|it| report.contains(&format!("has {it} % of its space")));
            (!is_less).then_some(()).ok_or(report)
        },
    );
}

/// Checks that `rm` makes room on the full volume.
pub fn make_room(world: &World) {
    check_report(world);
    let [app, ..] = world.apps();
    app.remove(FILLER).unwrap();
    eventually("the removal has made room", || {
        let file = app.open(FILLER, libc::O_CREAT | libc::O_WRONLY)?;
        file.fallocate(0, 0, DISK_BYTES / 2)
    });
    app.remove(FILLER).unwrap();
    eventually("the removal is synced", || app.fsync_dir(TOP));
    eventually("the disks have room", || {
        let free = Vec::from_iter(world.pool.joined().iter().map(|it| Disk(*it).free_bytes()));
        let has_room = free.iter().all(|it| *it > DISK_BYTES / 2);
        has_room.then_some(()).ok_or(free)
    });
}
