//! Encodes replies and notifications in the format of `linux/fuse.h`.

#![expect(clippy::host_endian_bytes, reason = "FUSE uses the host's byte order")]

use std::time::Duration;

use bytes::Bytes;
use mortar_common::name::NAME_BYTES_MAX;
use mortar_proto::data::{Lock, StatFs};

use super::decode::DirBuffer as ListingRoom;
use crate::cache::{Attrs, NodeId};
use crate::fs::invalidations::PageRange;
use crate::fs::{AddOutcome, DirSink, Entry, ListedEntry, PageCacheMode};
use crate::kernel::convert::{device_to_kernel, lock_type_to_kernel};
use crate::kernel::reply::{BLOCK_BYTES, GENERATION, Reply};

/// Size of the reply header (`fuse_out_header`).
const HEADER_BYTES: usize = 16;
/// Maximum size of a reply without its data: the entry and open structures of CREATE.
const FIXED_BYTES_MAX: usize = HEADER_BYTES + 128 + 16;
/// Maximum size of one readdir reply, however large the kernel's buffer is.
const LISTING_BYTES_MAX: usize = 1 << 20;
/// Alignment of directory entries in a readdir reply.
const ALIGN_BYTES: usize = 8;
/// Sizes of a `fuse_dirent` without its name, and of the `fuse_entry_out` that precedes it in
/// READDIRPLUS.
const DIRENT_BYTES: usize = 24;
const ENTRY_BYTES: usize = 128;

/// An encoded message to the kernel, in two parts for writev.
#[derive(Debug)]
pub struct Outgoing {
    /// The header and fixed-size fields.
    pub head: Vec<u8>,
    /// The variable-length payload.
    pub data: Bytes,
}

/// The directory entries encoded so far for a READDIR or READDIRPLUS reply.
#[derive(Debug)]
pub struct Listing {
    buffer: ListingRoom,
    bytes: Vec<u8>,
}

impl Listing {
    /// Creates an empty readdir reply with the format and size limit that the kernel requested. The
    /// size is capped at 1 MiB.
    pub fn new(buffer: ListingRoom) -> Self {
        let bytes = Vec::with_capacity((buffer.bytes as usize).min(LISTING_BYTES_MAX));
        Listing { buffer, bytes }
    }

    /// Returns a zero-capacity placeholder for requests other than readdir. It accepts no entries.
    pub fn none() -> Self {
        Listing::new(ListingRoom {
            bytes: 0,
            plus: false,
        })
    }
}

impl DirSink for Listing {
    fn add(&mut self, entry: ListedEntry<'_>) -> AddOutcome {
        let inode_bytes = if self.buffer.plus { ENTRY_BYTES } else { 0 };
        let size = (inode_bytes + DIRENT_BYTES + entry.name.len()).next_multiple_of(ALIGN_BYTES);
        let end = self.bytes.len() + size;
        if end > (self.buffer.bytes as usize).min(LISTING_BYTES_MAX) {
            return AddOutcome::Full;
        }
        let mut out = Encoder(&mut self.bytes);
        if self.buffer.plus {
            // Node ID 0 marks an entry without attributes.
            let (node, attrs) = entry.plus.unwrap_or((NodeId(0), Attrs::default()));
            out.entry(&Entry {
                node,
                attrs,
                entry_timeout: entry.timeout,
                attr_timeout: entry.timeout,
            });
        }
        out.u64(entry.ino);
        out.u64(entry.cookie);
        out.u32(entry.name.len() as u32);
        out.u32((entry.kind & libc::S_IFMT) >> 12);
        self.bytes.extend_from_slice(entry.name);
        self.bytes.resize(end, 0);
        AddOutcome::Added
    }
}

