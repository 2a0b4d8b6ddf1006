//! The built-in FUSE loop over /dev/fuse, written against the kernel's public interface
//! (`linux/fuse.h`, protocol 7.33 to 7.45).
//!
//! [`device`] reads a message, [`decode`] parses it into a typed request, the same thread serves it
//! (`kernel/handler.rs`), and [`responder`] sends the reply, serialized by [`encode`].
//!
//! No request can stop the loop. A malformed request gets EIO and an unknown opcode ENOSYS. A panic
//! in the handler is logged at ERROR level, and the request gets EIO from its dropped responder.

mod append_order;
mod cells;
mod decode;
mod device;
mod encode;
mod init;
mod interrupts;
mod notifier;
mod reader_role;
mod replay;
mod responder;
#[cfg(test)]
mod tests;

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use mortar_common::FsError;
use mortar_common::busy_poll::BusyPoll;

use super::THREADS;
use super::buffered_writes::BufferedWrites;
use super::handler::{RequestHandler, catch_panic, serve_guarded};
use super::reply::{Reply, Responder};
use super::request::{Operation, Request};
use crate::cache::NodeId;
use crate::fs::InFlight;
use crate::fs::invalidations::KernelCache;
use crate::options::{Idmap, ListingAttributes};
use append_order::{AppendChunk, AppendOrder};
use decode::{Body, DecodeError, Message};
use device::{Channel, Received};
pub use init::DIRECT_IO_ALLOW_MMAP;
use interrupts::Interrupts;
use mortar_client::records::Store;
use notifier::Notifier;
pub use reader_role::ReaderRole;
pub use replay::Inbox;
use responder::PendingReply;
use responder::Ticket;

pub use notifier::recall_notifier;

/// The built-in FUSE loop, initialized and ready to run.
pub struct OwnLoop<S> {
    inbox: Inbox,
    channel: Arc<Channel>,
    shared: Arc<Shared<S>>,
}

/// State shared by the loop's worker threads.
struct Shared<S> {
    handler: S,
    interrupts: Arc<Interrupts>,
    appends: Arc<AppendOrder>,
    reader_role: Arc<ReaderRole>,
    page_writes: BufferedWrites,
    cells: Arc<cells::Cells>,
    store: Store,
}

impl<S: RequestHandler> OwnLoop<S> {
    /// Returns a loop that will dispatch the requests of the initialized `device` to `handler`. Also installs a
    /// callback with which `handler` can wait for RELEASE requests that are still queued in the kernel.
    pub fn new(device: OwnedFd, handler: S, inbox: Inbox, store: Store) -> io::Result<OwnLoop<S>> {
        let reader_role = Arc::new(ReaderRole::new(device.try_clone()?)?);
        let channel = Arc::new(Channel::new(device));
        channel.set_nonblocking()?;
        let shared = Arc::new(Shared {
            handler,
            interrupts: Arc::default(),
            appends: Arc::default(),
            reader_role: reader_role.clone(),
            page_writes: BufferedWrites::default(),
            cells: inbox.cells.clone(),
            store,
        });
        shared
            .handler
            .pending_releases()
            .set_queue_barrier(move || reader_role.wait_for_queued());
        Ok(OwnLoop {
            inbox,
            channel,
            shared,
        })
    }

    pub fn reader_role(&self) -> Arc<ReaderRole> {
        self.shared.reader_role.clone()
    }

    /// Returns a handle for sending cache invalidations to the kernel.
    pub fn notifier(&self) -> impl KernelCache + Send + use<S> {
        Notifier(self.channel.clone())
    }

    /// Spawns the worker threads and serves FUSE requests until the volume is unmounted.
    ///
    /// # Errors
    /// If a worker fails, the others keep serving, and the error is returned after the unmount.
    ///
    /// # Panics
    /// If a thread cannot be spawned. An error would close the sessions that a successor needs.
    pub fn run(mut self) -> io::Result<()> {
        let tickets = std::mem::take(&mut *self.inbox.tickets);
        std::thread::scope(|scope| {
            let replays = self.shared.replay(scope, tickets, &self.channel);
            self.run_threads(|| {
                replays.into_iter().for_each(replay::Running::acquit);
            })
        })
    }

