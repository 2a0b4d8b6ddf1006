//! Callbacks to clients, for contended locks and for open files that are about to migrate. For a
//! migration, each client is asked for its session with the target replica set.
//!
//! The kernel completes a close without waiting for it to reach the primary, so a lock may outlive
//! its holder's close. A non-blocking lock request therefore fails only after the holder's client
//! has forwarded every close it knows of. To receive callbacks, a client keeps a long-poll request
//! open, whose reply carries the callback's number. An idle client does not, and is first
//! summoned over its heartbeat stream. A client that never polls gets no callbacks.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use mortar_common::placement::SetIndex;
use mortar_common::{Gfid, SessionId};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, KeepAlive};
use mortar_sys::{Mutex, MutexGuard, Signal, is_planted};

use super::{NotServed, Operation, Replica, now_ms};

/// Poll interval while waiting for a contended lock.
const LOCK_POLL: Duration = Duration::from_millis(10);
/// Maximum duration of a client's long poll.
pub(super) const LONG_POLL_MAX: Duration = Duration::from_secs(2);
/// A client that has not polled for this long gets no callbacks.
const CHANNEL_EXPIRY: Duration = Duration::from_secs(3);
/// Timeout for a client's reply to a callback. A client on a busy host can be slow.
const CALLBACK_TIMEOUT: Duration = Duration::from_secs(1);

/// The callback channels of the clients that are polling.
#[derive(Default)]
pub struct CallbackChannels {
    state: Mutex<HashMap<SessionId, CallbackChannel>>,
    changed: Signal,
    /// The sessions that have a heartbeat stream. Ended streams are purged when the map is full.
    summons: Mutex<HashMap<SessionId, Weak<dyn Summons>>>,
}

/// Reaches a client that is not polling.
pub trait Summons: Send + Sync {
    /// Asks the client to poll for callbacks, without blocking.
    fn send(&self);
    /// Returns whether the client may hold a lease without polling.
    fn may_skip_polls(&self) -> bool;
}

struct CallbackChannel {
    /// Number of the latest callback.
    issued: u64,
    acked: u64,
    polled_at: Instant,
    is_polling: bool,
    /// Wakes the long poll.
    wakeup: Arc<Signal>,
    /// Wakes the long poll if it waits without a thread.
    parked: Option<Waker>,
    /// The pending migration notice. A callback carries only one, so others wait until it is
    /// cleared.
    migration: Option<MigrationNotice>,
}

/// A notice that a file may migrate to set `to`. Included in every callback until the client
/// replies.
struct MigrationNotice {
    gfid: Gfid,
    to: SetIndex,
    /// Number of the first callback that included the notice.
    callback: u64,
    /// The client's session with the target set, once it has replied. 0 if it has none.
    target_session: Option<u64>,
}

/// A callback to a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Callback {
    number: u64,
    migration: Option<(Gfid, SetIndex)>,
}

impl CallbackChannels {
    /// Serves the long poll through which a client receives callbacks. Records the client's
    /// acknowledgement, then blocks until there is a new callback, `timeout` elapses or
    /// `keep_waiting` returns false. Returns the latest callback, even if it is not new.
    ///
    /// `acked` is the last callback that the client has handled. If that announced a file
    /// migration, `target_session` is the client's session with the target replica set.
    fn long_poll(
        &self,
        session: SessionId,
        (acked, target_session): (u64, u64),
        timeout: Duration,
        keep_waiting: &dyn Fn() -> bool,
    ) -> Callback {
        let began = mortar_sys::now();
        let mut state = self.lock();
        if live_channel(&mut state, session).is_none() {
            state.retain(|_, channel| channel.polled_at.elapsed() < CHANNEL_EXPIRY);
        }
        let channel = state.entry(session).or_insert(CallbackChannel {
            issued: acked,
            acked,
            polled_at: began,
            is_polling: true,
            wakeup: Arc::default(),
            parked: None,
            migration: None,
        });
        // A previous primary may have used higher numbers.
        channel.issued = channel.issued.max(acked);
        channel.acked = acked;
        channel.polled_at = began;
        channel.is_polling = true;
        let wakeup = channel.wakeup.clone();
        if let Some(migration) = &mut channel.migration
            && migration.callback <= acked
        {
            migration.target_session.get_or_insert(target_session);
        }
        self.changed.notify_all();
        loop {
            let left = timeout.saturating_sub(began.elapsed());
            if has_callback(&state, session, acked) || left.is_zero() || !keep_waiting() {
                return end_poll(&mut state, session, acked);
            }
            state = wakeup.wait_timeout(state, left);
        }
    }

