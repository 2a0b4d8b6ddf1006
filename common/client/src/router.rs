//! Routes a client's operations to the replica sets of a volume. The session with each set is
//! opened on first use.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mortar_common::latency::Latencies;
use mortar_common::placement::{Layout, SetIndex};
use mortar_common::{FsError, Gfid};
use mortar_proto::control::RootNames;
use mortar_proto::registry::Quota;
use mortar_sys::{HashMap, RwLock};

use crate::session::open_state::OpenTable;
use crate::session::{INITIAL_OPEN_TIMEOUT, MountInfo, Session};
use crate::view::{Feature, ViewWatch, Volume};

/// How long a mount of a multi-set volume waits for one replica set before it tries the next.
const PER_SET_OPEN_TIMEOUT: Duration = Duration::from_secs(6);

/// Maximum number of cached locations of migrated files. The cache is cleared when it is full;
/// later lookups refill it.
const MIGRATED_MAX: usize = 1 << 16;

/// How often changes look for sessions that are in doubt, while there are none.
const DOUBT_CHECK_MS: u64 = 100;

/// Holds a client's sessions, one per replica set, and maps objects to them.
#[derive(Debug)]
pub struct Router {
    view: Arc<ViewWatch>,
    mount: MountInfo,
    /// The lock is not held while waiting for a session.
    sessions: RwLock<BTreeMap<SetIndex, Arc<Session>>>,
    /// The entry of `sessions` for the first replica set, once it has been asked for. Lets readers
    /// skip the lock. No entry is removed or replaced after [`Router::open`].
    first_session: OnceLock<Arc<Session>>,
    on_session: OnceLock<OnSession>,
    closed: AtomicBool,
    /// Cached locations of files that are not in the replica set that the layout assigns.
    migrated: RwLock<HashMap<Gfid, SetIndex>>,
    /// Whether `migrated` has ever had an entry. Lets readers skip the lock.
    has_migrated: AtomicBool,
    /// No session counts as in doubt before this time.
    undoubted_until_ms: AtomicU64,
}

struct OnSession(Box<SessionCallback>);

/// Callback that is invoked once for each session.
type SessionCallback = dyn Fn(&Arc<Session>) -> std::io::Result<()> + Send + Sync;

impl fmt::Debug for OnSession {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OnSession")
    }
}

impl Router {
    /// Creates a router, which directs a mount's operations to the volume's replica sets. It has
    /// only the sessions of a previous client process of this mount. The others are opened on first
    /// use.
    pub fn new(view: Arc<ViewWatch>, mount: MountInfo) -> Router {
        Router {
            sessions: RwLock::new(Session::inherit(&view, &mount)),
            view,
            mount,
            first_session: OnceLock::new(),
            on_session: OnceLock::new(),
            closed: AtomicBool::new(false),
            migrated: RwLock::default(),
            has_migrated: AtomicBool::new(false),
            undoubted_until_ms: AtomicU64::new(0),
        }
    }

    /// Creates a router and opens the session with the replica set that holds the root directory.
    /// If that set is down, opens a session with another set of the volume instead.
    ///
    /// # Errors
    /// Same as [`Session::open_within`].
    pub fn open(view: Arc<ViewWatch>, mount: MountInfo) -> Result<Arc<Router>, String> {
        let router = Router::new(view, mount);
        let root = router.home_of(Gfid::ROOT);
        let sets = router.sets();
        if sets.len() < 2 {
            router.open_session(root, INITIAL_OPEN_TIMEOUT)?;
            return Ok(Arc::new(router));
        }
        let until = mortar_sys::now() + INITIAL_OPEN_TIMEOUT;
        while let Err(problem) = router.open_session(root, PER_SET_OPEN_TIMEOUT) {
            let mut others = sets.iter().copied().filter(|set| *set != root);
            if others.any(|set| router.open_session(set, PER_SET_OPEN_TIMEOUT).is_ok()) {
                tracing::warn!(
                    "mounting although the replica set that holds the root directory is down: \
                     {problem}"
                );
                break;
            }
            if mortar_sys::now() > until {
                return Err(problem);
            }
        }
        Ok(Arc::new(router))
    }

