//! A client's session with a replica set. Each change occupies a slot and is retried under the same
//! sequence number until it gets a reply. Losing a brick delays requests but does not fail them.

mod call;
mod callbacks;
mod connections;
mod establish;
mod heartbeats;
mod incarnation;
mod journal;
mod keepalive;
mod leases;
mod liveness;
mod nearby_reads;
pub mod open_state;
mod outage_timer;
mod page_caches;
mod request;
mod restart;
mod route;
mod sporadic;
mod wait_policy;

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use mortar_common::latency::Latencies;
use mortar_common::placement::SetIndex;
use mortar_common::{BrickId, FsError, Gfid};
use mortar_proto::data::{Caller, Op, SessionClose, StatFsOp, op};
use mortar_sys::{Mutex, MutexGuard};

use crate::connection::{BrickClock, Connection};
use crate::lease::LeaseCache;
use crate::records::Store;
use crate::view::{BrickAddress, SetView, ViewWatch};
use incarnation::SessionIncarnation;
use mortar_proto::mount;
use open_state::{OpenState, OpenTable};
use page_caches::PageCaches;
use route::Route;

pub use callbacks::CallbackHandler;
pub(crate) use heartbeats::Heartbeats;
pub use incarnation::IncarnationNumber;
pub use journal::Journal;
pub use leases::{Caching, LocalOpen};
pub use mortar_proto::Requester;
pub use request::{Call, CallReply, Idempotency, Precondition, RECHECK_AFTER_MS};
pub use restart::{Exit, Lineage};
pub use wait_policy::{WaitPolicy, caller_is_dying, has_pending_signal, is_unmounting};

/// No shorter outage is reported. This is the default timeout of a session, and exceeds the
/// interval of its heartbeats.
const OUTAGE_MIN: Duration = Duration::from_secs(8);
/// How long a new mount waits for a serving brick.
pub const INITIAL_OPEN_TIMEOUT: Duration = Duration::from_secs(20);
/// A replica set is considered down when its primary has not replied for this long.
const DOWN_AFTER: Duration = Duration::from_secs(5);
/// How long a caller that gives up on a change waits for the primary to cancel it.
const CANCEL_TIMEOUT: Duration = Duration::from_millis(500);
/// After this time without a reply, the session could time out before a change that is sent now
/// arrives.
const DOUBT_AFTER_MS: u64 = 2_500;
/// Polling interval while waiting for the session to open.
const OPEN_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout of one background attempt to open the session.
const OPEN_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long an unmount waits for the primary to acknowledge the session close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// State shared by all sessions of a mount.
#[derive(Clone, Debug)]
pub struct MountInfo {
    /// The client's host name.
    pub host: String,
    /// The path at which the volume is mounted.
    pub mount_point: String,
    /// How long a request waits for an unavailable brick before it fails. `None` uses the volume's
    /// `client.io-timeout`.
    pub io_timeout: Option<Duration>,
    /// The open files and locks that the sessions hold at the primaries.
    pub open_table: Arc<OpenTable>,
    /// Operation latencies as seen by applications.
    pub latencies: Arc<Latencies>,
    /// Whether the sessions take leases.
    pub caching: Caching,
    /// The zone whose replicas serve the reads. `None` stands for that of this host, if it is a peer.
    pub zone: Option<String>,
    /// What the mount keeps across its client processes.
    pub lineage: Lineage,
}

