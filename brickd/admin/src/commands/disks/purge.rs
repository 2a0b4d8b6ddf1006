//! `disk purge`: deletes the former bricks that the planner keeps, and removes a retired disk from the pool.

use brickd_planner::{Change, SetState, Survey};
use brickd_store::brick::Decider;
use mortar_admin_common::health::listed;
use mortar_proto::control::{Deletion, local_disk_request};
use mortar_proto::registry::command::What;
use mortar_proto::registry::{
    Brick, ChangeMembers, Disk, ForgetBrick, FormerBrick, Remains, View, Volume, change_inventory,
};

use super::add::request_of;
use super::{Mode, Selection, no_such_disk};
use crate::commands::{AdminService, Refusal};

/// What one purge does.
#[derive(Default)]
struct Purge<'a> {
    /// Outgoing bricks that are away. They become former bricks.
    given_up: Vec<(&'a SetState<'a>, &'a Brick)>,
    deleted: Vec<(&'a Volume, &'a Brick)>,
    /// Former bricks whose files stay, because their disk is away or Mortar has not placed them.
    forgotten: Vec<(&'a Volume, &'a Brick)>,
    removed: Vec<&'a Disk>,
}

/// Returns why `former`, a former brick of `volume`, may hold the only intact copy of something.
/// `sets` are those of all started volumes.
pub(super) fn doubt_about(
    volume: &Volume,
    former: &FormerBrick,
    sets: &[SetState<'_>],
) -> Option<String> {
    let mut own = sets.iter().filter(|it| it.volume.name == volume.name);
    match (former.remains(), own.find(|it| it.set.index == former.set)) {
        (Remains::Skipped, _) => Some(
            "the set has gone on without its data, or after a crash that may have cost files"
                .to_owned(),
        ),
        (Remains::Unique | Remains::Redundant | Remains::Partial, Some(set)) => set.doubt(),
        (Remains::Unique | Remains::Redundant | Remains::Partial, None) => volume
            .set(former.set)
            .map(|_| "the volume is stopped".to_owned()),
    }
}

impl Selection {
    fn holds(&self, view: &View, brick: &Brick) -> bool {
        brick.peer == self.peer.id
            && self.path.as_ref().is_none_or(|path| {
                *path == brick.path || view.disk_of(brick).is_some_and(|it| it.path == *path)
            })
    }
}

impl<'a> Purge<'a> {
    fn plan(
        (view, survey): (&'a View, &Survey),
        sets: &'a [SetState<'a>],
        selection: &'a Selection,
        force: bool,
    ) -> Result<Self, Refusal> {
        let mut purge = Purge::default();
        let is_mounted = |disk| survey.disks.get(&disk).is_some_and(|it| it.total.is_some());
        for set in sets {
            let away = set
                .outgoing
                .iter()
                .filter(|it| !it.is_present() && selection.holds(view, it.brick));
            purge.given_up.extend(away.map(|it| (set, it.brick)));
        }
        if let Some((set, _)) = purge.given_up.first().filter(|_| !force) {
            return Err(Refusal(format!(
                "replica set {} of volume {} still keeps its brick there: 'mortar disk plan' says why",
                set.set.index, set.volume.name
            )));
        }
        for volume in view.volumes.values() {
            for former in &volume.former_bricks {
                let Some(brick) = former.brick.as_ref().filter(|it| selection.holds(view, it))
                else {
                    continue;
                };
                if let Some(doubt) = doubt_about(volume, former, sets).filter(|_| !force) {
                    return Err(Refusal(format!(
                        "{} may hold the only intact copy of something in replica set {} of volume {}, \
                         because {doubt}. Copy what you need from it with 'mortar salvage', and add 'force'",
                        view.brick_name(brick),
                        former.set,
                        volume.name
                    )));
                }
                match brick.disk != 0 && is_mounted(brick.disk) {
                    true => purge.deleted.push((volume, brick)),
                    false => purge.forgotten.push((volume, brick)),
                }
            }
        }
        let mut members = view.volumes.values().flat_map(|it| &it.bricks);
        let is_empty = |disk: &Disk| {
            !members
                .clone()
                .any(|it| view.disk_of(it).is_some_and(|it| it.id == disk.id))
        };
        purge.removed = Vec::from_iter(
            selection
                .disks
                .iter()
                .filter(|it| it.is_retiring && is_empty(it)),
        );
        let is_known = !selection.disks.is_empty() || selection.path.is_none();
        match purge.describe(view).is_empty() {
            true if !is_known && !members.any(|it| selection.holds(view, it)) => {
                Err(no_such_disk(&format!(
                    "{}:{}",
                    selection.peer.host,
                    selection.path.as_deref().unwrap_or_default()
                )))
            }
            true => Err(Refusal::new(
                "it has no former brick and no retired disk: see 'mortar disk list'",
            )),
            false => Ok(purge),
        }
    }

    fn describe(&self, view: &View) -> String {
        let names =
            |bricks: &[(&Volume, &Brick)]| listed(bricks.iter().map(|it| view.brick_name(it.1)));
        let sentences = [
            (
                "These bricks leave their sets, although they may hold the only intact copy of something; their files stay",
                listed(self.given_up.iter().map(|it| view.brick_name(it.1))),
            ),
            (
                "These former bricks are deleted for good",
                names(&self.deleted),
            ),
            (
                "These former bricks are forgotten, and their files stay until you remove them",
                names(&self.forgotten),
            ),
            (
                "These disks leave the pool",
                listed(self.removed.iter().map(|it| view.disk_name(it))),
            ),
        ];
        let sentences = sentences.iter().filter(|it| !it.1.is_empty());
        Vec::from_iter(sentences.map(|(what, names)| format!("{what}: {names}."))).join("\n")
    }
}

impl AdminService {
    pub(super) async fn purge(
        &self,
        name: &str,
        force: bool,
        mode: Mode,
    ) -> Result<String, Refusal> {
        let view = self.confirmed_view().await?;
        let selection = self.select_disks(&view, name).await?;
        let survey = self.survey(&view).await;
        let sets = survey.sets(&view);
        let purge = Purge::plan((&view, &survey), &sets, &selection, force)?;
        if mode == Mode::DryRun {
            return Ok(purge.describe(&view));
        }
        for (set, brick) in &purge.given_up {
            let command = Change::Remove(brick.id).command(&self.registry.view(), &set.id(), None);
            if let Some(What::ChangeMembers(command)) = command {
                self.propose(What::ChangeMembers(ChangeMembers {
                    is_manual: true,
                    ..command
                }))
                .await?;
            }
        }
        let decider = match force {
            true => Decider::AdministratorWithForce,
            false => Decider::Administrator,
        };
        for (volume, brick) in &purge.deleted {
            loop {
                let deletion = self
                    .delete_former_brick(&view, &volume.name, brick, decider)
                    .await;
                match deletion.map_err(|Refusal(cause)| {
                    let host = view.host_of(brick.peer);
                    Refusal(format!("{cause}; if the disk is dead, unmount it on {host} with 'umount -l', and repeat the command"))
                })? {
                    Deletion::Unfinished => {}
                    Deletion::Done => break,
                    Deletion::NeedsPurge => {
                        return Err(Refusal(format!(
                            "{} has files in .mortar/stray/lost+found that the volume lacks: copy what \
                             you need, and then delete that directory or add 'force'",
                            view.brick_name(brick)
                        )));
                    }
                }
            }
        }
        for (volume, brick) in &purge.forgotten {
            let command = ForgetBrick {
                volume: volume.name.clone(),
                brick: brick.id,
                keeps_record: false,
            };
            self.propose(What::ForgetBrick(command)).await?;
        }
        for disk in &purge.removed {
            self.change_inventory(change_inventory::What::Forget(disk.id))
                .await?;
            // A marker that stays does no harm.
            let unmark = request_of(local_disk_request::What::Unmark(Disk::clone(disk)));
            let _ = self.disks_on(&selection.peer, unmark).await;
        }
        Ok(String::new())
    }
}
