//! The leader's record of when each service lock was last renewed.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use mortar_proto::registry::ServiceLock;

/// Renewal times that this peer has recorded as leader in one term.
#[derive(Debug, Default)]
pub struct RenewalTracker {
    term: u64,
    last: HashMap<u64, Instant>,
    /// Service locks that are being expired and can no longer be renewed.
    expiring: HashSet<u64>,
}

impl RenewalTracker {
    /// Records that the lease of service lock `id` was renewed at `now`.
    /// Returns false, without renewing, if the leader has already decided to expire the service lock. A
    /// change of the Raft `term` first discards all earlier records.
    pub fn renew(&mut self, term: u64, id: u64, now: Instant) -> bool {
        self.enter_term(term);
        if self.expiring.contains(&id) {
            return false;
        }
        let last = self.last.entry(id).or_insert(now);
        *last = now.max(*last);
        true
    }

    /// Finds the `service_locks` whose holders did not renew them in
    /// time, and returns their ids. Later renewals of those service locks are rejected. A service lock first seen
    /// in the Raft term `term` gets its full TTL plus `grace`, counted from `now`. Forgets service locks
    /// that no longer exist.
    pub fn expire(
        &mut self,
        term: u64,
        service_locks: &[ServiceLock],
        now: Instant,
        grace: Duration,
    ) -> Vec<u64> {
        self.enter_term(term);
        self.last
            .retain(|id, _| service_locks.iter().any(|it| it.id == *id));
        self.expiring
            .retain(|id| service_locks.iter().any(|it| it.id == *id));
        let mut overdue = Vec::new();
        for service_lock in service_locks {
            let last = *self.last.entry(service_lock.id).or_insert(now + grace);
            let silence = now.saturating_duration_since(last);
            if silence > Duration::from_millis(service_lock.ttl_ms) {
                self.expiring.insert(service_lock.id);
                overdue.push(service_lock.id);
            }
        }
        overdue
    }

    /// Forgets all lease renewal times, so that every TTL starts over. Used when this peer's
    /// leadership is lost or unconfirmed. Expiries already decided are kept, because their Raft
    /// commands may be in flight.
    pub fn clear_renewals(&mut self) {
        self.last.clear();
    }

    fn enter_term(&mut self, term: u64) {
        if self.term != term {
            *self = RenewalTracker {
                term,
                ..RenewalTracker::default()
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(10);

    fn service_lock(id: u64) -> ServiceLock {
        ServiceLock {
            id,
            ttl_ms: TTL.as_millis() as u64,
            ..ServiceLock::default()
        }
    }

    #[test]
    fn a_lock_expires_only_after_its_full_ttl() {
        let (mut tracker, begin) = (RenewalTracker::default(), Instant::now());
        let service_locks = [service_lock(1), service_lock(2)];
        let overdue = |tracker: &mut RenewalTracker, secs| {
            let now = begin + Duration::from_secs(secs);
            tracker.expire(1, &service_locks, now, Duration::ZERO)
        };
        assert!(overdue(&mut tracker, 0).is_empty());
        assert!(tracker.renew(1, 1, begin + Duration::from_secs(5)));
        assert!(overdue(&mut tracker, 10).is_empty());
        assert_eq!(overdue(&mut tracker, 11), [2]);
        assert!(
            !tracker.renew(1, 2, begin + Duration::from_secs(11)),
            "too late"
        );
        assert_eq!(
            overdue(&mut tracker, 16),
            [1, 2],
            "claim 2 has not been removed yet"
        );
    }

    #[test]
    fn ttls_restart_on_a_new_term_and_after_a_partition() {
        let (mut tracker, begin) = (RenewalTracker::default(), Instant::now());
        let at = |secs| begin + Duration::from_secs(secs);
        let service_locks = [service_lock(1)];
        assert!(
            tracker
                .expire(1, &service_locks, at(0), Duration::ZERO)
                .is_empty()
        );
        assert!(
            tracker
                .expire(2, &service_locks, at(11), Duration::ZERO)
                .is_empty()
        );
        tracker.clear_renewals();
        let grace = Duration::from_secs(5);
        assert!(tracker.expire(2, &service_locks, at(22), grace).is_empty());
        assert!(tracker.expire(2, &service_locks, at(36), grace).is_empty());
        assert_eq!(tracker.expire(2, &service_locks, at(38), grace), [1]);
        tracker.clear_renewals();
        assert!(
            !tracker.renew(2, 1, at(39)),
            "the expiry is already decided"
        );
        assert!(
            tracker.renew(3, 1, at(39)),
            "pending expiries do not carry over to the next term"
        );
    }
}
