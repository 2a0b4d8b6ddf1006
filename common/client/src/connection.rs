//! A blocking TCP connection from a client to a brick, with one request in flight at a time.

use std::io::{self, BufReader, IoSlice, Read, Write};
use std::net::{SocketAddr, ToSocketAddrs};
use std::num::NonZeroU64;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use mortar_common::{BrickId, Incarnation};
use mortar_net::tls::Protocol;
use mortar_net::{Dialer, Socket};
use mortar_proto::data::{Hello, PageCache, Reply, Request, Role};
use mortar_proto::frame::{self, FrameError, Kind};
use mortar_proto::wire;
use mortar_sys::ProcessLocal;
use mortar_sys::net::{SocketOption, TcpStream};

use crate::view::{BrickAddress, Host};

/// Timeout for the TCP connect to one address of a host.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for the brick's `Hello` after the TCP connection is established.
pub const HELLO_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which the caller's cancellation callback is polled while waiting for a reply.
pub const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Reply timeout on a relayed connection. It is needed because the relay host may hang while its
/// kernel keeps acknowledging data. A request that is merely slow is retried, and the primary
/// recognizes the retry as in flight.
const RELAY_TIMEOUT: Duration = Duration::from_secs(3);
/// How often the retries of one request double [`RELAY_TIMEOUT`].
const RELAY_DOUBLINGS_MAX: u32 = 4;
/// `TCP_USER_TIMEOUT`: the kernel aborts a connection whose data stays unacknowledged this long.
const USER_TIMEOUT: Duration = Duration::from_secs(5);
/// TCP keepalive idle time. After it, [`KEEPALIVE_PROBES`] probes are sent at intervals of one second.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(2);
const KEEPALIVE_PROBES: u32 = 3;
/// Size of the read buffer, chosen so that a small reply takes one system call.
const READ_BUFFER_BYTES: usize = 8 << 10;

/// The reason why connecting to a brick failed or a request got no reply.
#[derive(Debug, thiserror::Error)]
pub enum ConnectionError {
    /// The connection could not be established, so no request was sent.
    #[error("cannot connect to {address}: {source}")]
    Connect {
        /// The remote address, as `HOST:PORT`.
        address: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The brick rejected the handshake, is not the expected brick, or violated the protocol.
    #[error("the connection to {address} was rejected: {reason}")]
    Refused {
        /// The remote address, as `HOST:PORT`.
        address: String,
        /// Human-readable reason for the rejection.
        reason: String,
    },
    /// The host runs a release with which this client cannot work.
    #[error("{refusal}")]
    Incompatible {
        /// Names both releases, and the host to upgrade.
        refusal: String,
    },
    /// The host is at a limit on clients.
    #[error("the connection to {address} was rejected: {reason}")]
    Overloaded {
        /// The remote address, as `HOST:PORT`.
        address: String,
        /// The limit, and how to raise it.
        reason: String,
    },
    /// The volume's access control does not allow this client to mount it.
    #[error("{address} denied access to this client: {reason}")]
    NotAllowed {
        /// The remote address, as `HOST:PORT`.
        address: String,
        /// The reason given by the brick.
        reason: String,
    },
    /// The connection broke. The request may or may not have been executed.
    #[error("{address}: {source}")]
    Broken {
        /// The remote address, as `HOST:PORT`.
        address: String,
        /// The I/O or framing error.
        source: FrameError,
    },
    /// The caller cancelled the wait for the reply, or the relay timed out.
    #[error("{address} did not reply")]
    Cancelled {
        /// The remote address, as `HOST:PORT`.
        address: String,
    },
}

impl ConnectionError {
    /// Returns whether the brick could not be reached, so that relaying through another host might
    /// succeed. True for a failed TCP connect or an I/O failure in the handshake, except
    /// `ECONNREFUSED`.
    pub fn is_unreachable(&self) -> bool {
        matches!(self, ConnectionError::Connect { source, .. }
            if source.kind() != io::ErrorKind::ConnectionRefused)
    }