    /// Continues a long poll that has timed out, without blocking. While it is pending, `waker` is
    /// woken when the poll should be checked again.
    fn poll_parked(
        &self,
        (session, acked): (SessionId, u64),
        waker: &Waker,
        keep_waiting: &dyn Fn() -> bool,
    ) -> Poll<()> {
        let mut state = self.lock();
        if has_callback(&state, session, acked) || !keep_waiting() {
            return Poll::Ready(());
        }
        let Some(channel) = state.get_mut(&session) else {
            return Poll::Ready(());
        };
        channel.is_polling = true;
        channel.parked = Some(waker.clone()).filter(|_| !is_planted("wake-no-parked-poll"));
        Poll::Pending
    }

    /// Registers how to reach the client of `session` while it is not polling.
    pub fn set_summons(&self, session: SessionId, summons: Weak<dyn Summons>) {
        let mut all = self.summons.lock();
        if all.len() == all.capacity() {
            all.retain(|_, it| it.strong_count() > 0);
        }
        all.insert(session, summons);
    }

    /// Returns the locked table of callback channels once the client of `session` is polling for
    /// callbacks, after asking it to poll if necessary. Returns `None` if the client takes no
    /// callbacks or does not poll in time.
    fn reach(
        &self,
        session: SessionId,
    ) -> Option<MutexGuard<'_, HashMap<SessionId, CallbackChannel>>> {
        let summons = self.summons.lock().get(&session).and_then(Weak::upgrade);
        let mut state = self.lock();
        let is_polling = state.get(&session).is_some_and(|it| it.is_polling);
        if let Some(summons) = summons.filter(|_| !is_polling) {
            summons.send();
            // A client that has just polled may not do so again, but then it follows the summons.
            if let Some(channel) = live_channel(&mut state, session) {
                channel.polled_at = mortar_sys::now();
            }
            let is_away = |state: &mut _| live_channel(state, session).is_none();
            state = self
                .changed
                .wait_timeout_while(state, CALLBACK_TIMEOUT, is_away);
        }
        live_channel(&mut state, session).is_some().then_some(state)
    }

    /// Asks the client of `session` to poll for callbacks, unless it is already polling.
    pub fn summon(&self, session: SessionId) {
        let summons = self.summons.lock().get(&session).and_then(Weak::upgrade);
        let is_polling = self.lock().get(&session).is_some_and(|it| it.is_polling);
        summons.filter(|_| !is_polling).inspect(|it| it.send());
    }

    /// Like [`CallbackChannels::summon`], if that client may hold a lease without polling.
    pub fn summon_sporadic(&self, session: SessionId) {
        let summons = self.summons.lock().get(&session).and_then(Weak::upgrade);
        if summons.is_some_and(|it| it.may_skip_polls()) && !is_planted("recall-without-summons") {
            self.summon(session);
        }
    }

    /// Makes the long poll of `session` check whether it should keep waiting.
    pub fn wake(&self, session: SessionId) {
        let take = |it: &mut CallbackChannel| (it.wakeup.clone(), it.parked.take());
        let waiters = self.lock().get_mut(&session).map(take);
        if let Some((wakeup, parked)) = waiters {
            wakeup.notify_all();
            parked.into_iter().for_each(Waker::wake);
        }
    }

    /// Drops the callback channel of `session` and wakes the threads that wait on it, because its
    /// client can no longer reply.
    pub fn remove(&self, session: SessionId) {
        self.lock().remove(&session);
        self.changed.notify_all();
    }

    /// Drops all callback channels and wakes the threads that wait on them. Called once the client
    /// connections are closed.
    pub fn remove_all(&self) {
        self.summons.lock().clear();
        self.lock().clear();
        self.changed.notify_all();
    }

    /// Makes every long poll check whether it should keep waiting.
    pub fn wake_all(&self) {
        self.lock().values_mut().for_each(CallbackChannel::wake);
    }

    /// Calls back the client of `session` so that it flushes its pending closes, which may release
    /// locks. Returns whether it replied in time. Returns `false` at once if the client takes no
    /// callbacks.
    fn flush_closes(&self, session: SessionId) -> bool {
        let Some(mut state) = self.reach(session) else {
            return false;
        };
        let Some(channel) = live_channel(&mut state, session) else {
            return false;
        };
        let callback = channel.next_callback();
        self.wait(state, session, |channel| channel.acked >= callback)
            .is_some()
    }

    /// Asks the client of `session` for its session id with replica set `to`, so that its opens and
    /// locks on file `gfid` can migrate there. Blocks until the client replies; such notices go to
    /// a client one at a time. Returns `None` if the client has no such session, takes no
    /// callbacks, or does not reply in time.
    fn notify_migration(&self, session: SessionId, gfid: Gfid, to: SetIndex) -> Option<SessionId> {
        let state = self.reach(session)?;
        let mut state = self.wait(state, session, |channel| channel.migration.is_none())?;
        let channel = live_channel(&mut state, session)?;
        let callback = channel.next_callback();
        channel.migration = Some(MigrationNotice {
            gfid,
            to,
            callback,
            target_session: None,
        });
        let is_answered = |channel: &CallbackChannel| {
            let migration = channel.migration.as_ref();
            migration.is_none_or(|it| it.callback != callback || it.target_session.is_some())
        };
        drop(self.wait(state, session, is_answered));
        let mut state = self.lock();
        let migration = &mut state.get_mut(&session)?.migration;
        let its = migration.take_if(|it| it.callback == callback)?;
        self.changed.notify_all();
        its.target_session
            .filter(|there| *there != 0)
            .map(SessionId)
    }

    /// Waits until `is_done` holds for the callback channel of `session`, and returns the lock
    /// guard. Returns `None` on timeout or if the channel does not exist.
    fn wait<'a>(
        &self,
        mut state: MutexGuard<'a, HashMap<SessionId, CallbackChannel>>,
        session: SessionId,
        is_done: impl Fn(&CallbackChannel) -> bool,
    ) -> Option<MutexGuard<'a, HashMap<SessionId, CallbackChannel>>> {
        let began = mortar_sys::now();
        while !is_done(state.get(&session)?) {
            let left = CALLBACK_TIMEOUT.saturating_sub(began.elapsed());
            if left.is_zero() {
                return None;
            }
            state = self.changed.wait_timeout(state, left);
        }
        Some(state)
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<SessionId, CallbackChannel>> {
        self.state.lock()
    }
}

