//! A client's session with a replica set. Each change occupies a slot and is retried under the same
//! sequence number until it gets a reply. Losing a brick delays requests but does not fail them.

mod attendant;
mod begin;
mod caches;
mod call;
mod connections;
pub mod holdings;
mod keeper;
mod life;
mod route;
mod waiting;

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use mortar_common::latency::Latencies;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Caller, Op};

use crate::connection::Connection;
use crate::view::{BrickAddress, SetView, ViewWatch};
use caches::PageCaches;
use holdings::{Holdings, Table};
use life::Life;
use route::Route;

pub use attendant::Attendant;
pub use call::{Answer, Asker, Call, Effect, Precondition};
pub use life::LifeNumber;
pub use waiting::{Waiting, caller_is_dying, is_unmounting, signal_waits};

/// How long a new mount waits for a serving brick.
pub const FIRST_SERVICE_WAIT: Duration = Duration::from_secs(20);
/// A replica set is considered down when its primary has not replied for this long.
const DOWN_AFTER: Duration = Duration::from_secs(5);
/// Polling interval while waiting for the session to open.
const OPEN_TICK: Duration = Duration::from_millis(50);
/// Timeout of one background attempt to open the session.
const OPEN_AGAIN: Duration = Duration::from_secs(60);
/// How long an unmount waits for the primary to acknowledge the session close.
const CLOSE_WAIT: Duration = Duration::from_secs(2);

/// State shared by all sessions of a mount.
#[derive(Clone, Debug)]
pub struct Mounted {
    /// The client's host name.
    pub host: String,
    /// The path at which the volume is mounted.
    pub mount_point: String,
    /// How long a request waits for an unavailable brick before it fails. `None` uses the volume's
    /// `client.io-timeout`.
    pub io_timeout: Option<Duration>,
    /// The open files and locks that the sessions hold at the primaries.
    pub held: Arc<Table>,
    /// Operation latencies as seen by applications.
    pub latencies: Arc<Latencies>,
}

/// The session of one client with one replica set.
#[derive(Debug)]
pub struct Session {
    view: Arc<ViewWatch>,
    set: SetIndex,
    route: Route,
    mounted: Mounted,
    life: Mutex<Arc<Life>>,
    /// Held by the thread that opens a new incarnation after the old one was fenced.
    renewal: Mutex<()>,
    /// Callback that receives the files whose locks were lost.
    on_lost_locks: OnceLock<OnLostLocks>,
    idle: Mutex<Vec<Idle>>,
    holdings: Arc<Holdings>,
    caches: PageCaches,
    closing: AtomicBool,
    /// Whether the close was sent to the primary. The mutex is held while it is sent.
    closed: Mutex<bool>,
    /// Whether the primary has registered this session. Calls block until then.
    opened: AtomicBool,
    /// Whether any brick of the set, serving or not, has accepted this client's connection.
    greeted: AtomicBool,
    /// Whether this was the only client with a session at the primary's last reply.
    alone: AtomicBool,
    /// Whether the denial of access has been logged already.
    not_allowed: AtomicBool,
}

/// Counts how many times a replica set may have lost unsynced writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Losses {
    /// The replica set.
    pub set: SetIndex,
    /// The number of possible losses.
    pub count: u64,
}

struct OnLostLocks(Box<LostLocks>);

/// Callback that receives the files whose locks were lost.
type LostLocks = dyn Fn(&[Gfid]) + Send + Sync;

impl fmt::Debug for OnLostLocks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OnLostLocks")
    }
}

#[derive(Debug)]
struct Idle {
    connection: Connection,
    brick: BrickAddress,
    session: u64,
}

impl Session {
    /// Opens a session with the primary of `set`, waiting up to [`FIRST_SERVICE_WAIT`].
    ///
    /// # Errors
    /// Same as [`Session::open_within`].
    pub fn open(
        view: Arc<ViewWatch>,
        set: SetIndex,
        mounted: Mounted,
    ) -> Result<Arc<Session>, String> {
        Session::open_within(FIRST_SERVICE_WAIT, view, set, mounted)
    }

