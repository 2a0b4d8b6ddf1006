//! The pending reply to one FUSE request of the built-in loop.

use std::sync::Arc;

use mortar_common::FsError;

use super::append_order::AppendGuard;
use super::decode::DirBuffer;
use super::device::Channel;
use super::encode::{self, Listing};
use super::interrupts::Interrupts;
use super::reader_role::ReaderRole;
use crate::fs::InFlight;
use crate::fs::{DirSink, Interrupt};
use crate::kernel::reply::{Reply, Responder};

/// What a successor needs to answer a request.
pub type Ticket = (Arc<super::cells::Cell>, Arc<InFlight>);

/// Sends exactly one reply to a request. Replies EIO if dropped without a reply.
pub struct PendingReply {
    unique: u64,
    channel: Arc<Channel>,
    interrupts: Arc<Interrupts>,
    listing: Listing,
    append_guard: Option<AppendGuard>,
    reader_role: Option<Arc<ReaderRole>>,
    interruptible: bool,
    sent: bool,
    ticket: Option<Ticket>,
}

impl PendingReply {
    /// Creates the pending reply to the FUSE request with ID `unique`, which arrived on `channel`.
    /// If dropped without a reply, it sends EIO. `interrupts` is the table in which a blocking
    /// request registers for FUSE_INTERRUPT.
    pub fn new(unique: u64, channel: &Arc<Channel>, interrupts: &Arc<Interrupts>) -> Self {
        PendingReply {
            unique,
            channel: channel.clone(),
            interrupts: interrupts.clone(),
            listing: Listing::none(),
            append_guard: None,
            reader_role: None,
            interruptible: false,
            sent: false,
            ticket: None,
        }
    }

    /// Attaches an empty READDIR or READDIRPLUS reply buffer of the size that the kernel requested.
    pub fn with_dir_buffer(self, buffer: DirBuffer) -> Self {
        // This type implements Drop, so struct update syntax cannot move its fields.
        let mut this = self;
        this.listing = Listing::new(buffer);
        this
    }

    /// Attaches the guard that keeps the WRITE requests of a direct append in order (`None` for
    /// other requests). The guard is released when the reply is sent, which lets the next such
    /// WRITE run.
    pub fn with_append_guard(self, guard: Option<AppendGuard>) -> Self {
        let mut this = self;
        this.append_guard = guard;
        this
    }

    /// Attaches the role of reading /dev/fuse, which the worker thread has given up to serve this
    /// request. The reply can then announce that the thread is about to read again.
    pub fn with_reader_role(mut self, role: Option<&Arc<ReaderRole>>) -> Self {
        self.reader_role = role.cloned();
        self
    }

    /// Attaches `ticket`, which keeps the request's receive buffer and its records for a client
    /// restart until the reply is written.
    pub fn with_ticket(mut self, ticket: Ticket) -> Self {
        self.ticket = Some(ticket);
        self
    }

    fn send(&mut self, reply: Reply) {
        if std::mem::replace(&mut self.sent, true) {
            return;
        }
        if let Some(guard) = self.append_guard.take() {
            guard.finish(match reply {
                Reply::Error(error) => Err(error),
                _ => Ok(()),
            });
        }
        if self.interruptible {
            self.interrupts.unregister(self.unique);
        }
        let listing = std::mem::replace(&mut self.listing, Listing::none());
        let message = encode::reply_message(self.unique, reply, listing);
        if let Err(error) = self.channel.send(&message) {
            match error.raw_os_error() {
                // The request was aborted or the volume is unmounted.
                Some(libc::ENOENT | libc::ENODEV | libc::ECONNABORTED) => {}
                _ => tracing::error!(
                    "the kernel rejected a FUSE reply of {} bytes: {error}",
                    message.head.len() + message.data.len()
                ),
            }
        }
    }
}

impl Responder for PendingReply {
    fn dir_buffer(&mut self) -> &mut dyn DirSink {
        &mut self.listing
    }

    fn interrupt_flag(&mut self) -> Option<Arc<Interrupt>> {
        self.interruptible = true;
        Some(self.interrupts.register(self.unique))
    }

    fn in_flight(&self) -> Option<Arc<InFlight>> {
        self.ticket.as_ref().map(|it| it.1.clone())
    }

    fn announce_return(&self) {
        if let Some(role) = &self.reader_role {
            role.announce_acquire();
        }
    }

    fn complete(mut self, reply: Reply) {
        self.send(reply);
    }
}

impl Drop for PendingReply {
    fn drop(&mut self) {
        self.send(Reply::Error(FsError::Io));
    }
}
