//! `volume create` without bricks, and `volume grow`: the commands for which the pool chooses the disks.

use std::collections::BTreeMap;
use std::ops::Range;

use mortar_admin_common::health::listed;
use mortar_common::VolumeId;
use mortar_proto::registry::command::What;
use mortar_proto::registry::{SetMovable, Volume, VolumeStatus};

use super::Mode;
use super::retire::describe_moves;
use crate::commands::provisioning::{PlannedBrick, Provisioning};
use crate::commands::{AdminService, Refusal};

/// Each client has a session with each primary, so `volume create` warns of more than this on one host.
const PRIMARIES_PER_HOST_MAX: usize = 10;

/// Returns a line for each of the sets of the `planned` bricks.
fn describe_sets(planned: &[PlannedBrick]) -> String {
    let sets = planned.chunk_by(|one, other| one.set == other.set);
    let disk = |it: &PlannedBrick| {
        it.spec
            .to_string()
            .rsplitn(3, '/')
            .last()
            .unwrap_or_default()
            .to_owned()
    };
    let line = |set: &[PlannedBrick]| {
        format!(
            "\nset {}: {}",
            set[0].set,
            Vec::from_iter(set.iter().map(disk)).join(" ")
        )
    };
    sets.map(line).collect()
}

fn warning_of_many_sets(planned: &[PlannedBrick], replica: u32) -> String {
    let mut bricks = BTreeMap::<&str, usize>::new();
    planned
        .iter()
        .for_each(|it| *bricks.entry(&it.peer.host).or_default() += 1);
    bricks.retain(|_, count| *count > PRIMARIES_PER_HOST_MAX * replica as usize);
    match bricks.is_empty() {
        true => String::new(),
        false => format!(
            "\nEach of {} has more than {PRIMARIES_PER_HOST_MAX} primaries of this volume. For hundreds of \
             clients, create it with fewer: 'sets COUNT'.",
            listed(bricks.into_keys().map(str::to_owned))
        ),
    }
}

impl AdminService {
    /// Creates the volume `name` on the pool's disks. With 0 `sets`, their number follows the disks.
    pub(in crate::commands) async fn create_managed(
        &self,
        name: String,
        replica: u32,
        sets: u32,
        is_dry_run: bool,
    ) -> Result<String, Refusal> {
        let view = self.registry.view();
        if view.disks().next().is_none() {
            return Err(Refusal::new(
                "no bricks given, and the pool has no disks: run 'mortar disk add HOST:/PATH...' first, \
                 or specify each brick as HOST:/ABSOLUTE/PATH",
            ));
        }
        let draft = Volume {
            name: name.clone(),
            replica,
            ..Volume::default()
        };
        let sets = match sets {
            0 => brickd_planner::sets_for(&view, &self.survey(&view).await, &draft).max(1) as u32,
            sets => sets,
        };
        let planned = self.place_on_disks(&draft, 0..sets).await?;
        let warning = warning_of_many_sets(&planned, replica);
        if is_dry_run {
            return Ok(format!(
                "nothing was changed. It would have these replica sets:{}{warning}",
                describe_sets(&planned)
            ));
        }
        let provisioning = Provisioning {
            name,
            id: VolumeId::random(),
            force: false,
            planned,
        };
        Ok(self.provision_volume(provisioning, replica).await? + &warning)
    }

    /// Plans the bricks of the replica sets of `volume` with these `numbers`.
    pub(in crate::commands) async fn place_on_disks(
        &self,
        volume: &Volume,
        numbers: Range<u32>,
    ) -> Result<Vec<PlannedBrick>, Refusal> {
        let view = self.registry.view();
        let survey = self.survey(&view).await;
        let sets =
            brickd_planner::place_sets(&view, &survey, volume, numbers.len()).map_err(Refusal)?;
        let bricks = numbers
            .zip(sets)
            .flat_map(|(set, disks)| disks.into_iter().map(move |it| (set, it)));
        bricks
            .map(|(set, disk)| PlannedBrick::on_disk(&view, &volume.name, set, disk))
            .collect()
    }

    pub(super) async fn grow(&self, name: &str, mode: Mode) -> Result<String, Refusal> {
        let view = self.confirmed_view().await?;
        let volume = self.volume(name)?;
        if !brickd_options::is_managed(&volume) {
            return Err(Refusal(format!(
                "volume {name} has listed bricks: use 'mortar volume add-brick', or first run 'mortar \
                 volume set {name} cluster.managed on'"
            )));
        }
        if volume.status() != VolumeStatus::VolumeStarted {
            return Err(Refusal(format!(
                "Volume {name} is not in the started state"
            )));
        }
        let survey = self.survey(&view).await;
        let (first, more) = (
            volume.next_set_index(),
            brickd_planner::sets_for(&view, &survey, &volume) as u32,
        );
        let planned = self.place_on_disks(&volume, first..first + more).await?;
        let obstacle = brickd_planner::obstacle_in_pool(&view, &survey);
        let moves = brickd_planner::preview_growth(&view, &survey, &volume);
        if mode == Mode::DryRun {
            let obstacle = obstacle.map(|it| format!("\nBut {it}")).unwrap_or_default();
            return Ok(match more {
                0 => format!("nothing was changed. {}{obstacle}", describe_moves(&moves)),
                _ => format!(
                    "nothing was changed. It would add these replica sets, and then even out the disks:{}",
                    describe_sets(&planned)
                ),
            });
        }
        let added = match (more, obstacle) {
            (0, Some(obstacle)) => return Err(Refusal::new(obstacle)),
            (0, None) => String::new(),
            (_, None) => self
                .expand(&volume, planned, false)
                .await
                .map(|_| format!("added {more} replica sets; "))?,
            (_, Some(obstacle)) => {
                self.expand(&volume, planned, false).await?;
                return Ok(format!("added {more} replica sets, but {obstacle}"));
            }
        };
        let command = SetMovable {
            volume: name.to_owned(),
            bricks: self.volume(name)?.bricks.iter().map(|it| it.id).collect(),
        };
        self.propose(What::SetMovable(command)).await?;
        Ok(added + "bricks move to the emptiest disks in the background: see 'mortar disk plan'")
    }

    pub(super) async fn stop_growing(&self, name: &str) -> Result<String, Refusal> {
        if self.volume(name)?.movable.is_empty() {
            return Err(Refusal(format!("volume {name} is not growing")));
        }
        let command = SetMovable {
            volume: name.to_owned(),
            bricks: Vec::new(),
        };
        self.propose(What::SetMovable(command)).await?;
        Ok("the copies that have begun still finish".to_owned())
    }
}
