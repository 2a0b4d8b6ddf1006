//! `write-behind=full`: a mount answers changes in delegated directories itself, and sends them in
//! batches.
//!
//! Each session has one log and one batch in flight, so its replica set always has a prefix. The
//! primary's side is `brickd/replica/src/primary/leases/delegations.rs`.
//!
//! [`ChangeLogs`] holds the state. Requests pass through [`ChangeLogger`].
//!
//! | rule | the failure that it prevents |
//! |---|---|
//! | A change is logged only if the cache proves that it succeeds. | An evicted client answers `O_EXCL` from old names. |
//! | Any other change waits for the earlier entries of its set. | A link overtakes the create of its file. |
//! | A change waits for the buffered writes of its set. | A marker file arrives, and the data before it does not. |
//! | A write is buffered only if nothing else of its set is unsent. | A progress file lists files that never come. |
//! | A read waits for the entries on its objects. | A listing lacks a file that has been created. |
//! | fsync, unlock, rename, link and removal wait for all sets. | A manifest is published, and its files never come. |
//! | A successor sends the logs that it inherits before it serves a request, or returns a delegation. | A closed file is missing, or another mount takes its name. |
//! | A loss discards the rest of its log, and makes [further changes](super::losses) fail. | Some files are missing, and tar exits with 0. |

mod delegations;
mod entries;
mod inheritance;
mod ordering;
mod prediction;
mod sender;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Once};
use std::time::Duration;

use mortar_client::session::{Call, CallReply, Idempotency, Session, WaitPolicy};
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::op::Op;
use mortar_proto::data::{self, Caller, Delegate, result};
use mortar_proto::lease::LeaseKey;
use mortar_sys::{Mutex, Signal, now_ms};

use self::delegations::{Delegations, Standing};
use self::entries::Entries;
pub(super) use self::ordering::objects_of;
use self::prediction::Predictor;
use crate::fs::{Fs, FsResult, InFlight};
use crate::options::WriteBehind;

/// Interval at which a blocked caller is checked for cancellation.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A change may need two delegations, and room in the log.
const ATTEMPTS_MAX: usize = 6;

/// The logs of a mount.
#[derive(Debug, Default)]
pub(super) struct ChangeLogs {
    by_set: Mutex<BTreeMap<SetIndex, Arc<ChangeLog>>>,
    /// The entries of a previous client process, until their logs are started.
    inherited: Mutex<BTreeMap<SetIndex, Entries>>,
    /// Set until all those entries have arrived or are lost.
    has_inherited: AtomicBool,
    /// Nothing is logged before this time.
    suspended_until_ms: AtomicU64,
}

#[derive(Debug)]
struct ChangeLog {
    session: Arc<Session>,
    /// Locked before the session's lease cache and open table.
    state: Mutex<State>,
    due: Signal,
    progress: Signal,
    /// The warning that the volume grants no delegations.
    warned: Once,
}

#[derive(Debug)]
struct State {
    entries: Entries,
    delegations: Delegations,
    /// The objects of the synchronous requests in flight. The cache may be outdated for them.
    busy: Vec<Gfid>,
}

/// Why a change has not been logged.
enum Obstacle {
    /// It must be sent.
    Final,
    Undelegated(Gfid),
    /// The log is full until this entry is acknowledged.
    Full(u64),
}

impl ChangeLogs {
    /// Wakes the sender thread of each write-behind log, so that it checks whether the primary has
    /// recalled the right to change a directory locally (a delegation).
    pub fn wake(&self) {
        for log in self.all() {
            let _state = log.state.lock();
            log.due.notify_one();
        }
    }

    fn all(&self) -> Vec<Arc<ChangeLog>> {
        self.by_set.lock().values().cloned().collect()
    }
}

impl ChangeLog {
    fn wait_until(&self, waiting: &WaitPolicy, is_done: impl Fn(&State) -> bool) -> FsResult<()> {
        while !is_done(
            &self
                .progress
                .wait_timeout_while(self.state.lock(), POLL_INTERVAL, |it| !is_done(it)),
        ) {
            self.session.check_wait(waiting)?;
        }
        Ok(())
    }

