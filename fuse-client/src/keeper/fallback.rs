//! Passes the previous executable of a mount from a keeper to its upgraded successor. That returns to
//! it if the new client keeps crashing.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd};
use std::os::unix::fs::MetadataExt;
use std::process::Command;

use rustix::io::{FdFlags, fcntl_setfd};

/// Holds the descriptor of the executable, and its inode number.
pub(super) const VARIABLE: &str = "MORTAR_MOUNT_FALLBACK";

/// Lets `command` inherit `program`.
pub(super) fn pass(program: &File, command: &mut Command) -> io::Result<()> {
    let value = format!("{} {}", program.as_raw_fd(), program.metadata()?.ino());
    command.env(VARIABLE, value);
    Ok(fcntl_setfd(program, FdFlags::empty())?)
}

/// Returns the executable that the previous keeper has passed to this process, if any.
pub(super) fn inherit() -> Option<File> {
    let value = std::env::var(VARIABLE).ok()?;
    let (descriptor, inode) = value.split_once(' ')?;
    // The variable alone does not prove that the descriptor was inherited.
    let found = std::fs::metadata(format!("/proc/self/fd/{descriptor}")).ok()?;
    let descriptor = descriptor
        .parse()
        .ok()
        .filter(|_| inode.parse() == Ok(found.ino()))?;
    // SAFETY: the descriptor is open, and is the inherited one, so nothing else owns it.
    let program = unsafe { File::from_raw_fd(descriptor) };
    fcntl_setfd(&program, FdFlags::CLOEXEC)
        .ok()
        .map(|()| program)
}
