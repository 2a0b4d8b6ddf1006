//! OPEN, FLUSH, RELEASE of files.

use std::time::Duration;

use mortar_client::lease::DirTimes;
use mortar_client::session::open_state::Registration;
use mortar_client::session::{CallReply, Idempotency, Session};
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Caller, GetAttr, LockKind, Object, Open, Read, ReleaseOwner, op, result};
use mortar_sys::now_ms;

use super::handles::{File, PrefetchedData};
use crate::cache::{Attrs, NodeId, PageCacheState};
use crate::fs::coherence::syscall_retries::Cause;
use crate::fs::locking::lock_fence::NeededLocks;
use crate::fs::locking::service_locks::Origin;
use crate::fs::{
    Fs, FsResult, KillSetId, is_unprivileged, may_have_been_applied, target_object, uninterruptible,
};
use crate::options::PageCache;

/// Size of the largest file whose content is prefetched on open.
const PREFETCH_BYTES_MAX: u32 = 64 << 10;

/// How long a file may still appear to be executing after its process has been reaped. The kernel
/// releases the file slightly later.
const EXEC_RELEASE_TIMEOUT: Duration = Duration::from_millis(100);
/// Interval between checks whether a file is still executing.
const EXEC_RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The arguments of an open.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OpenArgs {
    /// The open(2) flags.
    pub flags: i32,
    /// Whether O_TRUNC clears setuid, setgid and file capabilities.
    pub kill: KillSetId,
}

/// How an open file uses the kernel's page cache.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PageCacheMode {
    /// Existing cached pages are discarded.
    Discard,
    /// Existing cached pages are current and are kept.
    Keep,
    /// The page cache is bypassed.
    Direct,
}

/// The result of an open, as returned to the kernel.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OpenOutcome {
    /// The file handle number.
    pub handle: u64,
    /// How the handle uses the page cache.
    pub pages: PageCacheMode,
    /// The invalidation that must complete before the reply.
    pub invalidate: InvalidateOnOpen,
}

/// The part of the kernel's cache of a file that must be invalidated before replying to an open.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum InvalidateOnOpen {
    /// Nothing: the cache matches the current content.
    Nothing,
    /// The attributes: another client changed the file, so its size may differ.
    Attributes,
    /// The attributes and pages; see `PageRefresher::refresh`. The kernel would drop the
    /// pages itself, but only on receiving the reply, and until then another process could be told
    /// that they are valid.
    Pages {
        /// The file's current content version.
        data_counter: u64,
        /// Its size at that version, if other handles may be reading it.
        size: Option<u64>,
    },
}

impl Fs {
    /// Opens a file. Unless it is only read and under a lease, one request revalidates the file,
    /// registers the open if needed, applies O_TRUNC, and prefetches the content of a small file.
    /// Fails with ESTALE if another mount has unlinked or renamed the file, unless this is already
    /// the kernel's retry.
    pub fn open(&self, caller: Caller, node: NodeId, args: OpenArgs) -> FsResult<OpenOutcome> {
        let just_looked_up = self.retries.take_retry_of(caller.pid, node);
        self.open_inode(caller, node, args, just_looked_up)
    }

