//! A replica's part in resolving a split-brain: admitting the fenced replica's merge requests,
//! tracking the files in conflict, and reporting its own standalone changes.

mod returning;

use std::collections::HashSet;
use std::sync::atomic::Ordering;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use mortar_common::name::SPLIT_DIR;
use mortar_common::{BrickId, FsError, Gfid, Incarnation};
use mortar_proto::control::HealEntry;
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, AloneMarks, Change, MergeEnd, Op, Request, SplitWork, result};
use prost::Message;
use tracing::info;

use super::{Replica, lock, now_ms};
use crate::brick::{BrickError, Store};
use crate::heal::marks::Link;
use crate::replica::primary::plan::{Planned, Work};
use crate::split::version::{self, PATH_XATTR, Version};
use crate::steps::{Effect, facts};
pub use returning::Returning;

/// Timeout for a partner's reply to the incarnation query. The query is repeated at the next merge
/// attempt.
const MEET_WITHIN_MS: u64 = 5_000;
/// Interval at which the reply to the incarnation query is polled.
const MEET_POLL: Duration = Duration::from_millis(20);
/// Maximum number of entries that one replica lists in a split-brain report.
const ENTRIES_LISTED: usize = 1_000;

/// A cache of the files in conflict: those for which the `.split-brain` directory holds the fenced
/// replica's version. That directory is the only record of conflicts, and is replicated like any
/// other.
#[derive(Default)]
pub struct Conflicts {
    /// `None` if the directory has not been read since it last changed.
    known: Mutex<Option<HashSet<Gfid>>>,
}

impl Conflicts {
    /// Invalidates the cached set of files in conflict, so that the next query reloads it.
    pub fn forget(&self) {
        *self.lock() = None;
    }

    /// Invalidates the cached set of files in conflict if the applied `change` modifies entries of
    /// the `.split-brain` directory.
    pub fn applied(&self, change: &Change) {
        let of_folder = |step: &Step| facts(step).names_in(Gfid::SPLIT);
        if change.step.as_ref().is_some_and(of_folder) {
            self.forget();
        }
    }

    /// Returns whether file `gfid` has an unresolved conflict because both replicas of a
    /// split-brain changed it. Reloads the cache from `store` if needed.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn holds(&self, store: &dyn Store, gfid: Gfid) -> Result<bool, BrickError> {
        let mut known = self.lock();
        let conflicts = match &mut *known {
            Some(conflicts) => conflicts,
            unknown => {
                let versions = versions(store)?;
                unknown.insert(versions.iter().map(|version| version.base).collect())
            }
        };
        Ok(conflicts.contains(&gfid))
    }

    fn lock(&self) -> MutexGuard<'_, Option<HashSet<Gfid>>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Lists the conflicting file versions in this brick's `.split-brain` directory; the list is empty
/// if the directory does not exist.
///
/// # Errors
/// Fails on a disk error.
pub fn versions(store: &dyn Store) -> Result<Vec<Version>, BrickError> {
    version::list(|page| match store.read_dir(page) {
        Ok(listed) => Ok(Some(listed)),
        Err(BrickError::Refused { .. }) => Ok(None),
        Err(failure) => Err(failure),
    })
}

impl Replica {
    /// Returns whether `request` must wait for a split-brain merge because its client was last
    /// served by the fenced replica. Only applies if merging is automatic, and until the wait times
    /// out.
    pub(super) fn waits_for_merge(&self, request: &Request) -> bool {
        let Some(served) = request.epoch.filter(|_| !merges(request)) else {
            return false;
        };
        let core = self.lock_core();
        let (comes_back, epoch) = (core.goes_on_without(served), core.epoch_ref().number);
        drop(core);
        comes_back
            && self.ports.merges_splits()
            && lock(&self.returning).is_to_wait(epoch, now_ms())
    }

