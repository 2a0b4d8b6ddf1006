//! The file system layer, grouped by subject. It uses no type of the kernel
//! interface, so [`crate::kernel`] could be replaced by another request loop.
//!
//! Each method takes the arguments of a FUSE request and returns the result. Objects in a server
//! reply are entered into the inode table before the method returns, so the kernel never receives
//! attributes older than those it has.
//!
//! [`Fs`] itself has the FUSE operations, and sends the requests. Each other feature keeps its
//! state in a type whose fields are private to its module. If it also needs the rest of the file
//! system, its methods are on a handle that borrows `Fs`, such as the result of `Fs::homes`.

mod callbacks;
mod change_log;
mod coherence;
pub(crate) mod credentials;
mod distribution;
mod file_io;
mod locking;
mod losses;
mod metadata;
mod page_cache;
mod restart;
mod snapshots;

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use mortar_client::router::Router;
use mortar_client::session::{Call, CallReply, Idempotency, Session, WaitPolicy};
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Caller, GetAttr, Object, Op, Result as OpResult, op};
use mortar_proto::routing_target;

use crate::cache::{Attrs, Inodes, KernelNames, NodeId, XattrCache};
use crate::options::{ListingAttributes, PageCache, RootSquash, WriteBehind};
use change_log::ChangeLogger;
use coherence::invalidations::{Invalidation, InvalidationQueue};
use coherence::listing_cache::ListingCache;
use file_io::handles::{File, Handles};
use locking::lock_fence::{LockFence, NeededLocks};
use locking::takeovers::{Takeovers, UntilTakeover};

pub use coherence::invalidations;
pub use coherence::recalls::{RecallNotifier, Recalls};
pub use coherence::syscall_retries::SyscallRetries;
use credentials::is_unprivileged;
pub use file_io::open::{InvalidateOnOpen, OpenArgs, OpenOutcome, PageCacheMode};
pub use file_io::range_ops::{RangeOutcome, page_bytes};
pub use file_io::read_write::{
    READ_BYTES_MAX, ReadOutcome, ReadTarget, StalePages, WriteFlags, WriteOutcome,
};
pub use file_io::write_behind::BufferFlusher;
pub use locking::lock::{Interrupt, LockCallback, LockRange, LockRequest, LockWait};
pub use locking::pending_releases::PendingReleases;
pub use losses::LOSS_XATTR;
pub use metadata::attr::{AttrChange, TimeChange};
pub use metadata::create::NewNode;
pub use metadata::dir::{AddOutcome, DirSink, ListedEntry, ListingDetail};
pub use metadata::unlink_rename::RenameHow;
pub use metadata::xattr::XattrReply;
pub use page_cache::CachedPages;
pub(crate) use page_cache::reader_progress::is_runnable;
pub use restart::replay::{InFlight, Progress};
pub use restart::{Succession, blame};

/// Maximum number of times that one request is resent to follow a file that migrates between
/// replica sets.
const MIGRATIONS_FOLLOWED_MAX: u32 = 8;

/// How long an unmount waits for buffered and logged changes.
pub(crate) const UNMOUNT_FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of a file system operation.
pub type FsResult<T> = Result<T, FsError>;

/// The mount options that affect the file system layer.
#[derive(Clone, Debug)]
pub struct Settings {
    /// TTL of cached attributes.
    pub attribute_timeout: Duration,
    /// TTL of cached dentries.
    pub entry_timeout: Duration,
    /// How long a cached directory listing may be served again without attributes. The kernel then
    /// still has them from the previous listing.
    pub listing_timeout: Duration,
    /// TTL of negative dentries.
    pub negative_timeout: Duration,
    /// Whether the kernel's page cache is used.
    pub page_cache: PageCache,
    /// Whether directory listings include attributes.
    pub listing: ListingAttributes,
    /// Number of inodes above which the kernel is asked to evict some.
    pub inode_limit: usize,
    /// Whether this host's root user is mapped to `nobody`.
    pub root_squash: RootSquash,
    /// Whether writes may be buffered.
    pub write_behind: WriteBehind,
    /// The outage after which another host may have replaced this mount's programs.
    pub takeover_after: Option<Duration>,
}

/// A directory entry as returned to the kernel.
#[derive(Clone, Copy, Debug)]
pub struct Entry {
    /// The FUSE node ID of the inode.
    pub node: NodeId,
    /// The attributes of the inode.
    pub attrs: Attrs,
    /// TTL of the dentry.
    pub entry_timeout: Duration,
    /// TTL of the attributes.
    pub attr_timeout: Duration,
}

