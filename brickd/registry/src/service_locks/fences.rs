//! Keeps the changes of a lock's former holder from the bricks.
//!
//! A change names the service locks of its process (`proto/src/service_locks.rs`). So the fence holds whatever the
//! former holder's host knows, and however long the change has been on its way.
//!
//! | rule | the failure that it prevents |
//! |---|---|
//! | A primary executes such a change only under a recent confirmation by the registry. | A peer with a stale view stores the page of a dead service. |
//! | Before a new holder starts, each primary drops the confirmations of its predecessors. | A confirmation outlives the takeover. |
//! | A change checks its confirmation again under its conflict keys. | A primary that was frozen orders it after the successor's. |
//! | The new holder also waits for the changes in progress. | It reads a file before an ordered change is applied. |
//! | It waits out the confirmations of a peer that does not answer. | A dead host blocks the takeover, or a partitioned one escapes the fence. |

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mortar_proto::control::FormerHoldersReply;
use mortar_proto::control::claims_client::ClaimsClient;
use mortar_proto::data::ServiceLockRef;
use mortar_proto::registry::{Peer, ServiceLock, View, VolumeStatus};
use mortar_proto::service_locks::{ServiceLockPass, ServiceLockStanding};
use mortar_sys::now_ms;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::super::error::RegistryError;
use super::super::{LocalPeer, Registry};
use super::RENEW_MS;
use super::confirmations::VALID_MS;

/// How long a takeover waits for a peer. The margin covers clocks of different speed.
const SILENT_PEER_WAIT: Duration = Duration::from_millis(VALID_MS + VALID_MS / 10);
/// The pause before a peer is called again.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// How long one call waits for the changes in progress.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How often one change asks the registry. A takeover of any lock voids an answer in flight.
const INQUIRIES_MAX: usize = 3;

impl Registry {
    /// Returns the state of `service_lock`, a lease of `mortar lock`: held, ended, unknown, or from
    /// another pool. A primary on this peer uses it to decide whether to execute a change made
    /// under that lease. Blocks if the registry must be queried.
    pub fn standing_of(&self, service_lock: ServiceLockRef) -> ServiceLockStanding {
        if service_lock.pool != self.view().pool {
            return ServiceLockStanding::Foreign;
        }
        for _ in 0..INQUIRIES_MAX {
            if let Some(pass) = self.pass_if_confirmed(service_lock.id) {
                return ServiceLockStanding::Held(pass);
            }
            match self.run_blocking(move |inner| inner.confirm_service_lock(service_lock.id)) {
                Ok(true) => {}
                Ok(false) => return ServiceLockStanding::Ended,
                Err(error) => return ServiceLockStanding::Unknown(error.to_string()),
            }
        }
        ServiceLockStanding::Unknown("locks keep changing hands".to_owned())
    }

    fn pass_if_confirmed(&self, id: u64) -> Option<ServiceLockPass> {
        let is_in_view = self.inner.is_in_view(id);
        let admitted = self
            .inner
            .confirmations
            .lock()
            .admit(id, is_in_view, now_ms())?;
        if admitted.needs_refresh
            && let Ok(runtime) = self.handle()
        {
            // After a failure, the confirmation expires.
            let confirmed = Arc::clone(&self.inner).confirm_service_lock(id);
            mortar_sys::task::spawn_on(&runtime, async move { drop(confirmed.await) });
        }
        Some(admitted.pass)
    }
}

impl LocalPeer {
    fn is_in_view(&self, id: u64) -> bool {
        let view = self.instance().applied.view();
        view.claims.iter().any(|it| it.id == id)
    }

