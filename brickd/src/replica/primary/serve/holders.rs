//! Callbacks to clients, for contended locks and for open files that are about to migrate. For a
//! migration, each client is asked for its session with the target replica set.
//!
//! The kernel completes a close without waiting for it to reach the primary, so a lock may outlive
//! its holder's close. A non-blocking lock request therefore fails only after the holder's client
//! has forwarded every close it knows of. To receive callbacks, a client keeps a long-poll request
//! open, whose reply carries the callback's number. Clients of older releases do not, and get no
//! callbacks.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use mortar_common::placement::SetIndex;
use mortar_common::{Gfid, SessionId, Signal};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, KeepAlive, Op};

use super::{Asked, Replica, Unanswered, now_ms};

/// Poll interval while waiting for a contended lock.
const LOCK_POLL: Duration = Duration::from_millis(10);
/// Maximum duration of a client's long poll.
const ATTENDS_MAX: Duration = Duration::from_secs(2);
/// A client that has not polled for this long gets no callbacks.
const IS_THERE: Duration = Duration::from_secs(3);
/// Timeout for a client's reply to a callback. A client on a busy host can be slow.
const PATIENCE: Duration = Duration::from_secs(1);
/// Interval at which a long poll checks whether the brick is shutting down.
const TICK: Duration = Duration::from_millis(100);

/// The callback channels of the clients that are polling.
#[derive(Default)]
pub struct Holders {
    state: Mutex<HashMap<SessionId, Holder>>,
    moved: Signal,
}

struct Holder {
    /// Number of the latest callback.
    asked: u64,
    answered: u64,
    heard: Instant,
    /// The pending migration notice. A callback carries only one, so others wait until it is
    /// cleared.
    moving: Option<Moving>,
}

/// A notice that a file may migrate to set `to`. Included in every callback until the client
/// replies.
struct Moving {
    gfid: Gfid,
    to: SetIndex,
    /// Number of the first callback that included the notice.
    question: u64,
    /// The client's session with the target set, once it has replied. 0 if it has none.
    session_there: Option<u64>,
}

/// A callback to a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Question {
    number: u64,
    moving: Option<(Gfid, SetIndex)>,
}

impl Holders {
    /// Serves a client's long poll. Records that it has handled the callbacks up to `answered`, and
    /// its session with a migration's target set. Then blocks until there is a new callback, `time`
    /// elapses or `goes_on` returns false, and returns the latest callback.
    fn attend(
        &self,
        session: SessionId,
        (answered, session_there): (u64, u64),
        time: Duration,
        goes_on: &dyn Fn() -> bool,
    ) -> Question {
        let began = Instant::now();
        let mut state = self.lock();
        state.retain(|_, holder| holder.heard.elapsed() < IS_THERE);
        let holder = state.entry(session).or_insert(Holder {
            asked: answered,
            answered,
            heard: began,
            moving: None,
        });
        // A previous primary may have used higher numbers.
        holder.asked = holder.asked.max(answered);
        holder.answered = answered;
        holder.heard = began;
        if let Some(moving) = &mut holder.moving
            && moving.question <= answered
        {
            moving.session_there.get_or_insert(session_there);
        }
        self.moved.notify_all();
        loop {
            let holder = state.get(&session);
            let moving = holder.and_then(|it| it.moving.as_ref());
            let moving = moving.filter(|it| it.session_there.is_none());
            let question = Question {
                number: holder.map_or(answered, |it| it.asked),
                moving: moving.map(|it| (it.gfid, it.to)),
            };
            let left = time.saturating_sub(began.elapsed());
            if question.number > answered || left.is_zero() || !goes_on() {
                return question;
            }
            state = self.moved.wait_timeout(state, left.min(TICK));
        }
    }

    /// Calls back the client of `session` so that it flushes its pending closes, which may release
    /// locks. Returns whether it replied in time.
    fn ask(&self, session: SessionId) -> bool {
        let mut state = self.lock();
        let Some(holder) = there(&mut state, session) else {
            return false;
        };
        let question = holder.next_question();
        self.moved.notify_all();
        self.wait(state, session, |holder| holder.answered >= question)
            .is_some()
    }

