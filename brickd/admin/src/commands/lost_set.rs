//! Recovery from the loss of all bricks of a replica set. `remove-brick force`, `replace-brick` and
//! `reset-brick` recreate the set empty, so that the rest of the volume works again.
//!
//! A rebooting host is indistinguishable from a lost one. So the administrator must have named
//! every brick of the set, and none may be readable. The old brick directories are not modified.

use std::time::Duration;

use mortar_admin_common::bricks;
use mortar_admin_common::health::brick_name;
use mortar_proto::control::{PrepareStep, VolumeReplaceBrickRequest};
use mortar_proto::registry::{Brick, BrickStatus, ReplicaSet, View, Volume};

use super::POLL_INTERVAL;
use super::move_targets::choose_move_targets;
use super::provisioning::{PlannedBrick, Provisioning};
use super::replace::{OutgoingBrick, recreated_empty_message};
use super::{AdminService, Refusal};

/// Maximum wait for the first new brick of a set to start serving.
const PRIMARY_WAIT_MAX: Duration = Duration::from_secs(20);

/// Returns the instructions for replacing a replica set whose bricks are all permanently lost.
pub(super) fn recovery_advice(volume: &str) -> String {
    format!(
        "if all its bricks are permanently lost, run 'mortar volume reset-brick {volume} BRICK \
         start' for each, then 'mortar volume replace-brick {volume} BRICK NEW-BRICK commit \
         force' for each"
    )
}

impl AdminService {
    /// Runs `remove-brick V BRICK… force` for a lost replica set: abandons its files and recreates
    /// the set empty, on the disks of other sets' bricks. `brick_args` must list all bricks of the
    /// set, and none may be running or readable. Fails if it is the volume's only set.
    pub(super) async fn remove_lost_set(
        &self,
        volume: &Volume,
        brick_args: &[String],
    ) -> Result<String, Refusal> {
        let name = &volume.name;
        let leaving = bricks::parse(brick_args)?
            .iter()
            .map(|spec| self.outgoing_brick(name, &spec.to_string()))
            .collect::<Result<Vec<OutgoingBrick>, Refusal>>()?;
        let first = leaving
            .first()
            .ok_or_else(|| Refusal::new("no brick given"))?;
        if !self.is_set_down(first).await {
            return Err(Refusal::new(
                "'force' would lose the files stored only on these bricks: use 'start' to move \
                 them to other disks first. To reduce the replica count, use 'volume remove-brick \
                 <NAME> replica <COUNT> <HOST:/PATH>... force'. To replace a lost brick, use \
                 'volume replace-brick'",
            ));
        }
        let set = self.set_with_exactly(volume, &leaving)?;
        self.check_set_is_unreadable(first).await?;
        let view = self.registry.view();
        let places = match brickd_options::is_managed(volume) {
            true => {
                self.place_on_disks(volume, set.index..set.index + 1)
                    .await?
            }
            false => self.place_beside_other_sets(&view, volume, set).await?,
        };
        for one in &leaving {
            self.set_brick_status(name, one.brick.id, BrickStatus::BrickDown)
                .await?;
        }
        let new: Vec<String> = places.iter().map(|it| it.spec.to_string()).collect();
        for (old, new) in leaving.iter().zip(&new) {
            let request = VolumeReplaceBrickRequest {
                volume: name.clone(),
                brick: old.spec.to_string(),
                with: new.clone(),
            };
            self.replace_brick(request).await.map_err(|Refusal(why)| {
                Refusal(format!(
                    "{why}. To continue, run 'mortar volume replace-brick {name} BRICK NEW-BRICK \
                     commit force' for each lost brick that 'mortar volume info {name}' still \
                     lists"
                ))
            })?;
            self.wait_for_primary(name, set.index).await;
        }
        Ok(format!(
            "{}. The replica set is now on {}",
            recreated_empty_message(volume, first.brick.id),
            new.join(" and ")
        ))
    }

