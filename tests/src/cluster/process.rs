//! Child processes of a test. Their output goes to files, and they are killed by pid, never by
//! name.

use std::fmt;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

/// Minimum interval between two checks of a condition.
const POLL: Duration = Duration::from_millis(10);
/// Maximum interval, reached after an expensive check.
const POLL_MAX: Duration = Duration::from_millis(200);
/// How long to wait for a process to exit after SIGKILL. One that is stuck in the kernel is left to
/// the cluster's cleanup.
const REAP_TIMEOUT: Duration = Duration::from_secs(5);

/// Polls until `condition` returns true.
///
/// # Panics
/// If `timeout` elapses first. `what` describes the condition in the message.
#[track_caller]
pub fn wait_until(timeout: Duration, what: &str, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    loop {
        let checked = Instant::now();
        if condition() {
            return;
        }
        assert!(
            start.elapsed() < timeout,
            "timed out after {timeout:?} waiting until: {what}"
        );
        // Back off, so that an expensive condition does not starve the work it waits for.
        std::thread::sleep((5 * checked.elapsed()).clamp(POLL, POLL_MAX));
    }
}

/// The exit status and captured output of a finished command.
#[derive(Debug)]
pub struct CommandOutput {
    /// The command line, for messages.
    pub command: String,
    /// The exit status.
    pub status: ExitStatus,
    /// Captured standard output.
    pub stdout: String,
    /// Captured standard error.
    pub stderr: String,
    /// Wall-clock run time.
    pub elapsed: Duration,
}

impl CommandOutput {
    /// Asserts that the command succeeded, and returns its standard output.
    ///
    /// # Panics
    /// If the command failed.
    #[track_caller]
    pub fn ok(self) -> String {
        assert!(self.status.success(), "{self}");
        self.stdout
    }

    /// Asserts that the command failed with an error message, and returns its stdout and stderr.
    ///
    /// # Panics
    /// If the command succeeded, printed nothing or panicked.
    #[track_caller]
    pub fn refused(self) -> String {
        assert!(!self.status.success(), "command should have failed: {self}");
        let text = self.combined_output();
        assert!(
            !text.trim().is_empty(),
            "command failed without an error message: {self}"
        );
        assert!(
            !text.contains("panicked at"),
            "command panicked instead of reporting an error: {self}"
        );
        text
    }

    /// Returns stdout followed by stderr.
    pub fn combined_output(&self) -> String {
        format!("{}{}", self.stdout, self.stderr)
    }
}

