//! A gRPC or HTTP/1 connection, as the listener hands it to the control plane's server.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use brickd_registry::auth::{Authenticator, Registration, Transport};
use mortar_sys::net::{AsyncStream, TcpStream};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep, timeout_at};
use tokio_rustls::TlsAcceptor;
use tonic::transport::server::{Connected, TcpConnectInfo};

use super::HELLO_TIMEOUT;
use super::connection_limits::Permit;

/// Idle timeout of an HTTP/1 connection.
const HTTP_IDLE_TIMEOUT: Duration = Duration::from_secs(90);

/// The origin of a request on the TCP port.
#[derive(Clone)]
pub struct Caller {
    pub tcp: TcpConnectInfo,
    pub registration: Arc<Registration>,
}

/// A connection together with the permits it holds.
pub struct ControlConnection {
    stream: Box<dyn AsyncStream>,
    caller: Caller,
    /// The authenticator drops the receiver to close the connection.
    admitted: oneshot::Sender<()>,
    _descriptor: Permit,
    /// Permit and idle timer of an HTTP/1 connection; `None` for gRPC.
    page: Option<(Permit, Pin<Box<Sleep>>)>,
}

impl ControlConnection {
    /// Wraps an accepted socket, after the handshake with `tls` if that is given. `descriptor` counts
    /// against the limit on file descriptors, and `page` against that on HTTP/1 connections.
    pub async fn accept(
        stream: TcpStream,
        tls: Option<TlsAcceptor>,
        authenticator: &Arc<Authenticator>,
        descriptor: Permit,
        page: Option<Permit>,
    ) -> io::Result<Self> {
        let tcp = TcpConnectInfo {
            local_addr: stream.local_addr().ok(),
            remote_addr: stream.peer_addr().ok(),
        };
        let stream = stream.0.into_async()?;
        let (transport, stream): (_, Box<dyn AsyncStream>) = match tls {
            Some(tls) => {
                let deadline = Instant::now() + HELLO_TIMEOUT;
                let mut stream = timeout_at(deadline, tls.accept(stream)).await??;
                timeout_at(deadline, stream.fill_buf()).await??;
                (
                    Transport::Tls(mortar_net::remote_key(stream.get_ref().1)),
                    Box::new(stream),
                )
            }
            None => (Transport::Plaintext, stream),
        };
        let (admitted, receiver) = oneshot::channel();
        let registration = Arc::new(authenticator.register(transport, move || drop(receiver)));
        Ok(ControlConnection {
            stream,
            caller: Caller { tcp, registration },
            admitted,
            _descriptor: descriptor,
            page: page.map(|permit| (permit, Box::pin(tokio::time::sleep(HTTP_IDLE_TIMEOUT)))),
        })
    }
}

impl Connected for ControlConnection {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        self.caller.clone()
    }
}

impl AsyncRead for ControlConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.admitted.poll_closed(context).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::PermissionDenied.into()));
        }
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