/// The session of one client with one replica set.
#[derive(Debug)]
pub struct Session {
    view: Arc<ViewWatch>,
    set: SetIndex,
    route: Route,
    liveness: Mutex<liveness::Liveness>,
    keepalives: keepalive::Threads,
    callbacks: callbacks::Poller,
    sporadic: sporadic::SporadicReads,
    mount: MountInfo,
    incarnation: Mutex<Arc<SessionIncarnation>>,
    /// Held by the thread that opens a new incarnation after the old one was fenced.
    renewal: Mutex<()>,
    /// Callback that receives the files whose locks were lost.
    on_lost_locks: OnceLock<OnLostLocks>,
    on_timeout: OnceLock<OnTimeout>,
    idle: connections::IdleConnections,
    open_state: Arc<OpenState>,
    /// The number of the last epoch whose primary is known to have all opens.
    opens_confirmed_in: AtomicU64,
    caches: PageCaches,
    /// When the session was last resumed after a silence.
    resumed_ms: AtomicU64,
    lease_cache: Mutex<LeaseCache>,
    nearby: Mutex<nearby_reads::Nearby>,
    /// Set before the close is sent. From then on, a lost session is not reopened.
    close_started: AtomicBool,
    closing: AtomicBool,
    /// Whether the close was sent to the primary. The mutex is held while it is sent.
    closed: Mutex<bool>,
    /// Whether the primary has registered this session. Calls block until then.
    opened: AtomicBool,
    /// Whether any brick of the set, serving or not, has accepted this client's connection.
    brick_reachable: AtomicBool,
    /// Whether this was the only client with a session at the primary's last reply.
    sole_client: AtomicBool,
    /// Whether access has been denied since the last reply. That is logged once.
    is_denied: AtomicBool,
    /// Whether the primary's host was at a limit on clients when it was last tried.
    is_turned_away: AtomicBool,
    /// Whether the primary may still work on a change whose caller has given up.
    owes_cancellation: AtomicBool,
    /// The latest deadline of such a change. No primary orders it after that.
    abandoned_until_ms: AtomicU64,
    /// Set when the client learns that the replica set has been removed.
    was_down_at_removal: OnceLock<bool>,
    has_reported_last_outage: OnceLock<()>,
}

/// Counts how many times a replica set may have lost unsynced writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LossCount {
    /// The replica set.
    pub set: SetIndex,
    /// The number of possible losses.
    pub count: u64,
    /// When the last one was noticed. It may have taken any change that was sent before.
    pub last: Option<Instant>,
}

struct OnLostLocks(Box<LostLocksCallback>);

/// Callback that receives the files whose locks were lost.
type LostLocksCallback = dyn Fn(&[Gfid]) + Send + Sync;

impl fmt::Debug for OnLostLocks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OnLostLocks")
    }
}

struct OnTimeout(Box<dyn Fn(Option<Duration>) + Send + Sync>);

impl fmt::Debug for OnTimeout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OnTimeout")
    }
}

#[derive(Debug)]
struct IdleConnection {
    connection: Connection,
    brick: BrickAddress,
    session: u64,
    used_at: Instant,
}

impl Session {
    /// Opens a session with the primary of `set`, waiting up to [`INITIAL_OPEN_TIMEOUT`]. If a
    /// brick is reachable but none is serving by then, returns a session that opens in the
    /// background.
    ///
    /// # Errors
    /// Same as [`Session::open_within`].
    pub fn open(
        view: Arc<ViewWatch>,
        set: SetIndex,
        mount: MountInfo,
    ) -> Result<Arc<Session>, String> {
        Session::open_within(INITIAL_OPEN_TIMEOUT, view, set, mount)
    }

    /// Opens a session with the primary of `set`, waiting up to `wait`. If a brick is reachable but
    /// none is serving by then, returns a session that opens in the background. Calls on it block
    /// until it is open.
    ///
    /// # Errors
    /// Returns a message if no brick accepts this client within `wait`, or if a thread cannot be
    /// spawned.
    pub fn open_within(
        wait: Duration,
        view: Arc<ViewWatch>,
        set: SetIndex,
        mount: MountInfo,
    ) -> Result<Arc<Session>, String> {
        let session = Session::unopened(view, set, mount);
        let waiting = WaitPolicy::until(mortar_sys::now() + wait);
        match session.establish(&waiting) {
            Ok(incarnation) => {
                session.set_incarnation(incarnation);
                session.finish_open();
            }
            Err(problem)
                if session.brick_reachable.load(Ordering::Acquire)
                    && !session.is_turned_away.load(Ordering::Relaxed) =>
            {
                tracing::warn!(
                    set = set.0,
                    "no brick of the replica set is serving yet; I/O on the mount blocks until \
                     one is ({problem})"
                );
                session.open_in_background()?;
            }
            Err(problem) => return Err(problem),
        }
        Ok(session)
    }

    /// Creates a session that opens in the background as soon as a brick of `set` is serving. Calls
    /// block until it is open.
    ///
    /// # Errors
    /// Returns a message if the background thread cannot be spawned.
    pub fn open_deferred(
        view: Arc<ViewWatch>,
        set: SetIndex,
        mount: MountInfo,
    ) -> Result<Arc<Session>, String> {
        let session = Session::unopened(view, set, mount);
        session.open_in_background()?;
        Ok(session)
    }