    /// Chooses and checks new directories for the bricks of `set`, beside those of other sets.
    async fn place_beside_other_sets(
        &self,
        view: &View,
        volume: &Volume,
        set: &ReplicaSet,
    ) -> Result<Vec<PlannedBrick>, Refusal> {
        let states = self.brick_states(view, &volume.name).await;
        let places = choose_move_targets(view, volume, set, &states)?;
        let provisioning = Provisioning::for_volume(volume, Vec::new(), true)?;
        for place in &places {
            let check = provisioning.request(&place.planned, PrepareStep::PrepareCheck);
            self.check_sibling_dir(check, &place.planned, place.beside)
                .await?;
        }
        Ok(places.into_iter().map(|it| it.planned).collect())
    }

    /// Waits until the registry lists a running brick as the primary of replica set `set`. Gives up
    /// silently after `PRIMARY_WAIT_MAX`.
    async fn wait_for_primary(&self, volume: &str, set: u32) {
        let serves = |volume: Volume| {
            let set = volume.set(set)?;
            let epoch = set.epoch.as_ref()?;
            let is_up = |brick: &Brick| brick.status() == BrickStatus::BrickUp;
            let primary = volume.bricks.iter().find(|it| it.id == epoch.primary)?;
            Some(is_up(primary) && epoch.in_sync.iter().all(|replica| replica.incarnation != 0))
        };
        let began = mortar_sys::now();
        while self.volume(volume).ok().and_then(serves) != Some(true)
            && began.elapsed() < PRIMARY_WAIT_MAX
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether the replica set that contains the brick `leaving` is down: all its bricks
    /// are offline or unreachable. Always `false` for a volume with a single replica set.
    pub(super) async fn is_set_down(&self, leaving: &OutgoingBrick) -> bool {
        let volume = &leaving.volume;
        if volume.sets.len() < 2 {
            return false;
        }
        let states = self.brick_states(&self.registry.view(), &volume.name).await;
        let runs = |brick: &Brick| states.get(&brick.id).is_some_and(|state| state.online);
        !bricks_of_set(leaving).any(runs)
    }

    /// Checks that the data of the replica set that contains the brick `leaving` may be abandoned.
    /// Fails if any brick of the set is still readable, or has not been stopped by the
    /// administrator.
    pub(super) async fn check_set_is_lost(&self, leaving: &OutgoingBrick) -> Result<(), Refusal> {
        self.check_set_is_unreadable(leaving).await?;
        let volume = &leaving.volume;
        // No command names an outgoing brick. It leaves with the set's data, and keeps its files.
        let is_outgoing = |it: &Brick| volume.sets.iter().any(|set| set.outgoing.contains(&it.id));
        match bricks_of_set(leaving)
            .find(|it| it.status() != BrickStatus::BrickDown && !is_outgoing(it))
        {
            None => Ok(()),
            Some(brick) => Err(Refusal(format!(
                "cannot remove {}: no other in-sync replica is reachable. Bring {} back online, \
                 or abandon all files of replica set {}: {}",
                leaving.spec,
                self.brick_display_name(brick),
                volume.set_of(brick.id),
                recovery_advice(&volume.name)
            ))),
        }
    }

    async fn check_set_is_unreadable(&self, leaving: &OutgoingBrick) -> Result<(), Refusal> {
        let volume = &leaving.volume;
        for brick in bricks_of_set(leaving) {
            if self.query_newest_gfid(volume, brick, 0).await.is_ok() {
                return Err(Refusal(format!(
                    "no brick of replica set {} is running, but {} is readable and still holds \
                     files: start it with 'mortar volume start {} force', or move the brick \
                     directory away, or unmount its disk, to abandon the files",
                    volume.set_of(brick.id),
                    self.brick_display_name(brick),
                    volume.name
                )));
            }
        }
        Ok(())
    }

    fn brick_display_name(&self, brick: &Brick) -> String {
        let view = self.registry.view();
        brick_name(
            view.peers.get(&brick.peer).map_or("?", |peer| &peer.host),
            &brick.path,
        )
    }
}

fn bricks_of_set(leaving: &OutgoingBrick) -> impl Iterator<Item = &Brick> {
    let volume = &leaving.volume;
    let set = volume.set_of(leaving.brick.id);
    volume
        .bricks
        .iter()
        .filter(move |brick| volume.set_of(brick.id) == set)
}
