//! Watches a process that need not be a child.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open, pidfd_send_signal};

pub struct Process {
    pub pid: Pid,
    /// A seccomp filter may deny it.
    pidfd: Option<OwnedFd>,
}

/// Returns the inode number of this process's PID namespace. Fails if `/proc` shows another one.
pub fn pid_namespace() -> io::Result<u64> {
    if std::fs::read_link("/proc/self")?.as_os_str() != &*std::process::id().to_string() {
        return Err(io::Error::other("/proc belongs to another PID namespace"));
    }
    Ok(rustix::fs::stat("/proc/self/ns/pid").map_or(0, |it| it.st_ino))
}

/// Waits until one of `sources` is readable, or a signal arrives. Returns whether one is.
pub fn wait_for_any<'a>(
    sources: impl IntoIterator<Item = BorrowedFd<'a>>,
    timeout: Duration,
) -> bool {
    let mut sources = Vec::from_iter(
        sources
            .into_iter()
            .map(|it| PollFd::from_borrowed_fd(it, PollFlags::IN)),
    );
    poll(&mut sources, timeout.try_into().ok().as_ref()).is_ok_and(|ready| ready > 0)
}

impl Process {
    pub fn new(pid: u32) -> Option<Process> {
        let pid = Pid::from_raw(pid.try_into().ok()?)?;
        Some(Process {
            pid,
            pidfd: pidfd_open(pid, PidfdFlags::empty()).ok(),
        })
    }

    /// Returns a descriptor that becomes readable when the process exits, if one is available.
    pub fn exit_event(&self) -> Option<BorrowedFd<'_>> {
        self.pidfd.as_ref().map(AsFd::as_fd)
    }

    pub fn signal(&self, signal: Signal) {
        // It may have exited.
        let _ = match &self.pidfd {
            Some(pidfd) => pidfd_send_signal(pidfd, signal),
            None => kill_process(self.pid, signal),
        };
    }

    /// Returns the status of a dead process that has not been reaped.
    pub fn unreaped_status(&self) -> Option<ExitStatus> {
        let stat =
            std::fs::read_to_string(format!("/proc/{}/stat", self.pid.as_raw_nonzero())).ok()?;
        // The field `exit_code`, counted from the state. It is 0 if access is denied.
        let code = stat
            .rsplit_once(") ")?
            .1
            .split_whitespace()
            .nth(49)?
            .parse()
            .ok()?;
        (code != 0).then(|| ExitStatus::from_raw(code))
    }

    /// Returns whether the mount's client process (worker) can no longer read or answer a request.
    ///
    /// That does not need its exit. A thread that invalidates a page cannot be killed while the page
    /// waits for a reply, which only a successor can give.
    pub fn is_dead(&self) -> bool {
        let directory = format!("/proc/{}", self.pid.as_raw_nonzero());
        let is_stuck = |task: io::Result<std::fs::DirEntry>| {
            task.and_then(|it| name_and_state(&it.path()))
                .is_ok_and(|(name, state)| {
                    state == 'Z' || state != 'R' && !name.starts_with("fuse-")
                })
        };
        wait_for_any(self.exit_event(), Duration::ZERO)
            || match name_and_state(directory.as_ref()) {
                Ok((_, 'Z')) => {
                    std::fs::read_dir(directory + "/task").is_ok_and(|mut it| it.all(is_stuck))
                }
                Ok(_) => false,
                Err(_) => {
                    rustix::process::test_kill_process(self.pid) == Err(rustix::io::Errno::SRCH)
                }
            }
    }
}

fn name_and_state(task: &std::path::Path) -> io::Result<(String, char)> {
    let stat = String::from_utf8_lossy(&std::fs::read(task.join("stat"))?).into_owned();
    let parts = stat.split_once('(').and_then(|it| it.1.rsplit_once(") "));
    parts
        .and_then(|(name, rest)| Some((name.to_owned(), rest.chars().next()?)))
        .ok_or(io::ErrorKind::InvalidData.into())
}
