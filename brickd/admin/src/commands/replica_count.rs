//! `volume add-brick V replica N` and `volume remove-brick V replica N … force`: raise or lower the
//! replica count of a volume.
//!
//! A new replica is filled by self-heal, like any replica that was never in sync. A replica that is
//! removed is stopped first, and its set continues without it, as in [`super::replace`].

use mortar_admin_common::brick_hosts::resolve_brick_hosts;
use mortar_admin_common::bricks::{self, REPLICA_MAX};
use mortar_common::BrickId;
use mortar_proto::control::{
    PrepareStep, RemoveBrickStep, VolumeAddBrickRequest, VolumeRemoveBrickRequest,
};
use mortar_proto::registry::command::What;
use mortar_proto::registry::{ChangeCopies, NewCopy, ReplicaSet, Volume};
use mortar_sys::task::join_all;

use super::provisioning::{PlannedBrick, Provisioning};
use super::replace::OutgoingBrick;
use super::{AdminService, ProposeError, Refusal};

impl AdminService {
    pub(super) async fn add_brick(
        &self,
        request: VolumeAddBrickRequest,
    ) -> Result<String, Refusal> {
        let volume = self.volume(&request.volume)?;
        if request.replica == 0 || request.replica == volume.replica.max(1) {
            return self.add_sets(request).await;
        }
        check_no_set_moving(&volume)?;
        check_no_outgoing(&volume)?;
        let more = replicas_to_add(&volume, request.replica)?;
        let specs = bricks::parse(&request.bricks)?;
        check_brick_count(&volume, "added", more, specs.len())?;
        let view = self.registry.view();
        let placed = resolve_brick_hosts(&self.known_peers(&view), specs).await?;
        bricks::check_no_overlap(&view, &placed)?;
        let planned: Vec<PlannedBrick> = placed
            .into_iter()
            .enumerate()
            .map(|(at, (peer, spec))| PlannedBrick {
                peer,
                spec,
                id: BrickId::random(),
                set: volume.sets[at / more as usize].index,
                disk: 0,
            })
            .collect();
        if !request.force && shares_a_host(&volume, &planned) {
            return Err(Refusal::new(bricks::SAME_HOST));
        }
        let provisioning = Provisioning::for_volume(&volume, planned, request.force)?;
        self.add_replicas(&volume, provisioning, request.replica)
            .await
    }

    async fn add_replicas(
        &self,
        volume: &Volume,
        provisioning: Provisioning,
        replica: u32,
    ) -> Result<String, Refusal> {
        let limits = self
            .run_prepare_step(&provisioning, PrepareStep::PrepareCheck)
            .await?;
        for planned in &provisioning.planned {
            let new = provisioning.request(planned, PrepareStep::PrepareCheck);
            let error_prefix = || format!("{} is too small for a replica", planned.spec);
            self.check_capacity(volume, &planned.peer, new, error_prefix)
                .await?;
        }
        let new_replica = |planned: &PlannedBrick| NewCopy {
            set: planned.set,
            brick: Some(planned.brick()),
        };
        let command = ChangeCopies {
            volume: volume.name.clone(),
            replica,
            add: provisioning.planned.iter().map(new_replica).collect(),
            remove: Vec::new(),
            limits: Some(limits),
        };
        self.provision_bricks(&provisioning, What::ChangeCopies(command))
            .await?;
        tracing::info!(volume = volume.name, replica, "replica count increased");
        Ok(String::new())
    }

