//! The figures of `development/placement.md`, for half-full pools with two replicas.

use std::collections::BTreeSet;

use super::model::Pool;

/// What a pool is expected to reach. Shares are in percent.
struct Figures {
    sets: usize,
    usable: f64,
    /// Of the rebuild of a disk, and of a host if that fits.
    speed_ups: (f64, Option<f64>),
    /// The highest fill at which any host can be rebuilt.
    fill_max: u64,
    /// Of the pairs of disks, those that share a set.
    pairs: f64,
    /// Of the data, what moves to a new host.
    moved: f64,
}

/// The number of disks and of hosts whose loss is tried.
const SAMPLES: usize = 4;

fn check(hosts: &[Vec<u64>], zones: usize, expected: Figures) {
    let empty = Pool::new(hosts, zones, 2, 1);
    let percent = |part: u64, whole: u64| 100.0 * part as f64 / whole as f64;
    let capacity = empty.clone().fill(u64::MAX);
    let filled = |percent: u64| {
        let mut pool = empty.clone();
        pool.fill(capacity / 100 * percent);
        pool
    };
    let half = filled(50);
    let speed_up = |losses: Vec<u64>, lose: fn(&mut Pool, u64)| {
        let each = losses.iter().map(|lost| {
            let mut pool = half.clone();
            lose(&mut pool, *lost);
            let is_rebuilt = pool.settle(|_, _| ()).lines.is_empty();
            is_rebuilt.then(|| pool.speed_up())
        });
        Some(each.sum::<Option<f64>>()? / losses.len() as f64)
    };
    let disks = half.disk_bytes.keys().copied().take(4 * SAMPLES).collect();
    let of_disk = speed_up(disks, |pool, it| _ = pool.dead_disks.insert(it)).unwrap();
    let peers = (1..=hosts.len().min(SAMPLES + 1) as u64).collect();
    let of_host = speed_up(peers, |pool, it| _ = pool.dead_hosts.insert(it));
    let can_lose_any = |pool: Pool| crate::advice(&pool.view, &pool.survey()).is_empty();
    let fill_max = (5..20)
        .map(|it| 5 * it)
        .take_while(|it| can_lose_any(filled(*it)))
        .last();
    let pairs = BTreeSet::from_iter(half.disks_of_sets().into_iter().map(BTreeSet::from_iter));
    let disks = half.disk_bytes.len() as u64;
    let pairs = percent(pairs.len() as u64, disks * (disks - 1) / 2);
    let mut grown = half.clone();
    grown.add_host(&hosts[0], zones);
    grown.grow();
    grown.settle(|_, _| ());
    let (usable, moved) = (
        percent(capacity, half.disk_bytes.values().sum()),
        percent(grown.copied, capacity),
    );
    println!(
        "measured: {} hosts: {} sets, {usable:.1} % usable, speed-up {of_disk:.1} and {of_host:.1?}, \
         rebuilt up to {fill_max:?} %, {pairs:.1} % of pairs, {moved:.1} % moved",
        hosts.len(),
        half.data.len()
    );
    assert_eq!(half.data.len(), expected.sets);
    assert!(usable >= expected.usable - 2.0 && pairs <= expected.pairs + 2.0);
    assert!(of_disk >= 0.8 * expected.speed_ups.0);
    assert!(of_host >= expected.speed_ups.1.map(|it| 0.8 * it));
    assert!(fill_max >= Some(expected.fill_max));
    assert!((moved - expected.moved).abs() <= 2.0);
}

#[test]
fn three_hosts_with_one_disk_each() {
    check(
        &vec![vec![8]; 3],
        0,
        Figures {
            sets: 6,
            usable: 50.0,
            speed_ups: (1.0, Some(1.0)),
            fill_max: 55,
            pairs: 100.0,
            moved: 25.0,
        },
    );
}

#[test]
fn five_uneven_hosts() {
    let hosts = [vec![8, 8], vec![16, 8, 4], vec![4, 4], vec![12], vec![2, 4]];
    check(
        &hosts,
        0,
        Figures {
            sets: 20,
            usable: 49.7,
            speed_ups: (1.7, None),
            fill_max: 45,
            pairs: 31.0,
            moved: 23.0,
        },
    );
}

#[test]
fn twelve_hosts_in_three_zones() {
    check(
        &vec![vec![8; 4]; 12],
        3,
        Figures {
            sets: 96,
            usable: 50.0,
            speed_ups: (3.9, Some(6.7)),
            fill_max: 65,
            pairs: 8.5,
            moved: 6.2,
        },
    );
}

#[test]
fn a_hundred_hosts_in_ten_zones() {
    check(
        &vec![vec![8; 4]; 100],
        10,
        Figures {
            sets: 480,
            usable: 46.6,
            speed_ups: (2.1, Some(7.2)),
            fill_max: 70,
            pairs: 0.6,
            moved: 1.1,
        },
    );
}
