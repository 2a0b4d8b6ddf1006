//! Sending side of a peer link: one thread sends the messages in order over one connection.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use mortar_net::Socket;
use mortar_proto::data::{LinkMessage, Role};
use mortar_proto::frame::{self, Kind};
use mortar_sys::net::SocketOption;
use tracing::debug;

use super::UNREACHABLE_AFTER_MS;
use super::connect::{CONNECT_TIMEOUT, ConnectTarget, StopFlag, open};

/// Minimum delay before retrying a failed connect. Messages are dropped meanwhile, so it is shorter
/// than the start of a brickd.
const RETRY: Duration = Duration::from_millis(20);
/// TCP user timeout: a link with data unacknowledged for this long is closed and reopened.
/// Otherwise, with the kernel's retransmission backoff, a one-minute network outage would stall the
/// link for another minute.
const UNACKNOWLEDGED_MAX: Duration = Duration::from_millis(UNREACHABLE_AFTER_MS);
/// Interval at which an idle thread checks the stop flag.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) fn start(target: ConnectTarget, messages: Receiver<LinkMessage>, stop: Arc<StopFlag>) {
    mortar_sys::spawn_with_stack(&format!("link-{}", target.host.escape_debug()), 256 << 10, move || run(&target, &messages, &stop))
        .map(drop)
        .unwrap_or_else(
            |error| tracing::error!(%error, "cannot spawn the sender thread of a peer link; no heartbeats or messages will \
                 be sent to that peer"),
        );
}

fn run(target: &ConnectTarget, messages: &Receiver<LinkMessage>, stop: &StopFlag) {
    let mut connection: Option<Socket> = None;
    let mut failed_at: Option<Instant> = None;
    while !stop.is_stopped() {
        let message = match messages.recv_timeout(STOP_POLL_INTERVAL) {
            Ok(message) => message,
            Err(RecvTimeoutError::Timeout) => continue,
            Err(RecvTimeoutError::Disconnected) => return,
        };
        if connection.is_none() && failed_at.is_none_or(|at| at.elapsed() >= RETRY) {
            connection = connect(target);
            failed_at = connection.is_none().then(mortar_sys::now);
        }
        if let Some(open) = &mut connection
            && let Err(error) = frame::send(open, Kind::Link, &message, &[])
        {
            debug!(host = target.host, %error, "send on a peer link failed; dropping the connection");
            connection = None;
        }
    }
}

fn connect(target: &ConnectTarget) -> Option<Socket> {
    match open(target, &target.hello(Role::Link)) {
        Ok((connection, answer)) if answer.refusal.is_empty() => {
            connection.set_write_timeout(Some(CONNECT_TIMEOUT)).ok()?;
            connection
                .tcp()
                .set(SocketOption::UserTimeout(UNACKNOWLEDGED_MAX))
                .ok()?;
            Some(connection)
        }
        Ok((_, answer)) => {
            debug!(
                host = target.host,
                answer.refusal, "the peer refused the connection for heartbeats and peer messages"
            );
            None
        }
        Err(error) => {
            debug!(host = target.host, %error, "cannot open the connection for heartbeats and peer messages");
            None
        }
    }
}
