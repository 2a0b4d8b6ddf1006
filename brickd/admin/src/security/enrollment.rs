//! Issues enrollment tokens, and registers the hosts that present one.

use mortar_net::{EnrollmentToken, Fingerprint, Secret, fingerprint_of};
use mortar_proto::control::{IssueTokenRequest, RedeemTokenRequest};
use mortar_proto::registry::change_security::What;
use mortar_proto::registry::{
    self, ChangeSecurity, Client, Command, EnrollClient, IssueToken, Security, SetRights, View,
    command,
};

use super::SecurityService;
use crate::commands::Refusal;
use brickd_registry::{NOT_SECURED, apply};

fn now_secs() -> u64 {
    mortar_sys::wall_clock()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
}

/// Fails unless the caller's `key` belongs to a client or a peer, or `digest` is that of an
/// enrollment token with uses left. Any host can trigger this check, so it neither queries another
/// peer nor copies the registry state.
fn screen(security: Option<&Security>, key: &str, digest: &str) -> Result<(), Refusal> {
    let security = security.ok_or_else(|| Refusal::new(NOT_SECURED))?;
    if security.clients.contains_key(key) || security.is_peer(key) {
        return Ok(());
    }
    let mut tokens = security.enrollment_tokens.values();
    let problem = match tokens.find(|it| it.template.as_ref().is_some_and(|it| it.token == digest))
    {
        Some(token) if token.uses_left > 0 => return Ok(()),
        Some(_) => "is used up",
        None => "has expired or was revoked, or has not reached this peer",
    };
    Err(Refusal(format!(
        "the enrollment token {problem}: get a new one with 'mortar client token create' on a peer"
    )))
}

impl SecurityService {
    pub(super) async fn issue_enrollment_token(
        &self,
        request: IssueTokenRequest,
    ) -> Result<String, Refusal> {
        let SetRights { name, rights } = request.token.unwrap_or_default();
        let (current, secret) = (
            self.current_authority().await?,
            Secret::generate().map_err(Refusal::new)?,
        );
        let token = registry::EnrollmentToken {
            template: Some(Client {
                name,
                rights,
                token: secret.digest().to_string(),
                ..Client::default()
            }),
            expires_secs: now_secs().saturating_add(request.valid_secs),
            uses_left: request.uses,
        };
        // Each peer screens callers with its own view, so this waits for all.
        self.change(What::IssueToken(IssueToken {
            token: Some(token),
            authority: current.key,
            now_secs: now_secs(),
        }))
        .await?;
        let authority = fingerprint_of(current.certificate.as_bytes());
        Ok(EnrollmentToken { authority, secret }.to_string())
    }

    /// Registers the holder of `key` as a client by redeeming the enrollment token in `request`,
    /// unless the key is registered already. Returns the client's name. The TLS handshake must have
    /// proved that the caller holds `key`.
    pub(super) async fn enroll_client(
        &self,
        key: Fingerprint,
        request: RedeemTokenRequest,
    ) -> Result<String, Refusal> {
        let (key, secret) = (
            key.to_string(),
            request.secret.parse::<Secret>().map_err(Refusal::new)?,
        );
        screen(
            self.registry.view().security.as_ref(),
            &key,
            &secret.digest().to_string(),
        )?;
        if !self.settings().await?.clients.contains_key(&key) {
            let enroll = What::Enroll(EnrollClient {
                token: secret.digest().to_string(),
                key: key.clone(),
                name: request.name,
                now_secs: now_secs(),
            });
            // A caller without a valid token must not write to the registry's log.
            let what = Some(command::What::ChangeSecurity(ChangeSecurity {
                what: Some(enroll.clone()),
            }));
            let refusal = apply(&mut View::clone(&self.registry.view()), &Command { what }).refusal;
            if !refusal.is_empty() {
                return Err(Refusal(refusal));
            }
            self.change(enroll).await?;
        }
        let client = self.settings().await?.clients.remove(&key);
        client.map(|it| it.name).ok_or_else(|| Refusal::new("the enrollment token has expired: get a new one with 'mortar client token create' on a peer"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stranger_is_refused_locally_and_not_recorded() {
        let mut security = Security::default();
        let client = Client {
            name: "web-2".to_owned(),
            token: "digest".to_owned(),
            ..Client::default()
        };
        security.clients.insert("known".to_owned(), client.clone());
        for uses_left in [0, 1] {
            let token = registry::EnrollmentToken {
                template: Some(client.clone()),
                uses_left,
                expires_secs: 0,
            };
            security.enrollment_tokens.insert("t".to_owned(), token);
            let passes = |key, digest| screen(Some(&security), key, digest).is_ok();
            assert_eq!(passes("new", "digest"), uses_left > 0);
            assert!(passes("known", "other") && !passes("new", "other"));
        }
        for (key, event) in [("known", Some("enroll web-2")), ("new", None)] {
            let what = What::Enroll(EnrollClient {
                key: key.to_owned(),
                ..EnrollClient::default()
            });
            assert_eq!(
                crate::security::describe(&what, Some(&security)).as_deref(),
                event
            );
        }
    }
}
