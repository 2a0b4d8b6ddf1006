//! Restarts bricks that shut themselves down after a disk failure, on the administrator's command.
//!
//! They never restart automatically: a disk that fails intermittently would be evicted and healed
//! forever.

use mortar_proto::control::BrickState;
use mortar_proto::registry::{Brick, BrickStatus, Volume, VolumeStatus};

use super::POLL_INTERVAL;
use super::replace::BRICK_CLOSE_WAIT_MAX;
use super::{AdminService, Refusal};

impl AdminService {
    /// Restarts the bricks of `volume` that shut themselves down after a disk failure, and returns
    /// their number. If `only` is set, considers only the brick with that id. Skips bricks that the
    /// administrator has stopped, and does nothing unless the volume is started.
    pub(super) async fn restart_failed_bricks(
        &self,
        volume: &Volume,
        only: Option<u64>,
    ) -> Result<usize, Refusal> {
        if volume.status() != VolumeStatus::VolumeStarted {
            return Ok(0);
        }
        let view = self.registry.view();
        let states = self.brick_states(&view, &volume.name).await;
        let selected = |brick: &&Brick| only.is_none_or(|only| brick.id == only);
        let failed = |brick: &&Brick| states.get(&brick.id).is_some_and(has_failed);
        let mut restarted = 0;
        for brick in volume.bricks.iter().filter(selected).filter(failed) {
            if brick.status() != BrickStatus::BrickUp {
                continue;
            }
            self.set_brick_status(&volume.name, brick.id, BrickStatus::BrickDown)
                .await?;
            // A brick that does not stop in time is started as soon as it has stopped.
            let ended = self.wait_for_failed_brick_to_stop(volume, brick);
            let _ = tokio::time::timeout(BRICK_CLOSE_WAIT_MAX, ended).await;
            self.set_brick_status(&volume.name, brick.id, BrickStatus::BrickUp)
                .await?;
            restarted += 1;
        }
        Ok(restarted)
    }

    async fn wait_for_failed_brick_to_stop(&self, volume: &Volume, brick: &Brick) {
        loop {
            let view = self.registry.view();
            let states = self.brick_states(&view, &volume.name).await;
            if !states.get(&brick.id).is_some_and(has_failed) {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns whether a brick has stopped, for example after a disk failure: brickd still has it open,
/// but it is offline.
fn has_failed(state: &BrickState) -> bool {
    !state.online && state.incarnation != 0
}
