//! Restores a pool from a registry backup after all its hosts have lost their data directories.

use std::sync::Arc;

use futures::future::BoxFuture;
use mortar_common::ids::random_id;
use mortar_proto::registry::{Peer, Policy, View};

use super::super::error::RegistryError;
use super::super::host_names::has_host_name;
use super::super::state::definition;
use super::super::{LocalPeer, Registry};
use super::refused;

impl Registry {
    /// Restores the pool from the registry backup `view`, with this peer as the only Raft member.
    /// This peer replaces the peer in the backup that has the same host name and port. `stored` are the
    /// policies in this host's bricks.
    ///
    /// # Errors
    /// [`RegistryError::Refused`] if this peer is already in a pool, or the backup does not list
    /// this host.
    pub fn restore(
        &self,
        view: View,
        stored: Vec<Policy>,
    ) -> BoxFuture<'_, Result<(), RegistryError>> {
        Box::pin(self.run(move |inner| async move { inner.restore(view, &stored).await }))
    }
}

impl LocalPeer {
    async fn restore(
        self: &Arc<Self>,
        mut view: View,
        stored: &[Policy],
    ) -> Result<(), RegistryError> {
        let _pool_guard = self.pool_lock.lock().await;
        self.check_running()?;
        if self.node().is_some() {
            return refused(
                "this host is already in a pool. To restore from the backup file anyway, stop \
                 brickd on all hosts and give each an empty data directory",
            );
        }
        let local = self.local();
        let mut peers = view.peers.values();
        let Some(old) = peers.find(|it| it.port == local.port && has_host_name(it, &local.host))
        else {
            let hosts: Vec<&str> = view.peers.values().map(|it| it.host.as_str()).collect();
            return refused(format!(
                "the backup file describes a pool of {}, but no peer in it has this host's name \
                 ({}) and port: start brickd here with --advertise and its old name, on its old \
                 port",
                hosts.join(", "),
                local.host
            ));
        };
        let me = Peer {
            id: local.id,
            uuid: local.uuid,
            level: local.level,
            ..old.clone()
        };
        let (next, replaces) = ((view.pool, view.generation.saturating_add(1)), old.id);
        self.merge_known_revocations(&mut view, stored).await;
        definition::mark_restored(&mut view, random_id());
        self.bootstrap_generation(next, view, me, replaces).await
    }
}
