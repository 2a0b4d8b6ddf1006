//! Opens a data connection to another peer: name resolution, TCP connect and Hello exchange.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mortar_common::{Incarnation, PeerId};
use mortar_net::tls::Protocol;
use mortar_net::{Dialer, Socket};
use mortar_proto::data::{Hello, Role};
use mortar_proto::frame::{self, FrameError, Kind};
use mortar_proto::wire;
use mortar_sys::net::TcpStream;
use mortar_sys::{Mutex, Signal};

/// Timeout of the TCP connect and of each step of the Hello exchange.
pub const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_000);

/// Address of a remote peer, and the local identity to present to it.
#[derive(Clone, Debug)]
pub struct ConnectTarget {
    /// Host name or IP address of the remote peer.
    pub host: String,
    /// TCP port of the remote peer.
    pub port: u32,
    /// ID of the local peer.
    pub from_peer: PeerId,
    /// Incarnation of the local brickd process.
    pub from_process: Incarnation,
    /// The credentials to present.
    pub dialer: Dialer,
}

impl ConnectTarget {
    /// Builds the Hello handshake message, with the local peer's identity, for a connection of type
    /// `role`. The caller fills in the role-specific fields.
    pub fn hello(&self, role: Role) -> Hello {
        Hello {
            from_peer: self.from_peer.0,
            from_incarnation: self.from_process.0,
            ..Hello::new(role)
        }
    }
}

/// Connects to a peer, trying each of its addresses, sends `hello` and checks protocol
/// compatibility. Returns the connection and the peer's Hello reply, which may hold a refusal.
///
/// # Errors
/// [`FrameError::Io`] with the last address's error if none works; `ConnectionRefused` means that
/// nothing listens there. [`FrameError::Release`] if the two releases are incompatible. Also fails
/// on a malformed reply.
pub fn open(target: &ConnectTarget, hello: &Hello) -> Result<(Socket, Hello), FrameError> {
    let mut last = io::Error::new(
        io::ErrorKind::NotFound,
        format!("host {} does not resolve to any address", target.host),
    );
    for address in resolve(&target.host, target.port)? {
        match open_at(address, &target.dialer, hello) {
            Ok((connection, reply)) => {
                let us = match hello.role() {
                    Role::Client => "the client",
                    _ => "this host",
                };
                wire::negotiate(
                    (us, &hello.version_support()),
                    (&target.host, &reply.version_support()),
                )
                .map_err(FrameError::Release)?;
                return Ok((connection, reply));
            }
            Err(FrameError::Io(error)) => last = error,
            Err(other) => return Err(other),
        }
    }
    Err(last.into())
}

/// Opens a TCP connection to a peer, and sends nothing.
///
/// # Errors
/// The last address's error if none works.
pub fn connect(target: &ConnectTarget) -> io::Result<Socket> {
    let mut connected = Err(io::ErrorKind::NotFound.into());
    for address in resolve(&target.host, target.port)? {
        connected = connected.or_else(|_| connect_to(address));
    }
    connected
}

fn connect_to(address: SocketAddr) -> io::Result<Socket> {
    TcpStream::connect(address, CONNECT_TIMEOUT).map(Socket::from)
}

fn open_at(
    address: SocketAddr,
    dialer: &Dialer,
    hello: &Hello,
) -> Result<(Socket, Hello), FrameError> {
    let connection = connect_to(address)?;
    connection.set_read_timeout(Some(CONNECT_TIMEOUT))?;
    connection.set_write_timeout(Some(CONNECT_TIMEOUT))?;
    let began = mortar_sys::now();
    let mut connection = dialer.start(connection, Protocol::Data, &|| {
        began.elapsed() >= CONNECT_TIMEOUT
    })?;
    frame::send(&mut connection, Kind::Hello, hello, &[])?;
    let reply = frame::receive(&mut connection)?;
    let reply = reply.decode()?;
    connection.set_read_timeout(None)?;
    connection.set_write_timeout(None)?;
    Ok((connection, reply))
}

fn resolve(host: &str, port: u32) -> io::Result<Vec<SocketAddr>> {
    let port = u16::try_from(port)
        .map_err(|_| io::Error::new(io::ErrorKind::InvalidInput, format!("invalid port {port}")))?;
    Ok((host, port).to_socket_addrs()?.collect())
}

/// Stop flag with an interruptible sleep.
#[derive(Default)]
pub struct StopFlag {
    is_set: AtomicBool,
    /// Held while the flag is set, and from its check to the wait, so that no wakeup is lost.
    sleepers: Mutex<()>,
    woken: Signal,
}

impl StopFlag {
    /// Sets this stop flag, and wakes all threads that are sleeping on it.
    pub fn stop(&self) {
        let sleepers = self.sleepers.lock();
        self.is_set.store(true, Ordering::SeqCst);
        drop(sleepers);
        self.woken.notify_all();
    }

    /// Returns whether the stop flag is set.
    pub fn is_stopped(&self) -> bool {
        self.is_set.load(Ordering::SeqCst)
    }

    /// Sleeps for `time` or until the stop flag is set. Returns whether the flag is set.
    pub fn sleep(&self, time: Duration) -> bool {
        let sleepers = self.sleepers.lock();
        let _sleepers = self
            .woken
            .wait_timeout_while(sleepers, time, |()| !self.is_stopped());
        self.is_stopped()
    }
}
