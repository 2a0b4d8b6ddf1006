//! Asks the peers how far they have followed the security settings.

use std::time::Duration;

use mortar_proto::control::security_client::SecurityClient;
use mortar_proto::control::{Empty, SecurityReport};
use mortar_proto::registry::Peer;
use mortar_sys::task::join_all;
use tonic::transport::Channel;

use super::{RpcResult, SecurityService};
use crate::commands::Refusal;
use brickd_registry::auth::security_of;

/// How long a command waits for the peers to enforce its change.
pub(super) const CHANGE_TIMEOUT: Duration = Duration::from_secs(2);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout of one call to a peer.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

impl SecurityService {
    /// Runs the gRPC `call` against the `Security` service of `peer`, with a timeout, and returns
    /// the reply. The error is a message.
    pub(super) async fn call<T, F>(
        &self,
        peer: &Peer,
        call: impl FnOnce(SecurityClient<Channel>) -> F,
    ) -> Result<T, String>
    where
        F: Future<Output = RpcResult<T>>,
    {
        let client = SecurityClient::new(self.registry.connections().channel(peer)?);
        let reply = tokio::time::timeout(CALL_TIMEOUT, call(client))
            .await
            .map_err(|_| "no reply")?;
        reply
            .map(tonic::Response::into_inner)
            .map_err(|it| it.message().to_owned())
    }

    pub(super) async fn local_report(&self) -> Result<SecurityReport, Refusal> {
        let keys = self.registry.authenticator();
        let is_optional = security_of(&keys.policy()).is_some_and(|it| !it.required);
        Ok(SecurityReport {
            peer: self.registry.id().0,
            key: self
                .with_keys(|it| it.key())
                .await?
                .fingerprint()
                .to_string(),
            version: keys.stored_version(),
            has_authority_key: keys.authority_key().is_some(),
            clients: is_optional
                .then(|| keys.connected_clients())
                .into_iter()
                .flatten()
                .collect(),
        })
    }

    /// Waits up to `timeout` until all peers have stored this host's version of the security
    /// settings and the CA's key, and returns their reports. The error lists the peers that have
    /// not, each with the cause.
    pub(super) async fn wait_for_peers(
        &self,
        timeout: Duration,
    ) -> Result<Vec<SecurityReport>, String> {
        let (view, deadline) = (self.registry.view(), mortar_sys::now() + timeout);
        let version = view.security.as_ref().map(|it| it.version);
        let (local, mut peers) = (self.registry.local(), view.peers.clone());
        peers.insert(local.id, local);
        loop {
            let reports = join_all(peers.values().map(|it| self.report_of(it, version))).await;
            let failures = peers
                .values()
                .zip(&reports)
                .filter_map(|(peer, it)| Some(format!("{} ({})", peer.host, it.as_ref().err()?)));
            let mut failures = Vec::from_iter(failures);
            if failures.is_empty() {
                return Ok(reports.into_iter().flatten().collect());
            }
            if mortar_sys::now() >= deadline {
                failures.sort();
                return Err(failures.join(", "));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    pub(super) async fn report_of(
        &self,
        peer: &Peer,
        version: Option<u64>,
    ) -> Result<SecurityReport, String> {
        let report = match peer.id == self.registry.id().0 {
            true => self.local_report().await.map_err(|it| it.0)?,
            false => {
                self.call(peer, |mut it| async move { it.report(Empty {}).await })
                    .await?
            }
        };
        let problem = match version {
            _ if report.peer != peer.id => "another peer answers there",
            Some(version) if report.version < version => {
                "it has not stored the change; see its log"
            }
            Some(_) if !report.has_authority_key => {
                "it lacks the CA's key; if all peers do, run 'mortar pool rotate-ca'"
            }
            Some(_) | None => return Ok(report),
        };
        Err(problem.to_owned())
    }
}
