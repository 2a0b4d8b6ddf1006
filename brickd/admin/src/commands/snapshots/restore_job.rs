//! Leads a restore or clone through its states. Each state can be repeated, by any host.
//!
//! | state | work |
//! |---|---|
//! | checking | looks for conflicts, and estimates the space |
//! | copying | raises the fences (`brickd/distribute/src/job_fence.rs`), takes the safety snapshot, copies and syncs |
//! | undoing | after an abort: the same, from the safety snapshot. A new copy is emptied instead. |
//! | ending | puts a copy in its place or revokes old opens, lifts the fences, and updates the quotas. A clone that has given up is deleted instead. |
//!
//! A walk counts only if no replica set has changed its epoch until the sync. Otherwise a power
//! loss may have dropped its writes.
//!
//! A job *gives up*, which is an abort with a reason, if it finds an obstacle before its first
//! change. One that only makes a new copy also gives up if the space runs out later. A restore in
//! place then stalls instead: its undo needs space too.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use mortar_common::events::{self, Kind};
use mortar_common::{FsError, Gfid};
use mortar_proto::data::SnapshotAction::{
    self, SnapshotFence, SnapshotHolders, SnapshotLift, SnapshotList, SnapshotRevoke,
};
use mortar_proto::data::{FolderList, JobFence, SnapshotOrder};
use mortar_proto::registry::RestoreKind::{
    RestoreBeside, RestoreClaim, RestoreClone, RestoreInPlace, RestoreUnknown,
};
use mortar_proto::registry::RestoreState::{
    RestoreChecking, RestoreCopying, RestoreDone, RestoreEnding, RestoreUndoing,
};
use mortar_proto::registry::change_snapshots::What;
use mortar_proto::registry::{
    QuotaState, RestoreJob, RestoreProgress, Snapshot, SwapRestoreJob, Volume, VolumeStatus,
};

use super::{Replies, order};
use crate::commands::job_retries::{Retries, TICK, log_failure};
use crate::commands::provisioning::Provisioning;
use crate::commands::{AdminService, Refusal};
use brickd_jobs::volume_tree::Tree;
use brickd_jobs::volume_tree::damage::OnDamage;
use brickd_jobs::volume_tree::restore::Walk;
use brickd_jobs::volume_tree::snapshot::SnapshotTree;

const REPORT_INTERVAL: Duration = Duration::from_secs(3);
/// Maximum number of [`TICK`]s that a restore waits for replaced, open files to lose their last
/// name. One with a name outside the target never does.
const REVOKE_TICKS_MAX: u32 = 120;
/// Number of attempts in a row that must fail at one of the job's files before a job that may abort
/// itself does so.
const OBSTACLES_MAX: u32 = 5;

/// One host's attempt to complete the current state of a restore or clone job.
struct Attempt<'a> {
    admin: &'a AdminService,
    volume: Volume,
    /// The job, as the registry has it.
    job: RestoreJob,
    /// The error with which copying or checking the tree has failed, and the path at which it
    /// occurred.
    failed: Option<(FsError, String)>,
}

/// Returns the message for the administrator about a restore or clone job in `volume` that has
/// failed with `error`.
pub fn explain(volume: &str, error: FsError) -> Refusal {
    Refusal(match error {
        FsError::NoSpace => "a disk is full: delete old snapshots, or make room on it".to_owned(),
        FsError::Io => "a file is unreadable or in split-brain, or the snapshot is damaged: see \
                        'mortar doctor'"
            .to_owned(),
        FsError::Stale => "a directory that it writes to has been removed: abort it, and begin \
                           again"
            .to_owned(),
        FsError::TooBig => {
            "too many files are open: stop the programs that use the directory".to_owned()
        }
        FsError::TimedOut
        | FsError::SetDown
        | FsError::Again
        | FsError::Interrupted
        | FsError::Busy => {
            format!("a replica set is unavailable: see 'mortar volume status {volume}'")
        }
        error => format!("a change has failed ({error}): see 'mortar doctor'"),
    })
}

