//! Daemonizes the client and reports the result of the mount to the parent process.

use std::cell::RefCell;
use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::rc::Rc;

use rustix::pipe::{PipeFlags, pipe_with};

/// Sent by the child when the mount has succeeded. Anything else is an error message.
const MOUNTED: &[u8] = b"+";
/// Maximum length of an error message read from the child.
const REASON_BYTES_MAX: u64 = 64 << 10;

/// Forks a daemon that runs `work`. `work` receives a callback that reports a
/// successful mount and detaches the daemon from its caller. The parent returns
/// after that report, or when `work` fails. The child never returns.
///
/// Must be called before any thread is spawned.
///
/// # Errors
/// The child's error message, its exit without a report, or the failure of pipe(2) or fork(2).
pub fn start(
    work: impl FnOnce(Box<dyn FnOnce() -> Result<(), String>>) -> Result<(), String>,
) -> Result<(), String> {
    let (read, write) = pipe_with(PipeFlags::CLOEXEC)
        .map_err(|error| format!("cannot create a pipe to the mount daemon: {error}"))?;
    // SAFETY: the process is still single-threaded, so the child inherits no held lock.
    match unsafe { libc::fork() } {
        -1 => Err(format!(
            "cannot fork the mount daemon: {}",
            std::io::Error::last_os_error()
        )),
        0 => {
            drop(read);
            std::process::exit(child(write, work))
        }
        _ => {
            drop(write);
            parent(read)
        }
    }
}

fn parent(read: OwnedFd) -> Result<(), String> {
    let mut report = Vec::new();
    File::from(read)
        .take(REASON_BYTES_MAX)
        .read_to_end(&mut report)
        .map_err(|error| format!("cannot read the mount result from the mount daemon: {error}"))?;
    if report == MOUNTED {
        Ok(())
    } else if report.is_empty() {
        Err("the mount daemon exited before the mount completed; see its log file".to_owned())
    } else {
        Err(String::from_utf8_lossy(&report).into_owned())
    }
}

fn child(
    write: OwnedFd,
    work: impl FnOnce(Box<dyn FnOnce() -> Result<(), String>>) -> Result<(), String>,
) -> i32 {
    // Taken by whichever path reports the result. The parent reads until the pipe is closed.
    let to_parent = Rc::new(RefCell::new(Some(File::from(write))));
    let for_success = to_parent.clone();
    let mounted = Box::new(move || {
        let reported = detach_from_terminal().and_then(|()| match for_success.take() {
            Some(mut parent) => parent.write_all(MOUNTED),
            None => Ok(()),
        });
        reported.map_err(|error| {
            format!(
                "cannot detach the mount daemon from the terminal and report the mount to its \
                 parent: {error}"
            )
        })
    });
    let Err(message) = work(mounted) else {
        return 0;
    };
    match to_parent.take() {
        // Ignore a write error: the parent has exited.
        Some(mut parent) => drop(parent.write_all(message.as_bytes())),
        None => tracing::error!("{message}"),
    }
    1
}

/// Starts a new session, redirects the standard streams to /dev/null and changes to the directory `/`.
///
/// This must follow the mount: until then, autofs blocks every process that accesses the mount point
/// outside the automounter's process group.
fn detach_from_terminal() -> std::io::Result<()> {
    rustix::process::setsid()?;
    let null = OpenOptions::new()
        .read(true)
        .write(true)
        .open("/dev/null")?;
    for stdio in 0..=2 {
        // SAFETY: both descriptors are open, and std's handles for 0 to 2 remain valid.
        if unsafe { libc::dup2(null.as_raw_fd(), stdio) } < 0 {
            return Err(std::io::Error::last_os_error());
        }
    }
    std::env::set_current_dir("/")
}
