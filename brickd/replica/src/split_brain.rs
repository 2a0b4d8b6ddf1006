//! A replica's part in resolving a split-brain: admitting the fenced replica's merge requests,
//! tracking the files in conflict, and reporting its own standalone changes.

mod conflicts;
mod merge_wait;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use brickd_namespace::plan::{Planned, Work};
use brickd_repair::heal::dirty::Link;
use brickd_repair::split_brain::version::{PATH_XATTR, Version};
use brickd_store::brick::BrickError;
use brickd_store::steps::{Effect, effects_of, moves_out_of};
use bytes::Bytes;
use mortar_common::name::SPLIT_BRAIN_DIR;
use mortar_common::{BrickId, FsError, Gfid, Incarnation};
use mortar_proto::control::HealEntry;
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, AloneMarks, Change, MergeEnd, Op, Request, SplitBrainWork, result};
use mortar_sys::{Mutex, now_ms};
use prost::Message;
use tracing::info;

use super::Replica;

pub use conflicts::{Conflicts, versions};
pub use merge_wait::MergeWait;

/// Timeout for a partner's reply to the incarnation query. The query is repeated at the next merge
/// attempt.
const INCARNATION_QUERY_TIMEOUT_MS: u64 = 5_000;
/// Interval at which the reply to the incarnation query is polled.
const INCARNATION_QUERY_POLL: Duration = Duration::from_millis(20);
/// Maximum number of entries that one replica lists in a split-brain report.
const REPORT_ENTRIES_MAX: usize = 1_000;

/// A replica's state for a split-brain.
#[derive(Default)]
pub(crate) struct SplitBrainState {
    conflicts: Conflicts,
    /// Never locked together with another lock.
    merge_wait: Mutex<MergeWait>,
    /// The epoch in which a merge last started reading this replica's standalone changes.
    merge_read_epoch: AtomicU64,
}

/// The part of a replica that admits the merge after a split-brain, and tracks the files in
/// conflict.
#[derive(Clone, Copy)]
pub struct SplitBrain<'a> {
    replica: &'a Replica,
    state: &'a SplitBrainState,
}

impl Replica {
    /// Returns the part of this replica that admits the merge after a split-brain, and tracks the
    /// files in conflict.
    pub fn split_brain(&self) -> SplitBrain<'_> {
        SplitBrain {
            replica: self,
            state: &self.split_brain_state,
        }
    }
}

