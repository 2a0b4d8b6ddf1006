//! The one port: control connections and browsers go to the HTTP server, data connections are served by
//! a thread each. The first four bytes tell them apart.

use std::io;
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use mortar_proto::data::{Hello, Role};
use mortar_proto::frame::{self, FrameError, Kind, MAGIC};
use mortar_proto::wire::{self, Speaks};
use socket2::{SockRef, TcpKeepalive};
use tracing::{debug, info};

use super::connections::{ControlConnection, Open, Permit};
use super::{HELLO_TIMEOUT, relay};
use crate::host::{BrickHost, NotAdmitted};

/// After a connection could not be accepted, most likely for want of descriptors: nothing tells when
/// there are some again.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Between two looks at a connection whose first bytes have come in part: it is readable all the
/// time, so nothing tells when the rest is there.
const PEEK_PAUSE: Duration = Duration::from_millis(1);
/// A connection that was silent for this long is probed, so often.
const KEEPALIVE: Duration = Duration::from_secs(10);
/// gRPC connections waiting to be taken by the control plane.
const GRPC_WAITING_MAX: usize = 64;
/// How a connection may begin: one of data, of gRPC, of whoever reads a page.
const BEGINNINGS: [&[u8; 4]; 4] = [&MAGIC, GRPC, b"GET ", b"HEAD"];
const GRPC: &[u8; 4] = b"PRI ";
/// Stack of a thread that serves a data connection.
const STACK_BYTES: usize = 512 << 10;

/// Accepts connections until told to stop; gives the gRPC ones.
pub fn start(
    listener: TcpListener,
    host: Arc<BrickHost>,
    stopping: Arc<AtomicBool>,
) -> io::Result<tokio::sync::mpsc::Receiver<ControlConnection>> {
    let (grpc, connections) = tokio::sync::mpsc::channel(GRPC_WAITING_MAX);
    let open = Arc::new(Open::default());
    std::thread::Builder::new()
        .name("listen".to_owned())
        .spawn(move || {
            for connection in listener.incoming() {
                if stopping.load(Ordering::Relaxed) {
                    return;
                }
                match connection {
                    Ok(connection) => accept(connection, &host, &grpc, &open),
                    Err(error) => {
                        host.overload().refused(&error.to_string());
                        std::thread::sleep(ACCEPT_PAUSE);
                    }
                }
            }
        })?;
    Ok(connections)
}

type Grpc = tokio::sync::mpsc::Sender<ControlConnection>;

fn accept(connection: TcpStream, host: &Arc<BrickHost>, grpc: &Grpc, open: &Arc<Open>) {
    let Some((descriptor, thread)) = open.descriptor().zip(open.thread()) else {
        return host.overload().refused("too many connections");
    };
    let (served_by, grpc, open) = (Arc::clone(host), grpc.clone(), Arc::clone(open));
    let spawned = std::thread::Builder::new()
        .name("data".to_owned())
        .stack_size(STACK_BYTES)
        .spawn(move || {
            let from = connection
                .peer_addr()
                .map_or_else(|_| "?".to_owned(), |a| a.to_string());
            if let Err(error) = serve(connection, descriptor, &served_by, &grpc, &open) {
                match error {
                    FrameError::Closed => debug!(from, "a connection was closed"),
                    FrameError::Io(error) => debug!(from, %error, "a connection ended"),
                    malformed => info!(from, %malformed, "a connection is closed"),
                }
            }
            drop(thread);
        });
    if let Err(error) = spawned {
        host.overload().refused(&format!("no thread: {error}"));
    }
}

