//! Decodes raw FUSE messages from the kernel into typed requests.
//!
//! The format is that of `linux/fuse.h`, protocol 7.28 to 7.45: a 40-byte header, fixed fields in
//! host byte order, NUL-terminated names, then data. The decoder validates every length, never
//! panics on any input, and has no unsafe code.

mod files;
mod namespace;

use mortar_proto::data::Caller;

use super::super::request::{Operation, Request};
use crate::cache::NodeId;

/// Size of the request header (`fuse_in_header`).
pub const HEADER_BYTES: usize = 40;
/// Unit of the header's `total_extlen` field.
const EXTENSION_UNIT_BYTES: usize = 8;

/// A decoded FUSE message from the kernel.
#[derive(Debug)]
pub struct Message<'a> {
    /// The request ID, which the reply and any INTERRUPT refer to.
    pub unique: u64,
    /// The operation and its arguments.
    pub body: Body<'a>,
}

/// The content of a FUSE message, grouped by how the loop handles it.
#[derive(Debug)]
pub enum Body<'a> {
    /// FUSE_INIT, the first message: the kernel's protocol version and capabilities.
    Init(InitIn),
    /// An ordinary request, which expects a reply.
    Request(Request<'a>),
    /// A READDIR or READDIRPLUS request, with the size of the kernel's reply buffer.
    ReadDir(Request<'a>, DirBuffer),
    /// FUSE_INTERRUPT: the caller of the request with this ID received a signal. No reply.
    Interrupt(u64),
    /// FUSE_FORGET: decrements an inode's lookup count by this amount. No reply.
    Forget(NodeId, u64),
    /// FUSE_BATCH_FORGET: decrements the lookup counts of several inodes. No reply.
    BatchForget(Forgets<'a>),
    /// FUSE_DESTROY, the last message: the file system is unmounted.
    Destroy,
}

/// Size and format of the kernel's reply buffer for a READDIR or READDIRPLUS.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DirBuffer {
    /// Buffer size in bytes.
    pub bytes: u32,
    /// Whether entries include attributes (READDIRPLUS).
    pub plus: bool,
}

/// The arguments of FUSE_INIT (`fuse_init_in`).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct InitIn {
    /// Major protocol version; always 7 in practice.
    pub major: u32,
    /// Newest minor protocol version that the kernel supports.
    pub minor: u32,
    /// The kernel's maximum read-ahead in bytes.
    pub max_readahead: u32,
    /// Offered capabilities: `flags` in the low 32 bits, `flags2` in the high 32 bits.
    pub flags: u64,
}

/// The undecoded (node ID, lookup count) pairs of a BATCH_FORGET message.
#[derive(Clone, Copy, Debug)]
pub struct Forgets<'a>(&'a [u8]);

impl Forgets<'_> {
    const PAIR_BYTES: usize = 16;

    /// Iterates over the (node ID, lookup count) pairs of the BATCH_FORGET message.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, u64)> {
        self.0.chunks_exact(Self::PAIR_BYTES).filter_map(|pair| {
            let mut fields = Fields(pair);
            Some((NodeId(fields.u64().ok()?), fields.u64().ok()?))
        })
    }
}

/// The reason why a FUSE message could not be decoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DecodeError {
    /// The message is shorter than a request header.
    #[error("the message has only {0} bytes, less than a FUSE request header")]
    NoHeader(usize),
    /// The length in the header differs from the number of bytes read.
    #[error("read {bytes_read} bytes, but the FUSE request header gives a length of {header_len}")]
    Length {
        /// Number of bytes read from the device.
        bytes_read: usize,
        /// Length given in the header.
        header_len: u32,
    },
    /// The message ends in the middle of its fields.
    #[error("the FUSE request is too short for its opcode")]
    Short,
    /// A name is empty or not NUL-terminated.
    #[error("a name in the FUSE request is empty or not NUL-terminated")]
    Name,
    /// An enumerated field has an invalid value.
    #[error("a field of the FUSE request has an invalid value")]
    Field,
}

