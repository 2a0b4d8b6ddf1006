//! Serves the requests for snapshots, and frees the saved data of deleted ones.

mod copying;
mod trimming;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{OnceLock, Weak};
use std::time::Duration;

use brickd_namespace::plan::{OtherSets, ReserveUse, error_reply};
use brickd_replica::{Executed, HistoryFailure, NotServed, Operation};
use brickd_snapshots::{Catalog, History, Part, files_in, read_folder};
use brickd_store::brick::EntrySearch;
use mortar_common::history::HistoryName;
use mortar_common::{FsError, Gfid, ProjectId};
use mortar_proto::data::FolderState::{FolderCut, FolderDamaged, FolderPending, FolderReady};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::result::Ok as Answer;
use mortar_proto::data::{self, DiskSpace, FolderList, Op, Request, SnapshotAction, SnapshotOrder};
use mortar_proto::registry::{Snapshot, Volume};
use mortar_proto::snapshots::READ_WINDOW_MS;
use mortar_sys::{Mutex, now_ms};
use prost::Message;

pub use self::copying::Verifiers;
use crate::Distributor;
use crate::core::recovery::{self, IntentKind};
use crate::core::{list_entries, migration, other_sets};

const TICK: Duration = Duration::from_millis(500);
/// The pause after a pass that could not free all files of a deleted snapshot.
const RETRY_MS: u64 = 3_000;
/// The minimum interval between two measurements of the snapshots' space. It is longer where
/// measuring would otherwise take more than one part in [`MEASURE_SHARE`] of the time.
const MEASURE_INTERVAL_MS: u64 = 60_000;
const MEASURE_SHARE: u64 = 100;
/// The space that a new snapshot needs: its folder, the directory of all folders, and the saved
/// attributes of the root.
const FOLDER_SPACE: DiskSpace = DiskSpace {
    bytes: 32 << 10,
    objects: 5,
};
/// How long the last phase of taking a snapshot may spend on saving link counts. The deferred
/// unlinks save the rest themselves.
const LINK_COUNTS_MS_MAX: u64 = 2_000;
/// One request that searches for the entries of files examines this many at a time, and returns
/// after about this long.
const FIND_ENTRIES: usize = 20_000;
const FIND_MS: u64 = 1_000;

/// The state of the background work that measures snapshots and frees their unneeded data. The work
/// starts with the volume's first snapshot.
#[derive(Default)]
pub struct Reclaimer {
    timer: OnceLock<()>,
    is_busy: AtomicBool,
    paused_until_ms: AtomicU64,
    measure_at_ms: AtomicU64,
    /// The space of each snapshot, by id.
    measured: Mutex<BTreeMap<u64, u64>>,
    /// When each snapshot folder was last read, by id. Only those within `READ_WINDOW_MS` are kept.
    read_at_ms: Mutex<BTreeMap<u64, u64>>,
    trimmer: trimming::Trimmer,
}

/// Returns the share of the disk's reserve (space withheld from ordinary writes) that taking
/// `snapshot` may use.
fn reserve_for(snapshot: &Snapshot) -> ReserveUse {
    match snapshot.round {
        Some(_) if mortar_sys::is_planted("no-reserve-for-rounds") => ReserveUse::Removal,
        Some(_) => ReserveUse::Round,
        None => ReserveUse::Snapshot,
    }
}

impl Distributor {
    /// Updates this replica set with the registry's state of the snapshots, restores and
    /// geo-replication role of `volume`.
    pub fn set_snapshots(&self, volume: &Volume) {
        self.gate.is_closed.store(
            volume.running_restores().any(|it| it.stops_volume),
            Ordering::SeqCst,
        );
        self.gate
            .is_secondary
            .store(volume.as_secondary().is_some(), Ordering::SeqCst);
        let earlier = volume
            .all_snapshots()
            .iter()
            .rfind(|it| it.alias_of.is_none() && !it.sets.contains(&self.index().0));
        self.replica
            .snapshots()
            .set_preceding(earlier.map_or(0, |it| it.number));
        volume.snapshots.iter().for_each(|_| self.start_reclaimer());
    }

    /// Returns the last measured space of each snapshot in this replica set, by id.
    pub fn snapshot_bytes(&self) -> BTreeMap<u64, u64> {
        self.reclaimer.measured.lock().clone()
    }

