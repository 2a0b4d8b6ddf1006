//! Service locks: leased names, either exclusive or the memberships of a group, that services hold as long as they renew
//! them.
//!
//! Registry commands acquire and end service locks. Renewals are not logged: the leader tracks each
//! holder's last renewal in memory and ends the service locks that expire. A lock never has two holders,
//! because the holder measures its TTL from before its request and the leader from after it:
//!
//! - A renewal counts only if a quorum confirms this peer's leadership after the renewal arrives.
//! - A new leader starts all TTLs when it takes over.
//! - Once the leader has decided to expire a service lock it rejects renewals of that service lock. The decision
//!   is valid only in the leader's own term.
//!
//! With two voters, neither can end a service lock without the other. While one is down, the other
//! therefore confirms renewals from its local state, so a service survives the loss of the other
//! host. No lock changes hands until both are up.
//!
//! Stopping a former holder does not stop what it has written already. `service_locks/fences.rs` does.

mod confirmations;
mod fences;
mod renewals;
mod serve;

use std::sync::{Arc, Weak};
use std::time::Duration;

use mortar_common::ids::random_id;
use mortar_proto::control::claims_client::ClaimsClient;
use mortar_proto::control::{ServiceLockId, ServiceLockReply};
use mortar_proto::registry::{Command, EndServiceLock, ServiceLock, command::What};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::LocalPeer;
use super::error::RegistryError;
use super::generations::GenerationStatus;
use super::node::Node;
use super::propose::{LEADER_POLL_MS, confirm_leadership, forwarded_request};
use super::types::Change;
pub use confirmations::Confirmations;
pub use renewals::RenewalTracker;
pub use serve::ServiceLockApi;

/// Interval at which the leader checks for expired service locks, in milliseconds.
const EXPIRY_CHECK_MS: u64 = 250;
/// Timeout for confirming leadership or committing an expiry, in milliseconds.
const END_MS: u64 = 500;
/// Timeout for a leader to accept a renewal, in milliseconds. The holder then tries another peer.
pub(super) const RENEW_MS: u64 = 500;
/// Extra grace period after the two voters of a pool reconnect, in milliseconds. Longer than a
/// renewal takes.
const RECONNECT_GRACE_MS: u64 = 5000;

/// Returns whether `command` is an outdated decision to expire the lease of a lock or group
/// membership, and so must be ignored. A leader's expiry decision is valid only in its own Raft
/// term, which must equal `term`. Returns false for all other commands, including voluntary
/// releases.
pub fn is_stale_expiry(command: &Command, term: u64) -> bool {
    matches!(&command.what, Some(What::EndClaim(end)) if end.term != 0 && end.term != term)
}

/// Periodically removes expired service locks while this peer is the
/// leader. Runs until the registry stops.
pub async fn run(inner: Weak<LocalPeer>) {
    loop {
        tokio::time::sleep(Duration::from_millis(EXPIRY_CHECK_MS)).await;
        let Some(inner) = inner.upgrade() else { return };
        if *inner.stopping.borrow() {
            return;
        }
        if let Some(node) = inner.node() {
            inner.expire_service_locks(&node).await;
        }
    }
}

impl LocalPeer {
    async fn expire_service_locks(&self, node: &Node) {
        let service_locks = self.instance().applied.state().view.claims.clone();
        let until = || Instant::now() + Duration::from_millis(END_MS);
        let is_leader = node.metrics().current_leader == Some(node.pool.peer);
        if service_locks.is_empty() || !is_leader || !confirm_leadership(node, until()).await {
            node.renewals().clear_renewals();
            return;
        }
        let term = node.metrics().current_term;
        let grace_ms = if node.voters() == 2 {
            RECONNECT_GRACE_MS
        } else {
            0
        };
        let grace = Duration::from_millis(grace_ms);
        let now = mortar_sys::now();
        let overdue = node.renewals().expire(term, &service_locks, now, grace);
        for id in overdue {
            let change = Change {
                id: random_id(),
                command: Command {
                    what: Some(What::EndClaim(EndServiceLock { id, term })),
                },
            };
            let ended = self.commit_as_leader(node, &change, until()).await;
            if let Some(service_lock) = service_locks
                .iter()
                .find(|service_lock| service_lock.id == id)
            {
                tracing::info!(
                    name = service_lock.name,
                    holder = service_lock.holder,
                    ?ended,
                    "the holder of a service lock or group membership did not renew its lease in \
                     time; releasing it in the registry"
                );
            }
        }
    }

