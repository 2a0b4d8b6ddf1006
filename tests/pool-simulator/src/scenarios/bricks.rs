//! Bricks are replaced, added and healed while the volume is in use.

use std::path::Path;
use std::time::Duration;

use super::scenarios;
use crate::faults::both_ways;
use crate::os::Host;
use crate::os::network::wait_for_packets;
use crate::os::scheduler::sleep;
use crate::plan::PEERS;
use crate::pool::{PATIENCE, eventually};
use crate::random::Random;
use crate::workload::content;
use crate::world::World;

scenarios! {
    the_first_heal_of_a_brick_survives_kills { replicas: 3 }
    a_heal_continues_after_a_short_partition {}
    a_partly_healed_brick_does_not_take_over {}
    both_bricks_of_two_hosts_are_replaced { peers: 2 }
    the_number_of_replicas_rises_and_falls {}
    nothing_is_healed_while_healing_is_disabled {}
    an_emptied_idle_backup_does_not_take_over {}
    status_warns_against_forcing_a_brick_that_has_lost_files {}
}

const FILES: u64 = 24;
/// No workload sends a packet of this size.
const FILE_BYTES: usize = 200_000;

fn path_of(brick: &str) -> &Path {
    brick.split_once(':').unwrap().1.as_ref()
}

/// Stores [`FILES`] files, and replaces the second replica by a brick on `host`. Calls each of
/// `interruptions` while that brick is partly healed.
fn replace_and_interrupt(world: &World, host: Host, interruptions: &[&dyn Fn()]) {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    for number in 0..FILES {
        app.store(&format!("/top/{number}"), &content(number, FILE_BYTES))
            .unwrap();
    }
    let (old, new) = (&pool.replicas_of(0)[1], pool.new_brick(host));
    let is_healed = |number| {
        let stored = std::fs::read(path_of(&new).join(format!("top/{number}")));
        stored.is_ok_and(|it| it == content(number, FILE_BYTES))
    };
    pool.run("heal v disable");
    pool.run_on(PEERS[0], &format!("brick stop {old}"));
    pool.run(&format!("replace-brick v {old} {new} commit force"));
    std::thread::scope(|scope| {
        scope.spawn(|| pool.run("heal v enable"));
        for interrupt in interruptions {
            wait_for_packets(3, FILE_BYTES / 2, PATIENCE);
            assert!(!(0..FILES).all(is_healed), "the heal has ended too early");
            interrupt();
        }
    });
    pool.wait_healed();
    assert!((0..FILES).all(is_healed));
}

fn the_first_heal_of_a_brick_survives_kills(world: &World, random: &mut Random) {
    let [primary, target, _] = PEERS.map(|host| move || world.pool.kill_and_restart(host));
    world.under_load(random, || {
        replace_and_interrupt(world, PEERS[1], &[&target, &primary])
    });
}

fn a_heal_continues_after_a_short_partition(world: &World, _: &mut Random) {
    let partition = || {
        let _cut = both_ways(PEERS[0], &[PEERS[1]]);
        sleep(Duration::from_secs(3));
    };
    replace_and_interrupt(world, PEERS[1], &[&partition]);
}

fn a_partly_healed_brick_does_not_take_over(world: &World, _: &mut Random) {
    let (pool, primary) = (&world.pool, world.pool.primary_of(0));
    let outage = || {
        pool.kill(primary);
        let epoch = pool.epoch();
        sleep(Duration::from_secs(30));
        assert_eq!(pool.epoch(), epoch);
        pool.start(primary);
    };
    replace_and_interrupt(world, PEERS[2], &[&outage]);
}

/// Waits until the volume consists of `bricks`, and has been in use with them.
fn wait_for_bricks(world: &World, bricks: &[String]) {
    eventually(&format!("the bricks are {bricks:?}"), || {
        let found = world.pool.bricks();
        (found == bricks).then_some(()).ok_or(found)
    });
    world.pool.wait_healed();
    sleep(Duration::from_secs(1));
}

