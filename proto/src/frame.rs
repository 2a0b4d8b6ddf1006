//! Data plane framing: a fixed preamble, a protobuf header and a raw payload.
//!
//! ```text
//!  0      4     5     6        8             12             16            20
//!  | MRTR | form| kind| 0 (2)  | header len  | payload len  | crc32 of   |
//!  |      |     |     |        | (LE)        | (LE)         | 0..16 and header |
//! ```
//!
//! `form` is the frame format version, currently 1. The wire version ([`crate::wire`]) separately
//! determines which messages a frame may carry. A `Hello` always uses format 1, so that every
//! release can identify the sender and explain a rejection.
//!
//! The checksum covers the preamble and the header. The payload relies on TCP and, at rest, on the
//! brick's own checks. Malformed input yields a specific error, which the reader logs once before
//! it closes the connection.

use std::io::{self, IoSlice, Read, Write};

use bytes::Bytes;

/// The first bytes of every frame, which identify a data connection. A gRPC connection starts with
/// `PRI `.
pub const MAGIC: [u8; 4] = *b"MRTR";
/// The frame format version.
const FORMAT_VERSION: u8 = 1;
/// Size of the preamble that precedes the header.
pub const PREAMBLE_BYTES: usize = 20;
/// Maximum header size. A readdir page, or a chunk of the reply cache sent to a joining replica,
/// stays below it.
pub const HEADER_BYTES_MAX: usize = 4 << 20;
/// Maximum payload size: one FUSE write of 1 MiB, plus headroom.
pub const PAYLOAD_BYTES_MAX: usize = 2 << 20;
/// Maximum number of operations in a request. An empty one takes two bytes on the wire, and hundreds
/// in memory.
pub const OPS_MAX: usize = 1 << 16;

/// The message type of a frame's header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Kind {
    /// [`crate::data::Hello`]
    Hello = 1,
    /// [`crate::data::Request`]
    Request = 2,
    /// [`crate::data::Reply`]
    Reply = 3,
    /// [`crate::data::Ordered`]
    Ordered = 4,
    /// [`crate::data::Ack`]
    Ack = 5,
    /// [`crate::data::LinkMessage`]
    Link = 6,
}

impl Kind {
    fn from_byte(byte: u8) -> Option<Self> {
        Some(match byte {
            1 => Kind::Hello,
            2 => Kind::Request,
            3 => Kind::Reply,
            4 => Kind::Ordered,
            5 => Kind::Ack,
            6 => Kind::Link,
            _ => return None,
        })
    }
}

/// The fixed part of a frame.
pub struct Preamble {
    kind: Kind,
    header_bytes: usize,
    payload_bytes: usize,
    crc: u32,
}

impl Preamble {
    /// Decodes the first bytes of a frame.
    ///
    /// # Errors
    /// If the magic number, format or kind is unknown, or the frame is too large.
    pub fn parse(bytes: &[u8; PREAMBLE_BYTES]) -> Result<Self, FrameError> {
        let words = bytes.as_chunks().0;
        if words[0] != MAGIC {
            return Err(FrameError::Magic(words[0]));
        }
        let [form, kind, ..] = words[1];
        if form != FORMAT_VERSION {
            return Err(FrameError::Form(form));
        }
        let preamble = Preamble {
            kind: Kind::from_byte(kind).ok_or(FrameError::Kind(kind))?,
            header_bytes: u32::from_le_bytes(words[2]) as usize,
            payload_bytes: u32::from_le_bytes(words[3]) as usize,
            crc: u32::from_le_bytes(words[4]),
        };
        check_lengths(preamble.header_bytes, preamble.payload_bytes)?;
        Ok(preamble)
    }

    /// Returns the size of the whole frame.
    pub fn frame_bytes(&self) -> usize {
        PREAMBLE_BYTES + self.header_bytes + self.payload_bytes
    }
}

/// A received frame whose header is not yet decoded.
#[derive(Clone, Debug)]
pub struct Frame {
    /// The message type of the header.
    pub kind: Kind,
    /// The encoded header.
    pub header: Bytes,
    /// The raw payload.
    pub payload: Bytes,
}

