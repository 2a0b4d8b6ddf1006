//! The membership reconciler, which keeps the Raft membership in line with the pool. The leader
//! adds each new peer as a learner and promotes it once it has caught up, one change at a time and
//! always by joint consensus. It also replaces dead voters with learners, and spreads the voters over the zones.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use mortar_proto::registry::Outcome;
use openraft::errors::{ClientWriteError, Fatal, RaftError};
use openraft::{BasicNode, ChangeMembers, Instant};

use super::LocalPeer;
use super::error::RegistryError;
use super::network::address;
use super::node::Node;
use super::propose::Attempt;
use super::state::State;
use super::types::{Change, Metrics};

/// Maximum number of voters; additional peers are learners.
pub const VOTERS_MAX: usize = 7;
/// Reconciliation interval, in milliseconds.
const RECONCILE_MS: u64 = 100;
/// Maximum lag, in log entries, at which a learner can be promoted.
const LAG_MAX: u64 = 50;
/// A learner unresponsive for longer than this is not promoted, in milliseconds.
const SILENCE_MS: u64 = 1000;
/// A voter unresponsive for this long is replaced by a learner, in milliseconds.
const DEAD_MS: u64 = 10_000;
/// Timeout of one membership change, in milliseconds, after which the membership is re-evaluated.
const CHANGE_MS: u64 = 5000;

/// Returns the target number of voters for a pool of `peers` peers: the largest odd number up to
/// `VOTERS_MAX` that fits, except that both peers of a two-peer pool vote.
pub fn target_voter_count(peers: usize) -> usize {
    match peers.min(VOTERS_MAX) {
        2 => 2,
        even if even.is_multiple_of(2) => even.saturating_sub(1),
        odd => odd,
    }
}

/// Summary of the current Raft membership.
#[derive(Clone, Debug, Default)]
struct Membership {
    voters: BTreeSet<u64>,
    nodes: BTreeSet<u64>,
    joint: bool,
}

/// One change to the Raft membership.
#[derive(Debug, PartialEq, Eq)]
enum MembershipStep {
    /// Completes a joint-consensus change that a previous leader left unfinished.
    FinishJoint,
    AddLearners(BTreeSet<u64>),
    SetVoters(BTreeSet<u64>),
    RemoveLearners(BTreeSet<u64>),
}

/// Returns the next change that brings the Raft membership `now` in line with the pool's `members`,
/// or `None` if none is needed or possible. In order: finish a joint-consensus change, add new
/// members as learners, adjust the voters, remove former members.
///
/// Only `ready` (caught-up) learners are promoted. Surplus voters are demoted, `silent`
/// (unresponsive) ones first, but never the leader `local`.
fn next_step(
    local: u64,
    members: &BTreeSet<u64>,
    now: &Membership,
    ready: &BTreeSet<u64>,
    silent: &BTreeSet<u64>,
) -> Option<MembershipStep> {
    if now.joint {
        return Some(MembershipStep::FinishJoint);
    }
    // A pool that is still bootstrapping has no members yet.
    if !members.contains(&local) {
        return None;
    }
    let new: BTreeSet<u64> = members.difference(&now.nodes).copied().collect();
    if !new.is_empty() {
        return Some(MembershipStep::AddLearners(new));
    }
    let mut voters: BTreeSet<u64> = now.voters.intersection(members).copied().collect();
    let wanted = target_voter_count(members.len());
    let able = voters
        .union(ready)
        .filter(|id| members.contains(id))
        .count();
    // Avoid an even count when growing from three to five, and never shrink because learners lag.
    let reachable = if able >= wanted {
        wanted
    } else {
        target_voter_count(able).max(voters.len())
    };
    for learner in ready.iter().filter(|id| members.contains(id)) {
        if voters.len() < reachable {
            voters.insert(*learner);
        }
    }
    while voters.len() > wanted {
        let others = voters.iter().filter(|id| **id != local);
        let last = others
            .max_by_key(|id| (silent.contains(id), **id))
            .copied()?;
        voters.remove(&last);
    }
    if voters != now.voters {
        return Some(MembershipStep::SetVoters(voters));
    }
    let gone: BTreeSet<u64> = now.nodes.difference(members).copied().collect();
    (!gone.is_empty()).then_some(MembershipStep::RemoveLearners(gone))
}

