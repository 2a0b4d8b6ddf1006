//! The interface through which a test replaces the operating system.

use std::io;
use std::net::{IpAddr, SocketAddr};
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
    /// Reports this incident to the simulator. Does nothing if none is installed.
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
    /// Returns whether the simulator has turned on the deliberately planted bug named `bug`.
    fn is_planted(&self, bug: &str) -> bool;
    /// Receives an `incident` that the simulated code has reported through [`Incident::report`].
    fn record(&self, incident: Incident);
    /// Returns the simulated time since boot, for [`crate::since_boot`].
    fn since_boot(&self) -> Duration;
    /// Returns the simulated time with which files are stamped, for [`crate::file_clock`].
    fn file_clock(&self) -> Duration;
    /// Replaces the times that the real kernel has stamped on a file.
    fn file_times(&self, real: crate::FileTimes) -> crate::FileTimes;
    /// Simulates a disk `access` to the range `bytes` of `file`. Fails with EIO if it needs a
    /// simulated bad block.
    fn access_disk(
        &self,
        access: crate::DiskAccess,
        file: BorrowedFd<'_>,
        bytes: Range<u64>,
    ) -> rustix::io::Result<()>;
    /// Returns the simulated content of `/proc/THREAD/status` for `thread`.
    fn status_of_thread(&self, thread: u32) -> io::Result<String>;
    /// Returns the simulated start time of `process`, measured since boot.
    fn start_of_process(&self, process: u32) -> Option<Duration>;
    /// Returns the first word of the simulated command line of `process`.
    fn title_of_process(&self, process: u32) -> io::Result<String>;
    /// Returns the address of the calling host in the simulated network.
    fn own_address(&self) -> IpAddr;
    /// Listens on `address` in the simulated network.
    fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>>;
    /// Connects to `to` in the simulated network, waiting at most `timeout`.
    fn connect(&self, to: SocketAddr, timeout: Duration) -> io::Result<Box<dyn Stream>>;
    /// Starts an asynchronous connection to `to` in the simulated network.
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