    fn open_session(&self, set: SetIndex, wait: Duration) -> Result<(), String> {
        let view = self.view.clone();
        let mount = self.mount.clone();
        let session = Session::open_within(wait, view, set, mount)?;
        let mut sessions = self.sessions.write();
        sessions.insert(set, session);
        crate::connection::record_mount();
        Ok(())
    }

    /// Returns whether root squashing (mapping root to the user `nobody`) applies to this mount by
    /// the volume option `server.root-squash`.
    pub fn squashes_root(&self) -> bool {
        self.view.squashes_root()
    }

    /// Returns the id of the volume's pool.
    pub fn pool(&self) -> u64 {
        self.view.pool()
    }

    /// Returns whether the volume option `features.read-only` is on.
    pub fn is_read_only(&self) -> bool {
        self.view.uses(Feature::ReadOnly)
    }

    /// Returns whether new connections use TLS.
    pub fn uses_tls(&self) -> bool {
        !self.view.dialer().is_plaintext()
    }

    /// Returns the peer that last sent the cluster configuration.
    pub fn followed_peer(&self) -> Option<crate::view::Host> {
        self.view.followed()
    }

    /// Returns the snapshots that may be read, oldest first. That includes the deleted ones that
    /// linger for their readers.
    pub fn snapshots(&self) -> Arc<[mortar_proto::registry::Snapshot]> {
        match self.view.current().0 {
            Volume::Present(volume) => volume.snapshots.clone(),
            Volume::Absent => Arc::default(),
        }
    }

    /// Returns whether directories have a `.snaps`.
    pub fn shows_snapshots(&self) -> bool {
        self.view
            .volume_using(Feature::Snapshots)
            .is_some_and(|volume| {
                volume.shows_snapshots && volume.snapshots.iter().any(|it| it.round.is_none())
            })
    }

    /// Returns the snapshot that a geo-replication secondary shows as its root directory, or `None`
    /// if the volume shows no such snapshot.
    pub fn shown_round(&self) -> Option<mortar_proto::registry::FolderId> {
        let volume = self.view.volume_using(Feature::Snapshots)?;
        let id = volume.shown_round?;
        volume
            .snapshots
            .iter()
            .rfind(|it| it.id == id)
            .map(|it| it.folder())
    }

    /// Returns the volume's open era, a counter that rises whenever a snapshot restore or a
    /// demotion to a secondary invalidates open files.
    pub fn open_era(&self) -> u32 {
        let volume = self.view.volume_using(Feature::OpenEras);
        volume.map_or(0, |it| it.current_era)
    }

    /// Returns whether an open of `file` has been invalidated by a snapshot restore or by the
    /// volume's demotion to a secondary. `era` is the value of `open_era` at the time of the open,
    /// and `project` the file's quota project at that time.
    pub fn has_open_ended(&self, file: Gfid, era: u32, project: mortar_common::ProjectId) -> bool {
        let Some(volume) = self.view.volume_using(Feature::OpenEras) else {
            return false;
        };
        // The restore of a directory itself ends the opens that the primaries know. The others get
        // registered again. Quotas may have changed before the restore, or after it.
        let is_restored = |now| {
            [project, now]
                .iter()
                .any(|it| volume.project_eras.get(&it.0) > Some(&era))
        };
        era < volume.open_era
            || era < volume.current_era
                && self.open_table().reopened_in(file).is_some_and(is_restored)
    }

    /// Returns whether quotas are enabled.
    pub fn has_quotas(&self) -> bool {
        self.view.uses(Feature::Quotas)
    }