    /// Renews the lease of service lock `id` with the Raft leader, and
    /// returns whether the service lock is still held.
    ///
    /// If no leader replies within `RENEW_MS`, the renewal normally fails. It still succeeds in a
    /// two-voter pool if the other voter is unreachable and the local Raft log has the service lock,
    /// because neither voter can revoke a service lock alone.
    async fn renew_service_lock(
        self: &Arc<Self>,
        id: u64,
    ) -> Result<ServiceLockReply, RegistryError> {
        let deadline = Instant::now() + Duration::from_millis(RENEW_MS);
        loop {
            if let Some(reply) = self.try_to_renew(id, deadline).await? {
                return Ok(reply);
            }
            let next = Instant::now() + Duration::from_millis(LEADER_POLL_MS);
            if next >= deadline {
                return self.confirm_without_quorum(id).await;
            }
            sleep_until(next).await;
        }
    }

    /// Makes one attempt to renew the lease of service lock `id` with the
    /// Raft leader. Returns `None` if no leader handled the request by `until`.
    async fn try_to_renew(
        &self,
        id: u64,
        until: Instant,
    ) -> Result<Option<ServiceLockReply>, RegistryError> {
        let node = self
            .node()
            .ok_or_else(|| RegistryError::stopped("this peer is in no pool"))?;
        let Some(leader) = node.metrics().current_leader else {
            return Ok(None);
        };
        if leader == node.pool.peer {
            return Ok(self.renew_as_leader(&node, id, until).await);
        }
        let channel = self.peer(leader).map(|it| self.connections.channel(&it));
        let Some(Ok(channel)) = channel else {
            return Ok(None);
        };
        let request = forwarded_request(ServiceLockId { id }, &node, id);
        let answer = timeout_at(until, ClaimsClient::new(channel).renew(request)).await;
        Ok(answer.ok().and_then(Result::ok).map(|it| it.into_inner()))
    }

    /// Renews, as the Raft leader, the lease of service lock `id`. The reply
    /// says "not held" if the service lock is unknown or is being expired. Returns `None` if the pool is
    /// still being initialized or no quorum confirms the leadership by `until`.
    async fn renew_as_leader(
        &self,
        node: &Node,
        id: u64,
        until: Instant,
    ) -> Option<ServiceLockReply> {
        if !node.is_bootstrapped() || !confirm_leadership(node, until).await {
            return None;
        }
        let term = node.metrics().current_term;
        let exists = self.has_claim(id);
        let held = exists && node.renewals().renew(term, id, mortar_sys::now());
        Some(reply(held))
    }

    /// Confirms, without a Raft quorum, that service lock `id` is
    /// still held. Succeeds only if the pool has two voters, the other voter is unreachable, and
    /// the local Raft log has the service lock. This is safe because the other voter cannot revoke the
    /// service lock alone.
    ///
    /// Always fails if `registry recover` has re-formed the pool without this peer.
    async fn confirm_without_quorum(
        self: &Arc<Self>,
        id: u64,
    ) -> Result<ServiceLockReply, RegistryError> {
        let service_locks = self.locks_without_quorum().await?;
        if !service_locks
            .iter()
            .any(|service_lock| service_lock.id == id)
        {
            return Err(RegistryError::NoQuorum {
                reachable: 1,
                voters: 2,
            });
        }
        Ok(ServiceLockReply {
            held: true,
            why: "the other peer is unreachable; this lock or group membership cannot pass to \
                  another holder until that peer is back"
                .to_owned(),
            is_taken: false,
        })
    }

    /// Returns the service locks (leases on locks and group memberships) in the local Raft log.
    /// Fails unless the pool has two voters and the other voter is unreachable.
    async fn locks_without_quorum(self: &Arc<Self>) -> Result<Vec<ServiceLock>, RegistryError> {
        let (reachable, voters) = self.count_voters().await;
        let generation_status = self.node().map(|node| node.generation_tracker.get());
        if let Some(GenerationStatus::Superseded(newer)) = generation_status {
            return Err(RegistryError::Refused(newer.advice(&self.local().host)));
        }
        let newest = self.node().map(|node| {
            let state = node.state_with_uncommitted(&self.instance().applied);
            state.view.claims.clone()
        });
        match (reachable, voters, newest) {
            (1, 2, Some(service_locks)) => Ok(service_locks),
            _ if 2 * reachable > voters => Err(RegistryError::NoLeader { reachable, voters }),
            _ => Err(RegistryError::NoQuorum { reachable, voters }),
        }
    }

    fn has_claim(&self, id: u64) -> bool {
        let instance = self.instance();
        let state = instance.applied.state();
        state
            .view
            .claims
            .iter()
            .any(|service_lock| service_lock.id == id)
    }
}

fn reply(held: bool) -> ServiceLockReply {
    let why = match held {
        true => "",
        false => "the lease expired or was released",
    };
    ServiceLockReply {
        held,
        why: why.to_owned(),
        is_taken: !held,
    }
}
