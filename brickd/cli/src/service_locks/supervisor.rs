//! The supervisor process between `mortar lock` and its command.
//!
//! The supervisor is a subreaper: it adopts the command's orphans and exits only after the last
//! descendant. `mortar lock` sends it heartbeats and signals through a pipe. When the heartbeats
//! stop, it kills all descendants before the lock can expire.
//!
//! It therefore stays an ancestor of all these processes. By its name and title, a mount knows under
//! which service lock they run.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::{self, Read};
use std::os::fd::{FromRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::ExitCode;
use std::time::Duration;

use mortar_proto::service_locks::SUPERVISOR_NAME;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, FdFlags, fcntl_setfd};
use rustix::process::{Pid, Signal, WaitOptions, getpid, set_child_subreaper, wait};

use super::super::{Failure, print_status};
use super::child::{self, ProcessGroup, forwarded_signals};
use super::descendants::Descendants;
use super::renewal::now;

/// The hidden `mortar` subcommand that runs the supervisor.
pub const COMMAND: &str = "supervise";
/// Pipe message meaning that the lock is still held. Any other byte is a signal number.
pub const HEARTBEAT: u8 = 0;
/// Maximum sleep between checks.
const TICK: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 100_000_000,
};

/// The supervisor's current handling of the command's descendants.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Running,
    /// Newly adopted orphans get this signal, because their parent died before forwarding it.
    Stopping(Signal),
    Killing,
}

struct Supervisor {
    command: Pid,
    group: ProcessGroup,
    /// The command's exit status, once it has been reaped.
    status: Option<ExitCode>,
    phase: Phase,
    /// Children that have already received the latest signal.
    signalled: BTreeSet<i32>,
}

/// Runs the command `argv` until it and all its descendants have exited, and returns the command's
/// exit status. `pipe` carries heartbeats, and signals to forward, from `mortar lock`. Kills all
/// these processes if the pipe closes or stays silent for `heartbeat_timeout`.
pub fn run(
    pipe: RawFd,
    heartbeat_timeout: Duration,
    argv: &[OsString],
) -> Result<ExitCode, Failure> {
    let failed = |error: io::Error| {
        Failure(format!(
            "cannot set up the supervisor process, so the command was not started: {error}"
        ))
    };
    let (pipe, wakeups) = prepare(pipe).map_err(failed)?;
    let group = ProcessGroup::for_stdin();
    // SAFETY: getpgid(2) has no preconditions. It returns 0 for a group of an outer PID namespace.
    let terminal_group = unsafe { libc::getpgid(libc::getppid()) }.max(0);
    let spawn = |mut command: std::process::Command| {
        if group == ProcessGroup::Shared {
            command.process_group(terminal_group);
        }
        command.spawn()
    };
    let child = match child::spawn(argv, group, spawn) {
        Ok(child) => child,
        Err((failure, status)) => {
            print_status(&failure.0);
            return Ok(status);
        }
    };
    let supervisor = Supervisor {
        command: Pid::from_child(&child),
        group,
        status: None,
        phase: Phase::Running,
        signalled: BTreeSet::new(),
    };
    Ok(supervisor.supervise(&pipe, &wakeups, heartbeat_timeout))
}

/// Makes this process a subreaper and installs its signal handlers. Returns the pipe inherited from
/// `mortar lock`, and a socket that becomes readable on any handled signal.
fn prepare(pipe: RawFd) -> io::Result<(OwnedFd, UnixStream)> {
    std::fs::symlink_metadata(format!("/proc/self/fd/{pipe}"))?;
    // SAFETY: the descriptor is open, and was inherited for use by this function only.
    let pipe = unsafe { OwnedFd::from_raw_fd(pipe) };
    fcntl_setfd(&pipe, FdFlags::CLOEXEC)?;
    set_child_subreaper(Some(getpid()))?;
    std::fs::write("/proc/self/comm", SUPERVISOR_NAME)?;
    Descendants::find()?;
    let (wakeups, wake) = UnixStream::pair()?;
    wakeups.set_nonblocking(true)?;
    // systemd signals every process of a unit. The supervisor has to survive that.
    for signal in forwarded_signals().chain([Signal::CHILD]) {
        signal_hook::low_level::pipe::register(signal.as_raw(), wake.try_clone()?)?;
    }
    Ok((pipe, wakeups))
}