impl CallbackChannel {
    fn wake(&mut self) {
        self.wakeup.notify_all();
        self.parked.take().into_iter().for_each(Waker::wake);
    }

    fn next_callback(&mut self) -> u64 {
        self.wake();
        self.issued += 1;
        self.issued
    }
}

/// Returns whether `session` has a later callback than the number `acked`.
fn has_callback(
    state: &HashMap<SessionId, CallbackChannel>,
    session: SessionId,
    acked: u64,
) -> bool {
    state.get(&session).is_some_and(|it| it.issued > acked)
}

/// Ends the long poll of `session`, and returns its latest callback.
fn end_poll(
    state: &mut HashMap<SessionId, CallbackChannel>,
    session: SessionId,
    acked: u64,
) -> Callback {
    let Some(channel) = state.get_mut(&session) else {
        return Callback {
            number: acked,
            migration: None,
        };
    };
    channel.is_polling = false;
    let migration = channel.migration.as_ref();
    let migration = migration.filter(|it| it.target_session.is_none());
    Callback {
        number: channel.issued,
        migration: migration.map(|it| (it.gfid, it.to)),
    }
}

impl From<Callback> for data::Result {
    fn from(callback: Callback) -> Self {
        let migration = callback.migration.map(|(gfid, to)| data::Object {
            gfid: Some(gfid),
            elsewhere: true,
            home: SetIndex::to_home(Some(to)),
            ..data::Object::default()
        });
        data::Result {
            ok: Some(data::result::Ok::Count(callback.number)),
            objects: migration.into_iter().collect(),
            ..Default::default()
        }
    }
}

