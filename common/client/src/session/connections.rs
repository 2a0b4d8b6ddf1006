//! Opens a session's connections to bricks and pools the idle ones.

use std::time::Duration;

use mortar_sys::Mutex;

use super::{IdleConnection, Session};
use crate::connection::{Connection, ConnectionError};
use crate::view::{BrickAddress, Host, SetView};

/// Maximum size of the idle connection pool: one per FUSE thread, plus some spare.
const IDLE_CONNECTIONS_MAX: usize = 32;
/// A connection is closed after this long without a request, because brickd admits only so many.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

impl Session {
    /// Connects to the brick `to`. If its host is unreachable, connects through a relay: the host of
    /// another brick of the replica set, or else another peer. Later calls then skip the direct
    /// attempt, until relaying fails or is stopped.
    pub(super) fn connect(
        &self,
        set: &SetView,
        to: &BrickAddress,
        session: u64,
        should_cancel: &dyn Fn() -> bool,
    ) -> Result<Connection, ConnectionError> {
        if let Some(connection) = self.rebind_shared(set, to, session, should_cancel) {
            return Ok(connection);
        }
        let dialer = self.view.dialer();
        let open_via = |relay: Host| {
            let opened = Connection::open_via(
                dialer,
                Some(&relay),
                to,
                &set.volume,
                session,
                should_cancel,
            );
            if opened.is_ok() && self.route.start_relaying(to.brick, relay.clone()) {
                tracing::info!("{to} is unreachable; relaying requests through {relay}");
                self.drop_idle(to);
            }
            opened
        };
        // A refusal by such a peer tells nothing about the brick.
        let open_outside = || {
            let peers = self.view.peers_outside(set);
            open_via(self.route.next_outside_relay(to.brick, &peers)?).ok()
        };
        let was_relayed = self.route.is_relayed(to.brick);
        // Callers with a short deadline would never get to that peer if each started over.
        let resumes = self.route.take_cut_short(to.brick) && !was_relayed;
        if resumes && let Some(connection) = open_outside() {
            return Ok(connection);
        }
        let mut problem = None;
        if !was_relayed {
            match Connection::open(dialer, to, &set.volume, session) {
                Err(lost) if lost.is_unreachable() => problem = Some(lost),
                Err(ConnectionError::Incompatible { refusal }) => {
                    self.view.report_incompatible(&refusal);
                    return Err(ConnectionError::Incompatible { refusal });
                }
                outcome => return outcome,
            }
        }
        if was_relayed || !should_cancel() {
            for relay in self.route.relays_to(to.brick, set) {
                match open_via(relay) {
                    Ok(connection) => return Ok(connection),
                    Err(lost) => problem = problem.or(Some(lost)),
                }
            }
        }
        if !resumes {
            if !should_cancel()
                && let Some(connection) = open_outside()
            {
                return Ok(connection);
            }
            if should_cancel() {
                self.route.record_cut_short(to.brick);
            }
        }
        // Another thread may have found a relay in the meantime.
        if was_relayed {
            self.route.stop_relaying(to.brick);
        }
        Err(problem.unwrap_or_else(|| ConnectionError::Cancelled {
            address: to.to_string(),
        }))
    }

    /// Tries a direct connection to a brick that is currently reached through a relay host. On
    /// success, stops relaying and drops the idle connections to that brick. Returns `None` if the
    /// brick is not relayed, no retry is due yet, or the attempt fails.
    pub(super) fn try_connect_direct(
        &self,
        volume: &[u8],
        to: &BrickAddress,
        session: u64,
    ) -> Option<Connection> {
        if !self.route.is_direct_retry_due(to.brick) {
            return None;
        }
        let connection = Connection::open(self.view.dialer(), to, volume, session).ok()?;
        tracing::info!("{to} is directly reachable again");
        self.route.stop_relaying(to.brick);
        self.drop_idle(to);
        Some(connection)
    }

    /// Takes an idle connection to `brick` for `session` from the pool.
    pub(super) fn take_idle(
        &self,
        brick: &BrickAddress,
        session: u64,
    ) -> Option<Box<IdleConnection>> {
        let fits = |it: &IdleConnection| it.brick == *brick && it.session == session;
        let own = self.idle.take(fits);
        own.or_else(|| self.shared_connections()?.take(fits))
    }

    pub(super) fn keep_idle(&self, one: Box<IdleConnection>) {
        let shared = self.shared_connections();
        match shared.filter(|_| !one.connection.is_relayed()) {
            Some(shared) => {
                shared
                    .close(|it| it.brick.host == one.brick.host && it.brick.port == one.brick.port);
                shared.keep(one);
            }
            None => self.idle.keep(one),
        }
    }

    pub(super) fn drop_idle(&self, brick: &BrickAddress) {
        for pool in self.shared_connections().into_iter().chain([&self.idle]) {
            pool.close(|it| it.brick == *brick);
        }
    }
}

/// A pool of connections that have no request in flight.
#[derive(Debug, Default)]
#[expect(
    clippy::vec_box,
    reason = "every request takes one out and puts it back"
)]
pub(super) struct IdleConnections(Mutex<Vec<Box<IdleConnection>>>);

impl IdleConnections {
    /// Takes the last used connection that `fits`. Those that the brick has closed are discarded,
    /// because a request sent on one would wrongly count as possibly executed.
    #[inline]
    pub fn take(&self, fits: impl Fn(&IdleConnection) -> bool) -> Option<Box<IdleConnection>> {
        let mut idle = self.0.lock();
        loop {
            let at = idle.iter().rposition(|it| fits(it))?;
            let one = idle.remove(at);
            if one.connection.is_open() {
                return Some(one);
            }
        }
    }

    #[inline]
    fn keep(&self, mut one: Box<IdleConnection>) {
        one.used_at = mortar_sys::now();
        let mut idle = self.0.lock();
        if idle.len() >= IDLE_CONNECTIONS_MAX {
            idle.remove(0);
        }
        idle.push(one);
    }

    pub fn close(&self, should_close: impl Fn(&IdleConnection) -> bool) {
        let mut idle = self.0.lock();
        let closed = Vec::from_iter(idle.extract_if(.., |it| should_close(it)));
        drop(idle);
        drop(closed);
    }

    pub fn close_unused(&self) {
        self.close(|it| it.used_at.elapsed() >= IDLE_TIMEOUT);
    }
}
