//! `volume add-brick V BRICK…`: expands a volume with more replica sets.
//!
//! New files and directories are placed in the new sets immediately. Existing data is not moved.

use mortar_admin_common::brick_hosts::resolve_brick_hosts;
use mortar_admin_common::bricks::{self, BrickSpec};
use mortar_common::BrickId;
use mortar_common::placement::{FORMER_LAYOUTS_MAX, Layout};
use mortar_proto::control::{
    BrickState, CopyReason, HealAction, PrepareStep, VolumeAddBrickRequest, VolumeHealRequest,
};
use mortar_proto::layout::to_ranges;
use mortar_proto::registry::command::What;
use mortar_proto::registry::{
    AddSets, Rebalance, RebalanceStatus, SetRebalance, Volume, VolumeStatus,
};

use super::provisioning::{PlannedBrick, Provisioning, new_sets};
use super::volumes::shares_a_host_in_its_set;
use super::{AdminService, Refusal, START_WAIT_MAX};

impl AdminService {
    pub(super) async fn add_sets(&self, request: VolumeAddBrickRequest) -> Result<String, Refusal> {
        let volume = self.volume(&request.volume)?;
        let replica = volume.replica.max(1);
        let specs = bricks::check_request(replica, "", &request.bricks)?;
        let view = self.registry.view();
        let placed = resolve_brick_hosts(&self.known_peers(&view), specs).await?;
        bricks::check_no_overlap(&view, &placed)?;
        if !request.force && shares_a_host_in_its_set(&placed, replica) {
            return Err(Refusal::new(bricks::SAME_HOST));
        }
        let first = volume.next_set_index();
        let planned = |(at, (peer, spec)): (usize, (_, BrickSpec))| PlannedBrick {
            peer,
            spec,
            id: BrickId::random(),
            set: first + at as u32 / replica,
            disk: 0,
        };
        let planned = placed.into_iter().enumerate().map(planned).collect();
        self.expand(&volume, planned, request.force).await
    }

    /// Adds the replica sets of the `planned` bricks to `volume`.
    pub(super) async fn expand(
        &self,
        volume: &Volume,
        planned: Vec<PlannedBrick>,
        force: bool,
    ) -> Result<String, Refusal> {
        let states = self.brick_states(&self.registry.view(), &volume.name).await;
        check_expandable(volume, states.values())?;
        self.check_no_split_brain_files(volume).await?;
        if volume.former_layouts.len() >= FORMER_LAYOUTS_MAX {
            self.allow_directory_moves(volume).await?;
        }
        let volume = self.volume(&volume.name)?;
        let provisioning = Provisioning::for_volume(&volume, planned, force)?;
        let completed = volume.rebalance.filter(|it| {
            it.status() == RebalanceStatus::RebalanceRuns && volume.is_rebalanced(states.values())
        });
        self.provision_sets(&volume, provisioning, completed).await
    }

    /// Fails if a replicated volume with a single replica set has files in split-brain. They must
    /// be resolved before expansion, because per-file resolution works only with a single replica
    /// set.
    async fn check_no_split_brain_files(&self, volume: &Volume) -> Result<(), Refusal> {
        if volume.is_distributed() || volume.replica < 2 {
            return Ok(());
        }
        let request = VolumeHealRequest {
            volume: volume.name.clone(),
            action: HealAction::HealInfoSplitBrain.into(),
            ..VolumeHealRequest::default()
        };
        let report = self.heal_volume(request).await;
        match report.bricks.iter().any(|brick| brick.split_brain > 0) {
            true => Err(Refusal(format!(
                "volume {0} has files in split-brain: resolve them first ('mortar volume heal \
                 {0} info split-brain')",
                volume.name
            ))),
            false => Ok(()),
        }
    }

    async fn provision_sets(
        &self,
        volume: &Volume,
        provisioning: Provisioning,
        completed: Option<Rebalance>,
    ) -> Result<String, Refusal> {
        let limits = self
            .run_prepare_step(&provisioning, PrepareStep::PrepareCheck)
            .await?;
        // Any object may migrate to the new sets.
        for set in &volume.sets {
            let error_prefix = || "a new brick cannot be added".to_owned();
            self.check_xattrs_fit(volume, set.index, limits, error_prefix)
                .await?;
        }
        let sets = new_sets(&provisioning.planned);
        let (old, more) = (volume.sets.len() as u32, sets.len() as u32);
        let layout: Layout = volume
            .layout()
            .map_err(|error| Refusal(format!("volume {}: {error}", volume.name)))?;
        let command = async {
            // A completed rebalance would resume as soon as it sees the empty sets.
            if let Some(completed) = completed {
                let rebalance = Some(Rebalance {
                    status: RebalanceStatus::RebalanceStopped.into(),
                    ..completed
                });
                self.propose(What::SetRebalance(SetRebalance {
                    volume: volume.name.clone(),
                    rebalance,
                }))
                .await?;
            }
            let cut_over = self.choose_cut_over(volume).await?;
            Ok(What::AddSets(AddSets {
                volume: volume.name.clone(),
                expect_layout_version: cut_over.layout_version,
                bricks: provisioning
                    .planned
                    .iter()
                    .map(PlannedBrick::brick)
                    .collect(),
                sets,
                layout: to_ranges(&layout.with_more_sets(volume.next_set_index(), more)),
                limits: Some(limits),
                from_us: cut_over.from_us,
            }))
        };
        self.provision_bricks_with(&provisioning, command).await?;
        tracing::info!(
            volume = volume.name,
            sets = old + more,
            "replica sets added"
        );
        if volume.status() == VolumeStatus::VolumeStarted {
            // Only a convenience for the next command of a script.
            let _ = tokio::time::timeout(START_WAIT_MAX, self.wait_online(&volume.name)).await;
        }
        let peers = self.registry.view().peers.len();
        let warning = match old {
            1 => bricks::two_peer_warning(old + more, volume.replica, peers),
            _ => "",
        };
        let is_rebalancing = completed.is_none()
            && volume
                .rebalance
                .is_some_and(|it| it.status() == RebalanceStatus::RebalanceRuns);
        let existing = match (is_rebalancing, volume.sets.iter().any(|it| it.drain != 0)) {
            (true, _) => "The rebalance in progress also moves existing data there.",
            (false, true) => "The remove-brick in progress also moves existing data there.",
            (false, false) => "Existing data is not moved.",
        };
        Ok(format!(
            "new files and directories are now also placed on the new \
             bricks. {existing}{warning}"
        ))
    }
}

/// Checks from the brick `states` that replica sets can be added to `volume`: no replica is in
/// split-brain.
fn check_expandable<'a>(
    volume: &Volume,
    mut states: impl Iterator<Item = &'a BrickState>,
) -> Result<(), Refusal> {
    let name = &volume.name;
    let is_split = |it: &BrickState| it.reason() == CopyReason::ReasonSplitBrain;
    if states.any(is_split) {
        // Objects created in the new sets would lose their directory entries if the other replica
        // were chosen later. Also, only a volume with a single set is merged file by file.
        return Err(Refusal(format!(
            "volume {name} is in split-brain: resolve it first ('mortar volume heal {name} info \
             split-brain')"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expansion_needs_no_split_brain() {
        let check = |state: &BrickState| check_expandable(&Volume::default(), [state].into_iter());
        let mut state = BrickState::default();
        assert_eq!(check(&state), Ok(()));
        state.set_reason(CopyReason::ReasonSplitBrain);
        assert!(check(&state).unwrap_err().0.contains("is in split-brain"));
    }
}
