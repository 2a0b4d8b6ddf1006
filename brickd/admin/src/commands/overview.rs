//! An overview of the pool's current state: peers, volumes, pending heals and problems.

use std::sync::Arc;

use mortar_admin_common::health;
use mortar_admin_common::overview::VolumeOverview;
use mortar_proto::control::{
    BrickHeal, HealAction, PeerState, RegistryStatusReply, VolumeHealRequest, VolumeStatusReply,
};
use mortar_proto::registry::{View, VolumeStatus};
use mortar_sys::task::join_all;

use super::AdminService;

/// The state of the whole pool, as collected by one peer.
pub struct PoolOverview {
    /// The name of the host that collected the overview.
    pub host: String,
    /// All peers, sorted by host name.
    pub peers: Vec<PeerState>,
    /// All volumes, sorted by name.
    pub volumes: Vec<VolumeOverview>,
    /// The reason why the registry has no quorum; `None` if it has one.
    pub no_quorum: Option<String>,
    /// One message per problem; empty if the pool is healthy.
    pub problems: Vec<String>,
}

impl AdminService {
    /// Queries all peers and returns an overview of the pool: peer states, volume status, pending
    /// heals and problems.
    pub async fn pool_overview(&self) -> PoolOverview {
        let peers = self.peer_status();
        let (peers, status) = tokio::join!(peers, self.volume_status(""));
        let volumes = status.others.into_iter().map(|status| async move {
            let heals = self.heal_counts(&status).await;
            VolumeOverview { status, heals }
        });
        let volumes = join_all(volumes).await;
        let mut problems: Vec<String> = Vec::new();
        let no_quorum = (!status.note.is_empty()).then_some(status.note);
        problems.extend(no_quorum.clone());
        problems.extend(peers.peers.iter().filter_map(health::peer_problem));
        problems.extend(volumes.iter().flat_map(VolumeOverview::problems));
        problems.extend(health::disk_problems(&self.registry.view()));
        PoolOverview {
            host: self.registry.local().host,
            peers: peers.peers,
            volumes,
            no_quorum,
            problems,
        }
    }

    /// Returns the registry's contents and its Raft status. The Raft status is omitted if its query
    /// is slow.
    pub(crate) async fn registry_state(&self) -> (Arc<View>, RegistryStatusReply) {
        let status = tokio::time::timeout(super::PEER_TIMEOUT, self.registry.status()).await;
        (self.registry.view(), status.unwrap_or_default())
    }

    async fn heal_counts(&self, status: &VolumeStatusReply) -> Vec<BrickHeal> {
        let volume = status.volume.as_ref();
        let Some(volume) = volume.filter(|it| it.status() == VolumeStatus::VolumeStarted) else {
            return Vec::new();
        };
        let request = VolumeHealRequest {
            volume: volume.name.clone(),
            action: HealAction::HealCount.into(),
            ..VolumeHealRequest::default()
        };
        self.heal_volume(request).await.bricks
    }
}
