//! Commands that remove a healthy brick, while its partner is down or its successor cannot hold its files.

use std::time::Duration;

use super::scenarios;
use crate::os::disk::{Disks, Format};
use crate::os::scheduler::sleep;
use crate::plan::PEERS;
use crate::pool::{Replica, eventually};
use crate::random::Random;
use crate::world::World;

scenarios! {
    a_degraded_set_keeps_a_replaced_brick_until_its_partner_returns {}
    a_degraded_set_drops_a_lost_brick_instead_of_the_replaced_one {}
    a_degraded_set_refuses_to_give_up_a_healthy_brick { replicas: 3 }
    a_disk_with_lower_limits_is_accepted_after_the_cure_of_its_refusal { disks: Disks::Simulated(&[Format::Ext4, Format::Ext4, Format::Xfs]) }
}

/// Begins to replace one brick, and kills the host of its partner before the new brick is filled. Returns
/// the old brick, the partner and the new brick.
fn replace_and_lose_partner(world: &World) -> (String, Replica, String) {
    let pool = &world.pool;
    world.apps()[0].commit("file");
    let mut replicas = pool.replicas_of(0);
    let (partner, old) = (replicas.remove(1), replicas[0].to_string());
    let new = pool.new_brick(PEERS[2]);
    pool.run("heal v disable");
    pool.run(&format!("replace-brick v {old} {new} commit force"));
    pool.kill(partner.host);
    pool.run("heal v enable");
    sleep(Duration::from_secs(30));
    assert!(pool.bricks().contains(&old), "the healthy brick is gone");
    assert_eq!(pool.epoch()["in_sync"].as_array().unwrap().len(), 2);
    (old, partner, new)
}

fn wait_for_bricks(world: &World, bricks: [&String; 2]) {
    eventually(&format!("the bricks are {bricks:?}"), || {
        let found = world.pool.bricks();
        let is_equal = found.len() == 2 && bricks.iter().all(|it| found.contains(it));
        is_equal.then_some(()).ok_or(found)
    });
}

fn a_degraded_set_keeps_a_replaced_brick_until_its_partner_returns(world: &World, _: &mut Random) {
    let (old, partner, new) = replace_and_lose_partner(world);
    let commit = format!("remove-brick v {old} {partner} commit");
    let refusal = world.pool.volume(&commit).unwrap_err();
    assert!(refusal.contains(&partner.to_string()), "{refusal}");
    world.pool.start(partner.host);
    wait_for_bricks(world, [&partner.to_string(), &new]);
}

fn a_degraded_set_drops_a_lost_brick_instead_of_the_replaced_one(world: &World, _: &mut Random) {
    let (old, partner, new) = replace_and_lose_partner(world);
    sleep(Duration::from_secs(540));
    assert_eq!(world.pool.bricks().len(), 3);
    wait_for_bricks(world, [&old, &new]);
    world.pool.start(partner.host);
}

fn a_degraded_set_refuses_to_give_up_a_healthy_brick(world: &World, _: &mut Random) {
    let (pool, replicas) = (&world.pool, world.pool.replicas_of(0));
    let (healthy, lost) = (&replicas[1], &replicas[2]);
    pool.while_killed(&[lost.host], || {
        sleep(Duration::from_secs(5));
        for command in [
            format!("remove-brick v replica 2 {healthy} force"),
            format!("reset-brick v {healthy} start"),
        ] {
            let refusal = pool.volume(&command).unwrap_err();
            assert!(refusal.contains(&lost.to_string()), "{refusal}");
            assert_eq!(pool.epoch()["in_sync"].as_array().unwrap().len(), 2);
        }
        pool.run(&format!("remove-brick v replica 2 {lost} force"));
    });
}

fn a_disk_with_lower_limits_is_accepted_after_the_cure_of_its_refusal(
    world: &World,
    _: &mut Random,
) {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    app.make_symlink("/top/link", &[b'x'; 2_000]).unwrap();
    let (replicas, new) = (pool.replicas_of(0), pool.new_brick(PEERS[2]));
    let replace = format!("replace-brick v {} {new} commit force", replicas[1]);
    let refusal = pool.volume(&replace).unwrap_err();
    for text in ["top/link", "remove that file"] {
        assert!(refusal.contains(text), "{refusal}");
    }
    app.remove("/top/link").unwrap();
    pool.run(&replace);
    wait_for_bricks(world, [&replicas[0].to_string(), &new]);
}