    pub(super) async fn remove_brick(
        &self,
        request: VolumeRemoveBrickRequest,
    ) -> Result<String, Refusal> {
        if request.step() != RemoveBrickStep::RemoveCopies {
            return self.move_set(request).await;
        }
        let volume = self.volume(&request.volume)?;
        check_no_set_moving(&volume)?;
        if request.replica == 0 {
            return self.remove_lost_set(&volume, &request.bricks).await;
        }
        check_no_outgoing(&volume)?;
        let fewer = replicas_to_remove(&volume, request.replica)?;
        let specs = bricks::parse(&request.bricks)?;
        check_brick_count(&volume, "removed", fewer, specs.len())?;
        let leaving = specs
            .iter()
            .map(|spec| self.outgoing_brick(&volume.name, &spec.to_string()))
            .collect::<Result<Vec<OutgoingBrick>, Refusal>>()?;
        let ids: Vec<u64> = leaving.iter().map(|it| it.brick.id).collect();
        for set in &volume.sets {
            let of_set = set.bricks.iter().filter(|id| ids.contains(id)).count();
            if of_set != fewer as usize {
                return Err(Refusal(format!(
                    "each of the {} replica sets must lose {fewer} brick(s), but set {} would \
                     lose {of_set}: 'mortar volume info {}' lists the bricks of each set",
                    volume.sets.len(),
                    set.index,
                    volume.name
                )));
            }
        }
        for one in &leaving {
            self.check_safe_to_remove(one, &ids).await?;
        }
        let command = ChangeCopies {
            volume: volume.name.clone(),
            replica: request.replica,
            add: Vec::new(),
            remove: ids,
            limits: None,
        };
        let removed = self
            .stop_and_remove_bricks(&leaving, What::ChangeCopies(command))
            .await?;
        tracing::info!(
            volume = volume.name,
            replica = request.replica,
            "replica count reduced"
        );
        // The bricks have been removed, so a failed volume lookup is not an error.
        let warning = self
            .volume(&volume.name)
            .map_or_else(|_| String::new(), |now| single_replica_warning(&now));
        Ok(match (removed.is_empty(), warning.is_empty()) {
            (true, _) => warning,
            (false, true) => removed,
            (false, false) => format!("{removed}; {warning}"),
        })
    }

    /// Stops the `leaving` bricks, proposes `command` to remove them from the registry, and deletes
    /// their `.mortar` metadata. If stopping fails, another brick fails meanwhile or the removal
    /// is rejected, restarts the bricks; if the outcome is unknown, they stay stopped. Returns a
    /// message about metadata that could not be deleted, or "".
    pub(super) async fn stop_and_remove_bricks(
        &self,
        leaving: &[OutgoingBrick],
        command: What,
    ) -> Result<String, Refusal> {
        for (at, one) in leaving.iter().enumerate() {
            if let Err(refusal) = self.stop_and_evict(one).await {
                self.restart_stopped_bricks(&leaving[..at]).await;
                return Err(refusal);
            }
        }
        // Another brick may have failed since the command's checks.
        let ids: Vec<u64> = leaving.iter().map(|it| it.brick.id).collect();
        for one in leaving.iter().filter(|it| it.was_in_sync()) {
            if let Err(refusal) = self.check_others_are_healthy(one, &ids).await {
                self.restart_stopped_bricks(leaving).await;
                return Err(refusal);
            }
        }
        match self.propose(command).await {
            Ok(()) => {}
            Err(ProposeError::NotApplied(why)) => {
                self.restart_stopped_bricks(leaving).await;
                return Err(Refusal(why));
            }
            Err(ProposeError::Unknown(why)) => return Err(Refusal(why)),
        }
        let released = leaving.iter().map(|one| async move {
            let released = self.release_outgoing_dir(one, false).await;
            released.err().map(|why| one.release_failed_message(&why))
        });
        let left: Vec<String> = join_all(released).await.into_iter().flatten().collect();
        Ok(left.join("; "))
    }

    async fn restart_stopped_bricks(&self, stopped: &[OutgoingBrick]) {
        for one in stopped {
            self.restart_outgoing_brick(one).await;
        }
    }
}

