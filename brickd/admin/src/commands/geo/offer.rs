//! The primary's part of a geo-replication round: chooses the *base*, the newest snapshot that both
//! sites have, takes a new snapshot, and lists what has changed between the two.

use std::time::Duration;

use mortar_admin_common::geo_status;
use mortar_admin_common::overview::capacity;
use mortar_admin_common::wall_clock::now_secs;
use mortar_common::ids::random_id;
use mortar_proto::control::{GeoObject, GeoOffer, GeoOfferRequest};
use mortar_proto::registry::GeoRole::{GeoDemoted, GeoPrimary, GeoSecondary};
use mortar_proto::registry::{GeoState, Quota, QuotaState, Round, Snapshot, Volume};
use mortar_sys::is_planted;

use super::expiry::is_unnamed;
use crate::commands::{AdminService, Refusal};
use brickd_jobs::volume_tree::changes::CHANGED_MAX;

/// How long the files are listed to estimate a full copy. Then the used space of the disks counts.
const LISTING_TIME_MAX: Duration = Duration::from_secs(3);

impl AdminService {
    /// Returns about how much file data `volume` has.
    async fn estimate_data(&self, volume: &Volume) -> u64 {
        let listed = self.with_tree(volume, "/", |it| it.data_bytes(LISTING_TIME_MAX));
        if let Ok(Some(bytes)) = listed.await {
            return bytes;
        }
        let mut bricks = self.volume_status(&volume.name).await.bricks;
        bricks.iter_mut().for_each(|it| it.bytes_reserved = 0);
        let (total, free) = capacity(volume, &bricks);
        total.saturating_sub(free)
    }

    /// Handles a geo-replication secondary's request for a new transfer in the session `id`.
    /// Returns the snapshot to copy. For an incremental transfer, also returns the last snapshot
    /// that both sites have, and the objects that have changed since.
    pub(super) async fn offer(
        &self,
        name: &str,
        id: u64,
        request: &GeoOfferRequest,
    ) -> Result<GeoOffer, Refusal> {
        let lists = self.reconcile_snapshots(name, &[]).await?;
        let is_fenced = lists
            .iter()
            .flat_map(|it| &it.1)
            .flat_map(|it| &it.fences)
            .flat_map(|it| &it.raised)
            .any(|it| it.is_secondary);
        let (volume, session) = self.current_session(name, id).await?;
        let secs = now_secs();
        let report = request.report.clone().unwrap_or_default();
        let settings = session.settings();
        let last = match (session.role(), request.role()) {
            // The bricks still have a secondary's fence, so they may be in the middle of a round.
            (GeoPrimary, _) if is_fenced && volume.as_secondary().is_none() => {
                return Err(Refusal(geo_status::lost_role(name)));
            }
            (GeoPrimary, _) if settings.state() == GeoState::GeoStarted => {
                brickd_registry::check_primary(&volume)
                    .map(|()| None)
                    .map_err(Refusal)?
            }
            (GeoDemoted, GeoSecondary) => Some(volume.shown_round().ok_or_else(super::deleted)?),
            _ => {
                return Err(Refusal::new(
                    "the session has just changed: wait for the next round",
                ));
            }
        };
        let common = volume
            .rounds(id)
            .rfind(|it| request.bases.contains(&it.content()) && it.damaged_sets.is_empty());
        // A primary that was rolled back has a lower resync count, which does not request a resync.
        let base = match (settings.resync <= report.resync, common) {
            (false, Some(base))
                if !base.is_incomplete_round() && !is_planted("pin-every-resync") =>
            {
                Some(base.clone())
            }
            (false, _) => None,
            // The two sides of the base differ, and only the former secondary's report has said
            // where.
            (true, Some(base)) if base.is_incomplete_round() => None,
            (true, Some(base)) => Some(base.clone()),
            // The loss of a replica set must not be replicated as a deletion.
            (true, None) => {
                return Err(Refusal::new(
                    "the sites have no sound snapshot in common, so one of them may have lost \
                     data: check the primary's files, and then run 'start force' there",
                ));
            }
        };
        let mut kept = last.cloned();
        if let (None, Some(base)) = (
            last,
            base.clone()
                .filter(|_| settings.checkpoint == report.checkpoint),
        ) {
            kept = self
                .with_tree(&volume, "/", move |tree| {
                    Ok(tree.is_unchanged_since(&base)?.then_some(base))
                })
                .await?;
        }
        // The caller's earlier attempts can no longer complete. A later one may have, if this
        // request was delayed.
        let is_unused = |it: &&Snapshot| match common {
            Some(common) if it.number <= common.number => it.number < common.number,
            Some(_) | None => it
                .round
                .is_some_and(|it| !it.is_copy && it.run < request.run),
        };
        let unused = Vec::from_iter(
            volume
                .rounds(id)
                .filter(is_unused)
                .filter(|it| Some(*it) != last && is_unnamed(&volume, it))
                .map(|it| it.id),
        );
        let wanted = match kept {
            Some(kept) => Ok(kept),
            None => {
                self.take_round(
                    name,
                    Round {
                        session: id,
                        content: random_id(),
                        run: request.run,
                        is_copy: false,
                        is_incomplete: false,
                    },
                )
                .await
            }
        };
        // On a full disk, this makes room for the next attempt.
        self.delete_snapshots(name, unused).await?;
        let wanted = wanted?;
        let mut quotas = if last.is_some() {
            session.quotas
        } else {
            volume.quotas.clone()
        }
        .unwrap_or_default();
        if self.volume(name)?.quotas != volume.quotas {
            quotas
                .projects
                .values_mut()
                .filter(|it| it.state() == QuotaState::QuotaActive)
                .for_each(Quota::rescan);
        }
        let offer = GeoOffer {
            wanted: Some(wanted.abridged()),
            settings: Some(settings),
            quotas: Some(quotas),
            secs,
            ..GeoOffer::default()
        };
        let Some(base) = base else {
            let total_bytes = self.estimate_data(&volume).await;
            return Ok(GeoOffer {
                total_bytes,
                ..offer
            });
        };
        self.with_tree(&volume, "/", move |tree| {
            let Some(changed) = tree.changed_between(&base, Some(&wanted), CHANGED_MAX)? else {
                return Ok(offer);
            };
            let changed = changed
                .into_iter()
                .map(|(gfid, home)| GeoObject {
                    gfid: Some(gfid),
                    home,
                })
                .collect();
            Ok(GeoOffer {
                base: Some(base.abridged()),
                changed,
                operations: tree.operations(),
                ..offer
            })
        })
        .await
    }
}
