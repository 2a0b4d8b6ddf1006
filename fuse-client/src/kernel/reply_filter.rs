//! Converts the attributes in replies: owners for a user namespace, and inode numbers to 32 bits
//! (`enable-ino32`). Node IDs keep all 64 bits, so a collision never confuses the kernel or the
//! client.

use std::sync::Arc;

use super::reply::{Reply, Responder};
use super::user_namespace::IdMap;
use crate::cache::Attrs;
use crate::fs::{AddOutcome, DirSink, Interrupt, ListedEntry};
use crate::options::InodeWidth;

/// Wraps a responder and converts the attributes that pass through it.
pub(super) struct ReplyFilter<A> {
    pub inner: A,
    pub width: InodeWidth,
    pub ids: Option<&'static IdMap>,
}

impl<A> ReplyFilter<A> {
    fn convert(&self, attrs: &mut Attrs) {
        narrow(self.width, &mut attrs.ino);
        if let Some(ids) = self.ids {
            ids.show(attrs);
        }
    }
}

/// Folds the inode number `ino` into 32 bits if `width` asks for that. Small numbers, such as the
/// root's, are unchanged. The result is never 0, which readdir(3) skips.
fn narrow(width: InodeWidth, ino: &mut u64) {
    match width {
        InodeWidth::Bits64 => {}
        InodeWidth::Bits32 => *ino = ((*ino ^ *ino >> 32) & u64::from(u32::MAX)).max(1),
    }
}

impl<A: Responder> DirSink for ReplyFilter<A> {
    fn add(&mut self, mut entry: ListedEntry<'_>) -> AddOutcome {
        narrow(self.width, &mut entry.ino);
        if let Some((_, attrs)) = &mut entry.plus {
            self.convert(attrs);
        }
        self.inner.dir_buffer().add(entry)
    }
}

impl<A: Responder> Responder for ReplyFilter<A> {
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
        self.complete_in_place(&mut reply);
    }

    fn complete_in_place(self, reply: &mut Reply) {
        match reply {
            Reply::Entry(entry) | Reply::Created { entry, .. } => {
                self.convert(&mut entry.attrs);
            }
            Reply::Attrs(attrs, _) => self.convert(attrs),
            _ => {}
        }
        self.inner.complete_in_place(reply);
    }
}
