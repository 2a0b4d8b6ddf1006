//! Settles a change that a healthy disk cannot store, such as a name for which a directory has no
//! room.
//!
//! A replica *declines* such a change: it applies nothing, reports the errno, and stays in sync. It
//! also declines the changes that depend on that one. Once every in-sync replica has answered, the
//! primary decides:
//!
//! | declined by | outcome |
//! |---|---|
//! | all | A revocation voids the change, and the operation fails with the errno. |
//! | some, and one step can undo it ([`undo`]) | The same. The revocation is that step. |
//! | some, otherwise | The change stands. Those replicas leave the epoch, and are healed. |
//!
//! Two ext4 disks hash names differently, so they rarely fill a directory at the same name. Without
//! the second row, a full directory would always cost a replica.
//!
//! Until the decision is applied, the replicas may differ, and the refusal is *undecided*:
//! - The primary holds the change's conflict keys and grants no lease on what it changes, so no
//!   other change builds on it, and no cache keeps it.
//! - A replica confirms no sync that includes the change, so its partners keep the dirty records.
//! - If the primary changes, nobody knows the other answers. A replica with an undecided refusal
//!   then leaves the epoch, unless it is the only one.

mod undo;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use brickd_namespace::Origin;
use brickd_namespace::keys::keys_of_step;
use brickd_store::brick::BrickError;
use brickd_store::steps::{Effect, effects_of, step_info};
use bytes::Bytes;
use mortar_common::destruction::Site;
use mortar_common::{BrickId, FsError, Gfid};
use mortar_proto::data::change::Step;
use mortar_proto::data::{Change, Revocation, SettledStep};
use mortar_sys::{Mutex, is_planted, now_ms};
use tracing::info;

use self::undo::releases_of;
pub(super) use self::undo::{restoring_step, undo_step};
use super::order::{ChangeError, Provenance};
use super::streams::OrderedChange;
use crate::Replica;
use crate::SelfStopReason;
use crate::core::{NotServing, PartialRefusal, Role, WaitFor};

/// The error with which a replica declines a change that depends on a declined one.
const DEPENDS_ON_DECLINED: FsError = FsError::Again;
/// How long a revocation waits while a join or a handover pauses all changes.
const REVOCATION_TIMEOUT: Duration = Duration::from_secs(30);
/// Minimum time between two log lines about declined changes, which any user can repeat.
const LOG_INTERVAL_MS: u64 = 10_000;

/// What a replica has done with an ordered change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Applied {
    Yes,
    /// Nothing was applied, for this reason.
    Declined(FsError),
}

/// The undecided refusals that a replica knows of: its own and, on the primary, those of the
/// backups. Each is a change in flight, which bounds their number.
#[derive(Default)]
pub(crate) struct UndecidedRefusals {
    /// Spares all other changes the lock.
    has_undecided: AtomicBool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    undecided: BTreeMap<u64, Refusal>,
    /// The primary that decides them.
    primary: Option<BrickId>,
    /// The changes up to this number came from an earlier primary.
    inherited_up_to: u64,
    next_log_ms: u64,
}

#[derive(Clone)]
struct Refusal {
    change: Change,
    /// The replicas that have declined the change, each with its reason.
    by: Vec<(BrickId, FsError)>,
    split: PartialRefusal,
    undo: Option<Step>,
}

impl Refusal {
    fn error_of(&self, brick: BrickId) -> Option<FsError> {
        self.by.iter().find(|it| it.0 == brick).map(|it| it.1)
    }
}

