//! Chooses the cut-over time of a new layout: the gfid timestamp from which the layout applies.
//!
//! An existing object with a later timestamp would be looked up in the wrong replica set. So
//! creates are fenced, every in-sync brick reports its newest gfid, and the cut-over is placed
//! after all of them.

use std::time::Duration;

use mortar_common::ids::{GfidGenerator, is_before, later};
use mortar_proto::control::{PrepareBrickReply, PrepareBrickRequest, PrepareStep};
use mortar_proto::registry::command::What;
use mortar_proto::registry::{Brick, FenceLayout, Volume, VolumeStatus};
use mortar_sys::task::join_all;

use super::{AdminService, Refusal};

/// Minimum lead of the cut-over over this host's clock.
const LEAD_US: u64 = 2_000_000;
/// Maximum lead of the cut-over over this host's clock. Gfid timestamps are comparable only within
/// 17 years, and old objects need part of that range.
const AHEAD_MAX_US: u64 = 5 * 365 * 86_400 * 1_000_000;

/// How often, and at what interval, the bricks are queried while a replica set has no primary.
const PRIMARY_QUERIES_MAX: u32 = 20;
const PRIMARY_QUERY_INTERVAL: Duration = Duration::from_millis(200);

/// The cut-over parameters of an `AddSets` command.
pub(super) struct CutOver {
    pub from_us: u64,
    /// The version of the layout that is replaced.
    pub layout_version: u64,
}

impl AdminService {
    /// Chooses the cut-over time for expanding `volume`: objects created from that time on are
    /// placed by the new layout. Each gfid contains its creation time, so the cut-over must be
    /// later than the newest existing gfid.
    ///
    /// Blocks file creation in the volume, then queries the bricks for their newest gfid. On
    /// success, creation stays blocked. Both steps are skipped if the volume has one replica set;
    /// the time is then just slightly in the future.
    pub(super) async fn choose_cut_over(&self, volume: &Volume) -> Result<CutOver, Refusal> {
        let former = volume.former_layouts.iter().map(|former| former.until_us);
        let now_us = GfidGenerator::clock_us();
        let from_us = former.fold(now_us + LEAD_US, later);
        let mut layout_version = volume.layout_version;
        // In a volume with one replica set, existing objects stay in that set whatever their
        // timestamps.
        if !volume.is_distributed() {
            return Ok(CutOver {
                from_us,
                layout_version,
            });
        }
        self.set_layout_fence(volume, layout_version, true).await?;
        layout_version += 1;
        let newest = self.newest_gfids_us(volume, layout_version).await;
        let from_us = newest.and_then(|newest| {
            let from_us = newest.into_iter().map(|it| it + 1).fold(from_us, later);
            match is_before(now_us + AHEAD_MAX_US, from_us) {
                false => Ok(from_us),
                true => Err(Refusal::new(
                    "cannot expand the volume: some creation timestamps are more than five years \
                     ahead of this host's clock. Correct the clock of this host or of the client \
                     that created the files, and replace the affected files with fresh copies",
                )),
            }
        });
        if from_us.is_err() {
            // If this fails too, the hosts lift the fence themselves.
            let _ = self.set_layout_fence(volume, layout_version, false).await;
        }
        Ok(CutOver {
            from_us: from_us?,
            layout_version,
        })
    }

    async fn set_layout_fence(
        &self,
        volume: &Volume,
        version: u64,
        fenced: bool,
    ) -> Result<(), Refusal> {
        let command = FenceLayout {
            volume: volume.name.clone(),
            expect_layout_version: version,
            fenced,
        };
        Ok(self.propose(What::FenceLayout(command)).await?)
    }

    /// Queries every in-sync brick of `volume` for the latest creation timestamp among its gfids,
    /// in microseconds. Fails if any of these bricks does not reply.
    ///
    /// File creation must be blocked during the query. `version` is the layout version that
    /// introduced the block, and each brick waits for that version before it replies. Out-of-sync
    /// bricks need no query, because they learn of the block before they can become primary.
    ///
    /// In a started volume, each replica set's primary must be among the bricks that reply, because
    /// only the primary collects the creates that are still in change logs.
    async fn newest_gfids_us(&self, volume: &Volume, version: u64) -> Result<Vec<u64>, Refusal> {
        let mut attempts = 1..PRIMARY_QUERIES_MAX;
        loop {
            let volume = &self.volume(&volume.name)?;
            let replies = self.query_bricks_in_sync(volume, version).await?;
            let has_primary = |set| replies.iter().any(|it| it.0 == set && !it.1.lacks_logs);
            let is_started = volume.status() == VolumeStatus::VolumeStarted;
            let mut sets = replies.iter().map(|it| it.0);
            let Some(set) = sets.find(|it| is_started && !has_primary(*it)) else {
                return Ok(Vec::from_iter(
                    replies.iter().filter_map(|it| it.1.newest_us),
                ));
            };
            if attempts.next().is_none() {
                return Err(Refusal(format!(
                    "replica set {set} must have a primary to expand the volume: see 'mortar volume status {}'",
                    volume.name
                )));
            }
            tokio::time::sleep(PRIMARY_QUERY_INTERVAL).await;
        }
    }

    /// Queries every in-sync brick of `volume` for its newest gfid, once that brick has seen the
    /// layout `version`. Returns each reply with the index of the brick's replica set. Fails if any
    /// query fails.
    async fn query_bricks_in_sync(
        &self,
        volume: &Volume,
        version: u64,
    ) -> Result<Vec<(u32, PrepareBrickReply)>, Refusal> {
        let is_in_sync = |brick: &&Brick| {
            let set = volume.set_with(brick.id);
            set.is_some_and(|set| set.is_in_sync(brick.id))
        };
        let query = async |brick: &Brick| {
            let set = volume.set_of(brick.id);
            match self.query_newest_gfid(volume, brick, version).await {
                Ok(reply) => Ok((set, reply)),
                Err(why) => Err(Refusal(format!(
                    "replica set {set} must be reachable to expand the volume, but {why}: see \
                     'mortar volume status {}'",
                    volume.name
                ))),
            }
        };
        let requests = Vec::from_iter(volume.bricks.iter().filter(is_in_sync).map(query));
        join_all(requests).await.into_iter().collect()
    }

    /// Queries `brick` for the latest creation timestamp among its gfids.
    /// The brick first waits until it has seen `layout_version` of the volume's
    /// layout. Fails if the brick's host is unreachable or cannot read the brick directory.
    pub(super) async fn query_newest_gfid(
        &self,
        volume: &Volume,
        brick: &Brick,
        layout_version: u64,
    ) -> Result<PrepareBrickReply, Refusal> {
        let peer = self.registry.view().peers.get(&brick.peer).cloned();
        let peer = peer.ok_or_else(|| Refusal::new("the brick's host is not in the pool"))?;
        let request = PrepareBrickRequest {
            volume: volume.name.clone(),
            volume_id: volume.id.clone(),
            brick: brick.id,
            path: brick.path.clone(),
            step: PrepareStep::PrepareNewest.into(),
            layout_version,
            ..PrepareBrickRequest::default()
        };
        self.prepare_on(&peer, request).await
    }
}
