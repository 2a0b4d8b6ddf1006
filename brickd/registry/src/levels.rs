//! The pool level (like GlusterFS's op-version), which keeps peers from receiving anything their
//! release does not support.
//!
//! Every release has a level ([`wire::LEVEL`]) and advertises it in every handshake. A registry
//! command requires the level of the release that introduced it (`state/command_levels.rs`) and is proposed only
//! if every member has that level. Applying it raises the pool level (`View.level`), and hosts
//! below the pool level cannot join. Features other than commands, such as formats exchanged
//! between peers, call [`Registry::require_level`] first.
//!
//! An offline member keeps the level it last reported. A new member's record includes its level
//! (`Peer.level`), so all peers learn both together. Each peer polls the members whose level is
//! below its own or unknown, since they may have been upgraded.
//!
//! A member below [`wire::OLDEST_LEVEL`] takes no part in Raft: it gets no messages, and its own are
//! dropped ([`LocalPeer::check_member_level`]). So it neither votes nor counts towards a quorum.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use mortar_proto::control::pool_client::PoolClient;
use mortar_proto::control::{Empty, Identity};
use mortar_proto::registry::Peer;
use mortar_proto::wire::{self, VersionSupport};
use mortar_sys::{Mutex, MutexGuard};
use tonic::transport::Channel;

use super::disk::{Completion, Disk, Key, Put, Stored, to_json};
use super::error::RegistryError;
use super::network::address;
use super::node::Node;
use super::{LocalPeer, Registry};

/// Timeout of a level query.
const QUERY_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval for polling members whose level is below this peer's, in milliseconds.
const POLL_MS: u64 = 5000;
/// Polling interval while some member's level is unknown, in milliseconds.
const UNKNOWN_POLL_MS: u64 = 500;
/// Maximum number of peers whose level is recorded; a pool has fewer.
const KNOWN_MAX: usize = 256;

/// The levels last reported by other peers. Persisted lazily, with the next database write.
#[derive(Clone)]
pub struct Levels {
    disk: Disk,
    /// Lock order: before the write queue's lock.
    known: Arc<Mutex<BTreeMap<u64, u32>>>,
}

impl Levels {
    /// Creates the table of feature levels (op-versions) that other peers last reported. Moves the
    /// saved levels out of `stored`, and persists later updates through `disk`.
    pub fn new(disk: Disk, stored: &mut Stored) -> Self {
        Levels {
            disk,
            known: Arc::new(Mutex::new(std::mem::take(&mut stored.levels))),
        }
    }

    /// Records that `peer` has reported `level`.
    pub fn record(&self, peer: u64, level: u32) {
        let mut known = self.known();
        let old = known.get(&peer).copied();
        if old == Some(level) || old.is_none() && known.len() >= KNOWN_MAX {
            return;
        }
        known.insert(peer, level);
        // Serializing integers cannot fail. Queue the write under the lock, so that an older map is
        // never written after a newer one.
        if let Ok(written) = to_json(&*known) {
            self.disk
                .write(vec![Put::Meta(Key::Levels, written)], Completion::Lazy);
        }
    }

    /// Returns the feature level (op-version) that `peer` last reported, or else the one it joined
    /// the pool with. Returns `None` if neither is known.
    fn of(&self, peer: &Peer) -> Option<u32> {
        let reported = self.known().get(&peer.id).copied();
        reported.or((peer.level > 0).then_some(peer.level))
    }

    fn known(&self) -> MutexGuard<'_, BTreeMap<u64, u32>> {
        self.known.lock()
    }
}

impl Registry {
    /// Checks that every pool member, including offline ones, supports at least feature level
    /// (op-version) `level`. Succeeds at once if the pool already uses that level, or this peer is
    /// in no pool. Otherwise queries the members; an offline one counts with its last known level.
    ///
    /// # Errors
    /// [`RegistryError::Refused`], naming the hosts whose level is too low or unknown.
    pub fn require_level(&self, level: u32) -> BoxFuture<'_, Result<(), RegistryError>> {
        Box::pin(self.run(move |inner| async move { inner.require_level(level).await }))
    }
}

impl LocalPeer {
    pub(super) async fn require_level(&self, level: u32) -> Result<(), RegistryError> {
        let Some(node) = self.node() else {
            return Ok(());
        };
        if level <= self.instance().applied.state().view.level {
            return Ok(());
        }
        let others = self.other_members(&node);
        self.query_levels(&node, &others).await;
        match refusal(level, &others, |peer| node.levels.of(peer)) {
            Some(message) => Err(RegistryError::Refused(message)),
            None => Ok(()),
        }
    }

    /// Returns an error message if `host` cannot join because the feature level (op-version) it
    /// advertises is lower than the pool requires.
    pub(super) fn level_rejection(
        &self,
        host: &str,
        advertised: &VersionSupport,
    ) -> Option<String> {
        let used = self.instance().applied.state().view.level;
        (advertised.level < used).then(|| {
            format!(
                "{host} runs Mortar {}, which does not support all features that this pool uses: \
                 upgrade Mortar on {host}, then probe it again",
                advertised.release
            )
        })
    }

    /// Returns the latest known level of the member `id`.
    pub(super) fn known_level(&self, node: &Node, id: u64) -> Option<u32> {
        let reported = node.levels.known().get(&id).copied();
        reported.or_else(|| node.levels.of(&self.peer(id)?))
    }