    /// Opens a session with the primary of `set`, waiting up to `wait`. If a brick is reachable but
    /// none is serving yet, the session opens in the background and calls block until it is open.
    ///
    /// # Errors
    /// Returns a message if no brick accepts this client within `wait`.
    pub fn open_within(
        wait: Duration,
        view: Arc<ViewWatch>,
        set: SetIndex,
        mounted: Mounted,
    ) -> Result<Arc<Session>, String> {
        let session = Session::unopened(view, set, mounted);
        let waiting = Waiting::until(Instant::now() + wait);
        match session.introduce(&waiting) {
            Ok(life) => {
                session.begin(life);
                session.has_opened()?;
            }
            Err(problem) if session.greeted.load(Ordering::Acquire) => {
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
    pub fn open_later(
        view: Arc<ViewWatch>,
        set: SetIndex,
        mounted: Mounted,
    ) -> Result<Arc<Session>, String> {
        let session = Session::unopened(view, set, mounted);
        session.open_in_background()?;
        Ok(session)
    }

    fn unopened(view: Arc<ViewWatch>, set: SetIndex, mounted: Mounted) -> Arc<Session> {
        let holdings = Arc::new(Holdings::of(set, mounted.held.clone()));
        Arc::new(Session {
            view,
            set,
            route: Route::default(),
            mounted,
            life: Mutex::new(Arc::new(Life::new(LifeNumber::default()))),
            renewal: Mutex::new(()),
            on_lost_locks: OnceLock::new(),
            idle: Mutex::default(),
            holdings,
            caches: PageCaches::default(),
            closing: AtomicBool::new(false),
            closed: Mutex::new(false),
            opened: AtomicBool::new(false),
            greeted: AtomicBool::new(false),
            alone: AtomicBool::new(false),
            not_allowed: AtomicBool::new(false),
        })
    }

    fn open_in_background(self: &Arc<Self>) -> Result<(), String> {
        let weak = Arc::downgrade(self);
        std::thread::Builder::new()
            .name("opener".to_owned())
            .spawn(move || begin::open_later(&weak))
            .map(drop)
            .map_err(|error| format!("cannot spawn a thread: {error}"))
    }

    fn has_opened(self: &Arc<Self>) -> Result<(), String> {
        keeper::start(self).map_err(|error| format!("cannot spawn a thread: {error}"))?;
        self.opened.store(true, Ordering::Release);
        self.route.wake();
        Ok(())
    }

    /// Returns whether the session has been opened at the primary.
    pub fn is_open(&self) -> bool {
        self.opened.load(Ordering::Acquire)
    }

    /// Returns whether no primary of the replica set has replied for longer than a failover takes.
    /// A set that denies access to this client is not down, because applications must get EACCES.
    pub fn is_down(&self) -> bool {
        Duration::from_millis(self.route.silent_ms()) >= DOWN_AFTER
    }

    /// Registers a callback that receives the files whose locks were lost when the session was
    /// fenced. It runs before the session's next incarnation opens, so it must not wait for a reply
    /// on this session. Only the first registered callback is used.
    pub fn when_locks_are_lost(&self, tell: impl Fn(&[Gfid]) + Send + Sync + 'static) {
        let _ = self.on_lost_locks.set(OnLostLocks(Box::new(tell)));
    }

    /// Returns the open files and locks that this session holds at the primary.
    pub fn holdings(&self) -> &Arc<Holdings> {
        &self.holdings
    }

    /// Returns how many times the replica set may have lost unsynced writes. The next fsync after
    /// each loss must report it once.
    pub fn losses(&self) -> Losses {
        Losses {
            set: self.set,
            count: self.caches.losses(),
        }
    }

    /// Returns whether this was the only client with a session on the replica set at the primary's
    /// last reply.
    pub fn is_alone(&self) -> bool {
        self.alone.load(Ordering::Relaxed)
    }

    /// Waits until the session is open and returns its wire id, which may be passed to another
    /// replica set.
    ///
    /// # Errors
    /// While the session is not open: [`FsError::SetDown`] and the errors of
    /// [`Session::may_go_on`].
    pub fn wire_id(&self, waiting: &Waiting) -> Result<u64, FsError> {
        while !self.is_open() {
            self.may_go_on(waiting)?;
            if self.is_down() {
                return Err(FsError::SetDown);
            }
            self.route.sleep(OPEN_TICK);
        }
        Ok(self.life().id())
    }

    /// Returns the number of the session's current incarnation, which increases each time the
    /// session is fenced and reopened.
    pub fn life_number(&self) -> LifeNumber {
        self.life().number()
    }

    /// Closes the session, which releases its locks and open files. Pending and later calls fail
    /// with ENOTCONN. Concurrent callers all block until the session is closed.
    pub fn close(&self) {
        let mut closed = self.closed.lock().unwrap_or_else(PoisonError::into_inner);
        if std::mem::replace(&mut *closed, true) {
            return;
        }
        let call = Call::new(Caller::default(), vec![session_close()], Effect::Repeatable);
        let waiting = Waiting::until(Instant::now() + CLOSE_WAIT);
        if let Err(error) = self.call_while(call, &waiting) {
            tracing::info!("cannot notify the primary that the session is closed: {error}");
        }
        self.closing.store(true, Ordering::Release);
        self.route.wake();
    }

    fn begin(&self, life: Arc<Life>) {
        *self.life.lock().unwrap_or_else(PoisonError::into_inner) = life;
    }

    fn life(&self) -> Arc<Life> {
        self.life
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Returns the replica set from the latest registry view, and updates the cached primary from
    /// it.
    fn set_now(&self) -> Result<Arc<SetView>, FsError> {
        let set = self.set_seen().ok_or(FsError::NotConnected)?;
        self.route.learn(set.primary, &set.epoch);
        Ok(set)
    }

    fn set_seen(&self) -> Option<Arc<SetView>> {
        self.view.set(self.set)
    }

    /// Checks whether a blocked request should keep waiting; `Ok` means that it should.
    ///
    /// # Errors
    /// The errors of [`Waiting::check`]; [`FsError::NotConnected`] if the session is closing;
    /// [`FsError::SetDown`] if the replica set is down and `waiting` does not wait for such a set.
    pub fn may_go_on(&self, waiting: &Waiting) -> Result<(), FsError> {
        if self.closing.load(Ordering::Acquire) {
            return Err(FsError::NotConnected);
        }
        if waiting.ends_when_down() && self.is_down() {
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
    use mortar_proto::data::{SessionClose, op};
    Op {
        op: Some(op::Op::SessionClose(SessionClose {})),
    }
}
