//! Serves primaries of release 0.1.0, which have no callbacks. Such a primary replies to the long
//! poll at once, and without a callback number.

use std::time::{Duration, Instant};

use crate::session::Session;
use crate::session::callbacks::pause;

/// Interval between the polls of such a primary.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Delays the next poll after one that started at `began` has found a primary without callbacks.
/// Returns early if the session closes, or its route is no longer at `route_version`.
pub(in crate::session) fn pause_without_callbacks(
    session: &Session,
    began: Instant,
    route_version: u64,
) {
    pause(session, began + RETRY_DELAY, route_version);
}
