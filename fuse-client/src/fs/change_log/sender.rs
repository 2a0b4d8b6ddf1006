//! The thread that sends the batches of one log and returns its delegations, and what follows a
//! loss.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Once, Weak};
use std::time::{Duration, Instant};

use mortar_client::session::{Call, Idempotency, Journal, Session, WaitPolicy};
use mortar_common::{FsError, Gfid};
use mortar_proto::data::op::Op;
use mortar_proto::data::{Caller, Delegate, LogStatus};
use mortar_sys::{Mutex, Signal, now_ms};

use super::delegations::Delegations;
use super::entries::{Batch, Entries};
use super::{ChangeLog, State};
use super::{ChangeLogger, ChangeLogs};
use crate::fs::locking::lock_fence::{LockFence, NeededLocks};
use crate::fs::restart::unsent::{StoredChange, record_arrival};
use crate::fs::{Fs, FsResult};
use crate::options::WriteBehind;

/// How often the thread looks for work: while a return is held up, with delegations, and without.
const RETURN_TICK_MS: u64 = 2;
const BUSY_TICK_MS: u64 = 50;
const IDLE_TICK_MS: u64 = 1_000;
/// The pause after a return has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Returns a wait policy without an I/O timeout, for changes that the mount has already
/// acknowledged.
fn patiently() -> WaitPolicy {
    WaitPolicy::of(&Caller::default(), None)
}

impl ChangeLog {
    fn run(&self, fs: &Weak<Fs>) {
        while !self.session.is_closing()
            && let Some(has_loss) = fs.upgrade().map(|it| it.losses.has_any())
        {
            let mut state = self.state.lock();
            let mut cache = self.session.lease_cache();
            let now_ms = now_ms();
            let State {
                entries,
                delegations,
                ..
            } = &mut *state;
            cache.overlay.status = match has_loss {
                true => LogStatus::LogLost,
                false => LogStatus::LogIntact,
            };
            let returned = delegations.next_return(entries, &mut cache.overlay, now_ms);
            let tick_ms = match (
                delegations.has_recalled(&cache.overlay),
                delegations.is_empty(),
            ) {
                (true, _) => RETURN_TICK_MS,
                (false, false) => BUSY_TICK_MS,
                (false, true) => IDLE_TICK_MS,
            };
            drop(cache);
            if let Some(op) = returned {
                drop(state);
                self.send_return(&op);
            } else if let Some(batch) = entries.take_due(now_ms) {
                drop(state);
                let Some(fs) = fs.upgrade() else { return };
                fs.change_logger().send_entries(self, batch);
            } else {
                let wait_ms = entries
                    .due_ms()
                    .map_or(tick_ms, |it| tick_ms.min(it - now_ms));
                drop(self.due.wait_timeout(state, Duration::from_millis(wait_ms)));
            }
        }
    }

    fn send_return(&self, op: &Delegate) {
        let call = Call::new(
            Caller::default(),
            vec![Op::Delegate(op.clone()).into()],
            Idempotency::Repeatable,
        );
        let outcome = self.session.call_with_policy(call, &patiently());
        let mut state = self.state.lock();
        let mut cache = self.session.lease_cache();
        state.delegations.record_return(op, &cache.overlay);
        self.progress.notify_all();
        if outcome.is_err() {
            state.delegations.surrender(&mut cache.overlay);
            drop((cache, state));
            mortar_sys::sleep(RETRY_PAUSE);
        }
    }

    fn surrender(&self) {
        self.state
            .lock()
            .delegations
            .surrender(&mut self.session.lease_cache().overlay);
        self.due.notify_one();
    }
}

