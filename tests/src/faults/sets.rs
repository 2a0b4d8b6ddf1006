//! Faults between replica sets. Each history runs on its own cluster:
//!
//! 1. Hosts and clients get skewed clocks. Workers create, rename and unlink across the sets.
//! 2. Events are injected. After each, a fresh mount must match the workers' ledgers exactly.
//! 3. One set is restored from a backup, or lost. The files of the other sets must survive.

mod disaster;
mod events;
mod ledger;
mod worker;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::Counts;
use crate::cluster::{Cluster, Mount};
use crate::simulator::Random;
use events::{Event, Pool};
use ledger::Tree;
use worker::Worker;

const PEERS: [&str; 4] = ["gfs01", "gfs02", "gfs03", "gfs04"];
const CLIENTS: [&str; 2] = ["client1", "client2"];
const SOURCE: &str = "gfs01,gfs02,gfs03,gfs04:/v01";
const SKEWS: [&str; 5] = ["", "+2m", "-2m", "+3h", "-3h"];
/// Timeout for an interrupted operation or a heal to complete.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(150);
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Runs history number `round` of `seed` on a fresh cluster and returns its counters.
///
/// # Errors
/// Returns the violation and the events that led to it.
pub fn run(seed: u64, round: u64) -> Result<Counts, String> {
    let mut random = Random::new(seed.rotate_left(32) ^ round.wrapping_mul(0x9e37_79b9));
    let cluster = Cluster::new(&[&PEERS[..], &CLIENTS].concat());
    let mut counts = Counts::default();
    for host in cluster.hosts() {
        let skew = SKEWS[random.below(SKEWS.len())];
        host.set_clock(skew);
        counts.add("skewed clocks", u64::from(!skew.is_empty()));
    }
    let mut pool = Pool::create(&cluster, &mut random);
    let mut workers: Vec<Worker> = (0..4).map(|id| Worker::new(id, random.id())).collect();
    let mut done = Vec::new();
    for event in Event::plan(&mut random) {
        done.push(event);
        cluster.reset_watchdog();
        run_with_event(&mut pool, &mut workers, event, &mut random)
            .and_then(|()| verify(&cluster, &workers))
            .map_err(|why| format!("after {done:?}: {why}"))?;
        counts.add(event.name(), 1);
    }
    workers.iter().for_each(|it| counts.add_all(&it.counts));
    disaster::inject_and_verify(&pool, &workers, &mut random, &mut counts)
        .map_err(|why| format!("after {done:?}: {why}"))?;
    counts.add("histories", 1);
    Ok(counts)
}

fn mount(cluster: &Cluster, client: usize) -> Mount {
    // Calls on the second mount time out, while those on the first block.
    cluster.mount(CLIENTS[client], SOURCE, ["", "io-timeout=3"][client])
}

fn run_with_event(
    pool: &mut Pool<'_>,
    workers: &mut [Worker],
    event: Event,
    random: &mut Random,
) -> Result<(), String> {
    let mounts = [0, 1].map(|client| mount(pool.cluster, client));
    let tree = Tree::read(mounts[0].path());
    let stop = AtomicBool::new(false);
    let outcome = std::thread::scope(|scope| {
        let (tree, stop) = (&tree, &stop);
        let work = workers.iter_mut().zip(mounts.iter().cycle());
        let threads: Vec<_> = work
            .map(|(worker, mount)| scope.spawn(move || worker.work(mount.path(), tree, stop)))
            .collect();
        {
            let _ends = StopOnDrop(stop, &mounts);
            std::thread::sleep(Duration::from_millis(random.between(500, 2_000)));
            pool.inject_online(event, random);
        }
        threads.into_iter().try_for_each(|thread| {
            let ended = thread.join();
            ended.unwrap_or_else(|_| Err("a worker panicked".to_owned()))
        })
    });
    mounts.into_iter().for_each(Mount::unmount);
    pool.inject_offline(event);
    outcome
}

/// Stops the workers when dropped. On a panic it also kills their mounts, since they may be blocked
/// on a set that stays down.
struct StopOnDrop<'a>(&'a AtomicBool, &'a [Mount]);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
        if std::thread::panicking() {
            self.1.iter().for_each(Mount::kill_client);
        }
    }
}

fn verify(cluster: &Cluster, workers: &[Worker]) -> Result<(), String> {
    let mount = mount(cluster, 0);
    let verified = eventually(|| {
        let tree = Tree::read(mount.path());
        match tree.errors.first() {
            Some(error) => Err(error.clone()),
            None => workers.iter().try_for_each(|it| it.ledger.verify(&tree)),
        }
    });
    mount.unmount();
    verified
}

/// Retries `check` until it succeeds, and returns its last error on timeout.
fn eventually<T>(mut check: impl FnMut() -> Result<T, String>) -> Result<T, String> {
    let began = Instant::now();
    loop {
        match check() {
            Err(_) if began.elapsed() < SETTLE_TIMEOUT => std::thread::sleep(POLL_INTERVAL),
            outcome => return outcome,
        }
    }
}
