//! The keeper's socket. Only the user who has made the mount can enter its directory.
//!
//! An order is two bytes, and the answer `+`, or `-` and a reason. Both may carry descriptors.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags,
};

use super::{Role, command_for, own_program};

const DIRECTORY_VARIABLE: &str = "MORTAR_MOUNTS_DIR";
const GROUP_VARIABLE: &str = "MORTAR_KEEPER_GROUP";
const MESSAGE_BYTES_MAX: usize = 1024;
const ORDER_TIMEOUT: Duration = Duration::from_secs(1);
/// Exceeds the time that a restart and its rollback may take.
const RESTART_TIMEOUT: Duration = Duration::from_secs(90);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(8);

pub(super) enum Order {
    /// Succeeds if the mount has `write-behind=full`.
    ConfirmLogging,
    /// Replace the worker with this executable.
    Restart(File),
    /// Pass the mount's descriptors, unless this group has a keeper.
    Share(u8),
    /// Flush the buffered writes, and confirm that this group has a keeper.
    HandOver(u8),
}

/// Processes that may all be killed at once, such as those of a container. Each group has its own keeper.
#[derive(Clone, Debug)]
pub struct Group {
    /// The directory of the sockets, which the groups share.
    pub directory: PathBuf,
    /// Distinguishes the groups.
    pub number: u8,
}

/// Returns the number of this process's keeper group, from `MORTAR_KEEPER_GROUP`, or 0 if that is
/// unset. The groups tell apart a mount's supervising processes (keepers) in different containers.
pub(super) fn group() -> u8 {
    std::env::var(GROUP_VARIABLE)
        .ok()
        .and_then(|it| it.parse().ok())
        .unwrap_or(0)
}

/// Returns the directory that holds the control sockets of this user's mounts.
pub fn directory() -> PathBuf {
    let base = || match rustix::process::geteuid().as_raw() {
        0 => "/run".into(),
        uid => std::env::var_os("XDG_RUNTIME_DIR")
            .map_or_else(|| format!("/run/user/{uid}").into(), PathBuf::from),
    };
    std::env::var_os(DIRECTORY_VARIABLE).map_or_else(|| base().join("mortar-mounts"), PathBuf::from)
}

/// Returns the sockets in `directory`, or only those of the mount with the number `device`.
pub fn sockets(directory: &Path, device: Option<&str>) -> Vec<PathBuf> {
    let all = std::fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .map(|it| it.path());
    all.filter(|path| device.is_none_or(|it| path.file_stem() == Some(it.as_ref())))
        .collect()
}

/// Calls `open` with a short alias of `path`, because a socket address has only 108 bytes.
fn with_short_path<T>(path: &Path, open: fn(PathBuf) -> io::Result<T>) -> io::Result<T> {
    let directory = File::open(path.parent().unwrap_or(path))?;
    open(
        Path::new(&format!("/proc/self/fd/{}", directory.as_raw_fd()))
            .join(path.file_name().unwrap_or_default()),
    )
}

fn send(stream: &UnixStream, bytes: &[u8], descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut extra = SendAncillaryBuffer::new(&mut space);
    extra.push(SendAncillaryMessage::ScmRights(descriptors));
    Ok(rustix::net::sendmsg(
        stream,
        &[IoSlice::new(bytes)],
        &mut extra,
        SendFlags::NOSIGNAL,
    )
    .map(drop)?)
}

fn receive(stream: &UnixStream, timeout: Duration) -> io::Result<(Vec<u8>, Vec<OwnedFd>)> {
    let (mut bytes, mut space) = (
        [0; MESSAGE_BYTES_MAX],
        [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))],
    );
    let mut extra = RecvAncillaryBuffer::new(&mut space);
    stream.set_read_timeout(Some(timeout))?;
    let len = rustix::io::retry_on_intr(|| {
        rustix::net::recvmsg(
            stream,
            &mut [IoSliceMut::new(&mut bytes)],
            &mut extra,
            RecvFlags::CMSG_CLOEXEC,
        )
    })?
    .bytes;
    let descriptors = match extra.drain().next() {
        Some(RecvAncillaryMessage::ScmRights(all)) => all.collect(),
        _ => Vec::new(),
    };
    Ok((bytes[..len].to_vec(), descriptors))
}