    /// Opens a file on the primary, applies O_TRUNC, and creates the handle. Fails with ESTALE if
    /// another mount has unlinked or renamed the file since the kernel looked it up. Set
    /// `just_looked_up` to skip this check when the lookup was made during the current open(2).
    pub(in crate::fs) fn open_inode(
        &self,
        caller: Caller,
        node: NodeId,
        args: OpenArgs,
        just_looked_up: bool,
    ) -> FsResult<OpenOutcome> {
        let OpenArgs { flags, kill } = args;
        let gfid = self.inodes.gfid(node)?;
        self.write_buffers.flush_file(caller, gfid)?;
        let truncate = flags & libc::O_TRUNC != 0;
        if truncate && flags & libc::O_ACCMODE == libc::O_RDONLY {
            self.check_not_executing(gfid)?;
        }
        let unnamed = just_looked_up || self.inodes.is_unlinked_locally(node);
        let session = self.session_of(gfid)?;
        let waiting = session.wait_policy(&caller);
        let go_on = || session.check_wait(&waiting);
        let registration = session.open_state().begin_open(gfid, &go_on)?;
        let asked_at = mortar_sys::now();
        if flags & libc::O_ACCMODE == libc::O_RDONLY
            && !truncate
            && let Some((open, object)) = session.open_locally(gfid)
            && let Some(attrs) = self.inodes.update_attrs(&object, asked_at)
        {
            let opened = self.finish_open(caller, &session, (node, gfid), &attrs, flags, None);
            self.handles
                .file(opened.handle)?
                .local_open
                .get_or_init(|| open);
            return Ok(opened);
        }
        // rsync opens a new file again to change its mode.
        if flags & libc::O_ACCMODE == libc::O_RDONLY
            && !truncate
            && registration == Registration::AlreadyRegistered
            && let Some(attrs) =
                logged_file(&session, gfid).and_then(|it| self.inodes.update_attrs(&it, asked_at))
        {
            return Ok(self.finish_open(caller, &session, (node, gfid), &attrs, flags, None));
        }
        let (first, effect) = if truncate || registration == Registration::Needed {
            let kill_suidgid = truncate && kill.resolve(|| is_unprivileged(&caller));
            let open = Open {
                gfid: Some(gfid),
                truncate,
                kill_suidgid,
                unnamed,
            };
            let effect = match truncate {
                true => Idempotency::Overwrites,
                false => Idempotency::Repeatable,
            };
            (op::Op::Open(open), effect)
        } else {
            let get = GetAttr {
                gfid: Some(gfid),
                for_open: true,
                by_name: !unnamed,
                held: false,
                search: None,
                is_optional: false,
            };
            (op::Op::Getattr(get), Idempotency::Read)
        };
        let mut ops = vec![first];
        if self.should_prefetch(node, flags) {
            ops.push(op::Op::Read(Read {
                gfid: Some(gfid),
                offset: 0,
                len: PREFETCH_BYTES_MAX,
            }));
        }
        let needs = match flags & libc::O_ACCMODE {
            libc::O_RDONLY => NeededLocks::of(&[], effect),
            _ => NeededLocks::OfProcess(&[]),
        };
        let session_losses = self.retries.session_losses();
        let reply = self.send_ops_under_locks(needs, caller, ops, &[], effect);
        let reply = reply.and_then(|mut reply| {
            let object = reply
                .take(0)
                .and_then(|result| target_object(&result).cloned())?;
            // If another mount removed the last link, the kernel used a stale dentry. On ESTALE it
            // repeats the lookup.
            let replying_session = self.router.session_with(reply.set)?;
            replying_session.open_state().mark_registered(gfid);
            self.reopen_if_evicted(caller, gfid, session_losses)?;
            if object.nlink == 0 && !unnamed {
                return Err(FsError::Stale);
            }
            Ok((reply, object))
        });
        let (reply, object) =
            reply.map_err(|error| self.clean_up_failed_open(&session, caller, gfid, error))?;
        let attrs = self
            .inodes
            .update_attrs(&object, reply.sent_at)
            .ok_or(FsError::Io)?;
        let prefetched = prefetched_data(&reply, &attrs);
        Ok(self.finish_open(caller, &session, (node, gfid), &attrs, flags, prefetched))
    }

    /// Repeats the open of `gfid` on the primary if the first one may have been lost with its
    /// session, as in a client eviction. `session_losses` is the number of sessions that this mount
    /// had lost before the first open; nothing is sent if that number is unchanged.
    ///
    /// Call this after marking the file as open in the session's local state. A new session
    /// restores only marked opens, so it misses one whose reply is still being processed.
    pub(in crate::fs) fn reopen_if_evicted(
        &self,
        caller: Caller,
        gfid: Gfid,
        session_losses: u64,
    ) -> FsResult<()> {
        if self.retries.session_losses() == session_losses {
            return Ok(());
        }
        let open = op::Op::Open(Open {
            gfid: Some(gfid),
            unnamed: true,
            ..Default::default()
        });
        self.change_op(caller, open, Idempotency::Repeatable)
            .map(drop)
    }

