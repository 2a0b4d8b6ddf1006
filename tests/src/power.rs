//! Workloads for power-cut tests. Each verifies afterwards that all data acknowledged by an fsync
//! survived, and that nothing appeared that was never written.

mod blocks;
mod database;
mod log;
mod names;
mod unsynced;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::cluster::wait_until;
use crate::random::Random;
use crate::runner::Variant;

pub use unsynced::surviving_unsynced_files;

/// Pause between steps after a slow-down.
const SLOW_STEP_PAUSE: Duration = Duration::from_millis(50);
/// A workload that makes no progress within this time means that the file system is hung.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// A workload that runs in its own directory. A step counts as acknowledged once it returns. Every
/// workload except [`unsynced`] fsyncs within each step.
trait Workload: Send {
    /// Returns the workload's name, which is also the name of its directory.
    fn name(&self) -> &'static str;
    /// Creates the workload's initial state in `dir`, durably.
    fn setup(&mut self, dir: &Path) -> io::Result<()>;
    /// Runs one step. The step is recorded as attempted before its first system call.
    fn step(&mut self) -> io::Result<()>;
    /// Verifies the workload's directory, now at `dir`, against the acknowledged and attempted
    /// steps.
    fn check(&mut self, dir: &Path, expect: Expect) -> Result<(), String>;
}

/// Which data must have survived a power cut.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Expect {
    /// All completed steps, fsynced or not. Applies if at most one host lost power at a time.
    Everything,
    /// Only fsynced data.
    Fsynced,
}

/// All workloads running concurrently, one thread each, under one directory.
pub struct Workloads {
    workers: Vec<Worker>,
    stop: Arc<AtomicBool>,
    slow: Arc<AtomicBool>,
}

struct Worker {
    name: &'static str,
    steps: Arc<AtomicU64>,
    thread: JoinHandle<(Box<dyn Workload>, io::Result<()>)>,
}

/// Stopped workloads, ready for verification.
pub struct StoppedWorkloads {
    workloads: Vec<Box<dyn Workload>>,
    /// The name and the number of completed steps of each workload.
    pub steps: Vec<(&'static str, u64)>,
    /// The I/O errors that the workloads encountered.
    pub errors: Vec<String>,
}

impl Workloads {
    /// Creates the directory `dir` and starts all workloads under it.
    ///
    /// # Panics
    /// If the directory cannot be created.
    #[track_caller]
    pub fn start(dir: &Path, random: &mut Random) -> Self {
        std::fs::create_dir(dir).expect("create the workload directory");
        let stop = Arc::new(AtomicBool::new(false));
        let slow = Arc::new(AtomicBool::new(false));
        let mut workloads: Vec<Box<dyn Workload>> = vec![
            Box::new(log::Log::default()),
            Box::new(names::Names::new(random.id())),
            Box::new(blocks::Blocks::new(random.id())),
            Box::new(unsynced::Unsynced::default()),
        ];
        if Variant::Sqlite.is_active() {
            workloads.push(Box::new(database::Database::default()));
        }
        let start = |mut workload: Box<dyn Workload>| {
            let (steps, stop) = (Arc::new(AtomicU64::new(0)), Arc::clone(&stop));
            let slow = Arc::clone(&slow);
            let (name, dir) = (workload.name(), dir.join(workload.name()));
            let done = Arc::clone(&steps);
            let thread = std::thread::spawn(move || {
                let mut result = std::fs::create_dir(&dir).and_then(|()| workload.setup(&dir));
                while result.is_ok() && !stop.load(Ordering::Relaxed) {
                    result = workload.step();
                    done.fetch_add(u64::from(result.is_ok()), Ordering::Relaxed);
                    if slow.load(Ordering::Relaxed) {
                        std::thread::sleep(SLOW_STEP_PAUSE);
                    }
                }
                (workload, result)
            });
            Worker {
                name,
                steps,
                thread,
            }
        };
        Workloads {
            workers: workloads.into_iter().map(start).collect(),
            stop,
            slow,
        }
    }

    /// Makes every workload pause between steps, so that a concurrent heal still has changes to
    /// catch up on but can finish on a loaded machine.
    pub fn slow_down(&self) {
        self.slow.store(true, Ordering::Relaxed);
    }

    /// Waits until every workload has completed `count` more steps or has exited.
    ///
    /// # Panics
    /// If a workload does not get there in time.
    #[track_caller]
    pub fn wait_for_steps(&self, count: u64) {
        let before: Vec<u64> = self.workers.iter().map(Worker::steps).collect();
        for (worker, before) in self.workers.iter().zip(before) {
            wait_until(
                STEP_TIMEOUT,
                &format!("workload {} makes progress", worker.name),
                || worker.steps() >= before + count || worker.thread.is_finished(),
            );
        }
    }

    /// Stops the workloads and collects their results. Errors are expected if the file system is
    /// already gone.
    ///
    /// # Panics
    /// If a workload thread panicked.
    pub fn stop(self) -> StoppedWorkloads {
        self.stop.store(true, Ordering::Relaxed);
        let mut done = StoppedWorkloads {
            workloads: Vec::new(),
            steps: Vec::new(),
            errors: Vec::new(),
        };
        for worker in self.workers {
            let steps = worker.steps();
            let (workload, result) = worker.thread.join().expect("a workload panicked");
            done.steps.push((worker.name, steps));
            if let Err(error) = result {
                done.errors.push(format!("{}: {error}", worker.name));
            }
            done.workloads.push(workload);
        }
        done
    }
}

impl Worker {
    fn steps(&self) -> u64 {
        self.steps.load(Ordering::Relaxed)
    }
}

impl StoppedWorkloads {
    /// Verifies every workload's data under `dir`, and returns one message per workload that
    /// fails.
    pub fn check(&mut self, dir: &Path, expect: Expect) -> Vec<String> {
        let checked = self.workloads.iter_mut().map(|workload| {
            let name = workload.name();
            let found = workload.check(&dir.join(name), expect);
            found.map_err(|what| format!("{name}: {what}"))
        });
        checked.filter_map(Result::err).collect()
    }
}
