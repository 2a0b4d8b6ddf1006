//! The FUSE transport: a /dev/fuse descriptor, with one message per read or writev.
//!
//! [`Channel`] is all that the loop needs from a transport: receive one message, send one message.
//! FUSE over io_uring saves a third of the client's system calls, but no CPU time in the client or
//! in applications. It also loses the total order of messages that `append_order.rs` relies on.

use std::io::{self, IoSlice};
use std::os::fd::{AsRawFd, OwnedFd};

use rustix::io::Errno;

use super::decode::HEADER_BYTES;
use super::encode::Outgoing;
use super::encode::{Listing, reply_message};
use crate::kernel::MAX_WRITE_BYTES;
use crate::kernel::Reply;
use mortar_common::FsError;

/// Maximum size of a kernel message: a full WRITE with its header and arguments, plus slack.
pub const MESSAGE_BYTES_MAX: usize = MAX_WRITE_BYTES + 4096;
const _: () = assert!(MESSAGE_BYTES_MAX > MAX_WRITE_BYTES + HEADER_BYTES + 40);

/// The /dev/fuse descriptor of all threads. A clone would close with this process, and fail its requests.
#[derive(Debug)]
pub struct Channel {
    device: OwnedFd,
}

/// The result of one read from /dev/fuse.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Received {
    /// A message of this length in bytes.
    Message(usize),
    /// No message is queued, or the failure is transient.
    Retry,
    /// The file system has been unmounted.
    Unmounted,
}

/// Allocates a receive buffer large enough for any FUSE message.
pub fn receive_buffer() -> Vec<u8> {
    vec![0; MESSAGE_BYTES_MAX]
}

impl Channel {
    /// Wraps an open /dev/fuse descriptor.
    pub fn new(device: OwnedFd) -> Self {
        Channel { device }
    }

    /// Makes [`Self::receive`] return at once if no message is queued.
    pub fn set_nonblocking(&self) -> io::Result<()> {
        Ok(rustix::io::ioctl_fionbio(&self.device, true)?)
    }

    /// Reads one FUSE message into the given buffer. An unmount
    /// and a transient failure are reported as [`Received`] variants.
    ///
    /// # Errors
    /// Any other read error.
    pub fn receive(&self, buffer: &mut [u8]) -> io::Result<Received> {
        match rustix::io::read(&self.device, buffer) {
            // Tests use a socket, which signals EOF with a zero-length read.
            Ok(0) | Err(Errno::NODEV | Errno::CONNABORTED) => Ok(Received::Unmounted),
            Ok(len) => Ok(Received::Message(len)),
            // ENOENT: the request was cancelled before it was read.
            Err(Errno::INTR | Errno::AGAIN | Errno::NOENT) => Ok(Received::Retry),
            Err(error) => Err(error.into()),
        }
    }

    /// Writes `message` to /dev/fuse with a null address in place of its data. The kernel processes
    /// the header, and then fails with EFAULT when it copies the data.
    pub fn send_with_unreadable_data(&self, message: &Outgoing) {
        let part = |base: *const u8, iov_len| libc::iovec {
            iov_base: base.cast_mut().cast(),
            iov_len,
        };
        let parts = [
            part(message.head.as_ptr(), message.head.len()),
            part(std::ptr::null(), message.data.len()),
        ];
        // SAFETY: `parts` and the head outlive the call. The kernel only reads them, and checks the
        // null pointer.
        unsafe { libc::writev(self.device.as_raw_fd(), parts.as_ptr(), 2) };
    }

    /// Returns whether the kernel still awaits the reply to the request `unique`. As a side effect,
    /// the kernel sends the request's INTERRUPT again, if it has interrupted the request.
    ///
    /// This answers the request's INTERRUPT, whose id has the lowest bit set, with EAGAIN.
    pub fn is_unanswered(&self, unique: u64) -> bool {
        !self
            .fail(unique | 1, FsError::Again)
            .is_err_and(|it| it.raw_os_error() == Some(libc::ENOENT))
    }

    /// Replies `error` to the request `unique`.
    pub fn fail(&self, unique: u64, error: FsError) -> io::Result<()> {
        self.send(&reply_message(unique, Reply::Error(error), Listing::none()))
    }

    /// Writes one reply or notification to /dev/fuse.
    ///
    /// # Errors
    /// The error of writev(2); ENOENT if the kernel no longer waits for this reply.
    pub fn send(&self, message: &Outgoing) -> io::Result<()> {
        let parts = [IoSlice::new(&message.head), IoSlice::new(&message.data)];
        let parts = match message.data.is_empty() {
            true => &parts[..1],
            false => &parts[..],
        };
        rustix::io::writev(&self.device, parts)?;
        Ok(())
    }
}