/// Returns the change that swaps `dead` voters for `ready` learners, so that quorum survives the
/// next failure too. Returns `None` if there is nothing to swap or no live majority.
fn replace_dead(
    now: &Membership,
    ready: &BTreeSet<u64>,
    dead: &BTreeSet<u64>,
) -> Option<MembershipStep> {
    // Without a majority the change cannot commit, and would block later changes.
    if voter_blocking_quorum(&now.voters, dead).is_some() {
        return None;
    }
    let mut voters = now.voters.clone();
    for (dead, learner) in dead.iter().zip(ready) {
        voters.remove(dead);
        voters.insert(*learner);
    }
    (voters != now.voters).then_some(MembershipStep::SetVoters(voters))
}

/// Returns the change that swaps one voter for a `ready` learner, if that evens out the voters of the zones.
/// `zone_of` returns `None` for a host that is a zone by itself. The leader `local` stays.
fn spread_voters<'a>(
    local: u64,
    now: &Membership,
    ready: &BTreeSet<u64>,
    zone_of: impl Fn(u64) -> Option<&'a str>,
) -> Option<MembershipStep> {
    let voters_beside = |peer: &u64| {
        let is_beside =
            |it: &&u64| *it == peer || zone_of(**it).is_some_and(|it| Some(it) == zone_of(*peer));
        now.voters.iter().filter(is_beside).count()
    };
    let others = now.voters.iter().copied().filter(|it| *it != local);
    let crowded = others.max_by_key(voters_beside)?;
    let learner = ready.iter().copied().min_by_key(voters_beside)?;
    (voters_beside(&crowded) > voters_beside(&learner) + 1).then(|| {
        let kept = now.voters.iter().copied().filter(|it| *it != crowded);
        MembershipStep::SetVoters(kept.chain([learner]).collect())
    })
}

/// Reconciles the Raft membership with the pool while this peer is the leader, and logs leader
/// changes and fatal Raft errors. Runs until the registry stops.
pub async fn run(inner: Weak<LocalPeer>) {
    let mut leader = None;
    let mut leads_since = tokio::time::Instant::now();
    let mut failed = false;
    loop {
        tokio::time::sleep(Duration::from_millis(RECONCILE_MS)).await;
        let Some(inner) = inner.upgrade() else { return };
        if *inner.stopping.borrow() {
            return;
        }
        let Some(node) = inner.node() else { continue };
        let metrics = node.metrics();
        if log_leader_change(&inner, &metrics, &mut leader) {
            leads_since = tokio::time::Instant::now();
        }
        log_fatal_error(&metrics, &mut failed);
        if metrics.current_leader != Some(node.pool.peer) {
            continue;
        }
        // A detach in progress takes priority.
        let Ok(_membership_guard) = inner.membership_lock.try_lock() else {
            continue;
        };
        let step = |silent: &BTreeSet<u64>| {
            let members = inner.instance().applied.state().members.clone();
            let metrics = node.metrics();
            let (now, ready) = (current_membership(&metrics), ready_learners(&metrics));
            next_step(node.pool.peer, &members, &now, &ready, silent)
                .or_else(|| {
                    // A new leader has no heartbeat history yet.
                    let dead = Duration::from_millis(DEAD_MS);
                    let can_judge =
                        leads_since.elapsed() >= dead && silent.len() * 2 < now.voters.len();
                    can_judge
                        .then(|| replace_dead(&now, &ready, &voters_silent_for(&metrics, dead)))?
                })
                .or_else(|| {
                    let instance = inner.instance();
                    let view = &instance.applied.state().view;
                    // A maintenance was granted for the present voters.
                    let is_calm = silent.is_empty()
                        && members.iter().all(|it| view.maintenance_of(*it).is_none());
                    is_calm.then(|| {
                        spread_voters(node.pool.peer, &now, &ready, |it| view.zone_of(it))
                    })?
                })
        };
        if step(&BTreeSet::new()).is_none() {
            continue;
        }
        if let Some(step) = step(&unresponsive_voters(&node, leads_since).await) {
            let limit = Duration::from_millis(CHANGE_MS);
            if tokio::time::timeout(limit, apply_step(&inner, &node, step))
                .await
                .is_err()
            {
                tracing::info!("a change of the registry's Raft membership did not commit in time");
            }
        }
    }
}