/// The file system state of one mount.
#[derive(Debug)]
pub struct Fs {
    router: Arc<Router>,
    settings: Settings,
    inodes: Inodes,
    names: mortar_sys::Mutex<KernelNames>,
    xattrs: XattrCache,
    handles: Handles,
    unsynced: file_io::data_losses::UnsyncedChanges,
    write_buffers: file_io::write_behind::WriteBuffers,
    listings: ListingCache,
    change_logs: change_log::ChangeLogs,
    unsent: restart::unsent::UnsentChanges,
    losses: losses::Losses,
    small_files: file_io::small_files::SmallFiles,
    invalidations: Arc<InvalidationQueue>,
    /// Dentries have their own queue, because a lookup that holds a directory's lock may wait for
    /// `invalidations`.
    dentry_invalidations: Arc<InvalidationQueue>,
    page_cache_support: page_cache::PageCacheSupport,
    predecessor: restart::Predecessor,
    recalls: Recalls,
    retries: Arc<SyscallRetries>,
    placeholders: distribution::dangling_pointers::Placeholders,
    lock_requests: locking::LockRequests,
    callers: locking::service_locks::Callers,
    takeovers: Takeovers,
    pending_releases: Arc<PendingReleases>,
    placement: distribution::placement::PlacementState,
    statfs_cache: metadata::statfs::StatfsCache,
    root_fallback: distribution::root_fallback::RootFallback,
    snapshot_inodes: snapshots::SnapshotInodes,
}

impl Fs {
    /// Creates the file system for a mount of `subdir`, given as path components below the volume's
    /// root directory (empty = the whole volume), and starts its background threads.
    ///
    /// # Errors
    /// A message for the user if the directory cannot be looked up or a thread cannot be started.
    pub fn new(
        router: Arc<Router>,
        settings: Settings,
        subdir: &[Vec<u8>],
    ) -> Result<Arc<Fs>, String> {
        // The root directory's gfid is fixed, so it can be mounted before any brick is serving.
        let with_root = router.session_of(Gfid::ROOT);
        let root_names = distribution::root_fallback::RootFallback::default();
        if let Some(round) = router.shown_round() {
            let root = snapshots::resolve_in_round(&router, round, subdir)
                .map_err(|error| format!("cannot look up the subdirectory to mount: {error}"))?;
            let fs = Fs::with_root(router, settings, root, root_names);
            return fs.serve_sessions().map(|()| fs);
        }
        let found = if with_root.is_ok_and(|session| session.is_open())
            || router.confinement().is_some()
            || !subdir.is_empty() && router.root_entries().is_some()
        {
            Some(metadata::mount_root::resolve_mount_root(
                &router,
                &root_names,
                subdir,
            )?)
        } else if subdir.is_empty() {
            None
        } else {
            return Err(
                "cannot look up the subdirectory to mount: no brick that stores the volume's \
                 root directory is serving yet; try again"
                    .to_owned(),
            );
        };
        let root = found.as_ref().map_or(Gfid::ROOT, |(root, ..)| *root);
        let fs = Fs::with_root(router, settings, root, root_names);
        if let Some((_, object, sent_at)) = &found
            && !object.elsewhere
        {
            fs.inodes.update_attrs(object, *sent_at);
        }
        fs.serve_sessions().map(|()| fs)
    }

    fn with_root(
        router: Arc<Router>,
        settings: Settings,
        root: Gfid,
        root_names: distribution::root_fallback::RootFallback,
    ) -> Arc<Fs> {
        let store = router.open_table().store();
        let inodes = Inodes::new(root, settings.attribute_timeout, store);
        let mut names = KernelNames::new(settings.entry_timeout, store);
        if settings.write_behind == crate::options::WriteBehind::Full {
            names.track_all_files();
        }
        Arc::new(Fs {
            predecessor: Default::default(),
            router,
            names: mortar_sys::Mutex::new(names),
            settings,
            inodes,
            xattrs: XattrCache::default(),
            handles: Handles::new(store),
            unsynced: file_io::data_losses::UnsyncedChanges::new(store),
            write_buffers: Default::default(),
            listings: ListingCache::default(),
            change_logs: Default::default(),
            unsent: restart::unsent::UnsentChanges::new(store),
            losses: Default::default(),
            small_files: Default::default(),
            invalidations: InvalidationQueue::new(store),
            dentry_invalidations: InvalidationQueue::new(store),
            page_cache_support: Default::default(),
            recalls: Recalls::default(),
            retries: Arc::default(),
            placeholders: distribution::dangling_pointers::Placeholders::default(),
            lock_requests: Default::default(),
            callers: locking::service_locks::Callers::default(),
            takeovers: Takeovers::inherit(store),
            pending_releases: Arc::default(),
            placement: distribution::placement::PlacementState::default(),
            statfs_cache: metadata::statfs::StatfsCache::default(),
            root_fallback: root_names,
            snapshot_inodes: snapshots::SnapshotInodes::inherit(store),
        })
    }