    /// Blocks until the entries of this write-behind log up to the sequence number `number` have
    /// been acknowledged by the primary or lost.
    fn flush(&self, caller: Caller, number: u64) -> FsResult<()> {
        let Some(number) = self.state.lock().entries.hurry(number) else {
            return Ok(());
        };
        self.due.notify_one();
        self.wait_until(&self.session.wait_policy(&caller), |it| {
            it.entries.is_past(number)
        })
    }

    fn request_delegation(&self, caller: Caller, directory: Gfid) -> FsResult<()> {
        let op = Op::Delegate(Delegate {
            directory: Some(directory),
            ..Delegate::default()
        });
        let reply = self
            .session
            .call(Call::new(caller, vec![op.into()], Idempotency::Repeatable))
            .map(|mut it| it.take(0));
        if matches!(reply, Ok(Err(FsError::NotSupported))) {
            self.warned.call_once(|| {
                tracing::warn!(
                    "write-behind=full has no effect: turn on the volume option \
                     performance.write-behind"
                )
            });
        }
        let mut state = self.state.lock();
        let mut cache = self.session.lease_cache();
        match &reply {
            Ok(Ok(data::Result {
                ok: Some(result::Ok::Terms(terms)),
                ..
            })) => state.delegations.record_grant(directory, terms, now_ms()),
            Ok(Err(error)) => {
                state
                    .delegations
                    .record_refusal(directory, *error, &mut cache.overlay, now_ms())
            }
            // It may have been granted, so it must be returned.
            Ok(Ok(_)) | Err(_) => {
                state
                    .delegations
                    .record_grant(directory, &Default::default(), now_ms());
                cache.overlay.delegated.remove(&LeaseKey::write(directory));
            }
        }
        self.due.notify_one();
        reply.map(drop)
    }
}

/// Decides which changes are logged, and keeps all other requests in order with the logs.
#[derive(Clone, Copy)]
pub(super) struct ChangeLogger<'a> {
    fs: &'a Fs,
}

impl Fs {
    /// Returns the accessor for the mount's write-behind logs, which hold changes that are
    /// acknowledged to applications before they are sent.
    pub(super) fn change_logger(&self) -> ChangeLogger<'_> {
        ChangeLogger { fs: self }
    }
}