impl Frame {
    /// Decodes the frame's header as the protobuf message `M`.
    ///
    /// # Errors
    /// [`FrameError::Header`] if the header is not a valid `M`.
    pub fn decode<M: prost::Message + Default>(&self) -> Result<M, FrameError> {
        let mut message = M::default();
        self.decode_into(&mut message)?;
        Ok(message)
    }

    /// Decodes the header like [`Frame::decode`], into a box. A large message is then never copied.
    ///
    /// # Errors
    /// Same as [`Frame::decode`].
    pub fn decode_boxed<M: prost::Message + Default>(&self) -> Result<Box<M>, FrameError> {
        let mut message = Box::<M>::default();
        self.decode_into(&mut *message)?;
        Ok(message)
    }

    fn decode_into(&self, message: &mut impl prost::Message) -> Result<(), FrameError> {
        if self.kind == Kind::Request && self.header.len() > 2 * OPS_MAX {
            self.check_operation_count()?;
        }
        message
            .merge(self.header.clone())
            .map_err(FrameError::Header)
    }

    #[cold]
    fn check_operation_count(&self) -> Result<(), FrameError> {
        /// A [`crate::data::Request`] that takes no memory.
        #[derive(prost::Message)]
        struct Outline {
            #[prost(message, repeated, tag = "6")]
            ops: Vec<()>,
        }
        let outline: Outline =
            prost::Message::decode(&self.header[..]).map_err(FrameError::Header)?;
        match outline.ops.len() {
            ..=OPS_MAX => Ok(()),
            count => Err(FrameError::TooManyOperations(count)),
        }
    }
}

/// Why a frame could not be read or sent.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    /// The remote end closed the connection at a frame boundary.
    #[error("the connection was closed")]
    Closed,
    /// The connection failed.
    #[error("the connection failed: {0}")]
    Io(#[from] io::Error),
    /// The frame does not start with [`MAGIC`].
    #[error("not a Mortar frame: bad magic number {0:02x?}")]
    Magic([u8; 4]),
    /// The frame format version is unknown to this release.
    #[error("unknown frame format version {0}")]
    Form(u8),
    /// The two sides have no wire version in common.
    #[error("{0}")]
    Release(String),
    /// The frame kind is unknown to this release.
    #[error("unknown frame kind {0}")]
    Kind(u8),
    /// The header or the payload exceeds its size limit.
    #[error("frame too large: {header} bytes of header and {payload} bytes of payload")]
    TooLarge {
        /// The declared header size.
        header: usize,
        /// The declared payload size.
        payload: usize,
    },
    /// The first message of a connection exceeds this limit.
    #[error("the first message of the connection is larger than {0} bytes")]
    OpeningTooLarge(usize),
    /// A request exceeds [`OPS_MAX`].
    #[error("request too large: {0} operations")]
    TooManyOperations(usize),
    /// The checksum does not match.
    #[error("frame header checksum mismatch")]
    Checksum,
    /// The header is not a valid protobuf message of the expected type.
    #[error("cannot decode the frame header: {0}")]
    Header(prost::DecodeError),
}

/// Writes one frame with `message` as its header. The payload parts are sent in the same vectored
/// write, without copying.
///
/// # Errors
/// [`FrameError::Io`], or [`FrameError::TooLarge`] before anything is sent.
pub fn send<M: prost::Message>(
    to: &mut impl Write,
    kind: Kind,
    message: &M,
    payload: &[&[u8]],
) -> Result<(), FrameError> {
    let header_bytes = message.encoded_len();
    let payload_bytes: usize = payload.iter().map(|part| part.len()).sum();
    check_lengths(header_bytes, payload_bytes)?;
    let mut head = Vec::with_capacity(PREAMBLE_BYTES + header_bytes);
    head.extend_from_slice(&MAGIC);
    head.extend_from_slice(&[FORMAT_VERSION, kind as u8, 0, 0]);
    head.extend_from_slice(&(header_bytes as u32).to_le_bytes());
    head.extend_from_slice(&(payload_bytes as u32).to_le_bytes());
    head.extend_from_slice(&[0; 4]);
    message.encode_raw(&mut head);
    let checksum = checksum(&head[..16], &head[PREAMBLE_BYTES..]);
    head[16..PREAMBLE_BYTES].copy_from_slice(&checksum.to_le_bytes());
    write_all_parts(to, &head, payload)?;
    Ok(())
}

