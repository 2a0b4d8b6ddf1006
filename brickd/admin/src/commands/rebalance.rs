//! `volume rebalance V start|pause|stop`: controls the migration of files from fuller replica sets
//! to those with more free space.

use mortar_admin_common::wall_clock::now_secs;
use mortar_common::ids::random_id;
use mortar_proto::control::VolumeRebalanceRequest;
use mortar_proto::registry::command::What;
use mortar_proto::registry::{Rebalance, RebalanceStatus, SetRebalance, VolumeStatus};

use super::{AdminService, Refusal};

impl AdminService {
    pub(super) async fn rebalance(
        &self,
        request: VolumeRebalanceRequest,
    ) -> Result<String, Refusal> {
        let volume = self.volume(&request.volume)?;
        let (name, wanted) = (&volume.name, request.status());
        let now = volume.rebalance.unwrap_or_default();
        let runs = now.status() == RebalanceStatus::RebalanceRuns;
        if volume.status() != VolumeStatus::VolumeStarted {
            return Err(Refusal(format!(
                "Volume {name} needs to be started to perform rebalance"
            )));
        }
        match (wanted, now.status()) {
            (RebalanceStatus::RebalanceRuns, _) => {
                let states = self.brick_states(&self.registry.view(), name).await;
                if runs && !volume.is_rebalanced(states.values()) {
                    return Err(Refusal(format!("Rebalance on {name} is already started")));
                }
                if volume.sets.len() > 1 {
                    self.allow_directory_moves(&volume).await?;
                }
            }
            (_, RebalanceStatus::RebalanceStopped) => {
                return Err(Refusal(format!("Rebalance not started for volume {name}.")));
            }
            (RebalanceStatus::RebalanceStopped | RebalanceStatus::RebalancePaused, _) => {}
        }
        let is_start = wanted == RebalanceStatus::RebalanceRuns;
        let is_new = is_start && now.status() != RebalanceStatus::RebalancePaused;
        let rebalance = Rebalance {
            // A new id invalidates the bricks' earlier reports of completion.
            id: if is_start { random_id() } else { now.id },
            status: wanted.into(),
            since_secs: if is_new { now_secs() } else { now.since_secs },
        };
        let command = SetRebalance {
            volume: name.clone(),
            rebalance: Some(rebalance),
        };
        self.propose(What::SetRebalance(command)).await?;
        tracing::info!(volume = name, status = ?wanted, "rebalance status changed");
        Ok(match wanted {
            RebalanceStatus::RebalanceRuns => format!(
                "Rebalance on {name} has been started successfully. Use rebalance status command to check \
                 status of the rebalance process."
            ),
            RebalanceStatus::RebalancePaused => {
                format!("Rebalance on {name} is paused. Use 'start' to resume it.")
            }
            RebalanceStatus::RebalanceStopped => {
                format!(
                    "Rebalance on {name} has been stopped. Files that were already migrated are \
                     not moved back."
                )
            }
        })
    }
}
