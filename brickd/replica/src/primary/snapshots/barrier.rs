//! The barrier that makes a snapshot crash-consistent across replica sets. An *attempt* to take a
//! snapshot leads all sets through four phases:
//!
//! | phase | effect in each set | the failure that it prevents |
//! |---|---|---|
//! | quiesce | links, unlinks, renames and rmdirs wait; buffered writes and change logs are flushed | a directory has two names; a returned write is missing |
//! | hold | all changes wait | data goes to a set that is cut, then its commit record to one that is not |
//! | cut | the snapshot's content is fixed; changes continue, and save old states in the new folder | |
//! | seal | the bricks are synced, and the folder is marked ready | a power loss changes a ready snapshot |
//!
//! The cut is in memory only, so the pause includes no disk write. A phase that lasts too long, or
//! a failover, ends the attempt. A change waits without its conflict keys, and is then planned
//! again.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use brickd_snapshots::Catalog;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::FolderState::{FolderCut, FolderPending, FolderReady};
use mortar_proto::registry::Snapshot;
use mortar_sys::{Mutex, MutexGuard, Signal, now_ms};

use super::{Outcome, Snapshots, catalog_key};
use crate::Tenure;

/// The barrier opens by itself after this long in the quiesce phase.
const QUIESCE_MS_MAX: u64 = 2_000;
/// Maximum number of closed orphans that are excluded from a snapshot. Further ones are kept for it
/// needlessly.
const CLOSED_ORPHANS_MAX: usize = 10_000;
/// The barrier opens by itself after this long in the hold phase.
const HOLD_MS_MAX: u64 = 500;

/// Which operations the barrier stops.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
enum Phase {
    /// None.
    #[default]
    Open,
    /// Those that may change two replica sets.
    Quiesced,
    /// All changes of the disk.
    Held,
}

/// The barrier of one tenure. It also holds the catalog, so that a change passes it only with the
/// catalog that is current.
#[derive(Default)]
pub(super) struct Barrier {
    state: Mutex<State>,
    changed: Signal,
    /// Whether the catalog is loaded and has no job's fence. Every change asks that.
    is_unfenced: AtomicBool,
}

#[derive(Default)]
struct State {
    /// `None` until it is loaded.
    catalog: Option<Arc<Catalog>>,
    /// The snapshot number of the last attempt. A number gets no second attempt, in case a delayed
    /// duplicate arrives.
    number: u32,
    phase: Phase,
    /// When the phase times out.
    until_ms: u64,
    /// The number of passes in use, by the phase that must wait for them.
    running: [usize; 3],
}

/// Shows that an operation has passed the barrier. The phase that stops such operations waits until
/// it is dropped.
pub struct Pass(Arc<Tenure>, Phase);

impl Drop for Pass {
    fn drop(&mut self) {
        let barrier = &self.0.snapshots.barrier;
        barrier.state.lock().running[self.1 as usize] -= 1;
        barrier.changed.notify_all();
    }
}

impl Pass {
    /// Lets a change through the snapshot barrier, and returns a guard that holds off the next
    /// snapshot while it lives. Returns `None` if `catalog`, the list of snapshots with which the
    /// change was planned, is outdated, or if changes are blocked for a snapshot.
    pub(super) fn for_change(tenure: Arc<Tenure>, catalog: &Arc<Catalog>) -> Option<Pass> {
        let mut state = tenure.snapshots.barrier.state.lock();
        state
            .catalog
            .as_ref()
            .filter(|it| Arc::ptr_eq(it, catalog) && state.phase < Phase::Held)?;
        state.running[Phase::Held as usize] += 1;
        drop(state);
        Some(Pass(tenure, Phase::Held))
    }

    /// Lets a change through the snapshot barrier without waiting, and returns a guard that holds
    /// off the next snapshot. Returns `None` if the snapshot catalog is not loaded, a snapshot
    /// needs old state saved, or changes are blocked for a new snapshot.
    pub(super) fn without_snapshots(tenure: &Arc<Tenure>) -> Option<Pass> {
        let mut state = tenure.snapshots.barrier.state.lock();
        if state.catalog.as_ref()?.newest(..).is_some() || state.phase == Phase::Held {
            return None;
        }
        state.running[Phase::Held as usize] += 1;
        Some(Pass(tenure.clone(), Phase::Held))
    }
}

