//! An administrator who keeps scrubbing the volume, and adding and draining replica sets, whatever
//! faults are active.
//!
//! A fault can fail any command, or leave its outcome unknown. So each command follows from the
//! volume's current definition, and a failed one is merely logged. Once the faults are over, the
//! drain in progress must complete.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::{Scope, ScopedJoinHandle};
use std::time::{Duration, Instant};

use mortar_proto::control::VolumeStatusReply;
use mortar_proto::registry::{ReplicaSet, Volume};

use super::Counts;
use super::history::History;
use super::nemesis::Report;
use crate::cluster::{Cluster, Host, VOLUME, program, run};
use crate::random::Random;

const PEERS: usize = 3;
const SETS_MAX: usize = 3;
const SCRUB_INTERVAL: Duration = Duration::from_secs(4);
const HURRY_INTERVAL: Duration = Duration::from_secs(3);
/// Range of the delay between two steps of adding and draining, in ms.
const STEP_MS: (u64, u64) = (300, 1_200);
/// Timeout for a command. It may have to wait for several faults in a row.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(240);
/// Timeout for a drain to complete while no host has a fault.
pub(super) const DRAIN_TIMEOUT: Duration = Duration::from_secs(420);

/// The numbers of drains that were started and completed in a round. They run one at a time.
#[derive(Debug, Default)]
pub(super) struct Drains {
    /// Set at the round's first fault, so that its first drain runs under a fault.
    pub may_start: AtomicBool,
    pub started: AtomicU64,
    pub completed: AtomicU64,
}

/// The running threads. They end when this is dropped.
pub(super) struct Maintenance<'scope> {
    running: [Sender<()>; 2],
    resizer: ScopedJoinHandle<'scope, Outcome>,
}

/// What adding and draining sets has done in a round.
#[derive(Default)]
struct Outcome {
    counts: Counts,
    log: Vec<String>,
    violation: Option<String>,
}

/// Adds and drains replica sets.
struct Resizer<'a> {
    cluster: &'a Cluster,
    history: &'a History,
    drains: &'a Drains,
    random: Random,
    /// The drain in progress.
    draining: Option<Drain>,
    /// The bricks of the last removed set, which are added again if they are empty.
    free_bricks: Option<String>,
    outcome: Outcome,
}

struct Drain {
    set: u32,
    bricks: String,
    has_root: bool,
    /// When it started, or was last hurried.
    hurried: Instant,
}

impl<'scope> Maintenance<'scope> {
    pub fn start<'env>(
        scope: &'scope Scope<'scope, 'env>,
        cluster: &'env Cluster,
        history: &'env History,
        drains: &'env Drains,
        random: &mut Random,
    ) -> Self {
        let [(scrubbing, scrubs_stopped), (resizing, resizing_stopped)] = [channel(), channel()];
        let mut peers = Random::new(random.id());
        scope.spawn(move || {
            while is_running_after(&scrubs_stopped, SCRUB_INTERVAL) {
                // On a replica that is out of sync, the command would restart the heal instead.
                let peer = any_peer(cluster, &mut peers);
                if peer.in_sync(VOLUME).is_ok() {
                    // The logs show which scrubs have finished.
                    let _ = mortar(peer, &format!("heal {VOLUME} full"));
                }
            }
        });
        let resizer = Resizer {
            cluster,
            history,
            drains,
            random: Random::new(random.id()),
            draining: None,
            free_bricks: None,
            outcome: Outcome::default(),
        };
        Maintenance {
            running: [scrubbing, resizing],
            resizer: scope.spawn(move || resizer.run(&resizing_stopped)),
        }
    }

    /// Completes the drain in progress, and adds what was done to `report`.
    pub fn finish(self, report: &mut Report) {
        drop(self.running);
        let outcome = self.resizer.join().expect("the maintenance panicked");
        report.counts.add_all(&outcome.counts);
        report.log.extend(outcome.log);
        report.violations.extend(outcome.violation);
    }
}

