//! Listener for brickd's single TCP port. The first bytes of a connection identify its
//! protocol: gRPC and HTTP/1 go to the control plane server, and each data connection starts
//! on a thread of its own.

use std::io;
use std::net::{IpAddr, Shutdown};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use brickd_distribute::Distributor;
use brickd_registry::auth::{Principal, Transport};
use brickd_replica::clients::privilege::Privilege;
use mortar_net::Socket;
use mortar_net::tls::Protocol;
use mortar_proto::data::{Hello, Role};
use mortar_proto::frame::{self, FrameError, Kind};
use mortar_sys::net::{Listener, SocketOption, TcpStream};
use tracing::{debug, info};

use super::connection_limits::{ConnectionLimits, Permit};
use super::control_connection::ControlConnection;
use super::opening::{self, Opening};
use super::parking::{Admission, BrickConnection, Parking};
use super::relay;
use crate::host::{AccessDenied, BrickHost};

/// Delay after a failed accept. The likely cause is descriptor exhaustion, and no event signals
/// when descriptors become available.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Idle time before the first TCP keepalive probe, and the interval between probes.
const KEEPALIVE: Duration = Duration::from_secs(10);
/// Maximum number of connections that wait to be accepted. Clients connect together after a failover,
/// and each beyond this limit loses a second to a SYN retransmission.
const LISTEN_BACKLOG: i32 = 4_096;
/// Maximum number of accepted connections queued for the control plane.
const CONTROL_BACKLOG: usize = 64;
/// Stack size of a thread that serves a data connection.
const STACK_BYTES: usize = 512 << 10;

/// Binds brickd's TCP listener to `address`. Connections queue until [`start`] begins to accept
/// them.
pub fn bind(address: std::net::SocketAddr) -> io::Result<Box<dyn Listener>> {
    mortar_sys::net::listen(address, LISTEN_BACKLOG)
}

/// Spawns the thread that accepts connections until `stopping` is set. Returns the channel that
/// delivers gRPC and HTTP/1 connections to the control plane.
pub fn start(
    listener: Box<dyn Listener>,
    limits: Arc<ConnectionLimits>,
    host: Arc<BrickHost>,
    stopping: Arc<AtomicBool>,
) -> io::Result<tokio::sync::mpsc::Receiver<ControlConnection>> {
    let (grpc, connections) = tokio::sync::mpsc::channel(CONTROL_BACKLOG);
    let parking = Parking::start(Arc::clone(&host), Arc::clone(&limits))?;
    mortar_sys::spawn("listen", move || {
        loop {
            let connection = listener.accept();
            if stopping.load(Ordering::Relaxed) {
                return;
            }
            match connection {
                Ok(connection) => accept(connection, &host, (&grpc, &parking), &limits),
                Err(error) => {
                    host.overload().record_refusal(&error.to_string());
                    mortar_sys::sleep(ACCEPT_PAUSE);
                }
            }
        }
    })?;
    Ok(connections)
}

type Grpc = tokio::sync::mpsc::Sender<ControlConnection>;

fn accept(
    connection: TcpStream,
    host: &Arc<BrickHost>,
    (grpc, parking): (&Grpc, &Parking),
    limits: &Arc<ConnectionLimits>,
) {
    let Some((descriptor, thread)) = limits
        .try_acquire_descriptor()
        .zip(limits.try_acquire_thread())
    else {
        return host.overload().record_refusal("too many connections");
    };
    let (served_by, grpc, limits) = (Arc::clone(host), grpc.clone(), Arc::clone(limits));
    let parking = parking.clone();
    let spawned = mortar_sys::spawn_with_stack("data", STACK_BYTES, move || {
        let from = connection.peer_addr();
        log_end(
            from,
            serve(
                connection,
                descriptor,
                &served_by,
                (&grpc, &parking),
                &limits,
            ),
        );
        drop(thread);
    });
    if let Err(error) = spawned {
        host.overload()
            .record_refusal(&format!("cannot spawn a connection thread: {error}"));
    }
}

/// Logs why the connection `from` an address has ended, if that was an error.
pub(super) fn log_end(from: io::Result<std::net::SocketAddr>, outcome: Result<(), FrameError>) {
    let Err(error) = outcome else { return };
    let from = from.map_or_else(|_| "?".to_owned(), |it| it.to_string());
    match error {
        FrameError::Closed => debug!(from, "incoming connection closed: EOF between frames"),
        FrameError::Io(error) => {
            debug!(from, %error, "incoming connection ended with an I/O error")
        }
        malformed => {
            info!(from, %malformed, "closing an incoming connection after a protocol error")
        }
    }
}

