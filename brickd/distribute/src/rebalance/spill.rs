//! `cluster.spill-files`: a nearly full replica set migrates regular files by itself, the growing ones first.
//!
//! Only growth starts a round, so a set that is full but idle does nothing. The rounds end when the set has
//! enough free space again, or no other set can take a file. `share::of_spill` keeps files from returning.
//!
//! A writer can be faster than a migration. So a write that does not fit waits while the rounds may still help,
//! which also lets the copy of its file catch up.

use std::collections::{BTreeMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};

use brickd_namespace::session_state::Reclaim;
use brickd_replica::{NotServed, Operation};
use mortar_common::Gfid;
use mortar_common::placement::{Layout, SetIndex};
use mortar_proto::data;
use mortar_proto::data::op::Op as OpKind;
use mortar_sys::{Mutex, now_ms};
use tracing::info;

use super::{Purpose, Rebalance, Round, share};
use crate::Distributor;
use crate::core::selection::Selection;
use crate::core::selection::spill::{self, Relief};

/// Maximum number of written files that are remembered. Others can still migrate for their size.
const WRITTEN_FILES_MAX: usize = 1 << 12;
/// A file is forgotten if it has not been written for this long.
const WRITTEN_TTL_MS: u64 = 10 * 60_000;
/// How long writes wait for space before they fail. Linux reports a task as hung after 120 s.
const WAIT_MAX_MS: u64 = 90_000;
/// The bricks free migrated files in the background. A round that followed at once would migrate too much, so
/// it waits this long,
const FREEING_MS_MIN: u64 = 2_000;
/// and the duration of the last round divided by this.
const FREEING_DIVISOR: u64 = 20;
/// The start of the activity text of a set that cannot help itself.
const STUCK_DETAIL: &str = "nearly full, and cannot migrate files";

/// What a primary knows of the growth in its replica set.
#[derive(Default)]
pub(super) struct Spill {
    /// Whether `state` has recorded any write. Lets the writes of a set with free space skip the lock.
    is_watching: AtomicBool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// `None` if the option is off, or the set is being drained.
    settings: Option<Rebalance>,
    /// The files that were written while the set was nearly full.
    written: BTreeMap<Gfid, Written>,
    is_round_wanted: bool,
    paused_until_ms: u64,
    /// The time spent in the rounds since the last one that migrated a file or gave up.
    wasted_ms: u64,
    writers: Writers,
}

#[derive(Clone, Copy)]
struct Written {
    at_ms: u64,
    size: u64,
    blocks: u64,
    has_grown: bool,
}

/// What happens to a write that does not fit.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
enum Writers {
    /// It begins to wait.
    #[default]
    MayWait,
    /// It waits until this time, and fails from then on.
    WaitUntil(u64),
    /// It fails until this time, because the last round could not help.
    FailUntil(u64),
}

/// What a round means for the next one.
enum Outlook {
    /// Files have migrated.
    Progress,
    /// The chosen files have stayed, but others may migrate.
    OtherFiles,
    /// Only files that have stayed are left. They may migrate once their writers wait.
    SameFiles,
    /// An obstacle will soon be gone.
    Soon,
    /// No migration is needed or possible.
    Nothing,
}

impl State {
    /// Records a write to `file`, to detect growing files. `attributes` are those after the write,
    /// or `None` if it failed for lack of space, which also counts as growth.
    fn record_write(&mut self, file: Gfid, attributes: Option<&data::Object>, now_ms: u64) {
        let before = self.written.get(&file).copied();
        let (size, blocks) = attributes.map_or((0, 0), |it| (it.size, it.blocks));
        let grows =
            attributes.is_none() || before.is_some_and(|it| size > it.size || blocks > it.blocks);
        self.is_round_wanted |= grows;
        if before.is_none() && self.written.len() >= WRITTEN_FILES_MAX {
            self.written.pop_first();
        }
        let written = Written {
            at_ms: now_ms,
            size,
            blocks,
            has_grown: grows || before.is_some_and(|it| it.has_grown),
        };
        self.written.insert(file, written);
    }

