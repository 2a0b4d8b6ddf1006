//! The open connections that this replica serves, from clients and from replicas that read for a
//! heal.

use std::collections::HashMap;
use std::net::Shutdown;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mortar_net::Socket;
use mortar_sys::{Mutex, MutexGuard, Signal};

use crate::Replica;

impl Replica {
    /// Closes the client connections for which the predicate `should_close` returns `true`.
    pub fn disconnect_clients(&self, should_close: impl Fn(&Socket) -> bool) {
        self.connections.close_matching(should_close);
    }
}

/// The set of open connections, kept so that they can be closed when the replica halts. Otherwise a
/// thread blocked on its socket would keep the brick's directory open for as long as its client
/// runs.
#[derive(Default)]
pub struct Connections {
    open: Mutex<Open>,
    ended: Signal,
    /// Set once no new requests are accepted.
    shut: AtomicBool,
}

#[derive(Default)]
struct Open {
    last: u64,
    sockets: HashMap<u64, Socket>,
}

/// A guard for a registered connection; dropping it unregisters the connection.
pub struct ConnectionGuard {
    connections: Arc<Connections>,
    number: u64,
    socket: Socket,
}

impl Connections {
    /// Registers `socket` as an open connection until the returned guard is dropped. During
    /// shutdown, the socket's read side is closed immediately.
    pub fn register(self: &Arc<Self>, socket: Socket) -> ConnectionGuard {
        let mut open = self.lock();
        open.last += 1;
        let number = open.last;
        if self.is_shutting_down() {
            shutdown_read(&socket);
        }
        open.sockets.insert(number, socket.clone());
        ConnectionGuard {
            connections: Arc::clone(self),
            number,
            socket,
        }
    }

    /// Stops accepting requests by shutting down the read side of every connection. Then waits at
    /// most `limit` for the connections to reply to the requests already received and end.
    /// `wake` must make the requests that wait for an event check [`Self::is_shutting_down`].
    pub fn shut(&self, limit: Duration, wake: impl FnOnce()) {
        self.shut.store(true, Ordering::SeqCst);
        wake();
        let open = self.lock();
        open.sockets.values().for_each(shutdown_read);
        let is_busy = |open: &mut Open| !open.sockets.is_empty();
        drop(self.ended.wait_timeout_while(open, limit, is_busy));
    }

    /// Returns whether shutdown has begun and no new requests are accepted.
    pub fn is_shutting_down(&self) -> bool {
        self.shut.load(Ordering::SeqCst)
    }

    /// Closes the connections for which the predicate `should_close` returns `true`.
    pub fn close_matching(&self, should_close: impl Fn(&Socket) -> bool) {
        let sockets: Vec<Socket> = self.lock().sockets.values().cloned().collect();
        for socket in sockets.iter().filter(|socket| should_close(socket)) {
            // The client may already have closed the socket.
            let _ = socket.shutdown(Shutdown::Both);
        }
    }

    /// Closes all connections, so that blocked readers see end of file.
    pub fn close_all(&self) {
        for socket in self.lock().sockets.values() {
            // The client may already have closed the socket.
            let _ = socket.shutdown(Shutdown::Both);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Open> {
        self.open.lock()
    }
}

impl ConnectionGuard {
    /// Returns the connection's socket.
    pub fn socket(&self) -> &Socket {
        &self.socket
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.connections.lock().sockets.remove(&self.number);
        self.connections.ended.notify_all();
    }
}

/// Shuts down the read side of `socket`: a reader gets the data already received, then end of file.
fn shutdown_read(socket: &Socket) {
    // The client may already have closed the socket.
    let _ = socket.shutdown(Shutdown::Read);
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::net::TcpListener;

    #[test]
    fn received_request_gets_its_reply_before_shutdown_completes() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (socket, _) = listener.accept().unwrap();
        client.write_all(b"?").unwrap();
        let connections = Arc::new(Connections::default());
        let received = std::sync::Barrier::new(2);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let served = connections.register(socket.into());
                served.socket().read_exact(&mut [0; 1]).unwrap();
                received.wait();
                while !connections.is_shutting_down() {
                    std::thread::yield_now();
                }
                served.socket().write_all(b"!").unwrap();
                assert_eq!(served.socket().read(&mut [0; 1]).unwrap(), 0);
            });
            received.wait();
            connections.shut(Duration::from_secs(60), || ());
            assert!(connections.lock().sockets.is_empty());
        });
        let mut answer = Vec::new();
        client.read_to_end(&mut answer).unwrap();
        assert_eq!(answer, b"!");
    }

    #[test]
    fn close_all_wakes_a_blocked_reader() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (socket, _) = listener.accept().unwrap();
        let connections = Arc::new(Connections::default());
        let served = connections.register(socket.into());
        std::thread::scope(|scope| {
            let reader = scope.spawn(|| served.socket().read(&mut [0; 1]).unwrap());
            connections.close_all();
            assert_eq!(reader.join().unwrap(), 0);
        });
        assert_eq!(connections.lock().sockets.len(), 1);
        drop((served, client));
        assert!(connections.lock().sockets.is_empty());
    }
}