impl Barrier {
    /// Returns the catalog of this replica set's snapshots, or `None` if it is not loaded.
    pub fn catalog(&self) -> Option<Arc<Catalog>> {
        self.state.lock().catalog.clone()
    }

    /// Replaces the in-memory snapshot catalog with `catalog`, and returns a shared reference to
    /// it.
    pub fn install(&self, catalog: Catalog) -> Arc<Catalog> {
        let mut state = self.state.lock();
        self.is_unfenced
            .store(catalog.fences.raised.is_empty(), Ordering::SeqCst);
        state.catalog.insert(Arc::new(catalog)).clone()
    }

    /// Drops the in-memory snapshot catalog, so that the next access reloads it from the brick.
    pub fn unload(&self) {
        let mut state = self.state.lock();
        self.is_unfenced.store(false, Ordering::SeqCst);
        state.catalog = None;
    }

    /// Blocks while the snapshot barrier stops all changes (the hold phase).
    pub fn wait_while_held(&self) {
        drop(self.wait_while(|it| it.phase == Phase::Held));
    }

    /// Blocks while the barrier that pauses changes for a snapshot is closed and `is_blocked`
    /// returns `true`. Opens the barrier if its current phase has timed out. Returns the barrier's
    /// locked state.
    fn wait_while(&self, is_blocked: impl Fn(&State) -> bool) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        while state.phase != Phase::Open {
            match state.until_ms.saturating_sub(now_ms()) {
                0 => state.phase = Phase::Open,
                left_ms if is_blocked(&state) => {
                    state = self
                        .changed
                        .wait_timeout(state, Duration::from_millis(left_ms))
                }
                _ => break,
            }
        }
        state
    }

    /// Waits until the running operations of the kind that `phase` blocks have finished, and
    /// returns the barrier's locked state. Fails with EBUSY if the attempt to take snapshot
    /// `number` is no longer in that phase.
    fn drain(&self, number: u32, phase: Phase) -> Result<MutexGuard<'_, State>, FsError> {
        let is_current = |it: &State| (it.number, it.phase) == (number, phase);
        Some(self.wait_while(|it| is_current(it) && it.running[phase as usize] > 0))
            .filter(|it| is_current(it))
            .ok_or(FsError::Busy)
    }
}