/// Logs the Raft leader and returns true if the current (term, leader) differs from `last`, which
/// is updated. Returns false and leaves `last` unchanged while there is no leader.
fn log_leader_change(inner: &LocalPeer, metrics: &Metrics, last: &mut Option<(u64, u64)>) -> bool {
    let Some(leader) = metrics.current_leader else {
        return false;
    };
    let now = (metrics.current_term, leader);
    let is_new = last.replace(now) != Some(now);
    if is_new {
        let host = host_of(inner, leader);
        tracing::info!(
            "{host} is the registry leader in term {}",
            metrics.current_term
        );
    }
    is_new
}

/// Returns the host name of peer `id` for messages, or the id in hex if the peer is unknown.
fn host_of(inner: &LocalPeer, id: u64) -> String {
    inner
        .peer(id)
        .map_or_else(|| format!("{id:016x}"), |peer| peer.host)
}

/// Logs an error if Raft has stopped on a storage error or a panic, because openraft's own logging
/// is disabled. The flag `logged` ensures that this happens only once.
fn log_fatal_error(metrics: &Metrics, logged: &mut bool) {
    if let Err(error @ (Fatal::StorageError(_) | Fatal::Panicked)) = &metrics.running_state
        && !std::mem::replace(logged, true)
    {
        tracing::error!(
            "fatal Raft error; this peer cannot take part in the registry until brickd is \
             restarted: {error}"
        );
    }
}

fn current_membership(metrics: &Metrics) -> Membership {
    let membership = metrics.membership_config.membership();
    Membership {
        voters: membership.voter_ids().collect(),
        nodes: membership.nodes().map(|(id, _)| *id).collect(),
        joint: membership.get_joint_config().len() > 1,
    }
}

/// Returns the learners eligible for promotion: nearly caught up and recently responsive.
fn ready_learners(metrics: &Metrics) -> BTreeSet<u64> {
    let (Some(replication), Some(heartbeat)) = (&metrics.replication, &metrics.heartbeat) else {
        return BTreeSet::new();
    };
    let last = metrics.last_log_index.unwrap_or(0);
    let has_log = |id: &u64| {
        let matched = replication.get(id).copied().flatten();
        matched.is_some_and(|log_id| log_id.index + LAG_MAX >= last)
    };
    let is_responsive = |id: &u64| {
        let acked = heartbeat.get(id).cloned().flatten();
        acked.is_some_and(|acked| acked.elapsed() < Duration::from_millis(SILENCE_MS))
    };
    let membership = metrics.membership_config.membership();
    membership
        .non_write_voter_ids()
        .filter(|id| has_log(id) && is_responsive(id))
        .collect()
}

/// Returns the other Raft voters that have not acknowledged a heartbeat within `SILENCE_MS`. If
/// there are any, first gives them until `leads_since` + `SILENCE_MS` to reply, because a newly
/// elected leader has not heard from its voters yet.
async fn unresponsive_voters(node: &Node, leads_since: tokio::time::Instant) -> BTreeSet<u64> {
    let deadline = leads_since + Duration::from_millis(SILENCE_MS);
    loop {
        let silent = voters_silent_for(&node.metrics(), Duration::from_millis(SILENCE_MS));
        if silent.is_empty() || tokio::time::Instant::now() >= deadline {
            return silent;
        }
        tokio::time::sleep(Duration::from_millis(RECONCILE_MS)).await;
    }
}

