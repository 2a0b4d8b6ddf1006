//! A replica set whose bricks are all lost. `replace-brick` and `reset-brick` start it empty, so
//! that the rest of the volume works again.
//!
//! A host that is only rebooting looks the same as a lost one. So each brick of the set must
//! have been stopped by the administrator, and none may be readable. No old folder is touched.

use mortar_proto::registry::{Brick, BrickStatus, Volume};

use super::replace::Leaving;
use super::troubles::brick_name;
use super::{AdminService, Refusal};

/// What the administrator reads when a set starts empty.
pub(super) fn given_up_words(volume: &Volume, brick: u64) -> String {
    format!(
        "replica set {} starts empty. 'mortar volume check {}' lists the names of the lost files; \
         they return EIO and can be removed. Files of other sets whose directory is lost appear in \
         /.mortar-quarantine-N of the mount within a minute",
        volume.set_of(brick),
        volume.name
    )
}

/// How to give up a set of which no brick runs.
pub(super) fn cure(volume: &str) -> String {
    format!(
        "if all its bricks are lost for good, run 'mortar volume reset-brick {volume} BRICK start' \
         for each, then 'mortar volume replace-brick {volume} BRICK NEW-BRICK commit force' for each"
    )
}

impl AdminService {
    /// Whether the volume has other sets, and no brick of this one's runs.
    pub(super) async fn is_set_down(&self, leaving: &Leaving) -> bool {
        let volume = &leaving.volume;
        if volume.sets.len() < 2 {
            return false;
        }
        let states = self.brick_states(&self.registry.view(), &volume.name).await;
        let runs = |brick: &Brick| states.get(&brick.id).is_some_and(|state| state.online);
        !bricks_of_set(leaving).any(runs)
    }

    /// Refuses to give up a set that may still have its files.
    pub(super) async fn check_lost(&self, leaving: &Leaving) -> Result<(), Refusal> {
        let (volume, view) = (&leaving.volume, self.registry.view());
        let (name, set) = (&volume.name, volume.set_of(leaving.brick.id));
        for brick in bricks_of_set(leaving) {
            let host = view.peers.get(&brick.peer).map_or("?", |peer| &peer.host);
            let shown = brick_name(host, &brick.path);
            if self.newest_gfid_us(volume, brick, 0).await.is_ok() {
                return Err(Refusal(format!(
                    "no brick of replica set {set} runs, but {shown} still holds files: start it with \
                     'mortar volume start {name} force', or move its folder away to give them up"
                )));
            }
            if brick.status() != BrickStatus::BrickDown {
                return Err(Refusal(format!(
                    "{} cannot go: no other up-to-date copy answers. Bring {shown} back. Or give up \
                     all files of replica set {set}: {}",
                    leaving.spec,
                    cure(name)
                )));
            }
        }
        Ok(())
    }
}

fn bricks_of_set(leaving: &Leaving) -> impl Iterator<Item = &Brick> {
    let volume = &leaving.volume;
    let set = volume.set_of(leaving.brick.id);
    volume
        .bricks
        .iter()
        .filter(move |brick| volume.set_of(brick.id) == set)
}
