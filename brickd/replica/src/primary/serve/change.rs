//! Executes one mutating operation in this replica set: takes its conflict keys, plans it, recalls
//! leases, and orders the planned steps.

use std::ops::Range;

use brickd_namespace::Origin;
use brickd_namespace::keys::Keys;
use brickd_namespace::lease_table::{Author, broken_by};
use brickd_namespace::plan::{
    self, Context, OtherSets, Plan, PlanError, Planned, Prerequisite, RemoteRequest, Work,
};
use bytes::Bytes;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{Recorded, ReplyStatus, SplitBrainWork};
use mortar_sys::{is_planted, now_ms};
use smallvec::SmallVec;

use super::duplicate_requests::outcome_in;
use super::operation::{Operation, PrimaryProof};
use super::pipeline::{Guards, Pipeline};
use super::{NotServed, READY_TIMEOUT, brick_failed};
use crate::Replica;
use crate::core::WaitFor;
use crate::primary::conflict_scheduler::KeyGuard;
use crate::primary::leases::{Recalled, author_of};
use crate::primary::order::{ChangeError, Provenance};
use crate::primary::quota::{Admission, OtherUsage, Verdict};
use crate::primary::refusals::restoring_step;
use crate::primary::snapshots::{Delay, HistoryFailure, Pass, Saves};

/// Maximum number of repairs before one change. A bad block can make reads of its intact neighbours
/// fail repeatedly.
const BAD_RANGES_MAX: u32 = 4;

/// The outcome of one attempt to execute a mutating operation.
#[derive(Debug)]
pub enum Attempt {
    /// The planned steps, if any, are applied on all in-sync replicas.
    Applied(Box<Planned>, PrimaryProof),
    /// The operation fails with this errno, and has had no visible effect.
    Refused(FsError),
    /// A disk cannot store one of the steps, for this reason. Earlier steps stay, as after a
    /// failover.
    Declined(FsError),
    /// The operation has already been executed, with this entry in the reply cache.
    Cached(Recorded),
    /// The plan needs another replica set's reply to this request.
    NeedsReply(RemoteRequest),
    /// The plan needs the pending rename of this object into another set to be completed.
    NeedsRename(Gfid),
}

/// What to do with an operation that has just been planned.
enum Next {
    Order(Box<Planned>),
    Return(Attempt),
    /// Plan again with these keys.
    Acquire(Keys),
    /// Order these preparatory steps, and plan again.
    Prepare(Vec<Step>),
    /// Order this piece of a truncation or a hole, and plan again.
    Piece(Box<Step>),
    /// Release the keys, try to remove this obstacle, and plan again.
    Remove(Obstacle),
}

/// A condition that fails an operation now, but may be temporary.
enum Obstacle {
    /// A conflicting file lock, for which the client is willing to wait.
    HeldLock,
    /// A conflicting file lock whose holder may have closed the file already.
    PossiblyClosedLock,
    /// A lack of space according to the replicas' last reports.
    FullDisk,
    /// The space that the unlinked files of silent sessions take.
    SilentOrphans,
    /// A range that the change must read, but this brick cannot.
    BadBlocks(Gfid, Range<u64>),
}

/// The remaining retries of one attempt, for each kind of [`Obstacle`].
struct Retries {
    lock_until_ms: u64,
    may_call_back: bool,
    may_refresh_space: bool,
    repairs: Range<u32>,
}

impl Retries {
    fn new(operation: &Operation<'_>) -> Self {
        let lock_wait_ms = match &operation.op.op {
            Some(OpKind::Setlock(op)) => u64::from(op.wait_ms),
            _ => 0,
        };
        Retries {
            lock_until_ms: now_ms() + lock_wait_ms,
            // A blocking lock request waits anyway.
            may_call_back: lock_wait_ms == 0,
            may_refresh_space: true,
            repairs: 0..BAD_RANGES_MAX,
        }
    }
}

