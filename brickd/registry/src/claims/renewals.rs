//! The leader's record of when each claim was last renewed.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use mortar_proto::registry::Claim;

/// Renewal times that this peer has recorded as leader in one term.
#[derive(Debug, Default)]
pub struct RenewalTracker {
    term: u64,
    last: HashMap<u64, Instant>,
    /// Claims that are being expired and can no longer be renewed.
    expiring: HashSet<u64>,
}

impl RenewalTracker {
    /// Records that the lease of claim `id` (a lock or group membership) was renewed at `now`.
    /// Returns false, without renewing, if the leader has already decided to expire the claim. A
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

    /// Finds the `claims` (leased locks and group memberships) whose holders did not renew them in
    /// time, and returns their ids. Later renewals of those claims are rejected. A claim first seen
    /// in the Raft term `term` gets its full TTL plus `grace`, counted from `now`. Forgets claims
    /// that no longer exist.
    pub fn expire(
        &mut self,
        term: u64,
        claims: &[Claim],
        now: Instant,
        grace: Duration,
    ) -> Vec<u64> {
        self.enter_term(term);
        self.last
            .retain(|id, _| claims.iter().any(|it| it.id == *id));
        self.expiring
            .retain(|id| claims.iter().any(|it| it.id == *id));
        let mut overdue = Vec::new();
        for claim in claims {
            let last = *self.last.entry(claim.id).or_insert(now + grace);
            let silence = now.saturating_duration_since(last);
            if silence > Duration::from_millis(claim.ttl_ms) {
                self.expiring.insert(claim.id);
                overdue.push(claim.id);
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

    fn claim(id: u64) -> Claim {
        Claim {
            id,
            ttl_ms: TTL.as_millis() as u64,
            ..Claim::default()
        }
    }

    #[test]
    fn a_claim_expires_only_after_its_full_ttl() {
        let (mut tracker, begin) = (RenewalTracker::default(), Instant::now());
        let claims = [claim(1), claim(2)];
        let overdue = |tracker: &mut RenewalTracker, secs| {
            let now = begin + Duration::from_secs(secs);
            tracker.expire(1, &claims, now, Duration::ZERO)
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
        let claims = [claim(1)];
        assert!(tracker.expire(1, &claims, at(0), Duration::ZERO).is_empty());
        assert!(
            tracker
                .expire(2, &claims, at(11), Duration::ZERO)
                .is_empty()
        );
        tracker.clear_renewals();
        let grace = Duration::from_secs(5);
        assert!(tracker.expire(2, &claims, at(22), grace).is_empty());
        assert!(tracker.expire(2, &claims, at(36), grace).is_empty());
        assert_eq!(tracker.expire(2, &claims, at(38), grace), [1]);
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
