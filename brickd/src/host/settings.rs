//! Derives brick settings from a volume's registry entry.

use brickd_distribute::{Purpose, Rebalance};
use brickd_options::{Options, SelfHeal};
use brickd_replica::BrickMove;
use brickd_store::brick::{BrickIdentity, Reserve};
use mortar_common::placement::Layout;
use mortar_common::{BrickId, VolumeId};
use mortar_proto::registry::{
    self as reg, Limits, RebalanceStatus, ReplicaSet, View, Volume, VolumeStatus,
};
use tracing::error;

/// Returns the volume's layout (the mapping of hash slots to replica sets), or `None` if the volume
/// never had several sets or the layout is corrupt.
pub(super) fn layout_of(volume: &Volume) -> Option<Layout> {
    if !volume.is_distributed() {
        return None;
    }
    volume
        .layout()
        .inspect_err(|error| error!(volume = volume.name, %error, "the volume's layout in the registry is corrupt"))
        .ok()
}

/// Returns the file system limits, such as the xattr size, that the primaries of `volume` enforce.
pub(super) fn limits_of(volume: &Volume) -> Limits {
    let mut limits = volume.limits.unwrap_or_default();
    limits.xattr_bytes = brickd_store::xattr_size::xattr_room(limits.xattr_bytes);
    limits
}

/// Returns the settings of the drain or the rebalance that replica set `set` must run, if any.
pub(super) fn rebalance_of(volume: &Volume, set: u32) -> Option<Rebalance> {
    let running = volume
        .rebalance
        .filter(|it| it.status() == RebalanceStatus::RebalanceRuns);
    let (purpose, run_id) = match volume.set(set)?.drain {
        0 => (Purpose::Balance, running?.id),
        drain => (Purpose::Drain, drain),
    };
    Some(migration_settings(volume, purpose, run_id))
}

/// Returns the settings with which replica set `set` migrates files to other sets when it is nearly
/// full. Returns `None` if `cluster.spill-files` is off, or the set is unknown or being drained.
pub(super) fn spill_of(volume: &Volume, set: u32) -> Option<Rebalance> {
    (brickd_options::spills_files(volume) && volume.set(set)?.drain == 0)
        .then(|| migration_settings(volume, Purpose::Spill, 0))
}

fn migration_settings(volume: &Volume, purpose: Purpose, run_id: u64) -> Rebalance {
    let options = Options::of(volume);
    Rebalance {
        purpose,
        run_id,
        pace: options.rebalance_pace,
        file_bytes_min: options.rebalance_file_bytes_min,
        io_timeout_ms: options.io_timeout_ms,
    }
}

/// Returns the destination bricks and the throttle setting for moving replica set `set` to new
/// bricks, or `None` if the set is not being moved.
pub(super) fn set_migration_of(view: &View, volume: &Volume, set: u32) -> Option<BrickMove> {
    let set = volume.sets.iter().find(|it| it.index == set)?;
    let (_, listed) = volume.old_and_new_bricks(set);
    let successors = set.copy_targets().filter(|_| !is_rebuilding(volume, set));
    let to = Vec::from_iter(listed.iter().copied().chain(successors).map(BrickId));
    (!to.is_empty()).then(|| BrickMove {
        to,
        pace: Options::of(volume).rebalance_pace,
        yields_to_rebuild: listed.is_empty() && shares_host_with_rebuild(view, volume, set),
    })
}

/// Returns whether `set` lacks a replica, and is copying to a new one. That copy is not throttled.
fn is_rebuilding(volume: &Volume, set: &ReplicaSet) -> bool {
    set.copy_targets().next().is_some() && set.in_sync_count() < volume.replica as usize
}

/// Returns whether the source or the target of the copy in `set` is on a host that is busy with a rebuild.
fn shares_host_with_rebuild(view: &View, volume: &Volume, set: &ReplicaSet) -> bool {
    let hosts = |volume: &Volume, set: &ReplicaSet| {
        let ends = set
            .copy_targets()
            .chain(set.epoch.iter().map(|it| it.primary));
        Vec::from_iter(ends.filter_map(|it| Some(volume.brick(it)?.peer)))
    };
    let own = hosts(volume, set);
    let healing = view.volumes.values().filter(|it| {
        it.status() == VolumeStatus::VolumeStarted && Options::of(it).self_heal == SelfHeal::On
    });
    { healing }.any(|volume| {
        let rebuilds = volume.sets.iter().filter(|it| is_rebuilding(volume, it));
        rebuilds
            .flat_map(|it| hosts(volume, it))
            .any(|it| own.contains(&it))
    })
}

pub(super) fn reserve_from_options(options: &Options) -> Reserve {
    Reserve {
        percent: options.reserve_percent.min(100) as u8,
        ..Reserve::default()
    }
}

pub(super) fn brick_identity(volume: &Volume, brick: &reg::Brick, set: u32) -> BrickIdentity {
    BrickIdentity {
        volume: VolumeId::from_slice(&volume.id).unwrap_or(VolumeId([0; 16])),
        volume_name: volume.name.clone(),
        brick: BrickId(brick.id),
        set,
    }
}
