//! Finds and ends the opens of the files that a restore replaces.
//!
//! A restore job raises a *fence*, which keeps mounts from the objects that it rewrites. It gives
//! the name of each file that is still open to a copy. Freeing the original then makes every old
//! descriptor fail, even in clients that are silent now.

use std::collections::BTreeSet;

use brickd_namespace::session_state::Reclaim;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::change::Step;
use mortar_proto::data::{FolderList, JobFence, ReleaseStep};

use super::{Outcome, Snapshots};

/// Maximum number of open files that are listed. More would not fit into a reply.
const OPEN_FILES_MAX: usize = 40_000;
/// Maximum number of mounts that are named as the holders of open files.
const HOLDERS_MAX: usize = 20;

impl Snapshots<'_> {
    /// Returns whether a job, such as a restore, bars mounts from the objects in the quota
    /// `project`. Returns `false` while the snapshot catalog is not loaded.
    pub(in crate::primary) fn has_job_fence(self, project: u32) -> bool {
        self.loaded_catalog()
            .is_some_and(|it| it.1.fences.raised.iter().any(|it| it.excludes(project)))
    }

    /// Lists the open files covered by `fence`, a job's ban on access by mounts, and the mounts
    /// that have them open. Fails with EAGAIN while mounts reclaim their opens after a failover,
    /// and with E2BIG if there are too many files.
    pub fn open_files(self, fence: &JobFence) -> Outcome<FolderList> {
        let state = self.replica.lock_session_state();
        if state.reclaim() == Reclaim::Running {
            return Err(FsError::Again.into());
        }
        let sessions = Vec::from_iter(
            state
                .sessions()
                .into_iter()
                .filter_map(|it| state.session_state(it)),
        );
        let mut files = BTreeSet::from_iter(sessions.iter().flat_map(|it| it.opens.clone()));
        drop(state);
        let is_inside = |gfid: &Gfid| match self.replica.store.object(*gfid) {
            Ok(object) => object.is_file() && fence.excludes(object.project),
            Err(_) => self.replica.object_exists(*gfid),
        };
        files.retain(is_inside);
        if files.len() > OPEN_FILES_MAX {
            return Err(FsError::TooBig.into());
        }
        let holders = sessions
            .iter()
            .filter(|it| it.opens.iter().any(|it| files.contains(it)))
            .take(HOLDERS_MAX);
        Ok(FolderList {
            holders: holders
                .map(|it| format!("{}:{}", it.host, it.mount_point))
                .collect(),
            open_files: files.into_iter().collect(),
            ..FolderList::default()
        })
    }

    /// Ends the sessions of all mounts, with their opens and locks. Fails with EBUSY if `fence`,
    /// the requesting job's ban on access by mounts, is no longer in force, and with EAGAIN if a
    /// session is left.
    pub fn evict_mounts(self, fence: &JobFence) -> Outcome<()> {
        if !self.catalog()?.fences.raised.contains(fence) {
            return Err(FsError::Busy.into());
        }
        let state = self.replica.lock_session_state();
        let mounts = Vec::from_iter(
            state
                .sessions()
                .into_iter()
                .filter(|it| !state.is_inter_set_session(*it)),
        );
        drop(state);
        self.replica.sessions().suspend(&mounts);
        self.replica
            .sessions()
            .evict(&mounts)
            .then_some(())
            .ok_or(FsError::Again.into())
    }

    /// Ends the opens and locks of the unlinked files covered by `fence`, a job's ban on access by
    /// mounts, and frees those files. Fails with EBUSY if `fence` is no longer in force.
    pub fn revoke_opens(self, fence: &JobFence) -> Outcome<()> {
        if !self.catalog()?.fences.raised.contains(fence) {
            return Err(FsError::Busy.into());
        }

        for file in self.open_files(fence)?.open_files {
            let sessions = self.replica.lock_session_state().openers(file);
            for session in sessions {
                let release = Step::Release(ReleaseStep {
                    session: session.0,
                    gfid: Some(file),
                });
                self.replica
                    .run_internal_step(&release, |it| it.is_orphan(file))?;
            }
            // The opens that mounts have made under a lease end too.
            self.free_orphan(file, |it, file| {
                it.is_orphan(file) && it.openers(file).is_empty()
            })?;
        }
        Ok(())
    }
}
