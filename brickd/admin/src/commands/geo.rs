//! Geo-replication: a *secondary* volume follows the snapshots of a *primary* in another pool.
//!
//! The secondary pulls, so the primary cannot delete its snapshots, and a promotion is a local
//! decision. Each *round* ends with a snapshot on both sides that has the same content id. The
//! newest id that both have is the base of the next round, in either direction. The folders on the
//! bricks store these ids too, so they survive the loss of a registry.

mod attempt;
mod commands;
mod expiry;
mod limits;
mod link;
mod offer;
mod old_site;
mod service;
mod session;

use mortar_common::ids::random_id;
use mortar_proto::registry::change_snapshots::What;
use mortar_proto::registry::{GeoSession, GeoSite, Round, Snapshot, SwapSession, Volume};

pub(super) use self::expiry::Expiry;
pub use self::service::GeoService;
use super::{AdminService, ProposeError, Refusal};

/// Maximum number of peer addresses that a pool gives to the other site.
const ADDRESSES_MAX: usize = 8;
/// Maximum number of attempts to update a session while others change it concurrently.
const UPDATES_MAX: usize = 8;

fn deleted() -> Refusal {
    Refusal::new("the session has been deleted")
}

impl AdminService {
    async fn current_session(&self, name: &str, id: u64) -> Result<(Volume, GeoSession), Refusal> {
        let volume = self.current_volume(name).await?;
        let session = volume.geo_session(id).cloned().ok_or_else(deleted)?;
        Ok((volume, session))
    }

    /// Replaces the geo-replication session `old` of the volume `name` with `new` in the registry,
    /// or deletes it if `new` is `None`. Fails if the stored session no longer matches `old`.
    async fn swap_session(
        &self,
        name: &str,
        old: &GeoSession,
        new: Option<GeoSession>,
    ) -> Result<(), ProposeError> {
        let is_revision = new.as_ref().is_none_or(|new| {
            (new.role, &new.token, &new.site, new.settings().state)
                != (old.role, &old.token, &old.site, old.settings().state)
        });
        let new = new.map(|mut it| {
            it.quotas.take_if(|it| old.quotas.as_ref() == Some(it));
            it
        });
        self.change_snapshots(
            name,
            What::Session(SwapSession {
                id: old.id,
                version: old.version,
                new,
                is_revision,
            }),
        )
        .await
    }

    /// Applies `change` to the geo-replication session `id` of the volume `name` in the registry,
    /// and returns the new state. It is repeated after a concurrent update.
    async fn update_session(
        &self,
        name: &str,
        id: u64,
        change: &(dyn Fn(&mut GeoSession) -> Result<(), Refusal> + Sync),
    ) -> Result<GeoSession, Refusal> {
        let mut attempts = 1..UPDATES_MAX;
        loop {
            let old = self.current_session(name, id).await?.1;
            let mut new = old.clone();
            change(&mut new)?;
            if new == old {
                return Ok(new);
            }
            match self.swap_session(name, &old, Some(new.clone())).await {
                Err(ProposeError::NotApplied(_))
                    if attempts.next().is_some()
                        && self.current_session(name, id).await?.1.version != old.version => {}
                outcome => return Ok(outcome.map(|()| new)?),
            }
        }
    }

    /// Returns the volume id, the peer addresses and the public keys with which the other site of
    /// geo-replication reaches and recognizes this pool.
    fn own_site(&self, volume: &Volume) -> GeoSite {
        let view = self.registry.view();
        let mut peers = Vec::from_iter(view.peers.values().map(|peer| {
            (
                volume.bricks.iter().all(|it| it.peer != peer.id),
                brickd_registry::address(peer),
            )
        }));
        peers.sort();
        let security = view
            .security
            .as_ref()
            .map(|it| mortar_proto::registry::Security {
                version: 0,
                ..it.public_part()
            });
        GeoSite {
            volume_id: volume.id.clone(),
            addresses: peers
                .into_iter()
                .take(ADDRESSES_MAX)
                .map(|it| it.1)
                .collect(),
            security,
        }
    }

    /// Takes the snapshot of the volume `name` for the geo-replication transfer `round`.
    async fn take_round(&self, name: &str, round: Round) -> Result<Snapshot, Refusal> {
        let wanted = Snapshot {
            name: format!("geo-{:016x}-{:08x}", round.content, random_id() as u32),
            round: Some(round),
            ..Snapshot::default()
        };
        Box::pin(self.take_snapshot(name, &wanted, None)).await
    }
}