impl UndecidedRefusals {
    /// Returns whether no refused change is pending. A change is pending from when a replica's disk
    /// cannot store it until the primary decides to keep or cancel it. Takes no lock.
    pub(crate) fn is_empty(&self) -> bool {
        !self.has_undecided.load(Ordering::Acquire)
    }

    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);
        self.has_undecided
            .store(!state.undecided.is_empty(), Ordering::Release);
        result
    }

    fn insert(&self, numbered: &OrderedChange, by: (BrickId, FsError), split: PartialRefusal) {
        let change = &numbered.change;
        self.update(|state| {
            let refusal = state.undecided.entry(change.number).or_insert(Refusal {
                change: change.clone(),
                by: Vec::new(),
                split,
                undo: undo_step(numbered),
            });
            refusal.by.push(by);
            refusal.split = refusal.split.max(split);
        });
    }

    fn get(&self, number: u64) -> Option<Refusal> {
        match self.is_empty() {
            true => None,
            false => self.state.lock().undecided.get(&number).cloned(),
        }
    }

    fn remove(&self, number: u64) -> Option<Refusal> {
        self.update(|state| state.undecided.remove(&number))
    }

    /// Returns the highest change number, at most `number`, up to which no change that a disk has
    /// refused still awaits the primary's decision to void or keep it.
    pub(crate) fn decided_up_to(&self, number: u64) -> u64 {
        let state = self.state.lock();
        let first = state.undecided.keys().next();
        first.map_or(number, |first| number.min(first.saturating_sub(1)))
    }

    /// Records that this replica now follows `primary`, and has received the changes up to
    /// `received_max`. Returns `false` if an earlier primary never decided whether to keep or void
    /// a change that a disk could not store.
    pub(crate) fn follow(&self, primary: BrickId, received_max: u64) -> bool {
        let mut state = self.state.lock();
        if state.primary.replace(primary) != Some(primary) {
            let last = state.undecided.keys().next_back().copied();
            state.inherited_up_to = received_max.max(last.unwrap_or(0));
        }
        let first = state.undecided.keys().next();
        first.is_none_or(|it| *it > state.inherited_up_to)
            || is_planted("ignore-inherited-refusals")
    }

    /// Returns whether change `number` was issued by a primary before the one that this replica now
    /// follows.
    pub(crate) fn is_inherited(&self, number: u64) -> bool {
        number <= self.state.lock().inherited_up_to
    }

    /// Forgets all changes that a disk could not store and that await the primary's decision.
    /// Called when a heal makes this replica match its primary.
    pub(crate) fn clear(&self) {
        self.update(|state| state.undecided.clear());
    }
}

/// The part of a replica that declines the changes that a disk cannot store, and settles them.
#[derive(Clone, Copy)]
pub(crate) struct Refusals<'a> {
    replica: &'a Replica,
    undecided: &'a UndecidedRefusals,
}

impl Replica {
    /// Returns the handle that tracks the changes that a replica's disk cannot store, and decides
    /// whether to keep or cancel them.
    pub(crate) fn refusals(&self) -> Refusals<'_> {
        Refusals {
            replica: self,
            undecided: &self.undecided_refusals,
        }
    }
}

