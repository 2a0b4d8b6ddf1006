//! Narrows the inode numbers in replies to 32 bits (`enable-ino32`). Node IDs keep all 64 bits, so a
//! collision never confuses the kernel or the client.

use std::sync::Arc;

use super::reply::{Reply, Responder};
use crate::fs::{AddOutcome, DirSink, Interrupt, ListedEntry};
use crate::options::InodeWidth;

/// Wraps a responder and converts the inode numbers that pass through it.
pub(super) struct InodeFilter<A> {
    pub inner: A,
    pub width: InodeWidth,
}

/// Small numbers, such as the root's, are unchanged. The result is never 0, which readdir(3) skips.
fn narrow(width: InodeWidth, ino: &mut u64) {
    match width {
        InodeWidth::Bits64 => {}
        InodeWidth::Bits32 => *ino = ((*ino ^ *ino >> 32) & u64::from(u32::MAX)).max(1),
    }
}

impl<A: Responder> DirSink for InodeFilter<A> {
    fn add(&mut self, mut entry: ListedEntry<'_>) -> AddOutcome {
        narrow(self.width, &mut entry.ino);
        if let Some((_, attrs)) = &mut entry.plus {
            narrow(self.width, &mut attrs.ino);
        }
        self.inner.dir_buffer().add(entry)
    }
}

impl<A: Responder> Responder for InodeFilter<A> {
    fn dir_buffer(&mut self) -> &mut dyn DirSink {
        self
    }

    fn announce_return(&self) {
        self.inner.announce_return();
    }

    fn interrupt_flag(&mut self) -> Option<Arc<Interrupt>> {
        self.inner.interrupt_flag()
    }

    fn complete(self, mut reply: Reply) {
        match &mut reply {
            Reply::Entry(entry) | Reply::Created { entry, .. } => {
                narrow(self.width, &mut entry.attrs.ino);
            }
            Reply::Attrs(attrs, _) => narrow(self.width, &mut attrs.ino),
            _ => {}
        }
        self.inner.complete(reply);
    }
}
