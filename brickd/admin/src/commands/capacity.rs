//! Checks that the disk of a new brick can hold the data and the xattrs of its replica set.
//!
//! A size that cannot be determined fails the check.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use brickd_store::xattr_size::xattr_room;
use mortar_common::BrickId;
use mortar_proto::control::{
    BrickState, CheckAsk, CheckCursor, CheckRequest, PrepareBrickRequest, PrepareStep,
};
use mortar_proto::data::DiskSpace;
use mortar_proto::registry::{Limits, Peer, Volume};
use mortar_sys::Mutex;

use super::{AdminService, Refusal};

/// Time limit for summing the space used by a volume's objects. The next command continues the count.
const COUNT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a count that has reached that limit is kept.
const COUNT_TTL: Duration = Duration::from_secs(6 * 60 * 60);

/// The counts that have outlasted a command, by brick.
#[derive(Default)]
pub(super) struct UsageCounts(Mutex<BTreeMap<u64, UsageCount>>);

/// The space that the objects of one brick use, as far as they are counted.
#[derive(Clone)]
struct UsageCount {
    began: Instant,
    taken: DiskSpace,
    next: Option<CheckCursor>,
    is_complete: bool,
}

impl UsageCounts {
    fn take(&self, brick: u64) -> Option<UsageCount> {
        let mut counts = self.0.lock();
        counts.retain(|_, it| it.began.elapsed() < COUNT_TTL);
        counts.remove(&brick)
    }

    fn keep(&self, brick: u64, count: UsageCount) {
        self.0.lock().insert(brick, count);
    }
}

