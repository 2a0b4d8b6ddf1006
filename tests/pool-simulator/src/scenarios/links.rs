//! A name is removed in one replica set, and the link in the file's own set only later. The link count
//! drops at once, and stays down whatever happens in between.

use std::time::Duration;

use mortar_common::destruction::Site;

use super::{SPREAD, scenarios};
use crate::os::scheduler::sleep;
use crate::pool::eventually;
use crate::random::Random;
use crate::workload::content;
use crate::world::{TOP, World};

scenarios! {
    a_pending_unlink_survives_a_migration {
        sets: 2,
        parts: &[SPREAD],
        reaches: &[Site::PointerTarget, Site::MigratedOriginals],
    }
    a_pending_unlink_reaches_a_joining_replica { sets: 2, parts: &[SPREAD] }
}

/// Creates a file in a replica set other than its directory's, with the second name `/top/removed`.
/// Returns its first name, and its set.
fn store_with_two_names(world: &World, data: &[u8]) -> (String, u32) {
    let set = 1 - world.set_of(TOP);
    let path = world.store_in(set, "/top/kept", data);
    world.apps()[0].link(&path, "/top/removed").unwrap();
    (path, set)
}

fn a_pending_unlink_survives_a_migration(world: &World, random: &mut Random) {
    let [app, observer, _] = world.apps();
    let (path, set) = store_with_two_names(world, &content(random.next(), 1 << 20));
    world.drain_and_interrupt(set, || app.remove("/top/removed").unwrap());
    eventually("the file has migrated", || {
        for _ in 0..50 {
            assert_eq!(observer.stat(&path).unwrap().nlink, 1);
            sleep(Duration::from_millis(10));
        }
        (world.set_of(&path) != set).then_some(()).ok_or(set)
    });
}

fn a_pending_unlink_reaches_a_joining_replica(world: &World, _: &mut Random) {
    let [app, observer, _] = world.apps();
    let (path, set) = store_with_two_names(world, b"data");
    // A new primary sends no deferred unlinks during its grace period.
    world.pool.kill_and_restart(world.pool.primary_of(1 - set));
    world.pool.wait_healed();
    app.remove("/top/removed").unwrap();
    for replica in world.pool.replicas_of(set).iter().rev() {
        world.pool.kill_and_restart(replica.host);
        sleep(Duration::from_millis(500));
        assert_eq!(observer.stat(&path).unwrap().nlink, 1);
        world.pool.wait_healed();
    }
}
