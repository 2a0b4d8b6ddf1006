//! Tells the periodic tasks of a peer whether it still reaches a quorum.
//!
//! For each barrier, the leader sends a heartbeat to every peer. If all peers asked at a fixed interval, the
//! traffic of each would grow with the pool. So in a large pool, a success stands for a while, unless
//! the leader falls silent.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mortar_sys::Mutex;

use super::LocalPeer;

/// In a pool of up to this many peers, every check is a barrier.
const SMALL_POOL_MAX: usize = 9;
/// In a larger one, a success stands for this time per peer.
const VALIDITY_PER_PEER: Duration = Duration::from_millis(500);
/// The leader counts as silent after this time.
const SILENCE: Duration = Duration::from_secs(1);

/// When a peer has last had evidence of a quorum.
#[derive(Default)]
pub(super) struct QuorumChecks {
    confirmed_at: Mutex<Option<Instant>>,
    leader_heard_at: Mutex<Option<Instant>>,
}

impl QuorumChecks {
    /// Records that a leader has sent entries or a heartbeat.
    pub fn record_leader_contact(&self) {
        *self.leader_heard_at.lock() = Some(mortar_sys::now());
    }

    fn is_confirmed(&self, peers: usize) -> bool {
        let is_within =
            |at: &Mutex<Option<Instant>>, limit| at.lock().is_some_and(|it| it.elapsed() < limit);
        peers > SMALL_POOL_MAX
            && is_within(&self.confirmed_at, VALIDITY_PER_PEER * peers as u32)
            && is_within(&self.leader_heard_at, SILENCE)
    }
}

impl LocalPeer {
    /// Returns whether this peer has a quorum, or had one lately and still hears from the leader.
    /// No safety may depend on that.
    pub(super) async fn seems_to_have_quorum(self: &Arc<Self>) -> bool {
        let peers = self.instance().applied.view().peers.len();
        if self.quorum_checks.is_confirmed(peers) {
            return true;
        }
        let has_quorum = self.barrier().await.is_ok();
        *self.quorum_checks.confirmed_at.lock() = has_quorum.then(mortar_sys::now);
        has_quorum
    }
}