impl Replica {
    /// Executes a mutating operation up to the point at which it needs another replica set, or to
    /// its end. `others` gives the state of the volume's other sets, for planning the operation.
    ///
    /// # Errors
    /// Returns the status for the client if this replica cannot serve, or if the request is
    /// obsolete.
    pub fn attempt_change(
        &self,
        operation: &Operation<'_>,
        others: Option<OtherSets<'_>>,
        usage: &dyn OtherUsage,
    ) -> Result<Attempt, NotServed> {
        let mut saves = Saves::default();
        saves.has_begun = self.has_lost_piece(operation);
        let outcome = self.attempt_with_saves(operation, others, usage, &mut saves);
        if saves.has_begun {
            return operation.after_pieces(outcome);
        }
        let is_cancelled = outcome.is_err() && self.cached_outcome(operation.origin).is_err();
        if is_cancelled || matches!(outcome, Ok(Attempt::Refused(_))) {
            self.snapshots().undo_saves(saves, others);
        }
        outcome
    }

    fn attempt_with_saves(
        &self,
        operation: &Operation<'_>,
        others: Option<OtherSets<'_>>,
        usage: &dyn OtherUsage,
        saves: &mut Saves,
    ) -> Result<Attempt, NotServed> {
        let mut keys = operation.keys();
        let mut retries = Retries::new(operation);
        let mut admission = Admission::new(self, usage);
        // Only a request to another set can have taken effect before the steps are ordered.
        let unexecuted = |status: NotServed| match others.is_none_or(|it| it.replies.is_empty()) {
            true => status.without_effect(),
            false => status,
        };
        loop {
            let guard = self.lock_keys(keys.clone());
            let sessions = self.lock_session_state();
            if let Some(recorded) = outcome_in(&sessions, operation.origin)? {
                return Ok(Attempt::Cached(recorded));
            }
            let delegated = self
                .delegations()
                .held_by_others(sessions, operation, &keys);
            if !delegated.is_empty() {
                drop(guard);
                self.delegations()
                    .recall_for(operation, &delegated)
                    .map_err(unexecuted)?;
                continue;
            }
            let context = self.plan_context(operation, &keys, others);
            let mut next = self.plan_change(operation, &context, &mut retries, saves)?;
            let mut recalled = SmallVec::from_buf([self.recall_for(&next, operation)]);
            if recalled[0].had_holders {
                // Only now is it known whether a former holder has a removed file open.
                next = self.plan_change(operation, &context, &mut retries, saves)?;
                recalled.push(self.recall_for(&next, operation));
            }
            if let Next::Order(planned) = &next
                && self.must_wait_for_writer(planned, operation)
            {
                // The writer needs the conflict keys to flush.
                drop((recalled, guard));
                self.write_leases()
                    .recall_for(operation, &planned.touched)
                    .map_err(unexecuted)?;
                continue;
            }
            if let Next::Order(planned) = &next
                && let Some(piece) = saves.take_piece(planned, &context)
            {
                next = Next::Piece(Box::new(piece));
                recalled.push(self.recall_for(&next, operation));
            }
            let admitted = self
                .admit_ahead(&next, operation, &context)
                .and_then(|()| self.admit_next(&mut next, &context));
            let pass = match admitted {
                Ok(pass) => pass,
                Err(delay) => {
                    drop((recalled, guard));
                    match self.snapshots().resolve_delay(delay, others, saves) {
                        Ok(more) => keys = keys.union(&more),
                        Err(HistoryFailure::Refused(error)) => return Ok(Attempt::Refused(error)),
                        Err(HistoryFailure::NotServed(status)) => return Err(unexecuted(status)),
                    }
                    continue;
                }
            };
            match next {
                Next::Order(planned) => {
                    // A change that has begun in another set is completed.
                    if others.is_none_or(|it| it.replies.is_empty())
                        && !is_planted("order-under-lost-lock")
                    {
                        self.check_in_time(operation)?;
                    }
                    match self.check_quota(&mut admission, &planned, operation, &context) {
                        Ok(Verdict::Admitted) => return self.order_plan(planned, operation, guard),
                        Ok(Verdict::Refused) => return Ok(Attempt::Refused(FsError::Quota)),
                        Ok(Verdict::Ask(freshness)) => {
                            drop((pass, recalled, guard));
                            admission.ask(freshness)?;
                        }
                        Err(PlanError::Brick(failure)) => return Err(brick_failed(&failure)),
                        Err(error) => return Ok(Attempt::Refused(error.fs_error())),
                    }
                }
                Next::Return(attempt) => {
                    // The change would begin in another set.
                    if matches!(attempt, Attempt::NeedsReply(_))
                        && others.is_none_or(|it| it.replies.is_empty())
                    {
                        self.check_in_time(operation)?;
                    }
                    return Ok(attempt);
                }
                Next::Acquire(more) => keys = more,
                Next::Prepare(steps) => {
                    for step in steps {
                        match self.order_recalled(step, Origin::default(), None) {
                            Err(ChangeError::Declined(error)) => {
                                return Ok(Attempt::Declined(error));
                            }
                            ordered => ordered?,
                        }
                    }
                }
                Next::Piece(piece) => {
                    if !is_planted("cut-pieces-under-lost-lock") {
                        self.check_in_time(operation)?;
                    }
                    match self.order_piece(*piece, operation) {
                        Err(ChangeError::Declined(error)) => return Ok(Attempt::Declined(error)),
                        ordered => ordered?,
                    }
                    saves.has_begun = true;
                }
                Next::Remove(obstacle) => {
                    drop(guard);

                    if let Err(error) = self.remove_obstacle(obstacle, operation)? {
                        return Ok(Attempt::Refused(error));
                    }
                }
            }
        }
    }