/// Reads one frame and verifies its checksum. Blocks for as long as the reader's own timeout
/// allows.
///
/// # Errors
/// [`FrameError::Closed`] on EOF at a frame boundary. After any other error the connection must be
/// closed.
pub fn receive(from: &mut impl Read) -> Result<Frame, FrameError> {
    let mut preamble = [0; PREAMBLE_BYTES];
    let first = from.read(&mut preamble)?;
    if first == 0 {
        return Err(FrameError::Closed);
    }
    from.read_exact(&mut preamble[first..])?;
    let Preamble {
        kind,
        header_bytes,
        payload_bytes,
        crc,
    } = Preamble::parse(&preamble)?;
    let mut body = vec![0; header_bytes + payload_bytes];
    from.read_exact(&mut body)?;
    if checksum(&preamble[..16], &body[..header_bytes]) != crc {
        return Err(FrameError::Checksum);
    }
    let mut header = Bytes::from(body);
    let payload = header.split_off(header_bytes);
    Ok(Frame {
        kind,
        header,
        payload,
    })
}

fn check_lengths(header: usize, payload: usize) -> Result<(), FrameError> {
    if header > HEADER_BYTES_MAX || payload > PAYLOAD_BYTES_MAX {
        return Err(FrameError::TooLarge { header, payload });
    }
    Ok(())
}

fn checksum(preamble: &[u8], header: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(preamble);
    hasher.update(header);
    hasher.finalize()
}

fn write_all_parts(to: &mut impl Write, head: &[u8], payload: &[&[u8]]) -> io::Result<()> {
    if payload.iter().all(|part| part.is_empty()) {
        return to.write_all(head);
    }
    let mut parts: Vec<IoSlice<'_>> = Vec::with_capacity(1 + payload.len());
    parts.push(IoSlice::new(head));
    parts.extend(
        payload
            .iter()
            .filter(|part| !part.is_empty())
            .map(|part| IoSlice::new(part)),
    );
    let mut left = &mut parts[..];
    while !left.is_empty() {
        match to.write_vectored(left) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => IoSlice::advance_slices(&mut left, written),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::{Hello, Role};

    fn framed(payload: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::new();
        let hello = Hello {
            session: 7,
            ..Hello::new(Role::Client)
        };
        send(&mut bytes, Kind::Hello, &hello, &[payload]).unwrap();
        bytes
    }

    #[test]
    fn frame_round_trips() {
        let bytes = framed(b"payload");
        let frame = receive(&mut &bytes[..]).unwrap();
        assert_eq!(frame.kind, Kind::Hello);
        assert_eq!(frame.decode::<Hello>().unwrap().session, 7);
        assert_eq!(&frame.payload[..], b"payload");
    }

    #[test]
    fn request_with_too_many_operations_is_not_decoded() {
        let decode = |count| {
            let header = b"\x32\x02\x32\x00".repeat(count).into();
            Frame {
                kind: Kind::Request,
                header,
                payload: Bytes::new(),
            }
            .decode::<crate::data::Request>()
        };
        assert_eq!(decode(OPS_MAX).unwrap().ops.len(), OPS_MAX);
        assert!(matches!(
            decode(OPS_MAX + 1),
            Err(FrameError::TooManyOperations(_))
        ));
    }

    #[test]
    fn malformed_input_yields_a_specific_error() {
        let good = framed(b"");
        let with = |at: usize, byte: u8| {
            let mut bytes = good.clone();
            bytes[at] = byte;
            receive(&mut &bytes[..]).unwrap_err()
        };
        assert!(matches!(with(0, b'X'), FrameError::Magic(_)));
        assert!(matches!(with(4, 9), FrameError::Form(9)));
        assert!(matches!(with(5, 99), FrameError::Kind(99)));
        assert!(matches!(with(11, 0xff), FrameError::TooLarge { .. }));
        assert!(matches!(with(15, 0xff), FrameError::TooLarge { .. }));
        assert!(matches!(with(PREAMBLE_BYTES, 0xee), FrameError::Checksum));
        assert!(matches!(receive(&mut &[][..]), Err(FrameError::Closed)));
        assert!(matches!(receive(&mut &good[..7]), Err(FrameError::Io(_))));
    }
}
