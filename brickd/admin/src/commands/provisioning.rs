//! Brick provisioning: checks and initializes brick directories, and releases them on failure or
//! removal.

use brickd_store::brick::BRICKS_DIR;
use mortar_admin_common::bricks::BrickSpec;
use mortar_admin_common::wall_clock::now_secs;
use mortar_common::placement::Layout;
use mortar_common::{BrickId, VolumeId};
use mortar_proto::control::{PrepareBrickRequest, PrepareStep};
use mortar_proto::layout::to_ranges;
use mortar_proto::registry::command::What;
use mortar_proto::registry::{
    Brick, BrickStatus, Epoch, Limits, Peer, ReplicaSet, View, Volume, VolumeStatus,
};
use mortar_sys::task::join_all;

use super::{AdminService, ProposeError, Refusal};

/// A brick to be provisioned: its location and ids.
pub(super) struct PlannedBrick {
    pub peer: Peer,
    pub spec: BrickSpec,
    pub id: BrickId,
    /// The index of its replica set.
    pub set: u32,
    /// The disk on which the pool places it, or 0 if a command names its path.
    pub disk: u64,
}

impl PlannedBrick {
    /// Plans a brick for the replica set `set` of `volume` on the pool's disk with the id `disk`.
    pub fn on_disk(view: &View, volume: &str, set: u32, disk: u64) -> Result<Self, Refusal> {
        let disk = view.disk(disk);
        let (disk, peer) = disk
            .and_then(|it| Some((it, view.peers.get(&it.peer)?)))
            .ok_or_else(|| Refusal::new("a disk has left the pool meanwhile: try again"))?;
        let id = BrickId::random();
        Ok(PlannedBrick {
            peer: peer.clone(),
            spec: BrickSpec {
                host: peer.host.clone(),
                path: format!(
                    "{}/{BRICKS_DIR}/{volume}.{set}.{:08x}",
                    disk.path, id.0 as u32
                ),
            },
            id,
            set,
            disk: disk.id,
        })
    }

    /// Returns the registry record for the planned brick, with status up.
    pub fn brick(&self) -> Brick {
        Brick {
            id: self.id.0,
            peer: self.peer.id,
            path: self.spec.path.clone(),
            status: BrickStatus::BrickUp.into(),
            disk: self.disk,
        }
    }
}

impl AdminService {
    /// Runs one provisioning step on all planned bricks concurrently, and waits for all of them. If
    /// any fail, returns the error of the first in list order. For the check step, returns the
    /// strictest of the bricks' file system limits.
    pub(super) async fn run_prepare_step(
        &self,
        provisioning: &Provisioning,
        step: PrepareStep,
    ) -> Result<Limits, Refusal> {
        let requests = provisioning.planned.iter().map(|planned| async move {
            let named = |refusal: Refusal| planned.spec.qualify_error(&refusal);
            self.prepare_on(&planned.peer, provisioning.request(planned, step))
                .await
                .map_err(named)
        });
        let mut limits = Limits::default();
        for reply in join_all(requests).await {
            let of_brick = reply?.limits.unwrap_or_default();
            limits = limits.intersect(of_brick);
        }
        Ok(limits)
    }

    /// Initializes the planned brick directories, then proposes `command`, which adds the bricks to
    /// the registry. On failure, undoes the initialization unless the command may have been
    /// applied.
    pub(super) async fn provision_bricks(
        &self,
        provisioning: &Provisioning,
        command: What,
    ) -> Result<(), Refusal> {
        self.provision_bricks_with(provisioning, async { Ok(command) })
            .await
    }

    /// Initializes the planned brick directories, then adds the bricks to the registry. The future
    /// `command` builds that registry change, and is awaited only after the initialization. On
    /// failure, undoes the initialization unless the change may have been applied.
    pub(super) async fn provision_bricks_with(
        &self,
        provisioning: &Provisioning,
        command: impl Future<Output = Result<What, Refusal>>,
    ) -> Result<(), Refusal> {
        let prepared = async {
            self.run_prepare_step(provisioning, PrepareStep::PrepareMake)
                .await?;
            command.await
        };
        let command = match prepared.await {
            Ok(command) => command,
            Err(refusal) => return Err(self.roll_back_provisioning(provisioning, refusal).await),
        };
        match self.propose(command).await {
            Ok(()) => Ok(()),
            Err(ProposeError::NotApplied(why)) => Err(self
                .roll_back_provisioning(provisioning, Refusal(why))
                .await),
            // The registry may have added the bricks, so their directories must stay.
            Err(ProposeError::Unknown(why)) => Err(Refusal(why)),
        }
    }

    /// Undoes the initialization of the planned brick directories after the error `refusal`.
    /// Returns that error, extended with any directories that could not be cleaned up.
    async fn roll_back_provisioning(
        &self,
        provisioning: &Provisioning,
        refusal: Refusal,
    ) -> Refusal {
        let left = self.release_brick_dirs(provisioning).await;
        if left.is_empty() {
            refusal
        } else {
            Refusal(format!("{refusal}; {left}"))
        }
    }

