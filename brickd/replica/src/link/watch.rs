//! Failure detector: a watch connection that can prove that a peer's brickd has died.

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use mortar_common::{Incarnation, PeerId};
use mortar_net::Socket;
use mortar_proto::data::Role;
use mortar_proto::frame::FrameError;
use tracing::{debug, warn};

use super::connect::{ConnectTarget, StopFlag, open};
use super::{Events, HEARTBEAT_MS, UNREACHABLE_AFTER_MS};

/// Delay before reopening a watch connection.
const RETRY: Duration = Duration::from_millis(100);
/// Maximum number of connects after a FIN to confirm the death, while they neither succeed nor are
/// refused.
const PROOF_TRIES: u32 = 3;

/// Sends a heartbeat byte on `connection` at a fixed interval until the watching peer disconnects.
pub(super) fn serve(mut connection: Socket) -> Result<(), FrameError> {
    loop {
        connection.write_all(&[0])?;
        mortar_sys::sleep(Duration::from_millis(HEARTBEAT_MS));
    }
}

pub(super) fn start(
    id: PeerId,
    target: ConnectTarget,
    events: Arc<dyn Events>,
    stop: Arc<StopFlag>,
) {
    let name = format!("watch-{}", target.host.escape_debug());
    let watcher = Watcher {
        id,
        target,
        events,
        stop,
    };
    mortar_sys::spawn_with_stack(&name, 256 << 10, move || watcher.run())
        .map(drop)
        .unwrap_or_else(
            |error| tracing::error!(%error, "cannot spawn the failure detector thread for a peer"),
        );
}

struct Watcher {
    id: PeerId,
    target: ConnectTarget,
    events: Arc<dyn Events>,
    stop: Arc<StopFlag>,
}

/// Reason why a watch connection ended.
enum WatchEnd {
    Fin,
    Broken,
    Silent,
}

impl Watcher {
    fn run(&self) {
        let mut known: Option<Incarnation> = None;
        let mut reported_unreachable = false;
        let mut reported_incompatible = false;
        while !self.stop.is_stopped() {
            match self.open() {
                Ok((connection, process)) => {
                    if let Some(old) = known.filter(|old| *old != process) {
                        self.events.died(self.id, old, true);
                    }
                    known = Some(process);
                    reported_unreachable = false;
                    reported_incompatible = false;
                    self.events.reachable(self.id, process);
                    let ended = self.receive_heartbeats(connection);
                    if matches!(ended, WatchEnd::Fin) && self.is_connect_refused() {
                        self.events.died(self.id, process, false);
                        known = None;
                        reported_unreachable = true;
                    }
                }
                Err(FrameError::Release(sentence)) if !reported_incompatible => {
                    reported_incompatible = true;
                    warn!("{sentence}");
                }
                Err(FrameError::Io(error))
                    if error.kind() == io::ErrorKind::ConnectionRefused
                        && mortar_sys::is_planted("take-refusal-for-death") =>
                {
                    if let Some(process) = known.take() {
                        self.events.died(self.id, process, false);
                    }
                }
                Err(error) => {
                    debug!(host = self.target.host, %error, "cannot open the failure detection (watch) connection to a peer")
                }
            }
            if !reported_unreachable {
                reported_unreachable = true;
                self.events.unreachable(self.id);
            }
            if self.stop.sleep(RETRY) {
                return;
            }
        }
    }

    fn open(&self) -> Result<(Socket, Incarnation), FrameError> {
        let (connection, reply) = open(&self.target, &self.target.hello(Role::Watch))?;
        if !reply.refusal.is_empty() {
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, reply.refusal).into());
        }
        Ok((connection, Incarnation(reply.from_incarnation)))
    }

    fn receive_heartbeats(&self, mut connection: Socket) -> WatchEnd {
        let mut beats = [0; 64];
        let mut last_heartbeat = mortar_sys::now();
        let poll = Duration::from_millis(HEARTBEAT_MS);
        if connection.set_read_timeout(Some(poll)).is_err() {
            return WatchEnd::Broken;
        }
        while !self.stop.is_stopped() {
            match connection.read(&mut beats) {
                Ok(0) => return WatchEnd::Fin,
                Ok(_) => last_heartbeat = mortar_sys::now(),
                Err(error) if is_timeout(&error) => {
                    if last_heartbeat.elapsed() > Duration::from_millis(UNREACHABLE_AFTER_MS) {
                        return WatchEnd::Silent;
                    }
                }
                Err(_) => return WatchEnd::Broken,
            }
        }
        WatchEnd::Broken
    }

    /// Tries to reconnect after the peer has closed the heartbeat connection with a FIN. Returns
    /// `true` if TCP refuses the connection, which proves that the peer's brickd has died. Returns
    /// `false` if it connects, or after `PROOF_TRIES` other failures.
    fn is_connect_refused(&self) -> bool {
        for _ in 0..PROOF_TRIES {
            match self.open() {
                Err(FrameError::Io(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {
                    return true;
                }
                Ok(_) => return false,
                Err(_) => {}
            }
        }
        false
    }
}

fn is_timeout(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut | io::ErrorKind::Interrupted
    )
}