impl ChangeLogger<'_> {
    /// Returns the log of `session`, or `None` without `write-behind=full`.
    fn log_of(self, session: &Session) -> Option<Arc<ChangeLog>> {
        (self.fs.settings.write_behind == WriteBehind::Full).then(|| {
            self.fs
                .change_logs
                .by_set
                .lock()
                .get(&session.set())
                .cloned()
        })?
    }

    /// Returns whether `session` holds the delegation of `directory`: the right to change it
    /// without waiting for the primary.
    pub(super) fn is_delegated(self, session: &Session, directory: Gfid) -> bool {
        self.log_of(session).is_some()
            && session
                .lease_cache()
                .overlay
                .delegated
                .contains(&LeaseKey::write(directory))
    }

    /// Adds `call` to the write-behind log and returns its predicted reply. If the call cannot be
    /// logged, sends it through `send` instead, after the logged changes that must precede it.
    pub(super) fn log_or_send<'a>(
        self,
        session: &Session,
        call: Call<'a>,
        send: impl Fn(Call<'a>) -> FsResult<CallReply>,
    ) -> FsResult<CallReply> {
        let Some(log) = self.log_of(session) else {
            return send(call);
        };
        let is_change = matches!(
            call.idempotency,
            Idempotency::Overwrites | Idempotency::NonIdempotent
        );
        // A batch of buffered writes has had its place in the order since they were accepted.
        if !is_change || ordering::is_flush(&call) {
            return log.send_in_order(call, send);
        }
        self.fs.write_buffers.flush_set(call.caller, session)?;
        if let [data::Op { op: Some(op) }] = &call.ops[..]
            // A primary may refuse the change of a service, which would lose the log of all
            // programs.
            && call.precondition.is_none_or(|it| it.service_locks().is_empty())
            && InFlight::may_defer()
        {
            for _ in 0..ATTEMPTS_MAX {
                call.precondition.map_or(Ok(()), |it| it.check())?;
                match self.try_log(&log, op, &call) {
                    Ok(result) => {
                        return Ok(CallReply {
                            set: session.set(),
                            ops: call.ops,
                            ..CallReply::from_cache(vec![result])
                        });
                    }
                    Err(Obstacle::Undelegated(directory)) => {
                        log.request_delegation(call.caller, directory)?
                    }
                    Err(Obstacle::Full(number)) => log.flush(call.caller, number)?,
                    Err(Obstacle::Final) => break,
                }
            }
        }
        log.send_in_order(call, |call| {
            // What it has waited for may have been lost.
            let mut ops = call.ops.iter().flat_map(|it| &it.op);
            ops.try_for_each(|it| self.fs.losses.check_op(call.caller, it))?;
            send(call)
        })
    }

    /// Adds `op`, the only operation of `call`, to `log` without blocking. Returns its predicted
    /// result.
    fn try_log(self, log: &ChangeLog, op: &Op, call: &Call<'_>) -> Result<data::Result, Obstacle> {
        let session = &log.session;
        let is_elsewhere = |gfid| self.fs.homes().home_of(gfid) != session.set();
        let is_remote = matches!(op, Op::Create(it) if it.gfid.is_none_or(is_elsewhere));
        let author = self.fs.callers.author_of(call.caller);
        let State {
            entries,
            delegations,
            busy,
        } = &mut *log.state.lock();
        let is_forbidden = self.fs.losses.check_op(call.caller, op).is_err();
        let mut cache = session.leased().ok_or(Obstacle::Final)?;
        let now_ms = now_ms();
        let is_suspended = now_ms
            < self
                .fs
                .change_logs
                .suspended_until_ms
                .load(Ordering::SeqCst);
        if is_remote || is_suspended || is_forbidden || entries.is_overdue(now_ms) {
            return Err(Obstacle::Final);
        }
        let time = entries.next_time(
            cache
                .overlay
                .clock_ns(mortar_sys::since_boot())
                .unwrap_or(0),
        );
        let predictor = Predictor {
            cache: &cache,
            opens: session.open_state(),
            busy,
            caller: call.caller,
            time,
            now_ms,
        };
        let mut prediction = predictor.predict(op).ok_or(Obstacle::Final)?;
        for directory in prediction.directories {
            match delegations.standing(directory, &cache.overlay, now_ms) {
                Standing::Held => {}
                Standing::Available if !prediction.names.is_empty() => {
                    delegations.record_request(directory, &mut cache.overlay);
                    return Err(Obstacle::Undelegated(directory));
                }
                Standing::Available | Standing::Unavailable => return Err(Obstacle::Final),
            }
        }
        entries
            .blocking_entry()
            .map_or(Ok(()), |it| Err(Obstacle::Full(it)))?;
        delegations
            .admit(&mut prediction, &mut cache.overlay)
            .ok_or(Obstacle::Final)?;
        let due_before = entries.due_ms();
        let store = || {
            let change = prediction.to_record(session.set(), author, now_ms);
            self.fs.unsent.add(change, call.payload)
        };
        let number = entries.add(
            (&prediction, call.payload),
            store,
            session.open_state(),
            now_ms,
        );
        entries.writers.add(author.process, now_ms);
        if entries.due_ms() != due_before {
            log.due.notify_one();
        }
        if let Some((request, pin)) =
            InFlight::current().zip(delegations.record_use(&prediction, number, now_ms))
        {
            request.delegation.get_or_init(|| pin);
        }
        Ok(prediction.publish(&mut cache.overlay, number, entries.version()))
    }
}
