//! The callback channel, over which the primary queries the client. The primary asks it to flush
//! pending lock releases, or to name the session that will hold an open file after the file
//! migrates to another replica set. The channel also carries the recalls of leases.
//!
//! The client long-polls with a keepalive, and the primary sends its callback as the reply.
//!
//! A poll holds a connection, so an idle session does not poll. Its lease
//! has ended, and a primary that needs it sends a summons over the heartbeat stream.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use mortar_common::Gfid;
use mortar_common::placement::SetIndex;
use mortar_proto::data::{Caller, KeepAlive, Op, ReplyStatus, Request, op, result};
use mortar_sys::now_ms;

use super::{Session, WaitPolicy};
use crate::connection::Connection;
use crate::lease::{KernelTask, OpenFilter};
use crate::view::BrickAddress;

/// How long the primary may hold the long poll. Must be shorter than the relay timeout.
const LONG_POLL_DURATION: Duration = Duration::from_secs(2);
/// Timeout for the reply to a long poll.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest delay after failed polls.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Polling interval while a new session opens. It is short because a lock callback may follow at
/// once.
const OPENING_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// A session that is not open after this long has no serving brick, and is polled less often.
const FAST_POLL_PERIOD: Duration = Duration::from_secs(10);

/// A session is idle after this long without a request.
const IDLE_AFTER_MS: u64 = 5_000;

/// Runs the thread that polls for callbacks while the session is in use.
#[derive(Default)]
pub(super) struct Poller {
    handler: OnceLock<(Weak<Session>, Arc<dyn CallbackHandler>)>,
    used_ms: AtomicU64,
    is_running: AtomicBool,
}

impl std::fmt::Debug for Poller {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Poller")
    }
}

impl Poller {
    /// Records that the session is in use, by a request or because a primary has asked it to poll.
    /// Starts the thread that polls for callbacks, unless it is running.
    pub fn record_use(&self) {
        self.used_ms.store(now_ms(), Ordering::SeqCst);
        let Some((session, handler)) = self.handler.get() else {
            return;
        };
        if self.is_running.swap(true, Ordering::SeqCst) {
            return;
        }
        let session = session.clone();
        let handler = handler.clone();
        if let Err(error) = mortar_sys::spawn("callbacks", move || {
            run_callback_channel(&session, &*handler)
        }) {
            tracing::warn!("cannot spawn the thread that receives callbacks; will retry: {error}");
            self.is_running.store(false, Ordering::SeqCst);
        }
    }

    /// Returns whether the session has recently neither sent a request nor been asked by a primary
    /// to poll for callbacks.
    pub fn is_idle(&self) -> bool {
        now_ms() >= self.used_ms.load(Ordering::SeqCst) + IDLE_AFTER_MS
    }

    /// Returns whether the thread that polls for callbacks must exit because the session is idle. A
    /// concurrent use of the session either prevents the exit or starts another thread.
    fn stops(&self) -> bool {
        if !self.is_idle() {
            return false;
        }
        self.is_running.store(false, Ordering::SeqCst);
        self.is_idle() || self.is_running.swap(true, Ordering::SeqCst)
    }
}

/// The callback connection to the primary, valid for one incarnation of the session.
struct CallbackConnection {
    to: BrickAddress,
    session_id: u64,
    connection: Connection,
}

/// A callback from the primary.
struct Callback {
    number: u64,
    /// A file that may migrate, and its target replica set.
    migration: Option<(Gfid, SetIndex)>,
}

/// The client's response to the last callback.
#[derive(Clone, Copy, Default)]
struct CallbackResponse {
    /// The number of the last callback handled.
    number: u64,
    /// The client's session with the migration target; 0 = none.
    target_session: u64,
}

/// Handles callbacks from a primary on behalf of the mount.
pub trait CallbackHandler: Send + Sync {
    /// Blocks until every file close that the kernel has reported so far has been sent to the
    /// primary.
    fn flush_closes(&self);
    /// Returns the id of this mount's session with `set`, the target of an open file's migration.
    /// Returns `None` if that session is not open yet.
    fn session_with(&self, set: SetIndex) -> Option<u64>;
    /// Blocks until the kernel has carried out `task`, a cache invalidation for a lease recall, or
    /// until the task has expired.
    fn invalidate(&self, task: &KernelTask);
    /// Sends the buffered changes to `file`, and waits a limited time for them.
    fn flush(&self, file: Gfid);
    /// Starts to give back the directory delegations (rights to change a directory locally) that
    /// the primary has recalled.
    fn return_delegations(&self);
}

impl Session {
    /// Starts to pass the primary's callbacks to `handler`. Only the first handler is used.
    pub fn set_callback_handler(self: &Arc<Self>, handler: impl CallbackHandler + 'static) {
        let _ = self
            .callbacks
            .handler
            .set((Arc::downgrade(self), Arc::new(handler)));
        self.callbacks.record_use();
    }

    fn complete_recalls(&self, handler: &dyn CallbackHandler) {
        handler.return_delegations();
        let dirty = self.lease_cache().files_to_flush();
        dirty.into_iter().for_each(|file| handler.flush(file));
        let next = || self.lease_cache().kernel.next_task(now_ms()).cloned();
        while let Some(task) = next() {
            handler.invalidate(&task);
            self.lease_cache().kernel.finish(&task, now_ms());
        }
    }

