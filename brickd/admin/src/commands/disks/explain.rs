//! `disk list` and `disk plan`, and what `doctor` and the status page show of them.

use brickd_planner::Survey;
use mortar_admin_common::health::{self, listed};
use mortar_proto::control::disk_request::What;
use mortar_proto::control::{
    DiskReport, DiskRequest, DiskState, Finding, HealAction, Outlook, PlanLine, VolumeHealRequest,
};
use mortar_proto::registry::{Brick, Disk, Remains, View};
use mortar_sys::task::join_all;

use super::purge::doubt_about;
use crate::commands::AdminService;
use crate::commands::peer_rpc::unreachable_message;

/// Maximum number of lines of the plan in the report of `doctor`, for each outlook.
const DOCTOR_LINES_MAX: usize = 6;

/// Returns whether the pool uses the planner at all.
fn is_in_use(view: &View) -> bool {
    view.inventory.is_some() || view.volumes.values().any(brickd_options::is_managed)
}

fn report_on(view: &View, disk: &Disk, state: Option<&DiskState>) -> DiskReport {
    let is_on_it = |it: &&Brick| view.disk_of(it).is_some_and(|it| it.id == disk.id);
    let volumes = || view.volumes.values();
    let bricks = volumes().flat_map(|it| &it.bricks).filter(is_on_it).count();
    let formers = volumes()
        .flat_map(|it| &it.former_bricks)
        .flat_map(|it| &it.brick);
    let state = state.cloned().unwrap_or_else(|| DiskState {
        problem: unreachable_message(view.host_of(disk.peer)),
        ..DiskState::default()
    });
    let status = match (disk.is_retiring, bricks) {
        (true, 0) => "retired",
        (true, _) => "retiring",
        (false, _) if view.maintenance_of(disk.peer).is_some() => "maintenance",
        (false, _) if !state.problem.is_empty() => "offline",
        (false, _) if disk.has_failed => "failed",
        (false, _) => "online",
    };
    DiskReport {
        name: view.disk_name(disk),
        zone: view.zone_of(disk.peer).unwrap_or_default().to_owned(),
        status: status.to_owned(),
        state: Some(state),
        bricks: bricks as u32,
        former_bricks: formers.filter(is_on_it).map(|it| it.path.clone()).collect(),
    }
}

fn line(outlook: Outlook, text: String) -> PlanLine {
    PlanLine {
        outlook: outlook.into(),
        text,
        ..PlanLine::default()
    }
}

/// Returns lines about the hosts in maintenance, and about disks that need the administrator.
fn inventory_lines(view: &View, survey: &Survey) -> Vec<PlanLine> {
    let peers = view
        .peers
        .values()
        .filter(|it| view.maintenance_of(it.id).is_some());
    let mut lines = Vec::from_iter(peers.map(|peer| {
        let host = &peer.host;
        let text =
            format!("{host} is in maintenance: end it with 'mortar peer maintenance {host} stop'");
        line(Outlook::Advice, text)
    }));
    let (sets, mut kept, mut precious) = (survey.sets(view), Vec::new(), Vec::new());
    for volume in view.volumes.values() {
        for former in &volume.former_bricks {
            match (former.remains(), doubt_about(volume, former, &sets)) {
                (Remains::Redundant | Remains::Partial, None) => {}
                (Remains::Unique | Remains::Skipped, None) => kept.extend(&former.brick),
                (_, Some(_)) => precious.extend(&former.brick),
            }
        }
    }
    if !precious.is_empty() {
        let text = format!(
            "keep these former bricks, which may hold files that their replica sets lack: {}. \
             'mortar salvage' reads them",
            listed(precious.iter().map(|it| view.brick_name(it)))
        );
        lines.push(line(Outlook::Advice, text));
    }
    let is_broken = |brick: &Brick| {
        let state = view.disk_of(brick).and_then(|it| survey.disks.get(&it.id));
        state.is_some_and(|it| !it.problem.is_empty())
    };
    let stopped = health::stopped_moves(view, &|it| view.is_retiring(it) || is_broken(it));
    lines.extend(stopped.into_iter().map(|it| line(Outlook::Blocked, it)));
    let has_failed_brick = |disk: &Disk| {
        let mut bricks = view
            .volumes
            .values()
            .filter(|it| brickd_options::is_managed(it))
            .flat_map(|it| &it.bricks);
        bricks.any(|it| {
            it.disk == disk.id
                && survey
                    .bricks
                    .get(&it.id)
                    .is_some_and(|it| it.has_disk_failed)
        })
    };
    for disk in view.disks() {
        let report = report_on(view, disk, survey.disks.get(&disk.id));
        let (name, problem) = (
            &report.name,
            survey.disks.get(&disk.id).map_or("", |it| &it.problem),
        );
        let formers = kept
            .iter()
            .filter(|it| view.disk_of(it).is_some_and(|it| it.id == disk.id));
        let (outlook, text) = match (report.status.as_str(), formers.count()) {
            ("retired", _) => (
                Outlook::Advice,
                format!("{name} is retired: 'mortar disk purge {name}' removes it from the pool"),
            ),
            ("offline", _) if !problem.is_empty() => (
                Outlook::Blocked,
                format!(
                    "{name} cannot be used: {problem}; if you have exchanged it, run 'mortar disk add --replace {name}'; if it is lost, 'mortar disk retire {name}'"
                ),
            ),
            ("failed", _) => (
                Outlook::Blocked,
                format!(
                    "{name} has failed, and gets no new bricks: run 'mortar disk retire {name}'; or 'mortar disk add {name}' after its repair"
                ),
            ),
            // The registry records the failure only when the rebuild begins.
            ("online", _) if has_failed_brick(disk) => (
                Outlook::Advice,
                format!(
                    "{name} has returned errors: if it is dead, run 'mortar disk retire {name}', which rebuilds its bricks at once"
                ),
            ),
            // A purge would be refused.
            ("online", _) if precious.iter().any(|it| it.disk == disk.id) => continue,
            ("online", count @ 1..) => (
                Outlook::Advice,
                format!(
                    "former bricks ({count}) take space on {name}: 'mortar disk purge {name}' deletes them"
                ),
            ),
            _ => continue,
        };
        lines.push(line(outlook, text));
    }
    let unplaced = kept.iter().filter(|it| view.disk_of(it).is_none());
    let unplaced = listed(unplaced.map(|it| view.brick_name(it)));
    lines.extend((!unplaced.is_empty()).then(|| {
        line(
            Outlook::Advice,
            format!(
                "these former bricks keep their files: {unplaced}; see 'mortar disk purge HOST'"
            ),
        )
    }));
    lines.sort_by(|one, other| one.text.cmp(&other.text));
    lines
}