impl Supervisor {
    fn supervise(
        mut self,
        pipe: &OwnedFd,
        mut wakeups: &UnixStream,
        heartbeat_timeout: Duration,
    ) -> ExitCode {
        let mut last_heartbeat = now();
        let mut bytes = [0; 64];
        loop {
            if let Some(status) = self.reap() {
                return status;
            }
            let mut ready = [
                PollFd::new(&wakeups, PollFlags::IN),
                PollFd::new(pipe, PollFlags::IN),
            ];
            // A closed pipe is always readable.
            let polled = if self.phase == Phase::Killing { 1 } else { 2 };
            let _interrupted = poll(&mut ready[..polled], Some(&TICK));
            let has_message = !ready[1].revents().is_empty();
            let _drained = wakeups.read(&mut bytes);
            match has_message.then(|| rustix::io::read(pipe, &mut bytes)) {
                Some(Ok(0)) => self.phase = Phase::Killing,
                Some(Ok(count)) => {
                    last_heartbeat = now();
                    let signals = bytes[..count].iter().map(|byte| i32::from(*byte));
                    for signal in signals.filter_map(Signal::from_named_raw) {
                        self.forward(signal);
                    }
                }
                Some(Err(_)) | None if now() >= last_heartbeat + heartbeat_timeout => {
                    self.phase = Phase::Killing
                }
                Some(Err(_)) | None => {}
            }
            match self.phase {
                Phase::Running => {}
                Phase::Stopping(signal) => self.signal_orphans(signal),
                Phase::Killing => {
                    self.signal_command(Signal::KILL);
                    let _retried = Descendants::find().map(|all| all.kill(&BTreeSet::new()));
                }
            }
        }
    }

    /// Reaps exited children. Returns the command's exit status once no child remains, otherwise
    /// `None`.
    fn reap(&mut self) -> Option<ExitCode> {
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) if pid == self.command => {
                    let signal = status.terminating_signal();
                    self.status = Some(child::exit_code(status.exit_status(), signal));
                }
                Ok(Some(_)) => {}
                Err(Errno::CHILD) => return Some(self.status.unwrap_or(ExitCode::FAILURE)),
                Ok(None) | Err(_) => return None,
            }
        }
    }

    fn forward(&mut self, signal: Signal) {
        self.signalled.clear();
        if self.phase != Phase::Killing {
            match signal {
                Signal::KILL => self.phase = Phase::Killing,
                Signal::TERM | Signal::INT => self.phase = Phase::Stopping(signal),
                _ => {}
            }
        }
        if self.group.needs_forwarding(signal) {
            self.signal_command(signal);
        }
        self.signal_orphans(signal);
    }

    /// Sends `signal` to the supervised command, or to the whole process group if the command leads
    /// one.
    ///
    /// After the command is reaped, its PID may be reused by an unrelated process. The signal is
    /// therefore sent only if the command's process group still contains a child of the supervisor.
    fn signal_command(&self, signal: Signal) {
        let id = self.command.as_raw_nonzero().get();
        let has_member = |all: Descendants| all.children().iter().any(|child| child.group == id);
        let group_exists =
            || self.group == ProcessGroup::Own && Descendants::find().is_ok_and(has_member);
        if self.status.is_none() || group_exists() {
            self.group.signal(self.command, signal);
        }
    }

    /// Sends `signal` to the orphaned descendants that this subreaper has adopted. Skips those in
    /// the command's process group and those already signalled.
    fn signal_orphans(&mut self, signal: Signal) {
        let Ok(all) = Descendants::find() else { return };
        let id = self.command.as_raw_nonzero().get();
        for child in all.children() {
            let is_reached = child.pid == id || child.group == id;
            if !is_reached && self.signalled.insert(child.pid) {
                child.signal(signal);
            }
        }
    }
}
