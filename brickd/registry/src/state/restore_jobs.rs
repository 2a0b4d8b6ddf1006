//! The commands that change a volume's list of restores and clones.

use std::path::Path;

use mortar_proto::registry::RestoreKind::{
    RestoreBeside, RestoreClone, RestoreInPlace, RestoreUnknown,
};
use mortar_proto::registry::RestoreState::{
    RestoreChecking, RestoreCopying, RestoreDone, RestoreEnding, RestoreUndoing,
};
use mortar_proto::registry::{AbortRestoreJob, RestoreJob, SwapRestoreJob, View, Volume};

/// Maximum number of running restore and clone jobs that write to one volume. Their fences must fit
/// into one xattr.
const RUNNING_MAX: usize = 8;
/// Maximum number of running and finished jobs that a volume lists.
const LISTED_MAX: usize = 16;

pub(super) fn in_progress(job: &RestoreJob) -> String {
    format!(
        "{} is in progress: wait for its end, or abort it; see 'mortar snapshot jobs'",
        job.title()
    )
}

pub(super) fn begin(
    view: &View,
    all: &mut Vec<RestoreJob>,
    new: &RestoreJob,
) -> Result<(), String> {
    if all.iter().any(|it| it.id == new.id) {
        return Ok(());
    }
    if new.kind() != RestoreUnknown {
        let conflicts = |it: &RestoreJob| {
            Path::new(&it.path).starts_with(&new.path)
                || Path::new(&new.path).starts_with(&it.path)
                || [it.kind(), new.kind()] == [RestoreInPlace; 2]
        };
        if let Some((_, job)) = (1..)
            .zip(all.iter().filter(|it| it.is_running()))
            .find(|it| it.0 >= RUNNING_MAX || conflicts(it.1))
        {
            return Err(in_progress(job));
        }
        let mut sources = view
            .volumes
            .get(&new.source_volume)
            .into_iter()
            .flat_map(Volume::ready_snapshots);
        sources
            .find(|it| it.id == new.source_id)
            .ok_or("the snapshot has just been deleted: choose another")?;
    }
    list(all, new);
    Ok(())
}

/// Appends the restore or clone job `new` to the job list in `all`, with the next job number. If
/// the list is full, the oldest finished job is dropped.
fn list(all: &mut Vec<RestoreJob>, new: &RestoreJob) {
    let number = all
        .iter()
        .map(|it| it.number)
        .fold(new.number, u32::max)
        .saturating_add(1);
    if let Some(oldest) = all
        .iter()
        .position(|it| !it.is_running())
        .filter(|_| all.len() >= LISTED_MAX)
    {
        all.remove(oldest);
    }
    all.push(RestoreJob {
        number,
        ..new.clone()
    });
}

/// Deletes the volume `clone`, whose clone job `id` has failed, and lists that job with the source
/// volume instead. Fails if the job has ended, because mounts may have used the volume since.
pub(super) fn discard_clone(view: &mut View, clone: &Volume, id: u64) -> Result<(), String> {
    let job = clone
        .restore_job(id)
        .filter(|it| it.kind() == RestoreClone && it.state() == RestoreEnding && it.is_aborted)
        .ok_or("the job has ended, so its volume may be in use")?;
    let failed = RestoreJob {
        state: RestoreDone.into(),
        refusal: format!("{}; the volume {} was deleted", job.refusal, clone.name),
        failure: String::new(),
        // The CLI advises to delete the volume that lists an aborted clone.
        is_aborted: false,
        stops_volume: false,
        number: 0,
        ..job.clone()
    };
    super::delete_volume(view, &clone.name)?;
    if let Some(source) = view.volumes.get_mut(&job.source_volume) {
        let all = source.snapshots.get_or_insert_default();
        list(&mut all.mirrors, &failed);
        all.version = all.version.saturating_add(1);
    }
    Ok(())
}

/// Updates a restore or clone job in `all` by compare-and-swap. Fails if the job no longer has the
/// state and the attempt that `swap` expects.
pub(super) fn swap(all: &mut [RestoreJob], swap: &SwapRestoreJob) -> Result<(), String> {
    let new = swap
        .new
        .as_ref()
        .ok_or("malformed command: the job is missing")?;
    let old = all
        .iter_mut()
        .find(|it| (it.id, it.state, it.run) == (new.id, swap.state, swap.run));
    old.ok_or("the job was aborted, or another host has taken it over")?
        .clone_from(new);
    Ok(())
}

/// Returns the ids of the quotas in a restored directory, if `swap` records that its in-place
/// restore has made all changes. Returns `None` otherwise, and for a whole volume.
pub(super) fn restored_projects(swap: &SwapRestoreJob) -> Option<&[u32]> {
    let job = swap.new.as_ref()?;
    let has_copied = (swap.state(), job.state()) == (RestoreCopying, RestoreEnding);
    (has_copied && job.kind() == RestoreInPlace && !job.projects.is_empty())
        .then_some(&job.projects)
}

/// Aborts the restore or clone job in `all` that `order` names. The job then undoes its changes, or
/// just ends if `order.leaves_changes` is set. Fails if the job is unknown or too far advanced to
/// be aborted that way.
pub(super) fn abort(all: &mut [RestoreJob], order: AbortRestoreJob) -> Result<(), String> {
    const TOO_LATE: &str =
        "the job has made all its changes: see 'mortar snapshot jobs' for what it has kept";
    let job = all
        .iter_mut()
        .find(|it| it.id == order.id)
        .ok_or(TOO_LATE)?;
    let next = match job.state() {
        RestoreChecking | RestoreCopying | RestoreUndoing | RestoreEnding
            if order.leaves_changes =>
        {
            RestoreEnding
        }
        RestoreEnding if job.kind() == RestoreBeside && !job.is_aborted => {
            return Err(
                "the job is replacing the files, and cannot be undone: wait for its end, or add \
                 'force', which leaves a mix of old and restored files"
                    .to_owned(),
            );
        }
        RestoreEnding | RestoreDone => return Err(TOO_LATE.to_owned()),
        RestoreChecking | RestoreCopying | RestoreUndoing if job.kind() == RestoreUnknown => {
            return Err("an unknown job cannot be undone: add 'force'".to_owned());
        }
        RestoreChecking | RestoreCopying | RestoreUndoing => RestoreUndoing,
    };
    *job = RestoreJob {
        state: next.into(),
        run: job.run.saturating_add(1),
        is_aborted: true,
        // The undo reads only the safety snapshot, so the source may be deleted for its space.
        source_id: if job.kind() == RestoreInPlace {
            0
        } else {
            job.source_id
        },
        failure: String::new(),
        ..job.clone()
    };
    Ok(())
}
