//! Keeps a client's credentials up to date, without a restart.
//!
//! A process never returns to plaintext. It adopts new credentials only after a host of its pool has
//! accepted them, because its key directory may have been set up for another pool.

use std::io::ErrorKind;
use std::sync::Arc;

use mortar_proto::control::security_client::SecurityClient;
use mortar_proto::control::{Empty, RedeemTokenRequest};
use mortar_proto::registry::{Authority, Security};
use tonic::transport::{Channel, Endpoint};

use super::{Credentials, Dialer, Mode};
use crate::{EnrollmentToken, Key, KeyDir, KeyError, Secret, Trust, fingerprint_of};

impl Dialer {
    /// Creates a client's dialer. It uses plaintext if `dir` holds no CA, enrollment token or `require-tls`,
    /// or if this user may not read it.
    pub fn for_client(dir: KeyDir) -> Result<Self, KeyError> {
        let dialer = Dialer {
            mode: Arc::default(),
            dir: Some(dir.clone()),
        };
        // An enrollment writes these files in the opposite order.
        match dir
            .enrollment_token()
            .and_then(|token| Ok((token, dir.trust()?)))
        {
            Ok((_, Some(trust))) => dialer.secure(dir.ensure_host_key()?, trust)?,
            Ok((Some(_), None)) => *dialer.mode() = Mode::Enrolling,
            Ok((None, None)) if dir.requires_tls()? => *dialer.mode() = Mode::Enrolling,
            Ok((None, None)) => {}
            Err(KeyError::File(_, error)) if error.kind() == ErrorKind::PermissionDenied => {}
            Err(error) => return Err(error),
        }
        Ok(dialer)
    }

    /// Updates this dialer's credentials: redeems the host's enrollment token at `peer`, and
    /// reloads the key directory.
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

    /// Updates the peers and the CA that this dialer trusts from the pool's `security` settings,
    /// which must have arrived over TLS.
    pub fn follow(&self, security: &Security) -> Result<(), KeyError> {
        let (Some(dir), Some(old)) = (&self.dir, self.credentials()) else {
            return Ok(());
        };
        let trust = Trust::in_pool(security);
        let Some(old_trust) = old.trust.as_ref().filter(|it| **it != trust) else {
            return Ok(());
        };
        self.secure(old.key.clone(), trust)?;
        let Some(new) = security.authorities.last() else {
            return Ok(());
        };
        // With the CAs of several pools, `old_trust` equals no pinned one.
        let mut earlier = trusts_of(&security.authorities);
        earlier.push(old_trust.clone());
        dir.repin(&new.certificate, &earlier).map(drop)
    }

    /// Pins the CA that the server on `channel` has now. Programs that do not watch the cluster
    /// configuration follow a CA rotation this way.
    pub async fn follow_authority(&self, channel: Channel) {
        if self.is_plaintext() {
            return;
        }
        // Only a client gets a reply. On a peer, brickd maintains the key directory.
        let Ok(reply) = SecurityClient::new(channel).enroll(Empty {}).await else {
            return;
        };
        let security = Security {
            authorities: reply.into_inner().authorities,
            ..Security::default()
        };
        if let Err(error) = self.follow(&security) {
            tracing::warn!(
                "cannot store the pool's new CA certificate in this host's key directory: {error}"
            );
        }
    }

    /// Registers the key in `dir` with `token`, and pins the pool's CA. Returns the client's name, which
    /// begins with `name` or else the host name.
    pub async fn enroll(
        dir: &KeyDir,
        token: EnrollmentToken,
        name: Option<&str>,
        peer: &Endpoint,
    ) -> Result<String, tower::BoxError> {
        let message = |it: tonic::Status| it.message().to_owned();
        let certificate = Dialer::fetch_authority(peer).await?;
        if fingerprint_of(certificate.as_bytes()) != token.authority {
            return Err("the enrollment token is for another pool, or predates a rotation of the CA: check the host, or get a new token".into());
        }
        let trust: Trust = certificate.parse()?;
        let dialer = Dialer::secured(dir.ensure_host_key()?, trust)?;
        let host_name = || {
            rustix::system::uname()
                .nodename()
                .to_string_lossy()
                .into_owned()
        };
        let request = RedeemTokenRequest {
            secret: token.secret.to_string(),
            name: name.map_or_else(host_name, str::to_owned),
        };
        let mut reply = SecurityClient::new(dialer.channel(peer).await?)
            .redeem_token(request.clone())
            .await;
        // While TLS is optional, the registration reduces the rights of its own connection, which closes it.
        if reply.is_err() {
            reply = SecurityClient::new(dialer.channel(peer).await?)
                .redeem_token(request)
                .await;
        }
        let done = reply.map_err(message)?.into_inner();
        if done.failed {
            return Err(done.message.into());
        }
        dir.pin(&certificate, &[])?;
        dir.set_enrollment_token(None)?;
        Ok(done.message)
    }

