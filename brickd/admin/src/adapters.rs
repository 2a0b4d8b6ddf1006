//! Adapters that connect the admin service to the registry.

mod admission;

use std::collections::BTreeSet;
use std::sync::Arc;

use mortar_common::PeerId;
use mortar_net::{Dialer, Token};
use mortar_proto::control::{Examined, Finding, RegistryStatusReply};
use mortar_proto::registry::{Command, Outcome, Peer, View};
use tonic::transport::Channel;

use crate::commands::{self, BoxFuture, Peers, ProbeOutcome, ProposeError, Refusal};
use crate::security::SecurityService;
use brickd_registry::{GenerationStatus, Registry, RegistryError};

/// Implements the admin service's registry interface on the local registry.
pub struct AdminRegistry(pub Registry, pub SecurityService);

impl AdminRegistry {
    fn propose_error(&self, error: &RegistryError) -> ProposeError {
        match error {
            RegistryError::Unknown { .. } => ProposeError::Unknown(error.to_string()),
            RegistryError::NoQuorum { .. } => {
                ProposeError::NotApplied(match self.0.generation_status() {
                    GenerationStatus::Superseded(newer) => newer.advice(&self.0.local().host),
                    GenerationStatus::Current | GenerationStatus::Unknown => format!(
                        "{error}. If the other peers are permanently lost, run 'mortar registry \
                         recover --force' to continue without them"
                    ),
                })
            }
            RegistryError::NoLeader { .. }
            | RegistryError::Cancelled
            | RegistryError::Refused(_)
            | RegistryError::Storage { .. }
            | RegistryError::Stopped(_) => ProposeError::NotApplied(error.to_string()),
        }
    }
}

impl commands::Registry for AdminRegistry {
    fn view(&self) -> Arc<View> {
        self.0.view()
    }

    fn current_view(&self) -> BoxFuture<'_, Result<Arc<View>, String>> {
        Box::pin(async move { self.0.barrier().await.map_err(|error| error.to_string()) })
    }

    fn peers_in_other_generation(&self) -> BTreeSet<u64> {
        self.0.peers_in_other_generations()
    }

    fn leader(&self) -> Option<(PeerId, u64)> {
        self.0.leader()
    }

    fn voters(&self) -> usize {
        self.0.voters()
    }

    fn local(&self) -> Peer {
        self.0.local()
    }

    fn propose(&self, command: Command) -> BoxFuture<'_, Result<Outcome, ProposeError>> {
        Box::pin(async move {
            let proposed = self.0.propose(command).await;
            proposed.map_err(|error| self.propose_error(&error))
        })
    }

    fn test_connectivity(&self) -> BoxFuture<'_, Examined> {
        Box::pin(self.0.examine())
    }

    fn key_faults(&self) -> BoxFuture<'_, Vec<Finding>> {
        Box::pin(self.1.key_faults())
    }

    fn failed_peers(&self) -> BoxFuture<'_, Vec<(String, String)>> {
        Box::pin(self.0.failed_peers())
    }

    fn status(&self) -> BoxFuture<'_, RegistryStatusReply> {
        Box::pin(async move {
            self.0
                .status()
                .await
                .unwrap_or_else(|error| RegistryStatusReply {
                    state: error.to_string(),
                    ..RegistryStatusReply::default()
                })
        })
    }

    fn invite(
        &self,
        host: String,
        token: Option<Token>,
    ) -> BoxFuture<'_, Result<ProbeOutcome, Refusal>> {
        Box::pin(async move {
            let (host, port) = split_port(&host)?;
            let invited = self
                .0
                .invite(&host, port, token)
                .await
                .map_err(Refusal::new)?;
            match &invited {
                brickd_registry::ProbeOutcome::Joined(_) => Ok(ProbeOutcome::Joined),
                brickd_registry::ProbeOutcome::Reinstalled(..)
                | brickd_registry::ProbeOutcome::JoinedWithNotice(..) => {
                    Ok(ProbeOutcome::Rejoined(invited.to_string()))
                }
                brickd_registry::ProbeOutcome::Localhost => Ok(ProbeOutcome::Localhost),
                brickd_registry::ProbeOutcome::AlreadyMember { port, .. } => {
                    Ok(ProbeOutcome::AlreadyMember(u32::from(*port)))
                }
            }
        })
    }

    fn remove(&self, peer: PeerId, force: bool) -> BoxFuture<'_, Result<(), Refusal>> {
        Box::pin(async move { self.0.remove(peer, force).await.map_err(Refusal::new) })
    }

    fn restore(&self, view: View) -> BoxFuture<'_, Result<(), Refusal>> {
        Box::pin(async move {
            let stored = admission::policies_in_bricks(&view, &self.0.local()).await;
            self.0.restore(view, stored).await.map_err(Refusal::new)
        })
    }

    fn recover(&self) -> BoxFuture<'_, Result<String, Refusal>> {
        Box::pin(async move {
            let stored = admission::policies_in_bricks(&self.0.view(), &self.0.local()).await;
            self.0.recover(true, stored).await.map_err(Refusal::new)?;
            Ok(
                "registry recovered with this peer as its only voter; probe the other peers \
                 again ('mortar peer probe HOST') so that they rejoin"
                    .to_owned(),
            )
        })
    }
}

/// Provides the admin service with the registry's gRPC channels to other peers.
pub struct AdminPeers(pub Registry);

impl Peers for AdminPeers {
    fn channel(&self, peer: &Peer) -> Result<Channel, Refusal> {
        self.0.connections().channel(peer).map_err(Refusal)
    }

    fn dialer(&self) -> Dialer {
        self.0.authenticator().dialer().clone()
    }
}

pub(crate) fn split_port(host: &str) -> Result<(String, u16), Refusal> {
    match host.rsplit_once(':') {
        Some((name, port)) if !name.contains(':') => {
            let port = port
                .parse()
                .map_err(|_| Refusal(format!("'{port}' in '{host}' is not a port number")))?;
            Ok((name.to_owned(), port))
        }
        _ => Ok((host.to_owned(), commands::PORT)),
    }
}
