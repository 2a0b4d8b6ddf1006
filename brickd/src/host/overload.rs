//! Connections that this host has refused for lack of descriptors or threads.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use tracing::warn;

use super::lock;
use crate::registry::RefusedConnections;

/// Health checks report a refusal for this long. The log has one line in this time.
const RECENT: Duration = Duration::from_secs(60);

/// Counts the refusals.
#[derive(Default)]
pub struct Overload(Mutex<Refusals>);

#[derive(Default)]
struct Refusals {
    total: u64,
    last: Option<Instant>,
    logged: Option<Instant>,
}

impl Overload {
    /// Records one.
    pub fn refused(&self, why: &str) {
        let mut refusals = lock(&self.0);
        refusals.total += 1;
        refusals.last = Some(Instant::now());
        if refusals.logged.is_none_or(|at| at.elapsed() >= RECENT) {
            refusals.logged = refusals.last;
            drop(refusals);
            warn!(why, "connections are refused");
        }
    }

    pub(super) fn report(&self) -> RefusedConnections {
        let refusals = lock(&self.0);
        RefusedConnections {
            total: refusals.total,
            is_recent: refusals.last.is_some_and(|at| at.elapsed() < RECENT),
        }
    }
}
