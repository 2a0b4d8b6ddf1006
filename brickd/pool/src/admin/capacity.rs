//! Checks that the disk of a new brick can hold the data and the xattrs of its replica set.

use std::time::Duration;

use brickd_store::xattr_size::xattr_room;
use mortar_common::BrickId;
use mortar_proto::control::{
    BrickState, CheckAsk, CheckPage, CheckRequest, PrepareBrickRequest, PrepareStep,
};
use mortar_proto::data::DiskSpace;
use mortar_proto::registry::{Limits, Peer, Volume};

use super::{AdminService, Refusal};

/// Time limit for summing the space used by a volume's objects. After it, the partial sum decides.
const COUNT_TIMEOUT: Duration = Duration::from_secs(60);

impl AdminService {
    /// Checks that the disk of the brick `new`, on host `peer`, can hold the data of its replica
    /// set. The data is measured on an online in-sync replica. Succeeds if the disk's free space or
    /// the data's size is unknown, but fails if `peer` is unreachable. `error_prefix` builds the
    /// start of the error message for a disk that is too small.
    pub(super) async fn check_capacity(
        &self,
        volume: &Volume,
        peer: &Peer,
        new: PrepareBrickRequest,
        error_prefix: impl Fn() -> String,
    ) -> Result<(), Refusal> {
        let set = new.set;
        // The directory's suitability is checked elsewhere. An older release reports no free space.
        let check = PrepareBrickRequest {
            step: PrepareStep::PrepareCheck.into(),
            force: true,
            ..new
        };
        let disk = self.send_prepare(peer, check).await?;
        if let Some(available) = disk.room {
            self.check_set_fits(volume, set, available, &error_prefix)
                .await?;
        }
        let limits = disk.limits.unwrap_or_default();
        self.check_xattrs_fit(volume, set, limits, error_prefix)
            .await
    }

    /// Checks that each object of replica set `set`, with its xattrs, fits on a disk with `limits`.
    /// Reads every object, but only if one of those limits is lower than the volume's.
    pub(super) async fn check_xattrs_fit(
        &self,
        volume: &Volume,
        set: u32,
        limits: Limits,
        error_prefix: impl FnOnce() -> String,
    ) -> Result<(), Refusal> {
        let permitted = volume.limits.unwrap_or_default();
        if !limits.is_below(permitted) {
            return Ok(());
        }
        let room = xattr_room(limits.xattr_bytes);
        let replicas = self.in_sync_replicas(volume, set).await;
        let Some(replica) = replicas.first() else {
            return Ok(());
        };
        let Some(peer) = self.peer_of_replica(volume, replica) else {
            return Ok(());
        };
        let mut request = CheckRequest {
            xattr_room: room,
            limits: Some(limits.completed()),
            ..progress_request(volume, replica)
        };
        loop {
            let page = self.check_page_on(&peer, request.clone()).await?;
            if let Some(path) = page.oversized {
                let limit = match page.exceeded.is_empty() {
                    true => format!("{room} bytes of extended attributes per file"),
                    false => page.exceeded,
                };
                return Err(Refusal(format!(
                    "{}: its file system holds {limit}, and \
                     {path} on the bricks has more: use the same file system and block size as the other bricks",
                    error_prefix()
                )));
            }
            request.after = page.next;
            if request.after.is_none() {
                return Ok(());
            }
        }
    }

    /// Checks that the data of replica set `set` fits in `available`, if its size is known.
    pub(super) async fn check_set_fits(
        &self,
        volume: &Volume,
        set: u32,
        available: DiskSpace,
        error_prefix: impl FnOnce() -> String,
    ) -> Result<(), Refusal> {
        let replicas = self.in_sync_replicas(volume, set).await;
        // A disk may hold other data besides its brick, so count the objects only if the whole
        // disk's usage does not fit.
        if replicas
            .iter()
            .any(|replica| shortfall(available, disk_usage(replica)).is_none())
        {
            return Ok(());
        }
        for replica in &replicas {
            if let Some(needed) = self.measure_brick_usage(volume, replica, available).await {
                return match shortfall(available, needed) {
                    None => Ok(()),
                    Some(what) => Err(Refusal(format!(
                        "{}: volume {} {what}: use a larger disk, or remove files first",
                        error_prefix(),
                        volume.name
                    ))),
                };
            }
        }
        Ok(())
    }

