//! The first step of `peer probe`: reaches the host and, in a secured pool, authenticates it.

use std::sync::Arc;
use std::time::Duration;

use mortar_net::{Dialer, Token, Trust};
use mortar_proto::control::pool_client::PoolClient;
use mortar_proto::control::security_client::SecurityClient;
use mortar_proto::control::{Empty, Identity as Greeting, Introduction, JoinRequest};
use mortar_proto::registry::Policy;
use tonic::transport::Channel;

use super::refused;
use crate::LocalPeer;
use crate::auth::{policy_of, security_of};
use crate::error::RegistryError;

/// Timeout for a probed peer's reply, in milliseconds.
pub(super) const PROBE_MS: u64 = 3000;

impl LocalPeer {
    /// Connects to the brickd at `host` and `port` that is to join the pool, and redeems its
    /// one-time `token`, if given. Returns the channel and the host's greeting, whose key is empty
    /// unless the pool is secured. Returns `None` if no token is given and the host is an offline
    /// member.
    pub(super) async fn introduce(
        &self,
        host: &str,
        port: u16,
        token: Option<Token>,
    ) -> Result<Option<(Channel, Greeting)>, RegistryError> {
        let view = self.instance().applied.view();
        let dialer = match (token, &view.security) {
            (None, _) => self.authenticator.dialer().clone(),
            (Some(_), None) => {
                return refused(
                    "this pool is not secured: probe without --token, or run 'mortar pool secure' first",
                );
            }
            (Some(token), Some(_)) => {
                Dialer::secured(self.authenticator.key()?, Trust::in_key(token.key))?
            }
        };
        let needs_token = || {
            refused(match token {
                None => format!(
                    "this pool is secured, and does not know the key of {host}: run 'mortar token' there, and probe with --token"
                ),
                Some(_) => format!(
                    "brickd on {host} has not presented the token's key: check 'mortar token --key-dir' there, and \
                     restart brickd if its keys were removed while it ran"
                ),
            })
        };
        let (channel, mut greeting) = match self.identify_with(&dialer, host, port).await {
            Ok(greeted) => greeted,
            Err(_)
                if view.security.is_some()
                    && self
                        .identify_with(&Dialer::default(), host, port)
                        .await
                        .is_ok() =>
            {
                return needs_token();
            }
            Err(_) if token.is_none() && self.has_member(host, port) => return Ok(None),
            Err(error) => return Err(error),
        };
        match (token, &view.security) {
            (_, None) => greeting.key.clear(),
            (None, Some(security)) if security.is_peer(&greeting.key) => {}
            (None, Some(_)) => return needs_token(),
            (Some(token), Some(_)) => {
                greeting.key = token.key.to_string();
                self.redeem(channel.clone(), token)
                    .await
                    .or_else(|why| refused(format!("{host}: {why}")))?;
            }
        }
        Ok(Some((channel, greeting)))
    }

    async fn redeem(&self, channel: Channel, token: Token) -> Result<(), String> {
        let request = Introduction {
            secret: token.secret.to_string(),
            policy: self.policy_for_invitee(),
        };
        match tokio::time::timeout(
            Duration::from_millis(PROBE_MS),
            SecurityClient::new(channel).introduce(request),
        )
        .await
        {
            Ok(reply) => reply.map(drop).map_err(|it| it.message().to_owned()),
            Err(_elapsed) => Err(format!("no reply in {PROBE_MS} ms; probe again")),
        }
    }

    /// Returns a warning if this host, named `me`, has newer security settings than the peer that
    /// invites it with `request`, as after a `registry recover` there. Otherwise returns `None`.
    /// The inviter adopts only the revocations, so the administrator must repeat other changes.
    pub(super) fn security_notice(&self, request: &JoinRequest, me: &str) -> Option<String> {
        let policy = self
            .authenticator
            .policy()
            .filter(|it| it.pool == request.pool);
        let (ours, theirs) = (
            security_of(&policy)?,
            request.policy.as_ref()?.security.as_ref()?,
        );
        let has_other_ca = ours
            .authorities
            .last()
            .is_some_and(|it| !theirs.authorities.contains(it));
        (ours.version > theirs.version || has_other_ca).then(|| {
            format!(
                "{me} had newer security settings: check 'mortar client list', and repeat any \
                 recent 'client add', 'client set' or 'pool rotate-ca'"
            )
        })
    }

    /// Returns the security policy that a joining peer must enforce until it has received the Raft
    /// log, or `None` if the pool is not secured.
    pub(super) fn policy_for_invitee(&self) -> Option<Policy> {
        let policy = policy_of(&self.instance().applied.view())?;
        Some(Policy {
            security: policy.security.map(|it| it.public_part()),
            ..policy
        })
    }

    /// Replaces the security policy that this host enforces with `policy`. Called after this peer's
    /// Raft node was replaced, as when it joins or leaves a pool.
    pub(super) async fn replace_policy(&self, policy: Option<Policy>) -> Result<(), RegistryError> {
        let authenticator = Arc::clone(&self.authenticator);
        let replaced = mortar_sys::task::run_blocking(move || authenticator.replace(policy));
        Ok(replaced.await.map_err(RegistryError::stopped)??)
    }

    pub(super) async fn identify_host(
        &self,
        host: &str,
        port: u16,
    ) -> Result<(Channel, Greeting), RegistryError> {
        self.identify_with(self.authenticator.dialer(), host, port)
            .await
    }

    async fn identify_with(
        &self,
        dialer: &Dialer,
        host: &str,
        port: u16,
    ) -> Result<(Channel, Greeting), RegistryError> {
        let limit = Duration::from_millis(PROBE_MS);
        let resolved = tokio::time::timeout(limit, tokio::net::lookup_host((host, port))).await;
        let resolved = resolved.is_ok_and(|found| found.is_ok_and(|found| found.count() > 0));
        if !resolved {
            return refused(format!(
                "Probe returned with Name or service not known: '{host}' cannot be resolved to an \
                 address; check the name, DNS and /etc/hosts"
            ));
        }
        let channel = self
            .connections
            .to_host(dialer, host, port)
            .map_err(RegistryError::Refused)?;
        let mut client = PoolClient::new(channel.clone());
        let answer = tokio::time::timeout(limit, client.identify(Empty {})).await;
        match answer {
            Ok(Ok(greeting)) => Ok((channel, greeting.into_inner())),
            Ok(Err(status)) => refused(format!(
                "Probe returned with Transport endpoint is not connected: no brickd answers on \
                 {host} port {port} ({}); start it there, or open the port",
                status.message()
            )),
            Err(_elapsed) => refused(format!(
                "Probe returned with Connection timed out: no reply from {host} port {port} in \
                 {PROBE_MS} ms; check the host and its firewall"
            )),
        }
    }
}