    /// Returns the ids of the snapshot folders that have been read lately.
    fn folders_being_read(&self) -> Vec<u64> {
        let mut all = self.reclaimer.read_at_ms.lock();
        all.retain(|_, at_ms| now_ms() < *at_ms + READ_WINDOW_MS);
        all.keys().copied().collect()
    }

    /// Searches for the live directory entries of the objects that `order` names, for a bounded
    /// time.
    fn find_entries(&self, order: &SnapshotOrder) -> data::FoundEntries {
        let mut search = EntrySearch {
            objects: order.gfids.clone(),
            directories: order.directories.clone(),
        };
        let (mut entries, until_ms) = (Vec::new(), now_ms() + FIND_MS);
        loop {
            entries.extend(self.replica.store().find_entries(&mut search, FIND_ENTRIES));
            if search.directories.is_empty() || now_ms() >= until_ms {
                let directories = search.directories;
                return data::FoundEntries {
                    entries,
                    directories,
                };
            }
        }
    }

    /// Adds to each folder of `list` whose id is in `doomed` the space that deleting it would free:
    /// alone, and together with the others in `doomed`.
    fn add_gains(
        &self,
        mut list: FolderList,
        doomed: &[u64],
    ) -> Result<FolderList, HistoryFailure> {
        let is_doomed = |it: &data::Folder| doomed.contains(&it.id());
        let numbers = list.folders.iter().filter(|it| is_doomed(it));
        let numbers = BTreeSet::from_iter(numbers.map(data::Folder::number));
        let catalog = self.replica.snapshots().catalog()?;
        for folder in list.folders.iter_mut().filter(|it| is_doomed(it)) {
            let (mut alone, mut together) = (0, 0);
            match catalog.newest(..folder.number()) {
                None => (alone, together) = (folder.bytes, folder.bytes),
                Some(_) => {
                    for file in files_in(self.store(), folder.number()) {
                        let gains = self.gains_of(file?.0, &numbers)?;
                        (alone, together) = (alone + gains.0, together + gains.1);
                    }
                }
            }
            (folder.freed_alone, folder.freed_together) = (Some(alone), Some(together));
        }
        Ok(list)
    }

    /// Returns the bytes of the saved file `name` that are freed by deleting only its snapshot, and
    /// by deleting all snapshots with the numbers `doomed`.
    fn gains_of(
        &self,
        name: HistoryName,
        doomed: &BTreeSet<u32>,
    ) -> Result<(u64, u64), HistoryFailure> {
        let read =
            |it: &History<'_>| Ok((it.gain(name, &BTreeSet::new())?, it.gain(name, doomed)?));
        let snapshots = self.replica.snapshots();
        match self.with_other_sets(|others| snapshots.read_history(others, ProjectId::NONE, read)) {
            // The file is migrating, or damaged.
            Err(HistoryFailure::Refused(_)) => Ok((0, 0)),
            gains => gains,
        }
    }

    fn folders(&self) -> Result<FolderList, HistoryFailure> {
        Ok(FolderList {
            being_read: self.folders_being_read(),
            epoch: self.epoch(),
            damaged: self.replica.damaged_files().live_files(),
            ..self.replica.snapshots().catalog()?.list(self.index().0)
        })
    }

    fn measure(&self) -> Result<FolderList, HistoryFailure> {
        self.verifiers.clear();
        let (mut list, began_ms) = (self.folders()?, now_ms());
        for folder in &mut list.folders {
            for file in files_in(self.store(), folder.number()) {
                folder.bytes += file?.1.blocks * 512;
            }
        }
        *self.reclaimer.measured.lock() =
            list.folders.iter().map(|it| (it.id(), it.bytes)).collect();
        self.reclaimer.measure_at_ms.store(
            now_ms() + MEASURE_INTERVAL_MS.max((now_ms() - began_ms) * MEASURE_SHARE),
            Ordering::Relaxed,
        );
        Ok(list)
    }

    /// Returns whether the volume is known to have, or to have had, a snapshot.
    pub(crate) fn knows_snapshots(&self) -> bool {
        self.reclaimer.timer.get().is_some()
    }

