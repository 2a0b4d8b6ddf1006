//! Finds and signals the descendants of this process, regardless of process group or session.
//!
//! PIDs come from `/proc`, which may belong to an outer PID namespace, so each process is signalled
//! through its `/proc` directory.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;

use rustix::process::{Signal, pidfd_send_signal};

/// A process as described by `/proc/PID/stat`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Process {
    pub pid: i32,
    pub group: i32,
    pub is_zombie: bool,
    parent: i32,
}

impl Process {
    /// Sends `signal` to the process. Errors are ignored: the process has either exited or belongs
    /// to another user.
    pub fn signal(self, signal: Signal) {
        if let Ok(directory) = fs::File::open(format!("/proc/{}", self.pid)) {
            let _ = pidfd_send_signal(directory, signal);
        }
    }

    fn read(name: &str) -> io::Result<Self> {
        let stat = fs::read(format!("/proc/{name}/stat"))?;
        Self::parse(&String::from_utf8_lossy(&stat)).ok_or(io::ErrorKind::InvalidData.into())
    }

    /// Parses the contents of `/proc/PID/stat`, returning `None` if malformed. The command name is
    /// in parentheses and may contain any byte.
    fn parse(stat: &str) -> Option<Self> {
        let mut fields = stat.rsplit_once(") ")?.1.split(' ');
        Some(Process {
            pid: stat.split_once(' ')?.0.parse().ok()?,
            is_zombie: fields.next()? == "Z",
            parent: fields.next()?.parse().ok()?,
            group: fields.next()?.parse().ok()?,
        })
    }
}

/// A snapshot of the process tree.
pub struct Descendants {
    own_pid: i32,
    by_parent: BTreeMap<i32, Vec<Process>>,
}

impl Descendants {
    pub fn find() -> io::Result<Self> {
        let mut by_parent: BTreeMap<i32, Vec<Process>> = BTreeMap::new();
        for entry in fs::read_dir("/proc")? {
            let name = entry?.file_name();
            let pid = name.to_str().filter(|name| name.parse::<i32>().is_ok());
            // It may have exited since the listing.
            if let Some(process) = pid.and_then(|pid| Process::read(pid).ok()) {
                by_parent.entry(process.parent).or_default().push(process);
            }
        }
        let this = Process::read("self")?.pid;
        Ok(Descendants {
            own_pid: this,
            by_parent,
        })
    }

    /// Returns the direct children of the calling process, including adopted orphans.
    pub fn children(&self) -> &[Process] {
        self.by_parent.get(&self.own_pid).map_or(&[], Vec::as_slice)
    }

    /// Sends SIGKILL to all descendants in this snapshot, except the subtrees rooted at the PIDs in
    /// `spared`. Returns how many of them were alive (not zombies). A process can fork after the
    /// snapshot, so repeat with new snapshots until the count is 0.
    pub fn kill(mut self, spared: &BTreeSet<i32>) -> usize {
        let mut alive = 0;
        let mut pending = vec![self.own_pid];
        while let Some(parent) = pending.pop() {
            for child in self.by_parent.remove(&parent).unwrap_or_default() {
                if !spared.contains(&child.pid) {
                    // Other threads can outlive a zombie main thread.
                    child.signal(Signal::KILL);
                    alive += usize::from(!child.is_zombie);
                    pending.push(child.pid);
                }
            }
        }
        alive
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_name_cannot_spoof_later_stat_fields() {
        let process = Process::parse("7 (a) Z 1 1 (b) S 5 6 6 0").unwrap();
        let fields = (process.pid, process.parent, process.group);
        assert_eq!((fields, process.is_zombie), ((7, 5, 6), false));
        assert_eq!(Process::parse("7 (a"), None);
    }
}