    /// Returns whether a running host has turned this client away, other than by access control.
    pub fn is_rejection(&self) -> bool {
        matches!(
            self,
            ConnectionError::Refused { .. }
                | ConnectionError::Incompatible { .. }
                | ConnectionError::Overloaded { .. }
        )
    }
}

/// Cancellation callback, polled every [`POLL_INTERVAL`] while waiting for a reply. Returning `true` ends
/// the wait.
pub type ShouldCancel<'a> = &'a dyn Fn() -> bool;

/// A connection to a brick that has completed the handshake and carries the requests of one
/// session.
#[derive(Debug)]
pub struct Connection {
    reader: BufReader<Socket>,
    address: String,
    /// Whether another host relays the traffic. If so, a timeout does not imply that the brick is
    /// unresponsive.
    is_relayed: bool,
    relay_timeout: Duration,
    /// Page cache ids from the handshake: the brick's own, then those of its in-sync replicas.
    page_caches: Vec<PageCache>,
    clock: BrickClock,
}

/// A reading of a brick's clock, and when it arrived on this host's.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BrickClock {
    /// 0 if the brick's message had no reading.
    pub read_ms: u64,
    pub received_ms: u64,
}

impl BrickClock {
    pub fn received(read_ms: u64) -> Self {
        BrickClock {
            read_ms,
            received_ms: mortar_sys::now_ms(),
        }
    }

    /// Returns by how many milliseconds the brick's clock is ahead of this host's.
    pub fn offset_ms(self) -> i64 {
        self.read_ms.wrapping_sub(self.received_ms) as i64
    }
}

impl Connection {
    /// Connects directly to a brick and performs the handshake. `volume` is the 16-byte volume id
    /// and `session` the session id.
    ///
    /// # Errors
    /// Returns [`ConnectionError`] if the connect or the handshake fails. No request has been sent at that
    /// point.
    pub fn open(
        dialer: &Dialer,
        to: &BrickAddress,
        volume: &[u8],
        session: u64,
    ) -> Result<Connection, ConnectionError> {
        Connection::open_via(dialer, None, to, volume, session, &|| false)
    }

    /// Connects to the brick `to`, through the peer `relay` if one is given, and performs the
    /// handshake. `should_cancel` cancels the wait for the handshake.
    ///
    /// # Errors
    /// Returns [`ConnectionError`] if the connect or the handshake fails. No request has been sent at that
    /// point.
    pub fn open_via(
        dialer: &Dialer,
        relay: Option<&Host>,
        to: &BrickAddress,
        volume: &[u8],
        session: u64,
        should_cancel: ShouldCancel<'_>,
    ) -> Result<Connection, ConnectionError> {
        let (brick, peer) = (to.brick, relay.cloned().unwrap_or_else(|| to.peer()));
        let address = relay.map_or_else(|| to.to_string(), Host::to_string);
        let failed = |source| ConnectionError::Connect {
            address: address.clone(),
            source,
        };
        let stream = connect(&peer.name, peer.port)
            .and_then(|stream| configure_socket(&stream).map(|()| stream));
        let mut socket = Socket::from(stream.map_err(failed)?);
        let mut hello = Hello {
            to_brick: brick.0,
            session,
            ..client_hello(volume)
        };
        // With TLS, a relay needs a second round: the first with its host, the second with the brick's.
        loop {
            let deadline = mortar_sys::now() + HELLO_TIMEOUT;
            let is_late = || mortar_sys::now() >= deadline || should_cancel();
            let started = dialer
                .start(socket, Protocol::Data, &is_late)
                .map_err(failed)?;
            let mut connection = Connection {
                reader: BufReader::with_capacity(READ_BUFFER_BYTES, started),
                address: address.clone(),
                is_relayed: relay.is_some(),
                relay_timeout: RELAY_TIMEOUT,
                page_caches: Vec::new(),
                clock: BrickClock::default(),
            };
            let answer = connection.handshake(&hello, brick, &is_late)?;
            if !answer.tunnel || hello.relayed {
                return Ok(Connection {
                    page_caches: answer.page_caches,
                    clock: BrickClock::received(answer.clock_ms),
                    ..connection
                });
            }
            (socket, hello.relayed) = (connection.reader.into_inner().without_tls(), true);
        }
    }

