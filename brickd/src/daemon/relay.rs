//! Relays a client's connection to a brick that it cannot reach directly.
//!
//! The relay only forwards bytes, starting with the client's own Hello. The session, its slots and
//! all guarantees remain between the client and the brick, as on a direct connection. The relay
//! ends when either side closes.
//!
//! The relay never lends its key. A client that has come with TLS starts a second session, which ends at
//! the brick's host.

use std::io::{self, Read, Write};
use std::net::Shutdown;

use brickd_replica::link::{self, ConnectTarget};
use mortar_net::tls::Protocol;
use mortar_net::{Dialer, Socket};
use mortar_proto::data::Hello;
use mortar_proto::frame::{self, FrameError, Kind};
use tracing::{debug, info};

use super::opening::{self, Opening};

/// Size of the copy buffer in each direction.
const BUFFER_BYTES: usize = 64 << 10;
/// Stack size of the thread that forwards from the brick to the client.
const STACK_BYTES: usize = 256 << 10;

/// Connects to a brick's host on behalf of a client that cannot reach it directly. Returns the
/// connection and the reply to `hello`.
///
/// # Errors
/// Returns a message if this host cannot connect to the brick's host either.
pub fn open(
    client: &Socket,
    hello: &Hello,
    mut target: ConnectTarget,
) -> Result<(Socket, Hello), String> {
    target.dialer = Dialer::default();
    let opened = match client.remote_key() {
        Some(_) => link::connect(&target)
            .map(|it| {
                (
                    it,
                    Hello {
                        tunnel: true,
                        ..Hello::new(hello.role())
                    },
                )
            })
            .map_err(FrameError::Io),
        None => link::open(
            &target,
            &Hello {
                relayed: true,
                ..hello.clone()
            },
        ),
    };
    opened.map_err(|error| format!("cannot relay the connection to {}: {error}", target.host))
}

/// Sends the brick's Hello reply to the relayed client, then forwards bytes in both directions
/// until either side closes. Returns right after the reply if it is a refusal.
///
/// # Errors
/// Fails if the reply cannot be sent or the forwarding cannot be started.
pub fn serve(mut client: Socket, (mut brick, reply): (Socket, Hello)) -> Result<(), FrameError> {
    frame::send(&mut client, Kind::Hello, &reply, &[])?;
    if !reply.refusal.is_empty() {
        return Ok(());
    }
    let mut client = client.without_tls();
    // No other protocol may appear to come from this host's address.
    if reply.tunnel && opening::wait(client.tcp())? != Opening::Tls(Protocol::Data) {
        return Ok(());
    }
    let client_address = client.tcp().peer_addr().map(|address| address.to_string());
    let brick_address = brick.tcp().peer_addr().map(|address| address.to_string());
    info!(
        client = client_address.unwrap_or_default(),
        brick = brick_address.unwrap_or_default(),
        "relaying a client connection to a brick that the client cannot reach directly"
    );
    let (mut from_brick, mut to_client) = (brick.clone(), client.clone());
    let back = mortar_sys::spawn_with_stack("relay", STACK_BYTES, move || {
        forward(&mut from_brick, &mut to_client)
    })?;
    forward(&mut client, &mut brick);
    if back.join().is_err() {
        debug!("connection relay thread panicked");
    }
    Ok(())
}

/// Copies bytes from `from` to `to` until EOF or an error, then shuts down both sockets.
fn forward(from: &mut Socket, to: &mut Socket) {
    let mut buffer = vec![0; BUFFER_BYTES];
    let outcome: io::Result<()> = loop {
        match from.read(&mut buffer) {
            Ok(0) => break Ok(()),
            Ok(len) => {
                if let Err(error) = to.write_all(&buffer[..len]) {
                    break Err(error);
                }
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => break Err(error),
        }
    };
    if let Err(error) = outcome {
        debug!(%error, "relayed client connection ended with an I/O error");
    }
    // Either socket may already be closed.
    let _ = from.shutdown(Shutdown::Both);
    let _ = to.shutdown(Shutdown::Both);
}