    /// Returns whether the service lock `id` exists, and records a confirmation if so.
    async fn confirm_service_lock(self: Arc<Self>, id: u64) -> Result<bool, RegistryError> {
        let inquiry = self.confirmations.lock().begin_inquiry(now_ms());
        let find =
            |service_locks: &[ServiceLock]| service_locks.iter().find(|it| it.id == id).cloned();
        let has_two_voters = self.node().is_some_and(|it| it.voters() == 2);
        let found = match has_two_voters {
            false => find(&self.barrier().await?.claims),
            true => match timeout(Duration::from_millis(RENEW_MS), self.barrier()).await {
                Ok(Ok(view)) => find(&view.claims),
                Ok(Err(_)) | Err(_) => find(&self.locks_without_quorum().await?),
            },
        };
        if let Some(service_lock) = &found {
            let is_in_view = self.is_in_view(id);
            self.confirmations
                .lock()
                .record(inquiry, service_lock, is_in_view);
        }
        Ok(found.is_some())
    }

    /// Makes every peer with a primary refuse the changes of earlier holders of the lock that
    /// `successor` has been granted. Waits a bounded time for each peer. The reply names the hosts
    /// that still execute such a change.
    pub(super) async fn fence_former_holders(
        self: &Arc<Self>,
        successor: &ServiceLock,
    ) -> FormerHoldersReply {
        let deadline = Instant::now() + SILENT_PEER_WAIT;
        let (view, peers) = match self.barrier().await {
            Ok(view) if view.peers.len() > 2 => (Arc::clone(&view), peers_with_primaries(&view)),
            // The view may lack a primary: it is stale, or one of two peers has been standalone.
            Ok(_) | Err(_) => {
                let view = self.instance().applied.view();
                (Arc::clone(&view), view.peers.keys().copied().collect())
            }
        };
        let calls = peers
            .iter()
            .filter(|_| !mortar_sys::is_planted("take-over-without-fence"))
            .filter_map(|id| view.peers.get(id))
            .map(|peer| timeout_at(deadline, self.call_until_fenced(peer, successor)));
        let mut all = FormerHoldersReply {
            pool: view.pool,
            ..FormerHoldersReply::default()
        };
        for reply in mortar_sys::task::join_all(calls)
            .await
            .into_iter()
            .flatten()
        {
            all.busy_hosts.extend(reply.busy_hosts);
        }
        all
    }

    async fn call_until_fenced(&self, peer: &Peer, successor: &ServiceLock) -> FormerHoldersReply {
        if peer.id == self.local().id {
            return self.fence_on_this_peer(successor).await;
        }
        loop {
            if let Ok(channel) = self.connections.channel(peer) {
                let mut client = ClaimsClient::new(channel);
                if let Ok(reply) = client.fence_on_peer(successor.clone()).await {
                    return reply.into_inner();
                }
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Makes this peer refuse changes from earlier holders of the lock that the lease `successor`
    /// now holds. Waits up to `DRAIN_TIMEOUT` for their changes in progress. The reply lists this
    /// host as busy if any remain.
    pub(super) async fn fence_on_this_peer(&self, successor: &ServiceLock) -> FormerHoldersReply {
        self.confirmations.lock().record_takeover(successor);
        let is_busy = || self.confirmations.lock().has_former_change(successor);
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        while is_busy() && Instant::now() < deadline {
            sleep(DRAIN_POLL_INTERVAL).await;
        }
        FormerHoldersReply {
            busy_hosts: Vec::from_iter(is_busy().then(|| self.local().host)),
            ..FormerHoldersReply::default()
        }
    }
}

/// Returns the ids of the peers that host a primary brick of a started volume. Only these peers
/// must be told to reject the changes of a lock's former holder. A brick that becomes primary later
/// first applies the changes that the previous primary accepted, and its copy of the registry
/// already has the new holder.
fn peers_with_primaries(view: &View) -> BTreeSet<u64> {
    let mut peers = BTreeSet::new();
    for volume in view.volumes.values() {
        if volume.status() != VolumeStatus::VolumeStarted {
            continue;
        }
        let epochs = volume.sets.iter().flat_map(|set| &set.epoch);
        let primaries = BTreeSet::from_iter(epochs.map(|epoch| epoch.primary));
        let bricks = volume.bricks.iter().filter(|it| primaries.contains(&it.id));
        peers.extend(bricks.map(|brick| brick.peer));
    }
    peers
}
