//! The primary's part in snapshots. [`brickd_snapshots`] decides what to save and returns it as
//! steps. This module takes the conflict keys, repairs unreadable input, and replicates those
//! steps.
//!
//! A replica set stores each snapshot in a *folder*. Before an object first changes after a
//! snapshot, its old state is saved there as a *version*. All that is saved is the *history*. The
//! *catalog* lists the folders with their states, and the fences of restore jobs. A primary loads
//! it once per tenure.
//!
//! | module | job |
//! |---|---|
//! | this one | loads and edits the catalog; runs the plans that read or change the history |
//! | [`barrier`] | pauses changes while a snapshot is taken, so that all sets show the same moment |
//! | [`changes`] | delays a change until everything that it would destroy is saved |
//! | [`saves`] | does that saving, also on a full disk, and undoes it if the change is refused |
//! | [`open_files`] | ends the opens of the files that a restore replaces |

mod barrier;
mod changes;
mod open_files;
mod saves;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use brickd_namespace::keys::{Key, Keys, Mode, keys_of_all};
use brickd_namespace::lease_table::{Author, broken_by};
use brickd_namespace::plan::{OtherSets, PlanError};
use brickd_snapshots::{Cache, Catalog, History, HistoryError, Round, Unchecked};
use brickd_store::brick::BrickError;
use mortar_common::history::HistoryName;
use mortar_common::{FsError, Gfid, ProjectId};
use mortar_proto::data::FsyncStep;
use mortar_proto::data::change::Step;
use mortar_sys::now_ms;
use tracing::warn;

use super::order::ChangeError;
use super::scrub::{ScrubError, Verifier};
use super::serve::{NotServed, error_result};
use crate::{Replica, Tenure};

pub(super) use barrier::Pass;
pub(super) use changes::Delay;
pub(super) use saves::Saves;

/// The name of the local record that [`Snapshots::distrust_history`] writes. While it is set, all
/// folders must be marked as damaged before they are used.
const DISTRUST_RECORD: &str = "snapshots-damaged";
/// A range that is unreadable after this many repairs counts as lost.
const REPAIRS_MAX: usize = 4;
/// The number of 4 KiB pages in a block, the unit in which file data is saved.
const PAGES_PER_BLOCK: u64 = 16;
/// Minimum time between two warnings that the replicas of a version differ. Every retry would warn
/// again otherwise.
const WARNING_INTERVAL_MS: u64 = 600_000;

/// The state for snapshots that a replica keeps in every role.
#[derive(Default)]
pub(crate) struct SnapshotState {
    /// The number of the newest snapshot from before this replica set was added, or 0.
    preceding: AtomicU32,
}

/// The state for snapshots that ends with a primary's tenure.
#[derive(Default)]
pub(super) struct SnapshotTenure {
    barrier: barrier::Barrier,
    /// What was read from the history, and the notes that are kept only in memory.
    cache: Arc<Cache>,
    /// The number of the last folder that was logged as full.
    full_folder: AtomicU32,
    /// When a version that differs between the replicas may be reported again.
    next_warning_ms: AtomicU64,
}

/// Why reading or changing the history of a replica set has failed.
#[derive(Debug)]
pub enum HistoryFailure {
    /// The request fails with this error.
    Refused(FsError),
    /// The request must be sent again.
    NotServed(NotServed),
}

impl From<FsError> for HistoryFailure {
    fn from(error: FsError) -> Self {
        HistoryFailure::Refused(error)
    }
}

impl From<NotServed> for HistoryFailure {
    fn from(status: NotServed) -> Self {
        HistoryFailure::NotServed(status)
    }
}

impl From<PlanError> for HistoryFailure {
    fn from(error: PlanError) -> Self {
        let errno = error.fs_error();
        error_result(error).map_or_else(Self::from, |_| errno.into())
    }
}

impl From<BrickError> for HistoryFailure {
    fn from(error: BrickError) -> Self {
        PlanError::from(error).into()
    }
}