    /// Plans `operation`, an entry of a client's change log, and returns the plan with the guards
    /// to hold until it is applied. Returns `None` if the operation would have to wait, fails, or
    /// needs other special handling. Waits for no conflict key (request lock), because the caller
    /// has other changes in flight.
    pub(super) fn admit_at_once(
        &self,
        operation: &Operation<'_>,
        others: Option<OtherSets<'_>>,
    ) -> Option<(Box<Planned>, Guards<'_>)> {
        let mut keys = operation.keys();
        loop {
            let guard = self.scheduler.try_acquire(keys.clone())?;
            let guard = guard.in_tenure(self.succession_number());
            let sessions = self.lock_session_state();
            if outcome_in(&sessions, operation.origin).ok()?.is_some()
                || !self
                    .delegations()
                    .held_by_others(sessions, operation, &keys)
                    .is_empty()
            {
                return None;
            }
            let context = self.plan_context(operation, &keys, others);
            let mut next = self
                .plan_change(
                    operation,
                    &context,
                    &mut Retries::new(operation),
                    &Saves::default(),
                )
                .ok()?;
            let recalled = Some(self.recall_for(&next, operation)).filter(|it| !it.had_holders)?;
            match (self.admit_next(&mut next, &context), next) {
                (_, Next::Acquire(more)) | (Err(Delay::Keys(more)), _) => keys = keys.union(&more),
                (Ok(pass), Next::Order(planned))
                    if planned.is_self_contained()
                        && !self.must_wait_for_writer(&planned, operation)
                        && self.check_in_time(operation).is_ok() =>
                {
                    return Some((
                        planned,
                        Guards {
                            _keys: guard,
                            _recalled: Some(recalled),
                            _pass: pass,
                        },
                    ));
                }
                (
                    _,
                    Next::Order(_)
                    | Next::Return(_)
                    | Next::Prepare(_)
                    | Next::Piece(_)
                    | Next::Remove(_),
                ) => {
                    return None;
                }
            }
        }
    }

