//! Detects that this peer's pool generation was superseded. `registry recover` on another peer
//! starts a newer generation; a peer that was offline learns of it by contacting a member of that
//! generation.
//!
//! A peer that is starting up, or has no quorum, then marks itself superseded: its registry is
//! obsolete, and its bricks serve nothing until it is probed from the newer generation. The mark is
//! persisted, because the other peers may be offline at the next start. A peer that has quorum
//! continues: both generations are in use, and the administrator decides which absorbs the other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use mortar_proto::control::Empty;
use mortar_proto::control::pool_client::PoolClient;
use mortar_sys::Mutex;
use serde::{Deserialize, Serialize};
use tonic::transport::Channel;

use super::LocalPeer;
use super::disk::{Key, Put, to_json};
use super::network::address;
use super::node::Node;
use super::types::PoolMeta;

/// Interval between polls, in milliseconds.
const POLL_MS: u64 = 1000;
/// Timeout for one peer's reply, in milliseconds. Startup waits for the first poll.
const QUERY_TIMEOUT_MS: u64 = 500;
/// Maximum number of peers queried in each poll after the first.
const QUERIES_MAX: usize = 8;
/// In a pool with more peers than that, the quorum is confirmed once in this many polls.
const POLLS_PER_QUORUM_CHECK: usize = 10;

/// A newer generation of this peer's pool that was started without this peer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NewerGeneration {
    /// The generation number.
    pub generation: u64,
    /// Id of the peer that reported the generation.
    pub peer: u64,
    /// Host name of the reporting peer.
    pub host: String,
}

impl NewerGeneration {
    /// Returns advice for the administrator on how host `me` can rejoin the pool, after `registry
    /// recover` on another host restarted the pool without it.
    pub fn advice(&self, me: &str) -> String {
        let NewerGeneration {
            generation, host, ..
        } = self;
        format!(
            "the pool was recovered without {me} and is at \
             generation {generation} on {host}. To rejoin, run 'mortar peer probe {me}' on \
             {host}; or, if {host} is permanently lost, 'mortar registry recover --force' on {me}"
        )
    }
}

/// Whether this peer's pool generation is the current one, as far as it knows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum GenerationStatus {
    /// The peer has just started and has not polled the others yet.
    Unknown,
    /// No newer generation is known, or this generation still has quorum.
    #[default]
    Current,
    /// The pool was recovered into a newer generation without this peer.
    Superseded(NewerGeneration),
}

/// The pool and generation that another peer reports for itself.
#[derive(Clone, Debug)]
struct GenerationReport {
    peer: u64,
    host: String,
    pool: u64,
    generation: u64,
    generation_id: u64,
    /// The peer is an active member of a generation that has quorum.
    is_active: bool,
}

/// Decides whether this peer's registry is obsolete (`Superseded`) because `registry recover`
/// re-created the pool on another peer. The evidence is a higher recovery count in the other peers'
/// `reports` than in `mine`, this peer's pool metadata. `now` is the status before this call.
///
/// The reports of a recovery are ignored at startup if this peer's own Raft cluster is still
/// active. `Superseded` lasts until the peer that reported the recovery joins this peer's cluster.
/// The caller must check separately whether this peer still has quorum.
fn next_status(
    now: &GenerationStatus,
    mine: &PoolMeta,
    reports: &[GenerationReport],
) -> GenerationStatus {
    let of_pool = || reports.iter().filter(|answer| answer.pool == mine.pool);
    // A restarting peer stays with its own generation if that is still active.
    let is_with_mine =
        |answer: &GenerationReport| answer.generation_id == mine.generation_id && answer.is_active;
    if *now == GenerationStatus::Unknown && of_pool().any(is_with_mine) {
        return GenerationStatus::Current;
    }
    let newer = of_pool().filter(|answer| answer.generation > mine.generation);
    if let Some(newest) = newer.max_by_key(|answer| answer.generation) {
        return GenerationStatus::Superseded(NewerGeneration {
            generation: newest.generation,
            peer: newest.peer,
            host: newest.host.clone(),
        });
    }
    let came_here = |newer: &NewerGeneration| {
        of_pool()
            .any(|answer| answer.peer == newer.peer && answer.generation_id == mine.generation_id)
    };
    match now {
        GenerationStatus::Superseded(newer) if !came_here(newer) => now.clone(),
        GenerationStatus::Superseded(_) | GenerationStatus::Unknown | GenerationStatus::Current => {
            GenerationStatus::Current
        }
    }
}