fn serve(
    connection: TcpStream,
    descriptor: Permit,
    host: &Arc<BrickHost>,
    (grpc, parking): (&Grpc, &Parking),
    limits: &ConnectionLimits,
) -> Result<(), FrameError> {
    // A host that loses power never closes its connections. Without keepalive they would leak.
    connection.set(SocketOption::Keepalive {
        idle: KEEPALIVE,
        interval: KEEPALIVE,
        probes: 3,
    })?;
    let (protocol, tls) = match opening::wait(&connection)? {
        Opening::Plaintext(protocol) => (protocol, None),
        Opening::Tls(protocol) => (protocol, Some(host.server_configs()?.get(protocol))),
    };
    if protocol != Protocol::Data {
        let page = match (protocol == Protocol::Http).then(|| limits.try_acquire_http()) {
            Some(None) => {
                host.overload().record_refusal("too many HTTP connections");
                return Ok(());
            }
            page => page.flatten(),
        };
        let handed = host.in_control_runtime(ControlConnection::accept(
            connection,
            tls.map(Into::into),
            host.authenticator(),
            descriptor,
            page,
        ))?;
        return grpc.blocking_send(handed).map_err(|_| FrameError::Closed);
    }
    let (mut connection, hello) = opening::receive_hello(connection, tls)?;
    let transport = connection
        .remote_key()
        .map_or(Transport::Plaintext, |it| Transport::Tls(Some(it)));
    let shutter = connection.clone();
    let caller = host
        .authenticator()
        .register(transport, move || drop(shutter.shutdown(Shutdown::Both)));
    let address = connection.tcp().peer_addr()?.ip();
    let principal = caller.principal();
    let privilege = match host.admit(&principal, &hello, &connection) {
        Ok(privilege) => privilege,
        Err(refusal) => {
            debug!(%refusal, "connection refused by access control");
            let reply = Hello {
                not_allowed: matches!(refusal, AccessDenied::NotAllowed(_)),
                ..hello_reply(host, refusal.to_string())
            };
            return frame::send(&mut connection, Kind::Hello, &reply, &[]);
        }
    };
    let is_client = hello.role() == Role::Client;
    if is_client && !hello.relayed {
        caller.set_client(address, &hello);
    }
    let endpoints = (address, connection.tcp().local_addr()?.ip());
    let mount = || (!host.is_from_pool(endpoints)).then_some(&hello);
    let acquire = || limits.try_acquire_client(mount());
    match is_client.then(acquire).transpose() {
        Ok(permit) => {
            let rest = dispatch(connection, endpoints, hello, (privilege, &principal), host)?;
            let admission = Admission {
                _descriptor: descriptor,
                caller,
                _client: permit,
            };
            rest.map_or(Ok(()), |it| parking.serve(it, admission))
        }
        Err(refusal) => {
            host.overload().record_refusal(&refusal);
            let reply = Hello {
                overloaded: true,
                ..hello_reply(host, refusal)
            };
            frame::send(&mut connection, Kind::Hello, &reply, &[])
        }
    }
}

/// Serves `connection` to its end, unless it sends requests to a local brick. It is then returned after its
/// handshake.
fn dispatch(
    mut connection: Socket,
    endpoints: (IpAddr, IpAddr),
    hello: Hello,
    (privilege, principal): (Privilege, &Principal),
    host: &Arc<BrickHost>,
) -> Result<Option<Box<BrickConnection>>, FrameError> {
    let outcome = match hello.role() {
        // Already rejected by access control.
        Role::Unspecified => Ok(()),
        Role::Link | Role::Watch => {
            send_hello_reply(&mut connection, host, String::new())?;
            if hello.role() == Role::Link {
                host.links().serve_link(connection)
            } else {
                host.links().serve_watch(connection)
            }
        }
        Role::Stream | Role::Tail => match host.addressed_brick(&hello) {
            Ok(brick) if hello.role() == Role::Tail => {
                brick.replica().serve_tail(connection, &hello)
            }
            Ok(brick) => brick.replica().follower().follow(connection, &hello),
            Err(refusal) => refuse(&mut connection, host, refusal),
        },
        Role::Client | Role::Peer => match host.addressed_brick(&hello) {
            Ok(brick) => return bind_to(brick, connection, hello, (privilege, principal)),
            Err(refusal) => match host.relay_target(&hello, endpoints) {
                Some(target) => match relay::open(&connection, &hello, target) {
                    Ok(opened) => relay::serve(connection, opened),
                    Err(refusal) => refuse(&mut connection, host, refusal),
                },
                None => refuse(&mut connection, host, refusal),
            },
        },
    };
    outcome.map(|()| None)
}

/// Completes the handshake with `brick`. Returns `None` if that refuses the connection.
fn bind_to(
    brick: Arc<Distributor>,
    connection: Socket,
    hello: Hello,
    (privilege, principal): (Privilege, &Principal),
) -> Result<Option<Box<BrickConnection>>, FrameError> {
    let confined_to = principal.confinement(&brick.replica().setting().volume_name);
    let served = brick
        .replica()
        .accept(connection, hello, (privilege, confined_to))?;
    Ok(served.map(|served| Box::new(BrickConnection { served, brick })))
}

/// Answers a further `hello` of a client, like the first one. Returns `None` after a refusal.
pub(super) fn rebind(
    mut connection: Socket,
    hello: Hello,
    principal: &Principal,
    host: &Arc<BrickHost>,
) -> Result<Option<Box<BrickConnection>>, FrameError> {
    let admitted = host
        .admit(principal, &hello, &connection)
        .map_err(|it| it.to_string());
    match admitted.and_then(|it| Ok((it, host.addressed_brick(&hello)?))) {
        Ok((privilege, brick)) => bind_to(brick, connection, hello, (privilege, principal)),
        Err(refusal) => refuse(&mut connection, host, refusal).map(|()| None),
    }
}

fn refuse(
    connection: &mut Socket,
    host: &Arc<BrickHost>,
    refusal: String,
) -> Result<(), FrameError> {
    debug!(refusal, "data connection refused");
    send_hello_reply(connection, host, refusal)
}

fn send_hello_reply(
    connection: &mut Socket,
    host: &Arc<BrickHost>,
    refusal: String,
) -> Result<(), FrameError> {
    frame::send(connection, Kind::Hello, &hello_reply(host, refusal), &[])
}

fn hello_reply(host: &Arc<BrickHost>, refusal: String) -> Hello {
    Hello {
        from_peer: host.me().0,
        from_incarnation: host.links().process().0,
        refusal,
        ..Hello::new(Role::Unspecified)
    }
}
