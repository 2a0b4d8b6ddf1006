//! `disk retire`: marks a disk or a host, whose bricks the planner then moves elsewhere.

use brickd_planner::Relocation;
use mortar_admin_common::health::{self, listed};
use mortar_common::values::format_bytes;
use mortar_proto::registry::command::What;
use mortar_proto::registry::{ChangeInventory, Command, Disk, RetireDisks, View, change_inventory};

use super::{Mode, Selection, no_such_disk};
use crate::commands::{AdminService, Refusal};

/// Returns a sentence about `moves`, and a line for each.
pub(super) fn describe_moves(moves: &[Relocation]) -> String {
    let bytes = format_bytes(moves.iter().map(|it| it.bytes).sum());
    let line = |it: &Relocation| {
        format!(
            "\n{} set {}: from {} to {}",
            it.set.volume, it.set.index, it.from, it.to
        )
    };
    match moves.len() {
        0 => "No brick would move.".to_owned(),
        count => format!(
            "{count} bricks would move, with about {bytes}:{}",
            String::from_iter(moves.iter().map(line))
        ),
    }
}

fn command_for(selection: &Selection, is_cancelled: bool) -> change_inventory::What {
    change_inventory::What::Retire(RetireDisks {
        disks: selection.disks.iter().map(|it| it.id).collect(),
        peer: if selection.path.is_none() {
            selection.peer.id
        } else {
            0
        },
        is_cancelled,
    })
}

/// Returns a sentence that names the retiring bricks which the planner does not move.
fn unmanaged_bricks(view: &View) -> String {
    let volumes = view
        .volumes
        .values()
        .filter(|it| !brickd_options::is_managed(it));
    let bricks = volumes
        .flat_map(|it| &it.bricks)
        .filter(|it| view.is_retiring(it));
    let mut names = Vec::from_iter(bricks.map(|it| view.brick_name(it)));
    names.sort();
    match names.is_empty() {
        true => String::new(),
        false => format!(
            "\nThese bricks belong to unmanaged volumes, and need 'mortar volume replace-brick': {}",
            listed(names)
        ),
    }
}

impl AdminService {
    pub(super) async fn retire(&self, name: &str, mode: Mode) -> Result<String, Refusal> {
        let view = self.confirmed_view().await?;
        let mut selection = self.select_disks(&view, name).await?;
        if selection.path.is_some() && selection.disks.is_empty() {
            return Err(no_such_disk(name));
        }
        let (survey, mut after) = (self.survey(&view).await, View::clone(&view));
        // A path that two disks have shared means the one that is gone.
        let is_gone = |disk: &Disk| {
            !disk.is_retiring
                && survey
                    .disks
                    .get(&disk.id)
                    .is_some_and(|it| !it.problem.is_empty())
        };
        if selection.path.is_some() && selection.disks.iter().any(is_gone) {
            selection.disks.retain(is_gone);
        }
        let what = Some(command_for(&selection, false));
        let command = Command {
            what: Some(What::ChangeInventory(ChangeInventory { what })),
        };
        brickd_registry::apply(&mut after, &command);
        // The bricks of a dead disk have nothing to lose by waiting for room.
        let mut states = selection
            .disks
            .iter()
            .filter_map(|it| survey.disks.get(&it.id));
        let mut bricks = survey.bricks.values().filter(|it| it.online);
        let is_alive = states.any(|it| it.problem.is_empty())
            || selection.path.is_none() && bricks.any(|it| it.host == selection.peer.host);
        let moves = match brickd_planner::evacuate(&after, &survey) {
            Err(why) if is_alive => {
                return Err(Refusal(format!("its bricks do not fit elsewhere: {why}")));
            }
            moves => moves,
        };
        let obstacle = brickd_planner::obstacle_in_pool(&view, &survey);
        let mut notes = unmanaged_bricks(&after);
        notes.extend(
            moves
                .as_ref()
                .err()
                .map(|why| format!("\nNot all of them fit: {why}")),
        );
        let stopped = health::stopped_moves(&after, &|it| after.is_retiring(it));
        let obstacles = obstacle.map(str::to_owned).into_iter().chain(stopped);
        notes.extend(obstacles.map(|it| format!("\nBut {it}")));
        if mode == Mode::DryRun {
            let moves = moves.map(|it| describe_moves(&it)).unwrap_or_default();
            return Ok(format!("nothing was changed. {moves}{notes}"));
        }
        self.change_inventory(command_for(&selection, false))
            .await?;
        Ok(format!(
            "its bricks move in the background: keep the hardware until 'mortar disk list' says 'retired'{notes}"
        ))
    }

    pub(super) async fn stop_retiring(&self, name: &str) -> Result<String, Refusal> {
        let view = self.confirmed_view().await?;
        let mut selection = self.select_disks(&view, name).await?;
        let is_host_retiring = view.is_peer_retiring(selection.peer.id);
        if selection.path.is_some() && is_host_retiring {
            let host = &selection.peer.host;
            return Err(Refusal(format!(
                "all of {host} is retiring: run 'mortar disk retire {host} stop'"
            )));
        }
        // A disk that another has replaced cannot return to its path.
        let states = self.disk_states(&view).await;
        let is_mounted = |id| states.get(&id).is_some_and(|it| it.problem.is_empty());
        let all = selection.disks.clone();
        selection.disks.retain(|it| {
            it.is_retiring
                && !all
                    .iter()
                    .any(|other| other.id != it.id && other.path == it.path && is_mounted(other.id))
        });
        if selection.disks.is_empty() && !is_host_retiring {
            return Err(Refusal(format!(
                "{name} is not retiring: see 'mortar disk list'"
            )));
        }
        self.change_inventory(command_for(&selection, true)).await?;
        Ok(
            "the copies that have begun still finish; 'mortar volume grow NAME' moves bricks back"
                .to_owned(),
        )
    }
}
