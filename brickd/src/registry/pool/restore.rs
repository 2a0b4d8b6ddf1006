//! A pool whose hosts have all lost their data directories goes on with what was written down of it.

use std::sync::Arc;

use mortar_common::ids::random_id;
use mortar_proto::registry::{Peer, View};

use super::super::error::RegistryError;
use super::super::names::is_called;
use super::super::state::definition;
use super::super::{Inner, Registry};
use super::refused;

impl Registry {
    /// Begins another generation of the pool that `view` shows, with this peer as its only member. It takes the place
    /// of the peer that this host was.
    ///
    /// # Errors
    /// A refusal when this peer is in a pool, or the view does not know this host.
    pub async fn restore(&self, view: View) -> Result<(), RegistryError> {
        self.run(move |inner| async move { inner.restore(view).await })
            .await
    }
}

impl Inner {
    async fn restore(self: &Arc<Self>, mut view: View) -> Result<(), RegistryError> {
        let _one_at_a_time = self.pool_lock.lock().await;
        self.check_running()?;
        if self.node().is_some() {
            return refused(
                "this host is in a pool already. To go on with the file instead, stop brickd on all hosts, and give \
                 each an empty data directory",
            );
        }
        let local = self.local();
        let mut peers = view.peers.values();
        let Some(old) = peers.find(|it| it.port == local.port && is_called(it, &local.host)) else {
            let hosts: Vec<&str> = view.peers.values().map(|it| it.host.as_str()).collect();
            return refused(format!(
                "the file is of a pool of {}, and this host is called {}: start brickd here with --advertise and its \
                 old name",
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
        let (next, replaces) = ((view.pool, view.generation + 1), old.id);
        definition::mark_restored(&mut view, random_id());
        self.found_generation(next, view, me, replaces).await
    }
}