    /// Returns the files that have grown recently.
    fn growing_files(&mut self, now_ms: u64) -> HashSet<Gfid> {
        self.written
            .retain(|_, it| now_ms < it.at_ms + WRITTEN_TTL_MS);
        let grown = self.written.iter().filter(|(_, it)| it.has_grown);
        grown.map(|(file, _)| *file).collect()
    }

    /// Starts a period of `wait_ms` in which writes that do not fit wait for a migration instead of
    /// failing. Returns `false`, and does nothing, if they are already waiting or must fail for
    /// now.
    fn begin_wait(&mut self, now_ms: u64, wait_ms: u64) -> bool {
        let begins = match self.writers {
            Writers::MayWait => true,
            Writers::FailUntil(until_ms) => now_ms >= until_ms,
            Writers::WaitUntil(_) => false,
        };
        if begins {
            (self.writers, self.paused_until_ms) = (Writers::WaitUntil(now_ms + wait_ms), 0);
        }
        begins
    }

    fn are_writers_waiting(&self, now_ms: u64) -> bool {
        matches!(self.writers, Writers::WaitUntil(until_ms) if now_ms < until_ms)
    }

    fn end_round(&mut self, outlook: Outlook, took_ms: u64, now_ms: u64) {
        self.wasted_ms += took_ms;
        match outlook {
            Outlook::Progress => {
                (self.is_round_wanted, self.wasted_ms) = (true, 0);
                self.paused_until_ms = now_ms + FREEING_MS_MIN + took_ms / FREEING_DIVISOR;
            }
            Outlook::OtherFiles | Outlook::Soon => self.is_round_wanted = true,
            Outlook::SameFiles | Outlook::Nothing => {
                let wasted_ms = std::mem::take(&mut self.wasted_ms);
                self.paused_until_ms = now_ms + Round::Idle.pause_ms(0, wasted_ms);
                let has_yet_to_wait =
                    matches!(outlook, Outlook::SameFiles) && self.writers == Writers::MayWait;
                if !has_yet_to_wait {
                    self.writers = Writers::FailUntil(self.paused_until_ms);
                }
            }
        }
    }
}

impl Spill {
    pub fn settings(&self) -> Option<Rebalance> {
        self.state.lock().settings
    }

    /// Returns the settings for migrating files out of this nearly full replica set, or `None` if
    /// no such pass is due.
    pub fn due_round(&self) -> Option<Rebalance> {
        let state = self.state.lock();
        let is_due = state.is_round_wanted && now_ms() >= state.paused_until_ms;
        state.settings.filter(|_| is_due)
    }

    /// Returns whether writes are waiting for a migration to free space in this replica set.
    pub fn are_writers_waiting(&self) -> bool {
        self.state.lock().are_writers_waiting(now_ms())
    }
}

impl Distributor {
    /// Stops tracking growing files and forgets the past space shortage. Migration rounds that have
    /// begun continue until they reach their goal.
    fn stop_watching_growth(&self) {
        let spill = &self.rebalancer.spill;
        if !spill.is_watching.load(Ordering::Relaxed) {
            return;
        }
        let mut state = spill.state.lock();
        spill.is_watching.store(false, Ordering::Relaxed);
        state.written.clear();
        state.writers = Writers::MayWait;
        drop(state);
        let mut progress = self.rebalancer.progress.lock();
        if progress.detail.starts_with(STUCK_DETAIL) {
            progress.detail.clear();
        }
    }

    /// Lets this replica set migrate files when it is nearly full, or forbids that with `None`.
    pub fn set_spill(&self, settings: Option<Rebalance>) {
        let mut state = self.rebalancer.spill.state.lock();
        if state.settings != settings {
            *state = State {
                settings,
                ..State::default()
            };
        }
    }

