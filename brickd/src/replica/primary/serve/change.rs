//! Executes one mutating operation: plans it under its conflict keys, orders the change, and builds
//! the result.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mortar_common::placement::Layout;
use mortar_common::{FsError, Gfid, SessionId};
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, Op, Recorded, ReplyStatus, Request};
use tracing::debug;

use super::again::{is_to_be_durable, old_number};
use super::moves::{MOVES_ENDED_MAX, is_held_up, waits_for_move};
use super::{Asked, PATIENCE, Turn, Unanswered, brick_failed, lock_wait_ms};
use crate::replica::clients::memory::Seen;
use crate::replica::core::WaitFor;
use crate::replica::keys::{keys_of, keys_of_op};
use crate::replica::primary::gate::Pass;
use crate::replica::primary::order::{NotDone, Origin};
use crate::replica::primary::plan::{
    self, Answer, Ask, Decides, First, OtherSets, Plan, PlanError, Planned, Told, Work,
};
use crate::replica::{Replica, now_ms};
use crate::steps::{StepKind, facts};

/// Timeout of a request to another replica set, after which the client is told to retry.
pub(super) const OTHERS_PATIENCE: Duration = Duration::from_secs(2);
/// Maximum number of repairs before one change. A bad block can make reads of its intact neighbours
/// fail repeatedly.
const BAD_RANGES_MAX: u32 = 4;

impl Replica {
    /// Executes mutating operation `index` of a request, or replays its result from the reply
    /// cache. `previous` is the object returned by the preceding operation.
    ///
    /// Returns the result, and `true` if it reflects local state, which requires a valid lease,
    /// rather than a change that every replica has.
    pub(super) fn change(
        self: &Arc<Self>,
        op: &Op,
        index: u32,
        previous: Option<Gfid>,
        payload: Bytes,
        asked: &Asked<'_>,
    ) -> Result<(data::Result, bool), Unanswered> {
        let (slot, seq) = (asked.request.slot, asked.request.seq);
        let seen = self.lock_memory().find(asked.session, slot, seq, index);
        match seen {
            Seen::New => {}
            Seen::Done(recorded) => {
                debug!(session = %asked.session, slot, seq, "duplicate request served from the reply cache");
                return self.answer_again(op, previous, &recorded, asked);
            }
            Seen::Older => return Err(old_number()),
        }
        let origin = Origin {
            session: asked.request.session,
            slot,
            seq,
            index,
        };
        let done = self.carry_out_op(op, origin, previous, &payload, asked);
        // The client may give up on this cross-set rename, which would leave the entry in both
        // sets.
        if done.is_err() && self.leaves_set(op).is_some() {
            self.end_moves_soon();
        }
        done
    }

    /// Rebuilds the result of an already executed operation from its reply cache entry, after
    /// repeating any fsync or notification that a failover may have lost. The flag is always
    /// `true`: the result requires a valid lease.
    fn answer_again(
        self: &Arc<Self>,
        op: &Op,
        previous: Option<Gfid>,
        recorded: &Recorded,
        asked: &Asked<'_>,
    ) -> Result<(data::Result, bool), Unanswered> {
        let synced = match is_to_be_durable(op) {
            true => recorded.gfid,
            false => self.leaves_set(op),
        };
        if let Some(gfid) = synced {
            self.sync_again(gfid, asked)?;
        }
        self.tell_who_left(op, recorded, asked.session);
        match plan::reply_of_recorded(op, previous, recorded, &*self.store) {
            Ok(mut result) => {
                // A directory of another set is absent here but not deleted, and this set's
                // stand-in for the root is not the real root.
                let is_known = |object: &data::Object| {
                    let is_here =
                        object.mode != 0 && !object.gfid.is_some_and(Gfid::is_in_every_set);
                    object.elsewhere || is_here || self.is_home_of(object)
                };
                result.objects.retain(is_known);
                Ok((result, true))
            }
            Err(error) => Ok((refusal(error)?, true)),
        }
    }