impl AdminService {
    /// Runs the restore or clone job `id` of the volume `name`, and retries failures, until it ends
    /// or the peer `me` is no longer responsible for it.
    pub(in crate::commands) async fn run_restore(
        &self,
        name: &str,
        id: u64,
        me: u64,
        retries: &mut Retries,
    ) {
        let find = |volume: Volume| {
            let job = volume
                .restore_job(id)
                .filter(|it| it.is_running() && volume.job_peer() == Some(me))?
                .clone();
            Some(Attempt {
                admin: self,
                volume,
                job,
                failed: None,
            })
        };
        let mut obstacles = 0;
        while let Some(mut attempt) = self.volume(name).ok().and_then(find) {
            let Err(Refusal(why)) = attempt.advance().await else {
                retries.reset();
                obstacles = 0;
                continue;
            };
            match attempt.obstacle() {
                Some(refusal) => {
                    obstacles += 1;
                    if obstacles >= OBSTACLES_MAX && attempt.give_up(refusal).await.is_ok() {
                        retries.reset();
                        obstacles = 0;
                        continue;
                    }
                }
                None => obstacles = 0,
            }
            log_failure(name, attempt.job.title(), &why);
            // Without a quorum, or after an abort, there is nothing to report.
            let _ = attempt.update(|it| it.failure = why).await;
            let current = || self.volume(name).ok().and_then(find);
            let is_same_run = || current().is_some_and(|it| it.job.run == attempt.job.run);
            retries.pause(is_same_run).await;
        }
    }

    /// Sends the snapshot command `action` to all replica sets, and returns their replies. `fence`,
    /// which blocks mounts during a job, identifies the job that sends the command. Fails if any
    /// set fails.
    pub(in crate::commands) async fn order_for(
        &self,
        volume: &Volume,
        fence: JobFence,
        action: SnapshotAction,
    ) -> Result<Vec<FolderList>, Refusal> {
        let replies = self
            .order_all(
                volume,
                SnapshotOrder {
                    fence: Some(fence),
                    ..order(action, None)
                },
            )
            .await;
        replies
            .into_iter()
            .map(|it| it.1.map_err(|it| explain(&volume.name, it)))
            .collect()
    }

    /// Cleans up the fences (which shut mounts out during a job) that the replica sets report in
    /// `replies` but that belong to no running job of `volume`. Lifts the fence of an ended job,
    /// and registers a job of unknown kind for a fence that the registry has lost. The next
    /// periodic check repeats what fails. `volume` must have been read after `replies`.
    pub(super) async fn adopt_fences(&self, volume: &Volume, replies: &Replies) {
        for fence in Vec::from_iter(
            replies
                .iter()
                .flat_map(|it| &it.1)
                .flat_map(|it| &it.fences)
                .flat_map(|it| &it.raised),
        ) {
            let lost = RestoreJob {
                id: fence.id,
                number: fence.number,
                projects: fence.projects.clone(),
                path: "/".to_owned(),
                ..RestoreJob::default()
            };
            let session = volume
                .geo_sessions()
                .iter()
                .find(|it| it.fence_id == fence.id);
            let is_running = volume
                .restore_job(fence.id)
                .map(RestoreJob::is_running)
                .or(session.map(|it| it.role() != mortar_proto::registry::GeoRole::GeoPrimary));
            match is_running {
                Some(true) => {}
                Some(false) => drop(self.order_for(volume, lost.fence(), SnapshotLift).await),
                None => drop(
                    self.change_snapshots(&volume.name, What::BeginMirror(lost))
                        .await,
                ),
            }
        }
    }
}

