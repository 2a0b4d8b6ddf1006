//! `pool secure`. It makes two registry changes, and the pool works before, between and after them:
//!
//! 1. The CA and the peers' keys are registered. Peers connect with TLS, and still accept plaintext.
//! 2. Once every peer has stored that, TLS is required. Peers close the connections without a key.

use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

use mortar_proto::control::{SecureRequest, SecurityReport};
use mortar_proto::registry::change_security::What;
use mortar_proto::registry::{BeginSecurity, RequireTls, View};

use super::SecurityService;
use super::peers::POLL_INTERVAL;
use crate::commands::Refusal;

/// How long each step waits for the peers.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// An idle mount that has a key starts to use it within this time.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(10);

impl SecurityService {
    pub(super) async fn secure_pool(&self, request: SecureRequest) -> Result<String, Refusal> {
        if self
            .registry
            .barrier()
            .await
            .map_err(Refusal::new)?
            .security
            .is_none()
        {
            let peer_keys = self
                .all_reports()
                .await?
                .into_iter()
                .map(|it| (it.peer, it.key))
                .collect();
            let authority = Some(self.new_authority().await?);
            self.commit(What::Begin(BeginSecurity {
                authority,
                peer_keys,
            }))
            .await?;
        }
        let mut message = "the pool requires TLS".to_owned();
        if !self.settings().await?.required {
            let keyless = self.wait_for_clients().await?.join(", ");
            if !keyless.is_empty() && !request.force {
                return Err(Refusal(format!(
                    "the pool still accepts plaintext, because requiring TLS would shut out {keyless}: run 'mortar token' on \
                     each host and 'mortar client add' here, or use 'mortar client token create'; then repeat \
                     this command, or add --force"
                )));
            }
            self.commit(What::Require(RequireTls {})).await?;
            tracing::info!(shut_out = keyless, "{message}");
            if !keyless.is_empty() {
                message += &format!(", and has shut out {keyless}");
            }
            message += ". Take a new registry backup. The status page and the metrics now need HTTPS and 'mortar pool web-token'";
        }
        self.all_reports().await.map(|_| message)
    }

    async fn all_reports(&self) -> Result<Vec<SecurityReport>, Refusal> {
        let reports = self.wait_for_peers(STEP_TIMEOUT).await;
        reports.map_err(|peers| {
            Refusal(format!(
                "every peer must take part: repair or detach {peers}, then repeat this command"
            ))
        })
    }

    /// Waits up to `SWITCH_TIMEOUT` for all connected clients to use a registered key. Returns a
    /// description of each client that still does not.
    async fn wait_for_clients(&self) -> Result<Vec<String>, Refusal> {
        let deadline = mortar_sys::now() + SWITCH_TIMEOUT;
        loop {
            let keyless = keyless_clients(&self.all_reports().await?, &self.registry.view());
            if keyless.is_empty() || mortar_sys::now() >= deadline {
                return Ok(keyless.into_iter().collect());
            }
            tokio::time::sleep(4 * POLL_INTERVAL).await;
        }
    }
}

/// Returns a description of each client in the peers' `reports` that presents no registered key on
/// any of its connections.
fn keyless_clients(reports: &[SecurityReport], view: &View) -> BTreeSet<String> {
    let all = || reports.iter().flat_map(|it| &it.clients);
    let switched: HashSet<u64> = all()
        .filter(|it| it.has_key && it.process != 0)
        .map(|it| it.process)
        .collect();
    let keyless = all().filter(|it| !it.has_key && !switched.contains(&it.process));
    keyless
        .filter_map(|client| match client.volume.is_empty() {
            true => Some(format!(
                "{} ('mortar lock' or 'mortar member', which must be restarted)",
                client.address
            )),
            false => view
                .volumes
                .values()
                .find(|it| it.id == client.volume)
                .map(|it| format!("{} (volume {})", client.address, it.name)),
        })
        .collect()
}
