//! Moves the Raft leadership away from a partial partition, and from a host in maintenance.
//!
//! A peer that is cut off from the leader alone receives no views, and cannot win an election. Its
//! primaries keep their backups, but serve no client that has a newer layout. So the leader hands over
//! to a voter that reaches more peers. Each handover adds a peer, so a stable network causes no cycle.

use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::Duration;

use mortar_proto::control::pool_client::PoolClient;
use mortar_proto::control::{Empty, Examined};

use super::LocalPeer;
use super::membership::peers_silent_for;
use super::node::Node;

const TICK: Duration = Duration::from_secs(1);
/// A peer is silent if it has acknowledged no heartbeat for this long.
const SILENCE: Duration = Duration::from_secs(2);
/// A probe connects to every peer. So the interval doubles up to this limit while the same peers are silent.
const PROBE_TICKS_MAX: usize = 32;
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Watches, while this peer is the Raft leader, for peers that do not acknowledge its heartbeats,
/// and hands the leadership to a voter that reaches more peers. Runs until the registry stops.
pub(super) async fn run(inner: Weak<LocalPeer>) {
    let (mut last_silent, mut ticks, mut probes) = (BTreeSet::new(), 0_usize, 0);
    loop {
        tokio::time::sleep(TICK).await;
        let Some(inner) = inner.upgrade().filter(|it| !*it.stopping.borrow()) else {
            return;
        };
        let Some(node) = inner.node() else { continue };
        let metrics = node.metrics();
        let silent = peers_silent_for(&metrics, SILENCE);
        ticks = if silent == last_silent { ticks + 1 } else { 1 };
        let instance = inner.instance();
        let in_maintenance = |peer| instance.applied.state().view.maintenance_of(peer).is_some();
        let candidates = Vec::from_iter(
            metrics
                .membership_config
                .voter_ids()
                .filter(|it| *it != metrics.id && !silent.contains(it) && !in_maintenance(*it)),
        );
        if metrics.state.is_leader()
            && in_maintenance(metrics.id)
            && let Some(successor) = candidates.iter().cycle().nth(ticks)
            && let Some(successor) = inner.peer(*successor)
        {
            node.invite_to_lead(&successor).await;
        }
        let is_due = ticks.is_power_of_two() || ticks.is_multiple_of(PROBE_TICKS_MAX);
        if is_due && !silent.is_empty() && !candidates.is_empty() {
            probes += 1;
            hand_over_if_better(
                &inner,
                &node,
                candidates[probes % candidates.len()],
                &silent,
            )
            .await;
        }
        last_silent = silent;
    }
}

/// Asks the voter `candidate` to take over the Raft leadership if it reaches all peers that this
/// leader reaches, and more, including one of the unresponsive peers in `silent`. Returns `None`
/// unless `candidate` was asked.
async fn hand_over_if_better(
    inner: &LocalPeer,
    node: &Node,
    candidate: u64,
    silent: &BTreeSet<u64>,
) -> Option<()> {
    let peer = inner.peer(candidate)?;
    let mut client = PoolClient::new(inner.connections.channel(&peer).ok()?);
    let reply = tokio::time::timeout(PROBE_TIMEOUT, client.examine(Empty {})).await;
    let theirs = reached(candidate, reply.ok()?.ok()?.get_ref());
    if theirs.is_disjoint(silent) {
        return None;
    }
    // The same probe: a peer may answer it, and yet take no part in Raft.
    let own = reached(node.pool.peer, &inner.examine().await);
    if own == theirs || !own.is_subset(&theirs) {
        return None;
    }
    tracing::info!(
        "handing the registry's leadership to {}, which reaches more peers",
        peer.host
    );
    node.invite_to_lead(&peer).await
}

fn reached(prober: u64, probe: &Examined) -> BTreeSet<u64> {
    let ways = probe.ways.iter().filter(|it| it.problem.is_empty());
    ways.map(|it| it.peer).chain([prober]).collect()
}