    /// Returns the quota to whose directory this client is confined.
    pub fn confinement(&self) -> Option<Quota> {
        let Volume::Present(volume) = self.view.current().0 else {
            return None;
        };
        let quotas = volume.quotas.as_ref()?;
        quotas.projects.get(&quotas.confined_to).cloned()
    }

    /// Returns the mount's operation latency histograms, as seen by applications.
    pub fn latencies(&self) -> &Latencies {
        &self.mount.latencies
    }

    /// Returns the table of open files and locks that the mount holds at the primaries.
    pub fn open_table(&self) -> &OpenTable {
        &self.mount.open_table
    }

    /// Caches which replica set stores the object `gfid`, so that requests for a migrated file go
    /// to its new set. `home` is the location from a server's reply: the set index plus 1, or 0 if
    /// the object is where the volume's layout places it.
    ///
    /// Ignores directories that exist in every set, such as the root. Empties the cache when it is
    /// full.
    pub fn cache_home(&self, gfid: Gfid, home: u32) {
        let home = SetIndex::from_home(home);
        if gfid.is_in_every_set() || self.migrated_to(gfid) == home {
            return;
        }
        self.has_migrated.store(true, Ordering::Release);
        let mut migrated = self.migrated.write();
        if migrated.len() >= MIGRATED_MAX {
            migrated.clear();
        }
        match home {
            Some(home) => migrated.insert(gfid, home),
            None => migrated.remove(&gfid),
        };
    }

    /// Returns the replica set to which the file `gfid` has migrated, according to this client's
    /// cache. Returns `None` if no location is cached; the volume's layout then determines the set.
    pub fn migrated_to(&self, gfid: Gfid) -> Option<SetIndex> {
        if !self.has_migrated.load(Ordering::Acquire) {
            return None;
        }
        let migrated = self.migrated.read();
        migrated.get(&gfid).copied()
    }

    /// Returns the replica set that the volume's layout assigns to `gfid`, ignoring migrations.
    /// Returns the first set if the volume no longer exists.
    pub fn home_of(&self, gfid: Gfid) -> SetIndex {
        // A volume that was never distributed has only the first set.
        let volume = self.view.volume_using(Feature::Distribution);
        volume.map_or(SetIndex::default(), |it| it.layout.home_of(gfid))
    }

    /// Returns the session with the replica set that the cache or else the layout assigns to
    /// `gfid`, creating the session if needed.
    ///
    /// # Errors
    /// [`FsError::Io`] if no thread can be spawned for a new session; [`FsError::NotConnected`] if
    /// a new session is needed after the router was closed.
    pub fn session_of(&self, gfid: Gfid) -> Result<Arc<Session>, FsError> {
        self.session_with(self.migrated_to(gfid).unwrap_or_else(|| self.home_of(gfid)))
    }

    /// Returns the session with replica set `set`. A missing session is created and opens in the
    /// background.
    ///
    /// # Errors
    /// Same as [`Router::session_of`].
    pub fn session_with(&self, set: SetIndex) -> Result<Arc<Session>, FsError> {
        if let Some(session) = self.existing_session(set) {
            return Ok(session);
        }
        // The new set may have replaced all others during an outage.
        self.sessions()
            .iter()
            .for_each(|it| it.report_last_outage());
        let mut sessions = self.sessions.write();
        if let Some(session) = sessions.get(&set) {
            return Ok(session.clone());
        }
        if self.closed.load(Ordering::Acquire) {
            return Err(FsError::NotConnected);
        }
        let opened = Session::open_deferred(self.view.clone(), set, self.mount.clone());
        let opened = opened.and_then(|session| {
            let notified = self.on_session.get().map_or(Ok(()), |on| (on.0)(&session));
            notified
                .map(|()| session)
                .map_err(|error| format!("cannot spawn the session's background thread: {error}"))
        });
        let session = opened.map_err(|problem| {
            tracing::error!(
                "cannot open a session with replica set {}: {problem}",
                set.0
            );
            FsError::Io
        })?;
        sessions.insert(set, session.clone());
        Ok(session)
    }