impl fmt::Display for CommandOutput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}` ended with {}", self.command, self.status)?;
        write!(
            f,
            "\n--- stdout\n{}\n--- stderr\n{}",
            self.stdout, self.stderr
        )
    }
}

/// Runs a command to completion. Output is captured in files, because a daemon left behind by the
/// command would hold a pipe open and block the test.
///
/// # Panics
/// If the command cannot be started, or if it times out, in which case it is killed.
#[track_caller]
pub fn run(command: Command, timeout: Duration) -> CommandOutput {
    let running = RunningCommand::start(command);
    running.finish(timeout)
}

/// A command running in the background. It is killed when dropped.
pub struct RunningCommand {
    child: Option<Child>,
    command: String,
    stdout: File,
    stderr: File,
    since: Instant,
}

impl RunningCommand {
    /// Starts `command` in the background, capturing its output.
    ///
    /// # Panics
    /// If the command cannot be started.
    #[track_caller]
    pub fn start(mut command: Command) -> Self {
        let output = || {
            let file = tempfile::tempfile().expect("create a temporary output file");
            let copy = file
                .try_clone()
                .expect("duplicate the output file descriptor");
            (file, copy)
        };
        let ((stdout, to_stdout), (stderr, to_stderr)) = (output(), output());
        let cmdline = format_command(&command);
        command
            .stdin(Stdio::null())
            .stdout(to_stdout)
            .stderr(to_stderr);
        let child = spawn(command).unwrap_or_else(|error| panic!("`{cmdline}`: {error}"));
        RunningCommand {
            child: Some(child),
            command: cmdline,
            stdout,
            stderr,
            since: Instant::now(),
        }
    }

    /// Returns the command's pid.
    ///
    /// # Panics
    /// If the command has already been finished.
    pub fn pid(&self) -> u32 {
        self.child
            .as_ref()
            .expect("only finish takes the child")
            .id()
    }

    /// Returns whether the command is still running.
    pub fn is_running(&mut self) -> bool {
        self.child
            .as_mut()
            .is_some_and(|child| matches!(child.try_wait(), Ok(None)))
    }

    /// Waits for the command to exit and returns its output.
    ///
    /// # Panics
    /// If the command is still running after `timeout`, in which case it is killed.
    #[track_caller]
    pub fn finish(mut self, timeout: Duration) -> CommandOutput {
        let mut child = self.child.take().expect("only finish takes the child");
        let Some(status) = wait_for(&mut child, timeout) else {
            kill_and_reap(&mut child);
            panic!(
                "`{}` did not exit within {timeout:?}; output so far:\n{}{}",
                self.command,
                read_output(&mut self.stdout),
                read_output(&mut self.stderr)
            );
        };
        CommandOutput {
            elapsed: self.since.elapsed(),
            status,
            stdout: read_output(&mut self.stdout),
            stderr: read_output(&mut self.stderr),
            command: std::mem::take(&mut self.command),
        }
    }
}

impl Drop for RunningCommand {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            kill_and_reap(child);
        }
    }
}

/// Spawns `command` with only stdin, stdout and stderr inherited. Otherwise a long-lived server
/// would hold descriptors that other tests in this process have open, and their unlinked files
/// would never be freed.
fn spawn(mut command: Command) -> io::Result<Child> {
    let inherit_nothing = || {
        // SAFETY: the system call affects only descriptors, not memory.
        let marked = unsafe {
            libc::syscall(
                libc::SYS_close_range,
                3,
                libc::c_uint::MAX,
                libc::CLOSE_RANGE_CLOEXEC,
            )
        };
        match marked {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    };
    // SAFETY: between fork and exec the closure makes one system call and does not allocate.
    unsafe { command.pre_exec(inherit_nothing) }.spawn()
}

/// A server process whose output is appended to a log file. It is killed when dropped.
pub struct Process {
    child: Child,
    command: String,
    log: PathBuf,
}

impl Process {
    /// Starts `command` with its output appended to `log`.
    ///
    /// # Panics
    /// If the command cannot be started or the log cannot be opened.
    #[track_caller]
    pub fn start(mut command: Command, log: &Path) -> Self {
        let cmdline = format_command(&command);
        let open = || File::options().create(true).append(true).open(log);
        let to_log = || open().unwrap_or_else(|error| panic!("{}: {error}", log.display()));
        command
            .stdin(Stdio::null())
            .stdout(to_log())
            .stderr(to_log());
        let child = spawn(command).unwrap_or_else(|error| panic!("`{cmdline}`: {error}"));
        Process {
            child,
            command: cmdline,
            log: log.to_owned(),
        }
    }

    /// Returns the pid.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns whether the process is still running.
    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Sends `signal` to the process.
    pub fn signal(&self, signal: Signal) {
        signal_process(self.pid(), signal);
    }

    /// Waits for the process to exit and returns its status.
    ///
    /// # Panics
    /// If the process is still running after `timeout`.
    #[track_caller]
    pub fn wait(&mut self, timeout: Duration) -> ExitStatus {
        wait_for(&mut self.child, timeout).unwrap_or_else(|| {
            panic!(
                "`{}` did not exit within {timeout:?}:\n{}",
                self.command,
                self.log_tail()
            )
        })
    }

    /// Kills the process with SIGKILL and waits for it to exit.
    pub fn kill(&mut self) {
        kill_and_reap(&mut self.child);
    }

    /// Returns the last lines of the process's log.
    pub fn log_tail(&self) -> String {
        tail(&self.log)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        kill_and_reap(&mut self.child);
    }
}

/// Sends `signal` to process `pid`. Errors, such as an already exited process, are ignored.
///
/// Waits for SIGSTOP to take effect: all threads go on until the main thread is scheduled and starts the stop.
pub fn signal_process(pid: u32, signal: Signal) {
    if let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) {
        let _ = kill_process(pid, signal);
    }
    let is_running = |stat: String| stat.contains(") R ") || stat.contains(") S ");
    let deadline = Instant::now() + Duration::from_secs(30);
    while signal == Signal::STOP
        && std::fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(is_running)
    {
        assert!(Instant::now() < deadline, "process {pid} does not stop");
        std::thread::sleep(Duration::from_micros(200));
    }
}

/// Returns the last 40 lines of `file`, or the error message if it cannot be read.
pub fn tail(file: &Path) -> String {
    const LINES: usize = 40;
    match std::fs::read(file) {
        Ok(bytes) => {
            let text = String::from_utf8_lossy(&bytes);
            let lines: Vec<&str> = text.lines().collect();
            lines[lines.len().saturating_sub(LINES)..].join("\n")
        }
        Err(error) => format!("{}: {error}", file.display()),
    }
}

/// Returns the path of the Mortar binary `name` (`brickd`, `mortar` or `mount-mortar`) in this
/// test's target directory.
///
/// `cargo test` does not build other packages' binaries, so the first call builds them with the
/// same profile, which takes under a second if they are up to date. Set `MORTAR_TEST_BIN_DIR` to
/// use prebuilt binaries instead.
///
/// # Panics
/// If the build fails.
#[track_caller]
pub fn program(name: &str) -> PathBuf {
    static BIN_DIR: OnceLock<PathBuf> = OnceLock::new();
    BIN_DIR.get_or_init(bin_dir).join(name)
}

fn bin_dir() -> PathBuf {
    if let Some(dir) = std::env::var_os("MORTAR_TEST_BIN_DIR") {
        return PathBuf::from(dir);
    }
    let test = std::env::current_exe().expect("locate this executable");
    // Test executables are in target/PROFILE/deps, this package's binaries in target/PROFILE.
    let dir = test
        .ancestors()
        .skip(1)
        .find(|dir| !dir.ends_with("deps"))
        .expect("the executable has a parent directory")
        .to_owned();
    let profile = match dir.file_name().and_then(|name| name.to_str()) {
        // The dev profile shares this directory, but is unoptimized and serves only the demo.
        Some("debug") | None => "test",
        Some(profile) => profile,
    };
    let mut build = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    build
        .args([
            "build",
            "--quiet",
            "--workspace",
            "--bins",
            "--profile",
            profile,
            "--target-dir",
        ])
        .arg(
            dir.parent()
                .expect("the profile directory is inside the target directory"),
        )
        .current_dir(env!("CARGO_MANIFEST_DIR"));
    run(build, Duration::from_secs(1800)).ok();
    dir
}

fn wait_for(child: &mut Child, timeout: Duration) -> Option<ExitStatus> {
    let start = Instant::now();
    loop {
        if let Some(status) = child.try_wait().expect("poll the child process") {
            return Some(status);
        }
        if start.elapsed() >= timeout {
            return None;
        }
        std::thread::sleep(POLL);
    }
}

fn kill_and_reap(child: &mut Child) {
    let _ = child.kill();
    wait_for(child, REAP_TIMEOUT);
}

fn read_output(file: &mut File) -> String {
    let mut bytes = Vec::new();
    let read = file.rewind().and_then(|()| file.read_to_end(&mut bytes));
    read.expect("read the command's output");
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Formats the command line for messages.
fn format_command(command: &Command) -> String {
    let cmdline: Vec<String> = std::iter::once(command.get_program())
        .chain(command.get_args())
        .map(|word| word.to_string_lossy().into_owned())
        .collect();
    cmdline.join(" ")
}
