//! Issues enrollment tokens, and registers the hosts that present one.

use mortar_net::{EnrollmentToken, Fingerprint, Secret};
use mortar_proto::control::{IssueTokenRequest, RedeemTokenRequest};
use mortar_proto::registry::change_security::What;
use mortar_proto::registry::{
    self, ChangeSecurity, Client, Command, EnrollClient, IssueToken, SetRights, View, command,
};

use super::SecurityService;
use crate::admin::Refusal;
use crate::registry::apply;

fn now_secs() -> u64 {
    mortar_sys::wall_clock()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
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
        self.commit(What::IssueToken(IssueToken {
            token: Some(token),
            authority: current.key,
            now_secs: now_secs(),
        }))
        .await?;
        let authority = Fingerprint::of(current.certificate.as_bytes());
        Ok(EnrollmentToken { authority, secret }.to_string())
    }

    /// Returns the name of the client with `key`, which the TLS handshake has proved.
    pub(super) async fn enroll_client(
        &self,
        key: Fingerprint,
        request: RedeemTokenRequest,
    ) -> Result<String, Refusal> {
        let (key, secret) = (
            key.to_string(),
            request.secret.parse::<Secret>().map_err(Refusal::new)?,
        );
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
