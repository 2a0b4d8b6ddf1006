//! Keeps a client's credentials up to date, without a restart.
//!
//! A process never returns to plaintext. It adopts new credentials only after a host of its pool has
//! accepted them, because its key directory may have been set up for another pool.

use std::io::ErrorKind;
use std::sync::Arc;

use mortar_proto::control::Empty;
use mortar_proto::control::security_client::SecurityClient;
use mortar_proto::registry::Security;
use tonic::transport::Endpoint;

use super::{Credentials, Dialer, Mode};
use crate::{Key, KeyDir, KeyError, Secret, Trust};

impl Dialer {
    /// Creates a client's dialer. It uses plaintext if `dir` holds neither a CA nor a token, or if this
    /// user may not read it.
    pub fn for_client(dir: KeyDir) -> Result<Self, KeyError> {
        let dialer = Dialer {
            mode: Arc::default(),
            dir: Some(dir.clone()),
        };
        // An enrollment writes these files in the opposite order.
        match dir.secret().and_then(|secret| Ok((secret, dir.trust()?))) {
            Ok((_, Some(trust))) => dialer.secure(dir.ensure_host_key()?, trust)?,
            Ok((Some(_), None)) => *dialer.mode() = Mode::Enrolling,
            Ok((None, None)) => {}
            Err(KeyError::File(_, error)) if error.kind() == ErrorKind::PermissionDenied => {}
            Err(error) => return Err(error),
        }
        Ok(dialer)
    }

    /// Redeems the host's token at `peer`, and adopts what has changed in the key directory.
    ///
    /// # Errors
    /// A message, if the dialer has no usable credentials afterwards.
    pub async fn refresh(&self, peer: &Endpoint) -> Result<(), String> {
        let Some(dir) = &self.dir else { return Ok(()) };
        match self.reload(dir, peer).await {
            Err(problem) if matches!(*self.mode(), Mode::Enrolling) => Err(problem.to_string()),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Follows a change of the pool's peers or CA. `security` must have arrived over TLS.
    pub fn follow(&self, security: &Security) -> Result<(), KeyError> {
        let (Some(dir), Some(old)) = (&self.dir, self.credentials()) else {
            return Ok(());
        };
        let trust = Trust::in_pool(security);
        let Some(old_trust) = old.trust.as_ref().filter(|it| **it != trust) else {
            return Ok(());
        };
        self.secure(old.key.clone(), trust)?;
        match security.authorities.last() {
            Some(new)
                if dir
                    .trust()?
                    .is_some_and(|it| it.has_same_authority(old_trust)) =>
            {
                dir.set_authority(Some(&new.certificate))
            }
            Some(_) | None => Ok(()),
        }
    }

    fn credentials(&self) -> Option<Arc<Credentials>> {
        match &*self.mode() {
            Mode::Secured(credentials) => Some(Arc::clone(credentials)),
            Mode::Plaintext | Mode::Enrolling => None,
        }
    }

    async fn reload(&self, dir: &KeyDir, peer: &Endpoint) -> Result<(), tower::BoxError> {
        let Some(key) = dir.host_key()? else {
            return Ok(());
        };
        if let Some(secret) = dir.secret()? {
            match redeem(dir, &key, secret, peer).await {
                Ok(trust) => return Ok(self.secure(key, trust)?),
                Err(problem) if dir.trust()?.is_none() => return Err(problem),
                Err(_) => {}
            }
        }
        let Some(trust) = dir.trust()? else {
            return Ok(());
        };
        let is_current = self.credentials().is_some_and(|it| {
            it.key.fingerprint() == key.fingerprint()
                && it
                    .trust
                    .as_ref()
                    .is_some_and(|it| it.has_same_authority(&trust))
        });
        if !is_current {
            Dialer::secured(key.clone(), trust.clone())?
                .channel(peer)
                .await?;
            self.secure(key, trust)?;
        }
        Ok(())
    }
}

/// Fetches the CA for which the administrator has vouched with the token's `secret`, and pins it.
async fn redeem(
    dir: &KeyDir,
    key: &Key,
    secret: Secret,
    peer: &Endpoint,
) -> Result<Trust, tower::BoxError> {
    let unverified = Dialer::default();
    unverified.set_credentials(key.clone(), None)?;
    let channel = unverified.channel(peer).await.map_err(|cause| {
        format!(
            "{cause}; the token in {} is only for a secured pool, and others need another key-dir",
            dir.path().display()
        )
    })?;
    let reply = SecurityClient::new(channel).enroll(Empty {}).await;
    let reply = reply.map_err(|it| it.message().to_owned())?.into_inner();
    let vouched = reply
        .authorities
        .iter()
        .find(|it| secret.has_vouched_for(it, &reply.voucher));
    let vouched = vouched.ok_or("the pool does not know this host's token: run 'mortar token' here, and 'mortar client add' on a peer")?;
    let trust = vouched.certificate.parse()?;
    if let Err(error) = dir
        .set_authority(Some(&vouched.certificate))
        .and_then(|()| dir.remove_token())
    {
        tracing::info!("the pool's CA is not stored, so the next start fetches it again: {error}");
    }
    Ok(trust)
}
