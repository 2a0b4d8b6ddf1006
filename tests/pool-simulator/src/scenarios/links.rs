//! A name is removed in one replica set, and the link in the file's own set only later. The link count
//! drops at once, and rises again only if a power loss brings the name back.

use std::time::Duration;

use mortar_common::destruction::Site;

use super::{SPREAD, scenarios};
use crate::kernel::App;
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
    a_snapshot_counts_a_name_that_a_power_loss_brings_back { sets: 2, replicas: 1, parts: &[SPREAD], seeds: 2 }
    a_name_that_a_power_loss_brings_back_is_counted { sets: 2, replicas: 1, parts: &[SPREAD], seeds: 3 }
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

/// Removes the second name of a file and the only one of a symlink, until a power loss brings both back. Returns the
/// first name of the file, and the symlink.
fn revive_names(world: &World) -> (String, String) {
    let ([app, observer, _], pool) = (world.apps(), &world.pool);
    let (kept, far) = store_with_two_names(world, b"data");
    let host = pool.primary_of(1 - far);
    let mut only = String::new();
    eventually("a power loss has undone both removals", || {
        let _ = app.link(&kept, "/top/removed");
        let prefix = format!("/top/only{}", only.len());
        only = world.create_in(far, &prefix, |it| app.make_symlink(it, b"target").unwrap());
        world.sync_disks();
        app.remove("/top/removed")
            .and_then(|()| app.remove(&only))
            .unwrap();
        assert_eq!(observer.stat(&kept).unwrap().nlink, 1);
        pool.power_off(host);
        pool.start(host);
        let names = App::new(&world.mount_other("")).list(TOP).unwrap();
        names
            .iter()
            .any(|it| it == "removed")
            .then_some(())
            .ok_or(names)
    });
    (kept, only)
}

fn a_snapshot_counts_a_name_that_a_power_loss_brings_back(world: &World, _: &mut Random) {
    let (kept, _) = revive_names(world);
    world
        .pool
        .run_on(world.pool.hosts[0], "snapshot create s v no-timestamp");
    let reader = App::new(&world.mount_other(""));
    let shown = eventually("the snapshot is read", || {
        reader.stat(&format!("/.snaps/s{kept}"))
    });
    assert_eq!(shown.nlink, 2);
}

fn a_name_that_a_power_loss_brings_back_is_counted(world: &World, _: &mut Random) {
    let ((kept, only), [_, observer, _]) = (revive_names(world), world.apps());
    let reader = App::new(&world.mount_other(""));
    assert_eq!(reader.stat(&only).unwrap().nlink, 1);
    assert_eq!(reader.read_link(&only).unwrap(), b"target");
    sleep(Duration::from_secs(4));
    assert_eq!(observer.stat(&kept).unwrap().nlink, 2);
}
