//! Measures I/O stalls with a thread that times file operations on a mount in a loop.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::cluster::wait_until;
use crate::report;

/// Number of file names that the loop cycles through, so that the directory does not grow.
const FILES: u64 = 16;
/// Maximum number of recorded errors. One is enough to fail the test.
const ERRORS_MAX: usize = 5;
/// Timeout for progress, longer than any guaranteed stall limit.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// A running stall measurement. Each round creates and writes a file, reads it back, renames it and
/// unlinks it.
pub struct StallMeter {
    stop: Arc<AtomicBool>,
    done: Arc<AtomicU64>,
    thread: JoinHandle<Stalls>,
}

/// The result of a stall measurement.
#[derive(Debug)]
pub struct Stalls {
    /// The highest latency of any operation.
    pub longest: Duration,
    /// The name of the slowest operation.
    pub longest_op: &'static str,
    /// Number of completed operations.
    pub operations: u64,
    /// Errors returned to the application, and reads that returned wrong data.
    pub errors: Vec<String>,
}

impl StallMeter {
    /// Starts measuring in a new directory under `mount`, and waits for the first operations to
    /// complete.
    ///
    /// # Panics
    /// If the directory cannot be created.
    #[track_caller]
    pub fn start(mount: &Path) -> Self {
        let dir = mount.join("stall-meter");
        fs::create_dir(&dir).expect("create the stall meter's directory");
        let (stop, done) = (
            Arc::new(AtomicBool::new(false)),
            Arc::new(AtomicU64::new(0)),
        );
        let work = IoLoop {
            dir,
            stop: Arc::clone(&stop),
            done: Arc::clone(&done),
            stalls: Stalls {
                longest: Duration::ZERO,
                longest_op: "nothing",
                operations: 0,
                errors: Vec::new(),
            },
        };
        let thread = std::thread::spawn(move || work.until_stopped());
        let meter = StallMeter { stop, done, thread };
        meter.wait_for_progress();
        meter
    }

    /// Waits until several operations that started after this call have completed, or the I/O loop
    /// has exited.
    ///
    /// # Panics
    /// If there is no progress within a minute.
    #[track_caller]
    pub fn wait_for_progress(&self) {
        let before = self.done.load(Ordering::Relaxed);
        wait_until(WAIT_MAX, "I/O makes progress", || {
            self.done.load(Ordering::Relaxed) > before + 2 * FILES || self.thread.is_finished()
        });
    }

    /// Stops the measurement and returns its result.
    ///
    /// # Panics
    /// If the I/O thread panicked.
    pub fn stop(self) -> Stalls {
        self.stop.store(true, Ordering::Relaxed);
        self.thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

impl Stalls {
    /// Reports the measurement under the label `what`, and asserts that no operation failed and
    /// that the longest stall was below `limit`.
    #[track_caller]
    pub fn assert_below(&self, limit: Duration, what: &str) {
        report::measurement(&format!(
            "{what}: longest pause {} ms ({}), limit {} ms, {} operations",
            self.longest.as_millis(),
            self.longest_op,
            limit.as_millis(),
            self.operations
        ));
        assert!(
            self.errors.is_empty(),
            "{what}: the application got errors: {:#?}",
            self.errors
        );
        assert!(
            self.longest < limit,
            "{what}: I/O stalled for {:?}",
            self.longest
        );
    }
}

struct IoLoop {
    dir: PathBuf,
    stop: Arc<AtomicBool>,
    done: Arc<AtomicU64>,
    stalls: Stalls,
}

impl IoLoop {
    fn until_stopped(mut self) -> Stalls {
        for round in 0u64.. {
            if self.stop.load(Ordering::Relaxed) || self.stalls.errors.len() >= ERRORS_MAX {
                break;
            }
            self.round(round);
        }
        self.stalls
    }

    fn round(&mut self, round: u64) {
        let file = self.dir.join(format!("f{}", round % FILES));
        let moved = self.dir.join(format!("m{}", round % FILES));
        let text = format!("{round:>4096}");
        self.timed("create and write", || {
            let mut to = fs::File::create(&file)?;
            to.write_all(text.as_bytes())
        });
        self.timed("stat", || fs::metadata(&file).map(|_| ()));
        let read = self.timed("read", || fs::read_to_string(&file));
        if read.is_some_and(|read| read != text) {
            self.stalls.errors.push(format!(
                "round {round}: the data read differs from the data written"
            ));
        }
        self.timed("fsync", || fs::File::open(&file)?.sync_all());
        self.timed("rename", || fs::rename(&file, &moved));
        let dir = self.dir.clone();
        self.timed("list", || fs::read_dir(dir).map(Iterator::count));
        self.timed("unlink", || fs::remove_file(&moved));
    }

    fn timed<T>(
        &mut self,
        what: &'static str,
        work: impl FnOnce() -> std::io::Result<T>,
    ) -> Option<T> {
        let start = Instant::now();
        let done = work();
        let took = start.elapsed();
        if took > self.stalls.longest {
            self.stalls.longest = took;
            self.stalls.longest_op = what;
        }
        self.stalls.operations += 1;
        self.done.fetch_add(1, Ordering::Relaxed);
        done.map_err(|error| {
            self.stalls
                .errors
                .push(format!("{what} after {took:?}: {error}"))
        })
        .ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn meter_reports_errors_only_when_its_directory_vanishes() {
        let dir = tempfile::tempdir().unwrap();
        let meter = StallMeter::start(dir.path());
        meter.wait_for_progress();
        meter.stop().assert_below(WAIT_MAX, "a local directory");

        let dir = tempfile::tempdir().unwrap();
        let (here, gone) = (dir.path().join("here"), dir.path().join("gone"));
        fs::create_dir(&here).unwrap();
        let meter = StallMeter::start(&here);
        fs::rename(here, gone).unwrap();
        meter.wait_for_progress();
        assert!(
            !meter.stop().errors.is_empty(),
            "the meter recorded no errors"
        );
    }
}
