//! Opens a session's connections to bricks and pools the idle ones.

use std::time::Duration;

use super::{IdleConnection, Session};
use crate::connection::{Connection, ConnectionError};
use crate::view::{BrickAddress, SetView};

/// Maximum size of the idle connection pool: one per FUSE thread, plus some spare.
const IDLE_CONNECTIONS_MAX: usize = 32;
/// A connection is closed after this long without a request, because it holds a thread of brickd.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

impl Session {
    /// Connects to the brick `to`. If its host is unreachable, connects through the host of another
    /// brick of the replica set, which acts as a relay. Later calls then skip the direct attempt,
    /// until relaying fails or is stopped.
    pub(super) fn connect(
        &self,
        set: &SetView,
        to: &BrickAddress,
        session: u64,
        should_cancel: &dyn Fn() -> bool,
    ) -> Result<Connection, ConnectionError> {
        let mut problem = None;
        if !self.route.is_relayed(to.brick) {
            match Connection::open(self.view.dialer(), to, &set.volume, session) {
                Err(lost) if lost.is_unreachable() && !should_cancel() => problem = Some(lost),
                outcome => return outcome,
            }
        }
        for through in set.bricks.iter().filter(|one| one.brick != to.brick) {
            match Connection::open_via(
                self.view.dialer(),
                through,
                to.brick,
                &set.volume,
                session,
                should_cancel,
            ) {
                Ok(connection) => {
                    if self.route.start_relaying(to.brick) {
                        tracing::info!("{to} is unreachable; relaying requests through {through}");
                        self.drop_idle(to);
                    }
                    return Ok(connection);
                }
                Err(lost) => problem = problem.or(Some(lost)),
            }
        }
        self.route.stop_relaying(to.brick);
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

    /// Takes an idle connection to `brick` for `session` from the pool. Connections that the brick
    /// has closed are discarded, because a request sent on one would wrongly count as possibly
    /// executed.
    pub(super) fn take_idle(&self, brick: &BrickAddress, session: u64) -> Option<IdleConnection> {
        let mut idle = self.idle.lock();
        loop {
            let at = idle
                .iter()
                .rposition(|one| one.brick == *brick && one.session == session)?;
            let one = idle.remove(at);
            if one.connection.is_open() {
                return Some(one);
            }
        }
    }

    pub(super) fn keep_idle(&self, mut one: IdleConnection) {
        one.used_at = mortar_sys::now();
        let mut idle = self.idle.lock();
        if idle.len() >= IDLE_CONNECTIONS_MAX {
            idle.remove(0);
        }
        idle.push(one);
    }

    pub(super) fn close_unused_connections(&self) {
        let mut idle = self.idle.lock();
        let unused = idle.extract_if(.., |one| one.used_at.elapsed() >= IDLE_TIMEOUT);
        let unused: Vec<IdleConnection> = unused.collect();
        drop(idle);
        drop(unused);
    }

    pub(super) fn drop_idle(&self, brick: &BrickAddress) {
        let mut idle = self.idle.lock();
        idle.retain(|one| one.brick != *brick);
    }
}