impl SplitBrain<'_> {
    /// Returns whether `request` must wait for a split-brain merge, because its client last used
    /// the replica that is now fenced and would not see its own writes. Returns `false` for merge
    /// and resolution requests, if automatic merging is off, or once the wait has timed out.
    pub(crate) fn waits_for_merge(self, request: &Request) -> bool {
        let Some(served) = request.epoch.filter(|_| !is_merge_or_resolution(request)) else {
            return false;
        };
        if self.replica.is_in_epoch(served) {
            return false;
        }
        let core = self.replica.lock_core();
        let served_by_fenced = core.is_primary_without_epoch(served);
        let epoch = core.epoch_ref().number;
        drop(core);
        served_by_fenced
            && self.replica.ports.auto_merges_split_brain()
            && self.state.merge_wait.lock().must_wait(epoch, now_ms())
    }

    /// Tracks the start, progress and end of a split-brain merge, in which the fenced replica's
    /// changes arrive at this replica as requests. The first request of a merge makes this replica
    /// query the other replicas' state. A `MergeEnd` request completes the merge.
    ///
    /// Returns the reply to `MergeEnd`, or an EAGAIN reply if the state query timed out. Returns
    /// `None` if the caller must execute `request` normally.
    pub(crate) fn handle_merge_request(
        self,
        request: &Request,
    ) -> Result<Option<data::Result>, BrickError> {
        if is_merge_or_resolution(request) {
            self.state.merge_wait.lock().on_merge_progress(now_ms());
        }
        if request.split_brain_work() == SplitBrainWork::Merge
            && !self.replica.heal_tracker.is_merge_session(request.session)
        {
            for brick in self.replica.partner_bricks() {
                if self.query_partner_before_merge(brick)?.is_none() {
                    return Ok(Some(brickd_namespace::plan::error_reply(FsError::Again)));
                }
            }
            self.replica
                .heal_tracker
                .register_merge_session(request.session);
            self.state.merge_wait.lock().on_merge_started();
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

    /// Queries the state of the other replica, `brick`, before a split-brain merge. If `brick` may
    /// have lost changes, for example in a restart, logs those changes as existing only on this
    /// replica. Returns the incarnation of `brick` (an id that changes at each restart), or `None`
    /// on a timeout.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn query_partner_before_merge(
        self,
        brick: BrickId,
    ) -> Result<Option<Incarnation>, BrickError> {
        let mut since_ms = now_ms();
        let until_ms = since_ms + INCARNATION_QUERY_TIMEOUT_MS;
        self.replica
            .ports
            .send(brick, self.replica.build_state_query(brick));
        while now_ms() < until_ms && !self.replica.is_stopped() {
            // The reply's id is the time at which the query was sent.
            let reply = self.replica.lock_core().state_of(brick).cloned();
            let reply = reply.filter(|state| state.id >= since_ms);
            if reply.as_ref().is_some_and(|state| state.applying) {
                since_ms = now_ms();
                self.replica
                    .ports
                    .send(brick, self.replica.build_state_query(brick));
            } else if let Some(state) = reply {
                let incarnation = Incarnation(state.incarnation);
                self.replica.heal_tracker.reconcile_standalone_log(
                    brick,
                    incarnation,
                    state.page_cache,
                    &state.made,
                )?;
                return Ok(Some(incarnation));
            }
            self.replica.wait_for_core_change(INCARNATION_QUERY_POLL);
        }
        Ok(None)
    }

    /// Completes a split-brain merge on the surviving replica: syncs the brick, then tells the
    /// replication state machine that the fenced replica's changes are merged.
    ///
    /// The result is EAGAIN if the state machine rejects this, or if this replica has restarted
    /// since the merge began and may have lost merged changes.
    fn end_merge(self, end: &MergeEnd) -> Result<data::Result, BrickError> {
        self.replica.store.sync_all()?;
        let brick = BrickId(end.brick);
        let epoch = end.epoch.unwrap_or_default();
        let same_incarnation = end.incarnation == self.replica.setting().incarnation.0;
        if !same_incarnation || !self.replica.lock_core().on_merged(brick, epoch) {
            return Ok(brickd_namespace::plan::error_reply(FsError::Again));
        }
        self.state.merge_wait.lock().on_merge_completed();
        info!(
            copy = self.replica.ports.name_of(brick),
            "split-brain merge complete: the changes that the fenced replica made during the \
             split-brain are merged into this brick"
        );
        Ok(data::Result::default())
    }

    /// Returns the error with which an operation must be refused because of a split-brain, or
    /// `None` if it may proceed. A client operation on a file that is in conflict or staged gets
    /// EIO. A merge operation is refused if it would overwrite a change that this replica made
    /// during the split-brain.
    pub(crate) fn refusal(
        self,
        work: SplitBrainWork,
        planned: &Planned,
    ) -> Result<Option<FsError>, BrickError> {
        let step = match &planned.work {
            Work::Disk(step) | Work::MemoryOnly(step @ Step::Open(_)) => step,
            Work::MemoryOnly(_) | Work::Nothing => return Ok(None),
        };
        match work {
            SplitBrainWork::Resolve => Ok(None),
            SplitBrainWork::Merge => {
                let link = if planned.removes_last_link() {
                    Link::Last
                } else {
                    Link::OneOfMany
                };
                let loses = self.replica.heal_tracker.would_overwrite_standalone(
                    &self.replica.partner_bricks(),
                    step,
                    link,
                )?;
                Ok(loses.then_some(FsError::ChangedByBoth))
            }
            SplitBrainWork::None => {
                if let Step::Rename(rename) = step
                    && rename.from_parent == Some(Gfid::SPLIT)
                    && let Some(version) = Version::parse(&rename.from_name)
                    && let Some(replaced) = rename.replaced
                    && version.would_split_links_of(&self.replica.store.object(replaced)?)
                {
                    return Ok(Some(FsError::TooManyLinks));
                }
                if self.state.conflicts.are_none() {
                    return Ok(None);
                }
                // Steps before the commit only prepare it.
                let steps = planned.next_steps.iter().take(planned.commit_step);
                for gfid in std::iter::once(step)
                    .chain(steps)
                    .flat_map(affected_objects)
                {
                    // An administrator may remove the leftover of a merge that never resumes.
                    let is_staged = !matches!(step, Step::Unlink(_))
                        && self.state.conflicts.is_staged(&*self.replica.store, gfid)?;
                    if is_staged || self.state.conflicts.contains(&*self.replica.store, gfid)? {
                        return Ok(Some(FsError::Io));
                    }
                }
                Ok(None)
            }
        }
    }

    /// Returns whether `op` must be refused because it reads, seeks or opens a file with an
    /// unresolved split-brain conflict, or one that a merge is still copying. Always `false` if
    /// `work` marks the request as part of a merge or a conflict resolution. If `op` names no file,
    /// it refers to `previous`, the file of the preceding operation.
    ///
    /// Opens count because the client's kernel could then serve reads from its page cache. For a
    /// file that is still being copied, size queries count too, because the kernel would take that
    /// size for EOF.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub(crate) fn reads_conflicted_file(
        self,
        op: &Op,
        previous: Option<Gfid>,
        work: SplitBrainWork,
    ) -> Result<bool, BrickError> {
        let (gfid, reads_data) = match &op.op {
            Some(OpKind::Read(read)) => (read.gfid, true),
            Some(OpKind::Seek(seek)) => (seek.gfid, true),
            Some(OpKind::Getattr(get)) => (get.gfid, get.for_open),
            _ => return Ok(false),
        };
        let Some(gfid) = gfid.or(previous).filter(|_| work == SplitBrainWork::None) else {
            return Ok(false);
        };
        Ok(self.state.conflicts.is_staged(&*self.replica.store, gfid)?
            || reads_data && self.state.conflicts.contains(&*self.replica.store, gfid)?)
    }

    /// Returns one page of the log of changes that this replica made during a split-brain, for the
    /// other replica to merge. Changes that the other replica never acknowledged are included. The
    /// result holds the records and the gfid to continue from, and is empty after the last page.
    pub(crate) fn serve_standalone_log(self, request: &AloneMarks) -> data::Result {
        let log = match self
            .replica
            .heal_tracker
            .standalone_log(BrickId(request.of_brick))
        {
            Ok(log) => log,
            Err(failure) => return brickd_namespace::plan::error_reply(failure.fs_error()),
        };
        if let Some(log) = &log {
            log.assume_sent_lost();
        }
        let record = log.and_then(|log| log.with_records(|dirty| dirty.batch_after(request.after)));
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

    /// Returns this replica's entries for `volume heal V info split-brain`. A fenced replica lists
    /// the objects that it changed during the split-brain. Any other lists the files in conflict,
    /// each with the path of its other version. The list is capped by `REPORT_ENTRIES_MAX`, and is
    /// empty on a disk error.
    pub fn heal_entries(self) -> Vec<HealEntry> {
        let listed = if self.is_ahead_of_restore() {
            Ok(vec![HealEntry {
                path: "/".to_owned(),
                gfid: Gfid::ROOT.to_string(),
                why: "any file may differ from the restored backup".to_owned(),
                split_brain: true,
                ..HealEntry::default()
            }])
        } else if self.is_fenced() {
            let others = self.replica.partner_bricks().into_iter();
            Ok(others
                .flat_map(|brick| self.standalone_entries(brick))
                .collect())
        } else {
            self.entries_in_conflict()
        };
        listed.unwrap_or_else(|failure: BrickError| {
            tracing::warn!(%failure, "cannot list the files in split-brain");
            Vec::new()
        })
    }

    fn entries_in_conflict(self) -> Result<Vec<HealEntry>, BrickError> {
        let mut entries = Vec::new();
        let mut versions = versions(&*self.replica.store)?;
        versions.truncate(REPORT_ENTRIES_MAX);
        let survivors: Vec<Gfid> = versions.iter().map(|version| version.survivor).collect();
        let paths = self.replica.store.paths_of(&survivors);
        for version in versions {
            let name = version.name();
            let kept = match self.replica.store.lookup(Gfid::SPLIT, &name) {
                Ok(kept) => kept.gfid.unwrap_or_default(),
                Err(BrickError::Refused { .. }) => continue,
                Err(failure) => return Err(failure),
            };
            let recorded_path = self
                .replica
                .store
                .get_xattr(kept, PATH_XATTR)
                .unwrap_or_default();
            let recorded_path = String::from_utf8_lossy(&recorded_path).into_owned();
            entries.push(HealEntry {
                path: paths
                    .get(&version.survivor)
                    .cloned()
                    .unwrap_or(recorded_path),
                gfid: version.survivor.to_string(),
                why: format!(
                    "version of {}: /{SPLIT_BRAIN_DIR}/{}",
                    self.replica.ports.name_of(version.brick),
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

    fn standalone_entries(self, partner: BrickId) -> Vec<HealEntry> {
        let Ok(Some(log)) = self.replica.heal_tracker.standalone_log(partner) else {
            return Vec::new();
        };
        let summaries = log.with_records(|dirty| dirty.summaries(REPORT_ENTRIES_MAX));
        let partner = self.replica.ports.name_of(partner);
        let gfids: Vec<Gfid> = summaries.iter().map(|summary| summary.gfid).collect();
        let mut paths = self.replica.store.paths_of(&gfids);
        let entry = |summary: brickd_repair::heal::dirty::DirtySummary| HealEntry {
            path: paths.remove(&summary.gfid).unwrap_or_default(),
            gfid: summary.gfid.to_string(),
            why: format!("changed on this brick but not on {partner}"),
            split_brain: true,
            healing: false,
            damaged: false,
        };
        summaries.into_iter().map(entry).collect()
    }

    /// Stops this fenced replica from reporting in-flight changes to clients as successful. Called
    /// when a split-brain merge starts reading this replica's changes, because the merge may miss
    /// any that complete later.
    pub fn on_merge_read_started(self) {
        let epoch = self.replica.lock_core().epoch_ref().number;
        self.state.merge_read_epoch.store(epoch, Ordering::SeqCst);
    }

    /// Returns whether the split-brain merge will pick up a change that has just completed on this
    /// fenced replica. Only then may the client be told that the change succeeded. Returns `true`
    /// if this replica was serving alone and the merge has not yet started to read its changes.
    pub(crate) fn merge_will_include_change(self) -> bool {
        let core = self.replica.lock_core();
        core.is_fenced_sole_member()
            && self.state.merge_read_epoch.load(Ordering::SeqCst) < core.epoch_ref().number
    }

    /// Returns whether this replica's session state lists file `gfid` as open. On a fenced replica,
    /// that state dates from when it last served clients.
    pub fn may_be_open(self, gfid: Gfid) -> bool {
        self.replica.lock_session_state().is_open(gfid)
    }

    /// Returns whether this replica is fenced because of a split-brain.
    pub fn is_fenced(self) -> bool {
        self.replica.role().0 == super::core::Role::SplitBrain
    }

    /// Returns the number of the first change that this brick may lack, if it was restored from a
    /// backup and is not in sync. Returns `None` otherwise.
    pub fn first_change_missing_in_copy(self) -> Option<u64> {
        self.replica.lock_core().first_change_missing_in_copy()
    }

    /// Returns whether this replica is fenced because it has changes that the replica set lost when
    /// the set was restored from an older backup.
    pub fn is_ahead_of_restore(self) -> bool {
        self.replica.lock_core().is_ahead_of_restore()
    }

    /// Returns the log of the changes that this replica made without quorum while `partner` was
    /// unreachable, or `None` if it has not served without `partner`.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn standalone_log(
        self,
        partner: BrickId,
    ) -> Result<Option<std::sync::Arc<brickd_repair::heal::HealLog>>, BrickError> {
        self.replica.heal_tracker.standalone_log(partner)
    }

    /// Returns whether `file` has an unresolved split-brain conflict.
    ///
    /// # Errors
    /// Any error from the brick.
    pub fn is_in_conflict(self, file: Gfid) -> Result<bool, BrickError> {
        self.state.conflicts.contains(&*self.replica.store, file)
    }

    /// Returns whether `file` is known to be neither in conflict nor an unfinished copy of a merge.
    pub(crate) fn is_outside_merge(self, file: Gfid) -> bool {
        let states = (
            self.is_in_conflict(file),
            self.state.conflicts.is_staged(&*self.replica.store, file),
        );
        matches!(states, (Ok(false), Ok(false)))
    }

    /// Drops the cached list of conflicts, so that the next query reads it again.
    pub(crate) fn invalidate_conflicts(self) {
        self.state.conflicts.invalidate();
    }

    /// Keeps the cached list of conflicts up to date with the applied `change`.
    pub(crate) fn on_change_applied(self, change: &Change) {
        self.state.conflicts.on_change_applied(change);
    }
}

/// Returns whether `request` is part of a split-brain merge or of a conflict resolution.
fn is_merge_or_resolution(request: &Request) -> bool {
    match request.split_brain_work() {
        SplitBrainWork::None => false,
        SplitBrainWork::Merge | SplitBrainWork::Resolve => true,
    }
}

/// Returns the existing objects that `step` modifies, renames, removes, reads or opens, which must
/// be free of split-brain conflicts. Returns none for a rename out of `/.split-brain`, which
/// resolves a conflict.
fn affected_objects(step: &Step) -> Vec<Gfid> {
    // Renaming a version out of `.split-brain` over its file resolves the conflict.
    // A project tag changes neither version.
    if moves_out_of(step, Gfid::SPLIT) || matches!(step, Step::Setattr(it) if it.project != 0) {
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
        | Effect::Creates(_)
        | Effect::Frees(_)
        | Effect::Syncs(_)
        | Effect::Needs(_)
        | Effect::TouchesVisibleParent(_)
        | Effect::MovesDirectory
        | Effect::OpensForRequester
        | Effect::Closes(..)
        | Effect::Locks(..)
        | Effect::Session(_) => None,
    };
    effects_of(step).iter().filter_map(concerned).collect()
}