/// Encodes `reply` for the request with ID `unique`. The directory entries in `listing` are used
/// only for [`Reply::Listing`].
pub fn reply_message(unique: u64, reply: Reply, listing: Listing) -> Outgoing {
    let errno = match &reply {
        Reply::Error(error) => error.errno(),
        Reply::NoIoctl => libc::ENOTTY,
        _ => 0,
    };
    let mut head = Vec::with_capacity(FIXED_BYTES_MAX);
    let mut out = Encoder(&mut head);
    out.header(-errno, unique);
    let mut data = Bytes::new();
    match reply {
        Reply::Error(_) | Reply::NoIoctl | Reply::Done => {}
        Reply::Entry(entry) => out.entry(&entry),
        Reply::NegativeEntry(entry_timeout) => out.entry(&Entry {
            node: NodeId(0),
            attrs: Attrs::default(),
            entry_timeout,
            attr_timeout: Duration::ZERO,
        }),
        Reply::Attrs(attrs, timeout) => {
            out.u64(timeout.as_secs());
            out.u32(timeout.subsec_nanos());
            out.u32(0);
            out.attrs(&attrs);
        }
        Reply::Data(bytes) => data = bytes,
        Reply::Opened { handle, pages } => out.open(handle, page_flags(pages)),
        Reply::DirOpened { handle } => out.open(handle, 0),
        Reply::Created {
            entry,
            handle,
            pages,
        } => {
            out.entry(&entry);
            out.open(handle, page_flags(pages));
        }
        Reply::Written(bytes) | Reply::Len(bytes) => {
            out.u32(bytes);
            out.u32(0);
        }
        Reply::StatFs(sizes) => out.statfs(&sizes),
        Reply::Lock(lock) => out.lock(&lock),
        Reply::Offset(offset) => out.u64(offset as u64),
        Reply::Listing => data = listing.bytes.into(),
    }
    finish_message(head, data)
}

/// The reply to FUSE_INIT (`fuse_init_out`).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(missing_docs)] // Named as in fuse_init_out.
pub struct InitOut {
    pub major: u32,
    pub minor: u32,
    pub max_readahead: u32,
    pub flags: u64,
    pub max_background: u16,
    pub congestion_threshold: u16,
    pub max_write: u32,
    pub time_gran: u32,
    pub max_pages: u16,
}

/// Encodes the reply to the FUSE_INIT request with ID `unique`.
pub fn init(unique: u64, init: &InitOut) -> Outgoing {
    /// Trailing 32-bit words of `fuse_init_out` that this loop leaves zero.
    const UNUSED_WORDS: usize = 7;
    let mut head = Vec::with_capacity(FIXED_BYTES_MAX);
    let mut out = Encoder(&mut head);
    out.header(0, unique);
    out.u32(init.major);
    out.u32(init.minor);
    out.u32(init.max_readahead);
    out.u32(init.flags as u32);
    out.u16(init.max_background);
    out.u16(init.congestion_threshold);
    out.u32(init.max_write);
    out.u32(init.time_gran);
    out.u16(init.max_pages);
    out.u16(0);
    out.u32((init.flags >> 32) as u32);
    for _ in 0..UNUSED_WORDS {
        out.u32(0);
    }
    finish_message(head, Bytes::new())
}

/// An unsolicited cache invalidation for the kernel.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Notification<'a> {
    /// Invalidates an inode's attributes and, if `pages` is set, that range of its page cache.
    InvalidateInode {
        node: NodeId,
        pages: Option<PageRange>,
    },
    /// Invalidates the dentry `name` in the directory `parent`.
    InvalidateEntry { parent: NodeId, name: &'a [u8] },
    /// Stores a zero in the page cache.
    StoreByte { node: NodeId, offset: u64 },
}

/// Encodes a FUSE notification.
pub fn notification(note: &Notification<'_>) -> Outgoing {
    const INVAL_INODE: i32 = 2;
    const INVAL_ENTRY: i32 = 3;
    const STORE: i32 = 4;
    let mut head = Vec::with_capacity(FIXED_BYTES_MAX);
    let mut out = Encoder(&mut head);
    let data = match *note {
        Notification::StoreByte { node, offset } => {
            out.header(STORE, 0);
            out.u64(node.0);
            out.u64(offset);
            // The length, and padding.
            out.u32(1);
            out.u32(0);
            Bytes::from_static(&[0])
        }
        Notification::InvalidateInode { node, pages } => {
            out.header(INVAL_INODE, 0);
            out.u64(node.0);
            // A negative offset invalidates only the attributes, not the pages.
            out.u64(pages.map_or(u64::MAX, |range| range.offset));
            out.u64(pages.map_or(0, |range| range.len));
            Bytes::new()
        }
        Notification::InvalidateEntry { parent, name } => {
            out.header(INVAL_ENTRY, 0);
            out.u64(parent.0);
            out.u32(name.len() as u32);
            out.u32(0);
            Bytes::from([name, &[0]].concat())
        }
    };
    finish_message(head, data)
}