/// Returns the request ID (`unique`) from a raw message's header, or `None` if `bytes` is too
/// short. Allows an error reply to a request that cannot be decoded.
pub fn unique_of(bytes: &[u8]) -> Option<u64> {
    let mut fields = Fields(bytes);
    fields.u32().ok()?;
    fields.u32().ok()?;
    fields.u64().ok()
}

/// Returns the length from a raw message's header.
pub fn len_of(bytes: &[u8]) -> Option<u32> {
    Fields(bytes).u32().ok()
}

/// Returns the opcode from a raw message's header, or `None` if `bytes` is too short.
pub fn opcode_of(bytes: &[u8]) -> Option<u32> {
    let mut fields = Fields(bytes);
    fields.u32().ok()?;
    fields.u32().ok()
}

/// Returns the ID of a raw message, if the kernel expects a reply to it.
pub fn awaited_unique(bytes: &[u8]) -> Option<u64> {
    unique_of(bytes)
        .filter(|_| !matches!(opcode_of(bytes), Some(FORGET | BATCH_FORGET | INTERRUPT)))
}

/// Decodes one FUSE message. `bytes` is the result of a single read from /dev/fuse.
///
/// # Errors
/// [`DecodeError`] if the message is malformed.
pub fn decode(bytes: &[u8]) -> Result<Message<'_>, DecodeError> {
    let no_header = DecodeError::NoHeader(bytes.len());
    if bytes.len() < HEADER_BYTES {
        return Err(no_header);
    }
    let mut fields = Fields(bytes);
    let header_len = fields.u32()?;
    if header_len as usize != bytes.len() {
        let bytes_read = bytes.len();
        return Err(DecodeError::Length {
            bytes_read,
            header_len,
        });
    }
    let opcode = fields.u32()?;
    let unique = fields.u64()?;
    let node = NodeId(fields.u64()?);
    let caller = Caller {
        uid: fields.u32()?,
        gid: fields.u32()?,
        pid: fields.u32()?,
        umask: 0,
    };
    let extensions = usize::from(fields.u16()?) * EXTENSION_UNIT_BYTES;
    fields.u16()?;
    let body_bytes = fields.0.len().checked_sub(extensions);
    let fields = Fields(&fields.0[..body_bytes.ok_or(DecodeError::Short)?]);
    let body = body(opcode, Header { node, caller }, fields)?;
    Ok(Message { unique, body })
}

/// The header fields common to all requests: the target inode and the caller.
#[derive(Clone, Copy)]
struct Header {
    node: NodeId,
    caller: Caller,
}

impl Header {
    fn request<'a>(self, op: Operation<'a>) -> Request<'a> {
        let Header { node, caller } = self;
        Request { caller, node, op }
    }

    /// Returns the header with the caller's umask set, for requests that create an inode.
    fn with_umask(self, umask: u32) -> Header {
        let caller = Caller {
            umask,
            ..self.caller
        };
        Header { caller, ..self }
    }
}

fn body<'a>(opcode: u32, head: Header, mut fields: Fields<'a>) -> Result<Body<'a>, DecodeError> {
    Ok(match opcode {
        INIT => Body::Init(init(&mut fields)?),
        DESTROY => Body::Destroy,
        INTERRUPT => Body::Interrupt(fields.u64()?),
        FORGET => Body::Forget(head.node, fields.u64()?),
        BATCH_FORGET => Body::BatchForget(forgets(&mut fields)?),
        READDIR | READDIRPLUS => files::read_dir(opcode, head, &mut fields)?,
        _ => Body::Request(match namespace::decode(opcode, head, &mut fields)? {
            Some(request) => request,
            None => files::decode(opcode, head, &mut fields)?,
        }),
    })
}