    /// Executes `operation` if it is a snapshot read or command, and returns `None` for other
    /// operations. It also refuses a mount's request to mark a range as lost, which only jobs may
    /// send.
    pub(crate) fn serve_snapshots(
        &self,
        operation: &Operation<'_>,
        output: &mut Vec<u8>,
    ) -> Option<Result<Executed, NotServed>> {
        let mut objects = Vec::new();
        let outcome = if let Some(OpKind::SnapshotRead(read)) = &operation.op.op {
            let confined_to = ProjectId(operation.request.confined_to);
            let verified = if operation.request.for_set {
                self.verify_for_copy(read)
            } else {
                Ok(())
            };
            verified
                .and_then(|()| {
                    self.with_other_sets(|others| {
                        self.replica
                            .snapshots()
                            .read_history(others, confined_to, |it| it.read(read, output))
                    })
                })
                .inspect(|_| _ = self.reclaimer.read_at_ms.lock().insert(read.id, now_ms()))
                .map(Some)
        } else if let Some(OpKind::SnapshotOrder(order)) = &operation.op.op {
            self.obey(order, &mut objects)
        } else if matches!(&operation.op.op, Some(OpKind::Fallocate(it)) if it.lose)
            && !operation.request.for_set
        {
            Err(FsError::NotPermitted.into())
        } else {
            return None;
        };
        Some(match outcome {
            Ok(ok) => Ok(Executed::unconfirmed(data::Result {
                ok,
                objects,
                ..data::Result::default()
            })),
            Err(HistoryFailure::Refused(error)) => Ok(Executed::unconfirmed(error_reply(error))),
            Err(HistoryFailure::NotServed(status)) => Err(status),
        })
    }