    fn unopened(view: Arc<ViewWatch>, set: SetIndex, mount: MountInfo) -> Arc<Session> {
        let store = mount.open_table.store();
        Arc::new(Session::new(view, set, mount, store))
    }

    fn new(view: Arc<ViewWatch>, set: SetIndex, mount: MountInfo, store: Store) -> Session {
        let open_state = Arc::new(OpenState::of(set, mount.open_table.clone()));
        Session {
            view,
            set,
            route: Route::default().with_served_epoch(store.keep(mount::ServedEpoch {
                set: set.0,
                epoch: None,
                time_ms: Some(mortar_sys::now_ms()),
            })),
            liveness: Mutex::default(),
            keepalives: Default::default(),
            callbacks: Default::default(),
            sporadic: Default::default(),
            mount,
            incarnation: Mutex::new(Arc::new(SessionIncarnation::new(
                IncarnationNumber::default(),
            ))),
            renewal: Mutex::new(()),
            on_lost_locks: OnceLock::new(),
            on_timeout: OnceLock::new(),
            idle: Default::default(),
            open_state,
            opens_confirmed_in: AtomicU64::new(0),
            caches: PageCaches::new(store.keep(mount::PageCaches {
                set: set.0,
                ..Default::default()
            })),
            resumed_ms: AtomicU64::new(0),
            lease_cache: Mutex::default(),
            nearby: Mutex::default(),
            close_started: AtomicBool::new(false),
            closing: AtomicBool::new(false),
            closed: Mutex::new(false),
            opened: AtomicBool::new(false),
            brick_reachable: AtomicBool::new(false),
            sole_client: AtomicBool::new(false),
            is_denied: AtomicBool::new(false),
            is_turned_away: AtomicBool::new(false),
            owes_cancellation: AtomicBool::new(false),
            abandoned_until_ms: AtomicU64::new(0),
            was_down_at_removal: OnceLock::new(),
            has_reported_last_outage: OnceLock::new(),
        }
    }

    fn open_in_background(self: &Arc<Self>) -> Result<(), String> {
        let weak = Arc::downgrade(self);
        mortar_sys::spawn("opener", move || establish::open_when_serving(&weak))
            .map(drop)
            .map_err(|error| format!("cannot spawn the thread that opens the session: {error}"))
    }

    fn finish_open(self: &Arc<Self>) {
        Heartbeats::cover(std::slice::from_ref(self));
        self.allow_requests();
    }

    fn allow_requests(&self) {
        self.opened.store(true, Ordering::Release);
        self.route.wake();
    }

    /// Returns whether the session's initial open at the primary has completed. Stays `true` after
    /// the session is lost or closed.
    pub fn is_open(&self) -> bool {
        self.opened.load(Ordering::Acquire)
    }

    /// Returns whether the replica set is considered down: no primary has replied for `DOWN_AFTER`,
    /// which is longer than a failover takes. An access denial counts as a reply, so that
    /// applications get EACCES. The pause between the heartbeats of an idle session does not count
    /// toward that time.
    pub fn is_down(&self) -> bool {
        Duration::from_millis(self.route.silent_ms()) >= DOWN_AFTER
            && self.liveness().is_overdue(mortar_sys::now_ms())
    }

    /// Returns whether the session's renewal is so late that the primary may soon grant its locks
    /// to other clients, or already has. The mount would not learn of that until the replica set is
    /// reachable again.
    pub fn is_in_doubt(&self) -> bool {
        self.route.primary_and_silence().1 >= DOUBT_AFTER_MS
            && self.liveness().is_overdue(mortar_sys::now_ms())
    }

    /// Cancels the modifying requests whose callers have stopped waiting, so that they cannot take
    /// effect later. Their connections have been reset, but a primary may have read the requests
    /// before. If the replica set is down, waits until their deadlines have passed.
    pub fn cancel_abandoned(&self) {
        let until_ms = self.abandoned_until_ms.load(Ordering::SeqCst);
        let left = Duration::from_millis(until_ms.saturating_sub(mortar_sys::now_ms()));
        if !left.is_zero() {
            self.send_cancellations(&WaitPolicy::until(mortar_sys::now() + left));
        }
        self.cancel_abandoned_within(DOWN_AFTER);
    }

    /// Cancels the change of a caller that has given up. If that fails, the keepalives try again.
    fn cancel_soon(&self) {
        self.owes_cancellation.store(false, Ordering::Relaxed);
        self.cancel_abandoned_within(CANCEL_TIMEOUT);
        let is_left = !self.incarnation().to_cancel().is_empty();
        self.owes_cancellation.fetch_or(is_left, Ordering::Relaxed);
    }

