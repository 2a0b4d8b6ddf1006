//! The interface through which a test replaces the operating system.

use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::pin::Pin;
use std::sync::OnceLock;
use std::time::Duration;

use crate::net::{AsyncStream, Listener, Stream};

static SIMULATOR: OnceLock<&'static dyn Simulator> = OnceLock::new();

/// A connection attempt of an async task.
pub type Connecting = Pin<Box<dyn Future<Output = io::Result<Box<dyn AsyncStream>>> + Send>>;

/// Something that a server has done, and that the simulator's checks depend on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Incident {
    /// A primary has begun to track the changes that an evicted replica misses.
    ReplicaEvicted,
    /// A primary has ended a session against its client's will.
    SessionEnded,
    /// A primary hands its role back to the preferred brick.
    Handover,
}

impl Incident {
    /// Tells the simulator, if there is one.
    pub fn report(self) {
        if let Some(simulator) = simulator() {
            simulator.record(self);
        }
    }
}

/// A simulated operating system. Each call concerns the simulated process of the calling thread.
pub trait Simulator: Sync {
    /// Gives the simulator a chance to run other threads before this call returns.
    fn preempt(&self);
    /// Implements [`is_planted`].
    fn is_planted(&self, bug: &str) -> bool;
    /// Implements [`Incident::report`].
    fn record(&self, incident: Incident);
    /// Implements [`crate::since_boot`].
    fn since_boot(&self) -> Duration;
    /// Implements [`crate::file_clock`].
    fn file_clock(&self) -> Duration;
    /// Replaces the times that the real kernel has stamped on a file.
    fn file_times(&self, real: crate::FileTimes) -> crate::FileTimes;
    /// Implements [`crate::DiskAccess::begin`].
    fn access_disk(
        &self,
        access: crate::DiskAccess,
        file: BorrowedFd<'_>,
        bytes: Range<u64>,
    ) -> rustix::io::Result<()>;
    /// Implements [`crate::status_of_thread`].
    fn status_of_thread(&self, thread: u32) -> io::Result<String>;
    /// Implements [`crate::start_of_process`].
    fn start_of_process(&self, process: u32) -> Option<Duration>;
    /// Implements [`crate::title_of_process`].
    fn title_of_process(&self, process: u32) -> io::Result<String>;
    /// Implements [`crate::net::listen`].
    fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>>;
    /// Implements [`crate::net::TcpStream::connect`].
    fn connect(&self, to: SocketAddr, timeout: Duration) -> io::Result<Box<dyn Stream>>;
    /// Implements [`crate::net::connect_async`].
    fn connect_async(&self, to: SocketAddr, timeout: Option<Duration>) -> Connecting;
}

/// Replaces the operating system for the rest of this process. Only the first call has an effect.
pub fn install(simulator: &'static dyn Simulator) {
    SIMULATOR.get_or_init(|| simulator);
}

/// Returns whether the simulator has turned on the planted bug of this name.
///
/// A planted bug is one condition that disables a safeguard. The time that the simulator needs to
/// find it measures the simulator. The release build contains neither the bug nor its name.
#[inline(always)]
pub fn is_planted(bug: &str) -> bool {
    cfg!(debug_assertions) && simulator().is_some_and(|it| it.is_planted(bug))
}

#[inline]
pub(crate) fn simulator() -> Option<&'static dyn Simulator> {
    SIMULATOR.get().copied()
}

#[inline]
pub(crate) fn preemption_point() {
    if let Some(simulator) = simulator() {
        simulator.preempt();
    }
}
