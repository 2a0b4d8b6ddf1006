//! Serves the requests that a dead client process had read, or fails them if the mount is given up.
//!
//! A request may be what kills its process. So each replay counts against it until it completes or blocks.

use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::OwnedFd;
use std::sync::{Arc, OnceLock};
use std::thread::{Scope, ScopedJoinHandle};
use std::time::{Duration, Instant};

use mortar_client::session::Exit;
use mortar_common::FsError;

use super::cells::{Cell, Cells};
use super::device::{Channel, Received, receive_buffer};
use super::responder::Ticket;
use super::{Shared, decode};
use crate::fs::blame::{self, BLAME_MAX, CRASH_BLAME};
use crate::fs::{Succession, is_runnable};
use crate::keeper::memory::Memory;
use crate::kernel::RequestHandler;

/// A replay that sleeps after this time waits for a lock or for a replica set.
const BLOCKED_AFTER: Duration = Duration::from_millis(100);
/// One that runs for longer no longer holds up the others.
const RUNNING_MAX: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The receive buffers of a mount, and the requests that a predecessor has left in them.
#[derive(Default)]
pub struct Inbox {
    pub(super) cells: Arc<Cells>,
    /// A process that fails to start must leave them to the next.
    unanswered: ManuallyDrop<Vec<Cell>>,
    pub(super) tickets: ManuallyDrop<Vec<Ticket>>,
}

impl Inbox {
    /// Takes over the receive buffers (cells) in the shared `memory`, and collects the requests in
    /// them whose replies the kernel still awaits on `device`. Their reader has ended by `exit`.
    pub(crate) fn open(memory: &'static Memory, device: &OwnedFd, exit: Exit) -> io::Result<Inbox> {
        let (cells, unanswered) = Cells::open(memory, &Channel::new(device.try_clone()?));
        for cell in &unanswered {
            cell.set_blame(blame::after(exit, cell.blame()));
        }
        Ok(Inbox {
            cells,
            unanswered: ManuallyDrop::new(unanswered),
            ..Inbox::default()
        })
    }

    /// Returns the ids of the requests that the kernel still awaits.
    pub(crate) fn unanswered(&self) -> Vec<u64> {
        self.unanswered.iter().filter_map(Cell::unique).collect()
    }

    /// Continues the sessions of the previous client process with [`Succession::take_over`], and
    /// queues its unanswered requests to be served again. That process was dead at `died_ms`.
    pub(crate) fn take_over(&mut self, succession: Succession, died_ms: u64) -> Result<(), String> {
        let requests = succession.take_over(died_ms)?.into_values();
        self.tickets
            .extend(self.unanswered.drain(..).map(Arc::new).zip(requests));
        Ok(())
    }

    /// Replies ENOTCONN to the requests that the previous client process has left unanswered, and
    /// then to new requests on `device`, until `goes_on` returns `false` or the volume is
    /// unmounted.
    pub(crate) fn refuse_all(&self, device: OwnedFd, goes_on: impl Fn() -> bool) -> io::Result<()> {
        let (channel, mut buffer) = (Channel::new(device), receive_buffer());
        // The connection may have been aborted.
        let refuse = |unique| drop(channel.fail(unique, FsError::NotConnected));
        self.unanswered().into_iter().for_each(refuse);
        channel.set_nonblocking()?;
        while goes_on() {
            match channel.receive(&mut buffer)? {
                Received::Message(len) => decode::awaited_unique(&buffer[..len])
                    .into_iter()
                    .for_each(refuse),
                Received::Retry => mortar_sys::sleep(POLL_INTERVAL),
                Received::Unmounted => break,
            }
        }
        Ok(())
    }
}

/// A request that is being replayed.
pub(super) struct Running<'scope> {
    cell: Arc<Cell>,
    began: Instant,
    task: Arc<OnceLock<String>>,
    thread: ScopedJoinHandle<'scope, ()>,
}

impl Running<'_> {
    /// Waits a limited time until this replayed request has completed or is blocked, and then
    /// clears its count of client crashes. A later crash is not attributed to the request.
    pub(super) fn acquit(self) {
        let is_running = || {
            self.began.elapsed() < BLOCKED_AFTER || self.task.get().is_none_or(|it| is_runnable(it))
        };
        while !self.thread.is_finished() && is_running() && self.began.elapsed() < RUNNING_MAX {
            mortar_sys::sleep(POLL_INTERVAL);
        }
        self.cell.set_blame(0);
    }
}

impl<S: RequestHandler> Shared<S> {
    /// Replays the requests in `tickets`, which the previous client process has left unanswered.
    /// Registers them in their order, and starts a thread in `scope` for each.
    pub(super) fn replay<'scope>(
        &'scope self,
        scope: &'scope Scope<'scope, '_>,
        tickets: Vec<Ticket>,
        channel: &'scope Arc<Channel>,
    ) -> Vec<Running<'scope>> {
        let registered = Vec::from_iter(tickets.into_iter().filter_map(|ticket| {
            let bytes = ticket.0.message();
            let message = decode::decode(bytes)
                .inspect_err(|it| self.reject_malformed(bytes, *it, channel))
                .ok()?;
            if ticket.0.blame() >= BLAME_MAX {
                let opcode = decode::opcode_of(bytes);
                tracing::error!(
                    opcode,
                    "a FUSE request keeps killing the client, and fails with EIO: the client \
                     process has crashed repeatedly while serving this request, so it is not \
                     replayed again"
                );
            }
            Some((self.register(&message), ticket))
        }));
        let start = |(guards, ticket): (_, Ticket)| {
            let (cell, task, blame) = (
                ticket.0.clone(),
                Arc::new(OnceLock::new()),
                ticket.0.blame() + 1,
            );
            cell.set_blame(blame);
            // If the spawn fails, the records must stay.
            let (own_task, ticket) = (task.clone(), ManuallyDrop::new(ticket));
            let serve = move || {
                let (cell, _guards) = (ticket.0.clone(), guards);
                own_task.get_or_init(|| {
                    format!(
                        "/proc/self/task/{}",
                        rustix::thread::gettid().as_raw_nonzero()
                    )
                });
                if let Ok(message) = decode::decode(cell.message()) {
                    self.handle_message(message, ManuallyDrop::into_inner(ticket), channel, None);
                }
                cell.set_blame(0);
            };
            let thread = mortar_sys::spawn_scoped(scope, "fuse-replay", serve)
                .expect("cannot spawn a thread to replay a request");
            let running = Running {
                cell,
                began: mortar_sys::now(),
                task,
                thread,
            };
            // From one crash below the limit, a request runs alone.
            if blame <= BLAME_MAX - CRASH_BLAME {
                return Some(running);
            }
            running.acquit();
            None
        };
        registered.into_iter().filter_map(start).collect()
    }
}