/// Fails if a replica set of `volume` is being moved to other disks. Guards operations
/// that need the same number of bricks in every set.
pub(super) fn check_no_set_moving(volume: &Volume) -> Result<(), Refusal> {
    let name = &volume.name;
    let moves = |set: &&ReplicaSet| !volume.old_and_new_bricks(set).1.is_empty();
    match volume.sets.iter().find(moves) {
        Some(set) if set.replaced != 0 => Err(Refusal(format!(
            "a brick of volume {name} is being replaced: wait until 'mortar volume heal {name} info' \
             lists nothing"
        ))),
        Some(set) => Err(Refusal(format!(
            "replica set {} of volume {name} is being moved to other disks: finish the move \
             first with 'mortar volume remove-brick {name} HOST:/PATH... commit', or cancel it \
             with 'stop'",
            set.index
        ))),
        None => Ok(()),
    }
}

/// Fails while the planner replaces a brick of `volume`.
fn check_no_outgoing(volume: &Volume) -> Result<(), Refusal> {
    match volume.sets.iter().all(|it| it.outgoing.is_empty()) {
        true => Ok(()),
        false => Err(Refusal(format!(
            "a brick of volume {} is being replaced: wait until 'mortar disk plan' no longer lists it",
            volume.name
        ))),
    }
}

/// Returns a warning if any replica set of `volume` has several bricks but only one in sync, or ""
/// otherwise.
fn single_replica_warning(volume: &Volume) -> String {
    let in_sync = |set: &ReplicaSet| set.epoch.as_ref().map_or(0, |epoch| epoch.in_sync.len());
    let mut sets = volume.sets.iter();
    match sets.any(|set| set.bricks.len() > 1 && in_sync(set) == 1) {
        true => format!(
            "only one replica is in sync until the heal completes ('mortar volume heal {} info' \
             then lists nothing): if that replica's host fails meanwhile, I/O blocks until the \
             host is back",
            volume.name
        ),
        false => String::new(),
    }
}

/// Returns the number of bricks to add to each replica set to reach the replica count `replica`.
/// Fails if that count is out of range or below the current one.
fn replicas_to_add(volume: &Volume, replica: u32) -> Result<u32, Refusal> {
    let (name, now) = (&volume.name, volume.replica);
    if !(1..=REPLICA_MAX).contains(&replica) {
        return Err(Refusal(format!(
            "replica count must be between 1 and {REPLICA_MAX}, not {replica}"
        )));
    }
    replica.checked_sub(now).ok_or_else(|| {
        Refusal(format!(
            "the replica count of volume {name} is {now}; to reduce it to {replica}, use 'mortar \
             volume remove-brick {name} replica {replica} HOST:/PATH... force'"
        ))
    })
}

/// Returns the number of bricks to remove from each replica set to reach the replica count
/// `replica`. Fails unless that count is at least 1 and below the current one.
fn replicas_to_remove(volume: &Volume, replica: u32) -> Result<u32, Refusal> {
    let (name, now) = (&volume.name, volume.replica);
    match now.checked_sub(replica) {
        Some(fewer) if fewer > 0 && replica > 0 => Ok(fewer),
        _ => Err(Refusal(format!(
            "the replica count of volume {name} is {now}: the new count must be lower, and at \
             least 1"
        ))),
    }
}

/// Checks that the command names the right number of bricks: `given` must be `per_set` times the
/// number of replica sets. `verb` is "added" or "removed", for the error message.
fn check_brick_count(
    volume: &Volume,
    verb: &str,
    per_set: u32,
    given: usize,
) -> Result<(), Refusal> {
    let needed = volume.sets.len() * per_set as usize;
    match given == needed {
        true => Ok(()),
        false => Err(Refusal(format!(
            "{needed} bricks must be {verb}, {per_set} for each replica set of volume {}, but \
             {given} were given",
            volume.name
        ))),
    }
}

/// Returns whether a new brick would be on the same host as another brick of its replica set.
fn shares_a_host(volume: &Volume, planned: &[PlannedBrick]) -> bool {
    let old = volume
        .bricks
        .iter()
        .map(|brick| (brick.peer, volume.set_of(brick.id)));
    let mut used: Vec<(u64, u32)> = old.collect();
    planned.iter().any(|new| {
        let place = (new.peer.id, new.set);
        let shared = used.contains(&place);
        used.push(place);
        shared
    })
}