impl Attempt<'_> {
    async fn update(&mut self, change: impl FnOnce(&mut RestoreJob)) -> Result<(), Refusal> {
        let mut new = self.job.clone();
        change(&mut new);
        if new != self.job {
            let swap = SwapRestoreJob {
                state: self.job.state,
                run: self.job.run,
                new: Some(new.clone()),
            };
            self.admin
                .change_snapshots(&self.volume.name, What::Mirror(swap))
                .await?;
            self.job = new;
        }
        Ok(())
    }

    /// Returns the reason with which the restore or clone job aborts itself if this attempt's
    /// failure persists. Returns `None` if the attempt has not failed, or the job must keep
    /// retrying.
    fn obstacle(&self) -> Option<String> {
        let (error, path) = self.failed.as_ref()?;
        // Nobody watches the job that fills a Kubernetes volume, and Kubernetes begins it again.
        let is_unattended = self.job.kind() == RestoreClaim;
        let may_give_up = match self.job.state() {
            RestoreChecking => true,
            RestoreCopying => {
                is_unattended || self.job.kind() != RestoreInPlace && *error == FsError::NoSpace
            }
            RestoreUndoing | RestoreEnding | RestoreDone => false,
        };
        may_give_up.then(|| match error {
            FsError::NoSpace => format!(
                "a disk is full, at {path}, so the copy was removed: delete other snapshots, or \
                 files that are in none"
            ),
            error => format!("{path} cannot be copied ({error}): see 'mortar doctor'"),
        })
    }

    /// Aborts the restore or clone job, with `refusal` as the reason that users see.
    async fn give_up(&mut self, refusal: String) -> Result<(), Refusal> {
        // A job that is checking has no fence, and has changed nothing.
        let next = if self.job.state() == RestoreChecking {
            RestoreEnding
        } else {
            RestoreUndoing
        };
        self.update(|it| {
            it.set_state(next);
            (it.is_aborted, it.refusal, it.failure) = (true, refusal, String::new())
        })
        .await
    }

    async fn order(&mut self, action: SnapshotAction) -> Result<Vec<FolderList>, Refusal> {
        self.volume = self.admin.current_volume(&self.volume.name).await?;
        self.admin
            .order_for(&self.volume, self.job.fence(), action)
            .await
    }

    async fn epochs(&mut self) -> Result<Vec<(u32, u64)>, Refusal> {
        Ok(self
            .order(SnapshotList)
            .await?
            .iter()
            .map(|it| (it.set, it.epoch))
            .collect())
    }

    /// Sends `action` to all replica sets, and returns the files that mounts have open in the
    /// target of an in-place restore. The restore must replace those files. Returns an empty set
    /// for other jobs, and for the `SnapshotHolders` query of an undo, which gives the files their
    /// old state back and so need not replace any.
    async fn open_files(&mut self, action: SnapshotAction) -> Result<BTreeSet<Gfid>, Refusal> {
        if self.job.kind() != RestoreInPlace || self.job.is_aborted && action == SnapshotHolders {
            return Ok(BTreeSet::new());
        }
        Ok(self
            .order(action)
            .await?
            .into_iter()
            .flat_map(|it| it.open_files)
            .collect())
    }

    /// Runs the current phase of the restore or clone job, such as checking or copying, and moves
    /// the job to its next phase.
    async fn advance(&mut self) -> Result<(), Refusal> {
        let all = Vec::from_iter(
            self.order(SnapshotList)
                .await?
                .into_iter()
                .flat_map(|it| it.fences),
        );
        if all.iter().any(|it| it.has_lifted(&self.job.fence())) {
            // Mounts may have made changes since, so the job must touch nothing.
            self.order(SnapshotLift).await?;
            let highest = all
                .iter()
                .flat_map(|it| &it.lifted)
                .map(|it| it.number)
                .fold(self.job.number, u32::max);
            return self
                .update(|it| {
                    it.failure.clear();
                    if it.state() != RestoreEnding {
                        it.refusal = "the registry was rolled back, and has lost its outcome: \
                                      check the files"
                            .to_owned();
                    }
                    (it.state, it.number) = (RestoreDone.into(), highest);
                })
                .await;
        }
        let run = all
            .iter()
            .flat_map(|it| &it.raised)
            .filter(|it| it.id == self.job.id)
            .map(|it| it.run)
            .fold(self.job.run, u32::max);
        let is_raised = all
            .iter()
            .flat_map(|it| &it.raised)
            .any(|it| it.id == self.job.id);
        match self.job.state() {
            RestoreChecking | RestoreCopying | RestoreUndoing
                if self.job.kind() == RestoreUnknown =>
            {
                Err(Refusal::new(
                    "the registry has lost it: abort it with 'force', and then restore the \
                     wanted snapshot, such as before-restore-* or, if the volume was a \
                     secondary, the newest unknown-geo-*",
                ))
            }
            RestoreChecking if !is_raised => self.check().await,
            RestoreChecking | RestoreCopying | RestoreUndoing => {
                self.update(|it| {
                    it.run = run.saturating_add(1);
                    // The registry was rolled back. With a fence, the job may have made changes.
                    if it.state() == RestoreChecking {
                        it.set_state(RestoreCopying);
                    }
                })
                .await?;
                self.copy().await
            }
            RestoreEnding => {
                self.update(|it| it.run = run.saturating_add(1)).await?;
                match self.can_discard_clone() {
                    true => self.discard_clone().await,
                    false => self.end(is_raised).await,
                }
            }
            RestoreDone => Ok(()),
        }
    }

    /// Returns the volume and the snapshot from which the job copies. The undo of an in-place
    /// restore copies from the snapshot that was taken before the job.
    async fn source(&self) -> Result<(Volume, Snapshot), Refusal> {
        let volume = self.admin.current_volume(&self.job.source_volume).await?;
        let is_undo = self.job.is_aborted && self.job.kind() == RestoreInPlace;
        let found = volume
            .ready_snapshots()
            .find(|it| {
                if is_undo {
                    it.name == self.job.safety_name()
                } else {
                    it.id == self.job.source_id
                }
            })
            .cloned();
        match (
            volume.status() == VolumeStatus::VolumeStarted || self.job.is_aborted,
            found,
        ) {
            (true, Some(snapshot)) => Ok((volume, snapshot)),
            (true, None) => Err(Refusal::new(
                "its snapshot no longer exists: abort it with 'force'",
            )),
            (false, _) => Err(Refusal(format!(
                "volume {0} is stopped: run 'mortar volume start {0}'",
                volume.name
            ))),
        }
    }

    /// Runs `work` on a [`Walk`] of the job's source and target trees, and periodically stores the
    /// progress in the registry. Returns the result of `work` and the final progress. `open_files`
    /// are the files that mounts have open, which the walk must replace by copies.
    async fn walk<T: Send + 'static>(
        &mut self,
        open_files: BTreeSet<Gfid>,
        work: fn(&mut Walk) -> Result<T, FsError>,
    ) -> Result<(T, RestoreProgress), Refusal> {
        let admin = self.admin;
        let target = self.volume.clone();
        let (source, snapshot) = self.source().await?;
        let from = if self.job.is_aborted {
            &self.job.to
        } else {
            &self.job.from
        }
        .clone();
        let mut walk = Walk::new(
            SnapshotTree::new(admin.tree(&source), &snapshot),
            admin.tree(&target),
            RestoreJob {
                from,
                ..self.job.clone()
            },
            match self.job.kind() {
                // Kubernetes knows no incomplete claim.
                RestoreClaim => OnDamage::Fail,
                RestoreInPlace | RestoreBeside | RestoreClone | RestoreUnknown => {
                    OnDamage::Continue
                }
            },
        );
        walk.open_files = open_files;
        let progress = walk.progress.clone();
        let mut running = std::pin::pin!(admin.with_tree(&target, "/", move |_| {
            let outcome = work(&mut walk);
            Ok(outcome.map_err(|it| (it, walk.explain(it), walk.subject)))
        }));
        loop {
            let outcome = tokio::time::timeout(REPORT_INTERVAL, &mut running).await;
            let done = *progress.lock();
            if let Ok(outcome) = outcome {
                let result = match outcome? {
                    Ok(result) => result,
                    Err((error, Some(why), path)) => {
                        self.failed = Some((error, path));
                        return Err(Refusal(why));
                    }
                    Err((error, None, _)) => return Err(explain(&target.name, error)),
                };
                // An object that no set has may have been lost, or be in a set that this host did
                // not know.
                let (now, snapshot) = self.source().await?;
                let is_sound = done.skipped == 0
                    || snapshot.damaged_sets.is_empty()
                        && now.layout_version == source.layout_version;
                if is_sound {
                    return Ok((result, done));
                }
                self.failed = Some((FsError::Io, snapshot.name.clone()));
                return Err(Refusal(format!(
                    "{} lacks objects, and may be damaged: if this lasts, abort the job, and \
                     choose another snapshot",
                    snapshot.name
                )));
            }
            // The walk needs no quorum, and notices an abort by itself.
            let _ = self
                .update(|it| {
                    // The end of a job leaves the figures of its copy.
                    if it.state() != RestoreEnding && Some(done) != it.progress {
                        (it.progress, it.failure) = (Some(done), String::new())
                    }
                })
                .await;
        }
    }

    /// Runs `work` on the restore job's directory trees through [`Attempt::walk`], and then syncs
    /// the volume. Returns the result of `work` and the final progress. Fails if a replica set has
    /// changed its epoch meanwhile, because unsynced writes may have been lost.
    async fn walk_durably<T: Send + 'static>(
        &mut self,
        open_files: BTreeSet<Gfid>,
        work: fn(&mut Walk) -> Result<T, FsError>,
    ) -> Result<(T, RestoreProgress), Refusal> {
        let before = self.epochs().await?;
        let done = self.walk(open_files, work).await?;
        self.admin.with_tree(&self.volume, "/", Tree::sync).await?;
        (self.epochs().await? == before)
            .then_some(done)
            .ok_or_else(|| {
                Refusal::new("a replica set has changed, so everything is compared again")
            })
    }

    async fn check(&mut self) -> Result<(), Refusal> {
        let open_files = self.open_files(SnapshotHolders).await?;
        let (obstacle, total) = self.walk(open_files, Walk::find_obstacle).await?;
        if let Some(why) = obstacle {
            return self.give_up(why).await;
        }
        self.update(|it| {
            (it.state, it.total, it.progress, it.failure) =
                (RestoreCopying.into(), Some(total), None, String::new())
        })
        .await
    }

    async fn copy(&mut self) -> Result<(), Refusal> {
        self.order(SnapshotFence).await?;
        if let Some(why) = self.late_conflict().await? {
            return self.give_up(why).await;
        }
        let mut damage = None;
        let mut done = RestoreProgress::default();
        if self.job.kind() != RestoreInPlace || self.ensure_safety_snapshot().await? {
            let open_files = self.open_files(SnapshotHolders).await?;
            (damage, done) = self
                .walk_durably(
                    open_files.clone(),
                    if self.job.is_aborted {
                        Walk::undo
                    } else {
                        Walk::copy
                    },
                )
                .await?;
            if !self
                .open_files(SnapshotHolders)
                .await?
                .is_subset(&open_files)
            {
                return Err(Refusal::new(
                    "a mount has returned with open files, so everything is compared again",
                ));
            }
        }
        self.update(|it| {
            (it.state, it.progress, it.failure) = (RestoreEnding.into(), Some(done), String::new());
            it.damage = damage;
        })
        .await
    }

    /// Returns the abort message for an in-place restore that finds a new split-brain conflict. The
    /// conflict arose after the restore's check but before the restore blocked mounts, and that
    /// block now prevents resolving it.
    async fn late_conflict(&mut self) -> Result<Option<String>, Refusal> {
        let safety = self.job.safety_name();
        let has_begun = self
            .volume
            .all_snapshots()
            .iter()
            .any(|it| it.name == safety);
        if self.job.kind() != RestoreInPlace || self.job.state() != RestoreCopying || has_begun {
            return Ok(None);
        }
        Ok(self.walk(BTreeSet::new(), Walk::refuse_conflict).await?.0)
    }

    /// Takes the snapshot that preserves the target's state before an in-place restore, unless it
    /// exists. Returns `false` if the job was aborted before it had that snapshot, and so has
    /// changed nothing.
    async fn ensure_safety_snapshot(&self) -> Result<bool, Refusal> {
        let name = &self.volume.name;
        let job = &self.job;
        let own = |volume: &Volume| {
            Vec::from_iter(
                volume
                    .all_snapshots()
                    .iter()
                    .filter(|it| it.name == job.safety_name())
                    .cloned(),
            )
        };
        // This settles one that an earlier attempt has left pending, or that the registry has lost.
        let abandoned = Vec::from_iter(own(&self.volume).iter().map(|it| it.id));
        let replies = self.admin.reconcile_snapshots(name, &abandoned).await?;
        replies
            .into_iter()
            .try_for_each(|it| it.1.map(drop))
            .map_err(|it| explain(name, it))?;
        let exists = own(&self.admin.current_volume(name).await?)
            .iter()
            .any(Snapshot::is_ready);
        if exists || job.is_aborted {
            return Ok(exists);
        }
        let wanted = Snapshot {
            name: job.safety_name(),
            path: job.path.clone(),
            description: format!("the state before {}", job.title()),
            ..Snapshot::default()
        };
        self.admin
            .take_snapshot(name, &wanted, job.projects.first().copied())
            .await
            .map(|_| true)
    }

    /// Returns whether the job is a clone that has aborted itself, and whose volume can be deleted.
    fn can_discard_clone(&self) -> bool {
        self.job.kind() == RestoreClone
            && !self.job.refusal.is_empty()
            && self.volume.geo_sessions().is_empty()
            && self.volume.all_snapshots().is_empty()
            && !mortar_sys::is_planted("keep-failed-clone")
    }

    /// Ends a failed clone job by deleting the volume that it was filling. Mounts stay blocked
    /// throughout, so none can use the volume before the deletion.
    async fn discard_clone(&self) -> Result<(), Refusal> {
        let admin = self.admin;
        let name = &self.volume.name;
        let bricks = Provisioning::of_existing_bricks(&admin.registry.view(), &self.volume)?;
        admin.stop_volume(name).await?;
        admin
            .change_snapshots(name, What::DiscardClone(self.job.id))
            .await?;
        let left = admin.release_brick_dirs(&bricks).await;
        if !left.is_empty() {
            tracing::warn!(volume = name, "after a failed clone, {left}");
        }
        events::record(
            Kind::Command,
            &format!(
                "{name}: {} has failed, and the volume was deleted",
                self.job.title()
            ),
        );
        Ok(())
    }

    /// Finishes the restore job: puts a staging copy in place or revokes the open handles of
    /// replaced files, updates the quotas, and admits mounts again. Revocation and the quota update
    /// are skipped unless the job has shut mounts out (`has_fence`).
    async fn end(&mut self, has_fence: bool) -> Result<(), Refusal> {
        let mut still_open = 0;
        if self.job.kind() == RestoreBeside {
            self.order(SnapshotFence).await?;
            // Whichever host continues the job must know that the copy may be partly emptied.
            self.update(|it| it.takes_over = true).await?;
            self.walk_durably(BTreeSet::new(), Walk::end).await?;
        } else if has_fence && self.job.kind() == RestoreInPlace {
            self.order(SnapshotFence).await?;
            let mut ticks = 0..if self.job.is_aborted {
                REVOKE_TICKS_MAX / 10
            } else {
                REVOKE_TICKS_MAX
            };
            while let count @ 1.. = self.open_files(SnapshotRevoke).await?.len() {
                if ticks.next().is_none() {
                    still_open = if self.job.is_aborted { 0 } else { count as u64 };
                    break;
                }
                tokio::time::sleep(TICK).await;
            }
            self.admin.with_tree(&self.volume, "/", Tree::sync).await?;
        }
        if has_fence && self.volume.enabled_quotas().is_some() {
            self.update_quotas().await?;
        }
        self.order(SnapshotLift).await?;
        if self.job.stops_volume {
            self.admin.stop_volume(&self.volume.name).await?;
        }
        self.update(|it| {
            it.progress.get_or_insert_default().skipped += still_open;
            (it.state, it.failure) = (RestoreDone.into(), String::new())
        })
        .await?;
        let outcome = if self.job.is_aborted {
            "was aborted"
        } else if self.job.damage.is_some() {
            "has ended without its damaged files"
        } else {
            "is complete"
        };
        events::record(
            Kind::Command,
            &format!("{}: {} {outcome}", self.volume.name, self.job.title()),
        );
        Ok(())
    }

    /// Updates the quotas after a restore job: records that a new Kubernetes volume has received
    /// its data, or reinstates the former quotas of restored directories.
    async fn update_quotas(&self) -> Result<(), Refusal> {
        let admin = self.admin;
        let name = &self.volume.name;
        let job = &self.job;
        let mut quotas = admin
            .refresh_where(name, |it| Path::new(&it.path).starts_with(&job.path))
            .await?;
        quotas.sort_by(|one, other| one.path.cmp(&other.path));
        for quota in quotas {
            let volume = admin.current_volume(name).await?;
            let path = quota.path.clone();
            if job.kind() == RestoreClaim && !job.is_aborted && job.projects == [quota.id] {
                admin
                    .update_quota(name, quota, |it| it.origin = job.origin)
                    .await?;
            } else if quota.state() == QuotaState::QuotaMissing
                && let Some(root) = admin
                    .with_tree(&volume, &quota.path, move |tree| {
                        super::restore::if_directory(tree.resolve(&path))
                    })
                    .await?
                && volume
                    .quotas
                    .iter()
                    .flat_map(|it| it.projects.values())
                    .all(|it| it.root() != root.gfid)
            {
                admin.add_quota(&volume, root, &quota.path, |_| ()).await?;
            }
        }
        Ok(())
    }
}