/// Returns the callback channel of `session` if its client has polled recently.
fn live_channel(
    state: &mut HashMap<SessionId, CallbackChannel>,
    session: SessionId,
) -> Option<&mut CallbackChannel> {
    let channel = state.get_mut(&session);
    channel.filter(|channel| channel.polled_at.elapsed() < CHANNEL_EXPIRY)
}

impl Replica {
    /// Answers a client's keepalive, which can also serve as a long poll for server-to-client
    /// callbacks. A plain keepalive returns at once. A long poll blocks until there is a callback,
    /// the poll times out or the brick shuts down. Its reply carries the latest callback's sequence
    /// number and any notice that an open file is migrating.
    pub(super) fn serve_keepalive(&self, session: SessionId, alive: &KeepAlive) -> data::Result {
        if alive.resume {
            return data::Result {
                ok: Some(data::result::Ok::Count(
                    self.silent_sessions().outage_ms(session),
                )),
                ..Default::default()
            };
        }
        if alive.attend_ms == 0 {
            return data::Result::default();
        }
        let timeout = Duration::from_millis(alive.attend_ms.into()).min(LONG_POLL_MAX);
        let acked = (alive.answered, alive.session_there);
        let keep_waiting = || self.may_hold_poll(session);
        self.callbacks
            .long_poll(session, acked, timeout, &keep_waiting)
            .into()
    }

    /// Returns whether nothing but a callback or its timeout would end a long poll of `session`.
    pub(super) fn may_hold_poll(&self, session: SessionId) -> bool {
        !self.connections.is_shutting_down()
            && !self.lock_session_state().leases.has_recalls(session)
    }

    /// Returns whether a parked long poll must be answered. Its client has handled the callback `acked`.
    pub(super) fn check_parked_poll(
        &self,
        session: SessionId,
        acked: u64,
        waker: &Waker,
    ) -> Poll<()> {
        self.callbacks
            .poll_parked((session, acked), waker, &|| self.may_hold_poll(session))
    }

    /// Ends a parked long poll, and returns its result.
    pub(super) fn end_parked_poll(&self, session: SessionId, acked: u64) -> data::Result {
        end_poll(&mut self.callbacks.lock(), session, acked).into()
    }

    /// Notifies the client of `session` that its open file `gfid` may migrate to the replica set
    /// `to`. Passing this replica's own set as `to` cancels an earlier notice. Returns the id of
    /// the client's session with `to`, or `None` if the client has no such session or does not
    /// reply.
    pub fn notify_client_of_migration(
        &self,
        session: SessionId,
        gfid: Gfid,
        to: SetIndex,
    ) -> Option<SessionId> {
        self.callbacks.notify_migration(session, gfid, to)
    }

    /// Tries to resolve a file lock conflict by asking the lock holder's client to send its pending
    /// closes, which may release the lock. Returns whether the lock request is worth retrying:
    /// the conflict is gone, or that client has replied. Returns `false` if it is not a lock
    /// request or the holder is in the requester's own session.
    pub(super) fn call_back_lock_holder(&self, operation: &Operation<'_>) -> bool {
        let Some((gfid, lock)) = requested_lock(operation) else {
            return false;
        };
        let conflicting = self.lock_session_state().conflicting_lock(gfid, &lock);
        // No conflict: the lock has been released meanwhile.
        conflicting.is_none_or(|held| {
            held.session != lock.session && self.callbacks.flush_closes(SessionId(held.session))
        })
    }