    /// Returns whether the change `planned` must wait because a session other than that of
    /// `operation` may have buffered writes to a file that it affects.
    fn must_wait_for_writer(&self, planned: &Planned, operation: &Operation<'_>) -> bool {
        // An internal fsync repeats that of a retransmitted request, which may be the writer's own
        // flush.
        let is_internal_sync =
            operation.requester().is_none() && matches!(operation.op.op, Some(OpKind::Fsync(_)));
        !is_internal_sync
            && self
                .write_leases()
                .has_other_writer(&planned.touched, operation.requester())
    }

    /// Checks that the planned steps in `next` destroy nothing that a snapshot needs, and amends
    /// them for the snapshots. Returns a guard, if one is needed, that holds off new snapshots and
    /// must live until the steps are applied. The error says what must happen before the change can
    /// proceed.
    fn admit_next(&self, next: &mut Next, context: &Context<'_>) -> Result<Option<Pass>, Delay> {
        let ((keeps, pass), steps) = match next {
            Next::Order(planned) => (
                self.snapshots().admit_steps(planned.steps_mut(), context)?,
                &mut planned.next_steps,
            ),
            Next::Prepare(steps) => (
                self.snapshots().admit_steps(steps.iter_mut(), context)?,
                steps,
            ),
            // It unlinks nothing, so no step must follow it.
            Next::Piece(step) => {
                return Ok(self
                    .snapshots()
                    .admit_steps([&mut **step].into_iter(), context)?
                    .1);
            }
            Next::Return(_) | Next::Acquire(_) | Next::Remove(_) => return Ok(None),
        };
        steps.extend(keeps);
        Ok(pass)
    }

    /// Checks in advance that snapshots allow the remaining local steps of `operation`, if its
    /// `next` action asks another replica set to remove a directory. That removal cannot be undone,
    /// so a lack of space for snapshot data must fail the operation before it.
    fn admit_ahead(
        &self,
        next: &Next,
        operation: &Operation<'_>,
        context: &Context<'_>,
    ) -> Result<(), Delay> {
        let (
            Next::Return(Attempt::NeedsReply(request @ RemoteRequest::RemoveDirectory(_))),
            Some(others),
        ) = (next, context.others)
        else {
            return Ok(());
        };
        let replies = [others.replies, &[(request.clone(), Ok(Default::default()))]].concat();
        let context = Context {
            others: Some(OtherSets {
                replies: &replies,
                ..others
            }),
            ..context.clone()
        };
        match plan::plan(operation.op, &context) {
            Ok(Plan::MoreKeys(keys)) => Err(Delay::Keys(keys)),
            Ok(Plan::Ready(mut planned)) => self
                .snapshots()
                .admit_steps(planned.steps_mut(), &context)
                .map(drop),
            Ok(Plan::Prerequisite(_)) | Err(_) => Ok(()),
        }
    }

    fn check_quota(
        &self,
        admission: &mut Admission<'_>,
        planned: &Planned,
        operation: &Operation<'_>,
        context: &Context<'_>,
    ) -> Result<Verdict, PlanError> {
        let growth = match &operation.op.op {
            // A merge would take the tag for a conflicting change.
            Some(OpKind::SetProject(_)) if self.is_standalone() => {
                return Err(FsError::Again.into());
            }
            // It has been acknowledged.
            Some(_) if operation.logged().is_some() => None,
            // A restore removes files last, so it may exceed a limit meanwhile.
            Some(op) if operation.requester().is_some() && operation.request.job_token == 0 => {
                plan::growth_of(op, planned, context)?
            }
            Some(_) | None => None,
        };
        Ok(growth.map_or(Verdict::Admitted, |(project, usage)| {
            admission.check(project, usage)
        }))
    }

