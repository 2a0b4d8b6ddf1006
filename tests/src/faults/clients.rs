//! The clients that workloads run on: mounts that may be killed and mounted again at any time.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::Counts;
use super::history::{ClientId, EntryId, History, Op, OpResult, Outcome};
use super::holds::Holds;
use crate::cluster::{Cluster, Mount};
use crate::random::Random;
use crate::runner::Variant;

/// Timeout for mounting once all faults are cleared.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const REST_INTERVAL: Duration = Duration::from_millis(40);
/// Range of the delay between two operations of one worker, in ms.
const PACE_MS: (u64, u64) = (2, 25);

/// With [`Pacing::Adaptive`], a worker also sleeps this many times as long as it has worked.
const BACKOFF_FACTOR: u32 = 6;
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// A mount that can be killed and mounted again.
pub(super) struct Client {
    pub id: ClientId,
    pub host: String,
    mount: Mutex<Option<Mount>>,
    /// Incremented on each mount and unmount; odd while unmounted.
    generation: AtomicU64,
    /// Number of completed operations.
    completed: AtomicU64,
    pub holds: Holds,
    /// Events that the workloads have counted in this round.
    counts: Mutex<Counts>,
}

/// A mount point, and the mount generation in which a worker obtained it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct MountRoot {
    pub path: PathBuf,
    pub generation: u64,
}

impl Client {
    pub fn new(id: u8, host: &str) -> Self {
        Client {
            id: ClientId(id),
            host: host.to_owned(),
            mount: Mutex::new(None),
            generation: AtomicU64::new(1),
            completed: AtomicU64::new(0),
            holds: Holds::default(),
            counts: Mutex::default(),
        }
    }

    /// Mounts the volume, retrying on failure because other faults may still be active.
    ///
    /// # Errors
    /// Returns the output of the last mount attempt on timeout.
    pub fn mount(&self, cluster: &Cluster) -> Result<(), String> {
        let start = Instant::now();
        let host = cluster.host(&self.host);
        loop {
            match host.try_mount("gfs01,gfs02,gfs03:/v01", "") {
                Ok(mount) => {
                    *self.lock() = Some(mount);
                    self.generation.fetch_add(1, Ordering::AcqRel);
                    return Ok(());
                }
                Err(ran) if start.elapsed() > MOUNT_TIMEOUT => return Err(ran.to_string()),
                Err(_) => std::thread::sleep(POLL_INTERVAL),
            }
        }
    }

    /// Kills the client process with SIGKILL and removes the dead mount.
    pub fn kill(&self) {
        let mount = self.lock().take();
        if let Some(mount) = mount {
            self.generation.fetch_add(1, Ordering::AcqRel);
            mount.kill();
        }
    }

    pub fn unmount(&self) {
        let mount = self.lock().take();
        if let Some(mount) = mount {
            self.generation.fetch_add(1, Ordering::AcqRel);
            mount.unmount();
        }
    }

    /// Returns the PID of the FUSE client process, or `None` if it is not running.
    pub fn pid(&self) -> Option<u32> {
        self.lock().as_ref().and_then(Mount::find_pid)
    }

    pub fn root(&self) -> Option<MountRoot> {
        let mount = self.lock();
        let path = mount.as_ref()?.path().to_owned();
        let generation = self.generation.load(Ordering::Acquire);
        Some(MountRoot { path, generation })
    }

    /// Returns whether the mount has `write-behind=full` and has lost changes, so that it refuses all further ones.
    pub fn has_failed(&self) -> bool {
        let sync = |root: MountRoot| File::open(root.path)?.sync_all();
        let fails = || {
            let outcome = self.root().map(sync);
            matches!(outcome, Some(Err(error)) if error.raw_os_error() == Some(libc::EIO))
        };
        // Any other loss is reported only once.
        Variant::ChangeLog.is_active() && fails() && fails()
    }