    pub(super) fn carry_out_op(
        self: &Arc<Self>,
        op: &Op,
        origin: Origin,
        previous: Option<Gfid>,
        payload: &Bytes,
        asked: &Asked<'_>,
    ) -> Result<(data::Result, bool), Unanswered> {
        let layout = self.layout_for(op)?;
        let mut told: Vec<(Ask, Told)> = Vec::new();
        let mut held = keys_of_op(op, asked.session, previous);
        let lock_until_ms = now_ms() + lock_wait_ms(op);
        let mut heard_of_space = false;
        // A blocking lock request waits anyway, so it does not call back the holder.
        let mut holder_was_asked = lock_wait_ms(op) > 0;
        let (mut is_noted, mut moves_ended, mut bad_ranges) = (false, 0, 0);
        let mut turns: Vec<Turn<'_, Gfid>> = Vec::new();
        loop {
            let pass = self.gate.enter(held.clone());
            if self.leaves_set(op).is_some()
                && let Some(recorded) = self.recorded(origin)
            {
                // Another thread has completed this rename.
                drop(pass);
                return self.answer_again(op, previous, &recorded, asked);
            }
            let others = self.other_sets(layout.as_deref(), origin, &told);
            let context = self.context(asked, previous, &held, others);
            match plan::plan(op, &context) {
                Ok(Plan::MoreKeys(keys)) => held = keys,
                Ok(Plan::First(First::Here(step))) => {
                    let needed = keys_of(&step, SessionId(0));
                    if held.covers(&needed) {
                        self.order_step(*step, Origin::default(), Some(pass))?;
                    } else {
                        held = held.union(&needed);
                    }
                }
                Ok(Plan::First(First::EndMove(object))) => {
                    drop(pass);
                    // The other rename may involve an object that this thread has locked.
                    turns.clear();
                    told.retain(|(ask, _)| !matches!(ask, Ask::Look(_)));
                    moves_ended += 1;
                    if moves_ended > MOVES_ENDED_MAX {
                        return Err(self.held_up());
                    }
                    self.end_move(object)?;
                }
                // Check before another set creates anything for this operation.
                Ok(Plan::First(First::There(_))) if self.is_misled(op, asked) => {
                    return Ok((plan::refused(FsError::Stale), true));
                }
                Ok(Plan::First(First::There(ask)))
                    if let Some(object) = ask.takes_turn_of()
                        && !turns.iter().any(|turn| turn.of() == object) =>
                {
                    drop(pass);
                    let mut objects: Vec<Gfid> = turns.iter().map(Turn::of).collect();
                    objects.push(object);
                    // Lock in sorted order to avoid deadlock.
                    objects.sort_unstable();
                    turns.clear();
                    turns.extend(objects.into_iter().map(|object| self.moves.take(object)));
                    // The object may have been removed while other threads held its lock.
                    told.retain(|(ask, _)| !matches!(ask, Ask::Look(_)));
                }
                Ok(Plan::First(First::There(Ask::Arrive(_)))) if !is_noted => {
                    drop(pass);
                    self.make_durable(Gfid::LEAVING)?;
                    is_noted = true;
                }
                Ok(Plan::First(First::There(ask))) => {
                    drop(pass);
                    let answer = self.ask_other_set(&ask)?;
                    told.push((ask, answer));
                }
                Ok(Plan::Ready(planned)) => {
                    if self.is_misled(op, asked) {
                        return Ok((plan::refused(FsError::Stale), true));
                    }
                    let refused = self.split_refuses(asked.request.split_work(), &planned);
                    if let Some(error) = refused.map_err(|failure| brick_failed(&failure))? {
                        return Ok((plan::refused(error), true));
                    }
                    if bad_ranges < BAD_RANGES_MAX
                        && let Some((gfid, range)) =
                            planned.step().and_then(|step| self.unreadable_input(step))
                    {
                        drop(pass);
                        bad_ranges += 1;
                        match self.read_and_repair(gfid, range) {
                            Ok(Some(_)) => continue,
                            Ok(None) => return Ok((plan::refused(FsError::Io), true)),
                            Err(error) => {
                                let status = ReplyStatus::ReplyNotReady;
                                return Err(Unanswered::new(status, error.to_string()));
                            }
                        }
                    }
                    if waits_for_move(op) && planned.answer == Answer::Refused(FsError::Again) {
                        self.end_moves_soon();
                    }
                    let is_held_up = is_held_up(op, &planned);
                    let done = self.finish_op(*planned, origin, payload, pass, asked.request)?;
                    if let Some(file) = named_durably(op) {
                        self.lock_memory().pointers_are_durable(file);
                    }
                    if is_held_up {
                        drop(turns);
                        return Err(self.held_up());
                    }
                    return Ok(done);
                }
                // The name may refer to another file by now, to which this error does not apply.
                Err(PlanError::Refused(_)) if self.is_misled(op, asked) => {
                    return Ok((plan::refused(FsError::Stale), true));
                }
                Err(PlanError::Refused(FsError::Again)) if waits_for_move(op) => {
                    // Two sets may be renaming entries into each other. The outgoing rename must
                    // complete first.
                    self.end_moves_soon();
                    return Ok((plan::refused(FsError::Again), true));
                }
                Err(PlanError::Refused(FsError::Again)) if now_ms() < lock_until_ms => {
                    drop(pass);
                    self.wait_for_lock(op, previous, asked)?;
                }
                Err(PlanError::Refused(FsError::Again)) if !holder_was_asked => {
                    drop(pass);
                    holder_was_asked = true;
                    if !self.ask_holder(op, previous, asked) {
                        return Ok((plan::refused(FsError::Again), true));
                    }
                }
                Err(PlanError::Refused(FsError::NoSpace))
                    if !heard_of_space && plan::room_would_help(op, &context) =>
                {
                    drop(pass);
                    self.wait_for_news_of_space();
                    heard_of_space = true;
                }
                Err(PlanError::Refused(FsError::NotConnected)) => {
                    // The session ended while the request waited. That must not be returned as an
                    // errno of the file.
                    return Err(Unanswered::new(
                        ReplyStatus::ReplyFenced,
                        "the session has ended",
                    ));
                }
                Err(error) => return Ok((refusal(error)?, true)),
            }
        }
    }