impl AdminService {
    /// Checks that the disk of the brick `new`, on host `peer`, can hold the data of its replica
    /// set. The data is measured on an online in-sync replica. `error_prefix` builds the start of
    /// the error message for a disk that is too small.
    pub(super) async fn check_capacity(
        &self,
        volume: &Volume,
        peer: &Peer,
        new: PrepareBrickRequest,
        error_prefix: impl Fn() -> String,
    ) -> Result<(), Refusal> {
        let (set, path) = (new.set, new.path.clone());
        // The directory's suitability is checked elsewhere.
        let check = PrepareBrickRequest {
            step: PrepareStep::PrepareCheck.into(),
            force: true,
            ..new
        };
        let disk = self.send_prepare(peer, check).await?;
        let Some(available) = disk.room else {
            return Err(Refusal(format!(
                "{} does not report the free space at {path}: create its parent directory",
                peer.host
            )));
        };
        self.check_set_fits(volume, set, available, &error_prefix)
            .await?;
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
        let replicas = self.replicas_to_measure(volume, set).await?;
        if replicas.is_empty() {
            return Ok(());
        }
        let replica = replicas.iter().find(|it| it.online).ok_or_else(|| {
            Refusal(format!(
                "the new disk has lower limits than the volume, and only a running brick can check \
                 the files of replica set {set}: start volume {} first",
                volume.name
            ))
        })?;
        let peer = self.peer_of_replica(volume, replica)?;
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
                     {path} on the bricks has more: use the same file system and block size as the other bricks, \
                     or remove that file and the snapshots that keep it",
                    error_prefix()
                )));
            }
            request.after = page.next;
            if request.after.is_none() {
                return Ok(());
            }
        }
    }

    /// Checks that the data of replica set `set` fits in `available`.
    pub(super) async fn check_set_fits(
        &self,
        volume: &Volume,
        set: u32,
        available: DiskSpace,
        error_prefix: impl FnOnce() -> String,
    ) -> Result<(), Refusal> {
        let replicas = self.replicas_to_measure(volume, set).await?;
        // A disk may hold other data besides its brick, so count the objects only if the whole
        // disk's usage does not fit. A stopped brick reports only the latter.
        let mut disks = replicas.iter().filter_map(disk_usage);
        if disks.any(|used| shortfall(available, used).is_none()) {
            return Ok(());
        }
        let mut outcome = Ok(());
        for replica in &replicas {
            match self.measure_brick_usage(volume, replica, available).await {
                Ok(count) => {
                    return match shortfall(available, count.taken) {
                        None if count.is_complete => Ok(()),
                        None => Err(Refusal(format!(
                            "the size of replica set {set} is not known yet ({} MiB so far): repeat \
                             the command on this host to continue the count",
                            count.taken.bytes >> 20
                        ))),
                        Some(what) => Err(Refusal(format!(
                            "{}: volume {} {what}: use a larger disk, or remove files first",
                            error_prefix(),
                            volume.name
                        ))),
                    };
                }
                Err(why) => {
                    outcome = Err(Refusal(format!(
                        "cannot measure replica set {set} ({why}): start the volume and try again, \
                         or provide as much free space as its whole disk has in use"
                    )));
                }
            }
        }
        outcome
    }

    /// Returns the in-sync replicas of replica set `set` whose hosts reply. Fails if there is none,
    /// unless the set has never served, and is therefore empty.
    async fn replicas_to_measure(
        &self,
        volume: &Volume,
        set: u32,
    ) -> Result<Vec<BrickState>, Refusal> {
        let (name, view) = (&volume.name, self.registry.view());
        let current = view.volumes.get(name).and_then(|it| it.set(set));
        let is_in_sync = |id: u64| current.is_some_and(|it| it.is_in_sync(id));
        let states = self.brick_states(&view, name).await.into_values();
        let mut replicas = Vec::from_iter(states.filter(|it| is_in_sync(it.id)));
        // A repeated command must ask the same brick, to continue its count.
        replicas.sort_by_key(|it| (!it.online, it.id));
        let epoch = current.and_then(|it| it.epoch.as_ref());
        match replicas.is_empty() && epoch.is_none_or(|it| it.number != 0) {
            true => Err(Refusal(format!(
                "cannot check whether the files of replica set {set} fit, because no host of \
                 an in-sync brick replies: check 'mortar volume status {name}'"
            ))),
            false => Ok(replicas),
        }
    }

    fn peer_of_replica(&self, volume: &Volume, replica: &BrickState) -> Result<Peer, Refusal> {
        let brick = volume.bricks.iter().find(|it| it.id == replica.id);
        let peer = brick.and_then(|it| self.registry.view().peers.get(&it.peer).cloned());
        peer.ok_or_else(|| {
            Refusal(format!(
                "the host of brick {} is no longer in the pool",
                BrickId(replica.id)
            ))
        })
    }

    /// Returns the bytes and inodes that the volume's files use on the brick `replica`, however long the
    /// count takes.
    pub(super) async fn measure_whole_brick(
        &self,
        volume: &Volume,
        replica: &BrickState,
    ) -> Result<DiskSpace, Refusal> {
        let unlimited = DiskSpace {
            bytes: u64::MAX,
            objects: u64::MAX,
        };
        self.usage_counts.take(replica.id);
        loop {
            let count = self.measure_brick_usage(volume, replica, unlimited).await?;
            if count.is_complete {
                self.usage_counts.take(replica.id);
                return Ok(count.taken);
            }
        }
    }

    /// Sums the bytes and inodes that the volume's files use on the brick `replica`, until the
    /// count is complete or `COUNT_TIMEOUT` has passed. A partial sum is saved for the next call to
    /// continue, unless it already exceeds the space `available`.
    async fn measure_brick_usage(
        &self,
        volume: &Volume,
        replica: &BrickState,
        available: DiskSpace,
    ) -> Result<UsageCount, Refusal> {
        let peer = self.peer_of_replica(volume, replica)?;
        let earlier = self.usage_counts.take(replica.id);
        let is_continued = earlier.is_some();
        let started = mortar_sys::now();
        let mut count = earlier.unwrap_or(UsageCount {
            began: started,
            taken: DiskSpace::default(),
            next: None,
            is_complete: false,
        });
        while !count.is_complete && started.elapsed() < COUNT_TIMEOUT {
            let request = CheckRequest {
                taken: true,
                after: count.next.take(),
                ..progress_request(volume, replica)
            };
            let page = self.check_page_on(&peer, request).await?;
            let more = page.taken.ok_or_else(|| {
                Refusal(format!("{} does not report the space in use", peer.host))
            })?;
            count.taken.bytes += more.bytes;
            count.taken.objects += more.objects;
            (count.is_complete, count.next) = (page.next.is_none(), page.next);
        }
        // A command for several sets may have to be repeated for the next one.
        if (is_continued || !count.is_complete) && shortfall(available, count.taken).is_none() {
            self.usage_counts.keep(replica.id, count.clone());
        }
        Ok(count)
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

/// Returns the bytes and inodes in use on a replica's whole disk, including data outside the brick, or
/// `None` if it has not reported them.
fn disk_usage(replica: &BrickState) -> Option<DiskSpace> {
    (replica.bytes_total > 0).then(|| DiskSpace {
        bytes: replica.bytes_total.saturating_sub(replica.bytes_free),
        objects: replica.inodes.saturating_sub(replica.inodes_free),
    })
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