/// Completes a message by writing its total length (`head` plus `data`) into the header.
fn finish_message(mut head: Vec<u8>, data: Bytes) -> Outgoing {
    let len = (head.len() + data.len()) as u32;
    head[..4].copy_from_slice(&len.to_ne_bytes());
    Outgoing { head, data }
}

fn page_flags(pages: PageCacheMode) -> u32 {
    match pages {
        PageCacheMode::Discard => 0,
        PageCacheMode::Keep => KEEP_CACHE,
        PageCacheMode::Direct => DIRECT_IO,
    }
}

const DIRECT_IO: u32 = 1 << 0;
const KEEP_CACHE: u32 = 1 << 1;

struct Encoder<'a>(&'a mut Vec<u8>);

impl Encoder<'_> {
    fn u16(&mut self, value: u16) {
        self.0.extend_from_slice(&value.to_ne_bytes());
    }

    fn u32(&mut self, value: u32) {
        self.0.extend_from_slice(&value.to_ne_bytes());
    }

    fn u64(&mut self, value: u64) {
        self.0.extend_from_slice(&value.to_ne_bytes());
    }

    /// Appends a `fuse_out_header` with a zero length, which [`finish_message`] fills in later. `error`
    /// is a negated errno, 0 for success, or a notification code.
    fn header(&mut self, error: i32, unique: u64) {
        self.u32(0);
        self.0.extend_from_slice(&error.to_ne_bytes());
        self.u64(unique);
    }

    fn entry(&mut self, entry: &Entry) {
        self.u64(entry.node.0);
        self.u64(GENERATION);
        self.u64(entry.entry_timeout.as_secs());
        self.u64(entry.attr_timeout.as_secs());
        self.u32(entry.entry_timeout.subsec_nanos());
        self.u32(entry.attr_timeout.subsec_nanos());
        self.attrs(&entry.attrs);
    }

    fn attrs(&mut self, attrs: &Attrs) {
        self.u64(attrs.ino);
        self.u64(attrs.size);
        self.u64(attrs.blocks);
        for time in [&attrs.atime, &attrs.mtime, &attrs.ctime] {
            self.u64(time.secs as u64);
        }
        for time in [&attrs.atime, &attrs.mtime, &attrs.ctime] {
            self.u32(time.nanos);
        }
        self.u32(attrs.mode);
        self.u32(attrs.nlink);
        self.u32(attrs.uid);
        self.u32(attrs.gid);
        self.u32(device_to_kernel(attrs.rdev));
        self.u32(BLOCK_BYTES);
        self.u32(0);
    }

    fn open(&mut self, handle: u64, flags: u32) {
        self.u64(handle);
        self.u32(flags);
        self.u32(0);
    }

    fn statfs(&mut self, sizes: &StatFs) {
        let block_bytes = u32::try_from(sizes.block_size).unwrap_or(4096);
        self.u64(sizes.blocks);
        self.u64(sizes.blocks_free);
        self.u64(sizes.blocks_available);
        self.u64(sizes.files);
        self.u64(sizes.files_free);
        self.u32(block_bytes);
        self.u32(NAME_BYTES_MAX as u32);
        self.u32(block_bytes);
        // Padding and spare fields.
        for _ in 0..7 {
            self.u32(0);
        }
    }

    fn lock(&mut self, lock: &Lock) {
        self.u64(lock.start);
        self.u64(lock.end);
        self.u32(lock_type_to_kernel(lock.r#type()) as u32);
        self.u32(lock.pid);
    }
}
