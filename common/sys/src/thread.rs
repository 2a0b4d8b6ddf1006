//! Threads and async runtimes.

use std::io;
use std::thread::{Builder, JoinHandle, Scope, ScopedJoinHandle};
use std::time::Duration;

use tokio::runtime::Runtime;

use crate::simulation::simulator;

/// Starts a thread. Fails if the host is out of threads or memory.
pub fn spawn<T: Send + 'static>(
    name: &str,
    body: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    start(Builder::new().name(name.to_owned()), Box::new(body))
}

/// Starts a thread with a stack of `stack_bytes`, for threads that exist in large numbers. Fails if
/// the host is out of threads or memory.
pub fn spawn_with_stack<T: Send + 'static>(
    name: &str,
    stack_bytes: usize,
    body: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    let thread = Builder::new().name(name.to_owned());
    start(thread.stack_size(stack_bytes), Box::new(body))
}

/// The body is boxed, so that the code that starts a thread is not compiled again for each caller.
fn start<T: Send + 'static>(
    thread: Builder,
    body: Box<dyn FnOnce() -> T + Send>,
) -> io::Result<JoinHandle<T>> {
    thread.spawn(body)
}

/// Starts a thread that is joined by the end of `scope`. Fails if the host is out of threads or
/// memory.
pub fn spawn_scoped<'scope, T: Send + 'scope>(
    scope: &'scope Scope<'scope, '_>,
    name: &str,
    body: impl FnOnce() -> T + Send + 'scope,
) -> io::Result<ScopedJoinHandle<'scope, T>> {
    let thread = Builder::new().name(name.to_owned());
    thread.spawn_scoped(scope, body)
}

/// Blocks this thread for at least `duration`.
pub fn sleep(duration: Duration) {
    std::thread::sleep(duration);
}

/// Creates a runtime with `workers` threads. With none, its tasks run only inside `block_on`.
pub fn runtime(name: &str, workers: usize) -> io::Result<Runtime> {
    let mut builder = match workers {
        0 => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    // With an I/O driver, an idle runtime would block in the kernel instead of in the simulator.
    if simulator().is_none() {
        builder.enable_io();
    }
    let builder = builder.worker_threads(workers.max(1)).thread_name(name);
    builder.enable_time().build()
}

/// Returns `/proc/THREAD/status` of a thread of any process.
pub fn status_of_thread(thread: u32) -> io::Result<String> {
    match simulator() {
        Some(simulator) => simulator.status_of_thread(thread),
        // The name of a process may contain any byte.
        None => std::fs::read(format!("/proc/{thread}/status"))
            .map(|it| String::from_utf8_lossy(&it).into_owned()),
    }
}

/// Returns when `process` started, on the clock of [`crate::since_boot`] and up to 10 ms too early. Returns
/// `None` if `/proc` does not show it.
pub fn start_of_process(process: u32) -> Option<Duration> {
    /// `starttime` of proc_pid_stat(5), counted from the field after the command name.
    const START_TIME_FIELD: usize = 19;
    /// `USER_HZ` is 100.
    const TICK_MS: u64 = 10;
    if let Some(simulator) = simulator() {
        return simulator.start_of_process(process);
    }
    let stat = std::fs::read(format!("/proc/{process}/stat")).ok()?;
    let stat = String::from_utf8_lossy(&stat);
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
    let ticks: u64 = fields.nth(START_TIME_FIELD)?.parse().ok()?;
    Some(Duration::from_millis(ticks.saturating_mul(TICK_MS)))
}

/// Returns the first word of the command line of `process`.
///
/// # Errors
/// Fails if `/proc` does not show the process.
pub fn title_of_process(process: u32) -> io::Result<String> {
    if let Some(simulator) = simulator() {
        return simulator.title_of_process(process);
    }
    let line = std::fs::read(format!("/proc/{process}/cmdline"))?;
    let title = line.split(|it| *it == 0).next().unwrap_or_default();
    Ok(String::from_utf8_lossy(title).into_owned())
}
