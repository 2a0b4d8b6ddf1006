//! Mounts and unmounts for an ordinary user, through the setuid program fusermount3.

use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;

use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};

const PROGRAM: &str = "fusermount3";

/// Mounts with the comma-separated `options`, and returns the descriptor of /dev/fuse.
pub fn mount(point: &Path, options: &str) -> io::Result<OwnedFd> {
    let (ours, theirs) = UnixStream::pair()?;
    run(Command::new(PROGRAM)
        .args(["-o", options, "--"])
        .arg(point)
        .env("_FUSE_COMMFD", "0")
        .stdin(OwnedFd::from(theirs)))?;
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut messages = RecvAncillaryBuffer::new(&mut space);
    recvmsg(
        &ours,
        &mut [IoSliceMut::new(&mut [0])],
        &mut messages,
        RecvFlags::CMSG_CLOEXEC,
    )?;
    let device = messages.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });
    device.ok_or_else(|| io::Error::other(format!("{PROGRAM} has passed no descriptor")))
}

/// Lazily unmounts the mount point `point` through fusermount3.
pub fn detach(point: &Path) -> io::Result<()> {
    run(Command::new(PROGRAM).args(["-u", "-z", "--"]).arg(point))
}

fn run(command: &mut Command) -> io::Result<()> {
    let output = command.output().map_err(|error| {
        io::Error::other(format!(
            "cannot run {PROGRAM} ({error}): install the package fuse3, or run as root"
        ))
    })?;
    let message = || io::Error::other(String::from_utf8_lossy(&output.stderr).trim());
    output.status.success().then_some(()).ok_or_else(message)
}
