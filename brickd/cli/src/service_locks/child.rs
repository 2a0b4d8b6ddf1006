//! Spawns a command, forwards signals to it, and reports its exit status as a shell does.

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitCode, ExitStatus};
use std::task::Poll;

use rustix::process::{
    Pid, Signal, getpid, getppid, kill_process, kill_process_group, set_parent_process_death_signal,
};
use tokio::process::Child;
use tokio::signal::unix::{SignalKind, signal};

use super::super::Failure;

/// Shell exit statuses for a command that is not found, and for one that cannot be executed.
const NOT_FOUND: u8 = 127;
const NOT_EXECUTABLE: u8 = 126;

/// Listeners for the signals that terminate this process or are forwarded to the command.
pub struct Signals(Vec<(Signal, tokio::signal::unix::Signal)>);

/// Returns the signals to forward to a child command: TERM, INT, QUIT, USR1, USR2, ALRM and HUP.
/// HUP is omitted if it is ignored, as under nohup(1), so that the command inherits that
/// disposition.
pub fn forwarded_signals() -> impl Iterator<Item = Signal> {
    let hangup = (!is_ignored(Signal::HUP)).then_some(Signal::HUP);
    let others = [
        Signal::TERM,
        Signal::INT,
        Signal::QUIT,
        Signal::USR1,
        Signal::USR2,
        Signal::ALARM,
    ];
    others.into_iter().chain(hangup)
}

fn is_ignored(signal: Signal) -> bool {
    // SAFETY: all zeros is a valid `sigaction`, and a null action only queries the disposition.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(signal.as_raw(), std::ptr::null(), &mut action) == 0
            && action.sa_sigaction == libc::SIG_IGN
    }
}

impl Signals {
    /// Installs handlers for all forwarded signals, replacing their default action.
    pub fn listen() -> Result<Self, Failure> {
        let listen = |kind: Signal| {
            let listening = signal(SignalKind::from_raw(kind.as_raw())).map(|it| (kind, it));
            listening.map_err(|error| Failure(format!("cannot install signal handlers: {error}")))
        };
        let all: Result<Vec<_>, Failure> = forwarded_signals().map(listen).collect();
        all.map(Signals)
    }

    /// Waits until this process receives one of the signals being listened for, and returns that
    /// signal.
    pub async fn next(&mut self) -> Signal {
        std::future::poll_fn(|context| {
            for (kind, signal) in &mut self.0 {
                if signal.poll_recv(context).is_ready() {
                    return Poll::Ready(*kind);
                }
            }
            Poll::Pending
        })
        .await
    }
}

/// Returns the shell exit status of a process killed by `signal`: 128 plus the signal number.
pub fn signal_exit_code(signal: Signal) -> ExitCode {
    ExitCode::from(128 + signal.as_raw() as u8)
}

/// The process group that a command runs in.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ProcessGroup {
    /// A new group, so that signals also reach the command's children.
    Own,
    /// The caller's group. A command can read from a terminal only in the foreground group.
    Shared,
}

impl ProcessGroup {
    pub fn for_stdin() -> Self {
        match io::stdin().is_terminal() {
            true => ProcessGroup::Shared,
            false => ProcessGroup::Own,
        }
    }

    /// Returns whether `signal` must be forwarded to the child command. Returns `false` only for
    /// SIGINT and SIGQUIT when the child shares this process group, because the terminal already
    /// signals the whole group.
    pub fn needs_forwarding(self, signal: Signal) -> bool {
        self == ProcessGroup::Own || !matches!(signal, Signal::INT | Signal::QUIT)
    }

    /// Sends `signal` to the child process `command`: to its whole process group if it has its own,
    /// otherwise to that process only. Errors are ignored, since the child may have exited.
    pub fn signal(self, command: Pid, signal: Signal) {
        let _ = match self {
            ProcessGroup::Own => kill_process_group(command, signal),
            ProcessGroup::Shared => kill_process(command, signal),
        };
    }
}