    /// Fails with ETXTBSY if the file is still being executed on this mount after a short wait.
    /// Needed for O_RDONLY with O_TRUNC: the kernel makes this check only after the open reply,
    /// when the file is already truncated.
    fn check_not_executing(&self, gfid: Gfid) -> FsResult<()> {
        let began = mortar_sys::now();
        while self.handles.is_executed(gfid) {
            if began.elapsed() > EXEC_RELEASE_TIMEOUT {
                return Err(FsError::TextBusy);
            }
            mortar_sys::sleep(EXEC_RELEASE_POLL_INTERVAL);
        }
        Ok(())
    }

    fn clean_up_failed_open(
        &self,
        session: &Session,
        caller: Caller,
        gfid: Gfid,
        error: FsError,
    ) -> FsError {
        if may_have_been_applied(error) {
            // The open may have been registered, so it must be released like any other.
            session.open_state().mark_unconfirmed(gfid);
        }
        session.open_state().close(gfid);
        if error == FsError::Stale {
            self.retries.record_estale(caller.pid, Cause::StaleFile);
        }
        error
    }

    /// Registers the handle of a file that was just opened or created, and decides how it uses the
    /// page cache and what must be invalidated before the reply.
    pub(in crate::fs) fn finish_open(
        &self,
        caller: Caller,
        session: &Session,
        (node, gfid): (NodeId, Gfid),
        attrs: &Attrs,
        flags: i32,
        prefetched: Option<PrefetchedData>,
    ) -> OpenOutcome {
        let direct = self.is_direct(flags)
            || self
                .cached_pages()
                .should_read_directly(session, gfid, attrs, flags);
        if !self.handles.is_open(gfid) {
            session
                .lease_cache()
                .validate_pages(gfid, attrs.data_counter, now_ms());
        }
        let cached = match direct && flags & libc::O_ACCMODE == libc::O_WRONLY {
            // The handle cannot read, so the kernel may keep its cached pages for other handles.
            true => PageCacheState::Empty,
            false => self.inodes.validate_pages(node, attrs.data_counter),
        };
        // With O_TRUNC the kernel invalidates the cached content itself.
        let truncated = flags & libc::O_TRUNC != 0;
        if truncated {
            self.cached_pages().wait_for_raised_size(gfid);
        }
        let first = match cached {
            // The reply to a CREATE brings the attributes, and invalidates nothing.
            _ if truncated || flags & libc::O_CREAT != 0 => InvalidateOnOpen::Nothing,
            PageCacheState::Stale => InvalidateOnOpen::Pages {
                size: self.handles.is_open(gfid).then_some(attrs.size),
                data_counter: attrs.data_counter,
            },
            PageCacheState::Empty | PageCacheState::Current => {
                match self.inodes.is_kernel_size_stale(node, attrs.data_counter) {
                    true => InvalidateOnOpen::Attributes,
                    false => InvalidateOnOpen::Nothing,
                }
            }
        };
        let pages = match cached {
            _ if direct => PageCacheMode::Direct,
            PageCacheState::Current => PageCacheMode::Keep,
            PageCacheState::Empty | PageCacheState::Stale => PageCacheMode::Discard,
        };
        let prefetched = prefetched.filter(|_| !direct);
        let flags = flags | if direct { libc::O_DIRECT } else { 0 };
        let opener = match flags & libc::O_ACCMODE {
            libc::O_RDONLY => Origin::of_thread(caller.pid),
            _ => self.callers.origin_of(caller),
        };
        let opened_by = mortar_proto::mount::Handle {
            opener: Some(opener.process),
            service_locks: opener.service_locks,
            open_era: self.router.open_era(),
            project: attrs.project.0,
            ..Default::default()
        };
        let losses = session.loss_count();
        let record = self
            .handles
            .record_with(gfid, Some(flags), losses, opened_by);
        let handle = self
            .handles
            .add_file(File::new(record, prefetched), attrs.size);
        self.takeover_fence().fence_late_open(caller, handle);
        OpenOutcome {
            handle,
            pages,
            invalidate: first,
        }
    }