fn serve(
    mut connection: TcpStream,
    descriptor: Permit,
    host: &Arc<BrickHost>,
    grpc: &Grpc,
    open: &Open,
) -> Result<(), FrameError> {
    connection.set_nodelay(true)?;
    // A host that lost its power says nothing: without this its threads would stay for ever.
    let alive = TcpKeepalive::new()
        .with_time(KEEPALIVE)
        .with_interval(KEEPALIVE)
        .with_retries(3);
    SockRef::from(&connection).set_tcp_keepalive(&alive)?;
    connection.set_read_timeout(Some(HELLO_TIMEOUT))?;
    let first = first_bytes(&connection)?;
    if first != MAGIC {
        connection.set_read_timeout(None)?;
        connection.set_nonblocking(true)?;
        let page = match (&first != GRPC).then(|| open.page()) {
            Some(None) => {
                host.overload().refused("too many HTTP connections");
                return Ok(());
            }
            page => page.flatten(),
        };
        let handed = host.on_control(|| ControlConnection::new(connection, descriptor, page))?;
        return grpc.blocking_send(handed).map_err(|_| FrameError::Closed);
    }
    let frame = frame::receive(&mut connection)?;
    if frame.kind != Kind::Hello {
        return Err(FrameError::Kind(frame.kind as u8));
    }
    let hello: Hello = frame.decode()?;
    connection.set_read_timeout(None)?;
    let us = (host.name(), Speaks::ours());
    let address = connection.peer_addr()?.ip();
    let them = match hello.role() {
        Role::Client => format!("the client {address}"),
        _ => format!("the peer {address}"),
    };
    if let Err(refusal) = wire::agree((&us.0, &us.1), (&them, &hello.speaks())) {
        return refuse(&mut connection, host, refusal);
    }
    if let Err(refusal) = host.admit(&hello, &connection) {
        debug!(%refusal, "a connection is refused");
        let answer = Hello {
            not_allowed: matches!(refusal, NotAdmitted::NotAllowed(_)),
            ..greeting(host, refusal.to_string())
        };
        return frame::send(&mut connection, Kind::Hello, &answer, &[]);
    }
    dispatch(connection, hello, host)
}

/// Looks at the first four bytes and leaves them there: the HTTP server reads them again.
///
/// A peek gives what is there at once, so the socket's own timeout never ends the wait for the
/// rest: a deadline does.
fn first_bytes(connection: &TcpStream) -> Result<[u8; 4], FrameError> {
    let give_up = Instant::now() + HELLO_TIMEOUT;
    let mut first = [0; 4];
    loop {
        let seen = connection.peek(&mut first)?;
        if seen == 0 {
            return Err(FrameError::Closed);
        }
        if !BEGINNINGS
            .iter()
            .any(|known| first[..seen] == known[..seen])
        {
            return Err(FrameError::Magic(first));
        }
        if seen == first.len() {
            return Ok(first);
        }
        if Instant::now() >= give_up {
            return Err(io::Error::from(io::ErrorKind::TimedOut).into());
        }
        std::thread::sleep(PEEK_PAUSE);
    }
}

fn dispatch(
    mut connection: TcpStream,
    hello: Hello,
    host: &Arc<BrickHost>,
) -> Result<(), FrameError> {
    match hello.role() {
        // Nobody may open it.
        Role::Unspecified => Ok(()),
        Role::Link | Role::Watch => {
            greet(&mut connection, host, String::new())?;
            if hello.role() == Role::Link {
                host.links().serve_link(connection)
            } else {
                host.links().serve_watch(connection)
            }
        }
        Role::Stream | Role::Tail => match host.replica(&hello) {
            Ok(replica) if hello.role() == Role::Tail => replica.give_tail(connection, &hello),
            Ok(replica) => replica.follow(connection, &hello),
            Err(refusal) => refuse(&mut connection, host, refusal),
        },
        Role::Client | Role::Peer => match host.replica(&hello) {
            Ok(replica) => replica.serve(connection, &hello),
            Err(refusal) => match host.way_around(&hello) {
                Some(hail) => match relay::open(&hello, &hail) {
                    Ok(opened) => relay::serve(connection, opened),
                    Err(refusal) => refuse(&mut connection, host, refusal),
                },
                None => refuse(&mut connection, host, refusal),
            },
        },
    }
}

fn refuse(
    connection: &mut TcpStream,
    host: &Arc<BrickHost>,
    refusal: String,
) -> Result<(), FrameError> {
    debug!(refusal, "a connection is refused");
    greet(connection, host, refusal)
}

fn greet(
    connection: &mut TcpStream,
    host: &Arc<BrickHost>,
    refusal: String,
) -> Result<(), FrameError> {
    frame::send(connection, Kind::Hello, &greeting(host, refusal), &[])
}

fn greeting(host: &Arc<BrickHost>, refusal: String) -> Hello {
    Hello {
        from_peer: host.me().0,
        from_incarnation: host.links().process().0,
        refusal,
        ..Hello::new(Role::Unspecified)
    }
}
