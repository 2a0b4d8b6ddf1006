//! The commands that change a volume's snapshots and their schedules.

use mortar_proto::registry::change_snapshots::What;
use mortar_proto::registry::{
    ChangeSnapshots, RestoreJob, Snapshot, SnapshotSettings, SnapshotState, Snapshots,
    SwapSchedule, View, Volume,
};
use mortar_proto::snapshots::PER_SCOPE_MAX;

/// Maximum number of snapshots in one volume, over all directories.
const SNAPSHOTS_MAX: usize = 4096;
const SCHEDULES_MAX: usize = 256;

pub(super) fn change(view: &mut View, command: &ChangeSnapshots) -> Result<(), String> {
    let mut volume = super::volume_mut(view, &command.volume)?.clone();
    let mut all = volume.snapshots.clone().unwrap_or_default();
    let mut update = |ids: &[u64], change: &dyn Fn(&mut Snapshot)| {
        all.list
            .iter_mut()
            .filter(|it| ids.contains(&it.id))
            .for_each(change)
    };
    match command
        .what
        .as_ref()
        .ok_or("malformed command: the change is missing")?
    {
        What::Begin(new) => {
            check_new(view, &volume, new)?;
            all.list.push(Snapshot {
                number: new.number.max(all.highest.saturating_add(1)),
                ..new.clone()
            });
        }
        What::Commit(id) => {
            volume
                .all_snapshots()
                .iter()
                .filter(|it| it.id == *id)
                .flat_map(|it| it.round)
                .try_for_each(|it| super::geo::check_round(&volume, it))?;
            let is_complete = |it: &Snapshot| {
                it.id == *id
                    && it.state() != SnapshotState::SnapshotDeleting
                    && volume.sets.iter().all(|set| it.sets.contains(&set.index))
            };
            volume
                .all_snapshots()
                .iter()
                .any(is_complete)
                .then_some(())
                .ok_or("the attempt was given up, or a replica set was added")?;
            update(&[*id], &|it| it.set_state(SnapshotState::SnapshotReady));
        }
        What::Session(swap) => super::geo::swap(&mut volume, &mut all, swap)?,
        What::BeginMirror(new) => {
            if new.source_id != 0 {
                super::geo::check_primary(&volume)?;
            }
            super::restore_jobs::begin(view, &mut all.mirrors, new)?;
            if new.stops_volume && volume.restore_job(new.id).is_none() {
                volume.set_status(mortar_proto::registry::VolumeStatus::VolumeStarted);
                end_opens(&mut volume, &mut all, &[]);
            }
        }
        What::Mirror(swap) => {
            super::restore_jobs::swap(&mut all.mirrors, swap)?;
            // The job has replaced the open files, but it cannot know those of an evicted mount.
            if let Some(projects) = super::restore_jobs::restored_projects(swap) {
                end_opens(&mut volume, &mut all, projects);
            }
        }
        What::DiscardClone(id) => return super::restore_jobs::discard_clone(view, &volume, *id),
        What::AbortMirror(order) => super::restore_jobs::abort(&mut all.mirrors, *order)?,
        What::Delete(named) => {
            check_deletion(view, &volume, &named.ids)?;
            update(&named.ids, &|it| {
                it.set_state(SnapshotState::SnapshotDeleting)
            })
        }
        What::Linger(order) => {
            check_deletion(view, &volume, &order.ids)?;
            update(&order.ids, &|it| {
                (it.deleted_secs, it.is_active) = (order.deleted_secs, false)
            })
        }
        What::Hold(named) => {
            let is_listed = |id: &u64| volume.ready_snapshots().any(|it| it.id == *id);
            if !named.ids.iter().all(is_listed) {
                return Err("the snapshot has just been deleted".to_owned());
            }
            update(&named.ids, &|it| it.is_held = true)
        }
        What::Release(named) => update(&named.ids, &|it| it.is_held = false),
        What::Activate(named) => update(&named.ids, &|it| it.is_active = !it.is_lingering()),
        What::Deactivate(named) => update(&named.ids, &|it| it.is_active = false),
        What::Correct(seen) if seen.version == all.version => all.list.clone_from(&seen.list),
        What::Correct(_) => return Err("the snapshots have changed meanwhile".to_owned()),
        What::Schedule(swap) => swap_schedule(&mut all, swap)?,
        What::HardLimit(limit) => all.hard_limit = check_limit(*limit)?,
    }
    all.highest = all
        .list
        .iter()
        .map(|it| it.number)
        .fold(all.highest, u32::max);
    all.version = all.version.saturating_add(1);
    *super::volume_mut(view, &command.volume)? = Volume {
        snapshots: Some(all),
        ..volume
    };
    Ok(())
}