/// Periodically polls other peers to detect that `registry recover` has restarted the pool without
/// this peer. Runs until the registry stops.
pub async fn run(inner: Weak<LocalPeer>) {
    let (mut has_quorum, mut asked) = (false, BTreeSet::new());
    for poll in 0.. {
        let Some(inner) = inner.upgrade() else { return };
        if *inner.stopping.borrow() {
            return;
        }
        if let Some(node) = inner.node() {
            let may_poll_slowly = node.generation_tracker.get() == GenerationStatus::Current
                && inner.known_peers(&node).len() > QUERIES_MAX;
            if may_poll_slowly && poll % POLLS_PER_QUORUM_CHECK == 0 {
                has_quorum = inner.seems_to_have_quorum().await;
            }
            if may_poll_slowly && has_quorum {
                inner.poll_one_peer(&node, poll).await;
            } else {
                inner.poll_generations(&node, poll * QUERIES_MAX).await;
            }
            let returned = node.generation_tracker.peers_in_other_generations();
            inner.learn_from_returned_peers(returned, &mut asked).await;
        }
        inner.connections.close_unused();
        drop(inner);
        tokio::time::sleep(Duration::from_millis(POLL_MS)).await;
    }
}

impl LocalPeer {
    /// Polls other peers to learn whether `registry recover` has re-created the pool without this
    /// peer, which would make its registry obsolete. Stores and returns the verdict. An up-to-date
    /// registry that still has quorum is never declared obsolete.
    ///
    /// The first poll after a restart queries all peers. Later polls query at most `QUERIES_MAX`
    /// peers, starting at index `from` of the peer list.
    pub(super) async fn poll_generations(
        self: &Arc<Self>,
        node: &Arc<Node>,
        from: usize,
    ) -> GenerationStatus {
        let now = node.generation_tracker.get();
        let mut others = self.known_peers(node);
        if now != GenerationStatus::Unknown && others.len() > QUERIES_MAX {
            let begin = from % others.len();
            others.rotate_left(begin);
            others.truncate(QUERIES_MAX);
        }
        let queries = others
            .iter()
            .map(|(_, host, address)| self.query_generation(host, address));
        let reports = mortar_sys::task::join_all(queries).await;
        let reports: Vec<GenerationReport> = reports.into_iter().flatten().collect();
        node.generation_tracker.record_reports(&node.pool, &reports);
        let next = next_status(&now, &node.pool, &reports);
        if next == now {
            return now;
        }
        let has_quorum = now == GenerationStatus::Current && self.barrier().await.is_ok();
        if has_quorum {
            return now;
        }
        self.set_generation_status(node, next.clone()).await;
        next
    }

    /// Notes the generation of one other peer, a different one in each `poll`. That is enough for a
    /// peer with quorum, which cannot be superseded. It keeps no connection open, so its idle
    /// traffic does not grow with the pool.
    async fn poll_one_peer(&self, node: &Node, poll: usize) {
        let others = self.known_peers(node);
        // The offset keeps all peers from asking the same one.
        let offset = others.partition_point(|it| it.0 < node.pool.peer);
        let Some(at) = (offset + poll).checked_rem(others.len()) else {
            return;
        };
        let (_, host, address) = &others[at];
        if let Ok(channel) = self.connections.open_once(address) {
            let report = query_generation(host, channel).await;
            node.generation_tracker
                .record_reports(&node.pool, report.as_slice());
        }
    }

    /// Returns whether the pool that `registry recover` re-created without this peer is still
    /// running, so that this peer could rejoin it. Queries the peer named in `newer`, which
    /// reported the recovery. That peer must reply, belong to this pool, and have a higher
    /// generation (recovery count) than this peer.
    pub(super) async fn is_generation_reachable(&self, newer: &NewerGeneration) -> bool {
        let (Some(node), Some(peer)) = (self.node(), self.peer(newer.peer)) else {
            return false;
        };
        let answer = self.query_generation(&peer.host, &address(&peer)).await;
        answer.is_some_and(|answer| {
            answer.pool == node.pool.pool && answer.generation > node.pool.generation
        })
    }