    /// Returns whether this replica set is migrating files because it is nearly full.
    pub fn is_spilling(&self) -> bool {
        *self.rebalancer.running.lock() == Some(Purpose::Spill)
    }

    /// Tracks which files grow while this replica set is nearly full, from a write `operation` and
    /// its `result`. A write that failed with ENOSPC may start a migration round.
    ///
    /// # Errors
    /// The status that makes the client retry a write that did not fit, because a migration may
    /// free space.
    pub(crate) fn watch_growth(
        &self,
        operation: &Operation<'_>,
        result: &data::Result,
    ) -> Result<(), NotServed> {
        let (file, can_wait) = match &operation.op.op {
            _ if operation.request.for_set => return Ok(()),
            Some(OpKind::Write(write)) => (write.gfid, true),
            Some(OpKind::Fallocate(allocate)) => (allocate.gfid, true),
            Some(OpKind::CopyRange(copy)) => (copy.to, true),
            // A migration would wait for these buffered writes.
            Some(OpKind::Update(update)) => (update.gfid, false),
            _ => return Ok(()),
        };
        let (file, spill) = (file.or(operation.previous), &self.rebalancer.spill);
        let attributes = match result.errno {
            0 if !self.was_nearly_full() => {
                self.stop_watching_growth();
                return Ok(());
            }
            0 => match result.objects.iter().find(|it| it.gfid == file) {
                None => return Ok(()),
                found => found,
            },
            libc::ENOSPC if self.replica.space().is_nearly_full() => None,
            _ => return Ok(()),
        };
        let (mut state, now_ms) = (spill.state.lock(), now_ms());
        let Some((settings, file)) = state.settings.zip(file) else {
            return Ok(());
        };
        spill.is_watching.store(true, Ordering::Relaxed);
        state.record_write(file, attributes, now_ms);
        if result.errno == 0 || !can_wait {
            return Ok(());
        }
        // ENOSPC says more than the EIO of a client that has given up.
        let wait_ms = settings
            .io_timeout_ms
            .map_or(WAIT_MAX_MS, |it| WAIT_MAX_MS.min(it / 2));
        let has_begun = state.begin_wait(now_ms, wait_ms);
        let must_wait = state.are_writers_waiting(now_ms);
        drop(state);
        if has_begun {
            // A file that changed too fast for its copy stands still from now on.
            self.rebalancer.stuck.lock().clear();
            self.spawn_rebalance_round();
        }
        match must_wait {
            true => Err(NotServed::not_ready(
                "the replica set is full, and is migrating files to another one",
            )
            .without_effect()),
            false => Ok(()),
        }
    }

    pub(super) fn run_spill_round(&self, settings: Rebalance) {
        let (state, began_ms) = (&self.rebalancer.spill.state, now_ms());
        let growing = {
            let mut state = state.lock();
            state.is_round_wanted = false;
            state.growing_files(began_ms)
        };
        let stuck = self.rebalancer.stuck.lock().clone();
        let outlook = match self.select_spill(settings, growing, &stuck) {
            Ok(selection) => match self.migrate_selection(selection, settings) {
                Round::Moved => Outlook::Progress,
                _ if *self.rebalancer.stuck.lock() != stuck => Outlook::OtherFiles,
                Round::Idle | Round::Blocked | Round::Unanswered => Outlook::Nothing,
            },
            Err(outlook) => outlook,
        };
        let now_ms = now_ms();
        let took_ms = now_ms.saturating_sub(began_ms);
        state.lock().end_round(outlook, took_ms, now_ms);
    }

