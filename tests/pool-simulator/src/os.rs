//! The simulated operating system: processes, threads, clocks, entropy, the network and disks.

pub mod bad_blocks;
pub mod disk;
pub mod group_quota;
pub mod incidents;
mod libc_overrides;
pub mod log;
pub mod network;
pub mod scheduler;
pub mod steps;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::ops::{Range, RangeFrom};
use std::os::fd::BorrowedFd;
use std::sync::Mutex;
use std::time::Duration;

use mortar_proto::claims::SUPERVISOR_NAME;
use mortar_sys::net::{Listener, Stream};
use mortar_sys::simulation::{Connecting, Incident, Simulator};
use mortar_sys::{DiskAccess, FileTimes};

use crate::random::Random;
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

static KILLED: Mutex<BTreeSet<u32>> = Mutex::new(BTreeSet::new());
/// The titles of the applications that supervise a service.
static SUPERVISORS: Mutex<BTreeMap<u32, String>> = Mutex::new(BTreeMap::new());
static PARENTS: Mutex<BTreeMap<u32, u32>> = Mutex::new(BTreeMap::new());

struct Os;

/// Makes the application `pid` a child of `supervisor`, whose command line starts with `title`.
pub fn supervise(pid: u32, supervisor: u32, title: String) {
    SUPERVISORS.lock().unwrap().insert(supervisor, title);
    PARENTS.lock().unwrap().insert(pid, supervisor);
}

/// Sends SIGKILL to the application `pid`.
pub fn kill(pid: u32) {
    KILLED.lock().unwrap().insert(pid);
}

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
        if scheduler::is_preemptible() {
            steps::record(Step::Lock);
        }
        scheduler::preempt();
    }

    fn is_planted(&self, bug: &str) -> bool {
        crate::planted_bugs::selected() == Some(bug)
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
            (1 + Process::current().host().0 as u32) * 100_000_000,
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

    /// Every application is one thread, and gets no other signal than SIGKILL.
    fn status_of_thread(&self, thread: u32) -> io::Result<String> {
        let pending = u32::from(KILLED.lock().unwrap().contains(&thread)) << (libc::SIGKILL - 1);
        let parent = PARENTS.lock().unwrap().get(&thread).copied().unwrap_or(0);
        let name = match SUPERVISORS.lock().unwrap().contains_key(&thread) {
            true => SUPERVISOR_NAME,
            false => "application",
        };
        Ok(format!(
            "Name:\t{name}\nTgid:\t{thread}\nPPid:\t{parent}\nGroups:\t0\n\
             SigPnd:\t{pending:x}\nShdPnd:\t0\nSigBlk:\t0\n"
        ))
    }

    fn title_of_process(&self, process: u32) -> io::Result<String> {
        let title = SUPERVISORS.lock().unwrap().get(&process).cloned();
        Ok(title.unwrap_or_default())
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
