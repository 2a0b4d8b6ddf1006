//! `mortar registry status`: collects the Raft status of every member.

use futures::future::BoxFuture;
use mortar_proto::control::{RegistryMember, RegistryStatusReply};
use openraft::ServerState;

use super::error::RegistryError;
use super::{LocalPeer, Registry};

/// Status text of a peer whose startup rollback check has not passed yet.
const AWAITING_ROLLBACK_CHECK: &str =
    "waiting for a majority of the voters to reply before rejoining the registry";

/// Start of the status text of a peer whose Raft node has stopped after a fatal error.
const FAILED: &str = "failed: ";

/// Returns the status text of a peer whose data directory was rolled back to an older state. Such a
/// peer must reset itself to a new identity. `why` is the error of a failed reset, or empty.
fn rolled_back_status(why: &str) -> String {
    let state = "this peer's data directory was rolled back to an older state; the peer is inactive \
         until it is reset to a new peer identity";
    match why {
        "" => state.to_owned(),
        why => format!("{state}; the reset failed: {why}"),
    }
}

impl Registry {
    /// Returns the Raft status: leader, term, applied index, and each member's role, reachability
    /// and lag. Queries every member with a 500 ms timeout; needs no quorum.
    ///
    /// # Errors
    /// [`RegistryError::Stopped`] if the registry's runtime has shut down.
    pub fn status(&self) -> BoxFuture<'_, Result<RegistryStatusReply, RegistryError>> {
        Box::pin(self.run(|inner| async move { Ok(inner.status().await) }))
    }

    /// Returns the host name and the error of each reachable peer whose Raft node has stopped after
    /// a fatal error, such as a full disk.
    pub fn failed_peers(&self) -> BoxFuture<'_, Vec<(String, String)>> {
        Box::pin(async move {
            let failed = self.run(|inner| async move { Ok(inner.failed_peers().await) });
            failed.await.unwrap_or_default()
        })
    }
}

impl LocalPeer {
    async fn failed_peers(&self) -> Vec<(String, String)> {
        let local = &self.local_status();
        let failures = local.members.iter().map(|member| async move {
            let state = if member.id == local.local {
                local.state.clone()
            } else {
                self.query_status(member.id).await?.state
            };
            Some((member.host.clone(), state.strip_prefix(FAILED)?.to_owned()))
        });
        let failures = mortar_sys::task::join_all(failures).await;
        failures.into_iter().flatten().collect()
    }

    async fn status(&self) -> RegistryStatusReply {
        let mut status = self.local_status();
        let local = status.local;
        let others = status.members.iter().filter(|member| member.id != local);
        let replies =
            mortar_sys::task::join_all(others.map(|member| self.query_status(member.id))).await;
        let replies: Vec<_> = replies.into_iter().flatten().collect();
        let newest = replies
            .iter()
            .map(|reply| reply.applied)
            .fold(status.applied, u64::max);
        let (applied, last_log) = (status.applied, status.last_log);
        for member in &mut status.members {
            let reply = replies.iter().find(|reply| reply.local == member.id);
            member.reachable = member.id == local || reply.is_some();
            let (has, applied) = match reply {
                Some(reply) => (reply.last_log, reply.applied),
                None if member.id == local => (last_log, applied),
                None => continue,
            };
            member.matched = has;
            member.lag = newest.saturating_sub(applied);
        }
        status
    }

    /// Returns this peer's Raft status without contacting other peers. Each member's reachability,
    /// last log index (`matched`) and lag are left unset. Outside a pool, only the peer id and the
    /// state "in no pool" are set.
    pub(super) fn local_status(&self) -> RegistryStatusReply {
        let local = self.identity().peer;
        let Some(node) = self.node() else {
            return RegistryStatusReply {
                local,
                state: "in no pool".to_owned(),
                ..RegistryStatusReply::default()
            };
        };
        let metrics = node.metrics();
        let membership = metrics.membership_config.membership();
        let voters: Vec<u64> = membership.voter_ids().collect();
        let member = |(id, known): (&u64, &openraft::BasicNode)| RegistryMember {
            id: *id,
            host: self
                .peer(*id)
                .map_or_else(|| known.addr.clone(), |peer| peer.host),
            voter: voters.contains(id),
            ..RegistryMember::default()
        };
        RegistryStatusReply {
            local,
            leader: metrics.current_leader.unwrap_or(0),
            term: metrics.current_term,
            applied: metrics.last_applied.map_or(0, |log_id| log_id.index),
            last_log: metrics.last_log_index.unwrap_or(0),
            members: membership.nodes().map(member).collect(),
            state: match (&metrics.running_state, metrics.state) {
                (Ok(()), _) if node.rollback_gate.detected_rollback().is_some() => {
                    rolled_back_status(&node.rollback_gate.failure())
                }
                (Ok(()), _) if !node.rollback_gate.is_open() => AWAITING_ROLLBACK_CHECK.to_owned(),
                (Err(error), _) => format!("{FAILED}{error}"),
                (Ok(()), ServerState::Learner) => "learner".to_owned(),
                (Ok(()), ServerState::Follower) => "follower".to_owned(),
                (Ok(()), ServerState::Candidate) => "candidate".to_owned(),
                (Ok(()), ServerState::Leader) => "leader".to_owned(),
                (Ok(()), ServerState::Shutdown) => "stopped".to_owned(),
            },
            generation: node.pool.generation,
            snapshot: metrics.snapshot.map_or(0, |log_id| log_id.index),
        }
    }
}