    /// Records that the kernel has invalidated a file's cached pages, so pages read from now on
    /// have the content version `data_counter` or a newer one.
    pub fn record_pages_invalidated(&self, node: NodeId, data_counter: u64) {
        self.inodes.record_pages_invalidated(node, data_counter);
    }

    /// Handles the close(2) of one descriptor (FUSE FLUSH) by releasing the POSIX locks of `owner`
    /// on the file. Waits for buffered writes, and reports their failure.
    ///
    /// Fails with EIO if a lock taken through `handle` was lost. Losing a POSIX lock blocks the
    /// holder's writes; this call lifts that block.
    pub fn flush(&self, caller: Caller, handle: u64, owner: u64) -> FsResult<()> {
        let file = self.handles.file(handle)?;
        let session = self.session_of(file.gfid)?;
        let opens = session.open_state();
        if opens.holds_lock(file.gfid, owner, LockKind::LockPosix) {
            self.file_locker()
                .prepare_unlock(uninterruptible(caller), &session)?;
        }
        if file.check_locks().is_err() {
            self.lock_checker().discard_pages_of_holders(caller, handle);
        }
        let incarnation = self
            .router
            .open_table()
            .has_locks()
            .then(|| session.incarnation_number());
        // Remove the local records before the locks are released; see `FileLocker::unlock`.
        let taken = match incarnation {
            Some(_) => opens.take_locks_of(file.gfid, owner, LockKind::LockPosix),
            None => Vec::new(),
        };
        // Lifts the fence for a lost POSIX lock. Other kinds have another owner and last until
        // RELEASE.
        self.router.open_table().suspects().closed(handle, owner);
        if let Some(incarnation) = incarnation.filter(|_| !taken.is_empty()) {
            let release = ReleaseOwner {
                gfid: Some(file.gfid),
                owner,
                kind: LockKind::LockPosix.into(),
                ..Default::default()
            };
            let outcome = self.release_locks(caller, release);
            if outcome.is_err() {
                opens.restore_locks(file.gfid, taken, incarnation);
            }
            outcome?;
        }
        self.write_buffers.flush_file(caller, file.gfid)?;
        if file.is_writable {
            file.check_writes()?;
            self.losses.check(caller, [file.gfid])?;
        }
        file.check_locks()
    }