/// Fails if one of the snapshots `ids` of `volume` is held or in use.
fn check_deletion(view: &View, volume: &Volume, ids: &[u64]) -> Result<(), String> {
    for snapshot in volume.ready_snapshots().filter(|it| ids.contains(&it.id)) {
        let name = &snapshot.name;
        if snapshot.is_held {
            return Err(format!(
                "{name} is held: run 'mortar snapshot release {name}' first"
            ));
        }
        if view.user_of(snapshot).is_some() {
            return Err(format!(
                "a restore or clone needs {name}: wait for its end, or abort it; see 'mortar \
                 snapshot jobs'"
            ));
        }
    }
    match ids.iter().any(|id| volume.aliases_of(*id).next().is_some()) {
        true => Err("the snapshot has just been given a name".to_owned()),
        false => Ok(()),
    }
}

/// Returns whether `command` counts as a revision of the volume's definition: an administrator's
/// change, which a rolled-back registry must recover from the bricks.
pub(super) fn is_revision(command: &ChangeSnapshots) -> bool {
    match &command.what {
        Some(What::Schedule(swap)) => swap.old.is_none() || swap.new.is_none(),
        // An alias has no folder on the bricks from which it could be recovered.
        Some(What::Begin(new)) => {
            new.schedule.is_empty() && new.round.is_none() && new.deleted_secs == 0
                || new.alias_of.is_some()
        }
        Some(What::Session(swap)) => swap.is_revision,
        Some(
            What::Activate(_)
            | What::Deactivate(_)
            | What::Hold(_)
            | What::Release(_)
            | What::HardLimit(_)
            | What::AbortMirror(_),
        ) => true,
        Some(What::BeginMirror(new)) => new.source_id != 0,
        Some(
            What::Commit(_)
            | What::Delete(_)
            | What::Linger(_)
            | What::Correct(_)
            | What::Mirror(_)
            | What::DiscardClone(_),
        )
        | None => false,
    }
}

pub(super) fn configure(view: &mut View, settings: SnapshotSettings) -> Result<(), String> {
    check_limit(settings.hard_limit)?;
    if settings.soft_percent > 100 {
        return Err("snap-max-soft-limit is a percentage: give 1 to 100".to_owned());
    }
    view.snapshot_settings = Some(settings);
    Ok(())
}

/// Checks that `volume` may be deleted: fails if it has snapshots or geo-replication secondaries.
pub fn check_none(volume: &Volume) -> Result<(), String> {
    let name = &volume.name;
    if let (None, Some(session)) = (volume.as_secondary(), volume.geo_sessions().first()) {
        return Err(format!(
            "volume {name} has a geo-replication session: run 'mortar volume geo-replication \
             {name} {} delete force' first",
            session.other()
        ));
    }
    volume.ready_snapshots().next().map_or(Ok(()), |_| {
        Err(format!(
            "volume {name} has snapshots: run 'mortar snapshot delete volume {name}' first"
        ))
    })
}

fn check_limit(limit: u32) -> Result<u32, String> {
    (limit <= PER_SCOPE_MAX)
        .then_some(limit)
        .ok_or_else(|| format!("snap-max-hard-limit is too high: give 1 to {PER_SCOPE_MAX}"))
}

/// Fails if the snapshot `new` may not be taken: because of its name, the volume's geo-replication
/// role, a running restore, or a limit.
fn check_new(view: &View, volume: &Volume, new: &Snapshot) -> Result<(), String> {
    let exists =
        |it: &&Snapshot| it.state() != SnapshotState::SnapshotDeleting && it.deleted_secs == 0;
    if view
        .volumes
        .values()
        .flat_map(Volume::all_snapshots)
        .filter(exists)
        .any(|it| it.name == new.name)
    {
        return Err(format!(
            "Snapshot {} already exists: choose another name",
            new.name
        ));
    }
    match (new.round, new.alias_of) {
        (Some(round), _) => super::geo::check_round(volume, round)?,
        (None, Some(folder)) => {
            _ = volume
                .stored_snapshots()
                .find(|it| it.folder() == folder)
                .ok_or("a new round has just ended: try again")?
        }
        (None, None) => super::geo::check_primary(volume)?,
    }
    if volume
        .running_restores()
        .any(|it| it.safety_name() == new.name)
        || volume
            .as_secondary()
            .is_some_and(|it| it.safety_name() == new.name)
    {
        return Ok(());
    }
    // A new Kubernetes volume that is still being filled has no state that a snapshot of the whole
    // volume could tear.
    let tears = |job: &&RestoreJob| {
        new.projects
            .first()
            .is_some_and(|it| job.fence().excludes(*it))
            || job.excludes_clients()
                && job.origin == 0
                && new.contains(job.projects.first().copied().unwrap_or(0))
    };
    if let Some(job) = volume.running_restores().find(tears) {
        return Err(super::restore_jobs::in_progress(job));
    }
    let settings = view.snapshot_settings.unwrap_or_default();
    // Auto-delete removes the oldest only once it has a successor.
    let makes_room = settings.auto_delete
        && volume
            .ready_snapshots()
            .any(|it| it.has_scope_of(new) && !it.is_claimed && view.may_delete(it));
    let limit = if makes_room || new.round.is_some() || new.deleted_secs != 0 {
        SNAPSHOTS_MAX
    } else {
        settings.hard_limit_of(volume)
    };
    let in_scope = volume
        .all_snapshots()
        .iter()
        .filter(exists)
        .filter(|it| it.has_scope_of(new) && it.round.is_none())
        .count();
    match [
        (in_scope, limit, new.path.as_str()),
        (volume.all_snapshots().len(), SNAPSHOTS_MAX, ""),
    ]
    .iter()
    .find(|it| it.0 >= it.1)
    {
        Some((_, limit, path)) => Err(format!(
            "{}{path} has reached the limit of {limit} snapshots: delete one with 'mortar \
             snapshot delete'",
            volume.name
        )),
        None => Ok(()),
    }
}