    /// Returns the certificate that `peer` claims for its CA. The caller must verify it.
    pub async fn fetch_authority(peer: &Endpoint) -> Result<String, tower::BoxError> {
        let channel = connect_unverified(&Key::generate()?, peer).await?;
        let reply = SecurityClient::new(channel).get_authority(Empty {}).await;
        Ok(reply
            .map_err(|it| it.message().to_owned())?
            .into_inner()
            .certificate)
    }

    /// Returns the key that this dialer presents to servers, or `None` if it uses plaintext.
    pub fn key(&self) -> Option<Key> {
        self.credentials().map(|it| it.key.clone())
    }

    fn credentials(&self) -> Option<Arc<Credentials>> {
        match &*self.mode() {
            Mode::Secured(credentials) => Some(Arc::clone(credentials)),
            Mode::Plaintext | Mode::Enrolling => None,
        }
    }

    async fn reload(&self, dir: &KeyDir, peer: &Endpoint) -> Result<(), tower::BoxError> {
        let mut refusal = None;
        let mut has_enrolled = false;
        if let Some(token) = dir.enrollment_token()? {
            match Dialer::enroll(dir, token, None, peer).await {
                Ok(_) => has_enrolled = true,
                // The host may have been added with a token of its own.
                Err(problem) if dir.trust()?.is_none() => refusal = Some(problem),
                Err(_) => {}
            }
        }
        let Some(key) = dir.host_key()? else {
            return refusal.map_or(Ok(()), Err);
        };
        let secrets = dir.secrets()?;
        if !secrets.is_empty() {
            match redeem(dir, &key, &secrets, peer).await {
                Ok(trust) => return Ok(self.secure(key, trust)?),
                Err(problem) if dir.trust()?.is_none() => return Err(refusal.unwrap_or(problem)),
                Err(_) => {}
            }
        }
        let Some(trust) = dir.trust()? else {
            return refusal.map_or(Ok(()), Err);
        };
        let is_current = self.credentials().is_some_and(|it| {
            it.key.fingerprint() == key.fingerprint()
                && it.trust.as_ref().is_some_and(|it| it.is_within(&trust))
        });
        // A dialer that has not met its pool yet must also try a CA that has just been pinned.
        if !is_current || has_enrolled {
            Dialer::secured(key.clone(), trust.clone())?
                .channel(peer)
                .await?;
            self.secure(key, trust)?;
        }
        Ok(())
    }
}

/// Fetches the CA for which the administrator has vouched with one of the `secrets`, and pins it.
async fn redeem(
    dir: &KeyDir,
    key: &Key,
    secrets: &[Secret],
    peer: &Endpoint,
) -> Result<Trust, tower::BoxError> {
    let channel = connect_unverified(key, peer).await?;
    let reply = SecurityClient::new(channel).enroll(Empty {}).await;
    let reply = reply.map_err(|it| it.message().to_owned())?.into_inner();
    let vouched = reply.authorities.iter().find(|it| {
        secrets
            .iter()
            .any(|secret| secret.has_vouched_for(it, &reply.voucher))
    });
    let vouched = vouched.ok_or("the pool does not know this host's token: run 'mortar token' here, and 'mortar client add' on a peer")?;
    let trust = vouched.certificate.parse()?;
    if let Err(error) = dir
        .pin(&vouched.certificate, &trusts_of(&reply.authorities))
        .and_then(|()| dir.remove_token())
        .and_then(|()| dir.set_enrollment_token(None))
    {
        tracing::info!("the pool's CA is not stored, so the next start fetches it again: {error}");
    }
    Ok(trust)
}

fn trusts_of(authorities: &[Authority]) -> Vec<Trust> {
    authorities
        .iter()
        .flat_map(|it| it.certificate.parse())
        .collect()
}

/// Opens a TLS channel to `peer` that presents `key` but does not verify the server. Nothing secret
/// may be sent on this channel.
async fn connect_unverified(key: &Key, peer: &Endpoint) -> Result<Channel, tower::BoxError> {
    let unverified = Dialer::default();
    unverified.set_credentials(key.clone(), None)?;
    Ok(unverified.channel(peer).await?)
}