    fn cancel_abandoned_within(&self, timeout: Duration) {
        self.send_cancellations(&WaitPolicy::until(mortar_sys::now() + timeout).unless_set_down());
    }

    fn send_cancellations(&self, waiting: &WaitPolicy) {
        if self.incarnation().to_cancel().is_empty() {
            return;
        }
        // Any request with a slot carries the cancellations.
        let ops = vec![op::Op::Statfs(StatFsOp::default()).into()];
        let call = Call::new(Caller::default(), ops, Idempotency::Repeatable);
        if let Err(error) = self.call_with_policy(call, waiting) {
            tracing::debug!(
                %error,
                "cannot cancel the abandoned requests yet (changes whose callers have stopped \
                 waiting); will retry"
            );
        }
    }

    /// Registers a callback that receives the files whose locks were lost when the session expired
    /// or the bricks lost it. The callback runs before the session is reopened, so it must not wait
    /// for a reply on this session. Only the first registered callback is used.
    pub fn set_lost_locks_callback(&self, callback: impl Fn(&[Gfid]) + Send + Sync + 'static) {
        let _ = self.on_lost_locks.set(OnLostLocks(Box::new(callback)));
    }

    /// Registers a callback for the end of an outage in which the session may have timed out. It
    /// gets the length of the outage, if that is known. It runs before any request is repeated, and
    /// must not wait for one.
    pub fn set_timeout_callback(
        &self,
        callback: impl Fn(Option<Duration>) + Send + Sync + 'static,
    ) {
        let _ = self.on_timeout.set(OnTimeout(Box::new(callback)));
    }

    /// Records the `clock` of `brick`, and runs the timeout callback if the current outage is long
    /// enough for a session to time out. Returns whether the callback ran. Call it before every
    /// modifying request, and before a brick is confirmed as the primary.
    fn report_outage(&self, brick: BrickId, clock: BrickClock) -> bool {
        if self.on_timeout.get().is_none() || mortar_sys::is_planted("time-outages-at-the-primary")
        {
            return false;
        }
        let outage = self.route.time_outage(brick, clock);
        if outage >= OUTAGE_MIN {
            self.report_timeout(Some(outage));
        }
        outage >= OUTAGE_MIN
    }

    /// If the replica set has been removed, passes the length of its final outage to the timeout
    /// callback, once. No brick will reply to end that outage. Does nothing if the outage is too
    /// short for a session to time out.
    pub(crate) fn report_last_outage(&self) {
        if self.view.is_retired(self.set) && !mortar_sys::is_planted("forget-outage-of-removed-set")
        {
            self.has_reported_last_outage.get_or_init(|| {
                let outage = self.route.end_outage();
                if outage >= OUTAGE_MIN {
                    self.report_timeout(Some(outage));
                }
            });
        }
    }

    fn report_timeout(&self, outage: Option<Duration>) {
        if let Some(callback) = self.on_timeout.get() {
            (callback.0)(outage);
        }
    }

    /// Returns whether the session was resumed at or after `since_ms`, following a timeout at the
    /// primary.
    pub fn has_resumed_since(&self, since_ms: u64) -> bool {
        self.resumed_ms.load(Ordering::Acquire) >= since_ms
    }

    /// Returns the index of the replica set that this session is with.
    pub fn set(&self) -> SetIndex {
        self.set
    }

    /// Returns the open files and locks that this session holds at the primary.
    pub fn open_state(&self) -> &Arc<OpenState> {
        &self.open_state
    }

    /// Returns how many times the replica set may have lost unsynced writes. The next fsync after
    /// each loss must report it once.
    pub fn loss_count(&self) -> LossCount {
        let (count, last) = self.caches.losses();
        LossCount {
            set: self.set,
            count,
            last,
        }
    }

    /// Returns the time up to which [`Session::loss_count`] is known to be complete.
    pub fn losses_known_until(&self) -> Option<Instant> {
        self.caches.last_renewal()
    }

    /// Returns whether the replica set was removed while this client could not reach it. Nobody can
    /// then tell whether the set had lost changes before its objects migrated.
    pub fn has_vanished(&self) -> bool {
        self.view.is_retired(self.set) && *self.was_down_at_removal.get_or_init(|| self.is_down())
    }