/// Returns the other voters that have not acknowledged a heartbeat within `silence`. Returns an
/// empty set if this peer is not the leader.
fn voters_silent_for(metrics: &Metrics, silence: Duration) -> BTreeSet<u64> {
    &peers_silent_for(metrics, silence) & &current_membership(metrics).voters
}

/// Returns the other Raft members, voters and learners, that have not acknowledged a heartbeat
/// within `silence`. Returns an empty set if this peer is not the leader.
pub(super) fn peers_silent_for(metrics: &Metrics, silence: Duration) -> BTreeSet<u64> {
    let Some(heartbeat) = &metrics.heartbeat else {
        return BTreeSet::new();
    };
    let is_silent = |id: &u64| {
        if *id == metrics.id {
            return false;
        }
        let acked = heartbeat.get(id).cloned().flatten();
        acked.is_none_or(|acked| acked.elapsed() >= silence)
    };
    let peers = metrics.membership_config.membership().nodes();
    peers.map(|it| *it.0).filter(is_silent).collect()
}

async fn apply_step(inner: &Arc<LocalPeer>, node: &Node, step: MembershipStep) {
    let change = match &step {
        MembershipStep::FinishJoint => ChangeMembers::AddVoterIds(BTreeSet::new()),
        MembershipStep::AddLearners(ids) => {
            let nodes: BTreeMap<u64, BasicNode> = ids
                .iter()
                .filter_map(|id| Some((*id, BasicNode::new(address(&inner.peer(*id)?)))))
                .collect();
            ChangeMembers::AddNodes(nodes)
        }
        MembershipStep::SetVoters(voters) => ChangeMembers::ReplaceAllVoters(voters.clone()),
        MembershipStep::RemoveLearners(ids) => ChangeMembers::RemoveNodes(ids.clone()),
    };
    let hosts = |ids: &BTreeSet<u64>| {
        let hosts: Vec<String> = ids.iter().map(|id| host_of(inner, *id)).collect();
        hosts.join(", ")
    };
    let done = match &step {
        MembershipStep::FinishJoint => {
            "completed an interrupted change of the registry's voters".to_owned()
        }
        MembershipStep::AddLearners(ids) => {
            format!(
                "added {} to the registry as Raft learner (non-voter)",
                hosts(ids)
            )
        }
        MembershipStep::SetVoters(ids) => format!(
            "Raft membership changed: the registry's voters are {}",
            hosts(ids)
        ),
        MembershipStep::RemoveLearners(ids) => {
            format!(
                "removed Raft learner (non-voter) {} from the registry",
                hosts(ids)
            )
        }
    };
    match node.raft.change_membership(change, true).await {
        Ok(_) => tracing::info!("{done}"),
        Err(error) => tracing::info!("cannot change the registry's Raft membership: {error}"),
    }
}

impl LocalPeer {
    /// Removes peer `id` from the Raft membership, as the first step of `peer detach`. Returns
    /// `None` on success; the caller then commits `change`, the registry command that detaches the
    /// peer.
    ///
    /// Returns `Some` with the reason if the detach cannot proceed, for example because the
    /// remaining voters would lack quorum. A leader does not remove itself: it transfers the
    /// leadership and returns `NotAccepted`.
    pub(super) async fn remove_from_raft(
        &self,
        node: &Node,
        id: u64,
        change: &Change,
    ) -> Result<Option<Attempt>, RegistryError> {
        let _membership_guard = self.membership_lock.lock().await;
        let mut trial: State = self.instance().applied.state().clone();
        let outcome: Outcome = trial.apply(0, change);
        if !outcome.refusal.is_empty() {
            return Ok(Some(Attempt::Decided(outcome)));
        }
        let metrics = node.metrics();
        let now = current_membership(&metrics);
        if id == node.pool.peer {
            let Some(next) = now.voters.iter().find(|voter| **voter != id) else {
                let refusal = "the last peer of a pool cannot be detached".to_owned();
                return Ok(Some(Attempt::Decided(Outcome { refusal, index: 0 })));
            };
            node.raft
                .trigger()
                .transfer_leader(*next)
                .await
                .map_err(RegistryError::stopped)?;
            return Ok(Some(Attempt::NotAccepted));
        }
        if now.voters.contains(&id) {
            let mut voters = now.voters.clone();
            voters.remove(&id);
            let silent = unresponsive_voters(node, tokio::time::Instant::now()).await;
            if let Some(missing) = voter_blocking_quorum(&voters, &silent) {
                let refusal = format!(
                    "detaching {} would leave the registry without quorum, because {} is \
                     unreachable: bring that host back, or detach it first",
                    host_of(self, id),
                    host_of(self, missing)
                );
                return Ok(Some(Attempt::Decided(Outcome { refusal, index: 0 })));
            }
            if let Some(attempt) =
                change_membership(node, ChangeMembers::ReplaceAllVoters(voters)).await?
            {
                return Ok(Some(attempt));
            }
        }
        if now.nodes.contains(&id) {
            return change_membership(node, ChangeMembers::RemoveNodes(BTreeSet::from([id]))).await;
        }
        Ok(None)
    }
}