/// Builds a `Command` from `words` (program and arguments) and starts it through the `spawn`
/// callback. `group` selects whether the child gets its own process group. The child is killed when
/// this process exits.
///
/// # Errors
/// Returns the error message and the exit status that a shell would give.
pub fn spawn<T>(
    words: &[OsString],
    group: ProcessGroup,
    spawn: impl FnOnce(Command) -> io::Result<T>,
) -> Result<T, (Failure, ExitCode)> {
    let [name, arguments @ ..] = words else {
        let words = "no command given".to_owned();
        return Err((Failure(words), ExitCode::FAILURE));
    };
    let mut command = Command::new(name);
    command.args(arguments);
    if group == ProcessGroup::Own {
        command.process_group(0);
    }
    kill_on_parent_exit(&mut command);
    spawn(command).map_err(|error| {
        let status = match error.kind() {
            io::ErrorKind::NotFound => NOT_FOUND,
            _ => NOT_EXECUTABLE,
        };
        let words = format!("cannot run {}: {error}", name.display());
        (Failure(words), ExitCode::from(status))
    })
}

/// The child command of `mortar member join`.
pub struct ChildCommand {
    child: Child,
    group: ProcessGroup,
}

impl ChildCommand {
    /// Spawns `words` (program and arguments) as a child that is killed when this process exits.
    /// The child gets its own process group unless standard input is a terminal. On failure,
    /// returns the error message and the exit status that a shell would give.
    pub fn start(words: &[OsString]) -> Result<Self, (Failure, ExitCode)> {
        let group = ProcessGroup::for_stdin();
        let start = |command| tokio::process::Command::from(command).spawn();
        let child = spawn(words, group, start)?;
        Ok(ChildCommand { child, group })
    }

    async fn wait(&mut self, signals: &mut Signals) -> ExitCode {
        loop {
            let signal = tokio::select! {
                status = self.child.wait() => return wait_exit_code(status),
                signal = signals.next() => signal,
            };
            let pid = self.child.id().and_then(|id| Pid::from_raw(id as i32));
            if let Some(pid) = pid.filter(|_| self.group.needs_forwarding(signal)) {
                self.group.signal(pid, signal);
            }
        }
    }
}

/// Arranges for `command` to receive SIGKILL when this process exits for any reason. Spawn it from
/// the main thread, because the parent-death signal is tied to the spawning thread.
pub fn kill_on_parent_exit(command: &mut Command) {
    let parent = getpid();
    let dies_with_parent = move || {
        set_parent_process_death_signal(Some(Signal::KILL))?;
        match getppid() {
            Some(now) if now == parent => Ok(()),
            _ => Err(io::Error::other(
                "the command was not started because its parent process has exited",
            )),
        }
    };
    // SAFETY: between fork and exec the closure makes two system calls and takes no lock. It
    // allocates an error only if the parent has exited.
    unsafe { command.pre_exec(dies_with_parent) };
}

/// Waits for the child command to exit, forwarding signals to it, and returns its exit status. If
/// there is no child, waits for a signal and returns success.
pub async fn wait_for_exit(program: &mut Option<ChildCommand>, signals: &mut Signals) -> ExitCode {
    match program {
        Some(program) => program.wait(signals).await,
        None => {
            signals.next().await;
            ExitCode::SUCCESS
        }
    }
}

/// Converts the result of waiting for a child to a shell exit status. A failed wait yields 1.
pub fn wait_exit_code(status: io::Result<ExitStatus>) -> ExitCode {
    status.map_or(ExitCode::FAILURE, |it| exit_code(it.code(), it.signal()))
}

/// Returns the shell exit status of a process that exited with `code` or was killed by `signal`.
pub fn exit_code(code: Option<i32>, signal: Option<i32>) -> ExitCode {
    let code = code.or(signal.map(|signal| 128 + signal));
    ExitCode::from(code.unwrap_or(1) as u8)
}