impl ChangeLogger<'_> {
    /// Creates the write-behind log of `session`, and starts the thread that sends it. Does nothing
    /// without `write-behind=full`.
    pub(in crate::fs) fn start(fs: &Arc<Fs>, session: &Arc<Session>) -> std::io::Result<()> {
        if fs.settings.write_behind != WriteBehind::Full {
            return Ok(());
        }
        let inherited = fs.change_logs.inherited.lock().remove(&session.set());
        let state = State {
            entries: inherited.unwrap_or_else(|| Entries::new(session.set(), fs.store().empty())),
            delegations: Delegations::default(),
            busy: Vec::new(),
        };
        let log = Arc::new(ChangeLog {
            session: session.clone(),
            state: Mutex::new(state),
            due: Signal::default(),
            progress: Signal::default(),
            warned: Once::new(),
        });
        if fs.predecessor.exists() {
            log.surrender();
        }
        // If the spawn fails, inherited entries must stay.
        fs.change_logs
            .by_set
            .lock()
            .insert(session.set(), log.clone());
        let weak = Arc::downgrade(fs);
        mortar_sys::spawn("change log", move || log.run(&weak)).map(drop)
    }

    /// Sends `batch` to the primary and removes it from the write-behind `log`. If that fails,
    /// discards the whole log and records the loss.
    fn send_entries(self, log: &ChangeLog, mut batch: Batch) {
        let session = &log.session;
        let (journal, may_send) = match batch.sent.take() {
            Some(sent) => {
                (batch.ops, batch.logged) = (sent.request.ops, sent.request.logged);
                let may_send = sent.journal.can_retransmit();
                (sent.journal, may_send)
            }
            None => (self.fs.unsent.journal_of(None, &batch.stored), true),
        };
        let outcome = match may_send {
            true => self.transmit(session, &mut batch, &journal),
            false => Err(FsError::Io),
        };
        if outcome.is_ok() {
            record_arrival(&journal, session.set(), &batch.stored);
        }
        let mut state = log.state.lock();
        let was_inherited = state.entries.has_inherited();
        let (number, damaged) = match outcome {
            Ok(()) => (state.entries.acknowledge(now_ms()), Vec::new()),
            Err(error) => {
                let cause = match error {
                    FsError::Io => {
                        "the bricks have evicted this mount, or all have restarted".to_owned()
                    }
                    error => format!("the bricks have refused one ({error})"),
                };
                let damaged = self.record_loss(&state.entries, &batch.stored, &cause);
                let number = state.entries.discard(now_ms());
                crate::fs::restart::unsent::retire(&batch.stored);
                (number, damaged)
            }
        };
        drop((batch, journal));
        let mut cache = session.lease_cache();
        // No overlay has hidden what other replies have said about the objects of inherited entries.
        if outcome.is_err() || was_inherited {
            cache.reset(now_ms());
        }
        let uncovered_until_ms = cache.retire(number);
        drop(cache);
        state.delegations.uncovered_until_ms =
            state.delegations.uncovered_until_ms.max(uncovered_until_ms);
        drop(state);
        self.fs.invalidate_after_lock_loss(&damaged);
        log.progress.notify_all();
    }

    fn transmit(self, session: &Session, batch: &mut Batch, journal: &Journal) -> FsResult<()> {
        let (caller, count) = (Caller::default(), batch.ops.len());
        let directory = batch.logged.first().and_then(|it| it.directory);
        let fence = LockFence {
            fs: self.fs,
            caller,
            needs: NeededLocks::ForBuffer(
                directory.unwrap_or_default(),
                batch.since_ms,
                &batch.writers,
            ),
        };
        let payload = batch.data.concat();
        let ops = std::mem::take(&mut batch.ops);
        let call = Call {
            logged: std::mem::take(&mut batch.logged),
            payload: &payload,
            precondition: Some(&fence),
            journal: Some(journal),
            ..Call::new(caller, ops, Idempotency::NonIdempotent)
        };
        let mut reply = session.call_with_policy(call, &patiently())?;
        (0..count).try_for_each(|at| reply.take(at).map(drop))
    }

    /// Records that `entries` are lost, and returns the objects that they would have changed.
    /// `in_flight` are the records of their batch in flight.
    pub(super) fn record_loss(
        self,
        entries: &Entries,
        in_flight: &[StoredChange],
        cause: &str,
    ) -> Vec<Gfid> {
        let mut objects = std::collections::BTreeSet::new();
        for (first, lost) in entries.as_lost(in_flight) {
            objects.extend(&lost.objects);
            self.fs.loss_reporter().record(&first, Some(lost), cause);
        }
        let objects: Vec<Gfid> = objects.into_iter().collect();
        // These descriptors must still fail after the loss is acknowledged.
        let handles = objects.iter().flat_map(|it| self.fs.handles.files_of(*it));
        handles.for_each(|it| it.record.record_lost_writes(FsError::Io));
        objects
    }

    /// Flushes the write-behind logs before the mount's sessions close. Changes that are still
    /// unsent after `timeout` are reported as lost.
    pub(in crate::fs) fn stop(self, timeout: Duration) {
        if self
            .fs
            .change_logs
            .drain(2 * timeout, mortar_sys::now() + timeout)
            .is_err()
        {
            for log in self.fs.change_logs.all() {
                let oldest = log.state.lock().entries.oldest();
                oldest.inspect(|it| self.fs.loss_reporter().log_unsent_at_unmount(it));
            }
        }
    }
}

impl ChangeLogs {
    /// Suspends the logging of new changes for the time `pause`, and waits until the logged changes
    /// are sent and all directory delegations (rights to change a directory locally) are given
    /// back. Fails if that is not done by `deadline`.
    pub(in crate::fs) fn drain(&self, pause: Duration, deadline: Instant) -> FsResult<()> {
        self.suspended_until_ms
            .store(now_ms() + pause.as_millis() as u64, Ordering::SeqCst);
        let mut logs = self.all();
        let is_drained = |it: &State| it.delegations.is_empty() && it.entries.is_empty();
        logs.retain(|it| !is_drained(&it.state.lock()));
        logs.iter().for_each(|it| it.surrender());
        logs.iter()
            .try_for_each(|it| it.wait_until(&WaitPolicy::until(deadline), is_drained))
    }
}