    /// Recalls the client cache leases that the steps in `next`, planned for `operation`,
    /// invalidate. Returns a guard that keeps those leases from being granted again.
    fn recall_for(&self, next: &Next, operation: &Operation<'_>) -> Recalled<'_> {
        let author = match operation.requester() {
            None => Author::Server,
            Some(_) => author_of(operation.request),
        };
        // No reply describes the steps that precede the operation's own.
        let without_reply = author.session().map_or(author, Author::Session);
        match next {
            Next::Order(plan) => self.leases().recall(broken_by(plan.steps()), author),
            Next::Prepare(steps) => self.leases().recall(broken_by(steps), without_reply),
            Next::Piece(step) => self.leases().recall(broken_by([&**step]), without_reply),
            Next::Return(_) | Next::Acquire(_) | Next::Remove(_) => {
                self.leases().recall(Vec::new(), author)
            }
        }
    }

    /// Acquires conflict keys, blocking until no earlier request conflicts with them.
    pub fn lock_keys(&self, keys: Keys) -> KeyGuard<'_> {
        let guard = self.scheduler.acquire(keys);
        guard.in_tenure(self.succession_number())
    }

    fn plan_change(
        &self,
        operation: &Operation<'_>,
        context: &Context<'_>,
        retries: &mut Retries,
        saves: &Saves,
    ) -> Result<Next, NotServed> {
        let refuse = |error| Next::Return(Attempt::Refused(error));
        let plan = match (
            operation.logged(),
            self.delegations()
                .refusal(operation.op, operation.requester()),
        ) {
            (Some(logged), _) => plan::plan_logged(operation.op, logged, context),
            // A confined client must not learn whether a directory is in use.
            (None, refusal) => plan::plan(operation.op, context)
                .and_then(|it| refusal.map_or(Ok(it), |error| Err(error.into()))),
        };
        Ok(match plan {
            Err(PlanError::Brick(failure)) => return Err(brick_failed(&failure)),
            Err(PlanError::Frozen(migration)) => {
                let frozen = NotServed::frozen(migration);
                // Only a request to another set can have taken effect so far.
                return Err(
                    match context.others.is_some_and(|it| it.replies.is_empty()) {
                        true => frozen.without_effect(),
                        false => frozen,
                    },
                );
            }
            Ok(Plan::MoreKeys(keys)) => Next::Acquire(keys),
            Ok(Plan::Prerequisite(Prerequisite::Local(steps))) => Next::Prepare(steps),
            Ok(Plan::Prerequisite(Prerequisite::CompleteRename(object))) => {
                Next::Return(Attempt::NeedsRename(object))
            }
            // The name may refer to another file by now, to which no outcome below applies. A
            // change that proceeds in pieces has taken effect before that, and must complete.
            _ if !saves.has_begun && self.may_use_stale_dentry(operation) => refuse(FsError::Stale),
            Ok(Plan::Prerequisite(Prerequisite::Remote(request))) => {
                Next::Return(Attempt::NeedsReply(request))
            }
            Ok(Plan::Ready(planned)) => {
                let refused = self.split_brain().refusal(context.split, &planned);
                if let Some(error) = refused.map_err(|failure| brick_failed(&failure))? {
                    return Ok(refuse(error));
                }
                let unreadable = planned.steps().find_map(|step| self.unreadable_input(step));
                match unreadable {
                    Some((gfid, range)) if retries.repairs.next().is_some() => {
                        Next::Remove(Obstacle::BadBlocks(gfid, range))
                    }
                    Some(_) | None => Next::Order(planned),
                }
            }
            Err(error) => match error.fs_error() {
                FsError::Again if now_ms() < retries.lock_until_ms => {
                    Next::Remove(Obstacle::HeldLock)
                }
                FsError::Again if std::mem::take(&mut retries.may_call_back) => {
                    Next::Remove(Obstacle::PossiblyClosedLock)
                }
                FsError::NoSpace
                    if std::mem::take(&mut retries.may_refresh_space)
                        && plan::more_space_would_help(operation.op, context) =>
                {
                    Next::Remove(Obstacle::FullDisk)
                }
                FsError::NoSpace
                    if self
                        .silent_sessions()
                        .would_fit_without_orphans(operation, context) =>
                {
                    Next::Remove(Obstacle::SilentOrphans)
                }
                // The session ended while the request waited. That is not an errno of the file.
                FsError::NotConnected => {
                    let status = ReplyStatus::ReplySessionEnded;
                    return Err(NotServed::new(status, "the session has ended"));
                }
                error => refuse(error),
            },
        })
    }

