//! A replica set whose bricks are all lost. `remove-brick force`, `replace-brick` and `reset-brick`
//! start it empty, so that the rest of the volume works again.
//!
//! A host that is only rebooting looks the same as a lost one. So each brick of the set must
//! have been named by the administrator, and none may be readable. No old folder is touched.

use std::time::{Duration, Instant};

use mortar_proto::control::{PrepareStep, VolumeReplaceBrickRequest};
use mortar_proto::registry::{Brick, BrickStatus, Volume};

use super::bricks;
use super::making::Making;
use super::replace::Leaving;
use super::shrink::places;
use super::troubles::brick_name;
use super::volumes::START_POLL;
use super::{AdminService, Refusal};

/// The first new brick of a set serves within this.
const SERVES_WITHIN: Duration = Duration::from_secs(20);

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
    /// `remove-brick V BRICK… force`: the set starts empty beside the bricks of other sets.
    pub(super) async fn remove_lost_set(
        &self,
        volume: &Volume,
        named: &[String],
    ) -> Result<String, Refusal> {
        let name = &volume.name;
        let leaving = bricks::parse(named)?
            .iter()
            .map(|spec| self.leaving(name, &spec.to_string()))
            .collect::<Result<Vec<Leaving>, Refusal>>()?;
        let first = leaving
            .first()
            .ok_or_else(|| Refusal::new("no brick given"))?;
        if !self.is_set_down(first).await {
            return Err(Refusal::new(
                "'force' would lose the files that only these bricks have: 'start' moves them to other disks first. To \
                 keep fewer copies of all files add 'replica' and a number: 'volume remove-brick <NAME> replica <COUNT> \
                 <HOST:/PATH>... force'. To replace a brick that is lost, use 'volume replace-brick'",
            ));
        }
        let set = self.set_of(volume, &leaving)?;
        self.check_unreadable(first).await?;
        let view = self.registry.view();
        let places = places(&view, volume, set, &self.brick_states(&view, name).await)?;
        let making = Making::for_volume(volume, Vec::new(), true)?;
        for place in &places {
            let check = making.request(&place.planned, PrepareStep::PrepareCheck);
            self.check_beside(check, &place.planned, place.beside)
                .await?;
        }
        for one in &leaving {
            self.set_brick(name, one.brick.id, BrickStatus::BrickDown)
                .await?;
        }
        let new: Vec<String> = places
            .iter()
            .map(|it| it.planned.spec.to_string())
            .collect();
        for (old, new) in leaving.iter().zip(&new) {
            let request = VolumeReplaceBrickRequest {
                volume: name.clone(),
                brick: old.spec.to_string(),
                with: new.clone(),
            };
            self.replace_brick(request).await.map_err(|Refusal(why)| {
                Refusal(format!(
                    "{why}. To go on, run 'mortar volume replace-brick {name} BRICK NEW-BRICK commit \
                     force' for each lost brick that 'mortar volume info {name}' still lists"
                ))
            })?;
            self.wait_for_primary(name, set.index).await;
        }
        Ok(format!(
            "{}. The set is on {} now",
            given_up_words(volume, first.brick.id),
            new.join(" and ")
        ))
    }

    /// Returns when a running brick is the primary of the set, or the time is up.
    async fn wait_for_primary(&self, volume: &str, set: u32) {
        let serves = |volume: Volume| {
            let set = volume.sets.get(set as usize)?;
            let epoch = set.epoch.as_ref()?;
            let is_up = |brick: &Brick| brick.status() == BrickStatus::BrickUp;
            let primary = volume.bricks.iter().find(|it| it.id == epoch.primary)?;
            Some(is_up(primary) && epoch.in_sync.iter().all(|copy| copy.incarnation != 0))
        };
        let began = Instant::now();
        while self.volume(volume).ok().and_then(serves) != Some(true)
            && began.elapsed() < SERVES_WITHIN
        {
            tokio::time::sleep(START_POLL).await;
        }
    }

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
        self.check_unreadable(leaving).await?;
        let volume = &leaving.volume;
        match bricks_of_set(leaving).find(|brick| brick.status() != BrickStatus::BrickDown) {
            None => Ok(()),
            Some(brick) => Err(Refusal(format!(
                "{} cannot go: no other up-to-date copy answers. Bring {} back. Or give up \
                 all files of replica set {}: {}",
                leaving.spec,
                self.shown(brick),
                volume.set_of(brick.id),
                cure(&volume.name)
            ))),
        }
    }

    async fn check_unreadable(&self, leaving: &Leaving) -> Result<(), Refusal> {
        let volume = &leaving.volume;
        for brick in bricks_of_set(leaving) {
            if self.newest_gfid_us(volume, brick, 0).await.is_ok() {
                return Err(Refusal(format!(
                    "no brick of replica set {} runs, but {} still holds files: start it with \
                     'mortar volume start {} force', or move its folder away to give them up",
                    volume.set_of(brick.id),
                    self.shown(brick),
                    volume.name
                )));
            }
        }
        Ok(())
    }

    fn shown(&self, brick: &Brick) -> String {
        let view = self.registry.view();
        brick_name(
            view.peers.get(&brick.peer).map_or("?", |peer| &peer.host),
            &brick.path,
        )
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
