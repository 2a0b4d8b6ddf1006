//! Copies standard error to the mount's log in the background, and drops lines while that blocks.
//! The log may lie on a stalled file system, or on the very mount that waits for this process.

use std::fs::File;
use std::io::{self, PipeReader, Read, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use super::process::wait_for_any;

/// The capacity of a pipe, so that no line is split.
const BUFFER_BYTES: usize = 64 << 10;
const FLUSH_POLLS_MAX: usize = 200;
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(1);

static PIPE: OnceLock<PipeReader> = OnceLock::new();
static IS_COPYING: AtomicBool = AtomicBool::new(false);

/// Redirects this process's standard error through a pipe to the file `log`. The file is opened for
/// each write, so that logging follows a log rotation.
pub fn start(log: PathBuf) -> io::Result<()> {
    let (reader, writer) = io::pipe()?;
    rustix::io::ioctl_fionbio(&writer, true)?;
    // SAFETY: both descriptors are open, and standard error remains valid.
    if unsafe { libc::dup2(writer.as_raw_fd(), libc::STDERR_FILENO) } < 0 {
        return Err(io::Error::last_os_error());
    }
    let (mut reader, mut buffer) = (PIPE.get_or_init(|| reader), vec![0; BUFFER_BYTES]);
    let relay = move || loop {
        if !wait_for_any([reader.as_fd()], Duration::MAX) {
            continue;
        }
        IS_COPYING.store(true, SeqCst);
        let Ok(len @ 1..) = reader.read(&mut buffer) else {
            return;
        };
        // There is no other place to report a failure.
        let _ = File::options()
            .append(true)
            .create(true)
            .mode(0o644)
            .open(&log)
            .and_then(|mut it| it.write_all(&buffer[..len]));
        IS_COPYING.store(false, SeqCst);
    };
    mortar_sys::spawn("log", relay).map(drop)
}

/// Waits briefly until the pending lines of standard error have reached the log file. Call it
/// before this process exits.
pub fn flush() {
    let is_pending =
        || wait_for_any(PIPE.get().map(AsFd::as_fd), Duration::ZERO) || IS_COPYING.load(SeqCst);
    (0..FLUSH_POLLS_MAX)
        .take_while(|_| is_pending())
        .for_each(|_| mortar_sys::sleep(FLUSH_POLL_INTERVAL));
}
