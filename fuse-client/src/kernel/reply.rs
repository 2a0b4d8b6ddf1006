//! Replies to FUSE requests, independent of the loop that sends them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mortar_common::FsError;
use mortar_proto::data::{Lock, StatFs};

use crate::cache::Attrs;
use crate::fs::{DirSink, Entry, Interrupt, PageCacheMode};

/// The inode generation. Constant, because inode numbers are never reused for another object.
pub const GENERATION: u64 = 0;
/// The value of `st_blksize`. Writes of at least this size cost one request each.
pub const BLOCK_BYTES: u32 = 128 << 10;

/// The reply to one FUSE request.
#[derive(Debug)]
#[allow(missing_docs, reason = "the fields are those of FUSE")]
pub enum Reply {
    /// The request failed.
    Error(FsError),
    /// The ioctl is not supported (ENOTTY).
    NoIoctl,
    /// Success, without a payload.
    Done,
    /// The inode that a directory entry refers to.
    Entry(Entry),
    /// A negative lookup result, which the kernel may cache for this TTL.
    NegativeEntry(Duration),
    /// Attributes and their TTL.
    Attrs(Attrs, Duration),
    /// File data, a symlink target, or an xattr value or list.
    Data(Bytes),
    /// A file was opened.
    Opened { handle: u64, pages: PageCacheMode },
    /// A directory was opened. Readdir caching stays off: the kernel would not revalidate it.
    DirOpened { handle: u64 },
    /// A file was created and opened.
    Created {
        entry: Entry,
        handle: u64,
        pages: PageCacheMode,
    },
    /// Number of bytes written or copied.
    Written(u32),
    /// Size in bytes of an xattr value or list.
    Len(u32),
    /// File system statistics.
    StatFs(StatFs),
    /// The conflicting lock, or a lock of type unlock if there is no conflict.
    Lock(Lock),
    /// Offset of the next data or hole.
    Offset(i64),
    /// The directory entries that were added to [`Responder::dir_buffer`].
    Listing,
}

/// The kernel copies this much data faster than a thread wakes.
const QUICK_COPY_BYTES_MAX: usize = 64 << 10;

/// Sends the reply to one request to the kernel. Replies EIO if dropped without a reply.
pub trait Responder: Send + 'static {
    /// Returns the buffer that collects the entries of a READDIR reply. For any other request, the
    /// buffer accepts no entries.
    fn dir_buffer(&mut self) -> &mut dyn DirSink;

    /// Returns a flag that is set once the kernel interrupts this request, even if it did so before
    /// this call. Returns `None` if this FUSE loop does not receive interrupts.
    fn interrupt_flag(&mut self) -> Option<Arc<Interrupt>>;

    /// Sends `reply` to the kernel, completing the request.
    fn complete(self, reply: Reply);

    /// Sends `reply` to the kernel, taking its contents instead of moving it. Filters pass a reply
    /// on in this way, because it is too large to copy at each step.
    fn complete_in_place(self, reply: &mut Reply)
    where
        Self: Sized,
    {
        self.complete(std::mem::replace(reply, Reply::Done));
    }

    /// Returns the state from which a restarted client process can continue this request, or `None`
    /// if this FUSE loop does not support restarts.
    fn in_flight(&self) -> Option<Arc<crate::fs::InFlight>> {
        None
    }

    /// Notifies the FUSE request loop that this worker thread is about to read requests again.
    fn announce_return(&self) {}

    /// Sends `reply` to the kernel from the worker thread that has read the request. That thread
    /// must then return to the request loop without blocking: new requests wait for it instead of
    /// waking another thread.
    fn complete_and_return(self, reply: &mut Reply)
    where
        Self: Sized,
    {
        if !matches!(reply, Reply::Data(data) if data.len() > QUICK_COPY_BYTES_MAX) {
            self.announce_return();
        }
        self.complete_in_place(reply);
    }
}