    /// Chooses the files to migrate out of this nearly full replica set in one pass, and ensures
    /// that clients will look for them in other sets.
    fn select_spill(
        &self,
        settings: Rebalance,
        growing: HashSet<Gfid>,
        stuck: &HashSet<Gfid>,
    ) -> Result<Selection, Outlook> {
        let layout = self.layout().ok_or(Outlook::Nothing)?;
        if self.sessions(|it| it.reclaim()) == Reclaim::Running {
            return Err(Outlook::Soon);
        }
        let relief = self.possible_relief(&layout)?;
        let is_wanted = || self.may_rebalance();
        let candidates = spill::Candidates {
            growing,
            file_bytes_min: settings.file_bytes_min,
            stuck,
        };
        let selection = spill::select(self, relief, candidates, is_wanted)
            .map_err(|failure| self.end_spill(&failure.to_string()))?;
        if selection.is_empty() && !stuck.is_empty() {
            self.rebalancer.stuck.lock().clear();
            return Err(Outlook::SameFiles);
        }
        if selection.is_empty() {
            return Err(self.end_spill("no file fits into another replica set"));
        }
        if !layout.has_migrated() {
            let allowed = self.ports.allow_file_moves();
            allowed.map_err(|refusal| self.end_spill(&refusal))?;
            if !self.layout.wait_for(Layout::has_migrated) {
                return Err(Outlook::Soon);
            }
        }
        let (volume, set) = (&self.replica.setting().volume_name, self.index().0);
        let bytes: u64 = selection.files.iter().map(|it| it.amount.bytes).sum();
        info!(
            volume,
            set, bytes, "the replica set is nearly full: migrating files to other sets"
        );
        Ok(selection)
    }

    /// Returns how many bytes this nearly full replica set should migrate away, and the sets that
    /// can accept some now. Fails if no migration is needed or possible.
    fn possible_relief(&self, layout: &Layout) -> Result<Relief, Outlook> {
        let this = self.index();
        let own = self.statfs_of_set(this).ok_or(Outlook::Nothing)?;
        if share::of_spill(&own, &[]).bytes == 0 {
            self.report_rebalance_blocked("");
            return Err(Outlook::Nothing);
        }
        if let Some(obstacle) = self.migration_obstacle(this) {
            return Err(self.end_spill(obstacle));
        }
        // A migration would find this out only after it has copied its file.
        let catalog = self.catalog().map_err(|_| Outlook::Nothing)?;
        if catalog.fences.raised.iter().any(|it| it.excludes_clients) {
            return Err(self.end_spill("a snapshot is being restored"));
        }
        let is_ready = |set: &SetIndex| {
            *set != this && layout.accepts_objects(*set) && self.ports.is_set_in_sync(*set)
        };
        let others = layout.sets().filter(is_ready);
        let sizes = Vec::from_iter(others.filter_map(|it| Some((it, self.statfs_of_set(it)?))));
        let relief = share::of_spill(&own, &sizes);
        match relief.targets.is_empty() {
            true => {
                Err(self.end_spill("no other replica set is in sync and has enough free space"))
            }
            false => Ok(relief),
        }
    }

    /// Reports why this nearly full set migrates nothing. Logs each reason once.
    fn end_spill(&self, reason: &str) -> Outlook {
        let detail = format!("{STUCK_DETAIL}: {reason}");
        if self.rebalancer.progress.lock().detail != detail {
            let (volume, set) = (&self.replica.setting().volume_name, self.index().0);
            info!(volume, set, "the replica set is {detail}");
        }
        self.report_rebalance_blocked(&detail);
        Outlook::Nothing
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writers_wait_once_per_shortage_and_for_a_bounded_time() {
        let mut state = State::default();
        state.end_round(Outlook::SameFiles, 10, 0);
        assert!(state.begin_wait(1, 100) && state.paused_until_ms == 0);
        state.end_round(Outlook::Progress, 10, 50);
        assert!(!state.begin_wait(99, 100) && state.are_writers_waiting(99));
        assert!(!state.begin_wait(101, 100) && !state.are_writers_waiting(101));
        state.end_round(Outlook::SameFiles, 10, 200);
        let until_ms = state.paused_until_ms;
        assert!(!state.begin_wait(until_ms - 1, 100) && !state.are_writers_waiting(until_ms - 1));
        assert!(state.begin_wait(until_ms, 100));
    }
}