    /// Registers the callbacks through which `fs` learns that `session` has lost locks or timed
    /// out. They invalidate the affected caches, and fence applications that another host may have
    /// replaced.
    fn watch_losses(fs: &std::sync::Weak<Self>, session: &Session) {
        let of_locks = fs.clone();
        session.set_lost_locks_callback(move |files| {
            if let Some(fs) = of_locks.upgrade() {
                // Called for every lost session, even one that held no locks.
                fs.retries.session_lost();
                fs.invalidate_after_lock_loss(files);
            }
        });
        if fs
            .upgrade()
            .is_none_or(|it| it.settings.takeover_after.is_none())
        {
            return;
        }
        let of_timeouts = fs.clone();
        session.set_timeout_callback(move |outage| {
            if let Some(fs) = of_timeouts.upgrade() {
                fs.takeover_fence().fence_after_outage(outage);
            }
        });
    }

    /// Starts the background work of each present and future session.
    fn serve_sessions(self: &Arc<Self>) -> Result<(), String> {
        let weak = Arc::downgrade(self);
        let releases = self.pending_releases.clone();
        let started = self.router.on_each_session(move |session| {
            Fs::watch_losses(&weak, session);
            let releases = releases.clone();
            session.set_callback_handler(callbacks::MountCallbacks::new(releases, weak.clone()));
            weak.upgrade()
                .map_or(Ok(()), |it| ChangeLogger::start(&it, session))?;
            file_io::deferred_release::spawn_release_thread(&weak, session)
        });
        started.map_err(|error| format!("cannot start a background thread of the mount: {error}"))
    }

    /// Returns the queue of cache invalidations, which a dedicated thread sends to the kernel.
    pub fn invalidations(&self) -> &Arc<InvalidationQueue> {
        &self.invalidations
    }

    /// Returns the queue of dentry invalidations, which has its own thread, separate from that of
    /// the other invalidations.
    pub fn dentry_invalidations(&self) -> &Arc<InvalidationQueue> {
        &self.dentry_invalidations
    }

    /// Returns the tracker of FUSE RELEASE requests (last closes of open files) that are still
    /// being processed.
    pub fn pending_releases(&self) -> &Arc<PendingReleases> {
        &self.pending_releases
    }

    /// Returns the connection through which lease recalls reach the kernel.
    pub fn recalls(&self) -> &Recalls {
        &self.recalls
    }

    /// Returns the record of the system calls that the kernel may be retrying.
    pub fn retries(&self) -> &Arc<SyscallRetries> {
        &self.retries
    }

    /// Returns whether root is mapped to `nobody`, by a mount option or by the volume's setting.
    pub fn squashes_root(&self) -> bool {
        match self.settings.root_squash {
            RootSquash::Always => true,
            RootSquash::VolumeDefault => self.router.squashes_root(),
        }
    }

    /// Returns the router, which holds this mount's session with each replica set.
    pub fn router(&self) -> &Arc<Router> {
        &self.router
    }

    /// Stops the invalidation queue and closes all sessions. Call after the kernel has unmounted.
    pub fn stop(&self) {
        // A killed process may have left buffered writes. Their loss is logged.
        let _ = self.write_buffers.flush(None, |_| {
            WaitPolicy::until(mortar_sys::now() + UNMOUNT_FLUSH_TIMEOUT)
        });
        self.change_logger().stop(UNMOUNT_FLUSH_TIMEOUT);
        self.invalidations.stop();
        self.dentry_invalidations.stop();
        self.router.close();
    }

    /// Returns the session with the replica set that stores `gfid`.
    fn session_of(&self, gfid: Gfid) -> FsResult<Arc<Session>> {
        self.router.session_with(self.homes().home_of(gfid))
    }

    /// Sends `ops` in one request to the replica set that stores their objects, and updates the
    /// inode table from the reply. All operations must belong to one set. `effect` says whether a
    /// retry is safe. To protect data that was guarded by a lock, an `Overwrites` or
    /// `NonIdempotent` request fails with EIO if the calling process has lost a file lock.
    fn send_ops(
        &self,
        caller: Caller,
        ops: Vec<op::Op>,
        payload: &[u8],
        effect: Idempotency,
    ) -> FsResult<CallReply> {
        self.send_ops_for_files(&[], caller, ops, payload, effect)
    }

