//! The serving side's part in a split: what the other side may bring, which files are in conflict,
//! and what each copy tells of its time alone.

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

/// A copy that does not say within this time which life it is in is asked at the next merge.
const MEET_WITHIN_MS: u64 = 5_000;
/// See [`MEET_WITHIN_MS`].
const MEET_POLL: Duration = Duration::from_millis(20);
/// Entries of one copy in a report.
const ENTRIES_LISTED: usize = 1_000;

/// The files in conflict: those of which the folder of versions holds the other side's. That
/// folder is the only record of it, and is replicated like any other.
#[derive(Default)]
pub struct Conflicts {
    /// `None`: not looked up since it last changed.
    known: Mutex<Option<HashSet<Gfid>>>,
}

impl Conflicts {
    /// Looks them up again when they are asked for next.
    pub fn forget(&self) {
        *self.lock() = None;
    }

    /// A change is applied, which may have been one of the folder of versions.
    pub fn applied(&self, change: &Change) {
        let of_folder = |step: &Step| facts(step).names_in(Gfid::SPLIT);
        if change.step.as_ref().is_some_and(of_folder) {
            self.forget();
        }
    }

    /// Whether both sides changed this file, and nobody has decided yet.
    ///
    /// # Errors
    /// Those of the disk.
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

/// The versions that the folder of versions holds on this brick.
///
/// # Errors
/// Those of the disk.
pub fn versions(store: &dyn Store) -> Result<Vec<Version>, BrickError> {
    version::list(|page| match store.read_dir(page) {
        Ok(listed) => Ok(Some(listed)),
        Err(BrickError::Refused { .. }) => Ok(None),
        Err(failure) => Err(failure),
    })
}

impl Replica {
    /// Whether a client was last served by the other side of a split, and has to wait until that is merged.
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

    /// A request that is not one of files, or one of a session that merges: whose changes are
    /// nobody's own from here on.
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

    /// Before two copies that went their own ways merge: asks the other one which life it is in, and
    /// takes into account what it may have lost with its last one. `None`: it does not answer.
    ///
    /// # Errors
    /// Those of the disk.
    pub fn meet(&self, brick: BrickId) -> Result<Option<Incarnation>, BrickError> {
        let mut since_ms = now_ms();
        let until_ms = since_ms + MEET_WITHIN_MS;
        self.ports.send(brick, self.query(brick));
        while now_ms() < until_ms && !self.is_stopped() {
            // The answer has the time of the question.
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

    /// The other bricks of the set.
    pub(super) fn others(&self) -> Vec<BrickId> {
        let mut others = self.ports.bricks();
        others.retain(|brick| *brick != self.setting().me);
        others
    }

    /// What another copy changed alone is here: durably, and then its way counts as settled. Not if
    /// this copy was started anew meanwhile: what was brought before may be lost again.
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
            "what it changed alone is merged"
        );
        Ok(data::Result::default())
    }

    /// Why a planned operation may not be done: it belongs to a file in conflict, or is a merge
    /// that would take away what this side changed alone.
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

    /// Whether an operation reads a file in conflict, or opens it once more: what the client's
    /// kernel has cached of it would be read without another request.
    ///
    /// # Errors
    /// Those of the disk.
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

    /// What this copy changed while another was out, for who heals it.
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

    /// What `volume heal V info split-brain` lists of this copy: files in conflict with the place of
    /// the other version; of a closed copy all that it changed alone.
    pub fn split_entries(&self) -> Vec<HealEntry> {
        let listed = if self.is_closed_by_a_split() {
            let others = self.others().into_iter();
            Ok(others.flat_map(|brick| self.entries_alone(brick)).collect())
        } else {
            self.entries_in_conflict()
        };
        listed.unwrap_or_else(|failure: BrickError| {
            tracing::warn!(%failure, "files in conflict cannot be listed");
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
            why: format!("changed here and not at {partner}"),
            split_brain: true,
            healing: false,
            damaged: false,
        };
        summaries.into_iter().map(entry).collect()
    }

    /// A merge is about to read what this copy did alone. A change that is still under way may be missed, and is not
    /// acknowledged any more.
    pub fn begins_to_merge(&self) {
        let epoch = self.lock_core().epoch_ref().number;
        self.read_epoch.store(epoch, Ordering::SeqCst);
    }

    /// Whether a merge brings a change that was applied as this copy was closed.
    pub(super) fn is_merged_too(&self) -> bool {
        let core = self.lock_core();
        core.was_closed_alone() && self.read_epoch.load(Ordering::SeqCst) < core.epoch_ref().number
    }

    /// Whether a client may have had a file open when it was last served here.
    pub fn may_be_open(&self, gfid: Gfid) -> bool {
        self.lock_memory().is_open(gfid)
    }

    /// Whether this copy is closed because both sides went on alone.
    pub fn is_closed_by_a_split(&self) -> bool {
        self.role().0 == super::core::Role::Split
    }

    /// What this copy changed while `partner` was out.
    ///
    /// # Errors
    /// Those of the disk.
    pub fn changed_alone(
        &self,
        partner: BrickId,
    ) -> Result<Option<std::sync::Arc<crate::heal::PartnerMarks>>, BrickError> {
        self.absent.changed_alone(partner)
    }
}

/// Whether a request is part of a merge, or of a decision about a conflict.
fn merges(request: &Request) -> bool {
    match request.split_work() {
        SplitWork::SplitNone => false,
        SplitWork::SplitMerge | SplitWork::SplitResolve => true,
    }
}

/// What a step does to objects that are there: to one in conflict it is refused.
fn concerned(step: &Step) -> Vec<Gfid> {
    let facts = facts(step);
    // A version that is moved over its file is the decision about it.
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
        // With a change of the same object.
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