impl<'a> Resizer<'a> {
    fn run(mut self, stopped: &Receiver<()>) -> Outcome {
        while is_running_after(stopped, self.delay()) {
            if let Some((peer, status)) = self.observe() {
                match self.draining {
                    Some(_) => self.commit_if_drained(peer, &status),
                    None => self.add_or_drain(peer, &status),
                }
            }
        }
        self.cluster.reset_watchdog();
        let start = Instant::now();
        loop {
            match self.observe() {
                Some(_) if self.draining.is_none() => return self.outcome,
                Some((peer, status)) => self.commit_if_drained(peer, &status),
                None => {}
            }
            if start.elapsed() > DRAIN_TIMEOUT {
                let bricks = self.draining.map(|it| it.bricks).unwrap_or_default();
                let words = format!("remove-brick {VOLUME} {bricks} status");
                let status = mortar(self.cluster.any_peer(), &words).unwrap_or_else(|it| it);
                let what = format!("a drain did not complete within {DRAIN_TIMEOUT:?}: {status}");
                self.outcome.violation = Some(what);
                return self.outcome;
            }
            std::thread::sleep(Duration::from_millis(STEP_MS.0));
        }
    }

    fn delay(&mut self) -> Duration {
        Duration::from_millis(self.random.between(STEP_MS.0, STEP_MS.1))
    }

    fn commit_if_drained(&mut self, peer: &Host, status: &VolumeStatusReply) {
        let sets = status.volume.iter().flat_map(|it| &it.sets);
        let is_drained = |set: &&ReplicaSet| {
            set.relocations(&status.bricks)
                .is_some_and(|it| it.has_drained(set))
        };
        for set in sets.filter(is_drained) {
            let bricks = bricks_of(set, status);
            self.command(peer, &format!("remove-brick {VOLUME} {bricks} commit"));
        }
        self.hurry(peer, status);
    }

    /// A drain pauses for up to a minute if a fault makes it work in vain. A new throttle ends the pause.
    fn hurry(&mut self, peer: &Host, status: &VolumeStatusReply) {
        const OPTION: &str = "cluster.rebal-throttle";
        if let Some(drain) = &mut self.draining
            && drain.hurried.elapsed() > HURRY_INTERVAL
        {
            let throttle = status.volume.as_ref().and_then(|it| it.options.get(OPTION));
            let other = if throttle.is_some() {
                format!("reset {VOLUME} {OPTION}")
            } else {
                format!("set {VOLUME} {OPTION} aggressive")
            };
            // If this fails, the pause is merely longer.
            let _ = mortar(peer, &other);
            drain.hurried = Instant::now();
        }
    }

    fn add_or_drain(&mut self, peer: &Host, status: &VolumeStatusReply) {
        let Some(volume) = &status.volume else { return };
        let count = volume.sets.len();
        let has_drained = !volume.retired_sets.is_empty();
        if count == 1 || (count < SETS_MAX && has_drained && self.random.chance(30)) {
            let bricks = self
                .free_bricks
                .take()
                .filter(|it| are_empty(it))
                .unwrap_or_else(|| self.new_bricks(volume));
            if self.command(peer, &format!("add-brick {VOLUME} {bricks} force")) {
                self.outcome.counts.add("sets added", 1);
            }
            return;
        }
        if !self.drains.may_start.load(Ordering::Relaxed) {
            return;
        }
        // The oldest set has the most files.
        let oldest = !has_drained || self.random.chance(70);
        let set = &volume.sets[if oldest { 0 } else { self.random.below(count) }];
        let bricks = bricks_of(set, status);
        if self.command(peer, &format!("remove-brick {VOLUME} {bricks} start")) {
            self.note_drain(set, volume, status);
        }
    }