    /// Records that the session's replica set has been removed from the volume. Treats this mount's
    /// locks there as possibly lost, because the set can no longer report an eviction.
    fn record_removal(&self) {
        self.was_down_at_removal.get_or_init(|| self.is_down());
        self.report_last_outage();
        self.mount
            .open_table
            .suspect_lock_holders(|it| it == self.set);
    }

    /// Returns whether the primary's last reply reported that no other client has a session with
    /// the replica set.
    pub fn is_sole_client(&self) -> bool {
        self.sole_client.load(Ordering::Relaxed)
    }

    /// Waits until the session is open and returns the id by which the bricks know it. The id may
    /// be passed to another replica set.
    ///
    /// # Errors
    /// While the session is not open: [`FsError::SetDown`] and the errors of
    /// [`Session::check_wait`].
    pub fn wire_id(&self, waiting: &WaitPolicy) -> Result<u64, FsError> {
        while !self.is_open() {
            self.check_wait(waiting)?;
            if self.is_down() {
                return Err(FsError::SetDown);
            }
            self.route.sleep(OPEN_POLL_INTERVAL);
        }
        Ok(self.incarnation().id())
    }

    /// Returns the session's incarnation number, which increases each time the session is lost and
    /// reopened under a new id.
    pub fn incarnation_number(&self) -> IncarnationNumber {
        self.incarnation().number()
    }

    /// Closes the session, which releases its locks and open files. Waits up to `CLOSE_TIMEOUT` for
    /// the primary to confirm; otherwise the session goes silent. Pending and later calls
    /// then fail with ENOTCONN. Concurrent callers all block until the close has finished.
    pub fn close(&self) {
        let mut closed = self.closed.lock();
        if std::mem::replace(&mut *closed, true) {
            return;
        }
        self.close_started.store(true, Ordering::Release);
        self.route.wake();
        let call = Call::new(
            Caller::default(),
            vec![session_close()],
            Idempotency::Repeatable,
        );
        let waiting = WaitPolicy::until(mortar_sys::now() + CLOSE_TIMEOUT);
        if let Err(error) = self.call_with_policy(call, &waiting) {
            tracing::info!(
                "the primary did not confirm the session close; this client stops renewing the \
                 session instead, so that it times out: {error}"
            );
        }
        self.closing.store(true, Ordering::Release);
        self.route.wake();
    }

    fn set_incarnation(&self, incarnation: Arc<SessionIncarnation>) {
        let mut current = self.incarnation.lock();
        incarnation.succeed(&current, self.set, self.mount.open_table.store());
        *current = incarnation;
    }

    fn liveness(&self) -> MutexGuard<'_, liveness::Liveness> {
        self.liveness.lock()
    }

    fn incarnation(&self) -> Arc<SessionIncarnation> {
        self.incarnation.lock().clone()
    }

    /// Returns this session's replica set as last reported by the registry (the cluster
    /// configuration). Adopts the reported primary if its epoch is newer or no primary is known.
    /// Fails with [`FsError::NotConnected`] if the set or the volume no longer exists.
    fn refresh_set_view(&self) -> Result<Arc<SetView>, FsError> {
        let set = self.set_view().ok_or(FsError::NotConnected)?;
        self.route.update_primary(set.primary, &set.epoch);
        Ok(set)
    }

    fn set_view(&self) -> Option<Arc<SetView>> {
        self.view.set(self.set)
    }

    /// Checks whether a blocked request should keep waiting; `Ok` means that it should.
    ///
    /// # Errors
    /// - [`FsError::NotConnected`] if the session is closing.
    /// - [`FsError::SetDown`] if the replica set is down and `waiting` is set to give up in that
    ///   case.
    /// - The errors of [`WaitPolicy::check`].
    pub fn check_wait(&self, waiting: &WaitPolicy) -> Result<(), FsError> {
        if self.closing.load(Ordering::Acquire)
            || waiting.ends_at_close && self.close_started.load(Ordering::Acquire)
        {
            return Err(FsError::NotConnected);
        }
        if waiting.ends_when_down() && self.is_down() && !self.view.is_retired(self.set) {
            return Err(FsError::SetDown);
        }
        waiting.check()
    }

    /// Returns whether the session has been closed because the mount is ending.
    pub fn is_closing(&self) -> bool {
        self.closing.load(Ordering::Acquire)
    }
}

fn session_close() -> Op {
    Op {
        op: Some(op::Op::SessionClose(SessionClose {})),
    }
}