    /// Waits one poll interval before a blocking file lock request is retried. The request
    /// is registered as a waiter meanwhile, for deadlock detection. Fails if this replica may no
    /// longer serve reads, for example because its lease has expired.
    pub(super) fn wait_for_lock(&self, operation: &Operation<'_>) -> Result<(), NotServed> {
        if let Some((gfid, lock)) = requested_lock(operation) {
            // The planner returns EDEADLK for a request that would close a cycle of these waiters.
            let _ = self.lock_session_state().wait_begin(gfid, &lock);
            self.wait_for_core_change(LOCK_POLL);
            self.lock_session_state().wait_end(&lock);
        }
        self.lock_core().may_read(now_ms()).map_err(NotServed::from)
    }
}

fn requested_lock(operation: &Operation<'_>) -> Option<(Gfid, data::Lock)> {
    let Some(OpKind::Setlock(op)) = &operation.op.op else {
        return None;
    };
    let lock = data::Lock {
        session: operation.requester()?.0,
        ..op.lock?
    };
    Some((op.gfid.or(operation.previous)?, lock))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    const HOLDER: SessionId = SessionId(7);

    #[test]
    fn callback_reaches_a_polling_client_and_waits_for_its_reply() {
        let channels = Arc::new(CallbackChannels::default());
        assert!(!channels.flush_closes(HOLDER), "no client is polling");
        let client = {
            let channels = channels.clone();
            std::thread::spawn(move || {
                let timeout = Duration::from_secs(30);
                let callback = channels.long_poll(HOLDER, (4, 0), timeout, &|| true);
                let acked = (callback.number, 0);
                channels.long_poll(HOLDER, acked, Duration::ZERO, &|| true)
            })
        };
        while channels.lock().is_empty() {
            std::thread::yield_now();
        }
        assert!(channels.flush_closes(HOLDER));
        assert_eq!(client.join().unwrap().number, 5);
        assert!(
            !channels.flush_closes(HOLDER),
            "the client has stopped polling"
        );
    }

    /// A callback carries one file, but several files migrate concurrently.
    #[test]
    fn each_migration_notice_gets_its_own_reply() {
        const FILES: u64 = 8;
        const ROUNDS: u64 = 50;
        let channels = CallbackChannels::default();
        let notified = Mutex::new(Vec::new());
        let ended = std::sync::atomic::AtomicBool::new(false);
        let is_open = || !ended.load(std::sync::atomic::Ordering::Relaxed);
        channels.long_poll(HOLDER, (0, 0), Duration::ZERO, &is_open);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let mut acked = (0, 0);
                while is_open() {
                    let callback = channels.long_poll(HOLDER, acked, LONG_POLL_MAX, &is_open);
                    if callback.number > acked.0 {
                        let migration = callback.migration;
                        notified.lock().extend(migration);
                        acked = (callback.number, migration.map_or(0, |(gfid, _)| gfid.lo));
                    }
                }
            });
            let locks = scope.spawn(|| (0..ROUNDS).all(|_| channels.flush_closes(HOLDER)));
            let files: Vec<_> = (1..=FILES)
                .map(|file| {
                    let channels = &channels;
                    scope.spawn(move || {
                        (0..ROUNDS).all(|round| {
                            let gfid = Gfid {
                                hi: 9,
                                lo: file + FILES * round,
                            };
                            let there = channels.notify_migration(HOLDER, gfid, SetIndex(1));
                            there == Some(SessionId(gfid.lo))
                        })
                    })
                })
                .collect();
            for file in files {
                assert!(file.join().unwrap(), "got the reply for another file");
            }
            assert!(locks.join().unwrap());
            ended.store(true, std::sync::atomic::Ordering::Relaxed);
        });
        let mut notified: Vec<u64> = notified.into_inner().iter().map(|it| it.0.lo).collect();
        notified.sort_unstable();
        assert_eq!(notified, (1..=FILES * ROUNDS).collect::<Vec<u64>>());
    }

    #[test]
    fn long_poll_ends_at_shutdown() {
        let channels = CallbackChannels::default();
        let timeout = Duration::from_secs(30);
        let callback = channels.long_poll(HOLDER, (3, 0), timeout, &|| false);
        assert_eq!(callback.number, 3);
    }
}