impl AdminService {
    pub(crate) async fn list_disks(&self) -> Vec<DiskReport> {
        let view = self.registry.view();
        let states = self.disk_states(&view).await;
        let mut reports = Vec::from_iter(
            view.disks()
                .map(|it| report_on(&view, it, states.get(&it.id))),
        );
        reports.sort_by(|one, other| one.name.cmp(&other.name));
        reports
    }

    /// Returns the plan of the registry's leader, which alone knows how long each brick has been absent.
    pub(crate) async fn plan_of_leader(&self) -> Vec<PlanLine> {
        let view = self.registry.view();
        if !is_in_use(&view) {
            return Vec::new();
        }
        let request = DiskRequest {
            what: Some(What::Plan(true)),
            is_forwarded: true,
            ..DiskRequest::default()
        };
        let lines = match self
            .registry
            .leader()
            .and_then(|it| view.peers.get(&it.0.0))
        {
            Some(leader) if self.is_local(leader) => Some(self.explain_plan().await),
            Some(leader) => self
                .forward_disk_query(leader, request)
                .await
                .ok()
                .map(|it| it.lines),
            None => None,
        };
        lines.unwrap_or_else(|| vec![no_leader()])
    }

    /// Returns the planner's reasons by this peer's timers, with the progress of the copies.
    pub(super) async fn explain_plan(&self) -> Vec<PlanLine> {
        let Ok(view) = self.confirmed_view().await else {
            return vec![no_leader()];
        };
        let survey = self.survey(&view).await;
        let timers = self.planner.lock().timers.clone();
        let mut lines = brickd_planner::plan(&view, &survey, &timers).lines;
        join_all(lines.iter_mut().map(|it| self.add_progress(&view, it))).await;
        lines.extend(inventory_lines(&view, &survey));
        lines.extend(brickd_planner::advice(&view, &survey));
        lines
    }

    /// Asks the primary how far the copy in `line` is, if that is about one.
    async fn add_progress(&self, view: &View, line: &mut PlanLine) -> Option<()> {
        let (progress, volume) = (line.progress.as_mut()?, view.volumes.get(&line.volume)?);
        let primary = volume.brick(volume.set(*line.sets.first()?)?.epoch.as_ref()?.primary)?;
        let request = VolumeHealRequest {
            volume: volume.name.clone(),
            action: HealAction::HealCount.into(),
            ..VolumeHealRequest::default()
        };
        let reply = self
            .heal_on(view.peers.get(&primary.peer)?, request)
            .await
            .ok()?;
        let heal = reply.bricks.iter().find(|it| it.path == primary.path)?;
        let left = u128::from(progress.bytes_total.saturating_sub(heal.bytes_healed));
        progress.bytes = heal.bytes_healed;
        progress.seconds_left =
            (left * u128::from(heal.seconds)).checked_div(heal.bytes_healed.into())? as u64;
        Some(())
    }

    /// Returns the planner's lines as findings of `doctor`. Only what needs the administrator is a fault.
    pub(in crate::commands) async fn disk_findings(&self) -> Vec<Finding> {
        let lines = self.plan_of_leader().await;
        let mut findings = Vec::new();
        for outlook in [
            Outlook::Blocked,
            Outlook::Waiting,
            Outlook::Working,
            Outlook::Advice,
        ] {
            let alike = Vec::from_iter(lines.iter().filter(|it| it.outlook() == outlook));
            findings.extend(alike.iter().take(DOCTOR_LINES_MAX).map(|it| Finding {
                words: it.to_string(),
                cure: String::new(),
                is_fault: outlook == Outlook::Blocked,
            }));
            if let (more @ 1.., Some(last)) = (
                alike.len().saturating_sub(DOCTOR_LINES_MAX),
                findings.last_mut(),
            ) {
                last.cure = format!("'mortar disk plan' has {more} more lines like this");
            }
        }
        findings
    }
}

fn no_leader() -> PlanLine {
    let text = "nothing is rebuilt or moved while the registry has no leader: see 'mortar registry status'";
    line(Outlook::Waiting, text.to_owned())
}