    /// Returns the number of operations that this client has completed so far.
    pub fn completed(&self) -> u64 {
        self.completed.load(Ordering::Relaxed)
    }

    /// Counts one occurrence of the event `what`.
    pub fn count(&self, what: &'static str) {
        let counts = self.counts.lock();
        counts.unwrap_or_else(PoisonError::into_inner).add(what, 1);
    }

    /// Returns the events counted since the last call.
    pub fn take_counts(&self) -> Counts {
        std::mem::take(&mut self.counts.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn lock(&self) -> MutexGuard<'_, Option<Mount>> {
        self.mount.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The context in which one worker thread runs and records its operations.
pub(super) struct WorkerContext {
    pub client: Arc<Client>,
    pub history: Arc<History>,
    pub random: Random,
    /// The round's directory, relative to the mount point.
    pub directory: String,
    pub stop: Arc<AtomicBool>,
    pub pacing: Pacing,
}

/// How the delay between two operations of a worker is chosen.
#[derive(Clone, Copy)]
pub(super) enum Pacing {
    /// It does not depend on the machine.
    Fixed,
    /// It grows with the time spent working since the last delay, which ended at this instant. So many
    /// workers still leave a slow machine enough CPU for heals, drains and the registry.
    Adaptive(Instant),
}

impl WorkerContext {
    /// Waits until the client is mounted and returns the mount point. Returns `None` once the round
    /// is stopped.
    pub fn root(&self) -> Option<MountRoot> {
        loop {
            if self.is_stopped() {
                return None;
            }
            if let Some(root) = self.client.root() {
                return Some(root);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    pub fn is_stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    /// Sleeps for a random time in the range `ms`. Returns early if the round is stopped, or if
    /// `is_due` holds for the client.
    pub fn rest(&mut self, ms: (u64, u64), is_due: impl Fn(&Client) -> bool) {
        let until = Instant::now() + self.delay(ms);
        while Instant::now() < until && !self.is_stopped() && !is_due(&self.client) {
            std::thread::sleep(REST_INTERVAL);
        }
        self.resume();
    }

    /// Runs `work` and records it in the history as `op`. Returns its result, or `None` if it
    /// failed.
    pub fn run(&self, op: Op, work: impl FnOnce() -> io::Result<OpResult>) -> Option<OpResult> {
        self.record(op, || work().map_err(|error| error.to_string()))
    }

    /// Runs `work`, whose error is a string, and records it in the history as `op`. Returns its
    /// result, or `None` if it failed.
    pub fn record(
        &self,
        op: Op,
        work: impl FnOnce() -> Result<OpResult, String>,
    ) -> Option<OpResult> {
        let id = self.history.begin(self.client.id, op);
        self.record_outcome(id, work())
    }

    /// Records the outcome of an operation started with [`History::begin`]. Returns its result, or
    /// `None` if it failed.
    pub fn record_outcome(
        &self,
        id: EntryId,
        outcome: Result<OpResult, String>,
    ) -> Option<OpResult> {
        match outcome {
            Ok(answer) => {
                self.history.end(id, Outcome::Completed(answer.clone()));
                self.client.completed.fetch_add(1, Ordering::Relaxed);
                Some(answer)
            }
            Err(error) => {
                self.history.end(id, Outcome::Failed(error));
                None
            }
        }
    }

    /// Sleeps for a short random time between two operations.
    pub fn pace(&mut self) {
        std::thread::sleep(self.delay(PACE_MS));
        self.resume();
    }

    fn delay(&mut self, ms: (u64, u64)) -> Duration {
        let backoff = match self.pacing {
            Pacing::Fixed => Duration::ZERO,
            Pacing::Adaptive(since) => (since.elapsed() * BACKOFF_FACTOR).min(BACKOFF_MAX),
        };
        Duration::from_millis(self.random.between(ms.0, ms.1)) + backoff
    }

    fn resume(&mut self) {
        if let Pacing::Adaptive(since) = &mut self.pacing {
            *since = Instant::now();
        }
    }
}