    /// Builds the planner's view of the volume's other replica sets, or returns `None` if there is
    /// no `layout` (a single set). `told` holds the replies already received from them for this
    /// operation.
    pub(in crate::replica::primary) fn other_sets<'a>(
        &self,
        layout: Option<&'a Layout>,
        origin: Origin,
        told: &'a [(Ask, Told)],
    ) -> Option<OtherSets<'a>> {
        let this = self.setting().set;
        layout.map(|layout| OtherSets {
            this,
            layout,
            origin,
            told,
            level: self.ports.level_of_others(),
        })
    }

    fn ask_other_set(&self, ask: &Ask) -> Result<Told, Unanswered> {
        match (self.ask_home(ask, OTHERS_PATIENCE), ask) {
            (Some(Err(FsError::Again)), Ask::Arrive(_)) => Ok(Err(FsError::Again)),
            (Some(Err(FsError::Again)), _) => Err(self.held_up()),
            (Some(told), _) => Ok(told),
            // The client retries the create in another set. An object that was created nevertheless
            // has no entry and is freed.
            (None, Ask::Make(_)) => Ok(Err(FsError::SetDown)),
            (None, _) => {
                let words = "the replica set that holds the object did not reply";
                Err(Unanswered::new(ReplyStatus::ReplyNotReady, words))
            }
        }
    }

    /// Fsyncs object `gfid` on all in-sync replicas, unless it has been deleted.
    pub(super) fn make_durable(self: &Arc<Self>, gfid: Gfid) -> Result<(), Unanswered> {
        let fsync = data::FsyncStep {
            gfid: Some(gfid),
            data_only: false,
        };
        let step = Step::Fsync(fsync);
        let pass = self.gate.enter(keys_of(&step, SessionId(0)));
        match self.is_there(gfid) {
            true => self.order_step(step, Origin::default(), Some(pass)),
            false => Ok(()),
        }
    }

    /// Sends the request `ask` to the object's home set and returns the result or errno of its
    /// first operation. Returns `None` if the outcome is unknown: the set did not reply, or the
    /// following fsync failed.
    pub(in crate::replica::primary) fn ask_home(
        &self,
        ask: &Ask,
        patience: Duration,
    ) -> Option<Told> {
        let ops = ask.ops();
        let count = ops.len();
        let set = ask.set(&*self.layout()?);
        let results = self.ports.ask(set, ops, patience)?;
        let first = results.first()?;
        if first.errno != 0 {
            let has_gone = first.objects.first().is_some_and(|it| it.elsewhere);
            // The object has migrated. The set that holds its pointer will soon learn the new home.
            let error = match has_gone {
                true => FsError::Again,
                false => FsError::from_errno(first.errno),
            };
            return Some(Err(error));
        }
        // The remaining operations make the first one durable. If they failed, its outcome is
        // unknown.
        let is_durable = results.len() == count && results.iter().all(|result| result.errno == 0);
        is_durable.then(|| Ok(first.clone()))
    }

    /// Fsyncs the recently created pointers to file `gfid` in other replica sets, so that the
    /// file's directory entries are as durable as its data.
    fn sync_pointers(&self, gfid: Gfid) -> Result<(), Unanswered> {
        let young = self.lock_memory().young_pointers(gfid);
        if young.is_empty() {
            return Ok(());
        }
        for (pointer, set) in young {
            let fsync = data::Fsync {
                gfid: Some(pointer),
                data_only: false,
            };
            let ops = vec![Op {
                op: Some(OpKind::Fsync(fsync)),
            }];
            // An errno means that the pointer is gone.
            if self.ports.ask(set, ops, OTHERS_PATIENCE).is_none() {
                let words = "the replica set that holds the file's directory entry did not reply";
                return Err(Unanswered::new(ReplyStatus::ReplyNotReady, words));
            }
        }
        self.lock_memory().pointers_are_durable(gfid);
        Ok(())
    }

    /// Orders `step` and blocks until all in-sync replicas have applied it. Releases the conflict
    /// keys in `pass` after the local apply.
    pub(super) fn order_step(
        self: &Arc<Self>,
        step: Step,
        origin: Origin,
        pass: Option<Pass<'_>>,
    ) -> Result<(), Unanswered> {
        let mut step_at = |_| Some(step.clone());
        let wait = WaitFor::Everyone;
        let (numbered, waiter) = self.order(&mut step_at, Bytes::new(), origin, wait, PATIENCE)?;
        Ok(self.finish(&numbered, &waiter, pass)?)
    }

    fn finish_op(
        self: &Arc<Self>,
        mut planned: Planned,
        mut origin: Origin,
        payload: &Bytes,
        pass: Pass<'_>,
        request: &Request,
    ) -> Result<(data::Result, bool), Unanswered> {
        let wait = match &planned.work {
            Work::Nothing => {
                drop(pass);
                let gfid = planned.touched.first().copied();
                self.settle(request, origin.index, 0, gfid)?;
                return Ok((self.tell(&planned)?, true));
            }
            Work::MemoryOnly(Step::Open(_) | Step::Release(_)) if !request.again => {
                WaitFor::Nothing
            }
            Work::MemoryOnly(_) | Work::Disk(_) => WaitFor::Everyone,
        };
        if matches!(planned.answer, Answer::Refused(_)) {
            origin = Origin::default(); // Keep it out of the reply cache.
        }
        origin = planned.recorded_as.unwrap_or(origin);
        let then = std::mem::take(&mut planned.then);
        let made_durable = planned.step().and_then(made_durable);
        // Only the deciding step carries the origin, so duplicates are served from its result.
        let (of_first, of_last) = match planned.decides {
            Decides::First => (origin, Origin::default()),
            Decides::Last => (Origin::default(), origin),
        };
        let bytes = payload.slice(..payload.len().min(planned.payload_bytes as usize));
        let is_first = planned.told.is_empty();
        let mut step_at = |time| {
            planned.stamp(time);
            planned.step().cloned()
        };
        let ordered = self.order(&mut step_at, bytes, of_first, wait, PATIENCE);
        let (numbered, waiter) = ordered.map_err(|not_done| match not_done {
            NotDone::NotNow(not_now) if is_first => Unanswered::from(not_now).before_anything(),
            not_done => not_done.into(),
        })?;
        self.disks.taken(planned.space_bytes, planned.space_objects);
        let mut pass = Some(pass);
        let last = then.len();
        self.finish(&numbered, &waiter, pass.take_if(|_| last == 0))?;
        for (at, step) in (1..).zip(then) {
            let origin = if at == last {
                of_last
            } else {
                Origin::default()
            };
            self.order_step(step, origin, pass.take_if(|_| at == last))?;
        }
        if let Some(gfid) = made_durable {
            self.sync_pointers(gfid)?;
        }
        if let Some(gfid) = planned.synced {
            self.make_durable(gfid)?;
        }
        self.tell_who_leaves(&mut planned, request);
        Ok((self.tell(&planned)?, wait == WaitFor::Nothing))
    }
}