impl Refusals<'_> {
    /// Returns the error with which the local disk refused change `number`. Returns `None` if it
    /// did not, or if the primary has since decided to keep or cancel the change.
    pub(crate) fn own(self, number: u64) -> Option<FsError> {
        self.undecided
            .get(number)?
            .error_of(self.replica.setting.me)
    }

    /// Skips the change `numbered` if it conflicts with an earlier change that this replica could
    /// not store, and that the primary has yet to keep or cancel. Returns the "declined" outcome in
    /// that case, or `None` if the change may be applied.
    pub(super) fn decline_if_dependent(self, numbered: &OrderedChange) -> Option<Applied> {
        let change = &numbered.change;
        if self.undecided.is_empty() || change.revocation.is_some() {
            return None;
        }
        let me = self.replica.setting.me;
        let keys = keys_of_step(change);
        let blocks = |earlier: &Refusal| {
            earlier.error_of(me).is_some()
                && keys_of_step(&earlier.change).iter().any(|(held, mode)| {
                    keys.iter()
                        .any(|(key, later)| key == held && mode.blocks(later))
                })
        };
        let state = self.undecided.state.lock();
        let mut earlier = state.undecided.range(..change.number).rev();
        let is_dependent = earlier.any(|(_, it)| blocks(it));
        drop(state);
        is_dependent.then(|| self.decline(numbered, DEPENDS_ON_DECLINED))
    }

    /// Returns the "declined" outcome for the change `numbered` if `failure` means that it exceeds
    /// a file system limit, and the brick is unchanged. Returns `None` otherwise, and always while
    /// this replica is being healed, because the heal covers rejected changes.
    pub(super) fn decline_if_beyond_limit(
        self,
        numbered: &OrderedChange,
        failure: &BrickError,
    ) -> Option<Applied> {
        if self.replica.role().0 == Role::Syncing
            || is_planted("never-decline")
            || !self.replica.store.take_back(&numbered.change, failure)
        {
            return None;
        }
        let now_ms = now_ms();
        let is_due = self.undecided.update(|state| {
            let is_due = now_ms >= state.next_log_ms;
            if is_due {
                state.next_log_ms = now_ms + LOG_INTERVAL_MS;
            }
            is_due
        });
        if is_due {
            info!(
                volume = self.replica.setting.volume_name,
                %failure,
                "the brick's file system has refused a change although it is not full: the change \
                 exceeds one of its limits and was not applied on this replica"
            );
        }
        Some(self.decline(numbered, failure.fs_error()))
    }

    fn decline(self, numbered: &OrderedChange, error: FsError) -> Applied {
        let split = self.partial_refusal(numbered, error);
        self.undecided
            .insert(numbered, (self.replica.setting.me, error), split);
        Applied::Declined(error)
    }

    /// Returns how to proceed if some replicas cannot store the change `numbered` (`error`) and
    /// others apply it. The change is undone if `error` is a file system limit and an undo step
    /// exists. Otherwise the replicas that lack it are evicted.
    fn partial_refusal(self, numbered: &OrderedChange, error: FsError) -> PartialRefusal {
        // Other errors, such as EPERM, mean that one brick was tampered with. It must not stop the
        // others.
        let is_limit = matches!(
            error,
            FsError::NoSpace
                | FsError::NameTooLong
                | FsError::TooManyLinks
                | FsError::TooBig
                | FsError::Range
                | FsError::Overflow
                | FsError::Quota
        );
        let can_undo = undo_step(numbered).is_some() && !is_planted("evict-after-any-refusal");
        match is_limit && can_undo {
            true => PartialRefusal::Undo,
            false => PartialRefusal::Evict,
        }
    }

    /// Handles the report of the in-sync replica `from`, which may be this primary, that it did not
    /// apply the change `numbered` because its disk cannot store it (`error`).
    pub(super) fn on_declined(self, from: BrickId, numbered: &OrderedChange, error: FsError) {
        let change = &numbered.change;
        let split = self.partial_refusal(numbered, error);
        if from == self.replica.setting.me {
            // A heal target may have applied it.
            for brick in self.replica.partner_bricks() {
                self.replica.heal_tracker.log_unapplied(brick, change);
            }
        }
        self.replica.event(|core, now| {
            // Under the core's lock, the change cannot complete before the refusal is known.
            if core.is_in_flight(change.number) {
                self.undecided.insert(numbered, (from, error), split);
            }
            core.on_declined(from, change.number, split, now)
        });
    }

    /// Decides whether to keep or cancel each of `changes` that some replica's disk could not
    /// store. All in-sync replicas must have answered them, and the caller must hold their request
    /// locks until this returns.
    ///
    /// Each item is a change number and its client operation, if any. A retransmission of the
    /// operation of the first cancelled change will fail.
    ///
    /// # Errors
    /// [`ChangeError::Declined`] if any change is cancelled.
    pub(super) fn decide(
        self,
        changes: impl Iterator<Item = (u64, Origin)>,
    ) -> Result<(), ChangeError> {
        if self.undecided.is_empty() {
            return Ok(());
        }
        let mut void = Vec::new();
        for (number, origin) in changes {
            match self.undecided.get(number) {
                // The replicas that have declined it are evicted by now.
                Some(it)
                    if it.split == PartialRefusal::Evict
                        && it.error_of(self.replica.setting.me).is_none() =>
                {
                    self.undecided.remove(number);
                }
                refusal => void.extend(refusal.map(|it| (it, origin))),
            }
        }
        let Some((first, origin)) = void.first() else {
            return Ok(());
        };
        let in_sync = self.replica.lock_core().in_sync();
        let is_unanimous = |it: &Refusal| in_sync.iter().all(|by| it.error_of(by.0).is_some());
        let error = first
            .error_of(self.replica.setting.me)
            .unwrap_or(first.by[0].1);
        let revocation = Revocation {
            numbers: Vec::from_iter(void.iter().map(|it| it.0.change.number)),
            session: first.change.session,
        };
        let revoked = if void.iter().all(|it| is_unanimous(&it.0)) {
            let is_final = error != DEPENDS_ON_DECLINED && !is_planted("blame-no-log-entry");
            let settled = SettledStep {
                errno: error.errno(),
                ..SettledStep::default()
            };
            let origin = if is_final { *origin } else { Origin::default() };
            self.revoke(revocation, Step::Settled(settled), origin)
        } else if first.split == PartialRefusal::Undo && void.len() == 1 {
            self.undo(revocation, first)
        } else {
            Err(ChangeError::Failed)
        };
        match revoked {
            Ok(()) if error == DEPENDS_ON_DECLINED => Err(ChangeError::NotNow(NotServing::Wait)),
            Ok(()) => Err(ChangeError::Declined(error)),
            Err(_) => {
                let is_undecided = self.undecided.get(first.change.number).is_some();
                if is_undecided && self.replica.role().0 == Role::Primary {
                    self.leave_epoch();
                }
                Err(ChangeError::Abandoned)
            }
        }
    }

    fn undo(self, revocation: Revocation, refusal: &Refusal) -> Result<(), ChangeError> {
        let change = &refusal.change;
        let step = refusal.undo.clone().ok_or(ChangeError::Failed)?;
        if let Some(Step::Create(create)) = &change.step {
            let gfid = create.gfid.unwrap_or_default();
            let openers = self.replica.lock_session_state().openers(gfid);
            let mut openers = openers.iter().map(|it| it.0);
            let is_used = openers.any(|it| it != change.session && it != create.opened_by)
                || self
                    .replica
                    .store
                    .object(gfid)
                    .is_ok_and(|it| it.data_counter.max(it.attr_counter) > change.number);
            if self.replica.role().0 != Role::Primary
                || Site::RefusedCreate.confirm(!is_used, gfid).is_err()
            {
                return Err(ChangeError::Failed);
            }
        }
        self.revoke(revocation, step, Origin::default())?;
        releases_of(change)
            .into_iter()
            .try_for_each(|it| self.replica.order_internal(it).map(drop))
    }

    fn revoke(self, revocation: Revocation, step: Step, origin: Origin) -> Result<(), ChangeError> {
        let provenance = Provenance {
            origin,
            logged: None,
            revocation: Some(&revocation),
            restore: None,
        };
        let (numbered, waiter) = self.replica.order_with(
            &mut |_| Some(step.clone()),
            Bytes::new(),
            provenance,
            WaitFor::Everyone,
            REVOCATION_TIMEOUT,
        )?;
        self.replica.complete_change(&numbered, &waiter, None)
    }

    /// Applies `revocation`, which change `number` carries to void earlier changes that a disk
    /// could not store. Stops tracking those changes, records them again for heals, and drops their
    /// cached replies.
    pub(super) fn apply_revocation(
        self,
        number: u64,
        revocation: &Revocation,
    ) -> Result<(), BrickError> {
        for void in &revocation.numbers {
            if let Some(refusal) = self.undecided.get(*void) {
                // A replica that has applied and synced it may have been evicted since.
                self.replica.heal_tracker.record_change(&Change {
                    number,
                    ..refusal.change
                })?;
                self.undecided.remove(*void);
            }
        }
        self.replica.lock_session_state().forget_results(revocation);
        Ok(())
    }

    /// Takes this replica offline, because another replica may have applied a change that a disk
    /// refused, so that the replicas may differ. The brick restarts at once, and is then healed.
    pub(crate) fn leave_epoch(self) {
        let first = self
            .undecided
            .state
            .lock()
            .undecided
            .values()
            .next()
            .cloned();
        let cause = first.map_or_else(
            || "a disk has refused a change".to_owned(),
            |it| self.describe(&it),
        );
        let reason = format!("{cause}; another replica may have applied it");
        self.replica
            .take_offline(reason, Some(SelfStopReason::Refusal));
    }

    /// Returns a message that describes `refusal`, a change that a disk could not store. It names
    /// the brick, the call, the file and the errno.
    fn describe(self, refusal: &Refusal) -> String {
        let me = self.replica.setting.me;
        let (brick, error) = refusal.error_of(me).map_or(refusal.by[0], |it| (me, it));
        let info = refusal.change.step.as_ref().map(step_info);
        let all_effects = refusal.change.step.as_ref().map(effects_of);
        let effects = || all_effects.iter().flatten();
        let path_of = |gfid: Gfid| {
            let path = self.replica.store.paths_of(&[gfid]).remove(&gfid);
            path.unwrap_or_else(|| format!("<gfid {gfid}>"))
        };
        let mut entry = effects().filter_map(|it| match it {
            Effect::Name { parent, name, .. } => Some((*parent, String::from_utf8_lossy(name))),
            _ => None,
        });
        let object = effects().find_map(|it| match it {
            Effect::Changes(gfid) | Effect::Creates(gfid) => Some(*gfid),
            _ => None,
        });
        let file = match entry.next_back() {
            Some((parent, name)) => format!("{}/{name}", path_of(parent).trim_end_matches('/')),
            None => object.map(path_of).unwrap_or_default(),
        };
        format!(
            "the file system of brick {} has refused the {} of '{}': {error}",
            self.replica.ports.name_of(brick),
            info.as_ref().map_or("change", |it| it.verb),
            file.escape_debug(),
        )
    }

    /// Prepares this replica to become primary by settling the changes that a disk refused or
    /// failed to apply under the previous primary. Returns whether it may take over.
    ///
    /// If such changes exist and another replica is in sync, this replica goes offline instead. If
    /// no other is in sync, the changes are recorded in the heal logs.
    ///
    /// # Errors
    /// Fails if a heal log cannot be written.
    pub(super) fn inherit(self) -> Result<bool, BrickError> {
        if self.undecided.follow(self.replica.setting.me, u64::MAX)
            && self.replica.follower_state.first_failed().is_none()
        {
            return Ok(true);
        }
        if self.replica.lock_core().in_sync().len() > 1 {
            self.leave_epoch();
            return Ok(false);
        }
        // A failed change is in the tail, which the heal logs already list.
        self.replica.follower_state.forget_failed();
        let undecided = self
            .undecided
            .update(|it| std::mem::take(&mut it.undecided));
        for log in self.replica.heal_tracker.heal_logs() {
            undecided.values().try_for_each(|it| log.mark(&it.change))?;
        }
        Ok(true)
    }
}
