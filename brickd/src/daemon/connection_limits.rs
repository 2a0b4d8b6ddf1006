//! Limits incoming connections, so that file descriptors remain available for the bricks, and
//! connections for peers and administration.

use std::io;
use std::num::NonZeroU32;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use rustix::process::{Resource, getrlimit};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep};
use tonic::transport::server::{Connected, TcpConnectInfo};

/// Number of connection threads beyond those that clients may use.
const RESERVED_THREADS: usize = 4096;
/// Maximum number of HTTP/1 connections (browsers and Prometheus).
const HTTP_CONNECTIONS_MAX: usize = 128;
/// Idle timeout of an HTTP/1 connection.
const HTTP_IDLE_TIMEOUT: Duration = Duration::from_secs(90);

/// Counts open connections by the resource they use.
pub struct ConnectionLimits {
    clients_max: usize,
    clients: Arc<AtomicUsize>,
    all: Arc<AtomicUsize>,
    threads: Arc<AtomicUsize>,
    http: Arc<AtomicUsize>,
}

impl ConnectionLimits {
    pub fn new(clients_max: NonZeroU32) -> Self {
        ConnectionLimits {
            clients_max: clients_max.get() as usize,
            clients: Arc::default(),
            all: Arc::default(),
            threads: Arc::default(),
            http: Arc::default(),
        }
    }

    /// Admits a client's data connection. Clients get at most half of the process's descriptors.
    /// The error is the reason for the client's user.
    pub fn try_acquire_client(&self) -> Result<Permit, String> {
        let max = self.clients_max.min(descriptor_limit() / 2);
        Permit::try_acquire(&self.clients, max).ok_or_else(|| {
            let setting = match max < self.clients_max {
                true => "descriptor limit (LimitNOFILE)",
                false => "--max-client-connections",
            };
            format!("its limit of {max} client connections is reached; raise brickd's {setting}")
        })
    }

    /// Reserves a file descriptor for a new connection. Returns `None` if connections already use
    /// three quarters of the process's descriptor limit.
    pub fn try_acquire_descriptor(&self) -> Option<Permit> {
        Permit::try_acquire(&self.all, descriptor_limit() / 4 * 3)
    }

    pub fn try_acquire_thread(&self) -> Option<Permit> {
        Permit::try_acquire(&self.threads, self.clients_max + RESERVED_THREADS)
    }

    pub fn try_acquire_http(&self) -> Option<Permit> {
        Permit::try_acquire(&self.http, HTTP_CONNECTIONS_MAX)
    }
}

fn descriptor_limit() -> usize {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) as usize
}

/// One unit of a connection limit, released on drop.
pub struct Permit(Arc<AtomicUsize>);

impl Permit {
    fn try_acquire(count: &Arc<AtomicUsize>, max: usize) -> Option<Self> {
        let is_free = count.fetch_add(1, Ordering::Relaxed) < max;
        is_free.then_some(Permit(Arc::clone(count)))
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A gRPC or HTTP/1 connection together with the permits it holds.
pub struct ControlConnection {
    stream: TcpStream,
    _descriptor: Permit,
    /// Permit and idle timer of an HTTP/1 connection; `None` for gRPC.
    page: Option<(Permit, Pin<Box<Sleep>>)>,
}

impl ControlConnection {
    /// Wraps an accepted socket for async I/O. Must be called in a tokio runtime context.
    ///
    /// The connection holds two permits until it closes: `descriptor` counts against the limit on
    /// file descriptors, and `page` against the limit on HTTP/1 connections. `page` is `None` for
    /// gRPC. Only HTTP/1 connections get an idle timeout.
    pub fn new(
        stream: std::net::TcpStream,
        descriptor: Permit,
        page: Option<Permit>,
    ) -> io::Result<Self> {
        Ok(ControlConnection {
            stream: TcpStream::from_std(stream)?,
            _descriptor: descriptor,
            page: page.map(|permit| (permit, Box::pin(tokio::time::sleep(HTTP_IDLE_TIMEOUT)))),
        })
    }
}

impl Connected for ControlConnection {
    type ConnectInfo = TcpConnectInfo;

    fn connect_info(&self) -> TcpConnectInfo {
        self.stream.connect_info()
    }
}

impl AsyncRead for ControlConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        let Some((_, idle)) = &mut self.page else {
            return read;
        };
        if read.is_ready() {
            idle.as_mut().reset(Instant::now() + HTTP_IDLE_TIMEOUT);
            return read;
        }
        let timed_out = idle.as_mut().poll(context);
        timed_out.map(|()| Err(io::ErrorKind::TimedOut.into()))
    }
}

impl AsyncWrite for ControlConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
