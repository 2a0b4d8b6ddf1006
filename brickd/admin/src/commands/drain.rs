//! `volume remove-brick V BRICK… start|stop|commit`: empties a replica set into all others, and removes
//! it. The set's primary does the work (`brickd/distribute/src/rebalance.rs`).

use std::collections::{BTreeSet, HashMap};

use mortar_admin_common::health::bytes_usable;
use mortar_common::ids::random_id;
use mortar_proto::control::BrickState;
use mortar_proto::data::DiskSpace;
use mortar_proto::registry::command::What;
use mortar_proto::registry::{AllowDirectoryMoves, DrainSet, ReplicaSet, Volume, VolumeStatus};
use mortar_sys::task::join_all;

use super::replace::OutgoingBrick;
use super::{AdminService, Refusal};

impl AdminService {
    /// Enables the migration of directories between the replica sets of `volume`.
    pub(super) async fn allow_directory_moves(&self, volume: &Volume) -> Result<(), Refusal> {
        if !volume.moves_directories {
            let volume = volume.name.clone();
            self.propose(What::AllowDirectoryMoves(AllowDirectoryMoves { volume }))
                .await?;
        }
        Ok(())
    }

    pub(super) async fn start_drain(
        &self,
        volume: &Volume,
        set: &ReplicaSet,
    ) -> Result<String, Refusal> {
        let (name, index) = (&volume.name, set.index);
        if volume.status() != VolumeStatus::VolumeStarted {
            return Err(Refusal(format!(
                "volume {name} must be started to migrate its files: run 'mortar volume start {name}'"
            )));
        }
        if volume
            .sets
            .iter()
            .any(|it| it.index != index && it.drain == 0)
        {
            let states = self.brick_states(&self.registry.view(), name).await;
            let room = room_in_other_sets(volume, set, &states)?;
            let prefix = || format!("the other replica sets are too small for replica set {index}");
            self.check_set_fits(volume, index, room, prefix).await?;
        }
        self.propose(What::DrainSet(command(volume, set, random_id())))
            .await?;
        tracing::info!(volume = name, set = index, "remove-brick started");
        Ok(format!(
            "the files of replica set {index} are being migrated to the other sets. 'status' shows the \
             progress; when it is complete, 'commit' removes the bricks."
        ))
    }

    pub(super) async fn stop_drain(
        &self,
        volume: &Volume,
        set: &ReplicaSet,
    ) -> Result<String, Refusal> {
        self.propose(What::DrainSet(command(volume, set, 0)))
            .await?;
        tracing::info!(
            volume = volume.name,
            set = set.index,
            "remove-brick stopped"
        );
        Ok(format!(
            "replica set {} stays in the volume. Files that were already migrated are not moved back.",
            set.index
        ))
    }

    pub(super) async fn commit_drain(
        &self,
        volume: &Volume,
        set: &ReplicaSet,
        outgoing: &[OutgoingBrick],
    ) -> Result<String, Refusal> {
        let states = self.brick_states(&self.registry.view(), &volume.name).await;
        let Some(report) = set.relocations(states.values()) else {
            return Err(Refusal(format!(
                "replica set {} has no primary that can confirm that it is empty: check 'mortar volume \
                 status {}'",
                set.index, volume.name
            )));
        };
        if !report.has_drained(set) {
            return Err(Refusal(format!(
                "the files of replica set {} have not all been migrated yet: 'status' shows the progress",
                set.index
            )));
        }
        self.propose(What::RetireSet(command(volume, set, set.drain)))
            .await?;
        tracing::info!(
            volume = volume.name,
            set = set.index,
            "remove-brick: replica set removed"
        );
        let released = outgoing.iter().map(|one| async move {
            let released = self.release_outgoing_dir(one, false).await;
            released
                .err()
                .map(|why| format!(" {}", one.release_failed_message(&why)))
        });
        let left: String = join_all(released).await.into_iter().flatten().collect();
        let freed: Vec<String> = outgoing.iter().map(|it| it.spec.to_string()).collect();
        let are = if freed.len() == 1 { "is" } else { "are" };
        Ok(format!(
            "{} {are} no longer in use.{left}",
            freed.join(" and ")
        ))
    }
}

fn command(volume: &Volume, set: &ReplicaSet, drain: u64) -> DrainSet {
    DrainSet {
        volume: volume.name.clone(),
        set: set.index,
        drain,
    }
}

/// Returns the free bytes and inodes of the replica sets that would receive the files of the set
/// `drained`. Fails if one of the receiving sets has no online brick.
fn room_in_other_sets(
    volume: &Volume,
    drained: &ReplicaSet,
    states: &HashMap<u64, BrickState>,
) -> Result<DiskSpace, Refusal> {
    let (mut room, mut counted) = (DiskSpace::default(), BTreeSet::new());
    for set in volume
        .sets
        .iter()
        .filter(|it| it.index != drained.index && it.drain == 0)
    {
        let online = set
            .bricks
            .iter()
            .filter_map(|id| states.get(id))
            .filter(|it| it.online);
        let Some(smallest) = online.min_by_key(|it| bytes_usable(it)) else {
            return Err(Refusal(format!(
                "replica set {} must receive files, but none of its bricks is online: check 'mortar \
                 volume status {}'",
                set.index, volume.name
            )));
        };
        if counted.insert((&smallest.host, &smallest.device)) {
            // Some file systems have no inode limit.
            let inodes = if smallest.inodes == 0 {
                u64::MAX
            } else {
                smallest.inodes_free
            };
            room.bytes = room.bytes.saturating_add(bytes_usable(smallest));
            room.objects = room.objects.saturating_add(inodes);
        }
    }
    Ok(room)
}
