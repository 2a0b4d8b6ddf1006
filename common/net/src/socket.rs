//! A blocking connection, in plaintext or over TLS.

mod records;

use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::net::Shutdown;
use std::sync::Arc;
use std::time::Duration;

use mortar_sys::net::{SocketOption, TcpStream};
use rustls::{Connection, ServerConfig, ServerConnection};

use crate::Fingerprint;
use records::Records;

/// A connection that one thread may read while another writes. Clones refer to the same connection.
///
/// It behaves like a [`TcpStream`], except that a write that has timed out must be repeated with the
/// same bytes. The end of the TCP stream is a normal EOF: the failure detector needs that, and
/// frames reveal a truncation.
#[derive(Clone, Debug)]
pub struct Socket {
    tcp: Arc<TcpStream>,
    tls: Option<Arc<Records>>,
}

impl<T: Into<TcpStream>> From<T> for Socket {
    fn from(tcp: T) -> Self {
        Socket {
            tcp: Arc::new(tcp.into()),
            tls: None,
        }
    }
}

impl Socket {
    /// Performs the server's TLS handshake. It polls `is_late` at least once per read timeout.
    pub fn accept_tls(
        self,
        config: Arc<ServerConfig>,
        is_late: &dyn Fn() -> bool,
    ) -> io::Result<Self> {
        self.start_tls(
            ServerConnection::new(config)
                .map_err(io::Error::other)?
                .into(),
            is_late,
        )
    }

    pub(crate) fn start_tls(
        self,
        connection: Connection,
        is_late: &dyn Fn() -> bool,
    ) -> io::Result<Self> {
        let records = Records::handshake(connection, &self.tcp, is_late)?;
        Ok(Socket {
            tls: Some(Arc::new(records)),
            ..self
        })
    }

    /// Abandons the TLS session, so that the TCP connection can carry another. No data may be in flight.
    pub fn without_tls(self) -> Self {
        Socket { tls: None, ..self }
    }

    /// Returns the key with which the other side has authenticated itself.
    pub fn remote_key(&self) -> Option<Fingerprint> {
        self.tls.as_ref()?.remote_key
    }

    /// Returns the TCP socket, for its addresses and options. I/O on it would bypass TLS.
    pub fn tcp(&self) -> &TcpStream {
        &self.tcp
    }

    /// Returns whether there is neither input nor an EOF to read. Does not block.
    pub fn is_idle(&self) -> bool {
        // Unlike a peek, a poll does not contend for the socket's lock.
        matches!(self.tcp.poll(Some(Duration::ZERO)), Ok(false))
            && !self.tls.as_ref().is_some_and(|it| it.has_input())
    }

    /// Calls shutdown(2).
    pub fn shutdown(&self, how: Shutdown) -> io::Result<()> {
        self.tcp.shutdown(how)
    }

    /// Sets how long a read may block; `None` means no limit. After a timeout, no complete TLS
    /// record is buffered.
    pub fn set_read_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        self.tcp.set(SocketOption::ReadTimeout(timeout))
    }

    /// Sets how long a write may block; `None` means no limit.
    pub fn set_write_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        self.tcp.set(SocketOption::WriteTimeout(timeout))
    }

    /// Returns a reader for the first message of a connection. It polls `is_late` at least once per
    /// read timeout, however slowly the bytes arrive.
    pub fn reader_until<'a>(&'a self, is_late: &'a dyn Fn() -> bool) -> impl Read + 'a {
        DeadlineReader(self, is_late)
    }

    #[inline]
    fn read_from(&self, mut tcp: impl Read, into: &mut [u8]) -> io::Result<usize> {
        match &self.tls {
            Some(tls) => tls.read(&mut tcp, into),
            None => tcp.read(into),
        }
    }
}

struct DeadlineReader<'a, T>(&'a T, &'a dyn Fn() -> bool);

impl Read for DeadlineReader<'_, Socket> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.0.read_from(DeadlineReader(self.0.tcp(), self.1), into)
    }
}

impl Read for DeadlineReader<'_, TcpStream> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while !self.1() {
            match self.0.read(into) {
                Err(error)
                    if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
                outcome => return outcome,
            }
        }
        Err(ErrorKind::TimedOut.into())
    }
}

impl Read for &Socket {
    #[inline]
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.read_from(self.tcp(), into)
    }
}

impl Write for &Socket {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &self.tls {
            Some(tls) => tls.write(&self.tcp, &[IoSlice::new(bytes)]),
            None => self.tcp().write(bytes),
        }
    }

    #[inline]
    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        match &self.tls {
            Some(tls) => tls.write(&self.tcp, parts),
            None => self.tcp().write_vectored(parts),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Read for Socket {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        (&*self).read(into)
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        (&*self).write(bytes)
    }

    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        (&*self).write_vectored(parts)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
