//! The simulated operating system: processes, threads, clocks, entropy, the network and disks.

pub mod applications;
pub mod bad_blocks;
pub mod costs;
pub mod damage;
pub mod disk;
pub mod group_quota;
pub mod incidents;
mod libc_overrides;
pub mod log;
pub mod network;
pub mod scheduler;
pub mod steps;

use std::cell::Cell;
use std::io;
use std::net::SocketAddr;
use std::ops::{Range, RangeFrom};
use std::os::fd::BorrowedFd;
use std::time::Duration;

use mortar_sys::net::{Listener, Stream};
use mortar_sys::simulation::{Connecting, Incident, Simulator};
use mortar_sys::{DiskAccess, FileTimes};

use crate::random::Random;
use costs::Cost;
use disk::Disks;
use scheduler::Process;
use steps::Step;

/// The index of a simulated machine.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Host(pub usize);

/// On real disks, the kernel's clock for files stands still at this time.
const FILE_CLOCK_SECS: i64 = 1_000_000_000;
/// Contains today, but no time of a simulated clock.
const REAL_TIMES: RangeFrom<i64> = 1_600_000_000..;

thread_local! {
    static FILE_CLOCK_LAG: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

struct Os;

/// Runs `work` with a clock for files that is `ago` behind.
pub fn in_the_past<T>(ago: Duration, work: impl FnOnce() -> T) -> T {
    FILE_CLOCK_LAG.set(ago);
    let result = work();
    FILE_CLOCK_LAG.set(Duration::ZERO);
    result
}

/// Makes the calling thread the first of the simulation. No other thread may exist.
pub fn boot(disks: Disks, random: &mut Random) {
    // Unlike a fork, a clone leaves the schedule the same on all kinds of disk.
    disk::start(disks, random.clone());
    scheduler::start(random.fork());
    mortar_sys::simulation::install(&Os);
    log::start();
    network::start(random.fork());
}

impl Simulator for Os {
    fn preempt(&self) {
        costs::record(Cost::Locks, 1);
        if scheduler::is_preemptible() {
            steps::record(Step::Lock);
        }
        scheduler::preempt();
    }

    fn is_planted(&self, bug: &str) -> bool {
        let _exempt = costs::exempt();
        crate::planted_bugs::is_on(bug)
    }

    fn record(&self, incident: Incident) {
        incidents::record(incident);
    }

    fn since_boot(&self) -> Duration {
        scheduler::read_clock()
    }

    fn file_clock(&self) -> Duration {
        let now = match disk::is_simulated() {
            true => disk::file_clock(),
            false => Duration::from_secs(FILE_CLOCK_SECS as u64),
        };
        now - FILE_CLOCK_LAG.get()
    }

    /// The real times differ from run to run. Only their order matters to a brick: a file that has the
    /// kernel's mtime was modified after the brick last stored its times.
    fn file_times(&self, real: FileTimes) -> FileTimes {
        if disk::is_simulated() {
            return real;
        }
        let later = (
            FILE_CLOCK_SECS,
            (1 + Process::current().host().0 as u32) * 10_000_000,
        );
        match REAL_TIMES.contains(&real.modified.0) {
            true => FileTimes {
                modified: later,
                changed: later,
            },
            false => FileTimes {
                changed: (FILE_CLOCK_SECS, 0),
                ..real
            },
        }
    }

    fn access_disk(
        &self,
        access: DiskAccess,
        file: BorrowedFd<'_>,
        bytes: Range<u64>,
    ) -> rustix::io::Result<()> {
        let _exempt = costs::exempt();
        steps::record(Step::DiskAccess);
        scheduler::yield_if_stopped();
        if !bytes.is_empty() {
            disk::delay(access);
        }
        scheduler::observe(|| {
            group_quota::access(access, file, &bytes)?;
            bad_blocks::access(access, file, bytes)
        })
    }

    fn status_of_thread(&self, thread: u32) -> io::Result<String> {
        let _exempt = costs::exempt();
        Ok(applications::get(thread).status(thread))
    }

    fn start_of_process(&self, process: u32) -> Option<Duration> {
        Some(applications::get(process).started)
    }

    fn title_of_process(&self, process: u32) -> io::Result<String> {
        Ok(applications::get(process).title.unwrap_or_default())
    }

    fn own_address(&self) -> std::net::IpAddr {
        network::address_of(Process::current().host())
    }

    fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>> {
        Ok(network::listen(address))
    }

    fn connect(&self, to: SocketAddr, timeout: Duration) -> io::Result<Box<dyn Stream>> {
        network::connect(to, timeout)
    }

    fn connect_async(&self, to: SocketAddr, timeout: Option<Duration>) -> Connecting {
        Box::pin(network::connect_async(to, timeout))
    }
}
