//! Records the incidents that servers report.

use std::sync::Mutex;
use std::time::Duration;

use mortar_sys::simulation::Incident;

use super::scheduler::now;

static INCIDENTS: Mutex<Vec<(Incident, Duration)>> = Mutex::new(Vec::new());

pub(super) fn record(incident: Incident) {
    INCIDENTS.lock().unwrap().push((incident, now()));
}

fn count_since(incident: Incident, since: Duration) -> usize {
    let all = INCIDENTS.lock().unwrap();
    all.iter()
        .filter(|it| it.0 == incident && it.1 >= since)
        .count()
}

/// Returns whether a primary has ended a session against its client's will.
pub fn has_session_ended_since(since: Duration) -> bool {
    count_since(Incident::SessionEnded, since) > 0
}

pub fn has_handed_over_since(since: Duration) -> bool {
    count_since(Incident::Handover, since) > 0
}

/// Returns how often a replica has been evicted from its set.
pub fn evictions() -> usize {
    count_since(Incident::ReplicaEvicted, Duration::ZERO)
}