    /// Handles the primary's notice that the open file `gfid` may migrate to the replica set `to`.
    /// Returns the id of this mount's session with `to`, which will take over the file's opens and
    /// locks. Returns 0 if the migration is declined or there is no such session.
    fn accept_migration(&self, (gfid, to): (Gfid, SetIndex), handler: &dyn CallbackHandler) -> u64 {
        let target_session =
            (self.open_state.accept_migration(gfid, to)).then(|| handler.session_with(to));
        target_session.flatten().unwrap_or(0)
    }
}

fn run_callback_channel(weak: &Weak<Session>, handler: &dyn CallbackHandler) {
    let mut channel = None;
    let mut answered = CallbackResponse::default();
    let started = mortar_sys::now();
    let mut backoff = OPENING_POLL_INTERVAL;
    while let Some(session) = weak.upgrade().filter(|session| !session.is_closing()) {
        if session.view.is_retired(session.set) || session.callbacks.stops() {
            return;
        }
        let is_new = started.elapsed() < FAST_POLL_PERIOD;
        let delay = if is_new {
            OPENING_POLL_INTERVAL
        } else {
            RETRY_DELAY
        };
        if !session.is_open() {
            session.route.sleep(delay);
            continue;
        }
        let began = mortar_sys::now();
        let route_version = session.route.version();
        let sent = session.lease_cache().ticket(now_ms()).request;
        let polled = poll_callback(&session, &mut channel, answered);
        session.complete_recalls(handler);
        // Registering waits for the change, which waits for `dropped`. So that is acknowledged
        // first.
        if polled.is_some() {
            let waiting = WaitPolicy::until(mortar_sys::now() + REPLY_TIMEOUT);
            // After a failure, the next poll returns at once.
            let _ = session.reclaim_opens(&waiting);
            if sent.settled < sent.dropped {
                let _ = session.register_local_opens(OpenFilter::Due, &waiting);
            }
        }
        let has_failed = polled.is_none();
        match polled {
            Some(callback) if callback.number > answered.number => {
                handler.flush_closes();
                let migration = callback.migration;
                answered = CallbackResponse {
                    number: callback.number,
                    target_session: migration.map_or(0, |it| session.accept_migration(it, handler)),
                };
            }
            Some(_) => {}
            None => {
                channel = None;
                pause(&session, began + backoff, route_version);
            }
        }
        backoff = match has_failed && session.route.version() == route_version {
            true => RETRY_DELAY.min(backoff * 5 / 4),
            false => OPENING_POLL_INTERVAL,
        };
    }
}

/// Long-polls the primary for a callback (a request from the primary to this client) and returns
/// the latest one, which may have been handled already. The poll carries `answered`, the response
/// to the previous callback. Reconnects `channel` if needed.
///
/// Returns `None` if no primary is known or the poll failed.
fn poll_callback(
    session: &Session,
    channel: &mut Option<CallbackConnection>,
    answered: CallbackResponse,
) -> Option<Callback> {
    // An idle session has sent no request that would have followed a new primary.
    let set = session.refresh_set_view().ok()?;
    let (primary, heard_ms_ago) = session.route.primary_and_silence();
    let to = set
        .bricks
        .iter()
        .find(|brick| Some(brick.brick) == primary)?;
    let session_id = session.incarnation().id();
    let deadline = mortar_sys::now() + REPLY_TIMEOUT;
    let is_current = |channel: &CallbackConnection| {
        channel.session_id == session_id && channel.to.brick == to.brick
    };
    if !channel.as_ref().is_some_and(is_current) {
        let should_cancel = || mortar_sys::now() >= deadline || session.is_closing();
        *channel = Some(CallbackConnection {
            to: to.clone(),
            session_id,
            connection: session.connect(&set, to, session_id, &should_cancel).ok()?,
        });
    }
    let keepalive = KeepAlive {
        primary: to.brick.0,
        heard_ms_ago: heard_ms_ago.min(u64::from(u32::MAX)) as u32,
        attend_ms: LONG_POLL_DURATION.as_millis() as u32,
        answered: answered.number,
        session_there: answered.target_session,
        ..KeepAlive::default()
    };
    let mut request = Request {
        session: session_id,
        silences: session.incarnation().silences(),
        caller: Some(Caller::default()),
        ops: vec![Op {
            op: Some(op::Op::Keepalive(keepalive)),
        }],
        ..Default::default()
    };
    // Also stop waiting when the client learns of a new primary.
    let should_cancel = || {
        mortar_sys::now() >= deadline
            || session.is_closing()
            || session.route.primary_and_silence().0 != Some(to.brick)
    };
    let connection = &mut channel.as_mut()?.connection;
    let ticket = session.stamp_lease(&mut request);
    let (reply, _) = connection.exchange(&request, &[], &should_cancel).ok()?;
    if reply.status() != ReplyStatus::ReplyOk {
        return None;
    }
    session.update_lease(ticket, &request, &reply);
    let answer = reply.results.first()?;
    let migration = answer.objects.first().and_then(|object| {
        let to = SetIndex::from_home(object.home)?;
        Some((object.gfid?, to))
    });
    match answer.ok {
        Some(result::Ok::Count(number)) => Some(Callback { number, migration }),
        _ => None,
    }
}

/// Sleeps until `until`. Returns early if the session closes or the primary changes.
fn pause(session: &Session, until: Instant, route_version: u64) {
    while mortar_sys::now() < until
        && !session.is_closing()
        && session.route.version() == route_version
    {
        session
            .route
            .sleep(until.saturating_duration_since(mortar_sys::now()));
    }
}