    /// Returns the id, host and address of every other peer in the registry or the Raft membership.
    fn known_peers(&self, node: &Node) -> Vec<(u64, String, String)> {
        let metrics = node.metrics();
        let members = metrics.membership_config.membership().nodes();
        let mut others: BTreeMap<u64, (String, String)> = members
            .map(|(id, known)| (*id, (known.addr.clone(), known.addr.clone())))
            .collect();
        let instance = self.instance();
        let state = instance.applied.state();
        let known = state.view.peers.values();
        others.extend(known.map(|peer| (peer.id, (peer.host.clone(), address(peer)))));
        others.remove(&node.pool.peer);
        let others = others.into_iter();
        others
            .map(|(id, (host, address))| (id, host, address))
            .collect()
    }

    async fn query_generation(&self, host: &str, address: &str) -> Option<GenerationReport> {
        query_generation(host, self.connections.to_address(address).ok()?).await
    }

    /// Stores `next`, the verdict on whether `registry recover` has made this peer's registry
    /// obsolete, and wakes the registry's subscribers. The verdict is persisted, because the other
    /// peers may be offline at the next start; a write error is only logged. Does nothing if `node`
    /// is no longer the current Raft node.
    async fn set_generation_status(&self, node: &Arc<Node>, next: GenerationStatus) {
        let instance = self.instance();
        if !instance
            .node
            .as_ref()
            .is_some_and(|now| Arc::ptr_eq(now, node))
        {
            return;
        }
        let newer = match &next {
            GenerationStatus::Superseded(newer) => Some(newer),
            GenerationStatus::Current | GenerationStatus::Unknown => None,
        };
        // Serializing integers and a string cannot fail.
        if let Ok(written) = to_json(&newer)
            && (newer.is_some() || node.generation_tracker.get() != GenerationStatus::Unknown)
        {
            let puts = vec![Put::Meta(Key::LeftBehind, written)];
            if let Err(error) = instance.disk.write_durable(puts).await {
                tracing::info!(
                    "cannot save this peer's recovery status in the registry database: {error}. \
                     After a restart, it may need another peer to learn whether the pool was \
                     recovered without it"
                );
            }
        }
        if let Some(newer) = newer {
            let advice = newer.advice(&self.local().host);
            tracing::warn!("this peer's bricks will not serve requests: {advice}");
        }
        node.generation_tracker.set(next);
        instance.applied.wake_subscribers();
    }
}

async fn query_generation(host: &str, channel: Channel) -> Option<GenerationReport> {
    let mut client = PoolClient::new(channel);
    let queried = async {
        let identity = client.identify(Empty {}).await.ok()?.into_inner();
        Some(GenerationReport {
            peer: identity.peer,
            host: host.to_owned(),
            pool: identity.pool,
            generation: identity.generation,
            generation_id: identity.generation_id,
            is_active: identity.goes_on,
        })
    };
    tokio::time::timeout(Duration::from_millis(QUERY_TIMEOUT_MS), queried)
        .await
        .ok()?
}

/// Shared generation status of one Raft instance, and the peers found in other generations.
#[derive(Debug, Default)]
pub struct GenerationTracker {
    now: Mutex<GenerationStatus>,
    /// Peers whose last reply came from another generation of this pool. Leaf lock.
    peers_in_other_generations: Mutex<BTreeSet<u64>>,
}

impl GenerationTracker {
    /// Creates the tracker with which a restarted peer determines whether `registry recover` has
    /// made its registry obsolete. `superseded_by` is the recovery that the peer already knew of
    /// before the restart, if any. With one, the status starts as `Superseded`; otherwise it is
    /// `Unknown` until other peers are polled.
    pub fn for_restart(superseded_by: Option<NewerGeneration>) -> Self {
        let status = superseded_by.map_or(GenerationStatus::Unknown, GenerationStatus::Superseded);
        GenerationTracker {
            now: Mutex::new(status),
            peers_in_other_generations: Mutex::default(),
        }
    }

    /// Returns whether this peer's registry is current, was superseded by a `registry recover` on
    /// another peer, or has not been checked yet since the restart.
    pub fn get(&self) -> GenerationStatus {
        self.now.lock().clone()
    }

    /// Returns the ids of peers that are in a separate Raft cluster since a `registry recover`, and
    /// must be probed again. The set is empty unless this peer's own registry is known to be
    /// current.
    pub fn peers_in_other_generations(&self) -> BTreeSet<u64> {
        match self.get() {
            GenerationStatus::Current => self.peers_in_other_generations.lock().clone(),
            GenerationStatus::Unknown | GenerationStatus::Superseded(_) => BTreeSet::new(),
        }
    }