    /// Handles the split-brain merge protocol for `request`: registers a new merge session, whose
    /// changes do not count as standalone changes, and executes `MergeEnd`.
    ///
    /// Returns the result if the request is handled here (EAGAIN if a partner did not reply to the
    /// incarnation query), or `None` if it must be executed normally.
    pub(super) fn split_request(
        self: &std::sync::Arc<Self>,
        request: &Request,
    ) -> Result<Option<data::Result>, BrickError> {
        if merges(request) {
            lock(&self.returning).merge_goes_on(now_ms());
        }
        if request.split_work() == SplitWork::SplitMerge && !self.absent.is_merging(request.session)
        {
            for brick in self.others() {
                if self.meet(brick)?.is_none() {
                    return Ok(Some(crate::replica::primary::plan::refused(FsError::Again)));
                }
            }
            self.absent.merges(request.session);
            lock(&self.returning).merge_begins();
        }
        match &request.ops[..] {
            [
                Op {
                    op: Some(OpKind::MergeEnd(end)),
                },
            ] => self.end_merge(end).map(Some),
            _ => Ok(None),
        }
    }

    /// Queries the incarnation of the partner `brick` before a split-brain merge, and adds to the
    /// standalone log the changes that the partner may have lost in a restart. Returns the
    /// incarnation, or `None` if no usable reply arrives in time.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn meet(&self, brick: BrickId) -> Result<Option<Incarnation>, BrickError> {
        let mut since_ms = now_ms();
        let until_ms = since_ms + MEET_WITHIN_MS;
        self.ports.send(brick, self.query(brick));
        while now_ms() < until_ms && !self.is_stopped() {
            // The reply's id is the time at which the query was sent.
            let told = self.lock_core().state_of(brick).cloned();
            let told = told.filter(|state| state.id >= since_ms);
            if told.as_ref().is_some_and(|state| state.applying) {
                since_ms = now_ms();
                self.ports.send(brick, self.query(brick));
            } else if let Some(state) = told {
                let life = Incarnation(state.incarnation);
                self.absent
                    .partner_lives_as(brick, life, state.page_cache, &state.made)?;
                return Ok(Some(life));
            }
            self.wait_for_move(MEET_POLL);
        }
        Ok(None)
    }

    /// Returns the ids of the other bricks in the replica set.
    pub(super) fn others(&self) -> Vec<BrickId> {
        let mut others = self.ports.bricks();
        others.retain(|brick| *brick != self.setting().me);
        others
    }

    /// Completes the merge of the fenced replica's standalone changes: syncs the brick, then
    /// records in the core that the fenced replica's epoch is merged.
    ///
    /// The result is EAGAIN if the core rejects the merge, or if this replica has restarted since
    /// the merge began and may have lost merged changes.
    fn end_merge(self: &std::sync::Arc<Self>, end: &MergeEnd) -> Result<data::Result, BrickError> {
        self.store.sync_all()?;
        let (brick, epoch) = (BrickId(end.brick), end.epoch.unwrap_or_default());
        let of_this_life = [0, self.setting().incarnation.0].contains(&end.incarnation);
        if !of_this_life || !self.lock_core().merged(brick, epoch) {
            return Ok(crate::replica::primary::plan::refused(FsError::Again));
        }
        lock(&self.returning).merge_ends();
        info!(
            copy = self.ports.name_of(brick),
            "split-brain merge complete: the standalone changes of the fenced replica are merged"
        );
        Ok(data::Result::default())
    }

    /// Returns the error with which a planned operation must be refused because of a split-brain,
    /// or `None` if it may proceed. A normal operation on a file in conflict gets EIO; a merge
    /// operation is refused if it would overwrite a standalone change of this replica.
    pub(super) fn split_refuses(
        &self,
        work: SplitWork,
        planned: &Planned,
    ) -> Result<Option<FsError>, BrickError> {
        let step = match &planned.work {
            Work::Disk(step) | Work::MemoryOnly(step @ Step::Open(_)) => step,
            Work::MemoryOnly(_) | Work::Nothing => return Ok(None),
        };
        match work {
            SplitWork::SplitResolve => Ok(None),
            SplitWork::SplitMerge => {
                let link = if planned.frees() {
                    Link::Last
                } else {
                    Link::OneOfMany
                };
                let loses = self.absent.would_lose(&self.others(), step, link)?;
                Ok(loses.then_some(FsError::ChangedByBoth))
            }
            SplitWork::SplitNone => {
                for gfid in concerned(step) {
                    if self.conflicts.holds(&*self.store, gfid)? {
                        return Ok(Some(FsError::Io));
                    }
                }
                Ok(None)
            }
        }
    }

    /// Returns whether the normal client operation `op` reads, seeks in or reopens a file with an
    /// unresolved split-brain conflict. `previous` is the file to use if `op` names none.
    ///
    /// A reopen counts because the client's kernel would serve its cached pages without another
    /// request.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub(super) fn is_in_conflict(
        &self,
        op: &Op,
        previous: Option<Gfid>,
        work: SplitWork,
    ) -> Result<bool, BrickError> {
        let gfid = match &op.op {
            Some(OpKind::Read(read)) => read.gfid.or(previous),
            Some(OpKind::Seek(seek)) => seek.gfid.or(previous),
            Some(OpKind::Getattr(get)) if get.for_open => get.gfid.or(previous),
            _ => None,
        };
        match gfid {
            Some(gfid) if work == SplitWork::SplitNone => self.conflicts.holds(&*self.store, gfid),
            _ => Ok(false),
        }
    }

    /// Serves an `AloneMarks` request from the replica that heals this one: returns the next batch
    /// of the standalone log with the gfid to continue from, or an empty result if no records
    /// remain.
    pub(super) fn tell_changed_alone(&self, ask: &AloneMarks) -> data::Result {
        let alone = match self.absent.changed_alone(BrickId(ask.of_brick)) {
            Ok(alone) => alone,
            Err(failure) => return crate::replica::primary::plan::refused(failure.fs_error()),
        };
        if let Some(alone) = &alone {
            alone.count_sent();
        }
        let record = alone.and_then(|alone| alone.look(|marks| marks.records_after(ask.after)));
        let Some((record, last)) = record else {
            return data::Result::default();
        };
        data::Result {
            objects: vec![data::Object {
                gfid: Some(last),
                ..Default::default()
            }],
            ok: Some(result::Ok::Bytes(Bytes::from(record.encode_to_vec()))),
            ..Default::default()
        }
    }

    /// Returns this replica's entries for `volume heal V info split-brain`: the files in conflict
    /// with the path of their other version or, if the replica is fenced, its standalone changes.
    pub fn split_entries(&self) -> Vec<HealEntry> {
        let listed = if self.is_closed_by_a_split() {
            let others = self.others().into_iter();
            Ok(others.flat_map(|brick| self.entries_alone(brick)).collect())
        } else {
            self.entries_in_conflict()
        };
        listed.unwrap_or_else(|failure: BrickError| {
            tracing::warn!(%failure, "cannot list the files in split-brain");
            Vec::new()
        })
    }

    fn entries_in_conflict(&self) -> Result<Vec<HealEntry>, BrickError> {
        let mut entries = Vec::new();
        let mut versions = versions(&*self.store)?;
        versions.truncate(ENTRIES_LISTED);
        let bases: Vec<Gfid> = versions.iter().map(|version| version.base).collect();
        let paths = self.store.paths_of(&bases);
        for version in versions {
            let name = version.name();
            let kept = match self.store.lookup(Gfid::SPLIT, &name) {
                Ok(kept) => kept.gfid.unwrap_or_default(),
                Err(BrickError::Refused { .. }) => continue,
                Err(failure) => return Err(failure),
            };
            let noted = self.store.get_xattr(kept, PATH_XATTR).unwrap_or_default();
            let noted = String::from_utf8_lossy(&noted).into_owned();
            entries.push(HealEntry {
                path: paths.get(&version.base).cloned().unwrap_or(noted),
                gfid: version.base.to_string(),
                why: format!(
                    "version of {}: /{SPLIT_DIR}/{}",
                    self.ports.name_of(version.brick),
                    String::from_utf8_lossy(&name)
                ),
                split_brain: true,
                healing: false,
                damaged: false,
            });
        }
        entries.sort_by(|one, other| one.path.cmp(&other.path));
        Ok(entries)
    }

    fn entries_alone(&self, partner: BrickId) -> Vec<HealEntry> {
        let Ok(Some(alone)) = self.absent.changed_alone(partner) else {
            return Vec::new();
        };
        let summaries = alone.look(|marks| marks.summaries(ENTRIES_LISTED));
        let partner = self.ports.name_of(partner);
        let gfids: Vec<Gfid> = summaries.iter().map(|summary| summary.gfid).collect();
        let mut paths = self.store.paths_of(&gfids);
        let entry = |summary: crate::heal::marks::Summary| HealEntry {
            path: paths.remove(&summary.gfid).unwrap_or_default(),
            gfid: summary.gfid.to_string(),
            why: format!("changed on this brick but not on {partner}"),
            split_brain: true,
            healing: false,
            damaged: false,
        };
        summaries.into_iter().map(entry).collect()
    }

    /// Records that a split-brain merge is about to read this replica's standalone changes. Changes
    /// that are still in flight may be missed by the merge, and are no longer acknowledged.
    pub fn begins_to_merge(&self) {
        let epoch = self.lock_core().epoch_ref().number;
        self.read_epoch.store(epoch, Ordering::SeqCst);
    }

    /// Returns whether the split-brain merge will include a change that was applied while this
    /// replica was being fenced. That holds if the replica was standalone and no merge has started
    /// reading in its current epoch.
    pub(super) fn is_merged_too(&self) -> bool {
        let core = self.lock_core();
        core.was_closed_alone() && self.read_epoch.load(Ordering::SeqCst) < core.epoch_ref().number
    }

    /// Returns whether a client may have had file `gfid` open when this replica last served it.
    pub fn may_be_open(&self, gfid: Gfid) -> bool {
        self.lock_memory().is_open(gfid)
    }

    /// Returns whether this replica is fenced because of a split-brain.
    pub fn is_closed_by_a_split(&self) -> bool {
        self.role().0 == super::core::Role::Split
    }

    /// Returns the log of the changes that this replica made while `partner` was offline, or `None`
    /// if it did not run standalone.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn changed_alone(
        &self,
        partner: BrickId,
    ) -> Result<Option<std::sync::Arc<crate::heal::PartnerMarks>>, BrickError> {
        self.absent.changed_alone(partner)
    }
}