impl Snapshots<'_> {
    /// Returns `true` only if it is known that no job, such as a restore, bars mounts from any part
    /// of this replica set.
    pub fn has_no_fence(self) -> bool {
        let tenure = self.replica.tenure();
        tenure.is_some_and(|it| it.snapshots.barrier.is_unfenced.load(Ordering::SeqCst))
    }

    /// Begins an operation that may change two replica sets in turn. Returns a guard that holds off
    /// new snapshots, so that none shows half of the operation. Blocks while a snapshot is being
    /// taken. Returns `None` unless this replica is primary.
    pub fn begin_compound_change(self) -> Option<impl Sized + use<>> {
        self.pass_for_compound_change()
    }

    /// Admits an operation that may change two replica sets, and returns a guard that holds off new
    /// snapshots while it lives. Blocks while a snapshot is being taken. Returns `None` unless this
    /// replica is primary. Unlike the result of [`Self::begin_compound_change`], the guard can be
    /// stored in a field.
    pub(super) fn pass_for_compound_change(self) -> Option<Pass> {
        let tenure = self.replica.tenure()?;
        tenure.snapshots.barrier.wait_while(|_| true).running[Phase::Quiesced as usize] += 1;
        Some(Pass(tenure, Phase::Quiesced))
    }

    /// Returns whether operations are being paused to take a snapshot. Mounts must not begin to
    /// buffer changes during that time.
    pub(in crate::primary) fn is_quiesced(self) -> bool {
        self.replica
            .tenure()
            .is_some_and(|it| it.snapshots.barrier.wait_while(|_| false).phase != Phase::Open)
    }

    /// Records the unlinked files that are not freed yet, before the point in time of snapshot
    /// `number` is fixed. The snapshot does not contain those files, so their data is not preserved
    /// for it.
    pub fn note_unnamed_files(self, number: u32) {
        let mut files = {
            let state = self.replica.lock_session_state();
            // A demotion evicts the mounts just before its snapshot, which closes their files.
            let closed = state.closed_orphans().take(CLOSED_ORPHANS_MAX);
            let closed = closed.filter(|_| !mortar_sys::is_planted("keep-closed-orphans"));
            Vec::from_iter(state.open_orphans().chain(closed))
        };
        files.retain(|it| self.replica.store.object(*it).is_ok_and(|it| it.nlink == 0));
        // A delayed request must not note a file that has lost its name after the cut.
        let _guard = self.replica.lock_keys(catalog_key());
        if let Some((tenure, catalog)) = self.loaded_catalog()
            && catalog.awaits_cut(number)
        {
            tenure.snapshots.cache.notes.set_unnamed(number, files);
        }
    }

    /// Returns the files that still have links for directory entries which another replica set has
    /// removed, each with the number of those links. A snapshot must not count them.
    fn removed_links(self) -> Vec<(Gfid, u32)> {
        let state = self.replica.lock_session_state();
        let now = now_ms();
        let files = state.removed_objects(now);
        let counts = files.map(|it| (it, state.pending_unlink_count(it, now)));
        counts.filter(|it| it.1 > 0).collect()
    }

    /// Begins to take the snapshot `number`: blocks new operations that span two replica sets,
    /// makes the mounts send their buffered and logged changes, and waits for the two-set
    /// operations in flight. Fails with EBUSY if that takes too long, or if the attempt cannot
    /// begin.
    pub fn quiesce(self, number: u32) -> Result<(), FsError> {
        let tenure = self.replica.tenure().ok_or(FsError::Busy)?;
        let mut state = tenure.snapshots.barrier.wait_while(|_| false);
        if state.phase == Phase::Open && state.number < number {
            state.number = number;
            state.phase = Phase::Quiesced;
            state.until_ms = now_ms() + QUIESCE_MS_MAX;
        }
        drop(state);
        self.replica.write_leases().flush_all();
        self.replica
            .delegations()
            .flush_change_logs()
            .map_err(|_| FsError::Busy)?;
        tenure
            .snapshots
            .barrier
            .drain(number, Phase::Quiesced)
            .map(drop)
    }

    /// Blocks all new changes and waits for those in flight, as the second phase of taking the
    /// snapshot `number`. Fails with EBUSY if the attempt to take that snapshot has ended.
    pub fn hold(self, number: u32) -> Result<(), FsError> {
        let tenure = self.replica.tenure().ok_or(FsError::Busy)?;
        if let Ok(mut state) = tenure.snapshots.barrier.drain(number, Phase::Quiesced) {
            state.phase = Phase::Held;
            state.until_ms = now_ms() + HOLD_MS_MAX;
            tenure.snapshots.barrier.changed.notify_all();
        }
        drop(tenure.snapshots.barrier.drain(number, Phase::Held)?);
        let removed_links = self.removed_links();
        // They count only if no change has passed meanwhile.
        let _held = tenure.snapshots.barrier.drain(number, Phase::Held)?;
        let notes = &tenure.snapshots.cache.notes;
        notes.set_removed_links(number, removed_links);
        Ok(())
    }

    /// Fixes the present state of this replica set as the content of `snapshot`, and unblocks
    /// changes. Fails with EBUSY if changes were unblocked before that state could be fixed.
    pub fn cut(self, snapshot: &Snapshot) -> Result<(), FsError> {
        let _guard = self.replica.lock_keys(catalog_key());
        let (tenure, catalog) = self.loaded_catalog().ok_or(FsError::Busy)?;
        let mut next = Catalog::clone(&catalog);
        next.advance(snapshot, [FolderPending, FolderCut])?;
        if next != *catalog {
            tenure
                .snapshots
                .barrier
                .drain(snapshot.number, Phase::Held)?
                .catalog = Some(Arc::new(next));
        }
        self.end_barrier(snapshot.number);
        Ok(())
    }

    /// Unblocks the operations that were blocked to take the snapshot `number`. Does nothing if the
    /// barrier was closed for another snapshot.
    pub fn end_barrier(self, number: u32) {
        let Some(tenure) = self.replica.tenure() else {
            return;
        };
        let mut state = tenure.snapshots.barrier.state.lock();
        if state.number == number {
            state.phase = Phase::Open;
        }
        tenure.snapshots.barrier.changed.notify_all();
    }

    /// Completes `snapshot` in this replica set: flushes all in-sync bricks to disk, then marks the
    /// snapshot as ready in the catalog.
    pub fn seal(self, snapshot: &Snapshot) -> Outcome<()> {
        self.sync_bricks()?;
        self.edit_catalog(None, |it| it.advance(snapshot, [FolderCut, FolderReady]))
    }
}
