//! Tracks connections refused because this host ran out of file descriptors or threads.

use std::time::{Duration, Instant};

use brickd_registry::RefusedConnections;
use mortar_sys::Mutex;
use tracing::warn;

/// Period for which health checks report a refusal, and the minimum interval between log lines.
const RECENT: Duration = Duration::from_secs(60);

/// Counter of connections refused under overload.
#[derive(Default)]
pub struct Overload(Mutex<Refusals>);

#[derive(Default)]
struct Refusals {
    total: u64,
    last: Option<Instant>,
    logged: Option<Instant>,
}

impl Overload {
    /// Counts one connection refused under overload, and logs the reason `why` at most once a
    /// minute.
    pub fn record_refusal(&self, why: &str) {
        let mut refusals = self.0.lock();
        refusals.total += 1;
        refusals.last = Some(mortar_sys::now());
        if refusals.logged.is_none_or(|at| at.elapsed() >= RECENT) {
            refusals.logged = refusals.last;
            drop(refusals);
            warn!(why, "overloaded: refusing new connections");
        }
    }

    pub(super) fn report(&self) -> RefusedConnections {
        let refusals = self.0.lock();
        RefusedConnections {
            total: refusals.total,
            is_recent: refusals.last.is_some_and(|at| at.elapsed() < RECENT),
        }
    }
}