    /// Notifies the client of `session` that file `gfid` may migrate to set `to`. Returns the
    /// client's session with that set, or `None` if it has none yet or does not reply.
    fn ask_to_move(&self, session: SessionId, gfid: Gfid, to: SetIndex) -> Option<SessionId> {
        let state = self.lock();
        let mut state = self.wait(state, session, |holder| holder.moving.is_none())?;
        let holder = there(&mut state, session)?;
        let question = holder.next_question();
        holder.moving = Some(Moving {
            gfid,
            to,
            question,
            session_there: None,
        });
        self.moved.notify_all();
        let is_answered = |holder: &Holder| {
            let moving = holder.moving.as_ref();
            moving.is_none_or(|it| it.question != question || it.session_there.is_some())
        };
        drop(self.wait(state, session, is_answered));
        let mut state = self.lock();
        let moving = &mut state.get_mut(&session)?.moving;
        let its = moving.take_if(|it| it.question == question)?;
        self.moved.notify_all();
        its.session_there.filter(|there| *there != 0).map(SessionId)
    }

    /// Waits until `is_done` holds for the callback channel of `session`, and returns the lock
    /// guard. Returns `None` on timeout or if the channel does not exist.
    fn wait<'a>(
        &self,
        mut state: MutexGuard<'a, HashMap<SessionId, Holder>>,
        session: SessionId,
        is_done: impl Fn(&Holder) -> bool,
    ) -> Option<MutexGuard<'a, HashMap<SessionId, Holder>>> {
        let began = Instant::now();
        while !is_done(state.get(&session)?) {
            let left = PATIENCE.saturating_sub(began.elapsed());
            if left.is_zero() {
                return None;
            }
            state = self.moved.wait_timeout(state, left);
        }
        Some(state)
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<SessionId, Holder>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Holder {
    fn next_question(&mut self) -> u64 {
        self.asked += 1;
        self.asked
    }
}

/// Returns the callback channel of `session` if its client has polled recently.
fn there(state: &mut HashMap<SessionId, Holder>, session: SessionId) -> Option<&mut Holder> {
    let holder = state.get_mut(&session);
    holder.filter(|holder| holder.heard.elapsed() < IS_THERE)
}

impl Replica {
    /// Returns the reply to a keepalive: at once for a plain one, and for a long poll when a
    /// callback is pending or the poll times out.
    pub(super) fn attend(&self, session: SessionId, alive: &KeepAlive) -> data::Result {
        if alive.attend_ms == 0 {
            return data::Result::default();
        }
        let time = Duration::from_millis(alive.attend_ms.into()).min(ATTENDS_MAX);
        let goes_on = || !self.connections.are_shut();
        let answered = (alive.answered, alive.session_there);
        let question = self.holders.attend(session, answered, time, &goes_on);
        let moving = question.moving.map(|(gfid, to)| data::Object {
            gfid: Some(gfid),
            elsewhere: true,
            home: SetIndex::to_home(Some(to)),
            ..data::Object::default()
        });
        data::Result {
            ok: Some(data::result::Ok::Count(question.number)),
            objects: moving.into_iter().collect(),
            ..Default::default()
        }
    }

    /// Notifies a client that its open file `gfid` may migrate to set `to`, or that it stays if
    /// `to` is this set. Returns the client's session with that set, or `None` if it has none or
    /// does not reply.
    pub(in crate::replica::primary) fn ask_to_move(
        &self,
        session: SessionId,
        gfid: Gfid,
        to: SetIndex,
    ) -> Option<SessionId> {
        self.holders.ask_to_move(session, gfid, to)
    }

    /// Calls back the client whose lock conflicts with the lock request `op`, so that it flushes
    /// its pending closes. Returns whether the request is worth retrying.
    pub(super) fn ask_holder(&self, op: &Op, previous: Option<Gfid>, asked: &Asked<'_>) -> bool {
        let Some((gfid, lock)) = wanted(op, previous, asked) else {
            return false;
        };
        let in_the_way = self.lock_memory().conflicting_lock(gfid, &lock);
        // No conflict: the lock has been released meanwhile.
        in_the_way.is_none_or(|held| {
            held.session != asked.session.0 && self.holders.ask(SessionId(held.session))
        })
    }

