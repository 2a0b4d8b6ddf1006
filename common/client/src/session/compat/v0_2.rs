//! Serves hosts of release 0.2.0 and older, which have no heartbeat streams. They cannot report
//! that an idle session is in trouble, so their sessions always send the keepalives of a busy one.

use std::collections::HashSet;
use std::time::Duration;

use mortar_sys::Mutex;
use tonic::{Code, Status};

use crate::view::{Host, SetView};

/// Delay before such a host is asked for a stream again.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// The hosts that have refused a heartbeat stream.
#[derive(Debug, Default)]
pub(in crate::session) struct HostsWithoutHeartbeats(Mutex<HashSet<Host>>);

impl HostsWithoutHeartbeats {
    /// Records that `host` does not support heartbeats, if the status `ended` of its heartbeat
    /// stream shows that. Returns the delay before the next attempt in that case, and otherwise
    /// `None`.
    pub fn record_refusal(&self, host: &Host, ended: &Status) -> Option<Duration> {
        // Such a host denies unknown methods if it restricts administration.
        if !matches!(ended.code(), Code::Unimplemented | Code::PermissionDenied) {
            return None;
        }
        self.0.lock().insert(host.clone());
        Some(RETRY_DELAY)
    }

    /// Removes `host` from the hosts that lack heartbeat support, after it has accepted a heartbeat
    /// stream.
    pub fn remove(&self, host: &Host) {
        self.0.lock().remove(host);
    }

    /// Returns whether a brick of `set` is on a host that has refused a heartbeat stream.
    pub fn has_brick_of(&self, set: &SetView) -> bool {
        let hosts = self.0.lock();
        !hosts.is_empty() && set.bricks.iter().any(|it| hosts.contains(&it.peer()))
    }
}