    /// Returns unused bricks on the hosts that have the other replica sets.
    fn new_bricks(&mut self, volume: &Volume) -> String {
        let path = format!("bricks/{:x}", self.random.id());
        let hosts = self.cluster.hosts()[..volume.replica as usize].iter();
        Vec::from_iter(hosts.map(|host| host.brick_spec(&path))).join(" ")
    }

    /// Runs and logs a command. Returns whether it succeeded.
    fn command(&mut self, peer: &Host, words: &str) -> bool {
        let from = self.history.now();
        let result = mortar(peer, words);
        let (Ok(text) | Err(text)) = &result;
        let line = format!(
            "{from}–{} {}: {}",
            self.history.now(),
            peer.name,
            text.trim()
        );
        self.outcome.log.push(line);
        result.is_ok()
    }

    /// Gets the volume's status from a random peer, and notes the drains that have begun or ended.
    /// Returns `None` if that peer is down or has no quorum.
    fn observe(&mut self) -> Option<(&'a Host, VolumeStatusReply)> {
        let peer = any_peer(self.cluster, &mut self.random);
        let status = peer
            .volume_status(VOLUME)
            .ok()
            .filter(|it| it.note.is_empty())?;
        let volume = status.volume.as_ref()?;
        if let Some(drain) = self
            .draining
            .take_if(|it| volume.retired_sets.contains(&it.set))
        {
            let counts = &mut self.outcome.counts;
            counts.add("sets drained", 1);
            counts.add("sets drained with the root", u64::from(drain.has_root));
            self.free_bricks = Some(drain.bricks);
            self.drains.completed.fetch_add(1, Ordering::Relaxed);
        }
        if self.draining.is_none()
            && let Some(set) = volume.sets.iter().find(|it| it.drain != 0)
        {
            self.note_drain(set, volume, &status);
        }
        Some((peer, status))
    }

    fn note_drain(&mut self, set: &ReplicaSet, volume: &Volume, status: &VolumeStatusReply) {
        self.draining = Some(Drain {
            set: set.index,
            bricks: bricks_of(set, status),
            has_root: volume.root_set == set.index,
            hurried: Instant::now(),
        });
        self.drains.started.fetch_add(1, Ordering::Relaxed);
    }
}

/// Returns the bricks of `set` as arguments of a command.
fn bricks_of(set: &ReplicaSet, status: &VolumeStatusReply) -> String {
    let bricks = status
        .bricks
        .iter()
        .filter(|it| set.bricks.contains(&it.id));
    Vec::from_iter(bricks.map(|it| format!("{}:{}", it.host, it.path))).join(" ")
}

fn any_peer<'a>(cluster: &'a Cluster, random: &mut Random) -> &'a Host {
    &cluster.hosts()[random.below(PEERS)]
}

/// Runs `mortar volume` with `words` on `peer`. Both results hold the output.
fn mortar(peer: &Host, words: &str) -> Result<String, String> {
    let mut command = peer.command(program("mortar"));
    command
        .args(["--mode=script", "volume"])
        .args(words.split_whitespace());
    let output = run(command, COMMAND_TIMEOUT);
    match output.status.success() {
        true => Ok(output.combined_output()),
        false => Err(output.combined_output()),
    }
}

/// Waits for `delay`. Returns `false` as soon as the sender of `stopped` is dropped.
pub(super) fn is_running_after(stopped: &Receiver<()>, delay: Duration) -> bool {
    stopped.recv_timeout(delay) == Err(RecvTimeoutError::Timeout)
}

/// Returns whether all `bricks` (`HOST:/PATH`) are empty. A replica that missed the end of a drain keeps
/// its files, and a forced `add-brick` would leave them as strays.
fn are_empty(bricks: &str) -> bool {
    let paths = bricks.split(' ').filter_map(|it| it.split_once(':'));
    paths
        .flat_map(|(_, path)| std::fs::read_dir(path))
        .all(|mut entries| entries.next().is_none())
}