    /// Sleeps for one poll interval on behalf of the blocked lock request `op`, registered as a
    /// waiter for deadlock detection. Fails if this replica may no longer serve reads.
    pub(super) fn wait_for_lock(
        &self,
        op: &Op,
        previous: Option<Gfid>,
        asked: &Asked<'_>,
    ) -> Result<(), Unanswered> {
        if let Some((gfid, lock)) = wanted(op, previous, asked) {
            // The planner returns EDEADLK for a request that would close a cycle of these waiters.
            let _ = self.lock_memory().wait_begin(gfid, &lock);
            self.wait_for_move(LOCK_POLL);
            self.lock_memory().wait_end(&lock);
        }
        self.lock_core()
            .may_read(now_ms())
            .map_err(Unanswered::from)
    }
}

fn wanted(op: &Op, previous: Option<Gfid>, asked: &Asked<'_>) -> Option<(Gfid, data::Lock)> {
    let Some(OpKind::Setlock(op)) = &op.op else {
        return None;
    };
    let lock = data::Lock {
        session: asked.session.0,
        ..op.lock?
    };
    Some((op.gfid.or(previous)?, lock))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    const HOLDER: SessionId = SessionId(7);

    #[test]
    fn who_attends_is_asked_and_the_answer_is_waited_for() {
        let holders = Arc::new(Holders::default());
        assert!(!holders.ask(HOLDER), "no client is polling");
        let client = {
            let holders = holders.clone();
            std::thread::spawn(move || {
                let time = Duration::from_secs(30);
                let question = holders.attend(HOLDER, (4, 0), time, &|| true);
                let answered = (question.number, 0);
                holders.attend(HOLDER, answered, Duration::ZERO, &|| true)
            })
        };
        while holders.lock().is_empty() {
            std::thread::yield_now();
        }
        assert!(holders.ask(HOLDER));
        assert_eq!(client.join().unwrap().number, 5);
        assert!(!holders.ask(HOLDER), "the client has stopped polling");
    }

    /// A callback carries one file, but several files migrate concurrently.
    #[test]
    fn each_file_that_may_move_is_told_and_has_its_own_answer() {
        const FILES: u64 = 8;
        const ROUNDS: u64 = 50;
        let holders = Holders::default();
        let told = Mutex::new(Vec::new());
        let ended = std::sync::atomic::AtomicBool::new(false);
        let is_open = || !ended.load(std::sync::atomic::Ordering::Relaxed);
        holders.attend(HOLDER, (0, 0), Duration::ZERO, &is_open);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let mut answered = (0, 0);
                while is_open() {
                    let question = holders.attend(HOLDER, answered, ATTENDS_MAX, &is_open);
                    if question.number > answered.0 {
                        let moving = question.moving;
                        told.lock().unwrap().extend(moving);
                        answered = (question.number, moving.map_or(0, |(gfid, _)| gfid.lo));
                    }
                }
            });
            let locks = scope.spawn(|| (0..ROUNDS).all(|_| holders.ask(HOLDER)));
            let files: Vec<_> = (1..=FILES)
                .map(|file| {
                    let holders = &holders;
                    scope.spawn(move || {
                        (0..ROUNDS).all(|round| {
                            let gfid = Gfid {
                                hi: 9,
                                lo: file + FILES * round,
                            };
                            let there = holders.ask_to_move(HOLDER, gfid, SetIndex(1));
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
        let mut told: Vec<u64> = told
            .into_inner()
            .unwrap()
            .iter()
            .map(|it| it.0.lo)
            .collect();
        told.sort_unstable();
        assert_eq!(told, (1..=FILES * ROUNDS).collect::<Vec<u64>>());
    }

    #[test]
    fn what_waits_ends_with_the_brick() {
        let holders = Holders::default();
        let time = Duration::from_secs(30);
        let question = holders.attend(HOLDER, (3, 0), time, &|| false);
        assert_eq!(question.number, 3);
    }
}