    /// Sends `ops` on behalf of the open `files` and updates the inode table from the reply. Fails
    /// with EIO if a lock taken through one of `files` was lost. A modification also fails if the
    /// calling process has lost any other lock.
    fn send_ops_for_files(
        &self,
        files: &[&File],
        caller: Caller,
        ops: Vec<op::Op>,
        payload: &[u8],
        effect: Idempotency,
    ) -> FsResult<CallReply> {
        let needs = NeededLocks::of(files, effect);
        self.send_ops_under_locks(needs, caller, ops, payload, effect)
    }

    /// Sends `ops` to the replica set that stores the first operation's object, unless the caller
    /// has lost a file lock that the request depends on (EIO). `needs` names those locks.
    ///
    /// If the first operation relies on a dentry cached by the kernel, revalidates the dentry
    /// first. Resends the request if the file has migrated to another set. Updates the client's
    /// caches from the reply.
    fn send_ops_under_locks(
        &self,
        needs: NeededLocks<'_>,
        caller: Caller,
        ops: Vec<op::Op>,
        payload: &[u8],
        effect: Idempotency,
    ) -> FsResult<CallReply> {
        let is_change = matches!(effect, Idempotency::Overwrites | Idempotency::NonIdempotent);
        let request = is_change.then(InFlight::current).flatten();
        if is_change && let Some(reply) = self.replayed_reply(caller) {
            return reply;
        }
        needs.check_handles(self)?;
        let fence = LockFence {
            fs: self,
            caller,
            needs,
        };
        let fence = UntilTakeover::new(fence, effect);
        // A batch of buffered writes would wait for itself.
        ops.iter()
            .take_while(|op| !matches!(op, op::Op::Update(_)))
            .try_for_each(|op| self.buffer_flusher().flush_before(caller, op))?;
        if let Some(file) = ops.first().and_then(mortar_proto::cached_dentry_target) {
            self.revalidate_dentries(caller, file)?;
        }
        let home = ops.first().and_then(routing_target).unwrap_or(Gfid::ROOT);
        // A release shares its request with an unlink, which must go to the directory's set.
        if !matches!(ops.first(), Some(op::Op::Release(_))) {
            self.homes().follow_reported_home(caller, home)?;
        }
        let allocates_space = matches!(
            ops.first(),
            Some(
                op::Op::Write(_) | op::Op::Update(_) | op::Op::Fallocate(_) | op::Op::CopyRange(_)
            )
        );
        match ops.first() {
            Some(op::Op::Fallocate(allocate)) => self.placement.count_written(allocate.len),
            _ if allocates_space => self.placement.count_written(payload.len() as u64),
            _ => {}
        }
        let ops: Vec<Op> = ops.into_iter().map(|op| Op { op: Some(op) }).collect();
        let is_stat = distribution::dangling_pointers::is_stat(&ops);
        let call = |ops| Call {
            payload,
            precondition: Some(&fence),
            journal: request.as_ref().map(|it| &it.journal),
            ..Call::new(caller, ops, effect)
        };
        let session = self.session_of(home)?;
        let mut reply = self
            .change_logger()
            .log_or_send(&session, call(ops), |it| {
                self.root_fallback.call(&self.router, &session, it)
            })?;
        for _ in 0..MIGRATIONS_FOLLOWED_MAX {
            if !self.homes().needs_resend(caller, &mut reply)? {
                break;
            }
            let ops = std::mem::take(&mut reply.ops);
            let session = self.session_of(home)?;
            reply = self
                .change_logger()
                .log_or_send(&session, call(ops), |it| session.call(it))?;
        }
        if is_change {
            self.loss_tracker().record_unsynced(&reply);
        }
        self.dangling_pointers()
            .rewrite_reply(home, is_stat, &mut reply);
        if allocates_space && reply.results.iter().any(|it| it.errno == libc::ENOSPC) {
            self.placer().mark_set_full(home);
        }
        self.record_objects(&reply);
        Ok(reply)
    }

    /// Caches the attributes and locations in `reply`.
    fn record_objects(&self, reply: &CallReply) {
        for object in reply.results.iter().flat_map(|result| &result.objects) {
            if let Some(gfid) = object.gfid.filter(|_| object.mode != 0) {
                self.router.cache_home(gfid, object.home);
            }
            if !object.elsewhere {
                self.inodes.update_attrs(object, reply.sent_at);
            }
        }
    }