/// Number of later restores after which the registry forgets that a quota's restore has invalidated
/// open files.
const PROJECT_ERAS_MAX: u32 = 256;

/// Copies the counters (eras) that invalidate open files from `theirs` to `volume`, if they are
/// newer. Files that a restore has invalidated thus stay invalid after the registry has been rolled
/// back.
pub(super) fn adopt_eras(volume: &mut Volume, theirs: &Volume) {
    let own = volume.snapshots.as_ref().map_or(0, Snapshots::current_era);
    if let Some(newer) = theirs
        .snapshots
        .as_ref()
        .filter(|it| it.current_era() > own)
    {
        let all = volume.snapshots.get_or_insert_default();
        (all.open_era, all.project_eras) = (newer.open_era, newer.project_eras.clone());
    }
}

/// Holds each snapshot of `volume` that is held in `theirs`, a definition that a restored registry
/// lacks. Otherwise a schedule would delete it. A snapshot's folders do not record its hold.
pub(super) fn adopt_holds(volume: &mut Volume, theirs: &Volume) {
    for snapshot in theirs.ready_snapshots().filter(|it| it.is_held) {
        let all = volume.snapshots.get_or_insert_default();
        match all.list.iter_mut().find(|it| it.id == snapshot.id) {
            Some(known) => known.is_held |= known.is_listed(),
            // An alias is listed again with its round, and no schedule deletes it.
            None if snapshot.alias_of.is_some() => {}
            None => {
                let mut found = snapshot.clone();
                if all.list.iter().any(|it| it.name == found.name) {
                    found.name = format!("unknown-{}-{:08x}", found.number, found.id as u32);
                }
                all.highest = all.highest.max(found.number);
                all.list.push(found);
                all.list.sort_by_key(|it| it.number);
            }
        }
        all.version = all.version.saturating_add(1);
    }
}

/// Invalidates the files that mounts have open in the directories with the quota ids `projects` or,
/// if that is empty, in the whole volume. `all` is the volume's snapshot state. Also increments the
/// layout version, which makes mounts wait for this registry change.
pub(super) fn end_opens(volume: &mut Volume, all: &mut Snapshots, projects: &[u32]) {
    let era = all.current_era().saturating_add(1);
    if projects.is_empty() {
        all.open_era = era;
        all.project_eras.clear();
    } else {
        all.project_eras
            .retain(|_, it| era.saturating_sub(*it) < PROJECT_ERAS_MAX);
        all.project_eras
            .extend(projects.iter().map(|it| (*it, era)));
    }
    volume.layout_version = volume.layout_version.saturating_add(1);
}

fn swap_schedule(
    all: &mut Snapshots,
    SwapSchedule { old, new }: &SwapSchedule,
) -> Result<(), String> {
    let name = new.iter().chain(old).next().map_or("", |it| &it.name);
    let found = all
        .schedules
        .iter()
        .position(|it| it.name == name)
        .map(|at| all.schedules.remove(at));
    match (found == *old, old) {
        (false, None) => {
            return Err(format!(
                "the schedule {name} exists: delete it first, or choose another name"
            ));
        }
        (false, Some(_)) => {
            return Err(format!(
                "the schedule {name} has just changed: run the command again"
            ));
        }
        (true, _) if all.schedules.len() >= SCHEDULES_MAX => {
            return Err(format!(
                "the volume has reached the limit of {SCHEDULES_MAX} schedules: delete one"
            ));
        }
        (true, _) => all.schedules.extend(new.clone()),
    }
    all.schedules
        .sort_by(|one, other| one.name.cmp(&other.name));
    Ok(())
}
