//! Connects gRPC channels through a [`Dialer`].

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use mortar_sys::net::{AsyncStream, connect_async};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint, Uri};
use tower::{BoxError, service_fn};

use super::Dialer;
use crate::tls::{self, Protocol};

/// Bounds a whole attempt. The endpoint's own timeout applies only to the TCP connect, because
/// resolving a name takes seconds while a DNS server is down.
const DIAL_TIMEOUT: Duration = Duration::from_secs(60);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

impl Dialer {
    /// Returns a channel that connects on first use. It needs a tokio runtime context.
    pub fn lazy_channel(&self, endpoint: &Endpoint) -> Channel {
        let (dialer, timeout) = (self.clone(), endpoint.get_connect_timeout());
        endpoint
            .clone()
            .connect_timeout(DIAL_TIMEOUT)
            .connect_with_connector_lazy(service_fn(move |uri| dialer.clone().dial(uri, timeout)))
    }

    /// Returns a connected channel. The error is a message.
    pub async fn channel(&self, endpoint: &Endpoint) -> Result<Channel, String> {
        let (dialer, timeout) = (self.clone(), endpoint.get_connect_timeout());
        let connector = service_fn(move |uri| dialer.clone().dial(uri, timeout));
        endpoint
            .clone()
            .connect_timeout(DIAL_TIMEOUT)
            .connect_with_connector(connector)
            .await
            .map_err(|it| root_cause(&it))
    }

    async fn dial(
        self,
        uri: Uri,
        timeout: Option<Duration>,
    ) -> Result<TokioIo<Box<dyn AsyncStream>>, BoxError> {
        let tcp = connect_async(uri, timeout).await?;
        Ok(TokioIo::new(match self.config(Protocol::Grpc)? {
            Some(config) => {
                let connected = TlsConnector::from(config).connect(tls::server_name(), tcp);
                let connected = tokio::time::timeout(HANDSHAKE_TIMEOUT, connected).await?;
                Box::new(connected.map_err(|it| self.explain(it))?)
            }
            None => Box::new(Plaintext { tcp, dialer: self }),
        }))
    }
}

/// Returns the message of the innermost source of `error`. tonic's own is only "transport error".
pub fn root_cause(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}

/// A plaintext connection that sends nothing once its dialer is secured.
struct Plaintext {
    tcp: Box<dyn AsyncStream>,
    dialer: Dialer,
}

impl AsyncRead for Plaintext {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.dialer.is_plaintext() {
            true => Pin::new(&mut self.tcp).poll_read(context, buffer),
            false => superseded(),
        }
    }
}

impl AsyncWrite for Plaintext {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.dialer.is_plaintext() {
            true => Pin::new(&mut self.tcp).poll_write(context, bytes),
            false => superseded(),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_shutdown(context)
    }
}

fn superseded<T>() -> Poll<io::Result<T>> {
    Poll::Ready(Err(io::Error::new(
        io::ErrorKind::ConnectionAborted,
        "switching to TLS",
    )))
}