    /// Tries to clear `obstacle`, a possibly temporary condition that blocks `operation`, by
    /// waiting or by repairing it. Returns `Ok(Ok(()))` if the operation should be planned again,
    /// and `Ok(Err(errno))` if the obstacle is known to persist.
    fn remove_obstacle(
        &self,
        obstacle: Obstacle,
        operation: &Operation<'_>,
    ) -> Result<Result<(), FsError>, NotServed> {
        match obstacle {
            Obstacle::HeldLock => self.wait_for_lock(operation)?,
            Obstacle::PossiblyClosedLock if self.call_back_lock_holder(operation) => {}
            Obstacle::PossiblyClosedLock => return Ok(Err(FsError::Again)),
            Obstacle::SilentOrphans => {
                // Another request may have ended the holder. The next plan shows the outcome.
                let _ = self
                    .silent_sessions()
                    .end_holder_of_orphans(|it| it.blocks > 0)
                    || self.silent_sessions().end_holder_of_orphans(|_| true);
                self.space().wait_for_fresh_reports();
                self.lock_core().may_read(now_ms())?;
            }
            Obstacle::FullDisk => {
                self.space().wait_for_fresh_reports();
                self.lock_core().may_read(now_ms())?;
            }
            Obstacle::BadBlocks(gfid, range) => {
                let repaired = self.scrubs().read_and_repair(gfid, range);
                let repaired = repaired.map_err(|error| NotServed::not_ready(error.to_string()))?;
                return Ok(repaired.map(drop).ok_or(FsError::Io));
            }
        }
        Ok(Ok(()))
    }

    /// Replicates the steps of `planned` in sequence. Releases `guard` once the last is applied
    /// locally.
    fn order_plan(
        &self,
        mut planned: Box<Planned>,
        operation: &Operation<'_>,
        guard: KeyGuard<'_>,
    ) -> Result<Attempt, NotServed> {
        let request = operation.request;
        let origin = operation.origin;
        let (wait, lease) = match &planned.work {
            Work::Nothing => {
                drop(guard);
                let gfid = planned.touched.first().copied();
                self.record_outcome(request, origin.index, 0, gfid)?;
                return Ok(Attempt::Applied(planned, PrimaryProof::Unconfirmed));
            }
            // A new primary waits only for lease holders to report the opens that it lacks.
            Work::MemoryOnly(Step::Open(_)) if request.lease.is_none() && !request.again => {
                (WaitFor::Everyone, PrimaryProof::Unconfirmed)
            }
            Work::MemoryOnly(Step::Open(_) | Step::Release(_)) if !request.again => {
                (WaitFor::Nothing, PrimaryProof::Unconfirmed)
            }
            Work::MemoryOnly(_) | Work::Disk(_) => (WaitFor::Everyone, PrimaryProof::Confirmed),
        };
        if matches!(operation.op.op, Some(OpKind::Update(_))) || operation.logged().is_some() {
            let mut pipeline = Pipeline::new(self);
            let guards = Guards {
                _keys: guard,
                _recalled: None,
                _pass: None,
            };
            return match pipeline
                .order(&planned, operation, guards)
                .and_then(|()| pipeline.drain())
            {
                Ok(()) => Ok(Attempt::Applied(planned, lease)),
                Err(ChangeError::NoSpace) => Ok(Attempt::Refused(FsError::NoSpace)),
                Err(error) => Err(error.into()),
            };
        }
        let payload_bytes = operation.payload.len().min(planned.payload_bytes as usize);
        let payload = operation.payload.slice(..payload_bytes);
        let first_origin = planned.origin_of_step(0, origin);
        let is_first_effect = planned.remote_objects.is_empty();
        let failed = |error| match error {
            ChangeError::NoSpace => Ok(Attempt::Refused(FsError::NoSpace)),
            ChangeError::Declined(error) => Ok(Attempt::Declined(error)),
            ChangeError::NotNow(why) if is_first_effect => {
                Err(NotServed::from(why).without_effect())
            }
            error => Err(NotServed::from(error)),
        };
        // A merge would take the reservation for a conflicting change.
        if request.split_brain_work() == SplitBrainWork::None {
            match self.space().reserve(&planned) {
                // The replicas' figures already include it.
                Ok(true) => planned.space_bytes = 0,
                Ok(false) => {}
                Err(error) => return failed(error),
            }
        }
        let restore = restoring_step(&*self.store, &planned);
        let provenance = Provenance {
            origin: first_origin,
            logged: None,
            revocation: None,
            restore: restore.as_ref(),
        };
        let mut step_at = |time| {
            planned.stamp(time);
            planned.step().cloned()
        };
        let ordered = self.order_with(&mut step_at, payload, provenance, wait, READY_TIMEOUT);
        let (numbered, waiter) = match ordered {
            Ok(ordered) => ordered,
            Err(error) => return failed(error),
        };
        let _charge = self.space().charge_plan(&planned);
        let mut guard = Some(guard);
        let last = planned.next_steps.len();
        if let Err(error) = self.complete_change(&numbered, &waiter, guard.take_if(|_| last == 0)) {
            return failed(error);
        }
        for (at, step) in (1..).zip(&planned.next_steps) {
            let origin = planned.origin_of_step(at, origin);
            match self.order_recalled(step.clone(), origin, guard.take_if(|_| at == last)) {
                // After that step, the retransmission finds the success in the reply cache.
                Err(ChangeError::Declined(error)) if at <= planned.commit_step => {
                    return Ok(Attempt::Declined(error));
                }
                ordered => ordered?,
            }
        }
        Ok(Attempt::Applied(planned, lease))
    }

