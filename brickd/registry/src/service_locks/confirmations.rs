//! A peer's record of the service locks under which its primaries may execute changes. It reads no clock.

use std::collections::BTreeMap;

use mortar_proto::registry::ServiceLock;
use mortar_proto::service_locks::ServiceLockPass;

/// How long a confirmation is valid, from before the registry was asked. That outlasts an election.
pub(super) const VALID_MS: u64 = 4_000;
/// A confirmation that is in use is repeated at this interval, so that no change waits for it.
const REFRESH_MS: u64 = 1_000;

/// The service locks that the registry has confirmed lately. `SERVICE_LOCKS_MAX` bounds their number.
#[derive(Debug, Default)]
pub struct Confirmations {
    by_id: BTreeMap<u64, Confirmation>,
    /// The number of takeovers that this peer has been told of.
    takeovers: u64,
}

#[derive(Debug, Default)]
struct Confirmation {
    lock: String,
    refresh_ms: u64,
    /// Without quorum, a service lock may be only in the log.
    was_in_view: bool,
    pass: ServiceLockPass,
}

/// The state before the registry is asked.
#[derive(Clone, Copy, Debug)]
pub(super) struct Inquiry {
    asked_ms: u64,
    takeovers: u64,
}

/// The permission for one change.
pub(super) struct Admitted {
    pub pass: ServiceLockPass,
    /// Whether the caller must have the service lock confirmed again in the background.
    pub needs_refresh: bool,
}

impl Confirmations {
    /// Returns the permission to execute a file system change under the service lock `id` (a lease
    /// of `mortar lock`), if the registry has recently confirmed that the lock is held. Returns
    /// `None` if there is no valid confirmation, or if the lock has since left the local registry
    /// view (`is_in_view`).
    pub(super) fn admit(&mut self, id: u64, is_in_view: bool, now_ms: u64) -> Option<Admitted> {
        let known = self.by_id.get_mut(&id)?;
        if !known.pass.is_valid(now_ms) || known.was_in_view && !is_in_view {
            return None;
        }
        let needs_refresh = now_ms >= known.refresh_ms;
        if needs_refresh {
            known.refresh_ms = now_ms + REFRESH_MS;
        }
        Some(Admitted {
            pass: known.pass.clone(),
            needs_refresh,
        })
    }

    pub(super) fn begin_inquiry(&mut self, now_ms: u64) -> Inquiry {
        self.by_id
            .retain(|_, it| it.pass.is_valid(now_ms) || it.pass.is_in_use());
        Inquiry {
            asked_ms: now_ms,
            takeovers: self.takeovers,
        }
    }

    /// Records that the registry, in its answer to `inquiry`, has confirmed `service_lock` as held.
    /// Does nothing if any lock has changed its holder since the inquiry began, because the answer
    /// may then be stale.
    pub(super) fn record(
        &mut self,
        inquiry: Inquiry,
        service_lock: &ServiceLock,
        is_in_view: bool,
    ) {
        if inquiry.takeovers != self.takeovers {
            return;
        }
        let known = self.by_id.entry(service_lock.id).or_default();
        known.lock.clone_from(&service_lock.name);
        known.pass.extend(inquiry.asked_ms + VALID_MS);
        known.refresh_ms = known.refresh_ms.max(inquiry.asked_ms + REFRESH_MS);
        known.was_in_view = is_in_view;
    }

    /// Records that the lease `successor` now holds its lock, and invalidates the cached
    /// confirmations of all other leases on that lock.
    pub(super) fn record_takeover(&mut self, successor: &ServiceLock) {
        self.takeovers += 1;
        for (id, known) in &self.by_id {
            if *id != successor.id && known.lock == successor.name {
                known.pass.revoke();
            }
        }
    }

    /// Returns whether a file system change is still in progress under another lease on the lock
    /// that the lease `successor` now holds.
    pub(super) fn has_former_change(&self, successor: &ServiceLock) -> bool {
        self.by_id.iter().any(|(id, known)| {
            *id != successor.id && known.lock == successor.name && known.pass.is_in_use()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service_lock(id: u64, name: &str) -> ServiceLock {
        ServiceLock {
            id,
            name: name.to_owned(),
            ..ServiceLock::default()
        }
    }

    #[test]
    fn a_takeover_waits_for_the_changes_of_its_lock_and_voids_answers_in_flight() {
        let mut all = Confirmations::default();
        let (former, successor, other) = (
            service_lock(1, "db"),
            service_lock(2, "db"),
            service_lock(3, "web"),
        );
        let inquiry = all.begin_inquiry(0);
        all.record(inquiry, &former, true);
        all.record(inquiry, &other, true);
        let [running, _unrelated] = [1, 3].map(|id| all.admit(id, true, 10).unwrap());
        all.record_takeover(&successor);
        all.record(inquiry, &former, true);
        assert!(all.admit(1, true, 20).is_none() && all.admit(3, true, 20).is_some());
        assert!(!running.pass.is_valid(20));
        all.begin_inquiry(2 * VALID_MS);
        assert!(all.has_former_change(&successor));
        drop(running);
        assert!(!all.has_former_change(&successor));
        assert!(all.admit(3, true, VALID_MS).is_none());
    }
}