    /// Returns the online in-sync replicas of replica set `set`.
    async fn in_sync_replicas(&self, volume: &Volume, set: u32) -> Vec<BrickState> {
        let view = self.registry.view();
        let current = view.volumes.get(&volume.name);
        let set = current.and_then(|it| it.sets.iter().find(|it| it.index == set));
        let Some(epoch) = set.and_then(|it| it.epoch.as_ref()) else {
            return Vec::new();
        };
        let states = self.brick_states(&view, &volume.name).await.into_values();
        states
            .filter(|state| state.online && epoch.in_sync.iter().any(|it| it.brick == state.id))
            .collect()
    }

    fn peer_of_replica(&self, volume: &Volume, replica: &BrickState) -> Option<Peer> {
        let brick = volume.bricks.iter().find(|it| it.id == replica.id)?;
        self.registry.view().peers.get(&brick.peer).cloned()
    }

    /// Sums the bytes and inodes that the volume's files use on the brick `replica`. Returns `None`
    /// if the brick cannot report them. If counting times out, returns the partial sum only if it
    /// already exceeds `available`.
    async fn measure_brick_usage(
        &self,
        volume: &Volume,
        replica: &BrickState,
        available: DiskSpace,
    ) -> Option<DiskSpace> {
        let peer = &self.peer_of_replica(volume, replica)?;
        let mut needed = DiskSpace::default();
        let mut request = CheckRequest {
            taken: true,
            ..progress_request(volume, replica)
        };
        let started = mortar_sys::now();
        loop {
            let page: CheckPage = match self.check_page_on(peer, request.clone()).await {
                Ok(page) => page,
                Err(refusal) => {
                    let brick = BrickId(replica.id);
                    tracing::info!(%brick, %refusal, "capacity check: cannot measure the space used by an existing replica; \
                         skipping that replica");
                    return None;
                }
            };
            let more = page.taken?;
            needed.bytes += more.bytes;
            needed.objects += more.objects;
            request.after = page.next;
            if request.after.is_none() {
                return Some(needed);
            }
            if started.elapsed() > COUNT_TIMEOUT {
                // A partial sum that does not fit is conclusive.
                return shortfall(available, needed).map(|_| needed);
            }
        }
    }
}

fn progress_request(volume: &Volume, replica: &BrickState) -> CheckRequest {
    CheckRequest {
        volume: volume.name.clone(),
        brick: replica.id,
        ask: CheckAsk::CheckProgress.into(),
        ..CheckRequest::default()
    }
}

/// Returns the bytes and inodes in use on a replica's whole disk, including data outside the brick.
fn disk_usage(replica: &BrickState) -> DiskSpace {
    DiskSpace {
        bytes: replica.bytes_total.saturating_sub(replica.bytes_free),
        objects: replica.inodes.saturating_sub(replica.inodes_free),
    }
}

/// Returns a message with both sizes if the bytes or inodes in `needed` exceed those in `available`, or
/// `None` if they fit.
fn shortfall(available: DiskSpace, needed: DiskSpace) -> Option<String> {
    if needed.bytes > available.bytes {
        return Some(format!(
            "holds {} MiB, but only {} MiB are available, excluding reserved space",
            needed.bytes.div_ceil(1 << 20),
            available.bytes >> 20
        ));
    }
    (needed.objects > available.objects).then(|| {
        format!(
            "needs {} inodes, but only {} are available, excluding reserved inodes",
            needed.objects, available.objects
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortfall_reports_both_sizes() {
        let space = |bytes: u64, objects| DiskSpace {
            bytes: bytes << 20,
            objects,
        };
        let available = space(300, 1000);
        assert_eq!(shortfall(available, space(300, 1000)), None);
        let message = "holds 301 MiB, but only 300 MiB are available, excluding reserved space";
        assert_eq!(
            shortfall(available, space(301, 2000)).as_deref(),
            Some(message)
        );
        let message = "needs 1001 inodes, but only 1000 are available, excluding reserved \
             inodes";
        assert_eq!(
            shortfall(available, space(300, 1001)).as_deref(),
            Some(message)
        );
        let uncounted = space(300, u64::MAX);
        assert_eq!(shortfall(uncounted, space(300, 1 << 40)), None);
    }
}