fn ask(
    socket: &Path,
    order: [u8; 2],
    descriptors: &[BorrowedFd<'_>],
    timeout: Duration,
) -> io::Result<Vec<OwnedFd>> {
    let stream = with_short_path(socket, UnixStream::connect)?;
    send(&stream, &order, descriptors)?;
    let (answer, descriptors) = receive(&stream, timeout).unwrap_or_default();
    match &answer[..] {
        [b'+'] => {
            // The connection ends once the keeper has executed a new program.
            let _ = receive(&stream, timeout);
            Ok(descriptors)
        }
        [_, reason @ ..] => Err(io::Error::other(String::from_utf8_lossy(reason))),
        [] => Err(io::Error::other(
            "its keeper has not answered: check the process mortar-keeper",
        )),
    }
}

/// Asks the mount with the control socket `socket` to restart its client process from the
/// executable `program`.
///
/// # Errors
/// Fails if the connection fails, or the mount's supervising process (keeper) reports an error.
pub fn restart(socket: &Path, program: &File) -> io::Result<()> {
    ask(socket, *b"R\0", &[program.as_fd()], RESTART_TIMEOUT).map(drop)
}

/// Returns whether the mount with the control socket `socket` has `write-behind=full`. Returns
/// `false` if its supervising process (keeper) does not answer.
pub fn is_logging(socket: &Path) -> bool {
    ask(socket, *b"L\0", &[], ANSWER_TIMEOUT).is_ok()
}

impl Group {
    /// Sets the environment of `command` so that the mount or the supervising process (keeper) that
    /// it starts belongs to this keeper group. Returns `command`.
    pub fn admit<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        command
            .env(DIRECTORY_VARIABLE, &self.directory)
            .env(GROUP_VARIABLE, self.number.to_string())
    }

    /// Starts a standby keeper (supervising process) for the mount with the control socket
    /// `socket`, and returns that process. Returns `None` if this group already has a keeper for
    /// the mount.
    ///
    /// # Errors
    /// Fails if no keeper answers there, or none can be started.
    pub fn stand_by(&self, socket: &Path) -> io::Result<Option<Child>> {
        let ([device, memory], program) = (
            &ask(socket, [b'S', self.number], &[], ANSWER_TIMEOUT)?[..],
            own_program()?,
        ) else {
            return Ok(None);
        };
        let descriptors = [device.as_raw_fd(), memory.as_raw_fd(), program.as_raw_fd()];
        self.admit(&mut command_for(
            Role::Keeper,
            descriptors,
            &Default::default(),
        ))
        .spawn()
        .map(Some)
    }

    /// Asks the mount with the control socket `socket` to hand over to this keeper group (the
    /// supervising processes of this container), so that the mount survives the death of the
    /// processes in all other groups.
    ///
    /// # Errors
    /// Fails if that would still lose buffered writes, or the mount.
    pub fn take_charge(&self, socket: &Path) -> io::Result<()> {
        ask(socket, [b'H', self.number], &[], ANSWER_TIMEOUT).map(drop)
    }
}

pub(super) struct Listener {
    socket: UnixListener,
    path: PathBuf,
}

pub(super) struct Caller(UnixStream);

impl Listener {
    pub fn bind(device: &str) -> io::Result<Listener> {
        let directory = directory();
        mortar_common::private::directory(&directory)?;
        // The keeper of an earlier mount with this number may yet remove its own socket.
        let (stale, path) = (
            sockets(&directory, Some(device)),
            directory.join(format!("{device}.{:x}", mortar_common::ids::random_id())),
        );
        let socket = with_short_path(&path, UnixListener::bind)?;
        stale
            .into_iter()
            .for_each(|it| drop(std::fs::remove_file(it)));
        socket
            .set_nonblocking(true)
            .map(|()| Listener { socket, path })
    }

    /// Binds the control socket of the mount with the number `device` again if the socket file has
    /// been removed, as by a logout.
    pub fn restore(&mut self, device: &str) {
        if !self.path.exists()
            && let Ok(new) = Listener::bind(device)
        {
            *self = new;
        }
    }

    /// Accepts a connection on the control socket, and returns its command and the caller to reply
    /// to. Returns `None` if none is waiting, the peer is another user, or the command is invalid.
    pub fn accept(&self) -> Option<(Order, Caller)> {
        let (stream, _) = self.socket.accept().ok()?;
        rustix::net::sockopt::socket_peercred(&stream)
            .ok()
            .filter(|it| it.uid == rustix::process::geteuid())?;
        let (bytes, mut descriptors) = receive(&stream, ORDER_TIMEOUT).ok()?;
        let order = match bytes[..] {
            [b'R', _] => Order::Restart(descriptors.pop()?.into()),
            [b'S', group] => Order::Share(group),
            [b'H', group] => Order::HandOver(group),
            [b'L', _] => Order::ConfirmLogging,
            _ => return None,
        };
        Some((order, Caller(stream)))
    }
}

impl AsFd for Listener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        drop(std::fs::remove_file(&self.path));
    }
}

impl Caller {
    pub fn answer(&self, outcome: Result<(), String>, descriptors: &[BorrowedFd<'_>]) {
        // The caller may be gone.
        let _ = send(
            &self.0,
            outcome
                .map_or_else(|why| format!("-{why}"), |()| "+".to_owned())
                .as_bytes(),
            descriptors,
        );
    }
}