fn both_bricks_of_two_hosts_are_replaced(world: &World, random: &mut Random) {
    let (pool, mut bricks) = (&world.pool, world.pool.bricks());
    world.under_load(random, || {
        for at in [1, 0] {
            let new = pool.new_brick(PEERS[at]);
            pool.run(&format!(
                "replace-brick v {} {new} commit force",
                bricks[at]
            ));
            bricks[at] = new;
            wait_for_bricks(world, &bricks);
        }
    });
}

fn the_number_of_replicas_rises_and_falls(world: &World, random: &mut Random) {
    let (pool, mut bricks) = (&world.pool, world.pool.bricks());
    let assert_refused = |words: &str, reason| {
        let refusal = pool.volume(words).unwrap_err();
        assert!(refusal.contains(reason), "{refusal}");
    };
    world.under_load(random, || {
        bricks.push(pool.new_brick(PEERS[2]));
        pool.run(&format!("add-brick v replica 3 {} force", bricks[2]));
        wait_for_bricks(world, &bricks);
        for count in [2, 1] {
            let removed = bricks.remove(0);
            pool.run(&format!("remove-brick v replica {count} {removed} force"));
            wait_for_bricks(world, &bricks);
            assert!(
                path_of(&removed).join("top").exists(),
                "{removed} has lost its files"
            );
        }
        assert_refused(
            &format!("remove-brick v replica 0 {} force", bricks[0]),
            "at least 1",
        );
        bricks.extend(PEERS[1..].iter().map(|it| pool.new_brick(*it)));
        let add = format!("add-brick v replica 3 {}", bricks[1..].join(" "));
        assert_refused(&add, "on the same server");
        pool.run(&format!("{add} force"));
        wait_for_bricks(world, &bricks);
    });
}

fn nothing_is_healed_while_healing_is_disabled(world: &World, _: &mut Random) {
    let (pool, backup) = (&world.pool, &world.pool.replicas_of(0)[1]);
    pool.run("heal v disable");
    pool.while_stopped(&[backup.host], || world.apps()[0].commit("missed"));
    sleep(Duration::from_secs(30));
    assert!(pool.run("heal v info").contains("/top/missed"));
    assert!(!backup.path.join("top/missed").exists());
    pool.run("heal v enable");
}

/// No change reaches the backup, so only its periodic check can notice. A takeover would put the intact
/// replica out of sync, and the forced start that follows would damage the snapshot.
fn an_emptied_idle_backup_does_not_take_over(world: &World, _: &mut Random) {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    app.commit("saved");
    pool.run_on(PEERS[0], "snapshot create s v no-timestamp");
    app.remove("/top/saved").unwrap();
    // Outlasts the periodic sync, which would fail.
    sleep(Duration::from_secs(35));
    let (primary, backup) = (pool.primary_of(0), &pool.replicas_of(0)[1]);
    for entry in std::fs::read_dir(&backup.path).unwrap() {
        std::fs::remove_dir_all(entry.unwrap().path()).unwrap();
    }
    sleep(Duration::from_secs(3));
    let status = pool.run("status v");
    assert!(status.contains("reset-brick"), "{status}");
    pool.kill_and_restart(primary);
    assert_eq!(app.load("/top/.snaps/s/saved").unwrap(), b"saved");
    pool.run(&format!("reset-brick v {backup} start"));
    pool.run(&format!("reset-brick v {backup} {backup} commit force"));
}

fn status_warns_against_forcing_a_brick_that_has_lost_files(world: &World, _: &mut Random) {
    let pool = &world.pool;
    world.apps()[0].commit("saved");
    let [primary, backup] = [0, 1].map(|it| pool.replicas_of(0).swap_remove(it));
    pool.while_stopped(&[backup.host], || pool.stop(primary.host));
    pool.while_stopped(&[backup.host], || {
        std::fs::remove_dir_all(backup.path.join("top")).unwrap();
    });
    eventually("the status warns", || {
        let status = pool.mortar_on(backup.host, "volume status v")?;
        match status.contains("this brick has lost files") {
            true => Ok(()),
            false => Err(status),
        }
    });
    pool.start(primary.host);
    pool.wait_healed();
    assert_eq!(world.apps()[1].load("/top/saved").unwrap(), b"saved");
}