    /// Moves this direct connection to the brick `to` of the same host, by a further handshake.
    ///
    /// # Errors
    /// Fails like [`Connection::open`].
    pub fn rebind(
        mut self,
        to: &BrickAddress,
        volume: &[u8],
        session: u64,
        should_cancel: ShouldCancel<'_>,
    ) -> Result<Connection, ConnectionError> {
        let hello = Hello {
            to_brick: to.brick.0,
            session,
            ..client_hello(volume)
        };
        let deadline = mortar_sys::now() + HELLO_TIMEOUT;
        let is_late = || mortar_sys::now() >= deadline || should_cancel();
        let answer = self.handshake(&hello, to.brick, &is_late)?;
        Ok(Connection {
            page_caches: answer.page_caches,
            clock: BrickClock::received(answer.clock_ms),
            ..self
        })
    }

    /// Sends one request and blocks until its reply arrives. Returns the reply and its payload. A
    /// brick that is shutting down may send a farewell reply instead.
    ///
    /// # Errors
    /// Fails if the connection breaks, the reply does not match the request, `should_cancel`
    /// returns `true`, or a relayed connection exceeds its timeout. The connection must then be
    /// dropped.
    pub fn exchange(
        &mut self,
        request: &Request,
        payload: &[&[u8]],
        should_cancel: ShouldCancel<'_>,
    ) -> Result<(Box<Reply>, Bytes), ConnectionError> {
        let started = mortar_sys::now();
        let (is_relayed, timeout) = (self.is_relayed, self.relay_timeout);
        let relay_is_silent = || is_relayed && started.elapsed() >= timeout;
        let should_cancel = || relay_is_silent() || should_cancel();
        let mut retrying = RetryingIo {
            reader: &mut self.reader,
            should_cancel: &should_cancel,
        };
        let sent = frame::send(&mut retrying, Kind::Request, request, payload);
        let receive = |retrying: &mut RetryingIo<'_>| {
            let frame = frame::receive(retrying)?;
            Ok((frame.decode_boxed::<Reply>()?, frame))
        };
        let outcome = match sent {
            Ok(()) => receive(&mut retrying),
            Err(error) if is_cancelled(&error) => Err(error),
            // A brick that shuts down sends a farewell reply before its kernel rejects our data.
            Err(error) => match receive(&mut retrying) {
                Ok(answer) if answer.0.farewell => Ok(answer),
                _ => Err(error),
            },
        };
        if outcome.is_err() {
            // Close with a reset. After a plain close, the kernel would go on retransmitting the
            // request and deliver it when a network partition ends.
            let _ = self.reader.get_ref().tcp().set(SocketOption::ResetOnClose);
        }
        let (reply, frame) = outcome.map_err(|source| self.exchange_error(source))?;
        let matches_request =
            (reply.slot, reply.seq) == (request.slot, request.seq) || reply.farewell;
        if frame.kind != Kind::Reply || !matches_request {
            return Err(self.refused("the brick's reply does not match the request".to_owned()));
        }
        if !reply.results.iter().all(|it| it.has_valid_offsets()) {
            let invalid = io::Error::other("the reply has an impossible file size");
            return Err(self.exchange_error(invalid.into()));
        }
        self.clock = BrickClock::received(reply.clock_ms);
        Ok((reply, frame.payload))
    }

    pub(crate) fn clock(&self) -> BrickClock {
        self.clock
    }

    /// Converts a time on this host's clock to one on the brick's that is not later. Returns `None` if the
    /// brick's last message had no reading of its clock.
    pub fn time_at_brick(&self, local_ms: u64) -> Option<NonZeroU64> {
        let read_ms = NonZeroU64::new(self.clock.read_ms)?.get();
        let time_ms = read_ms
            .saturating_add(local_ms)
            .saturating_sub(self.clock.received_ms);
        NonZeroU64::new(time_ms.max(1))
    }

    /// Returns the page cache ids received in the handshake: first the brick's own, then those of
    /// its in-sync replicas. An id changes when that brick loses its unsynced writes, as in a
    /// reboot.
    pub fn page_caches(&self) -> &[PageCache] {
        &self.page_caches
    }

    /// Doubles the relay timeout for each of the `earlier` timeouts of the next request.
    /// Otherwise a transfer that a slow relay cannot finish in time would be repeated forever.
    pub fn scale_relay_timeout(&mut self, earlier: u32) {
        self.relay_timeout = RELAY_TIMEOUT * (1 << earlier.min(RELAY_DOUBLINGS_MAX));
    }

    /// Returns whether the connection is relayed through another host.
    pub fn is_relayed(&self) -> bool {
        self.is_relayed
    }

    /// Returns whether the remote end has neither closed this idle connection nor sent unexpected
    /// data. Does not block.
    pub fn is_open(&self) -> bool {
        self.reader.get_ref().is_idle()
    }

    fn handshake(
        &mut self,
        hello: &Hello,
        brick: BrickId,
        should_cancel: ShouldCancel<'_>,
    ) -> Result<Hello, ConnectionError> {
        let mut retrying = RetryingIo {
            reader: &mut self.reader,
            should_cancel,
        };
        let outcome = frame::send(&mut retrying, Kind::Hello, hello, &[])
            .and_then(|()| frame::receive(&mut retrying))
            .and_then(|frame| frame.decode::<Hello>().map(|hello| (frame.kind, hello)));
        let (kind, answer) = match outcome {
            Ok(outcome) => outcome,
            Err(source) => return Err(self.handshake_error(source)),
        };
        if kind != Kind::Hello {
            return Err(self.refused("the server's first frame is not a handshake".to_owned()));
        }
        let us = ("this client", &hello.version_support());
        if let Err(refusal) = wire::negotiate(us, (&self.address, &answer.version_support())) {
            return Err(ConnectionError::Incompatible { refusal });
        }
        if answer.not_allowed {
            return Err(ConnectionError::NotAllowed {
                address: self.address.clone(),
                reason: answer.refusal,
            });
        }
        if answer.overloaded {
            return Err(ConnectionError::Overloaded {
                address: self.address.clone(),
                reason: answer.refusal,
            });
        }
        if !answer.refusal.is_empty() {
            return Err(self.refused(answer.refusal));
        }
        if answer.from_brick != 0 && answer.from_brick != brick.0 {
            return Err(self.refused("a different brick is listening at this address".to_owned()));
        }
        Ok(answer)
    }

    fn refused(&self, reason: String) -> ConnectionError {
        ConnectionError::Refused {
            address: self.address.clone(),
            reason,
        }
    }

    fn handshake_error(&self, source: FrameError) -> ConnectionError {
        let source = match source {
            FrameError::Io(source) => source,
            other => io::Error::other(other.to_string()),
        };
        ConnectionError::Connect {
            address: self.address.clone(),
            source,
        }
    }

    fn exchange_error(&self, source: FrameError) -> ConnectionError {
        let address = self.address.clone();
        if is_cancelled(&source) {
            ConnectionError::Cancelled { address }
        } else {
            ConnectionError::Broken { address, source }
        }
    }
}