    fn release_locks(&self, caller: Caller, release: ReleaseOwner) -> FsResult<()> {
        let op = op::Op::ReleaseOwner(release);
        match self.change_op(uninterruptible(caller), op, Idempotency::Repeatable) {
            // The file was deleted, and its locks with it.
            Ok(_) | Err(FsError::Stale) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Returns whether [`Fs::release`] may have to send an unlock, or to wait for the kernel.
    pub fn release_may_unlock(&self, handle: u64) -> bool {
        // The record of each lock shares this flag, also while a failing unlock has taken it.
        let file = self.handles.file(handle);
        file.is_ok_and(|it| {
            std::sync::Arc::strong_count(&it.locks_lost) > 1 || it.locks_lost.is_set()
        })
    }

    /// Closes a file handle after its last descriptor is closed, and releases all locks taken
    /// through it. If the unlock fails, returns the error and queues a retry; the handle is closed
    /// anyway. The primary is told of the close in the background.
    pub fn release(&self, caller: Caller, handle: u64) -> FsResult<()> {
        let mut outcome = match self.release_may_unlock(handle) {
            true => self.prepare_release(caller, handle),
            false => Ok(()),
        };
        let file = self.handles.remove_file(handle).ok_or(FsError::BadHandle)?;
        let session = self.session_of(file.gfid)?;
        let opens = session.open_state();
        let locks = opens.take_locks_through(file.gfid, handle);
        if !locks.is_empty() {
            let release = ReleaseOwner {
                gfid: Some(file.gfid),
                handle,
                whole_handle: true,
                ..Default::default()
            };
            outcome = outcome.and_then(|()| self.release_locks(caller, release));
            if outcome.is_err() {
                self.lock_requests.queue_unlock(
                    self.file_locker()
                        .owed_unlock(file.gfid, op::Op::ReleaseOwner(release)),
                );
            }
            self.pending_releases.record_unlock();
        }
        file.record.erase();
        opens.close(file.gfid);
        outcome
    }

    /// Completes the changes that the locks of `handle` protect, before the handle is released. The
    /// handle must still be in the table, so that the check for lost locks can find it.
    ///
    /// The release ends the locks in any case, and no application waits for it. So `io-timeout`
    /// does not apply.
    fn prepare_release(&self, caller: Caller, handle: u64) -> FsResult<()> {
        let file = self.handles.file(handle)?;
        let session = self.session_of(file.gfid)?;
        let mut outcome = Ok(());
        if session.open_state().holds_lock_through(file.gfid, handle) {
            let prepare = || {
                self.file_locker()
                    .prepare_unlock(uninterruptible(caller), &session)
            };
            outcome = prepare();
            while outcome == Err(FsError::TimedOut)
                && !mortar_sys::is_planted("trust-failed-release")
            {
                outcome = prepare();
            }
        }
        // The mount is ending. Nothing will confirm these locks for the buffers that remain.
        if outcome.is_err() {
            self.router.open_table().suspects().record_loss();
        }
        if file.check_locks().is_err() {
            self.lock_checker().discard_pages_of_holders(caller, handle);
        }
        outcome
    }

    /// Returns whether the client must force direct I/O on a file opened with `flags`: for
    /// O_APPEND, or if a mount option bypasses the page cache. O_DIRECT is left to the kernel. For
    /// an append the primary chooses the offset, so the kernel cannot know which page was written.
    fn is_direct(&self, flags: i32) -> bool {
        flags & libc::O_APPEND != 0 || self.settings.page_cache == PageCache::Bypassed
    }

    /// Returns whether an open should prefetch the file's content. True for a regular file of 1
    /// byte to 64 KiB, by its cached size, that is not already in the page cache. The open must be
    /// for buffered reading and without O_TRUNC.
    fn should_prefetch(&self, node: NodeId, flags: i32) -> bool {
        if flags & libc::O_ACCMODE == libc::O_WRONLY
            || flags & (libc::O_TRUNC | libc::O_DIRECT) != 0
            || self.is_direct(flags)
        {
            return false;
        }
        self.inodes.last_attrs(node).is_some_and(|attrs| {
            attrs.file_type() == libc::S_IFREG
                && (1..=u64::from(PREFETCH_BYTES_MAX)).contains(&attrs.size)
                && !self.inodes.has_pages(node, attrs.data_counter)
        })
    }
}

/// Extracts the prefetched file data from the reply to an open. Returns `None` if no read was
/// included or it failed.
fn prefetched_data(reply: &CallReply, attrs: &Attrs) -> Option<PrefetchedData> {
    let read = reply.results.get(1).filter(|read| read.errno == 0)?;
    let Some(result::Ok::PayloadLen(len)) = read.ok else {
        return None;
    };
    let len = len as usize;
    if reply.payload.len() < len {
        return None;
    }
    let data_counter = read
        .objects
        .first()
        .map_or(attrs.data_counter, |it| it.data_counter);
    Some(PrefetchedData {
        bytes: reply.payload.slice(..len),
        is_entire_file: len < PREFETCH_BYTES_MAX as usize,
        data_counter,
        sent_at: reply.sent_at,
    })
}

/// Returns the attributes of a new file that is still in the change log.
fn logged_file(session: &Session, gfid: Gfid) -> Option<Object> {
    let cache = session.leased()?;
    cache.overlay.objects.get(&gfid)?.private_to?;
    cache.attributes(gfid, DirTimes::Exact, now_ms()).copied()
}