    fn run_threads(&self, meanwhile: impl FnOnce()) -> io::Result<()> {
        let mut threads = Vec::with_capacity(THREADS);
        for number in 0..THREADS {
            let (shared, channel) = (self.shared.clone(), self.channel.clone());
            threads.push(
                mortar_sys::spawn(&format!("fuse-{number}"), move || {
                    shared.read_and_serve(&channel).inspect_err(|error| {
                        tracing::error!(
                            "cannot read from /dev/fuse; this worker thread exits: {error}"
                        );
                    })
                })
                .expect("cannot spawn a request thread"),
            );
        }
        meanwhile();
        let mut outcome = Ok(());
        for thread in threads {
            let ended = thread
                .join()
                .unwrap_or_else(|_| Err(io::Error::other("a FUSE worker thread panicked")));
            outcome = outcome.and(ended);
        }
        outcome
    }
}

impl<S: RequestHandler> Shared<S> {
    fn read_and_serve(&self, channel: &Arc<Channel>) -> io::Result<()> {
        let (mut cell, mut busy_poll) = (Arc::new(self.cells.take()), BusyPoll::default());
        let mut reader = self.reader_role.acquire()?;
        loop {
            let Some(own) = Arc::get_mut(&mut cell) else {
                // The last reply was deferred.
                cell = Arc::new(self.cells.take());
                continue;
            };
            let Some(len) = reader.receive(channel, own.buffer(), &mut busy_poll)? else {
                return Ok(());
            };
            cell.record_use(len);
            let buffer = cell.bytes();
            let message = match decode::decode(&buffer[..len]) {
                Ok(message) => message,
                Err(error) => {
                    self.reject_malformed(&buffer[..len], error, channel);
                    continue;
                }
            };
            let guards = self.register(&message);
            reader.mark_registered();
            let ticket = (cell.clone(), InFlight::new(message.unique, self.store));
            if self.may_block(&message) {
                let serving = reader.resign();
                self.handle_message(message, ticket, channel, Some(&self.reader_role));
                drop((guards, serving));
                reader = self.reader_role.acquire()?;
            } else {
                self.handle_message(message, ticket, channel, None);
            }
        }
    }

    /// Registers `message` if later requests may have to wait for it: a direct append, a RELEASE or
    /// a buffered write. Returns guards that mark the last two as in flight until they are dropped.
    fn register<'a>(&'a self, message: &Message<'_>) -> impl Send + use<'a, S> {
        if let Some(chunk) = append_chunk_of(message) {
            self.appends.register(message.unique, chunk);
        }
        (
            is_release(message).then(|| self.handler.pending_releases().begin()),
            request_of(message).and_then(|request| self.page_writes.begin(request)),
        )
    }

    /// Returns whether serving `message` may block, so that this thread must first leave the
    /// reading of /dev/fuse to another. A FORGET or RELEASE arrives together with the application's
    /// next request. If those counted as blocking, every close and unlink would wake a thread.
    fn may_block(&self, message: &Message<'_>) -> bool {
        match &message.body {
            Body::Forget(..) | Body::BatchForget(_) => false,
            Body::Request(request) => self.handler.may_block(request),
            Body::ReadDir(..) | Body::Interrupt(_) | Body::Init(_) | Body::Destroy => true,
        }
    }