/// Returns the file that `op` creates on behalf of another replica set, if that set has already
/// made its pointer durable.
fn named_durably(op: &Op) -> Option<Gfid> {
    match &op.op {
        Some(OpKind::MakeAway(make)) if make.named_durably => make.step.as_ref()?.gfid,
        _ => None,
    }
}

/// Converts a planning error into a result with an errno, or into a retry status if the brick has
/// failed.
pub(super) fn refusal(error: PlanError) -> Result<data::Result, Unanswered> {
    match error {
        PlanError::Refused(error) => Ok(plan::refused(error)),
        PlanError::Brick(failure) => Err(brick_failed(&failure)),
        // Unreachable in practice: only plans of mutating operations have prerequisites.
        PlanError::First(_) => Ok(plan::refused(FsError::Io)),
    }
}

/// Returns the object that `step` makes durable, if it is an fsync or a synchronous write.
fn made_durable(step: &Step) -> Option<Gfid> {
    let facts = facts(step);
    match facts.kind {
        StepKind::Fsync | StepKind::Write { sync: true } => facts.told?.gfid,
        StepKind::Names
        | StepKind::Attributes
        | StepKind::Write { sync: false }
        | StepKind::Ranges
        | StepKind::Free
        | StepKind::Open
        | StepKind::Memory
        | StepKind::Heal
        | StepKind::Sync => None,
    }
}