    /// Removes `peer`, which has just rejoined, from the list of peers that must be probed again
    /// after a `registry recover`.
    pub(super) fn record_join(&self, peer: u64) {
        self.peers_in_other_generations.lock().remove(&peer);
    }

    fn set(&self, next: GenerationStatus) {
        *self.now.lock() = next;
    }

    fn record_reports(&self, mine: &PoolMeta, reports: &[GenerationReport]) {
        let mut apart = self.peers_in_other_generations.lock();
        for answer in reports {
            match answer.pool == mine.pool && answer.generation_id != mine.generation_id {
                true => apart.insert(answer.peer),
                false => apart.remove(&answer.peer),
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINE: u64 = 70;

    fn mine(generation: u64) -> PoolMeta {
        PoolMeta {
            peer: 1,
            pool: 5,
            generation,
            generation_id: MINE,
            ..PoolMeta::default()
        }
    }

    fn report(peer: u64, pool: u64, generation: u64, generation_id: u64) -> GenerationReport {
        GenerationReport {
            is_active: false,
            peer,
            host: format!("gfs0{peer}"),
            pool,
            generation,
            generation_id,
        }
    }

    fn superseded(peer: u64, generation: u64) -> GenerationStatus {
        GenerationStatus::Superseded(NewerGeneration {
            generation,
            peer,
            host: format!("gfs0{peer}"),
        })
    }

    #[test]
    fn only_a_newer_generation_of_the_same_pool_supersedes() {
        let judge = |reports: &[GenerationReport]| {
            next_status(&GenerationStatus::Unknown, &mine(2), reports)
        };
        assert_eq!(judge(&[]), GenerationStatus::Current);
        assert_eq!(
            judge(&[report(2, 5, 2, 71), report(3, 5, 1, 60)]),
            GenerationStatus::Current
        );
        assert_eq!(
            judge(&[report(2, 6, 9, 71)]),
            GenerationStatus::Current,
            "different pool"
        );
        assert_eq!(
            judge(&[report(2, 5, 3, 71), report(3, 5, 4, 72)]),
            superseded(3, 4)
        );
    }

    /// A rogue recovery on a partitioned host must not take down the majority as its peers restart
    /// one by one.
    #[test]
    fn a_restarting_peer_stays_with_its_active_generation() {
        let others = [
            report(2, 5, 3, 71),
            GenerationReport {
                is_active: true,
                ..report(3, 5, 2, MINE)
            },
        ];
        assert_eq!(
            next_status(&GenerationStatus::Unknown, &mine(2), &others),
            GenerationStatus::Current
        );
        let now = superseded(2, 3);
        assert_eq!(next_status(&now, &mine(2), &others), now);
    }

    #[test]
    fn peers_in_other_generations_are_tracked() {
        let tracker = GenerationTracker::default();
        let others = [
            report(2, 5, 2, 71),
            report(3, 5, 2, MINE),
            report(4, 6, 2, 71),
        ];
        tracker.record_reports(&mine(2), &others);
        tracker.record_reports(&mine(2), &[report(5, 5, 1, 69), report(6, 5, 2, MINE)]);
        assert_eq!(
            tracker
                .peers_in_other_generations()
                .into_iter()
                .collect::<Vec<_>>(),
            [2, 5]
        );
        tracker.record_reports(&mine(2), &[report(2, 5, 2, MINE)]);
        assert_eq!(
            tracker
                .peers_in_other_generations()
                .into_iter()
                .collect::<Vec<_>>(),
            [5]
        );
    }

    #[test]
    fn a_peer_stays_superseded_until_the_reporter_joins_its_generation() {
        let now = superseded(2, 3);
        assert_eq!(
            next_status(&now, &mine(2), &[]),
            now,
            "the reporting peer is offline"
        );
        assert_eq!(
            next_status(&now, &mine(2), &[report(2, 0, 0, 0)]),
            now,
            "the reporting peer is in no pool"
        );
        assert_eq!(next_status(&now, &mine(2), &[report(3, 5, 2, MINE)]), now);
        let came = [report(2, 5, 2, MINE)];
        assert_eq!(
            next_status(&now, &mine(2), &came),
            GenerationStatus::Current
        );
    }
}