    fn handle_message(
        &self,
        message: Message<'_>,
        ticket: Ticket,
        channel: &Arc<Channel>,
        resigned: Option<&Arc<ReaderRole>>,
    ) {
        if let Err(error) = self.wait_for_page_writes(&message) {
            let response = PendingReply::new(message.unique, channel, &self.interrupts);
            return response.complete(Reply::Error(error));
        }
        let mut turn = None;
        if let Some(chunk) = append_chunk_of(&message) {
            match self.appends.acquire(message.unique, chunk) {
                Ok(granted) => turn = Some(granted),
                Err(error) => {
                    let response = PendingReply::new(message.unique, channel, &self.interrupts);
                    return response.complete(Reply::Error(error));
                }
            }
        }
        let is_condemned = ticket.0.blame() > crate::fs::blame::BLAME_MAX;
        let response = || {
            PendingReply::new(message.unique, channel, &self.interrupts)
                .with_append_guard(turn)
                .with_ticket(ticket)
        };
        match message.body {
            // Its guard also fails the later chunks of an append.
            _ if is_condemned => response().complete(Reply::Error(FsError::Io)),
            Body::Request(request) => serve_guarded(
                &self.handler,
                request,
                response().with_reader_role(resigned),
            ),
            Body::ReadDir(request, buffer) => {
                serve_guarded(&self.handler, request, response().with_dir_buffer(buffer));
            }
            Body::Interrupt(unique) => self.interrupts.interrupt(unique),
            Body::Forget(node, lookups) => self.forget(node, lookups),
            Body::BatchForget(pairs) => {
                for (node, lookups) in pairs.iter() {
                    self.forget(node, lookups);
                }
            }
            // The kernel sends INIT only once; a second one is a protocol error.
            Body::Init(_) => response().complete(Reply::Error(FsError::Io)),
            Body::Destroy => response().complete(Reply::Done),
        }
    }

    /// If `message` is a READ, blocks until all overlapping buffered writes that the kernel sent
    /// before it have completed. Fails with EINTR if the calling process is killed meanwhile.
    fn wait_for_page_writes(&self, message: &Message<'_>) -> Result<(), FsError> {
        match request_of(message) {
            Some(request) if matches!(request.op, Operation::Read { .. }) => {
                self.page_writes.wait(request)
            }
            _ => Ok(()),
        }
    }

    fn forget(&self, node: NodeId, lookups: u64) {
        catch_panic("FORGET", node, 0, || self.handler.forget(node, lookups));
    }

    /// Logs a request that could not be decoded and replies EIO, if its header is readable and its
    /// opcode expects a reply.
    fn reject_malformed(&self, bytes: &[u8], error: DecodeError, channel: &Arc<Channel>) {
        let opcode = decode::opcode_of(bytes);
        let shown = opcode.map_or("unknown".to_owned(), |opcode| opcode.to_string());
        tracing::error!("rejected a malformed FUSE request (opcode {shown}): {error}");
        if let Some(unique) = decode::awaited_unique(bytes) {
            let response = PendingReply::new(unique, channel, &self.interrupts);
            response.complete(Reply::Error(FsError::Io));
        }
    }
}

fn request_of<'a, 'b>(message: &'a Message<'b>) -> Option<&'a Request<'b>> {
    match &message.body {
        Body::Request(request) => Some(request),
        _ => None,
    }
}

fn is_release(message: &Message<'_>) -> bool {
    request_of(message).is_some_and(|request| matches!(request.op, Operation::Release { .. }))
}

/// Returns the inode and byte range of `message` if it is a direct O_APPEND write, otherwise
/// `None`. Such writes must be executed in the kernel's order.
fn append_chunk_of(message: &Message<'_>) -> Option<AppendChunk> {
    let request = request_of(message)?;
    match &request.op {
        Operation::Write {
            offset, bytes, how, ..
        } if how.append && how.direct => Some(AppendChunk {
            node: request.node,
            offset: *offset,
            len: bytes.len() as u64,
        }),
        _ => None,
    }
}

/// Completes FUSE_INIT, and returns the negotiated capabilities. Fails if the kernel is too old.
pub fn handshake(device: &OwnedFd, listing: ListingAttributes, idmap: Idmap) -> io::Result<u64> {
    let channel = Channel::new(device.try_clone()?);
    let mut buffer = device::receive_buffer();
    loop {
        let len = match channel.receive(&mut buffer)? {
            Received::Message(len) => len,
            Received::Retry => continue,
            Received::Unmounted => {
                return Err(io::Error::other(
                    "the volume was unmounted before the FUSE_INIT handshake",
                ));
            }
        };
        let message = decode::decode(&buffer[..len.min(buffer.len())]).map_err(io::Error::other)?;
        let Body::Init(offer) = message.body else {
            return Err(io::Error::other(
                "the kernel's first FUSE request is not INIT",
            ));
        };
        let out = init::negotiate(&offer, listing, idmap, crate::fs::page_bytes())
            .map_err(io::Error::other)?;
        return channel
            .send(&encode::init(message.unique, &out))
            .map(|()| out.flags);
    }
}