static IS_MOUNTED: ProcessLocal<AtomicBool> = ProcessLocal::new(AtomicBool::default);

/// Records that a host has admitted this process. From then on, no host treats it as a new mount.
pub(crate) fn record_mount() {
    IS_MOUNTED.store(true, Ordering::Relaxed);
}

/// Returns the handshake that identifies this process as a client of `volume`.
pub(crate) fn client_hello(volume: &[u8]) -> Hello {
    static PROCESS: ProcessLocal<Incarnation> = ProcessLocal::new(Incarnation::random);
    Hello {
        from_incarnation: PROCESS.0,
        mounted: IS_MOUNTED.load(Ordering::Relaxed),
        volume: Bytes::copy_from_slice(volume),
        ..Hello::new(Role::Client)
    }
}

/// Returns whether `error` is the `TimedOut` error with which [`RetryingIo`] reports that the
/// caller cancelled the wait.
fn is_cancelled(error: &FrameError) -> bool {
    matches!(error, FrameError::Io(error) if error.kind() == io::ErrorKind::TimedOut)
}

/// Resolves `host` and connects to the first of its addresses that accepts.
fn connect(host: &str, port: u16) -> io::Result<TcpStream> {
    let mut last = io::Error::new(
        io::ErrorKind::NotFound,
        "the host name resolves to no address",
    );
    let addresses: Vec<SocketAddr> = (host, port).to_socket_addrs()?.collect();
    for address in addresses {
        match TcpStream::connect(address, CONNECT_TIMEOUT) {
            Ok(stream) => return Ok(stream),
            Err(error) => last = error,
        }
    }
    Err(last)
}

fn configure_socket(stream: &TcpStream) -> io::Result<()> {
    stream.set(SocketOption::ReadTimeout(Some(POLL_INTERVAL)))?;
    stream.set(SocketOption::WriteTimeout(Some(POLL_INTERVAL)))?;
    stream.set(SocketOption::UserTimeout(USER_TIMEOUT))?;
    stream.set(SocketOption::Keepalive {
        idle: KEEPALIVE_IDLE,
        interval: Duration::from_secs(1),
        probes: KEEPALIVE_PROBES,
    })
}

