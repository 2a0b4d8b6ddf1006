//! A snapshot is cloned, mostly without enough room. The clone must show the tree, or leave nothing behind.

use std::time::Duration;

use crate::episodes::model::Seen;
use crate::episodes::tree::ROOT;
use crate::kernel::App;
use crate::os::disk::Disk;
use crate::os::scheduler::sleep;
use crate::pool::eventually;
use crate::random::Random;
use crate::snapshot_restores::outcome_of;
use crate::snapshots::{Image, assert_same};
use crate::world::World;

const LARGE: &str = "/top/preallocated";
const LARGE_BYTES: u64 = 200 << 20;
/// With this much free space, a disk has no room for a copy of that file.
const TOO_FULL: u64 = 340 << 20;
/// The blocks of a deleted snapshot are freed within this time.
const FREEING_MAX: Duration = Duration::from_secs(6);

/// No other fault may strike meanwhile. The tree must have the content `expected`.
pub fn run(world: &World, (episode, expected): (usize, &Image), mut random: Random) {
    let ([app, ..], pool, name) = (world.apps(), &world.pool, format!("s{episode}"));
    let disks = Vec::from_iter(pool.brick_hosts.iter().map(|it| Disk(*it)));
    let bricks = || Vec::from_iter(disks.iter().flat_map(|it| it.bricks()));
    let (before, fits) = (bricks(), random.percent(30));
    let file = app.open(LARGE, libc::O_CREAT | libc::O_WRONLY).unwrap();
    file.fallocate(0, 0, if fits { 1 } else { LARGE_BYTES })
        .unwrap();
    file.close().unwrap();
    pool.mortar_on(
        pool.hosts[0],
        &format!("snapshot create {name} v no-timestamp"),
    )
    .unwrap();
    if !fits {
        // The file of an earlier episode must not make room afterwards.
        let free_bytes = || Vec::from_iter(disks.iter().map(|it| it.free_bytes() / (1 << 20)));
        eventually("the free space is stable", || {
            let earlier = free_bytes();
            sleep(FREEING_MAX);
            (free_bytes() == earlier).then_some(()).ok_or(earlier)
        });
        disks.iter().for_each(|it| it.fill(TOO_FULL));
        // The primaries learn of it.
        sleep(Duration::from_secs(1));
    }
    let wait = random.pick(&["", "--no-wait", "--no-wait"]);
    let cloned = pool.mortar_on(
        pool.hosts[0],
        &format!("snapshot clone copy {name} force {wait}"),
    );
    let job = outcome_of(world, &name);
    let has_completed = job.as_ref().is_some_and(|it| it["state"] == "completed");
    assert_eq!(has_completed, fits, "{cloned:?}, {job:?}");
    if fits {
        drop(pool.volume("start copy"));
        let copy = App::new(&eventually("the clone is mounted", || pool.mount("/copy")));
        assert_same(
            "the clone",
            &Seen::read_tree(&copy, ROOT).unwrap().image(),
            expected,
        );
        pool.run("stop copy");
        pool.run("delete copy");
        // A deleted volume leaves its bricks to the administrator.
        for brick in bricks().iter().filter(|it| !before.contains(it)) {
            eventually("a brick is removed", || std::fs::remove_dir_all(brick));
        }
    }
    eventually("nothing is left of the clone", || {
        let left = (pool.run("list"), bricks());
        (left.0.trim() == "v" && left.1.len() == before.len())
            .then_some(())
            .ok_or(left)
    });
    disks.iter().for_each(|it| it.free());
    app.remove(LARGE).unwrap();
    world.sync_disks();
}
