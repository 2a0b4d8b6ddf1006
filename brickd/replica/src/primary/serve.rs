//! Runs the requests of clients.

mod bad_blocks;
mod callbacks;
mod change;
mod connection;
mod duplicate_requests;
mod keyed_mutex;
mod late_requests;
mod not_served;
mod operation;
mod pieces;
mod pipeline;
mod read;
mod reply_size;

use std::time::Duration;

use brickd_namespace::Origin;
use brickd_namespace::keys::Keys;
use brickd_namespace::plan::{self, Context, OtherSets, Space};
use brickd_namespace::session_state::{SessionAccess, SessionStatus};
use bytes::Bytes;
use mortar_common::{Gfid, ProjectId, SessionId};
use mortar_proto::SLOTS_PER_SESSION;
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, KeepAlive, Op, ReplyStatus, Request, SettledStep};
use mortar_proto::delegation::BATCH_ENTRIES_MAX;
use mortar_proto::registry::Limits;
use mortar_sys::now_ms;
use tracing::debug;

use crate::Replica;
use crate::core::NotServing;
use not_served::RequestEffect;
use operation::Progress;
use reply_size::ReplySize;

pub use callbacks::{CallbackChannels, Summons};
pub use change::Attempt;
pub use connection::{Pause, ServedConnection};
pub use keyed_mutex::KeyedMutex;
pub use not_served::NotServed;
pub use operation::{Executed, Operation, PrimaryProof, error_result};
pub use pipeline::Pipeline;

/// How long a request waits while the replica set is not ready. The client is then told to retry,
/// which it does at once, possibly on another brick.
const READY_TIMEOUT: Duration = Duration::from_millis(500);
/// The reason sent to clients while the brick shuts down.
const SHUTTING_DOWN: &str = "the brick is shutting down";

/// Returns the keepalive of `request` if that is its only operation.
fn keep_alive_of(request: &Request) -> Option<&KeepAlive> {
    match &request.ops[..] {
        [
            Op {
                op: Some(OpKind::Keepalive(alive)),
            },
        ] => Some(alive),
        _ => None,
    }
}

fn opens_session(request: &Request) -> bool {
    matches!(
        request.ops.first().and_then(|op| op.op.as_ref()),
        Some(OpKind::SessionOpen(_))
    )
}

/// The layer above a replica. It receives the requests of clients, and runs them with
/// [`Replica::run_request`].
pub trait RequestHandler {
    /// Returns the version of the volume's layout, which every reply reports.
    fn layout_version(&self) -> u64;

    /// Returns whether this replica set is responsible for `object`, whose id is `gfid`. It may not
    /// be, because replies also relay the attributes of objects in other sets.
    fn owns(&self, gfid: Gfid, object: &data::Object) -> bool;
    /// Executes a request. `input` holds the data of its writes, and the data of its reads is
    /// appended to `output`.
    ///
    /// # Errors
    /// The status that the client receives instead of results.
    fn handle(
        &self,
        request: &Request,
        input: Bytes,
        output: &mut Vec<u8>,
    ) -> Result<Vec<data::Result>, NotServed>;
}

impl Replica {
    /// Executes the heal and scrub queries of another replica, regardless of this replica's role.
    /// Read data is appended to `output`.
    fn handle_peer_request(
        &self,
        request: &Request,
        output: &mut Vec<u8>,
    ) -> Result<Vec<data::Result>, NotServed> {
        let mut size = ReplySize::default();
        request
            .ops
            .iter()
            .map(|op| {
                match self
                    .integrity()
                    .serve_repair(op)
                    .or_else(|| brickd_repair::heal::serve_query(&*self.store, op))
                {
                    Some(result) => result,
                    None if let Some(OpKind::AloneMarks(query)) = &op.op => {
                        self.split_brain().serve_standalone_log(query)
                    }
                    None => plan::read(
                        op,
                        &self.plan_context(&Operation::internal(op, request), &Keys::none(), None),
                        output,
                    )
                    .unwrap_or_else(|error| plan::error_reply(error.fs_error())),
                }
            })
            .map(|result| size.add(&result).map(|()| result))
            .collect()
    }

