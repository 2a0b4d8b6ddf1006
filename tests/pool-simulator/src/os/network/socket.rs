//! The system calls on one end of a simulated connection.

use std::io::{self, ErrorKind, IoSlice};
use std::net::{Shutdown, SocketAddr};
use std::pin::Pin;
use std::sync::{Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use mortar_sys::net::{AsyncStream, SocketOption, Stream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{End, EndId, Network, Packet, lock};
use crate::os::costs;

/// Its send buffer has no limit, so a write never blocks.
#[derive(Debug)]
pub struct Socket {
    id: EndId,
    read_timeout: Mutex<Option<Duration>>,
}

impl End {
    fn is_readable(&self) -> bool {
        !self.received.is_empty() || self.is_at_eof || self.error.is_some()
    }

    fn peek(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let _exempt = costs::exempt();
        let len = into.len().min(self.received.len());
        match self.error {
            // Linux reports an error once, and then an EOF.
            Some(error) if self.received.is_empty() && !self.is_at_eof => {
                self.is_at_eof = true;
                Err(error.into())
            }
            _ if !self.is_readable() => Err(ErrorKind::WouldBlock.into()),
            _ => {
                into[..len].copy_from_slice(&self.received.make_contiguous()[..len]);
                Ok(len)
            }
        }
    }

    fn receive(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let _exempt = costs::exempt();
        let len = self.peek(into)?;
        self.received.drain(..len);
        Ok(len)
    }
}

impl Socket {
    pub(super) fn new(id: EndId) -> Self {
        let read_timeout = Mutex::default();
        Socket { id, read_timeout }
    }

    fn wait_readable(&self, timeout: Option<Duration>) -> MutexGuard<'static, Network> {
        let mut network = lock();
        let changed = network.end(self.id).changed.clone();
        let is_empty = |network: &mut Network| !network.end(self.id).is_readable();
        match timeout {
            Some(timeout) => {
                changed
                    .wait_timeout_while(network, timeout, is_empty)
                    .unwrap()
                    .0
            }
            None => changed.wait_while(network, is_empty).unwrap(),
        }
    }

    fn read_timeout(&self) -> Option<Duration> {
        *self.read_timeout.lock().unwrap()
    }
}

impl Stream for Socket {
    fn recv(&self, into: &mut [u8]) -> io::Result<usize> {
        self.wait_readable(self.read_timeout())
            .end(self.id)
            .receive(into)
    }

    fn peek(&self, into: &mut [u8]) -> io::Result<usize> {
        self.wait_readable(self.read_timeout())
            .end(self.id)
            .peek(into)
    }

    fn poll(&self, timeout: Option<Duration>) -> io::Result<bool> {
        Ok(self.wait_readable(timeout).end(self.id).is_readable())
    }

    fn readable(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(std::future::poll_fn(|task| {
            let mut network = lock();
            let end = network.end(self.id);
            if end.is_readable() {
                return Poll::Ready(());
            }
            let former = end.reader.replace(task.waker().clone());
            drop((network, former));
            Poll::Pending
        }))
    }

    fn send(&self, bytes: &[u8]) -> io::Result<usize> {
        self.writev(&[IoSlice::new(bytes)])
    }

    fn writev(&self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        let _exempt = costs::exempt();
        let mut network = lock();
        let end = network.end(self.id);
        if end.error.is_some() || end.has_sent_fin {
            return Err(ErrorKind::BrokenPipe.into());
        }
        let bytes = Vec::from_iter(parts.iter().map(|it| &**it)).concat();
        let len = bytes.len();
        network.send(self.id, Packet::Data(bytes));
        Ok(len)
    }

    fn shutdown(&self, how: Shutdown) -> io::Result<()> {
        let mut network = lock();
        let end = network.end(self.id);
        let reader = end.reader.take_if(|_| how != Shutdown::Write);
        if how != Shutdown::Write {
            end.is_at_eof = true;
            end.changed.notify_all();
        }
        if how != Shutdown::Read
            && end.error.is_none()
            && !std::mem::replace(&mut end.has_sent_fin, true)
        {
            network.send(self.id, Packet::Fin);
        }
        drop(network);
        reader.into_iter().for_each(Waker::wake);
        Ok(())
    }

    fn set(&self, option: SocketOption) -> io::Result<()> {
        match option {
            SocketOption::ReadTimeout(timeout) => *self.read_timeout.lock().unwrap() = timeout,
            SocketOption::UserTimeout(timeout) => lock().end(self.id).user_timeout = Some(timeout),
            SocketOption::Keepalive {
                idle,
                interval,
                probes,
            } => lock().end(self.id).keepalive_timeout = Some(idle + interval * probes),
            // Without it, more data arrives late, which the product must tolerate too.
            SocketOption::WriteTimeout(_) | SocketOption::ResetOnClose => {}
        }
        Ok(())
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(lock().end(self.id).local)
    }

    fn peer_addr(&self) -> io::Result<SocketAddr> {
        Ok(lock().end(self.id).remote)
    }

    fn into_async(self: Box<Self>) -> io::Result<Box<dyn AsyncStream>> {
        Ok(self)
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        let mut network = lock();
        let reader = network.end(self.id).reader.take();
        network.close(self.id);
        drop((network, reader));
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        task: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut network = lock();
        let end = network.end(self.id);
        if !end.is_readable() {
            let former = end.reader.replace(task.waker().clone());
            drop((network, former));
            return Poll::Pending;
        }
        let len = end.received.len().min(into.remaining());
        Poll::Ready(
            end.receive(into.initialize_unfilled_to(len))
                .map(|len| into.advance(len)),
        )
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Poll::Ready(self.send(bytes))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Stream::shutdown(&*self, Shutdown::Write))
    }
}
