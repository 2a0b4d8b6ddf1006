//! Starts a command, forwards signals to it, and reports its exit status as a shell does.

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

/// A shell's exit status for a command that there is not, and for one that cannot be run.
const NOT_FOUND: u8 = 127;
const NOT_RUN: u8 = 126;

/// The signals that end this process, or are handed on.
pub struct Signals(Vec<(Signal, tokio::signal::unix::Signal)>);

/// The signals that terminate a process by default, except SIGKILL and those of faults. Under
/// nohup(1) SIGHUP stays ignored, so that the command inherits that.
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
    /// From now on they are told here.
    pub fn listen() -> Result<Self, Failure> {
        let listen = |kind: Signal| {
            let listening = signal(SignalKind::from_raw(kind.as_raw())).map(|it| (kind, it));
            listening.map_err(|error| Failure(format!("cannot listen for signals: {error}")))
        };
        let all: Result<Vec<_>, Failure> = forwarded_signals().map(listen).collect();
        all.map(Signals)
    }

    /// The next one.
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

/// What a shell says of a process that a signal ended.
pub fn status_of(signal: Signal) -> ExitCode {
    ExitCode::from(128 + signal.as_raw() as u8)
}

/// The process group of a command.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Group {
    /// Signals reach whatever it has started.
    Own,
    /// It reads from a terminal, which it may do only in the foreground group.
    Shared,
}

impl Group {
    pub fn for_stdin() -> Self {
        match io::stdin().is_terminal() {
            true => Group::Shared,
            false => Group::Own,
        }
    }

    /// A terminal signals its whole foreground group by itself.
    pub fn needs_forwarding(self, signal: Signal) -> bool {
        self == Group::Own || !matches!(signal, Signal::INT | Signal::QUIT)
    }

    /// A command that has exited needs no signal.
    pub fn signal(self, command: Pid, signal: Signal) {
        let _ = match self {
            Group::Own => kill_process_group(command, signal),
            Group::Shared => kill_process(command, signal),
        };
    }
}

/// Starts a command that dies with this process.
///
/// # Errors
/// Why it cannot, with the exit status that a shell gives.
pub fn spawn<T>(
    words: &[OsString],
    group: Group,
    spawn: impl FnOnce(Command) -> io::Result<T>,
) -> Result<T, (Failure, ExitCode)> {
    let [name, arguments @ ..] = words else {
        let words = "say which command to run".to_owned();
        return Err((Failure(words), ExitCode::FAILURE));
    };
    let mut command = Command::new(name);
    command.args(arguments);
    if group == Group::Own {
        command.process_group(0);
    }
    dies_with_this_process(&mut command);
    spawn(command).map_err(|error| {
        let status = match error.kind() {
            io::ErrorKind::NotFound => NOT_FOUND,
            _ => NOT_RUN,
        };
        let words = format!("cannot run {}: {error}", name.display());
        (Failure(words), ExitCode::from(status))
    })
}

/// The command of `mortar member join`.
pub struct Program {
    child: Child,
    group: Group,
}

impl Program {
    /// Starts it; the errors are those of [`spawn`].
    pub fn start(words: &[OsString]) -> Result<Self, (Failure, ExitCode)> {
        let group = Group::for_stdin();
        let start = |command| tokio::process::Command::from(command).spawn();
        let child = spawn(words, group, start)?;
        Ok(Program { child, group })
    }

    async fn wait(&mut self, signals: &mut Signals) -> ExitCode {
        loop {
            let signal = tokio::select! {
                status = self.child.wait() => return code_of(status),
                signal = signals.next() => signal,
            };
            let pid = self.child.id().and_then(|id| Pid::from_raw(id as i32));
            if let Some(pid) = pid.filter(|_| self.group.needs_forwarding(signal)) {
                self.group.signal(pid, signal);
            }
        }
    }
}

/// The command is killed when this process ends, however that is. To be started by the first thread.
pub fn dies_with_this_process(command: &mut Command) {
    let parent = getpid();
    let dies_with_parent = move || {
        set_parent_process_death_signal(Some(Signal::KILL))?;
        match getppid() {
            Some(now) if now == parent => Ok(()),
            _ => Err(io::Error::other("the process that started it is gone")),
        }
    };
    // SAFETY: between fork and exec it makes two system calls and takes no lock; the error that allocates is made only
    // when the parent is gone.
    unsafe { command.pre_exec(dies_with_parent) };
}

/// The end of a command, or, without one, of this process.
pub async fn end_of(program: &mut Option<Program>, signals: &mut Signals) -> ExitCode {
    match program {
        Some(program) => program.wait(signals).await,
        None => {
            signals.next().await;
            ExitCode::SUCCESS
        }
    }
}

/// The shell's status for a child that was waited for.
pub fn code_of(status: io::Result<ExitStatus>) -> ExitCode {
    status.map_or(ExitCode::FAILURE, |it| exit_code(it.code(), it.signal()))
}

/// The shell's status for a process that exited with `code`, or was killed by `signal`.
pub fn exit_code(code: Option<i32>, signal: Option<i32>) -> ExitCode {
    let code = code.or(signal.map(|signal| 128 + signal));
    ExitCode::from(code.unwrap_or(1) as u8)
}
