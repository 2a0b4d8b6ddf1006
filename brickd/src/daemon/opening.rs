//! Waits for the opening of a new connection: its Hello frame, HTTP/2 preface, HTTP/1 request head or
//! TLS `ClientHello`.
//!
//! The opening stays in the socket buffer until it is complete. So one deadline and one size limit
//! cover all protocols, however slowly the bytes arrive.

use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use mortar_net::Socket;
use mortar_net::tls::{HANDSHAKE_RECORD, Protocol};
use mortar_proto::data::Hello;
use mortar_proto::frame::{self, FrameError, Kind, MAGIC, Preamble};
use mortar_sys::net::{SocketOption, TcpStream};
use tokio_rustls::rustls::ServerConfig;

use super::HELLO_TIMEOUT;

/// Maximum size of an opening. It must fit in the initial TCP receive window.
const OPENING_BYTES_MAX: usize = 32 << 10;
/// Polling interval for an incomplete opening. The socket stays readable, so no event signals the rest.
const PEEK_PAUSE: Duration = Duration::from_millis(5);
const PREFIXES: [(&[u8], Protocol); 4] = [
    (&MAGIC, Protocol::Data),
    (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", Protocol::Grpc),
    (b"GET ", Protocol::Http),
    (b"HEAD", Protocol::Http),
];

/// How a connection starts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Opening {
    Plaintext(Protocol),
    Tls(Protocol),
}

/// Reads the first message (Hello) of a data connection. If `tls` is given, performs the TLS
/// handshake first.
pub(super) fn receive_hello(
    connection: TcpStream,
    tls: Option<Arc<ServerConfig>>,
) -> Result<(Socket, Hello), FrameError> {
    let (began, mut socket) = (mortar_sys::now(), Socket::from(connection));
    let frame = match tls {
        None => frame::receive(&mut socket)?,
        Some(config) => {
            let is_late = || began.elapsed() >= HELLO_TIMEOUT;
            socket.set_read_timeout(Some(HELLO_TIMEOUT / 10))?;
            socket = socket.accept_tls(config, &is_late)?;
            let frame =
                frame::receive(&mut socket.reader_until(&is_late).take(OPENING_BYTES_MAX as u64))?;
            socket.set_read_timeout(None)?;
            frame
        }
    };
    match frame.kind {
        Kind::Hello => Ok((socket, frame.decode()?)),
        other => Err(FrameError::Kind(other as u8)),
    }
}

/// Waits until the first message of `connection` has fully arrived, without consuming it, and
/// returns the connection's protocol. Fails after `HELLO_TIMEOUT`.
pub(super) fn wait(connection: &TcpStream) -> Result<Opening, FrameError> {
    let deadline = mortar_sys::now() + HELLO_TIMEOUT;
    // Only the first peek can block.
    connection.set(SocketOption::ReadTimeout(Some(HELLO_TIMEOUT)))?;
    let mut buffer = vec![0; OPENING_BYTES_MAX];
    loop {
        let received = connection.peek(&mut buffer)?;
        if received == 0 {
            return Err(FrameError::Closed);
        }
        if let Some(protocol) = classify(&buffer[..received])? {
            connection.set(SocketOption::ReadTimeout(None))?;
            return Ok(protocol);
        }
        if mortar_sys::now() >= deadline {
            return Err(io::Error::from(io::ErrorKind::TimedOut).into());
        }
        mortar_sys::sleep(PEEK_PAUSE);
    }
}

/// Returns the protocol of a connection if `received` starts with a complete first message, and
/// `None` if more bytes are needed. Fails if the protocol is unknown or the message is too large.
fn classify(received: &[u8]) -> Result<Option<Opening>, FrameError> {
    if received.first() == Some(&HANDSHAKE_RECORD) {
        return match Protocol::of_client_hello(received)? {
            None if received.len() >= OPENING_BYTES_MAX => {
                Err(FrameError::OpeningTooLarge(OPENING_BYTES_MAX))
            }
            protocol => Ok(protocol.map(Opening::Tls)),
        };
    }
    let matches = |prefix: &[u8]| received.starts_with(prefix) || prefix.starts_with(received);
    let Some((prefix, protocol)) = PREFIXES.into_iter().find(|it| matches(it.0)) else {
        let byte = |at| received.get(at).copied().unwrap_or(0);
        return Err(FrameError::Magic(std::array::from_fn(byte)));
    };
    let length = match protocol {
        Protocol::Data => {
            let preamble = received.first_chunk().map(Preamble::parse).transpose()?;
            preamble.map(|it| it.frame_bytes())
        }
        Protocol::Grpc => Some(prefix.len()),
        Protocol::Http => (0..=received.len()).find(|end| {
            matches!(
                received[..*end],
                [.., b'\n', b'\n'] | [.., b'\n', b'\r', b'\n']
            )
        }),
    };
    let needed = length.unwrap_or(received.len() + 1);
    if needed > OPENING_BYTES_MAX {
        return Err(FrameError::OpeningTooLarge(OPENING_BYTES_MAX));
    }
    Ok((needed <= received.len()).then_some(Opening::Plaintext(protocol)))
}

#[cfg(test)]
mod tests {
    use mortar_proto::data::{Hello, Role};
    use mortar_proto::frame::{self, Kind, PREAMBLE_BYTES};

    use super::*;

    fn hello(payload: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::new();
        frame::send(
            &mut bytes,
            Kind::Hello,
            &Hello::new(Role::Client),
            &[payload],
        )
        .unwrap();
        bytes
    }

    #[test]
    fn opening_is_complete_with_its_last_byte() {
        for (opening, protocol) in [
            (&hello(b"")[..], Protocol::Data),
            PREFIXES[1],
            (b"GET / HTTP/1.1\r\nHost: a\r\n\r\n", Protocol::Http),
            (b"HEAD / HTTP/1.0\n\n", Protocol::Http),
        ] {
            let sent = [opening, b"next"].concat();
            for length in 1..=sent.len() {
                let expected = (length >= opening.len()).then_some(Opening::Plaintext(protocol));
                assert_eq!(classify(&sent[..length]).unwrap(), expected);
            }
        }
    }

    #[test]
    fn oversized_opening_is_refused_before_it_is_complete() {
        let head = [&b"GET "[..], &[b'a'; OPENING_BYTES_MAX - 4]].concat();
        for start in [&head[..], &hello(&head)[..PREAMBLE_BYTES]] {
            assert!(matches!(
                classify(start),
                Err(FrameError::OpeningTooLarge(_))
            ));
        }
    }
}
