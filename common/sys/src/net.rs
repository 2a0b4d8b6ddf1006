//! TCP connections. Nagle's algorithm is always off.

mod kernel;

use std::error::Error;
use std::fmt::Debug;
use std::io::{self, IoSlice, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr};
use std::pin::Pin;
use std::time::Duration;

use hyper_util::client::legacy::connect::HttpConnector;
use tokio::io::{AsyncRead, AsyncWrite};
use tower::ServiceExt;

use crate::simulation::simulator;

/// A setting of a connection.
#[derive(Clone, Copy, Debug)]
pub enum SocketOption {
    /// A read that gets no data for this long fails with `WouldBlock`.
    ReadTimeout(Option<Duration>),
    /// A write that finds no buffer space for this long fails with `WouldBlock`.
    WriteTimeout(Option<Duration>),
    /// `TCP_USER_TIMEOUT`: the connection fails if data stays unacknowledged for this long.
    UserTimeout(Duration),
    /// The connection fails if it is idle and its other end answers no probe.
    Keepalive {
        /// The time before the first probe.
        idle: Duration,
        /// The time between probes.
        interval: Duration,
        /// The number of probes.
        probes: u32,
    },
    /// Closing discards unsent data and sends a reset.
    ResetOnClose,
}

/// One end of a blocking connection. The methods behave like the system calls of the same name.
#[allow(missing_docs)]
pub trait Stream: Debug + Send + Sync {
    fn recv(&self, into: &mut [u8]) -> io::Result<usize>;
    fn send(&self, bytes: &[u8]) -> io::Result<usize>;
    fn writev(&self, parts: &[IoSlice<'_>]) -> io::Result<usize>;
    /// Copies received bytes to `into` and returns their number, but leaves them to be read again.
    fn peek(&self, into: &mut [u8]) -> io::Result<usize>;
    /// Waits for input, an EOF or an error, and returns whether there is any.
    fn poll(&self, timeout: Option<Duration>) -> io::Result<bool>;
    /// Like [`Stream::poll`] without a timeout, for a task of an async runtime. It may end early.
    fn readable(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>>;
    fn shutdown(&self, how: Shutdown) -> io::Result<()>;
    fn set(&self, option: SocketOption) -> io::Result<()>;
    fn local_addr(&self) -> io::Result<SocketAddr>;
    fn peer_addr(&self) -> io::Result<SocketAddr>;
    /// Hands the connection to the runtime of the calling task.
    fn into_async(self: Box<Self>) -> io::Result<Box<dyn AsyncStream>>;
}

/// One end of a non-blocking connection.
pub trait AsyncStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> AsyncStream for T {}

/// An open port.
pub trait Listener: Send {
    /// Blocks until a connection arrives.
    fn accept(&self) -> io::Result<TcpStream>;
}

/// Returns the IP addresses of this host's interfaces, or an empty list if they cannot be read.
/// Testing an address with bind(2) would not work, because `ip_nonlocal_bind` allows binding any
/// address.
pub fn own_addresses() -> Vec<IpAddr> {
    if let Some(simulator) = simulator() {
        return vec![simulator.own_address()];
    }
    let interfaces = if_addrs::get_if_addrs().unwrap_or_default();
    interfaces.iter().map(if_addrs::Interface::ip).collect()
}

/// A blocking connection that one thread may read while another writes.
#[derive(Debug)]
pub struct TcpStream(pub Box<dyn Stream>);

impl TcpStream {
    /// Opens a connection.
    pub fn connect(to: SocketAddr, timeout: Duration) -> io::Result<Self> {
        match simulator() {
            Some(simulator) => simulator.connect(to, timeout).map(TcpStream),
            None => kernel::connect(to, timeout),
        }
    }
}

impl std::ops::Deref for TcpStream {
    type Target = dyn Stream;

    fn deref(&self) -> &Self::Target {
        &*self.0
    }
}

impl Read for &TcpStream {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.0.recv(into)
    }
}

impl Write for &TcpStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.send(bytes)
    }

    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.writev(parts)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Listens for TCP connections on `address`. Up to `backlog` connections wait to be accepted.
pub fn listen(address: SocketAddr, backlog: i32) -> io::Result<Box<dyn Listener>> {
    match simulator() {
        Some(simulator) => simulator.listen(address),
        None => kernel::listen(address, backlog),
    }
}

/// Connects to the host and port of the HTTP `uri`. `timeout` is divided among the host's addresses,
/// and does not cover resolving its name.
pub async fn connect_async(
    uri: http::Uri,
    timeout: Option<Duration>,
) -> Result<Box<dyn AsyncStream>, Box<dyn Error + Send + Sync>> {
    if let Some(simulator) = simulator() {
        let to = uri.authority().map_or("", |it| it.as_str()).parse()?;
        return Ok(simulator.connect_async(to, timeout).await?);
    }
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    connector.set_connect_timeout(timeout);
    Ok(Box::new(connector.oneshot(uri).await?.into_inner()))
}