    /// Invokes `callback` for every existing session and registers it for all future sessions. If a
    /// callback is already registered, `callback` is dropped and the earlier one is invoked
    /// instead.
    ///
    /// # Errors
    /// Returns the first error of the callback.
    pub fn on_each_session(
        &self,
        callback: impl Fn(&Arc<Session>) -> std::io::Result<()> + Send + Sync + 'static,
    ) -> std::io::Result<()> {
        let existing = self.sessions();
        let callback = self
            .on_session
            .get_or_init(|| OnSession(Box::new(callback)));
        existing
            .iter()
            .try_for_each(|session| (callback.0)(session))
    }

    /// Returns the holders of the locks whose sessions are in doubt. See [`Session::is_in_doubt`].
    pub fn lock_holders_in_doubt(&self) -> Vec<mortar_proto::mount::Holder> {
        let now_ms = mortar_sys::now_ms();
        if now_ms < self.undoubted_until_ms.load(Ordering::Acquire) {
            return Vec::new();
        }
        let sessions = self.sessions();
        let sets = Vec::from_iter(
            sessions
                .iter()
                .filter(|it| it.is_in_doubt())
                .map(|it| it.set()),
        );
        let holders = match sets.is_empty() {
            true => Vec::new(),
            false => self.mount.open_table.lock_holders_in(&sets),
        };
        if holders.is_empty() {
            self.undoubted_until_ms
                .store(now_ms + DOUBT_CHECK_MS, Ordering::Release);
        }
        holders
    }

    /// Returns all sessions created so far.
    pub fn sessions(&self) -> Vec<Arc<Session>> {
        let sessions = self.sessions.read();
        sessions.values().cloned().collect()
    }

    /// Returns whether the volume has only ever had its first replica set, and this mount has never
    /// had a file open in another. Takes no lock.
    pub fn uses_only_first_set(&self) -> bool {
        !self.view.uses(Feature::Distribution) && self.open_table().uses_only_first_set()
    }

    /// Returns the volume's layout, or `None` if the volume never had several replica sets or no
    /// longer exists.
    pub fn layout(&self) -> Option<Layout> {
        let volume = self.view.volume_using(Feature::Distribution)?;
        volume.is_distributed.then(|| volume.layout.clone())
    }

    /// Fetches a cached listing of the volume's root directory from the servers, for use while the
    /// replica set that holds the root is down. Returns `None` if no listing is available. See
    /// [`ViewWatch::root_entries`].
    pub fn root_entries(&self) -> Option<RootNames> {
        self.view.root_entries()
    }

    /// Formats the location of `path` in the bricks of `set`. See [`ViewWatch::path_info`].
    pub fn path_info(&self, set: SetIndex, path: &str) -> Option<String> {
        self.view.path_info(set, path)
    }

    /// Returns the volume's replica sets, or none if the volume no longer exists.
    pub fn sets(&self) -> Vec<SetIndex> {
        self.view.sets()
    }

    /// Closes all sessions and prevents new ones from being created. Blocks until all are closed.
    /// They are closed in parallel, because each may wait for its primary.
    pub fn close(&self) {
        self.closed.store(true, Ordering::Release);
        std::thread::scope(|scope| {
            for session in self.sessions() {
                scope.spawn(move || session.close());
            }
        });
    }

    /// Returns the session with `set`, if there is one.
    pub fn existing_session(&self, set: SetIndex) -> Option<Arc<Session>> {
        let is_first = set == SetIndex::default();
        if is_first && let Some(session) = self.first_session.get() {
            return Some(session.clone());
        }
        let session = self.sessions.read().get(&set).cloned()?;
        if is_first {
            self.first_session.get_or_init(|| session.clone());
        }
        Some(session)
    }
}
