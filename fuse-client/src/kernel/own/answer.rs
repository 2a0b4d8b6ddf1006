//! The pending reply to one FUSE request of the built-in loop.

use std::sync::Arc;

use mortar_common::FsError;

use super::decode::Room;
use super::device::Channel;
use super::encode::{self, Listing};
use super::interrupts::Interrupts;
use super::order::Turn;
use crate::fs::{DirSink, Interrupt};
use crate::kernel::reply::{Answerer, Reply};

/// Sends exactly one reply to a request. Replies EIO if dropped without a reply.
pub struct Answer {
    unique: u64,
    channel: Arc<Channel>,
    interrupts: Arc<Interrupts>,
    listing: Listing,
    turn: Option<Turn>,
    waits: bool,
    answered: bool,
}

impl Answer {
    /// Creates the pending reply to the request with ID `unique`, which arrived on `channel`.
    pub fn new(unique: u64, channel: &Arc<Channel>, interrupts: &Arc<Interrupts>) -> Self {
        Answer {
            unique,
            channel: channel.clone(),
            interrupts: interrupts.clone(),
            listing: Listing::none(),
            turn: None,
            waits: false,
            answered: false,
        }
    }

    /// Attaches an empty READDIR or READDIRPLUS reply buffer of the size that the kernel requested.
    pub fn with_room(self, room: Room) -> Self {
        // This type implements Drop, so struct update syntax cannot move its fields.
        let mut this = self;
        this.listing = Listing::new(room);
        this
    }

    /// Attaches the ordering guard of an append chunk (`None` for other requests). The guard is
    /// released when the reply is sent, which lets the file's next chunk run.
    pub fn in_turn(self, turn: Option<Turn>) -> Self {
        let mut this = self;
        this.turn = turn;
        this
    }

    fn send(&mut self, reply: Reply) {
        if std::mem::replace(&mut self.answered, true) {
            return;
        }
        if let Some(turn) = self.turn.take() {
            turn.ends(match reply {
                Reply::Error(error) => Err(error),
                _ => Ok(()),
            });
        }
        if self.waits {
            self.interrupts.answered(self.unique);
        }
        let listing = std::mem::replace(&mut self.listing, Listing::none());
        let message = encode::answer(self.unique, reply, listing);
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

impl Answerer for Answer {
    fn listing(&mut self) -> &mut dyn DirSink {
        &mut self.listing
    }

    fn interrupt(&mut self) -> Option<Arc<Interrupt>> {
        self.waits = true;
        Some(self.interrupts.wait(self.unique))
    }

    fn answer(mut self, reply: Reply) {
        self.send(reply);
    }
}

impl Drop for Answer {
    fn drop(&mut self) {
        self.send(Reply::Error(FsError::Io));
    }
}