/// Returns whether `request` is part of a split-brain merge or of a conflict resolution.
fn merges(request: &Request) -> bool {
    match request.split_work() {
        SplitWork::SplitNone => false,
        SplitWork::SplitMerge | SplitWork::SplitResolve => true,
    }
}

/// Returns the existing objects that `step` modifies, renames, removes, reads or opens. The step is
/// refused if any of them is in conflict.
fn concerned(step: &Step) -> Vec<Gfid> {
    let facts = facts(step);
    // Renaming a version out of `.split-brain` over its file resolves the conflict.
    if facts.moves_out_of(Gfid::SPLIT) {
        return Vec::new();
    }
    let concerned = |effect: &Effect<'_>| match effect {
        Effect::Changes(gfid)
        | Effect::Renames(gfid)
        | Effect::Unlinks(gfid)
        | Effect::Removes(gfid)
        | Effect::Reads(gfid, _)
        | Effect::Opens(_, gfid) => Some(*gfid),
        // Always accompanied by an `Effect::Changes` for the same object.
        Effect::Writes(..) => None,
        Effect::Name { .. }
        | Effect::Makes(_)
        | Effect::Frees(_)
        | Effect::Syncs(_)
        | Effect::Needs(_)
        | Effect::Shows(_)
        | Effect::MovesDirectory
        | Effect::OpensForItself
        | Effect::Closes(..)
        | Effect::Locks(..)
        | Effect::Session(_) => None,
    };
    facts.effects().filter_map(concerned).collect()
}
