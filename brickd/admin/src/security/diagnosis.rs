//! The faults of keys that `mortar doctor` reports.

use std::time::Duration;

use mortar_net::Dialer;
use mortar_proto::control::pool_client::PoolClient;
use mortar_proto::control::{Empty, Finding};
use mortar_proto::registry::{Peer, Security};
use mortar_sys::task::join_all;

use super::SecurityService;

const FETCH_POLLS_MAX: usize = 30;
const FETCH_POLL_INTERVAL: Duration = Duration::from_millis(100);
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(1);

impl SecurityService {
    /// Returns a fault for each running peer that lacks its own key or that of the CA.
    pub async fn key_faults(&self) -> Vec<Finding> {
        let view = self.registry.view();
        let Some(security) = &view.security else {
            return Vec::new();
        };
        let faults = join_all(view.peers.values().map(|it| self.key_fault(it, security)));
        faults.await.into_iter().flatten().collect()
    }

    async fn key_fault(&self, peer: &Peer, security: &Security) -> Option<Finding> {
        let (host, report) = (&peer.host, self.report_of(peer, None).await);
        let key = match &report {
            Ok(report) => report.key.clone(),
            Err(_) => self.claimed_key(peer).await?,
        };
        let (words, cure) = if !security.is_peer(&key) {
            (
                format!(
                    "{host} has lost its key, so it and the other peers appear offline to each other"
                ),
                format!(
                    "run 'mortar token' on {host}, and 'mortar peer probe {host} --token TOKEN' on another \
                     peer; without a quorum, first run 'mortar registry recover --force' on that other peer"
                ),
            )
        } else if !report.ok()?.has_authority_key && self.keeps_lacking_authority_key(peer).await {
            (
                format!("{host} lacks the key of the pool's CA, so clients may not trust it"),
                "see its log; if all peers lack it, run 'mortar pool rotate-ca'".to_owned(),
            )
        } else {
            return None;
        };
        Some(Finding {
            words,
            cure,
            is_fault: true,
        })
    }

    /// Returns whether `peer` still reports that it lacks the CA's key after several polls. A brief
    /// lack is normal: a peer fetches the key just after a probe or a CA rotation.
    async fn keeps_lacking_authority_key(&self, peer: &Peer) -> bool {
        for _ in 0..FETCH_POLLS_MAX {
            tokio::time::sleep(FETCH_POLL_INTERVAL).await;
            if !self
                .report_of(peer, None)
                .await
                .is_ok_and(|it| !it.has_authority_key)
            {
                return false;
            }
        }
        true
    }

    /// Returns the key that the host at the address of `peer` says it has, or `None` if it does not
    /// reply. Asks in plaintext, so the answer is only a hint.
    async fn claimed_key(&self, peer: &Peer) -> Option<String> {
        let channel = self
            .registry
            .connections()
            .to_host(&Dialer::default(), &peer.host, peer.port as u16)
            .ok()?;
        let reply = tokio::time::timeout(
            IDENTIFY_TIMEOUT,
            PoolClient::new(channel).identify(Empty {}),
        )
        .await;
        Some(reply.ok()?.ok()?.into_inner().key)
    }
}
