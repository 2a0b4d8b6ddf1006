//! The whole pool as it is now: peers, volumes, heals, and what is wrong.

use futures::future::join_all;
use mortar_proto::control::{
    BrickHeal, HealAction, PeerState, VolumeHealRequest, VolumeStatusReply,
};
use mortar_proto::registry::VolumeStatus;

use super::{AdminService, troubles};

/// What one peer knows of the pool, and the others say.
pub struct Picture {
    /// Who answers.
    pub host: String,
    /// By their names.
    pub peers: Vec<PeerState>,
    /// By their names.
    pub volumes: Vec<PicturedVolume>,
    /// Why the registry has no majority, if it has none.
    pub no_quorum: Option<String>,
    /// Sentences; none = all is well.
    pub troubles: Vec<String>,
}

/// One volume.
pub struct PicturedVolume {
    /// Its bricks and clients.
    pub status: VolumeStatusReply,
    /// What is to be healed, by brick.
    pub heals: Vec<BrickHeal>,
}

impl AdminService {
    /// Asks all peers.
    pub async fn picture(&self) -> Picture {
        let peers = self.peer_status();
        let (peers, status) = tokio::join!(peers, self.volume_status(""));
        let volumes = status.others.into_iter().map(|status| async move {
            let heals = self.heals_of(&status).await;
            PicturedVolume { status, heals }
        });
        let volumes = join_all(volumes).await;
        let mut troubles: Vec<String> = Vec::new();
        let no_quorum = (!status.note.is_empty()).then_some(status.note);
        troubles.extend(no_quorum.clone());
        troubles.extend(peers.peers.iter().filter_map(troubles::of_peer));
        troubles.extend(volumes.iter().flat_map(PicturedVolume::troubles));
        Picture {
            host: self.registry.local().host,
            peers: peers.peers,
            volumes,
            no_quorum,
            troubles,
        }
    }

    async fn heals_of(&self, status: &VolumeStatusReply) -> Vec<BrickHeal> {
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

impl PicturedVolume {
    /// One that was stopped on purpose is as it should be.
    fn troubles(&self) -> Vec<String> {
        match self.status.problem {
            None => troubles::of_volume(&self.status, &self.heals),
            Some(_) => Vec::new(),
        }
    }
}