/// Checks whether `voters` still have a majority without the unresponsive peers in `silent`.
/// Returns `None` if they do, or else one unresponsive voter to name in the error.
fn voter_blocking_quorum(voters: &BTreeSet<u64>, silent: &BTreeSet<u64>) -> Option<u64> {
    let missing = || voters.intersection(silent);
    (2 * missing().count() >= voters.len()).then(|| missing().next().copied())?
}

/// Performs one Raft membership change. Returns `None` if it committed, otherwise how the attempt
/// failed.
async fn change_membership(
    node: &Node,
    change: ChangeMembers<u64, BasicNode>,
) -> Result<Option<Attempt>, RegistryError> {
    match node.raft.change_membership(change, true).await {
        Ok(_) => Ok(None),
        Err(RaftError::Fatal(error)) => Err(RegistryError::stopped(error)),
        Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_))) => {
            Ok(Some(Attempt::Unknown))
        }
        Err(RaftError::APIError(_)) => Ok(Some(Attempt::NotAccepted)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(ids: &[u64]) -> BTreeSet<u64> {
        ids.iter().copied().collect()
    }

    fn step(
        members: &[u64],
        voters: &[u64],
        nodes: &[u64],
        ready: &[u64],
    ) -> Option<MembershipStep> {
        let now = Membership {
            voters: set(voters),
            nodes: set(nodes),
            joint: false,
        };
        next_step(1, &set(members), &now, &set(ready), &set(&[]))
    }

    #[test]
    fn a_detach_that_would_lose_quorum_is_detected() {
        // Two of three voters remain and one of them is dead, so nothing could commit.
        assert_eq!(voter_blocking_quorum(&set(&[1, 2]), &set(&[2])), Some(2));
        assert_eq!(voter_blocking_quorum(&set(&[1, 3]), &set(&[2])), None);
        assert_eq!(voter_blocking_quorum(&set(&[1]), &set(&[2])), None);
        assert_eq!(voter_blocking_quorum(&set(&[1, 2, 3]), &set(&[3])), None);
        assert_eq!(
            voter_blocking_quorum(&set(&[1, 2, 3, 4]), &set(&[3, 4])),
            Some(3)
        );
    }

    #[test]
    fn voters_are_odd_and_at_most_seven() {
        let wanted: Vec<usize> = (0..10).map(target_voter_count).collect();
        assert_eq!(wanted, [0, 1, 2, 3, 3, 5, 5, 7, 7, 7]);
    }

    #[test]
    fn a_new_peer_is_a_learner_until_it_has_caught_up() {
        assert_eq!(
            step(&[1, 2], &[1], &[1], &[]),
            Some(MembershipStep::AddLearners(set(&[2])))
        );
        assert_eq!(step(&[1, 2], &[1], &[1, 2], &[]), None);
        assert_eq!(
            step(&[1, 2], &[1], &[1, 2], &[2]),
            Some(MembershipStep::SetVoters(set(&[1, 2])))
        );
        assert_eq!(step(&[1, 2], &[1, 2], &[1, 2], &[]), None);
    }

    #[test]
    fn the_fourth_peer_is_promoted_only_with_the_fifth() {
        assert_eq!(step(&[1, 2, 3, 4], &[1, 2, 3], &[1, 2, 3, 4], &[4]), None);
        let nodes = [1, 2, 3, 4, 5];
        assert_eq!(step(&nodes, &[1, 2, 3], &nodes, &[4]), None);
        assert_eq!(
            step(&nodes, &[1, 2, 3], &nodes, &[4, 5]),
            Some(MembershipStep::SetVoters(set(&nodes)))
        );
    }

    /// With one of four peers dead and another detached, keeping the dead one as a voter loses
    /// quorum.
    #[test]
    fn unresponsive_voters_are_demoted_first() {
        let four = set(&[1, 2, 3, 4]);
        let now = Membership {
            voters: four.clone(),
            nodes: four.clone(),
            joint: false,
        };
        let step = |silent: &[u64]| next_step(1, &four, &now, &set(&[]), &set(silent));
        assert_eq!(step(&[2]), Some(MembershipStep::SetVoters(set(&[1, 3, 4]))));
        assert_eq!(
            step(&[1, 2]),
            Some(MembershipStep::SetVoters(set(&[1, 3, 4])))
        );
        assert_eq!(
            step(&[2, 3]),
            Some(MembershipStep::SetVoters(set(&[1, 2, 4])))
        );
    }

    #[test]
    fn after_a_removal_the_voters_are_odd_again() {
        let four = [1, 2, 3, 4];
        assert_eq!(
            step(&four, &four, &four, &[]),
            Some(MembershipStep::SetVoters(set(&[1, 2, 3])))
        );
        assert_eq!(
            step(&[1, 2, 4], &[1, 2], &[1, 2, 4], &[4]),
            Some(MembershipStep::SetVoters(set(&[1, 2, 4])))
        );
    }

    #[test]
    fn joint_consensus_is_finished_first_and_non_members_are_removed_last() {
        let now = Membership {
            voters: set(&[1, 2]),
            nodes: set(&[1, 2]),
            joint: true,
        };
        assert_eq!(
            next_step(1, &set(&[1]), &now, &set(&[]), &set(&[])),
            Some(MembershipStep::FinishJoint)
        );
        assert_eq!(
            step(&[1], &[1], &[1, 9], &[]),
            Some(MembershipStep::RemoveLearners(set(&[9])))
        );
        assert_eq!(step(&[], &[1], &[1], &[]), None);
    }

    #[test]
    fn no_zone_keeps_a_majority_of_the_voters() {
        let zone_of = |peer: u64| Some(["a", "b", "c"][peer as usize / 10]);
        let nodes = set(&[1, 2, 3, 4, 5, 11, 12, 21, 22]);
        let mut now = Membership {
            voters: set(&[1, 2, 3, 4, 5, 11, 21]),
            ..Membership::default()
        };
        while let Some(MembershipStep::SetVoters(voters)) =
            spread_voters(5, &now, &(&nodes - &now.voters), zone_of)
        {
            now.voters = voters;
        }
        assert_eq!(now.voters, set(&[1, 2, 5, 11, 12, 21, 22]));
        assert_eq!(spread_voters(5, &now, &set(&[3]), |_| None), None);
    }

    #[test]
    fn a_learner_replaces_a_dead_voter_while_quorum_holds() {
        let now = Membership {
            voters: set(&[1, 2, 3]),
            nodes: set(&[1, 2, 3, 4, 5]),
            joint: false,
        };
        let step = |ready: &[u64], dead: &[u64]| replace_dead(&now, &set(ready), &set(dead));
        assert_eq!(
            step(&[4, 5], &[2]),
            Some(MembershipStep::SetVoters(set(&[1, 3, 4])))
        );
        assert_eq!(step(&[], &[2]), None);
        assert_eq!(step(&[4], &[]), None);
        assert_eq!(step(&[4, 5], &[2, 3]), None);
    }
}