    pub(crate) fn with_other_sets<T>(&self, work: impl FnOnce(Option<OtherSets<'_>>) -> T) -> T {
        let (layout, op, request) = (self.layout(), Op::default(), Request::default());
        work(other_sets(
            self,
            layout.as_deref(),
            &Operation::internal(&op, &request),
            &[],
        ))
    }

    pub(crate) fn edit_catalog(&self, edit: impl Fn(&mut Catalog)) -> Result<(), HistoryFailure> {
        self.try_edit_catalog(|it| {
            edit(it);
            Ok(())
        })
    }

    fn try_edit_catalog(
        &self,
        edit: impl Fn(&mut Catalog) -> Result<(), FsError>,
    ) -> Result<(), HistoryFailure> {
        self.start_reclaimer();
        self.with_other_sets(|others| self.replica.snapshots().edit_catalog(others, edit))
    }

    /// Executes the snapshot command `order` in this replica set, and returns its reply, if it has
    /// one. The results of a search for objects go into `objects`.
    fn obey(
        &self,
        order: &SnapshotOrder,
        objects: &mut Vec<data::Object>,
    ) -> Result<Option<Answer>, HistoryFailure> {
        let (replica, this) = (&self.replica, self.index().0);
        let (snapshot, folders) = (
            order
                .snapshot
                .as_ref()
                .filter(|it| it.number != 0)
                .ok_or(FsError::Invalid),
            order.folders.as_ref().ok_or(FsError::Invalid),
        );
        let delete = |states: &[_]| {
            let snapshot = snapshot?;
            replica.snapshots().end_barrier(snapshot.number);
            self.edit_catalog(|it| it.delete(snapshot, states))
        };
        let fence = order.fence.as_ref().ok_or(FsError::Invalid);
        let answer = |list: FolderList| Ok(Some(Answer::Bytes(list.encode_to_vec().into())));
        match order.action() {
            SnapshotAction::SnapshotList => return answer(self.folders()?),
            SnapshotAction::SnapshotMeasure => {
                return answer(self.add_gains(self.measure()?, &order.doomed)?);
            }
            SnapshotAction::SnapshotFind => {
                let found = self.find_entries(order).encode_to_vec();
                return Ok(Some(Answer::Bytes(found.into())));
            }
            SnapshotAction::SnapshotHolders => {
                return answer(replica.snapshots().open_files(fence?)?);
            }
            SnapshotAction::SnapshotCount => return answer(self.folders_with_counters()?),
            SnapshotAction::SnapshotPage => {
                let page = order.page.as_ref().ok_or(FsError::Invalid)?;
                return Ok(Some(Answer::Readdir(read_folder(self.store(), page)?)));
            }
            SnapshotAction::SnapshotLocate => *objects = self.locate_objects(&order.gfids)?,
            // On a standalone replica, any change would count as divergence in a split-brain.
            _ if self.is_standalone() => return Err(FsError::SetDown.into()),
            SnapshotAction::SnapshotFence => {
                self.try_edit_catalog(|it| it.fences.raise(fence?))?;
                self.gate.drain()?;
                if fence?.excludes_clients {
                    replica.write_leases().flush_all();
                    replica.leases().revoke_all();
                    replica.delegations().end_behind(fence?)?;
                }
                // A rename of an earlier attempt must not complete behind the back of this one.
                if fence?.is_secondary && self.must_finish_renames()? {
                    return Err(FsError::Again.into());
                }
            }
            SnapshotAction::SnapshotEvict => replica.snapshots().evict_mounts(fence?)?,
            SnapshotAction::SnapshotRescue => self.request_quarantine_scan(),
            SnapshotAction::SnapshotLift => {
                self.try_edit_catalog(|it| fence.map(|fence| it.fences.lift(fence)))?
            }
            SnapshotAction::SnapshotRevoke => {
                replica.snapshots().revoke_opens(fence?)?;
                return answer(replica.snapshots().open_files(fence?)?);
            }
            SnapshotAction::SnapshotAdopt => {
                self.try_edit_catalog(|it| folders.map(|known| it.adopt(known, this)))?
            }
            SnapshotAction::SnapshotArrive => {
                replica
                    .snapshots()
                    .read_history(None, ProjectId::NONE, |it| it.check_folders())?;
                self.try_edit_catalog(|it| it.admit(folders?, this))?
            }

            SnapshotAction::SnapshotPrepare => {
                self.finish_unlinks(snapshot?);
                let reserve = reserve_for(snapshot?);
                crate::core::inspect(self, &Default::default(), |it| {
                    it.check_reserve(reserve, FOLDER_SPACE)
                })?;
                self.try_edit_catalog(|it| it.prepare(snapshot?))?;
                replica.snapshots().note_unnamed_files(snapshot?.number);
                // An unreachable writer would outlast the barrier.
                replica.write_leases().flush_all();
                replica.delegations().flush_change_logs()?;
            }
            SnapshotAction::SnapshotQuiesce => {
                recovery::check_oldest_unlinks(self)?;
                replica.snapshots().quiesce(snapshot?.number)?
            }
            SnapshotAction::SnapshotHold => {
                replica.snapshots().hold(snapshot?.number)?;
                if self.must_finish_renames()? {
                    return Err(FsError::Busy.into());
                }
            }
            SnapshotAction::SnapshotCut => replica.snapshots().cut(snapshot?)?,
            SnapshotAction::SnapshotSeal => {
                self.save_root(snapshot?)?;
                self.save_link_counts(snapshot?);
                replica.snapshots().seal(snapshot?)?
            }
            SnapshotAction::SnapshotAbort => delete(&[FolderPending, FolderCut])?,
            SnapshotAction::SnapshotDelete => {
                delete(&[FolderPending, FolderCut, FolderReady, FolderDamaged])?
            }
        }
        Ok(None)
    }

    /// Returns whether renames between replica sets are incomplete. If so, it asks the background
    /// recovery to complete them.
    fn must_finish_renames(&self) -> Result<bool, HistoryFailure> {
        let has_intents =
            !list_entries(self, Gfid::RENAME_INTENTS, Gfid::RENAME_INTENTS)?.is_empty();
        if has_intents {
            self.recovery.request(IntentKind::Rename);
        }
        Ok(has_intents)
    }

    /// Saves the root directory's attributes for the new `snapshot`, if this replica set stores the
    /// root. That cannot wait for a change: Mortar's own entries in the root change its times
    /// without a save.
    fn save_root(&self, snapshot: &Snapshot) -> Result<(), HistoryFailure> {
        if self
            .layout()
            .is_some_and(|it| it.home_of(Gfid::ROOT) != self.index())
        {
            return Ok(());
        }
        self.save_header(Gfid::ROOT, reserve_for(snapshot))
    }

    /// Saves the link counts that mounts saw when `snapshot` was taken, for the files that have
    /// further links on the brick because of deferred unlinks.
    fn save_link_counts(&self, snapshot: &Snapshot) {
        let until_ms = now_ms() + LINK_COUNTS_MS_MAX;
        let cache = self.replica.snapshots().cache();
        let files = cache.map(|it| it.notes.files_with_removed_links(snapshot.number));
        let files = files.into_iter().flatten();
        files
            .take_while(|_| now_ms() < until_ms)
            .for_each(|it| self.save_link_count(it));
    }

    /// Saves the link count of `file` for the newest snapshot, if it has several links. The later
    /// background unlink of the file saves it too, but may run only after the next snapshot.
    pub(crate) fn save_link_count(&self, file: Gfid) {
        if self.knows_snapshots()
            && self.store().object(file).is_ok_and(|it| it.nlink > 1)
            && let Err(failure) = self.save_header(file, ReserveUse::Removal)
        {
            tracing::debug!(%file, ?failure, "cannot save a file's link count for the newest \
                snapshot now; it is saved when the file's pending unlink runs");
        }
    }

    fn save_header(&self, object: Gfid, reserve: ReserveUse) -> Result<(), HistoryFailure> {
        self.with_other_sets(|others| {
            self.replica.snapshots().run_rounds(others, |it, cursor| {
                it.save(object, &Part::Header, Some(reserve), cursor)
            })
        })
    }

    /// Returns whether background work may change saved snapshot data. It may not while the replica
    /// set runs without a quorum or is behind, because that side of a split-brain would then count
    /// as changed.
    fn may_change_history(&self) -> bool {
        !self.is_standalone() && !self.is_behind()
    }

    /// Fails with EAGAIN if background work must not change the saved snapshot files of `owner`
    /// now, as while they are being migrated.
    fn check_history_is_idle(&self, owner: Gfid) -> Result<(), FsError> {
        let is_idle = self.may_change_history()
            && self.migrations.is_loaded(self.epoch())
            && !self.writes().is_tracked(owner);
        is_idle.then_some(()).ok_or(FsError::Again)
    }

    fn start_reclaimer(&self) {
        self.reclaimer.timer.get_or_init(|| {
            let this = Weak::clone(&self.this);
            self.replica.every(TICK, move |replica| {
                let is_due = |it: &Reclaimer| {
                    now_ms() >= it.paused_until_ms.load(Ordering::Relaxed)
                        && !it.is_busy.swap(true, Ordering::AcqRel)
                };
                let Some(this) = this.upgrade().filter(|_| replica.may_read()) else {
                    return;
                };
                this.trim_if_due();
                if !is_due(&this.reclaimer) {
                    return;
                }
                this.in_background(|this| {
                    if let Err(failure) = this.reclaim() {
                        tracing::debug!(
                            ?failure,
                            "cannot free the disk space of a deleted \
                            snapshot now; will retry"
                        );
                        this.reclaimer
                            .paused_until_ms
                            .store(now_ms() + RETRY_MS, Ordering::Relaxed);
                    }
                    this.reclaimer.is_busy.store(false, Ordering::Release);
                });
            });
        });
    }

    /// Runs one background pass: measures the snapshots if that is due, and empties and removes the
    /// folders of deleted ones.
    fn reclaim(&self) -> Result<(), HistoryFailure> {
        if now_ms() >= self.reclaimer.measure_at_ms.load(Ordering::Relaxed)
            && let Err(failure) = self.measure()
        {
            tracing::debug!(
                ?failure,
                "cannot measure the disk space that snapshots use; will \
                retry"
            );
        }
        let (dead, mut outcome) = (
            Vec::from_iter(self.replica.snapshots().catalog()?.dead()),
            Ok(()),
        );
        if dead.is_empty() || !self.may_change_history() {
            return Ok(());
        }
        migration::load_table(self)?;
        for number in dead {
            for file in files_in(self.store(), number) {
                let (name, _) = file?;
                let plan = |history: &History<'_>, cursor| {
                    self.check_history_is_idle(name.owner)?;
                    history.reclaim(name, cursor)
                };
                match self
                    .with_other_sets(|others| self.replica.snapshots().run_rounds(others, plan))
                {
                    Err(failure) if !self.is_current() => return Err(failure),
                    other => outcome = outcome.and(other),
                }
            }
            let plan = |history: &History<'_>, cursor| match self.may_change_history() {
                true => history.remove_group(number, cursor),
                false => Err(FsError::Again.into()),
            };
            outcome = outcome.and(self.replica.snapshots().run_rounds(None, plan));
        }
        outcome.and(self.edit_catalog(|it| {
            if self.may_change_history() {
                it.remove_empty(self.store())
            }
        }))
    }
}
