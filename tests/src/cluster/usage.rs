//! Resource usage of a host's brickd.

use std::fs;
use std::time::Duration;

use super::{CLI_TIMEOUT, Host};

/// What a brickd uses at one moment.
#[derive(Clone, Copy, Debug)]
pub struct Usage {
    /// User and system time since it started.
    pub cpu: Duration,
    /// Number of threads.
    pub threads: u64,
    /// Resident memory.
    pub resident_bytes: u64,
}

impl Host {
    /// Returns the usage of this host's brickd.
    ///
    /// # Panics
    /// If brickd is not running.
    #[track_caller]
    pub fn brickd_usage(&self) -> Usage {
        /// `USER_HZ` is 100 on every architecture.
        const TICK_MS: u64 = 10;
        // SAFETY: sysconf has no preconditions.
        let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) }.unsigned_abs();
        let pid = self.brickd_pid().expect("brickd is not running");
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).expect("read brickd's stat");
        let (_, after_name) = stat.rsplit_once(") ").expect("parse brickd's stat");
        let fields: Vec<&str> = after_name.split(' ').collect();
        // Fields are numbered as in proc_pid_stat(5).
        let field = |number: usize| fields[number - 3].parse::<u64>().expect("parse a field");
        Usage {
            cpu: Duration::from_millis((field(14) + field(15)) * TICK_MS),
            threads: field(20),
            resident_bytes: field(24) * page_bytes,
        }
    }

    /// Returns the number of TCP connections that this host has tried to open.
    #[track_caller]
    pub fn connection_attempts(&self) -> u64 {
        let counters = self.run("nstat -asz TcpActiveOpens", CLI_TIMEOUT).ok();
        let mut words = counters
            .split_whitespace()
            .skip_while(|it| *it != "TcpActiveOpens");
        words
            .nth(1)
            .and_then(|it| it.parse().ok())
            .expect("parse the output of nstat")
    }

    /// Returns the number of established TCP connections between this host and `other`.
    #[track_caller]
    pub fn connections_with(&self, other: &Host) -> usize {
        let list = format!("ss -Htn state established dst {}", other.address);
        self.run(&list, CLI_TIMEOUT).ok().lines().count()
    }
}
