//! Files are opened and closed just before a failover, while the primary cannot reach the backup.

use std::time::Duration;

use mortar_common::destruction::Site;

use super::{NO_LEASES, scenarios};
use crate::faults::both_ways;
use crate::os::scheduler::{now, sleep};
use crate::plan::PEERS;
use crate::pool::eventually;
use crate::random::Random;
use crate::world::World;

scenarios! {
    a_file_closed_just_before_a_failover_is_freed { reaches: &[Site::UnlinkedFile] }
    a_paused_mount_keeps_a_file_opened_just_before_a_failover { seeds: 2 }
    a_paused_mount_keeps_a_file_opened_just_before_a_failover as without_leases {
        mount_options: NO_LEASES,
    }
}

const PATH: &str = "/top/file";

/// Runs `last_action` while the primary is cut off from its peers, and kills the primary. Calls `then`
/// when the action has returned. Returns its result once the backup has taken over.
fn fail_over_after<T: Send>(
    world: &World,
    last_action: impl FnOnce() -> T + Send,
    then: impl FnOnce(),
) -> T {
    // By then, earlier closes have reached the backup.
    sleep(Duration::from_secs(1));
    let primary = world.pool.primary_of(0);
    let cut = both_ways(primary, &PEERS);
    let result = std::thread::scope(|scope| {
        let action = scope.spawn(last_action);
        sleep(Duration::from_millis(300));
        world.pool.kill(primary);
        action.join().unwrap()
    });
    then();
    eventually("the backup has taken over", || {
        (world.pool.primary_of(0) != primary)
            .then_some(())
            .ok_or(())
    });
    drop(cut);
    world.pool.start(primary);
    result
}

fn a_file_closed_just_before_a_failover_is_freed(world: &World, _: &mut Random) {
    let [holder, other, _] = world.apps();
    other.store(PATH, b"data").unwrap();
    let file = holder.open(PATH, libc::O_RDWR).unwrap();
    file.fsync().unwrap();
    fail_over_after(world, || file.close().unwrap(), || {});
    other.remove(PATH).unwrap();
}

/// The pause ends between the new primary's grace period of 5 s and the session timeout of 8 s.
fn a_paused_mount_keeps_a_file_opened_just_before_a_failover(world: &World, random: &mut Random) {
    let [holder, other, _] = world.apps();
    other.store(PATH, b"kept").unwrap();
    let open = || holder.open(PATH, libc::O_RDWR).unwrap();
    let file = fail_over_after(world, open, || holder.mount.freeze());
    let resume_at = now() + random.millis(6_000..7_000);
    other.remove(PATH).unwrap();
    sleep(resume_at - now());
    holder.mount.thaw();
    holder.list("").unwrap();
    sleep(Duration::from_secs(3));
    file.write(4, b"!").unwrap();
    assert_eq!(file.read().unwrap(), b"kept!");
}