    /// Fetches the attributes of `object` if the reply that named it lacks them, as happens when an
    /// object is stored in a different replica set than its directory entry. Returns the complete
    /// object and the time at which its attributes were requested. If nothing is missing, returns
    /// `object` and `sent_at` unchanged.
    #[inline]
    fn with_full_attrs(
        &self,
        caller: Caller,
        object: &Object,
        sent_at: Instant,
    ) -> FsResult<(Object, Instant)> {
        if !object.elsewhere {
            return Ok((*object, sent_at));
        }
        let get = GetAttr {
            gfid: object.gfid,
            ..Default::default()
        };
        let (result, _, sent_at) = self.read_op(caller, op::Op::Getattr(get))?;
        Ok((*target_object(&result)?, sent_at))
    }

    /// Sends one read-only operation to the replica set that stores its target. Returns its result,
    /// the reply payload and the send time. Fails if the request or the operation fails.
    fn read_op(&self, caller: Caller, op: op::Op) -> FsResult<(OpResult, Bytes, Instant)> {
        let mut reply = self.send_ops(caller, vec![op], &[], Idempotency::Read)?;
        Ok((reply.take(0)?, reply.payload, reply.sent_at))
    }

    /// Sends one modifying operation and returns its result and the send time, or the operation's
    /// error. `effect` says whether a retry is safe. If it is `Overwrites` or `NonIdempotent`, the
    /// request fails with EIO when the calling process has lost a file lock.
    #[inline]
    fn change_op(
        &self,
        caller: Caller,
        op: op::Op,
        effect: Idempotency,
    ) -> FsResult<(OpResult, Instant)> {
        let mut reply = self.send_ops(caller, vec![op], &[], effect)?;
        Ok((reply.take(0)?, reply.sent_at))
    }

    /// Sends one modifying operation on behalf of the open `files`. The operation must be
    /// idempotent. Returns its result and the send time. Fails with EIO if a lock of those handles
    /// or of the calling process was lost.
    fn change_op_for_files(
        &self,
        files: &[&File],
        caller: Caller,
        op: op::Op,
    ) -> FsResult<(OpResult, Instant)> {
        let mut reply =
            self.send_ops_for_files(files, caller, vec![op], &[], Idempotency::Overwrites)?;
        Ok((reply.take(0)?, reply.sent_at))
    }

    /// Invalidates the cached data and attributes of `files` after a session lost its locks on
    /// them; the kernel would otherwise keep serving them.
    ///
    /// Does not wait for the invalidation: the kernel drops a page with a read in flight only after
    /// that read completes, which needs a new session.
    fn invalidate_after_lock_loss(&self, files: &[Gfid]) {
        for gfid in files {
            self.handles.discard_prefetched(*gfid);
            let node = self.inodes.node(*gfid);
            self.inodes.expire(node);
            // The empty callback keeps a full queue from discarding this. Locked files are few.
            let then = Some(Box::new(|| ()) as coherence::invalidations::Completion);
            self.invalidations.push(Invalidation::Pages { node, then });
        }
    }
}

/// Whether a change must clear setuid, setgid and file capabilities.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum KillSetId {
    /// The kernel requests clearing.
    Yes,
    /// The kernel requests no clearing.
    No,
    /// The kernel does not specify it, so the caller's privileges decide.
    #[default]
    Unspecified,
}

impl KillSetId {
    fn resolve(self, guess: impl FnOnce() -> bool) -> bool {
        match self {
            KillSetId::Yes => true,
            KillSetId::No => false,
            KillSetId::Unspecified => guess(),
        }
    }
}

/// Returns the target object of an operation, which is the first object in its result. Fails with
/// ESTALE if the object was deleted before the reply was sent (its mode is 0), and with EIO if the
/// result has no object.
fn target_object(result: &OpResult) -> FsResult<&Object> {
    match result.objects.first() {
        Some(object) if object.mode == 0 => Err(FsError::Stale),
        Some(object) => Ok(object),
        None => Err(FsError::Io),
    }
}

/// Returns the object with the given gfid from an operation's result, if present.
fn object_of(result: &OpResult, gfid: Gfid) -> Option<&Object> {
    result
        .objects
        .iter()
        .find(|object| object.gfid == Some(gfid))
}

/// Returns whether `error` means that the client stopped waiting for the reply (interrupt or
/// timeout), so that the change may still have been applied.
fn may_have_been_applied(error: FsError) -> bool {
    matches!(error, FsError::Interrupted | FsError::TimedOut)
}

/// Returns `caller` without its PID, so that the request completes even if the process is killed.
/// Used for requests that release locks.
fn uninterruptible(caller: Caller) -> Caller {
    Caller { pid: 0, ..caller }
}