/// Retries reads and writes across the socket's short timeouts until the caller cancels, so that a
/// timeout never splits a frame.
struct RetryingIo<'a> {
    reader: &'a mut BufReader<Socket>,
    should_cancel: ShouldCancel<'a>,
}

impl RetryingIo<'_> {
    fn retry_io(
        &mut self,
        mut step: impl FnMut(&mut BufReader<Socket>) -> io::Result<usize>,
    ) -> io::Result<usize> {
        loop {
            match step(self.reader) {
                Err(error)
                    if matches!(
                        error.kind(),
                        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut
                    ) =>
                {
                    if error.raw_os_error() == Some(libc::ETIMEDOUT) {
                        // The kernel aborted the connection; this is not our polling timeout.
                        return Err(io::ErrorKind::ConnectionAborted.into());
                    }
                    if (self.should_cancel)() {
                        return Err(io::ErrorKind::TimedOut.into());
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                outcome => return outcome,
            }
        }
    }
}

impl Read for RetryingIo<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.retry_io(|reader| reader.read(into))
    }
}

impl Write for RetryingIo<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.retry_io(|reader| reader.get_mut().write(bytes))
    }

    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        self.retry_io(|reader| reader.get_mut().write_vectored(parts))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use std::net::TcpListener;

    use super::*;

    /// The farewell of a stopping brick is received even though its kernel rejects the request.
    #[test]
    fn farewell_is_received_when_the_request_cannot_be_sent() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let brick = BrickAddress {
            brick: BrickId(1),
            host: "127.0.0.1".to_owned(),
            port: listener.local_addr().unwrap().port(),
        };
        let host = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let hello: Hello = frame::receive(&mut stream).unwrap().decode().unwrap();
            let answer = Hello {
                from_brick: hello.to_brick,
                ..Hello::new(Role::Client)
            };
            frame::send(&mut stream, Kind::Hello, &answer, &[]).unwrap();
            let farewell = Reply {
                farewell: true,
                ..Default::default()
            };
            frame::send(&mut stream, Kind::Reply, &farewell, &[]).unwrap();
            stream.shutdown(std::net::Shutdown::Both).unwrap();
            stream
        });
        let mut connection = Connection::open(&Dialer::default(), &brick, &[7; 16], 5).unwrap();
        let _open = host.join().unwrap();
        // Larger than the socket buffers, so the connection is reset in the middle of the send.
        let payload = vec![1; 64 << 20];
        let (reply, _) = connection
            .exchange(&Request::default(), &[&payload], &|| false)
            .unwrap();
        assert!(reply.farewell);
    }

    /// The kernel of a hung relay host keeps acknowledging data, so only the relay timeout ends the
    /// wait.
    #[test]
    fn unresponsive_relay_times_out() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let host = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let hello: Hello = frame::receive(&mut stream).unwrap().decode().unwrap();
            let answer = Hello {
                from_brick: hello.to_brick,
                ..Hello::new(Role::Client)
            };
            frame::send(&mut stream, Kind::Hello, &answer, &[]).unwrap();
            let mut rest = Vec::new();
            let closed = stream.read_to_end(&mut rest).unwrap_err();
            assert_eq!(closed.kind(), io::ErrorKind::ConnectionReset);
            rest.len()
        });
        let to = BrickAddress {
            brick: BrickId(2),
            host: "127.0.0.1".to_owned(),
            port,
        };
        let mut connection = Connection::open_via(
            &Dialer::default(),
            Some(&to.peer()),
            &to,
            &[7; 16],
            5,
            &|| false,
        )
        .unwrap();
        assert!(connection.is_relayed() && connection.is_open());
        let started = Instant::now();
        let lost = connection.exchange(&Request::default(), &[], &|| false);
        assert!(
            matches!(lost, Err(ConnectionError::Cancelled { .. })),
            "{lost:?}"
        );
        assert!((RELAY_TIMEOUT..RELAY_TIMEOUT * 3).contains(&started.elapsed()));
        drop(connection);
        assert!(host.join().unwrap() > 0, "the request was sent");
    }
}