    /// Detaches the brick directories from the volume by removing their `.mortar` metadata. Returns
    /// a message that lists the directories for which this failed, or "".
    pub(super) async fn release_brick_dirs(&self, provisioning: &Provisioning) -> String {
        let requests = provisioning.planned.iter().map(|planned| async move {
            let request = provisioning.request(planned, PrepareStep::PrepareUndo);
            let undone = self.prepare_on(&planned.peer, request).await;
            undone.err().map(|why| {
                format!(
                    "brick directory {} could not be released: {why}",
                    planned.spec
                )
            })
        });
        let left: Vec<String> = join_all(requests).await.into_iter().flatten().collect();
        left.join("; ")
    }
}

pub(super) fn volume_id_of(volume: &Volume) -> Result<VolumeId, Refusal> {
    VolumeId::from_slice(&volume.id).ok_or_else(|| {
        Refusal(format!(
            "the registry record of volume {} has no valid volume id",
            volume.name
        ))
    })
}

/// A batch of bricks of one volume that are being provisioned or released.
pub(super) struct Provisioning {
    pub name: String,
    pub id: VolumeId,
    pub force: bool,
    pub planned: Vec<PlannedBrick>,
}

impl Provisioning {
    /// Creates a provisioning batch that adds the `planned` bricks to an existing volume. `force`
    /// relaxes the checks of the brick directories. Fails if the volume has no valid id.
    pub fn for_volume(
        volume: &Volume,
        planned: Vec<PlannedBrick>,
        force: bool,
    ) -> Result<Self, Refusal> {
        Ok(Provisioning {
            name: volume.name.clone(),
            id: volume_id_of(volume)?,
            force,
            planned,
        })
    }

    /// Creates a batch of all current bricks of `volume`, used to remove their metadata when the
    /// volume is deleted. Skips bricks whose peer has left the pool.
    pub fn of_existing_bricks(view: &View, volume: &Volume) -> Result<Self, Refusal> {
        let planned = volume.bricks.iter().filter_map(|brick| {
            let peer = view.peers.get(&brick.peer)?.clone();
            let spec = BrickSpec {
                host: peer.host.clone(),
                path: brick.path.clone(),
            };
            Some(PlannedBrick {
                peer,
                spec,
                id: BrickId(brick.id),
                set: volume.set_of(brick.id),
                disk: 0,
            })
        });
        Provisioning::for_volume(volume, planned.collect(), false)
    }

    pub fn request(&self, planned: &PlannedBrick, step: PrepareStep) -> PrepareBrickRequest {
        PrepareBrickRequest {
            volume: self.name.clone(),
            volume_id: self.id.0.to_vec(),
            brick: planned.id.0,
            path: planned.spec.path.clone(),
            // `disk add` has checked the place.
            force: self.force || planned.disk != 0 && step != PrepareStep::PrepareUndo,
            step: step.into(),
            disk: planned.disk,
            set: planned.set,
            ..PrepareBrickRequest::default()
        }
    }

    /// Returns the number of replica sets of a new volume made of the planned bricks: the highest
    /// set index plus one, or 1 if there are no bricks.
    pub fn set_count(&self) -> u32 {
        let count = self.planned.iter().map(|planned| planned.set + 1).max();
        count.unwrap_or(1)
    }

    /// Builds the registry record of a new volume from the planned bricks. The layout's hash slots
    /// are divided evenly among the replica sets. No set has a primary yet.
    pub fn volume_record(&self, replica: u32, limits: Limits) -> Volume {
        let sets = new_sets(&self.planned);
        let mut options = brickd_options::of_new_volume();
        if self.planned.iter().any(|it| it.disk != 0) {
            options.insert(brickd_options::MANAGED.key.to_owned(), "on".to_owned());
        }
        Volume {
            snapshots: None,
            revisions: Vec::new(),
            quotas: Default::default(),
            moves_directories: false,
            has_no_old_clients: false,
            root_set: 0,
            retired_sets: Vec::new(),
            exact_layouts: 0,
            name: self.name.clone(),
            id: self.id.0.to_vec(),
            status: VolumeStatus::VolumeCreated.into(),
            replica,
            bricks: self.planned.iter().map(PlannedBrick::brick).collect(),
            layout: to_ranges(&Layout::even(sets.len() as u32)),
            sets,
            options,
            limits: Some(limits),
            created_secs: now_secs(),
            layout_version: 0,
            former_layouts: Vec::new(),
            rebalance: None,
            layout_fenced: false,
            restored: None,
            misplaced: Vec::new(),
            former_bricks: Vec::new(),
            movable: Vec::new(),
        }
    }
}

/// Groups the planned bricks into replica sets. `planned` must be ordered by set index. Each set
/// gets an initial epoch with no primary.
pub(super) fn new_sets(planned: &[PlannedBrick]) -> Vec<ReplicaSet> {
    let mut sets: Vec<ReplicaSet> = Vec::new();
    for one in planned {
        if sets.last().is_none_or(|set| set.index != one.set) {
            sets.push(ReplicaSet {
                index: one.set,
                // Equal to the epoch stored on a brick that was never started.
                epoch: Some(Epoch::default()),
                ..ReplicaSet::default()
            });
        }
        if let Some(set) = sets.last_mut() {
            set.bricks.push(one.id.0);
        }
    }
    sets
}
