//! The thread that sends the batches of one log and returns its delegations, and what follows a
//! loss.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Once, Weak};
use std::time::{Duration, Instant};

use mortar_client::session::{Call, Idempotency, Session, WaitPolicy};
use mortar_common::{FsError, Gfid};
use mortar_proto::data::op::Op;
use mortar_proto::data::{Caller, Delegate, LogStatus};
use mortar_proto::mount::Backlog;
use mortar_sys::{Mutex, Signal, now_ms};

use super::delegations::Delegations;
use super::entries::{Batch, Entries};
use super::{ChangeLog, State};
use super::{ChangeLogger, ChangeLogs};
use crate::fs::locking::lock_fence::{LockFence, NeededLocks};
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
            && let Some(loss) = fs.upgrade().map(|it| it.change_logs.check())
        {
            let mut state = self.state.lock();
            let mut cache = self.session.lease_cache();
            let now_ms = now_ms();
            let State {
                entries,
                delegations,
                ..
            } = &mut *state;
            cache.overlay.status = loss.map_or(LogStatus::LogLost, |()| LogStatus::LogIntact);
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
        let state = State {
            entries: Entries::new(fs.store().empty()),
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
        let weak = Arc::downgrade(fs);
        let own = log.clone();
        mortar_sys::spawn("change log", move || own.run(&weak))?;
        fs.change_logs.by_set.lock().insert(session.set(), log);
        Ok(())
    }

    /// Sends `batch` to the primary and removes it from the write-behind `log`. If that fails,
    /// discards the whole log and records the loss.
    fn send_entries(self, log: &ChangeLog, batch: Batch) {
        let session = &log.session;
        let caller = Caller::default();
        let last = batch.ops.len() - 1;
        let fence = LockFence {
            fs: self.fs,
            caller,
            needs: NeededLocks::ForBuffer(
                batch.logged[0].directory.unwrap_or_default(),
                batch.since_ms,
                &batch.writers,
            ),
        };
        let payload = batch.data.concat();
        let call = Call {
            logged: batch.logged,
            payload: &payload,
            precondition: Some(&fence),
            ..Call::new(caller, batch.ops, Idempotency::NonIdempotent)
        };
        let outcome = session
            .call_with_policy(call, &patiently())
            .and_then(|mut reply| (0..=last).try_for_each(|at| reply.take(at).map(drop)));
        let mut state = log.state.lock();
        let (number, damaged) = match outcome {
            Ok(()) => (state.entries.acknowledge(now_ms()), Vec::new()),
            Err(error) => {
                let cause = match error {
                    FsError::Io => {
                        "the bricks have evicted this mount, or all have restarted".to_owned()
                    }
                    error => format!("the bricks have refused one ({error})"),
                };
                state
                    .entries
                    .oldest()
                    .inspect(|it| self.record_lost_changes(it, &cause));
                let mut cache = session.lease_cache();
                cache.reset(now_ms());
                (
                    state.entries.discard(now_ms()),
                    Vec::from_iter(cache.overlay.objects.keys().copied()),
                )
            }
        };
        let uncovered_until_ms = session.lease_cache().retire(number);
        state.delegations.uncovered_until_ms =
            state.delegations.uncovered_until_ms.max(uncovered_until_ms);
        drop(state);
        self.fs.invalidate_after_lock_loss(&damaged);
        log.progress.notify_all();
    }

    /// Makes all further changes on the mount fail, because buffered writes to `file` are lost.
    /// Applies only with `write-behind=full`, where applications rely on one fsync for all files.
    /// If later changes succeeded, the stored state would no longer be a prefix of the changes
    /// made.
    pub(in crate::fs) fn fail_after_lost_writes(self, file: Gfid) {
        if self.fs.settings.write_behind == WriteBehind::Full && self.fs.change_logs.check().is_ok()
        {
            let name = format!("<inode {}>", file.ino()).into_bytes();
            let first = Backlog {
                directory: None,
                name,
            };
            self.record_lost_changes(&first, "buffered writes to that file are lost");
        }
    }

    /// Makes all further changes fail, and logs the path of `first`, the oldest change that may be
    /// lost.
    fn record_lost_changes(self, first: &Backlog, cause: &str) {
        self.fs
            .change_logs
            .loss
            .get_or_init(|| self.fs.store().insert(first));
        let ancestors = first
            .directory
            .and_then(|it| self.fs.cached_ancestors(self.fs.inodes.node(it)).ok())
            .unwrap_or_default();
        let names = Vec::from_iter(
            ancestors
                .iter()
                .rev()
                .map(|it| &it.name[..])
                .chain([&first.name[..]]),
        );
        tracing::error!(
            "write-behind=full: the changes from '{}' on (the path of the oldest affected change) \
             may be lost, because {cause}. All further changes fail with EIO: unmount, mount \
             again, and repeat the work since the last fsync",
            String::from_utf8_lossy(&names.join(&b'/')).escape_debug()
        );
    }

    /// Records as lost the write-behind log entries that a previous client process of this mount
    /// has left unsent.
    pub(in crate::fs) fn inherit_losses(self) {
        self.fs.store().inherit::<Backlog>().for_each(|it| {
            self.record_lost_changes(&it, "an earlier client process has not sent them")
        });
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
                log.state.lock().entries.oldest().inspect(|it| {
                    self.record_lost_changes(it, "the bricks were unreachable at the unmount")
                });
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
        logs.retain(|it| !it.state.lock().delegations.is_empty());
        logs.iter().for_each(|it| it.surrender());
        logs.iter().try_for_each(|it| {
            it.wait_until(&WaitPolicy::until(deadline), |it| it.delegations.is_empty())
        })
    }
}
