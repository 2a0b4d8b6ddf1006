//! Queries on the jobs that restore and clone snapshots, and on their fences.
//!
//! A job's *fence* is a record on each replica set. While it is raised, the set accepts changes
//! only from the job's latest attempt and, for most kinds of job, keeps mounts out of the target.

use mortar_common::FsError;

use crate::data::{JobFence, JobFences};
use crate::registry::{Quota, RestoreJob, RestoreKind, RestoreState, Snapshot, View, Volume};

/// Number of ended jobs whose fences a replica set remembers. It refuses to raise the fence of any
/// older job.
const LIFTED_MAX: usize = 64;

impl RestoreJob {
    /// Returns whether the job has yet to end.
    pub fn is_running(&self) -> bool {
        self.state() != RestoreState::RestoreDone
    }

    /// Returns whether mounts lose access to the job's target directory while it runs.
    pub fn excludes_clients(&self) -> bool {
        self.kind() != RestoreKind::RestoreBeside
    }

    /// Returns the name of the snapshot, or the suffix of the directory, that preserves the files
    /// which this restore replaces.
    pub fn safety_name(&self) -> String {
        format!("before-restore-{:08x}", self.id as u32)
    }

    /// Returns the fence for the job's current attempt. Once raised on a replica set, it rejects
    /// the changes of earlier attempts, and may keep mounts out of the target.
    pub fn fence(&self) -> JobFence {
        JobFence {
            id: self.id,
            number: self.number,
            run: self.run,
            excludes_clients: self.excludes_clients(),
            projects: self.projects.clone(),
            is_secondary: false,
        }
    }

    /// Returns what the job does, for messages.
    pub fn title(&self) -> String {
        let RestoreJob {
            path, source_name, ..
        } = self;
        match self.kind() {
            RestoreKind::RestoreUnknown => "an unknown restore".to_owned(),
            RestoreKind::RestoreInPlace | RestoreKind::RestoreBeside => {
                format!("the restore of {path} from {source_name}")
            }
            RestoreKind::RestoreClone => format!("the clone of {source_name}"),
            RestoreKind::RestoreClaim => format!("the copy of {source_name} to {path}"),
        }
    }
}

impl Volume {
    /// Returns the running restore and clone jobs and the last finished ones, oldest first.
    pub fn restore_jobs(&self) -> &[RestoreJob] {
        self.snapshots.as_ref().map_or(&[], |it| &it.mirrors)
    }

    /// Returns the restore or clone job `id`, if it is still listed.
    pub fn restore_job(&self, id: u64) -> Option<&RestoreJob> {
        self.restore_jobs().iter().find(|it| it.id == id)
    }

    /// Returns the restore and clone jobs that have not ended.
    pub fn running_restores(&self) -> impl Iterator<Item = &RestoreJob> {
        self.restore_jobs().iter().filter(|it| it.is_running())
    }

    /// Returns the running in-place restore whose target is the directory of `quota`, contains it
    /// or lies within it. Such a restore recognizes its files by their quota ids, so the quota must
    /// not change meanwhile.
    pub fn restore_of(&self, quota: &Quota) -> Option<&RestoreJob> {
        self.running_restores().find(|it| {
            it.kind() == RestoreKind::RestoreInPlace
                && it.state() != RestoreState::RestoreEnding
                && (it.fence().excludes(quota.id)
                    || it.projects.contains(&quota.parent)
                    || it.outer_projects.contains(&quota.id))
        })
    }
}

impl View {
    /// Returns whether `snapshot` is neither held nor needed by a restore or clone.
    pub fn may_delete(&self, snapshot: &Snapshot) -> bool {
        !snapshot.is_held && self.user_of(snapshot).is_none()
    }

    /// Returns a running restore or clone job that needs `snapshot`, as its source or to undo its
    /// changes. The snapshot must not be deleted then.
    pub fn user_of(&self, snapshot: &Snapshot) -> Option<&RestoreJob> {
        let mut jobs = self.volumes.values().flat_map(Volume::running_restores);
        jobs.find(|it| {
            snapshot.is_ready()
                && (it.source_id == snapshot.id || it.safety_name() == snapshot.name)
        })
    }
}

impl JobFence {
    /// Returns the nonzero token that identifies this attempt of the job in its requests.
    pub fn token(&self) -> u64 {
        self.id.wrapping_add(self.run.into()).max(1)
    }

    /// Returns whether this fence denies mounts access to the objects in the quota `project`.
    pub fn excludes(&self, project: u32) -> bool {
        self.excludes_clients && (self.projects.is_empty() || self.projects.contains(&project))
    }
}

impl JobFences {
    /// Returns whether the job that owns `fence` has ended in this replica set. Also returns `true`
    /// for a fence that is not in force and is older than the remembered ended jobs.
    pub fn has_lifted(&self, fence: &JobFence) -> bool {
        let is_forgotten = self.lifted.len() >= LIFTED_MAX && fence.number <= self.lifted[0].number;
        self.raised.iter().all(|it| it.id != fence.id)
            && (is_forgotten || self.lifted.iter().any(|it| it.id == fence.id))
    }

    /// Puts `fence` in force, in place of that of an earlier attempt. Fails with EBUSY if its job
    /// has ended, or has a later attempt.
    pub fn raise(&mut self, fence: &JobFence) -> Result<(), FsError> {
        if self.has_lifted(fence)
            || self
                .raised
                .iter()
                .any(|it| it.id == fence.id && it.run > fence.run)
        {
            return Err(FsError::Busy);
        }
        self.raised.retain(|it| it.id != fence.id);
        self.raised.push(fence.clone());
        Ok(())
    }

    /// Removes `fence` and records that its job has ended, so that it cannot be raised later. That
    /// also works if it has not been raised yet.
    pub fn lift(&mut self, fence: &JobFence) {
        self.raised.retain(|it| it.id != fence.id);
        if !self.has_lifted(fence) {
            self.lifted.push(JobFence {
                id: fence.id,
                number: fence.number,
                ..JobFence::default()
            });
            self.lifted.sort_by_key(|it| it.number);
            self.lifted
                .drain(..self.lifted.len().saturating_sub(LIFTED_MAX));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_an_ended_job_nor_an_earlier_attempt_returns() {
        let mut all = JobFences::default();
        let fence = |number: u32, run| JobFence {
            id: number.into(),
            number,
            run,
            ..JobFence::default()
        };
        all.raise(&fence(1, 5)).unwrap();
        (2..200).for_each(|it| all.lift(&fence(it, 0)));
        assert!((1..200).all(|it| all.raise(&fence(it, 4)).is_err()));
        assert_eq!(
            [all.raise(&fence(1, 6)), all.raise(&fence(200, 0))],
            [Ok(()); 2]
        );
        all.lift(&fence(1, 0));
        assert!(all.raise(&fence(1, 7)).is_err());
    }
}
