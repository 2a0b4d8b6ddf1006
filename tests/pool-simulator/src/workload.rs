//! The applications. Each knows what a local disk would return, and reports anything else to the checker.

pub mod archive;
pub mod bursts;
mod counter;
mod ledger;
mod progress;
mod shared_log;
mod tree;
mod watchers;

use std::collections::BTreeSet;
use std::time::Duration;

use mortar_common::FsError;

use crate::checker::{Anomaly, Excuse};
use crate::os::disk::DISK_BYTES;
use crate::os::scheduler::{now, sleep};
use crate::pool::eventually;
use crate::random::Random;
use crate::world::{TOP, World};

const PREALLOCATION_PERIOD: Duration = Duration::from_secs(8);

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Workload {
    Tree,
    Ledger,
    SharedLog,
    Counter,
    Preallocation,
    Progress,
    Watchers,
    Bursts,
}

impl Workload {
    pub const ALL: [Workload; 8] = [
        Workload::Tree,
        Workload::Tree,
        Workload::Ledger,
        Workload::SharedLog,
        Workload::Counter,
        Workload::Preallocation,
        Workload::Progress,
        Workload::Watchers,
    ];

    /// Runs until the pool has recovered from all faults, on paths that begin with `prefix`. After an
    /// allowed anomaly or a loss of unsynced changes, the state of its files is unknown. It then starts
    /// again with new ones, for which that fault excuses nothing.
    pub fn run(self, world: &World, prefix: &str, mut random: Random) {
        for attempt in 0.. {
            let (path, began) = (format!("{prefix}-{attempt}"), now());
            let outcome = match self {
                Workload::Tree => tree::run(world, &path, &mut random),
                Workload::Bursts => bursts::run(world, &path, &mut random),
                Workload::Ledger => return ledger::run(world, &path, &mut random),
                Workload::SharedLog => shared_log::run(world, &path, &mut random),
                Workload::Counter => counter::run(world, &path, &mut random),
                Workload::Progress => progress::run(world, &path, &mut random),
                Workload::Watchers => watchers::run(world, &path, &mut random),
                Workload::Preallocation => preallocate(world, &path, &mut random),
            };
            match outcome {
                Ok(()) if world.checker.has_loss_ended_since(began) => {}
                Ok(()) => return,
                Err(anomaly) => world.checker.judge(&anomaly, began),
            }
            if !world.pause(&mut random) {
                return;
            }
        }
    }
}

/// Runs `step` repeatedly on one thread for each of `states`, until it fails or the history ends. Returns
/// the first anomaly, and judges the others for data that was written since `began`.
fn run_together<State: Send>(
    world: &World,
    (random, began): (&mut Random, Duration),
    states: Vec<State>,
    step: impl Fn(&mut State, &mut Random) -> Result<(), Anomaly> + Sync,
) -> Result<(), Anomaly> {
    let first = std::sync::OnceLock::new();
    std::thread::scope(|scope| {
        for mut state in states {
            let (mut random, first, step) = (random.fork(), &first, &step);
            scope.spawn(move || {
                while world.pause(&mut random)
                    && first.get().is_none()
                    && !world.checker.has_loss_ended_since(began)
                {
                    if let Err(Err(later)) =
                        step(&mut state, &mut random).map_err(|it| first.set(it))
                    {
                        world.checker.judge(&later, began);
                    }
                }
            });
        }
    });
    first.into_inner().map_or(Ok(()), Err)
}

/// Two applications allocate files that do not both fit on a disk, and remove them.
fn preallocate(world: &World, path: &str, random: &mut Random) -> Result<(), Anomaly> {
    run_together(world, (random, now()), vec![(); 2], |(), random| {
        // Both act at the same moments.
        sleep(
            PREALLOCATION_PERIOD
                - Duration::from_nanos((now().as_nanos() % PREALLOCATION_PERIOD.as_nanos()) as u64),
        );
        let _excuse = world.checker.excuse(Excuse::NoSpace);
        let (app, path) = (world.any_app(random), format!("{path}-{:x}", random.next()));
        let file = app.open(&path, libc::O_CREAT | libc::O_EXCL | libc::O_RDWR)?;
        // A file that a power loss left without a name, or brought back, would keep the disk full.
        file.fsync()?;
        app.fsync_dir(TOP)?;
        let allocated = file.fallocate(0, 0, DISK_BYTES / 100 * random.within(30..60));
        drop(file);
        world.pause(random);
        eventually("a preallocated file is removed", || {
            match app.remove(&path) {
                Err(failed) if failed.error != FsError::NotFound => Err(failed),
                _ => app.fsync_dir(TOP),
            }
        });
        Ok(allocated?)
    })
}

/// Returns `len` bytes that depend on `seed`, and are never 0.
pub fn content(seed: u64, len: usize) -> Vec<u8> {
    let mut random = Random::new(seed);
    Vec::from_iter((0..len).map(|_| random.next() as u8 | 1))
}

/// Describes how `seen` differs from `expected`.
pub fn difference(seen: &[u8], expected: &[u8]) -> String {
    let at = seen
        .iter()
        .zip(expected)
        .take_while(|(a, b)| a == b)
        .count();
    let (len, expected_len) = (seen.len(), expected.len());
    format!(
        "{len} bytes for {expected_len}, and {:?} for {:?} at {at}",
        seen.get(at),
        expected.get(at)
    )
}

/// Checks that each byte of `seen`, and its size, could be left by the loss of some writes between these `versions` of a file.
pub fn check_mix(seen: &[u8], versions: &[&[u8]]) -> Result<(), String> {
    if versions.contains(&seen) {
        return Ok(());
    }
    let sizes = BTreeSet::from_iter(versions.iter().map(|it| it.len()));
    if sizes.first() > Some(&seen.len()) || sizes.last() < Some(&seen.len()) {
        return Err(format!(" has {} bytes, not one of {sizes:?}", seen.len()));
    }
    // A write that is lost beyond the old end leaves a hole.
    let had = |at: usize| {
        let mut bytes = versions.iter().map(|it| it.get(at).unwrap_or(&0));
        bytes.any(|it| *it == seen[at])
    };
    match (0..seen.len()).find(|at| !had(*at)) {
        None => Ok(()),
        Some(at) => Err(format!(" has the byte {} at {at}", seen[at])),
    }
}
