//! The kernel's TCP.

use std::io::{self, IoSlice, Read, Write};
use std::net::{self, Shutdown, SocketAddr, TcpListener};
use std::os::fd::AsFd;
use std::pin::Pin;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::{AsyncStream, Listener, SocketOption, Stream, TcpStream};

pub(super) fn connect(to: SocketAddr, timeout: Duration) -> io::Result<TcpStream> {
    let stream = net::TcpStream::connect_timeout(&to, timeout)?;
    stream.set_nodelay(true).map(|()| stream.into())
}

pub(super) fn listen(address: SocketAddr, backlog: i32) -> io::Result<Box<dyn Listener>> {
    let listener = TcpListener::bind(address)?;
    let socket = SockRef::from(&listener);
    // Accepted connections inherit this.
    socket.set_tcp_nodelay(true)?;
    socket.listen(backlog)?;
    Ok(Box::new(listener))
}

impl Listener for TcpListener {
    fn accept(&self) -> io::Result<TcpStream> {
        Ok(self.accept()?.0.into())
    }
}

impl From<net::TcpStream> for TcpStream {
    fn from(stream: net::TcpStream) -> Self {
        TcpStream(Box::new(stream))
    }
}

impl Stream for net::TcpStream {
    fn recv(mut self: &Self, into: &mut [u8]) -> io::Result<usize> {
        Read::read(&mut self, into)
    }

    fn send(mut self: &Self, bytes: &[u8]) -> io::Result<usize> {
        Write::write(&mut self, bytes)
    }

    fn writev(mut self: &Self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        Write::write_vectored(&mut self, parts)
    }

    fn peek(&self, into: &mut [u8]) -> io::Result<usize> {
        self.peek(into)
    }

    fn poll(&self, timeout: Option<Duration>) -> io::Result<bool> {
        let timeout = timeout.and_then(|it| Timespec::try_from(it).ok());
        let ready = || poll(&mut [PollFd::new(self, PollFlags::IN)], timeout.as_ref());
        Ok(rustix::io::retry_on_intr(ready)? > 0)
    }

    fn readable(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(async {
            // SAFETY: the descriptor is borrowed for longer than it is registered.
            let registered =
                unsafe { AsyncFd::register_with_interest(self.as_fd(), Interest::READABLE) };
            if let Ok(socket) = registered {
                drop(socket.readable().await);
            }
        })
    }

    fn shutdown(&self, how: Shutdown) -> io::Result<()> {
        self.shutdown(how)
    }

    fn set(&self, option: SocketOption) -> io::Result<()> {
        let socket = SockRef::from(self);
        match option {
            SocketOption::ReadTimeout(timeout) => self.set_read_timeout(timeout),
            SocketOption::WriteTimeout(timeout) => self.set_write_timeout(timeout),
            SocketOption::UserTimeout(timeout) => socket.set_tcp_user_timeout(Some(timeout)),
            SocketOption::Keepalive {
                idle,
                interval,
                probes,
            } => {
                let keepalive = TcpKeepalive::new().with_time(idle).with_interval(interval);
                socket.set_tcp_keepalive(&keepalive.with_retries(probes))
            }
            SocketOption::ResetOnClose => socket.set_linger(Some(Duration::ZERO)),
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.local_addr()
    }

    fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.peer_addr()
    }

    fn into_async(self: Box<Self>) -> io::Result<Box<dyn AsyncStream>> {
        self.set_nonblocking(true)?;
        Ok(Box::new(tokio::net::TcpStream::from_std(*self)?))
    }
}
