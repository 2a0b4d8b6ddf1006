//! Random pools lose, regain, retire and gain disks.

use std::collections::BTreeSet;

use mortar_proto::control::Outlook;

use super::model::Pool;
use crate::{Change, Step, Successor};

const SEEDS: u64 = 150;

fn random_pool(seed: u64) -> Pool {
    let mut dice = Pool::new(&[vec![1]], 0, 1, seed);
    let mut below = |count: u64| dice.random() % count;
    let hosts = Vec::from_iter(
        (0..4 + below(6)).map(|_| Vec::from_iter((0..=below(2)).map(|_| 2 + below(14)))),
    );
    let mut pool = Pool::new(
        &hosts,
        [0, 0, 3, 4][below(4) as usize],
        2 + below(2) as u32,
        seed,
    );
    let capacity = pool.clone().fill(u64::MAX);
    pool.fill(capacity / 100 * below(80));
    pool
}

fn strike(pool: &mut Pool) {
    let (dice, disks) = (
        pool.random() as usize,
        Vec::from_iter(pool.disk_bytes.keys().copied()),
    );
    let disk = disks[dice / 8 % disks.len()];
    match dice % 8 {
        0..=2 => _ = pool.dead_disks.insert(disk),
        3 => _ = pool.dead_hosts.insert(pool.view.disk(disk).unwrap().peer),
        4 => (pool.dead_hosts, pool.dead_disks) = Default::default(),
        5 => pool.inventory().disks.get_mut(&disk).unwrap().is_retiring = true,
        _ => {
            let zones =
                BTreeSet::from_iter(pool.view.peers.keys().flat_map(|it| pool.view.zone_of(*it)));
            pool.add_host(&[8], zones.len());
            pool.grow();
        }
    }
}

fn check_step(pool: &Pool, step: &Step, seed: u64) {
    let Step::Change(id, change) = step else {
        return;
    };
    let (view, volume) = (&pool.view, pool.volume());
    let set = volume.set(id.index).unwrap();
    let staying = set.staying().iter().map(|it| volume.brick(*it).unwrap());
    match *change {
        Change::Substitute(old, Successor::OnDisk(disk)) => {
            let peer = view.disk(disk).unwrap().peer;
            let active = view.disks().filter(|it| !it.is_retiring);
            let zones = BTreeSet::from_iter(active.flat_map(|it| view.zone_of(it.peer)));
            for other in staying.filter(|it| it.id != old) {
                let shares_zone = view
                    .zone_of(peer)
                    .is_some_and(|it| Some(it) == view.zone_of(other.peer));
                assert!(other.peer != peer, "seed {seed}: {step:?} shares a host");
                assert!(
                    !shares_zone || zones.len() < volume.replica as usize,
                    "seed {seed}: {step:?} shares a zone"
                );
            }
            let used = pool.used()[&disk] + pool.data[id.index as usize];
            assert!(
                used <= pool.disk_bytes[&disk] / 100 * 85,
                "seed {seed}: {step:?} overfills"
            );
        }
        Change::Dismiss(brick) | Change::Remove(brick) | Change::RemoveNeeded(brick)
            if !set.filling.contains(&brick) =>
        {
            let reliable = staying.filter(|it| pool.is_alive(it) && set.is_in_sync(it.id));
            assert_eq!(
                reliable.count(),
                volume.replica as usize,
                "seed {seed}: {step:?}"
            );
        }
        _ => {}
    }
}

#[test]
fn no_step_breaks_a_rule_and_every_degraded_set_has_a_reason() {
    for seed in 0..SEEDS {
        let mut pool = random_pool(seed);
        for _ in 0..4 {
            strike(&mut pool);
            let plan = pool.settle(|pool, step| check_step(pool, step, seed));
            let volume = pool.volume();
            for set in &volume.sets {
                let mut staying = set.staying().iter().map(|it| volume.brick(*it).unwrap());
                let is_sound = staying.all(|it| {
                    pool.is_alive(it) && set.is_in_sync(it.id) && !pool.view.is_retiring(it)
                });
                let mut lines = plan.lines.iter().filter(|it| it.sets.contains(&set.index));
                let has_reason = lines.any(|it| it.outlook() == Outlook::Blocked);
                assert!(
                    is_sound || has_reason,
                    "seed {seed}: set {} waits: {:#?}",
                    set.index,
                    plan.lines
                );
            }
        }
    }
}

#[test]
fn a_silent_zone_and_a_pool_of_two_peers_are_left_alone() {
    let mut zoned = Pool::new(&vec![vec![8]; 30], 15, 2, 1);
    zoned.dead_hosts.extend([1, 16]);
    let mut pair = Pool::new(&vec![vec![8, 8]; 2], 0, 2, 1);
    pair.dead_disks.extend(pair.disk_bytes.keys().take(1));
    for (mut pool, reason) in [
        (zoned, "all of the zone rack0 is silent"),
        (pair, "a pool of two peers"),
    ] {
        let plan = pool.settle(|_, step| panic!("{step:?}"));
        assert!(
            plan.lines.iter().any(|it| it.text.contains(reason)),
            "{:?}",
            plan.lines
        );
    }
}

#[test]
fn an_empty_volume_grows_onto_a_new_disk() {
    let mut pool = Pool::new(&vec![vec![8]; 3], 0, 2, 1);
    pool.add_host(&[8], 0);
    pool.grow();
    pool.settle(|_, _| ());
    let on_new_host = pool.volume().bricks.iter().filter(|it| it.peer == 4);
    assert_eq!(on_new_host.count(), 3);
    assert!(pool.volume().movable.is_empty() && pool.volume().former_bricks.is_empty());
}
