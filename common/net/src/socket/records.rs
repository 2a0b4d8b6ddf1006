//! Moves TLS records between rustls and a blocking socket.
//!
//! The lock on rustls's state is never held over a socket call. Each direction has another lock, which
//! keeps its records in order and is taken first.

use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::ops::Range;

use mortar_sys::Mutex;
use mortar_sys::net::TcpStream;
use rustls::Connection;

use super::DeadlineReader;
use crate::Fingerprint;

/// Maximum number of bytes per system call. The buffers grow to this size only for bulk data.
const BUFFER_BYTES_MAX: usize = 128 << 10;
const BUFFER_BYTES_MIN: usize = 8 << 10;

/// An established TLS session.
#[derive(Debug)]
pub(super) struct Records {
    pub(super) remote_key: Option<Fingerprint>,
    state: Mutex<Connection>,
    input: Mutex<Input>,
    output: Mutex<Output>,
}

/// Received bytes. rustls itself would read 4 KiB per system call.
#[derive(Debug)]
struct Input {
    buffer: Vec<u8>,
    unread: Range<usize>,
}

/// The records of the current write.
#[derive(Debug, Default)]
struct Output {
    records: Vec<u8>,
    sent: usize,
    plaintext_bytes: usize,
}

impl Records {
    pub(super) fn handshake(
        mut state: Connection,
        mut tcp: &TcpStream,
        is_late: &dyn Fn() -> bool,
    ) -> io::Result<Self> {
        loop {
            let processed = state.process_new_packets();
            // This includes the alert after an error. A flight fits in the socket buffer.
            while state.wants_write() {
                state.write_tls(&mut tcp)?;
            }
            processed.map_err(invalid)?;
            if !state.is_handshaking() {
                break;
            }
            if state.read_tls(&mut DeadlineReader(tcp, is_late))? == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
        state.set_buffer_limit(Some(BUFFER_BYTES_MAX));
        Ok(Records {
            remote_key: crate::remote_key(&state),
            state: Mutex::new(state),
            input: Mutex::new(Input {
                buffer: vec![0; BUFFER_BYTES_MIN],
                unread: 0..0,
            }),
            output: Mutex::default(),
        })
    }

    pub(super) fn has_input(&self) -> bool {
        !self.input.lock().unread.is_empty() || !self.state.lock().wants_read()
    }

    pub(super) fn read(&self, tcp: &mut dyn Read, into: &mut [u8]) -> io::Result<usize> {
        let Input { buffer, unread } = &mut *self.input.lock();
        loop {
            let mut state = self.state.lock();
            while state.wants_read() && unread.start < unread.end {
                unread.start += state.read_tls(&mut &buffer[unread.clone()])?;
                state.process_new_packets().map_err(invalid)?;
            }
            if !state.wants_read() {
                return state.reader().read(into);
            }
            drop(state);
            if unread.end == buffer.len() {
                buffer.resize(BUFFER_BYTES_MAX, 0);
            }
            *unread = 0..tcp.read(buffer)?;
            if unread.end == 0 {
                return Ok(0);
            }
        }
    }

    /// Encrypts `parts` and writes them to `tcp`. Returns the number of bytes whose TLS records the
    /// kernel has accepted. After a timeout, the next call continues with those records.
    pub(super) fn write(&self, mut tcp: &TcpStream, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        let output = &mut *self.output.lock();
        if output.records.is_empty() {
            let mut state = self.state.lock();
            output.plaintext_bytes = state.writer().write_vectored(parts)?;
            while state.wants_write() {
                state.write_tls(&mut output.records)?;
            }
        } else if parts.iter().map(|it| it.len()).sum::<usize>() < output.plaintext_bytes {
            return Err(ErrorKind::BrokenPipe.into());
        }
        while output.sent < output.records.len() {
            output.sent += tcp.write(&output.records[output.sent..])?;
        }
        output.records.clear();
        output.sent = 0;
        Ok(output.plaintext_bytes)
    }
}

fn invalid(error: rustls::Error) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, error)
}