    /// Checks that the member `id` may take part in Raft. Asks it at `address`, unless it is known
    /// to be recent enough. The error is the reason for dropping a message.
    pub(super) async fn check_member_level(
        &self,
        node: &Node,
        id: u64,
        address: &str,
    ) -> Result<(), String> {
        if self.known_level(node, id) >= Some(wire::OLDEST_LEVEL) {
            return Ok(());
        }
        let channel = self.raft_connections.to_address(address)?;
        let identity = identify(channel, QUERY_TIMEOUT).await;
        let identity = identity.ok_or_else(|| format!("{address} has not reported its release"))?;
        if identity.peer != id {
            self.raft_connections.report_wrong_peer(address);
            return Err(format!("another peer answers at {address}"));
        }
        let (theirs, ours) = (identity.version_support(), VersionSupport::ours());
        node.levels.record(id, theirs.level);
        wire::negotiate((&self.local().host, &ours), (address, &theirs)).map(drop)
    }

    /// Returns `peer` with its feature level (op-version) set to the latest known value, or 0 if
    /// unknown. The local peer gets this release's level. Used for the member list sent to a
    /// joining host.
    pub(super) fn with_level(&self, peer: Peer) -> Peer {
        let level = match self.node() {
            Some(node) if node.pool.peer != peer.id => node.levels.of(&peer).unwrap_or(0),
            _ => wire::LEVEL,
        };
        Peer { level, ..peer }
    }

    /// Records the feature level (op-version) of each peer in `members`, the list that this peer
    /// received on joining a pool. Skips peers whose level is 0 (unknown).
    pub(super) fn record_levels(&self, members: &[Peer]) {
        let Some(node) = self.node() else { return };
        let reported = members.iter().filter(|peer| peer.level > 0);
        reported.for_each(|peer| node.levels.record(peer.id, peer.level));
    }

    /// Returns the records of all pool members except this peer.
    fn other_members(&self, node: &Node) -> Vec<Peer> {
        let instance = self.instance();
        let state = instance.applied.state();
        let others = state.members.iter().filter(|id| **id != node.pool.peer);
        let others = others.filter_map(|id| state.view.peers.get(id));
        others.cloned().collect()
    }

    async fn query_levels(&self, node: &Node, peers: &[Peer]) {
        let queries = peers.iter().map(|peer| async move {
            let channel = self.connections.channel(peer).ok()?;
            let greeting = identify(channel, QUERY_TIMEOUT).await?;
            if greeting.peer != peer.id {
                self.connections.report_wrong_peer(&address(peer));
            }
            (greeting.peer == peer.id).then(|| {
                node.levels
                    .record(peer.id, greeting.version_support().level)
            })
        });
        mortar_sys::task::join_all(queries).await;
    }
}

/// Returns the identity of the host at `channel`, or `None` if it does not reply within `limit`.
pub async fn identify(channel: Channel, limit: Duration) -> Option<Identity> {
    let mut client = PoolClient::new(channel);
    let answer = tokio::time::timeout(limit, client.identify(Empty {})).await;
    Some(answer.ok()?.ok()?.into_inner())
}

/// Periodically queries the feature level (op-version) of members whose level is unknown or lower
/// than this release's, to detect upgrades. Runs until the registry stops.
pub async fn run(inner: Weak<LocalPeer>) {
    loop {
        let mut pause_ms = POLL_MS;
        {
            let Some(inner) = inner.upgrade() else { return };
            if *inner.stopping.borrow() {
                return;
            }
            if let Some(node) = inner.node() {
                let mut others = inner.other_members(&node);
                others.retain(|peer| node.levels.of(peer) < Some(wire::LEVEL));
                inner.query_levels(&node, &others).await;
                let is_unknown = |peer: &Peer| node.levels.of(peer).is_none();
                if others.iter().any(is_unknown) {
                    pause_ms = UNKNOWN_POLL_MS;
                }
            } else {
                pause_ms = UNKNOWN_POLL_MS;
            }
        }
        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
    }
}

fn refusal(level: u32, others: &[Peer], level_of: impl Fn(&Peer) -> Option<u32>) -> Option<String> {
    let hosts = |lacks: &dyn Fn(Option<u32>) -> bool| {
        let lacking = others.iter().filter(|peer| lacks(level_of(peer)));
        let hosts: Vec<&str> = lacking.map(|peer| peer.host.as_str()).collect();
        hosts.join(", ")
    };
    let old = hosts(&|known| known.is_some_and(|known| known < level));
    if !old.is_empty() {
        return Some(format!(
            "not all peers support this feature yet: upgrade Mortar on {old}"
        ));
    }
    let unknown = hosts(&|known| known.is_none());
    (!unknown.is_empty()).then(|| {
        format!(
            "cannot determine whether {unknown} supports this feature: no reply; start brickd \
             there, or detach the peer"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_member_must_support_the_required_level() {
        let peer = |id, host: &str| Peer {
            id,
            host: host.to_owned(),
            ..Peer::default()
        };
        let others = [peer(1, "gfs01"), peer(2, "gfs02"), peer(3, "gfs03")];
        let reported = |levels: [Option<u32>; 3]| {
            refusal(2, &others, |peer| levels[peer.id as usize - 1]).unwrap_or_default()
        };
        assert_eq!(reported([Some(2), Some(3), Some(2)]), "");
        let old = reported([Some(1), Some(2), Some(0)]);
        assert!(old.ends_with("upgrade Mortar on gfs01, gfs03"), "{old}");
        let unknown = reported([Some(2), None, Some(2)]);
        assert!(
            unknown.contains("whether gfs02 supports this feature"),
            "{unknown}"
        );
        assert_eq!(refusal(2, &[], |_| None), None);
    }
}
