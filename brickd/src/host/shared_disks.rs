//! Tracks which bricks of a volume share a disk, and therefore its free space.
//!
//! Sharing results from `volume remove-brick V BRICK… start`, which moves a whole replica set next
//! to the bricks of other sets. Migrating files one by one would instead turn every directory entry
//! into a pointer and require handing over every open file and lock. The cost is that the set
//! continues to exist and two sets share a disk. Each reports half of the disk's space (`per_set_share`
//! in `brickd/namespace/src/plan/space.rs`).
//!
//! A pool of only two hosts cannot move a set: the set has four replicas during the move, and a
//! replica can continue standalone only if it has exactly one partner.

use std::collections::HashSet;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use brickd_store::brick::{Brick, BrickIdentity, SharedDisk};
use mortar_common::VolumeId;

use super::BrickHost;

/// A brick opened by this process.
pub(super) struct OpenBrick {
    /// Expires when the brick is closed.
    pub brick: Weak<Brick>,
    volume: VolumeId,
    set: u32,
    disk: Arc<SharedDisk>,
}

impl OpenBrick {
    pub fn new(brick: &Arc<Brick>, identity: &BrickIdentity) -> Self {
        OpenBrick {
            brick: Arc::downgrade(brick),
            volume: identity.volume,
            set: identity.set,
            disk: brick.disk(),
        }
    }
}

impl BrickHost {
    /// Recounts, for each open brick, how many replica sets of its volume share its disk. Each set
    /// reports only its share of the disk's space, so that the space is not counted twice.
    pub(super) fn update_shared_disk_counts(&self) {
        let bricks = self.bricks.lock();
        let open = bricks.values().filter(|it| it.brick.strong_count() > 0);
        for brick in open.clone() {
            let beside = open.clone().filter(|other| {
                other.volume == brick.volume && other.disk.device == brick.disk.device
            });
            let sets: HashSet<u32> = beside.map(|other| other.set).collect();
            brick.disk.sets.store(sets.len() as u32, Ordering::Relaxed);
        }
    }
}
