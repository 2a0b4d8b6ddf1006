//! Applies the registry's security settings to this host. Enforcing and storing are separate tasks, so
//! a slow disk does not delay the removal of a client.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use mortar_net::Key;
use mortar_proto::control::Empty;
use tracing::warn;

use super::SecurityService;
use crate::commands::Refusal;
use brickd_registry::auth::{Authenticator, security_of};

/// The delay before a retry starts at the first value, and doubles up to the second.
const RETRY_DELAY: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));

impl SecurityService {
    pub(super) async fn follow_views(self) {
        let mut views = self.registry.subscribe();
        views.mark_changed();
        while views.changed().await.is_ok() {
            self.enforce_view().await;
        }
    }

    pub(super) async fn enforce_view(&self) {
        let registry = self.registry.clone();
        if registry.view().security.is_some()
            && let Err(error) = self
                .with_keys(move |it| it.observe(|| registry.view()))
                .await
        {
            warn!(
                "cannot connect to the other peers: this host failed to apply the pool's security \
                 settings: {error}"
            );
        }
    }

    pub(super) async fn maintain_key_directory(self) {
        let keys = self.registry.authenticator();
        let mut changes = keys.subscribe();
        if keys.policy().is_some() {
            changes.mark_changed();
        }
        while changes.changed().await.is_ok() {
            let mut delay = RETRY_DELAY.0;
            loop {
                match self.update_key_directory().await {
                    Ok(()) if keys.policy().is_none() || keys.authority_key().is_some() => break,
                    Err(error) if delay == RETRY_DELAY.0 => {
                        warn!(
                            "cannot store the security settings of the pool in this host's key \
                             directory; retrying: {error}"
                        )
                    }
                    Ok(()) | Err(_) => {}
                }
                delay = match tokio::time::timeout(delay, changes.changed()).await {
                    Ok(_) => RETRY_DELAY.0,
                    Err(_elapsed) => RETRY_DELAY.1.min(delay * 2),
                };
            }
        }
    }

    /// Writes the current security policy to this host's key directory. Also stores the CA's
    /// private key there, if this host lacks that key and another peer provides it.
    pub(super) async fn update_key_directory(&self) -> Result<(), Refusal> {
        self.with_keys(Authenticator::store).await?;
        match self.fetch_missing_authority_key().await {
            Some(key) => {
                self.with_keys(move |it| it.dir().add_authority_key(&key).and_then(|()| it.store()))
                    .await
            }
            None => Ok(()),
        }
    }

    async fn fetch_missing_authority_key(&self) -> Option<Key> {
        let (keys, view) = (self.registry.authenticator(), self.registry.view());
        let policy = keys.policy().filter(|_| keys.authority_key().is_none());
        let wanted = security_of(&policy)?.authorities.last()?.key.parse().ok()?;
        let ask = |peer| {
            self.call(peer, |mut it| async move {
                it.get_authority_key(Empty {}).await
            })
        };
        let mut replies = FuturesUnordered::from_iter(view.peers.values().map(ask));
        loop {
            let key = replies
                .next()
                .await?
                .ok()
                .and_then(|it| it.pem.parse::<Key>().ok());
            if key.as_ref().is_some_and(|it| it.fingerprint() == wanted) {
                return key;
            }
        }
    }
}
