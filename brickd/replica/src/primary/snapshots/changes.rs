//! Delays a change until everything that it would destroy is saved for the snapshots.
//!
//! A planned change asks [`Snapshots::admit_steps`] under its conflict keys. If the answer is a
//! [`Delay`], it releases the keys, calls [`Snapshots::resolve_delay`], and is planned again.

use std::sync::atomic::Ordering;

use brickd_namespace::keys::{Keys, keys_of};
use brickd_namespace::plan::{Context, OtherSets, PlanError, is_internal};
use brickd_namespace::session_state::SessionTable;
use brickd_snapshots::{History, HistoryError, Need};
use brickd_store::steps::is_memory_only;
use mortar_common::destruction::Site;
use mortar_common::{FsError, Gfid, ProjectId};
use mortar_proto::data::FreeStep;
use mortar_proto::data::change::Step;

use super::barrier::Pass;
use super::{HistoryFailure, Outcome, Saves, Snapshots};

/// Why a change cannot be ordered yet. It must release its conflict keys, and be planned again.
pub enum Delay {
    /// The catalog is not loaded.
    Load,
    /// The barrier holds all changes, or the catalog has changed since the plan.
    Barrier,
    /// The change also needs these conflict keys.
    Keys(Keys),
    /// An old state must be saved first, or the catalog must be changed.
    Need(Need),
    /// The folder with this number can take no more versions, so the change fails.
    FolderFull(u32),
    /// The change fails with this error.
    Failed(PlanError),
}

impl From<HistoryError> for Delay {
    fn from(error: HistoryError) -> Self {
        match error {
            HistoryError::MoreKeys(keys) => Delay::Keys(keys),
            HistoryError::Plan(error) => Delay::Failed(error),
            HistoryError::FolderFull(number) => Delay::FolderFull(number),
            HistoryError::Unreadable(..)
            | HistoryError::Mismatch(..)
            | HistoryError::Corrupt(_)
            | HistoryError::GivenUp(_) => Delay::Failed(FsError::Io.into()),
        }
    }
}

impl Snapshots<'_> {
    /// Checks that the `steps` of a change destroy nothing that a snapshot needs, and amends them.
    /// A new object is stamped with the number of the newest snapshot. A file that a snapshot may
    /// contain is unlinked without being freed.
    ///
    /// Returns the follow-up steps that preserve such files, and a guard that holds off new
    /// snapshots. Keep the guard until all steps are applied. A change that does not concern
    /// snapshots gets no guard.
    pub(in crate::primary) fn admit_steps<'a>(
        self,
        steps: impl Iterator<Item = &'a mut Step>,
        context: &Context<'_>,
    ) -> Result<(Vec<Step>, Option<Pass>), Delay> {
        let mut steps = steps
            .filter(|it| !is_memory_only(it) && !matches!(it, Step::Fsync(_)))
            .peekable();
        // No snapshot shows the unfinished copy of a migrating object.
        if steps.peek().is_none() || context.others.is_some_and(|it| it.migration.is_some()) {
            return Ok((Vec::new(), None));
        }
        let tenure = self.replica.tenure().ok_or(Delay::Load)?;
        if let Some(pass) = Pass::without_snapshots(&tenure)
            && self.state.preceding.load(Ordering::Relaxed) == 0
        {
            return Ok((Vec::new(), Some(pass)));
        }
        let catalog = tenure.snapshots.barrier.catalog().ok_or(Delay::Load)?;
        let born = catalog
            .newest(..)
            .unwrap_or(0)
            .max(self.state.preceding.load(Ordering::Relaxed));
        let mut keeps = Vec::new();
        if born != 0 {
            let history = History::new(context, &catalog, &tenure.snapshots.cache, &[]);
            let mut steps = Vec::from_iter(steps);
            for step in &mut steps {
                history
                    .need_of(step)?
                    .map_or(Ok(()), |it| Err(Delay::Need(it)))?;
                if let Step::Create(create) = step
                    && !create.gfid.is_some_and(is_internal)
                {
                    create.born = born;
                }
            }
            keeps = history.keep_freed(&mut steps)?;
        }
        Ok((
            keeps,
            Some(Pass::for_change(tenure, &catalog).ok_or(Delay::Barrier)?),
        ))
    }

    /// Resolves `delay`, the reason why snapshots hold up a change, for example by saving old data.
    /// Returns the additional conflict keys (request locks) that the change needs. Records the
    /// saved ranges in `saves`. The caller must hold no conflict key.
    pub(in crate::primary) fn resolve_delay(
        self,
        delay: Delay,
        others: Option<OtherSets<'_>>,
        saves: &mut Saves,
    ) -> Outcome<Keys> {
        match delay {
            Delay::Keys(keys) => return Ok(keys),
            Delay::Failed(error) => return Err(error.into()),
            Delay::FolderFull(number) => return Err(self.refuse_for_full_folder(number)),
            Delay::Load => drop(self.catalog()?),
            Delay::Barrier => self
                .replica
                .tenure()
                .iter()
                .for_each(|it| it.snapshots.barrier.wait_while_held()),
            Delay::Need(Need::Join(projects)) => self.edit_catalog(others, |it| {
                it.join(projects);
                Ok(())
            })?,
            Delay::Need(Need::Save(gfid, part)) => {
                match self.save_for_change(others, (gfid, &part), saves) {
                    // The object has migrated. The next plan says so, if that concerns the client.
                    Err(HistoryFailure::Refused(FsError::Stale)) => {}
                    other => other?,
                }
            }
        }
        Ok(Keys::none())
    }

    /// Frees the unlinked `file`, or moves it into the saved snapshot data if a snapshot may
    /// contain it. Does nothing unless `may_free` returns `true` once the file is locked.
    pub(in crate::primary) fn free_orphan(
        self,
        file: Gfid,
        may_free: fn(&SessionTable, Gfid) -> bool,
    ) -> Outcome<()> {
        let free = Step::Free(FreeStep {
            gfid: Some(file),
            lost_path: None,
        });
        let plan = |history: &History<'_>| {
            history.require(keys_of(&free))?;
            // The marker of a file that has a name again is only removed.
            let mut steps = history.keep(file)?;
            Ok(match steps.pop() {
                Some(keep) if self.replica.store.object(file)?.nlink == 0 => (steps, keep),
                Some(_) | None => (Vec::new(), free.clone()),
            })
        };
        self.with_history((None, ProjectId::NONE), plan, |_, (preparations, step)| {
            if !may_free(&self.replica.lock_session_state(), file) {
                return Ok(());
            }
            for preparation in preparations {
                self.replica.order_internal(preparation)?;
            }
            // Under the order lock, this does not depend on the conflict keys.
            let mut step_at = |_| {
                let is_closed = self.replica.lock_session_state().openers(file).is_empty();
                Site::UnlinkedFile
                    .confirm(is_closed, file)
                    .ok()
                    .map(|()| step.clone())
            };
            Ok(self.replica.order_maintenance(&mut step_at, None)?)
        })
    }
}