impl From<ChangeError> for HistoryFailure {
    fn from(error: ChangeError) -> Self {
        match error {
            ChangeError::NoSpace => FsError::NoSpace.into(),
            ChangeError::Declined(error) => error.into(),
            other => NotServed::from(other).into(),
        }
    }
}

type Outcome<T> = Result<T, HistoryFailure>;

/// Returns the conflict key (request lock) that is held while the snapshot catalog is loaded or
/// changed.
fn catalog_key() -> Keys {
    let mut keys = Keys::none();
    keys.add(Key::Object(Gfid::HISTORY), Mode::Change);
    keys
}

/// The part of a replica that takes snapshots, and saves what they need before a change.
#[derive(Clone, Copy)]
pub struct Snapshots<'a> {
    replica: &'a Replica,
    state: &'a SnapshotState,
}

impl Replica {
    /// Returns the handle for taking snapshots, and for saving an object's old state before a
    /// change.
    pub fn snapshots(&self) -> Snapshots<'_> {
        Snapshots {
            replica: self,
            state: &self.snapshot_state,
        }
    }
}

impl Snapshots<'_> {
    /// Sets the number of the newest snapshot that was taken before this replica set was added. New
    /// objects are stamped with at least that number, because that snapshot does not contain them.
    pub fn set_preceding(self, number: u32) {
        self.state.preceding.store(number, Ordering::Relaxed);
    }

    /// Durably records that this brick is about to serve although it was restored or out of sync.
    /// Its files may be from different moments. So its checksums are no longer trusted, and the
    /// next load of the snapshot catalog marks the saved data of all snapshots as damaged.
    pub(crate) fn distrust_history(self) -> Result<(), BrickError> {
        self.replica
            .store
            .digests()
            .map_or(Ok(()), |it| it.doubt_everything())?;
        match self.replica.object_exists(Gfid::HISTORY) {
            true => self
                .replica
                .store
                .replace_records(DISTRUST_RECORD, &[vec![1]]),
            false => Ok(()),
        }
    }

    /// Marks the snapshots as damaged now, if [`Self::distrust_history`] has asked for that. A heal
    /// copies those marks to the other replicas, but not the request.
    pub(crate) fn apply_distrust(self) -> Outcome<()> {
        if !self.replica.store.read_records(DISTRUST_RECORD)?.is_empty() {
            self.catalog()?;
        }
        Ok(())
    }

    /// Returns the factor by which a small write may need more space than its own size. With a
    /// snapshot, a write of one page first saves a whole block.
    pub(super) fn write_amplification(self) -> u64 {
        if self
            .loaded_catalog()
            .is_some_and(|it| it.1.newest(..).is_some())
        {
            PAGES_PER_BLOCK
        } else {
            1
        }
    }

    /// Returns the primary's cache of saved snapshot data, or `None` if this replica is not
    /// primary.
    pub fn cache(self) -> Option<Arc<Cache>> {
        self.replica
            .tenure()
            .map(|it| Arc::clone(&it.snapshots.cache))
    }

    /// Returns whether disk space is about to be freed from deleted files that are kept for
    /// snapshots, by dropping the blocks that no snapshot shows. Never true while the replica
    /// serves without quorum.
    pub(super) fn is_trimming(self) -> bool {
        self.cache().is_some_and(|it| it.trims.is_busy()) && !self.replica.is_standalone()
    }

    /// Returns ENOSPC for a change that must first save an object's old state for snapshot
    /// `number`, whose directory is full. Logs a warning unless the last one was about the same
    /// snapshot.
    fn refuse_for_full_folder(self, number: u32) -> HistoryFailure {
        let is_new =
            |it: Arc<Tenure>| it.snapshots.full_folder.swap(number, Ordering::Relaxed) != number;
        if self.replica.tenure().is_some_and(is_new) {
            warn!(
                "the directory that stores the data of snapshot {number} cannot take more files, \
                 so changes to files in that snapshot fail with ENOSPC. Delete that snapshot, or \
                 take a new one, which gets its own directory"
            );
        }
        FsError::NoSpace.into()
    }

    /// Returns the state of the current term as primary, and the snapshot catalog. Returns `None`
    /// unless this replica is primary and has loaded the catalog.
    fn loaded_catalog(self) -> Option<(Arc<Tenure>, Arc<Catalog>)> {
        let tenure = self.replica.tenure()?;
        tenure.snapshots.barrier.catalog().map(|it| (tenure, it))
    }

    /// Returns the catalog of this replica set's snapshots. The first call in each term as primary
    /// locks the catalog and loads it from the brick, so the caller must hold no conflict key
    /// (request lock).
    pub fn catalog(self) -> Outcome<Arc<Catalog>> {
        if let Some((_, catalog)) = self.loaded_catalog() {
            return Ok(catalog);
        }
        let _guard = self.replica.lock_keys(catalog_key());
        let tenure = self.replica.tenure();
        self.replica.wait_until_readable()?;
        let tenure = tenure.ok_or_else(|| NotServed::not_ready("the primary is taking over"))?;
        if let Some(catalog) = tenure.snapshots.barrier.catalog() {
            return Ok(catalog);
        }
        let stored = Catalog::load(&(&*self.replica.store as &dyn brickd_store::brick::Store))?;
        let mut catalog = stored.clone();
        if stored != Catalog::default()
            && !self.replica.store.read_records(DISTRUST_RECORD)?.is_empty()
        {
            catalog.damage();
            let steps = self
                .replica
                .with_internal_context(&Keys::none(), None, |it| catalog.steps_from(&stored, it))?;
            if !steps.is_empty() {
                warn!(
                    "marking the snapshots of this replica set as damaged: a restored or outdated \
                     brick has begun to serve, so their saved data cannot be trusted"
                );
            }
            steps
                .into_iter()
                .try_for_each(|it| self.replica.order_internal(it).map(drop))?;
            self.replica.store.replace_records(DISTRUST_RECORD, &[])?;
        }
        if catalog.numbers(..).next().is_some() {
            // The last primary may have died between writing a commit mark and syncing it.
            self.sync_bricks()?;
        }
        Ok(tenure.snapshots.barrier.install(catalog))
    }

    /// Flushes the whole brick of every in-sync replica to disk. The flush is replicated like a
    /// change; returns its sequence number.
    fn sync_bricks(self) -> Result<u64, ChangeError> {
        self.replica.order_internal(Step::Fsync(FsyncStep {
            gfid: Some(Gfid::HISTORY),
            data_only: false,
            whole_brick: true,
        }))
    }

    /// Applies `edit` to the snapshot catalog: first durably on all in-sync replicas, then in
    /// memory. `edit` may run several times. `others` gives the state of the volume's other replica
    /// sets.
    pub fn edit_catalog(
        self,
        others: Option<OtherSets<'_>>,
        edit: impl Fn(&mut Catalog) -> Result<(), FsError>,
    ) -> Outcome<()> {
        let plan = |history: &History<'_>| {
            history.require(catalog_key())?;
            let mut catalog = history.catalog.clone();
            edit(&mut catalog)?;
            let steps = catalog.steps_from(history.catalog, history.context)?;
            history.require(keys_of_all(&steps, None))?;
            Ok((catalog, steps))
        };
        self.with_history(
            (others, ProjectId::NONE),
            plan,
            |tenure, (catalog, steps)| {
                if steps.is_empty() {
                    return Ok(());
                }
                let _recalled = self
                    .replica
                    .leases()
                    .recall(broken_by(&steps), Author::Server);
                let ordered = steps
                    .into_iter()
                    .try_for_each(|it| self.replica.order_internal(it).map(drop));
                match ordered {
                    Ok(()) => drop(tenure.snapshots.barrier.install(catalog)),
                    Err(_) => tenure.snapshots.barrier.unload(),
                }
                Ok(ordered?)
            },
        )
    }

    /// Runs `read` on the saved snapshot data, and returns its result. `read` is run again whenever
    /// it asks for more conflict keys (request locks) or for the repair of a range. It sees only
    /// the quota project `confined_to`, unless that is [`ProjectId::NONE`].
    pub fn read_history<T>(
        self,
        others: Option<OtherSets<'_>>,
        confined_to: ProjectId,
        mut read: impl FnMut(&History<'_>) -> brickd_snapshots::Result<T>,
    ) -> Outcome<T> {
        // Another replica may have an intact copy, so a reader does not give up the version.
        let plan = |history: &History<'_>| {
            read(history).map_err(|it| match it {
                HistoryError::Corrupt(_) => {
                    warn!("{it}");
                    FsError::Io.into()
                }
                other => other,
            })
        };
        self.with_history((others, confined_to), plan, |_, found| Ok(found))
    }

    /// Changes the saved snapshot data in bounded batches of steps (rounds). Each batch is planned
    /// and replicated under its own locks, so that clients can proceed in between.
    ///
    /// `plan` builds one batch from a cursor: first 0, then [`Round::next`] of the previous batch.
    /// The work ends when a batch returns no cursor.
    pub fn run_rounds(
        self,
        others: Option<OtherSets<'_>>,
        plan: impl Fn(&History<'_>, u64) -> brickd_snapshots::Result<Round>,
    ) -> Outcome<()> {
        let mut cursor = Some(0);
        let mut verifier = Verifier::default();
        while let Some(at) = cursor {
            let plan = |history: &History<'_>| {
                // The heal would then overwrite or free what an offline replica may have intact.
                if !history.lost.is_empty()
                    && !self.replica.is_fully_replicated()
                    && !mortar_sys::is_planted("save-loss-while-degraded")
                {
                    return Err(FsError::Io.into());
                }
                for (gfid, range) in history.lost {
                    warn!(%gfid, ?range, "no replica can read this range, so it returns EIO in the snapshots that contain it");
                }
                plan(history, at).and_then(|round| {
                    history
                        .require(keys_of_all(round.steps.iter().map(|it| &it.0), None))
                        .map(|()| round)
                })
            };
            cursor = self.with_history((others, ProjectId::NONE), plan, |tenure, round| {
                if !round.steps.is_empty() {
                    self.confirm_entries(&round.unchecked, &mut verifier, tenure)?;
                }
                let _charge = self.replica.space().charge(round.space());
                round.steps.into_iter().try_for_each(|(step, payload)| {
                    self.replica.order_with_payload(step, payload).map(drop)
                })?;
                Ok(round.next)
            })?;
        }
        Ok(())
    }

    /// Checks that all in-sync replicas agree on `entries`: metadata of saved snapshot blocks that
    /// has no checksum, and on which the next steps rely. Fails with EAGAIN if the replicas differ,
    /// or cannot be compared now. Succeeds if the set has only one brick, because nothing could
    /// correct it.
    fn confirm_entries(
        self,
        entries: &Unchecked,
        verifier: &mut Verifier,
        tenure: &Tenure,
    ) -> Result<(), FsError> {
        for (version, range) in &entries.ranges {
            match verifier.compare(self.replica, *version, range.clone()) {
                Ok(Some(true)) => {}
                Ok(None)
                    if !entries.needs_second_replica
                        || self.replica.partner_bricks().is_empty() => {}
                Ok(None) | Err(_) => return Err(FsError::Again),
                Ok(Some(false)) => {
                    let next_ms = &tenure.snapshots.next_warning_ms;
                    if now_ms() >= next_ms.load(Ordering::Relaxed) {
                        next_ms.store(now_ms() + WARNING_INTERVAL_MS, Ordering::Relaxed);
                        warn!(
                            gfid = %version,
                            "cannot free snapshot space: the replicas of a saved snapshot file in \
                             .mortar-history differ; run 'mortar volume check'"
                        );
                    }
                    return Err(FsError::Again);
                }
            }
        }
        Ok(())
    }

    /// Runs `plan` on the saved snapshot data until it succeeds, then runs `execute` with its
    /// result under the same request locks.
    ///
    /// After a failed attempt, removes the obstacle that `plan` reported. A missing lock is
    /// acquired. An unreadable or corrupt range is repaired from another replica or, failing that,
    /// reported to the next attempt as lost. A file of saved state that is corrupt beyond repair is
    /// marked as lost.
    fn with_history<P, T>(
        self,
        (others, confined_to): (Option<OtherSets<'_>>, ProjectId),
        mut plan: impl FnMut(&History<'_>) -> brickd_snapshots::Result<P>,
        execute: impl FnOnce(&Tenure, P) -> Outcome<T>,
    ) -> Outcome<T> {
        let mut keys = Keys::none();
        let mut repaired = Vec::<(Gfid, Range<u64>)>::new();
        let mut lost = Vec::new();
        loop {
            let guard = self.replica.lock_keys(keys.clone());
            let Some((tenure, catalog)) = self.loaded_catalog() else {
                drop(guard);
                self.catalog()?;
                continue;
            };
            let planned = self
                .replica
                .with_internal_context(&keys, others, |context| {
                    let context = &brickd_namespace::plan::Context {
                        confined_to,
                        ..context.clone()
                    };
                    plan(&History::new(
                        context,
                        &catalog,
                        &tenure.snapshots.cache,
                        &lost,
                    ))
                });
            let error = match planned {
                Ok(planned) => return execute(&tenure, planned),
                Err(error) => error,
            };
            drop(guard);
            let mut repair_or_lose = |bad, repair: &dyn Fn() -> Result<bool, ScrubError>| {
                let is_repaired = repaired.iter().filter(|it| **it == bad).count() < REPAIRS_MAX
                    && repair().map_err(|it| NotServed::not_ready(it.to_string()))?;
                if is_repaired {
                    repaired.push(bad)
                } else {
                    lost.push(bad)
                }
                Outcome::Ok(is_repaired)
            };
            match error {
                HistoryError::Plan(error) => return Err(error.into()),
                HistoryError::FolderFull(number) => return Err(self.refuse_for_full_folder(number)),
                HistoryError::MoreKeys(more) => keys = keys.union(&more),
                HistoryError::Unreadable(gfid, range) => {
                    let repair = || {
                        Ok(self
                            .replica
                            .scrubs()
                            .read_and_repair(gfid, range.clone())?
                            .is_some())
                    };
                    repair_or_lose((gfid, range.clone()), &repair)?;
                }
                HistoryError::Mismatch(_, gfid, ref ranges) => {
                    // Another request may have repaired it already, so the next read decides.
                    let repair = || {
                        let mut verifier = Verifier::default();
                        let mut ranges = ranges.iter().cloned();
                        ranges.try_for_each(|it| verifier.verify(self.replica, gfid, it, None))?;
                        Ok(true)
                    };
                    if !repair_or_lose((gfid, ranges.last().cloned().unwrap_or_default()), &repair)?
                    {
                        warn!(
                            "snapshot data on this brick is damaged ({error}) and cannot be \
                             repaired from another replica: run 'mortar volume check'"
                        );
                    }
                }
                HistoryError::Corrupt(name) => {
                    warn!(
                        "snapshot data cannot be recovered ({error}): the affected file or \
                         directory returns EIO in that snapshot and in older ones"
                    );
                    self.give_up_version(others, name)?;
                    // Its new mark is readable.
                    lost.clear();
                }
                HistoryError::GivenUp(_) => return Err(FsError::Io.into()),
            }
        }
    }

    /// Marks `name`, a corrupt file with an object's saved state for a snapshot, as lost, so that
    /// its readers fail with EIO.
    fn give_up_version(self, others: Option<OtherSets<'_>>, name: HistoryName) -> Outcome<()> {
        self.run_rounds(others, |it, _| it.give_up(name))
    }

    /// Durably marks all snapshots of this replica set as damaged, because objects may have changed
    /// without their old state being saved.
    pub fn damage_folders(self) -> Outcome<()> {
        self.edit_catalog(None, |it| {
            it.damage();
            Ok(())
        })
    }
}