    /// Returns what statfs reports for this replica set, or `None` if this replica does not serve it.
    pub fn space_of_set(&self) -> Option<data::StatFs> {
        self.lock_core().may_read(now_ms()).ok()?;
        let op = Some(OpKind::Statfs(data::StatFsOp::default()));
        let (op, request, keys) = (Op { op }, Request::default(), Keys::none());
        let operation = Operation::internal(&op, &request);
        let context = self.plan_context(&operation, &keys, None);
        match plan::read(&op, &context, &mut Vec::new()).ok()?.ok? {
            data::result::Ok::Statfs(space) => Some(space),
            _ => None,
        }
    }

    /// Runs a client's request: checks that it may be served, and calls `execute` for each
    /// operation until one fails. `finish` may then amend the results, before the primary's read
    /// lease is checked for the reply.
    ///
    /// # Errors
    /// Returns the status that the client receives instead of results.
    pub fn run_request(
        &self,
        request: &Request,
        input: Bytes,
        execute: impl FnMut(&Operation<'_>) -> Result<Executed, NotServed>,
        finish: impl FnOnce(&mut [data::Result]),
    ) -> Result<Vec<data::Result>, NotServed> {
        if self.connections.is_shutting_down() {
            let ends = NotServed::new(ReplyStatus::ReplyNotReady, SHUTTING_DOWN);
            return Err(ends.without_effect());
        }
        let session = SessionId(request.session);
        if let Some(alive) = keep_alive_of(request) {
            // A keepalive uses no slot. It renews the session and reports when the client last
            // reached the primary.
            self.record_primary_contact(alive);
            self.check_lease_and_session(request, session)?;
            self.usage.store_report(session, alive);
            return Ok(vec![self.serve_keepalive(session, alive)]);
        }
        if self.split_brain().waits_for_merge(request) {
            let words = "a split-brain merge is in progress";
            return Err(NotServed {
                effect: RequestEffect::AwaitingMerge,
                ..NotServed::new(ReplyStatus::ReplyNotReady, words)
            });
        }
        self.check_lease_and_session(request, session)
            .map_err(NotServed::without_effect)?;
        if let Some(result) = self
            .split_brain()
            .handle_merge_request(request)
            .map_err(|it| brick_failed(&it))?
        {
            return Ok(vec![result]);
        }
        let changes = !request.ops.iter().all(plan::is_read);
        if changes && request.slot >= SLOTS_PER_SESSION {
            let reason = "the request's slot number exceeds the size of the session's slot table";
            return Err(NotServed::new(ReplyStatus::ReplyMalformed, reason));
        }
        if !request.logged.is_empty()
            && (request.logged.len() != request.ops.len() || request.ops.len() > BATCH_ENTRIES_MAX)
        {
            return Err(NotServed::new(
                ReplyStatus::ReplyMalformed,
                "the batch is too long, or does not describe each operation",
            ));
        }
        self.prefetch(&request.ops);
        self.cancel_abandoned(request, session);
        let _slot_guard = changes.then(|| self.slot_locks.lock((request.session, request.slot)));
        let failed_at = if changes {
            self.begin_slot(request, session)?
        } else {
            None
        };
        let (mut results, progress) = self.execute_ops(request, failed_at, input, execute)?;
        finish(&mut results);
        if progress.needs_lease() {
            // Check the lease just before replying, to ensure that the data read is not stale.
            let lease = self.lock_core().may_read(now_ms());
            // A split-brain merge preserves what a fenced replica has done.
            if let Err(lost) = lease
                && !(progress.has_changed() && self.split_brain().merge_will_include_change())
            {
                return Err(progress.ended_by(NotServed::from(lost).without_effect()));
            }
        }
        Ok(results)
    }

    /// Executes the operations of a request in order, stopping at the first failure. Returns the
    /// results, and what the operations have done.
    ///
    /// `failed_at` holds the operation index and errno with which an earlier transmission of this
    /// request failed. That operation returns the same errno without running again.
    fn execute_ops(
        &self,
        request: &Request,
        failed_at: Option<(u32, i32)>,
        mut input: Bytes,
        mut execute: impl FnMut(&Operation<'_>) -> Result<Executed, NotServed>,
    ) -> Result<(Vec<data::Result>, Progress), NotServed> {
        let session = SessionId(request.session);
        let changes = !request.ops.iter().all(plan::is_read);
        let mut results: Vec<data::Result> = Vec::with_capacity(1);
        let mut size = ReplySize::default();
        let mut previous: Option<Gfid> = None;
        let mut progress = Progress::default();
        let mut has_unconfirmed_release = false;
        for (index, op) in (0..).zip(&request.ops) {
            let result = if let Some(errno) = failed_at.filter(|stop| stop.0 == index) {
                debug!(%session, slot = request.slot, seq = request.seq, "retransmitted request: returning the same error as for its first execution");
                data::Result {
                    errno: errno.1,
                    ..Default::default()
                }
            } else {
                let operation = Operation {
                    previous,
                    payload: take_payload(op, request.logged.get(index as usize), &mut input)?,
                    ..Operation::of_request(op, request, index)
                };
                let executed = self
                    .silent_sessions()
                    .end_rivals(&operation)
                    .and_then(|()| execute(&operation))
                    .or_else(|it| operation.detach_from_flush(it))
                    .map_err(|it| progress.ended_by(it))?;
                progress.record(executed.lease);
                has_unconfirmed_release |= matches!(op.op, Some(OpKind::Release(_)));
                has_unconfirmed_release &= executed.lease == PrimaryProof::Unconfirmed;
                executed.result
            };
            let failed = result.errno != 0;
            if failed && changes && failed_at.is_none() {
                self.record_outcome(request, index, result.errno, None)?;
            }
            // A single result is bounded, and measuring it would slow down most requests.
            if request.ops.len() > 1 {
                size.add(&result).map_err(|it| progress.ended_by(it))?;
            }
            previous = plan::returned_gfid(&result).or(previous);
            results.push(result);
            if failed {
                break;
            }
        }
        if has_unconfirmed_release {
            // The client forgets a released file. A new primary that missed the release would keep
            // it.
            let barrier = Step::Settled(SettledStep::default());
            self.order_step(barrier, Origin::default(), None)
                .map_err(|it| progress.ended_by(it.without_effect()))?;
        }
        Ok((results, progress))
    }

    /// Helps a backup to tell a dead primary from a network partition, by recording when a client
    /// last reached the primary. The client reports that time in its keepalive `alive`. Does
    /// nothing if the client names this replica as its primary.
    pub(crate) fn record_primary_contact(&self, alive: &KeepAlive) {
        if alive.primary != 0 && alive.primary != self.setting().me.0 {
            self.lock_core().note_client_reached_primary(
                now_ms().saturating_sub(u64::from(alive.heard_ms_ago)),
            );
        }
    }

    fn check_lease_and_session(
        &self,
        request: &Request,
        session: SessionId,
    ) -> Result<(), NotServed> {
        // Other replica sets send requests even when no client is left.
        let is_client = !self.lock_session_state().is_inter_set_session(session);
        let is_readable = {
            let mut core = self.lock_core();
            let now_ms = now_ms();
            if is_client {
                core.note_client_request(now_ms);
            }
            core.may_read(now_ms).is_ok()
        };
        if !is_readable {
            self.wait_until_readable()?;
        }
        let locked_in = keep_alive_of(request).map_or(request.locked_in, |it| it.locked_in);
        self.sessions().check_lock_origin(session, locked_in)?;
        if let Some(alive) = keep_alive_of(request).filter(|it| it.resume) {
            self.silent_sessions().resume(request, alive)?;
        }
        let mut sessions = self.lock_session_state();
        match sessions.session_status(session) {
            SessionStatus::Known
                if sessions.is_silent(session)
                    || sessions.silences(session) != request.silences =>
            {
                return Err(NotServed::new(
                    ReplyStatus::ReplySilent,
                    "the session has timed out",
                ));
            }
            SessionStatus::Known => {
                let now_ms = now_ms();
                sessions.record_activity(session, now_ms);
                if sessions.suspended_for_ms(session, now_ms).is_some() {
                    return Err(NotServed::not_ready(
                        "an administrator is evicting this mount",
                    ));
                }
            }
            SessionStatus::Unknown if opens_session(request) => {}
            SessionStatus::Unknown => {
                let status = ReplyStatus::ReplyUnknownSession;
                return Err(NotServed::new(status, "no such session"));
            }
            SessionStatus::Ended => {
                let status = ReplyStatus::ReplySessionEnded;
                return Err(NotServed::new(status, "the session has expired"));
            }
        }
        Ok(())
    }

    pub(super) fn wait_until_readable(&self) -> Result<(), NotServed> {
        let deadline_ms = now_ms() + READY_TIMEOUT.as_millis() as u64;
        loop {
            let now = now_ms();
            let readable = self.lock_core().may_read(now);
            match readable {
                Ok(()) => return Ok(()),
                Err(NotServing::Wait) if now < deadline_ms && !self.is_stopped() => {
                    self.wait_for_core_change(Duration::from_millis(20));
                }
                Err(not_now) => return Err(not_now.into()),
            }
        }
    }

    /// Returns whether an operation may reach its file through a stale dentry, because another
    /// session has just unlinked or renamed that file. Older renames are forgotten, so an overdue
    /// truncation by name is always suspect.
    fn may_use_stale_dentry(&self, operation: &Operation<'_>) -> bool {
        let truncates_by_name = || {
            let op = operation.op.op.as_ref();
            matches!(op, Some(OpKind::Open(it)) if it.truncate && !it.unnamed)
                || matches!(op, Some(OpKind::Setattr(it)) if it.size.is_some() && it.by_name)
        };
        operation.request.is_overdue && truncates_by_name()
            || self
                .invalidated_dentries
                .may_be_stale(operation.op, operation.requester(), now_ms())
    }

    /// Calls `plan` with the context for planning an internal operation, which has no client, and
    /// returns the result. `held` are the conflict keys (request locks) that the caller holds.
    pub fn with_internal_context<T>(
        &self,
        held: &Keys,
        others: Option<OtherSets<'_>>,
        plan: impl FnOnce(&Context<'_>) -> T,
    ) -> T {
        let op = Op::default();
        let request = Request::default();
        plan(&self.plan_context(&Operation::internal(&op, &request), held, others))
    }

    /// Builds the context for planning the steps of `operation`. `held` are the conflict keys
    /// (request locks) that it holds, and `others` gives the state of the volume's other replica
    /// sets.
    fn plan_context<'a>(
        &'a self,
        operation: &'a Operation<'_>,
        held: &'a Keys,
        others: Option<OtherSets<'a>>,
    ) -> Context<'a> {
        let stores_nothing = matches!(
            operation.op.op,
            Some(OpKind::Lookup(_) | OpKind::Getattr(_) | OpKind::Read(_) | OpKind::Release(_))
        );
        let (limits, space) = match stores_nothing {
            true => (Limits::default(), Space::NONE),
            false => (*self.limits.lock(), self.space().left()),
        };
        Context {
            caller: &operation.caller,
            requester: operation.requester(),
            previous: operation.previous,
            store: &*self.store,
            session_state: &self.session_state as &dyn SessionAccess,
            limits,
            space,
            held_keys: held,
            quotas: self.quota_enforcer().quotas(),
            confined_to: ProjectId(operation.request.confined_to),
            split: operation.request.split_brain_work(),
            others,
        }
    }
}

fn take_payload(
    op: &Op,
    logged: Option<&data::Logged>,
    input: &mut Bytes,
) -> Result<Bytes, NotServed> {
    let len = match &op.op {
        Some(OpKind::Create(_)) => logged.map_or(0, |it| it.len as usize),
        Some(OpKind::Write(write)) => write.len as usize,
        Some(OpKind::Update(update)) => update
            .extents
            .iter()
            .fold(0, |sum: usize, it| sum.saturating_add(it.len as usize)),
        // It is the only operation of its request.
        Some(OpKind::Migrate(_)) => input.len(),
        _ => return Ok(Bytes::new()),
    };
    if len > input.len() {
        let reason = "the write's length exceeds the request's payload";
        return Err(NotServed::new(ReplyStatus::ReplyMalformed, reason));
    }
    Ok(input.split_to(len))
}

fn brick_failed(failure: &brickd_store::brick::BrickError) -> NotServed {
    tracing::error!(%failure, "brick I/O failed while serving a request; the client is told to retry");
    NotServed::new(ReplyStatus::ReplyNotReady, failure.to_string())
}

#[cfg(test)]
mod tests;