fn init(fields: &mut Fields<'_>) -> Result<InitIn, DecodeError> {
    const INIT_EXT: u64 = 1 << 30;
    let (major, minor) = (fields.u32()?, fields.u32()?);
    let (max_readahead, low) = (fields.u32()?, u64::from(fields.u32()?));
    let high = match low & INIT_EXT {
        0 => 0,
        _ => u64::from(fields.u32()?),
    };
    Ok(InitIn {
        major,
        minor,
        max_readahead,
        flags: low | high << 32,
    })
}

fn forgets<'a>(fields: &mut Fields<'a>) -> Result<Forgets<'a>, DecodeError> {
    let count = fields.u32()? as usize;
    fields.u32()?;
    let bytes = count
        .checked_mul(Forgets::PAIR_BYTES)
        .ok_or(DecodeError::Short)?;
    fields.bytes(bytes).map(Forgets)
}

/// A cursor over the undecoded remainder of a message.
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    fn bytes(&mut self, len: usize) -> Result<&'a [u8], DecodeError> {
        let (taken, rest) = self.0.split_at_checked(len).ok_or(DecodeError::Short)?;
        self.0 = rest;
        Ok(taken)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let (taken, rest) = self.0.split_first_chunk().ok_or(DecodeError::Short)?;
        self.0 = rest;
        Ok(*taken)
    }

    fn u16(&mut self) -> Result<u16, DecodeError> {
        self.array().map(u16::from_ne_bytes)
    }

    fn u32(&mut self) -> Result<u32, DecodeError> {
        self.array().map(u32::from_ne_bytes)
    }

    fn u64(&mut self) -> Result<u64, DecodeError> {
        self.array().map(u64::from_ne_bytes)
    }

    /// Consumes a NUL-terminated string from the FUSE message, such as a file name, and returns it
    /// without the NUL. Fails if it is empty or unterminated.
    fn name(&mut self) -> Result<&'a [u8], DecodeError> {
        let end = self.0.iter().position(|byte| *byte == 0);
        let end = end.filter(|end| *end > 0).ok_or(DecodeError::Name)?;
        let name = self.bytes(end)?;
        self.bytes(1)?;
        Ok(name)
    }
}

pub const LOOKUP: u32 = 1;
pub const FORGET: u32 = 2;
pub const GETATTR: u32 = 3;
pub const SETATTR: u32 = 4;
pub const READLINK: u32 = 5;
pub const SYMLINK: u32 = 6;
pub const MKNOD: u32 = 8;
pub const MKDIR: u32 = 9;
pub const UNLINK: u32 = 10;
pub const RMDIR: u32 = 11;
pub const RENAME: u32 = 12;
pub const LINK: u32 = 13;
pub const OPEN: u32 = 14;
pub const READ: u32 = 15;
pub const WRITE: u32 = 16;
pub const STATFS: u32 = 17;
pub const RELEASE: u32 = 18;
pub const FSYNC: u32 = 20;
pub const SETXATTR: u32 = 21;
pub const GETXATTR: u32 = 22;
pub const LISTXATTR: u32 = 23;
pub const REMOVEXATTR: u32 = 24;
pub const FLUSH: u32 = 25;
pub const INIT: u32 = 26;
pub const OPENDIR: u32 = 27;
pub const READDIR: u32 = 28;
pub const RELEASEDIR: u32 = 29;
pub const FSYNCDIR: u32 = 30;
pub const GETLK: u32 = 31;
pub const SETLK: u32 = 32;
pub const SETLKW: u32 = 33;
pub const ACCESS: u32 = 34;
pub const CREATE: u32 = 35;
pub const INTERRUPT: u32 = 36;
pub const DESTROY: u32 = 38;
pub const IOCTL: u32 = 39;
pub const BATCH_FORGET: u32 = 42;
pub const FALLOCATE: u32 = 43;
pub const READDIRPLUS: u32 = 44;
pub const RENAME2: u32 = 45;
pub const LSEEK: u32 = 46;
pub const COPY_FILE_RANGE: u32 = 47;
pub const TMPFILE: u32 = 51;
