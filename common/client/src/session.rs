//! A client's session with a replica set: requests go out in numbered slots and are sent again,
//! under the same number, until they are answered. A lost brick is a pause, never an error.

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

/// A mount waits this long for a brick that serves.
pub const FIRST_SERVICE_WAIT: Duration = Duration::from_secs(20);
/// A set whose primary is silent for so long is down.
const DOWN_AFTER: Duration = Duration::from_secs(5);
/// How often what waits for the session to open looks whether it has.
const OPEN_TICK: Duration = Duration::from_millis(50);
/// One attempt to open the session later on lasts this long.
const OPEN_AGAIN: Duration = Duration::from_secs(60);
/// An unmount waits this long for the primary to take the session's end.
const CLOSE_WAIT: Duration = Duration::from_secs(2);

/// What the sessions of a mount have in common.
#[derive(Clone, Debug)]
pub struct Mounted {
    /// This host's name.
    pub host: String,
    /// Where the volume is mounted.
    pub mount_point: String,
    /// How long a request waits for a lost brick before it fails; `None` = as the volume says.
    pub io_timeout: Option<Duration>,
    /// What they hold at the primaries.
    pub held: Arc<Table>,
    /// How long programs have waited for the mount.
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
    /// Held by the thread that opens a new life after the old one was fenced.
    renewal: Mutex<()>,
    /// Told of files whose locks are lost.
    on_lost_locks: OnceLock<OnLostLocks>,
    idle: Mutex<Vec<Idle>>,
    holdings: Arc<Holdings>,
    caches: PageCaches,
    closing: AtomicBool,
    /// Whether the primary was told; held while it is.
    closed: Mutex<bool>,
    /// The primary knows this session. Until then calls wait.
    opened: AtomicBool,
    /// A brick of the set took this client's connection, whether it serves or not.
    greeted: AtomicBool,
    /// No other client had a session when the primary last answered.
    alone: AtomicBool,
    /// The log says that this client may not mount the volume any more.
    not_allowed: AtomicBool,
}

/// How often a replica set may have lost what was not synced.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Losses {
    /// The set.
    pub set: SetIndex,
    /// The number of times.
    pub count: u64,
}

struct OnLostLocks(Box<LostLocks>);

/// Called with the files whose locks are lost.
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
    /// As [`Session::open_within`], for as long as a mount waits.
    ///
    /// # Errors
    /// Those of [`Session::open_within`].
    pub fn open(
        view: Arc<ViewWatch>,
        set: SetIndex,
        mounted: Mounted,
    ) -> Result<Arc<Session>, String> {
        Session::open_within(FIRST_SERVICE_WAIT, view, set, mounted)
    }

    /// Opens a session at the primary of a set of the volume that `view` follows. When a brick is
    /// there and none may serve yet, the session opens later, and calls wait for that.
    ///
    /// # Errors
    /// In words, when there is no brick within this time that takes this client.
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
                    "no brick may serve yet: whoever uses the mount waits ({problem})"
                );
                session.open_in_background()?;
            }
            Err(problem) => return Err(problem),
        }
        Ok(session)
    }

    /// The same without waiting: the session opens as soon as a brick serves, and calls wait for that.
    ///
    /// # Errors
    /// In words, when no thread can be started.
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
            .map_err(|error| format!("cannot start a thread: {error}"))
    }

    fn has_opened(self: &Arc<Self>) -> Result<(), String> {
        keeper::start(self).map_err(|error| format!("cannot start a thread: {error}"))?;
        self.opened.store(true, Ordering::Release);
        self.route.wake();
        Ok(())
    }

    /// Whether the primary knows this session.
    pub fn is_open(&self) -> bool {
        self.opened.load(Ordering::Acquire)
    }

    /// Whether no primary of the set has answered for longer than it takes another copy to become one. A set that
    /// refuses this client is not down: programs are to get EACCES.
    pub fn is_down(&self) -> bool {
        Duration::from_millis(self.route.silent_ms()) >= DOWN_AFTER
    }

    /// Has `tell` called with the files whose locks are lost, before the next life of the session
    /// begins. It must not wait for an answer of this session. Only the first one set is called.
    pub fn when_locks_are_lost(&self, tell: impl Fn(&[Gfid]) + Send + Sync + 'static) {
        let _ = self.on_lost_locks.set(OnLostLocks(Box::new(tell)));
    }

    /// What this session holds at the primary: opens and locks.
    pub fn holdings(&self) -> &Arc<Holdings> {
        &self.holdings
    }

    /// How often what was written to this set and not synced may have been lost: whoever syncs it afterwards is
    /// to be told once.
    pub fn losses(&self) -> Losses {
        Losses {
            set: self.set,
            count: self.caches.losses(),
        }
    }

    /// Whether no other client had a session with the set when its primary last answered.
    pub fn is_alone(&self) -> bool {
        self.alone.load(Ordering::Relaxed)
    }

    /// The session's id on the wire, which another replica set may be told.
    ///
    /// # Errors
    /// [`FsError::SetDown`], and those of [`Session::may_go_on`], while it is not open.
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

    /// The life that a call made now begins in.
    pub fn life_number(&self) -> LifeNumber {
        self.life().number()
    }

    /// Ends the session: its locks and opens go. Later calls fail with ENOTCONN, and so do those
    /// that wait. Returns when it has ended, whoever was first to say so.
    pub fn close(&self) {
        let mut closed = self.closed.lock().unwrap_or_else(PoisonError::into_inner);
        if std::mem::replace(&mut *closed, true) {
            return;
        }
        let call = Call::new(Caller::default(), vec![session_close()], Effect::Repeatable);
        let waiting = Waiting::until(Instant::now() + CLOSE_WAIT);
        if let Err(error) = self.call_while(call, &waiting) {
            tracing::info!("the session's end did not reach the primary: {error}");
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

    /// The set as the newest view has it.
    fn set_now(&self) -> Result<Arc<SetView>, FsError> {
        let set = self.set_seen().ok_or(FsError::NotConnected)?;
        self.route.learn(set.primary, &set.epoch);
        Ok(set)
    }

    fn set_seen(&self) -> Option<Arc<SetView>> {
        self.view.set(self.set)
    }

    /// Whether what waits is to go on waiting.
    ///
    /// # Errors
    /// As [`Waiting::check`]; [`FsError::NotConnected`] when the mount ends; [`FsError::SetDown`] when that is
    /// to end it.
    pub fn may_go_on(&self, waiting: &Waiting) -> Result<(), FsError> {
        if self.closing.load(Ordering::Acquire) {
            return Err(FsError::NotConnected);
        }
        if waiting.ends_when_down() && self.is_down() {
            return Err(FsError::SetDown);
        }
        waiting.check()
    }

    /// Whether the mount is ending.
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