    /// Assigns `step` the next sequence number, replicates it, and blocks until all in-sync
    /// replicas have applied it. Releases `guard`, which holds off conflicting operations, once the
    /// step is applied locally.
    ///
    /// # Errors
    /// The status for the client if this replica cannot serve. The step may still take effect.
    pub fn order_step(
        &self,
        step: Step,
        origin: Origin,
        guard: Option<KeyGuard<'_>>,
    ) -> Result<(), NotServed> {
        let _recalled = self.leases().recall(broken_by([&step]), Author::Server);
        Ok(self.order_recalled(step, origin, guard)?)
    }

    /// Replicates `step`, which no client requested, and blocks until all in-sync replicas have
    /// applied it. Returns its change number. The caller must hold the step's conflict keys
    /// (request locks), and have recalled the client leases that it breaks.
    pub(crate) fn order_internal(&self, step: Step) -> Result<u64, ChangeError> {
        self.order_with_payload(step, Bytes::new())
    }

    /// Replicates `step`, which no client requested, with `payload` as the data of a write. Blocks
    /// until all in-sync replicas have applied it, and returns its change number. The caller must
    /// hold the step's conflict keys (request locks), and have recalled the client leases that it
    /// breaks.
    pub(crate) fn order_with_payload(
        &self,
        step: Step,
        payload: Bytes,
    ) -> Result<u64, ChangeError> {
        let origin = Origin::default();
        let wait = WaitFor::Everyone;
        let mut step_at = |_| Some(step.clone());
        let (numbered, waiter) = self.order(&mut step_at, payload, origin, wait, READY_TIMEOUT)?;
        self.complete_change(&numbered, &waiter, None)?;
        Ok(numbered.change.number)
    }

    pub(super) fn order_recalled(
        &self,
        step: Step,
        origin: Origin,
        guard: Option<KeyGuard<'_>>,
    ) -> Result<(), ChangeError> {
        let mut step_at = |_| Some(step.clone());
        let wait = WaitFor::Everyone;
        let (numbered, waiter) =
            self.order(&mut step_at, Bytes::new(), origin, wait, READY_TIMEOUT)?;
        self.complete_change(&numbered, &waiter, guard)
    }
}
