//! Collects the revocations that this registry has missed from other peers, and commits them.
//! `state::revocations` has the rules.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mortar_common::cancellation::always;
use mortar_proto::control::Empty;
use mortar_proto::control::security_client::SecurityClient;
use mortar_proto::registry::{
    ChangeSecurity, Command, Peer, Policy, View, change_security, command,
};
use mortar_sys::task::join_all;
use tonic::Code;
use tonic::transport::Channel;

use super::error::RegistryError;
use super::state::revocations::merge;
use super::{LocalPeer, Registry};

/// Timeout for another peer's policy.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

impl Registry {
    /// Returns whether the security `policy` revokes a key or an access right that this peer's copy
    /// of the registry still allows.
    pub fn lacks_revocations(&self, policy: &Policy) -> bool {
        !self.inner.missed_revocations(policy).1.is_empty()
    }

    /// Commits to the registry the revocations of keys and rights that the security `policy` has
    /// and the registry lacks. `source` names the origin of `policy` in messages. Blocks.
    ///
    /// # Errors
    /// As [`Registry::propose`], unless there is nothing to revoke.
    pub fn adopt_revocations(&self, policy: Policy, source: String) -> Result<(), RegistryError> {
        // The comparison of thousands of clients must not occupy Raft's thread for each brick.
        if !self.lacks_revocations(&policy) {
            return Ok(());
        }
        self.run_blocking(|inner| async move { inner.adopt_revocations(&policy, &source).await })
            .map(drop)
    }
}

impl LocalPeer {
    /// Compares `policy`, another copy of the pool's security settings, with this registry. Returns
    /// the policy to propose, and a description of each revocation in it that the registry lacks.
    /// The keys of current members are not revoked: the administrator has probed them since, and
    /// the quorum may need them.
    fn missed_revocations(&self, policy: &Policy) -> (Policy, Vec<String>) {
        let applied = self.instance().applied;
        let (mut view, members) = {
            let state = applied.state();
            let view = View {
                pool: state.view.pool,
                generation: state.view.generation,
                peers: state.view.peers.clone(),
                security: state.view.security.clone(),
                ..View::default()
            };
            (view, state.members.clone())
        };
        let mut policy = policy.clone();
        if let (Some(ours), Some(theirs)) = (&view.security, &mut policy.security) {
            let kept = Vec::from_iter(members.iter().filter_map(|it| ours.peer_keys.get(it)));
            theirs.former_peer_keys.retain(|it| !kept.contains(&it));
        }
        let missed = merge(&mut view, &policy);
        (policy, missed)
    }

    /// Commits the revocations of keys and rights that the security `policy` has and the registry
    /// lacks. Returns a notice that lists them and names their `source`, or `None` if there were
    /// none.
    pub(super) async fn adopt_revocations(
        self: &Arc<Self>,
        policy: &Policy,
        source: &str,
    ) -> Result<Option<String>, RegistryError> {
        if self.missed_revocations(policy).1.is_empty() {
            return Ok(None);
        }
        // This peer's view may merely lag behind the registry.
        self.barrier().await?;
        let (policy, missed) = self.missed_revocations(policy);
        if missed.is_empty() {
            return Ok(None);
        }
        let what = Some(command::What::ChangeSecurity(ChangeSecurity {
            what: Some(change_security::What::Revoke(policy)),
        }));
        let outcome = self.propose(Command { what }, always()).await?;
        match outcome.refusal.is_empty() {
            true => Ok(Some(report(source, &missed))),
            false => Err(RegistryError::Refused(outcome.refusal)),
        }
    }

    /// Applies all known revocations of keys and rights to `view`, the initial state of a recovered
    /// or restored registry. They come from the security policies `stored` in bricks, from this
    /// host's policy, and from those of the reachable peers.
    pub(super) async fn merge_known_revocations(&self, view: &mut View, stored: &[Policy]) {
        if view.security.is_none() {
            return;
        }
        let (me, own) = (self.local(), self.authenticator.policy());
        // A host without a policy cannot authenticate any peer.
        let others = view
            .peers
            .values()
            .filter(|it| it.id != me.id && own.is_some());
        let ask = |peer: Peer| async move { Some((self.policy_of_peer(&peer).await?, peer.host)) };
        let replies = join_all(Vec::from_iter(others.cloned().map(ask))).await;
        let local = stored.iter().chain(own.as_deref());
        let local = local.map(|it| (it.clone(), me.host.clone()));
        for (policy, source) in local.chain(replies.into_iter().flatten()) {
            let missed = merge(view, &policy);
            if !missed.is_empty() {
                report(&source, &missed);
            }
        }
    }

    /// Commits to the registry the revocations of keys and rights that the peers in `returned` know
    /// of. Those peers are reachable again but have had a separate registry since a `registry
    /// recover`, and may never rejoin. Skips the peers in `asked`, and adds to `asked` each peer
    /// whose revocations are now committed.
    pub(super) async fn learn_from_returned_peers(
        self: &Arc<Self>,
        returned: BTreeSet<u64>,
        asked: &mut BTreeSet<u64>,
    ) {
        asked.retain(|it| returned.contains(it));
        if self.authenticator.policy().is_none() {
            return;
        }
        let peers = Vec::from_iter(returned.difference(asked).filter_map(|it| self.peer(*it)));
        let policies = join_all(peers.iter().map(|it| self.policy_of_peer(it))).await;
        for (peer, policy) in peers.iter().zip(policies) {
            if let Some(policy) = policy
                && self.adopt_revocations(&policy, &peer.host).await.is_ok()
            {
                asked.insert(peer.id);
            }
        }
    }

    /// Commits the revocations of keys and rights that the probed `host` knows of, because it
    /// discards its own security policy when it joins. Returns a notice for the administrator, or
    /// `None` if there were no new ones.
    pub(super) async fn learn_from_invitee(
        self: &Arc<Self>,
        channel: Channel,
        host: &str,
    ) -> Result<Option<String>, RegistryError> {
        if self.authenticator.policy().is_none() {
            return Ok(None);
        }
        let policy = query_policy(channel).await.map_err(|why| {
            RegistryError::Refused(format!(
                "cannot read the security settings of {host} ({why}): probe again"
            ))
        })?;
        self.adopt_revocations(&policy, host).await
    }

    async fn policy_of_peer(&self, peer: &Peer) -> Option<Policy> {
        query_policy(self.connections.channel(peer).ok()?)
            .await
            .ok()
    }
}

/// Fetches the security policy of the host at `channel`. The policy is empty if the host has none,
/// or does not know this peer.
async fn query_policy(channel: Channel) -> Result<Policy, String> {
    let mut client = SecurityClient::new(channel);
    match tokio::time::timeout(QUERY_TIMEOUT, client.get_policy(Empty {})).await {
        Ok(Ok(reply)) => Ok(reply.into_inner()),
        Ok(Err(status)) if status.code() == Code::PermissionDenied => Ok(Policy::default()),
        Ok(Err(status)) => Err(status.message().to_owned()),
        Err(_elapsed) => Err("no reply".to_owned()),
    }
}

fn report(source: &str, missed: &[String]) -> String {
    let notice = format!(
        "Repeated the revocations that {source} knew of: {}",
        missed.join(", ")
    );
    tracing::warn!("{notice}");
    notice
}
