//! OPEN, FLUSH, RELEASE of files.

use std::time::{Duration, Instant};

use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Caller, GetAttr, LockKind, Open, Read, ReleaseOwner, op, result};

use super::fence::NeededLocks;
use super::handles::{File, Head, Purpose};
use super::{Fs, FsResult, KillSetId, is_ordinary, is_uncertain, own_object, to_the_end};
use crate::cache::{Attrs, Cached, NodeId};
use crate::options::PageCache;
use mortar_client::session::holdings::Registration;
use mortar_client::session::{Answer, Effect, Session};

/// Size of the largest file whose content is prefetched on open.
const HEAD_BYTES_MAX: u32 = 64 << 10;

/// How long a file may still appear to be executing after its process has been reaped. The kernel
/// releases the file slightly later.
const END_OF_EXECUTION_WITHIN: Duration = Duration::from_millis(100);
/// Interval between checks whether a file is still executing.
const END_OF_EXECUTION_POLL: Duration = Duration::from_millis(1);

/// The arguments of an open.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OpenHow {
    /// The open(2) flags.
    pub flags: i32,
    /// Whether O_TRUNC clears setuid, setgid and file capabilities.
    pub kill: KillSetId,
}

/// How an open file uses the kernel's page cache.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PageUse {
    /// Existing cached pages are discarded.
    Fresh,
    /// Existing cached pages are current and are kept.
    Kept,
    /// The page cache is bypassed.
    Direct,
}

/// The result of an open, as returned to the kernel.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Opened {
    /// The file handle number.
    pub handle: u64,
    /// How the handle uses the page cache.
    pub pages: PageUse,
    /// The invalidation that must complete before the reply.
    pub first: DropFirst,
}

/// The part of the kernel's cache of a file that must be invalidated before replying to an open.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DropFirst {
    /// Nothing: the cache matches the current content.
    Nothing,
    /// The attributes: another client changed the file, so its size may differ.
    Attributes,
    /// The attributes and pages; call [`Fs::pages_dropped`] afterwards. The kernel would drop the
    /// pages itself, but only on receiving the reply, and until then another process could be told
    /// that they are valid.
    Pages {
        /// The file's current content version.
        data_counter: u64,
    },
}

impl Fs {
    /// Opens a file with a single request, which revalidates it, registers the open on the primary
    /// if it is this mount's first, applies O_TRUNC, and prefetches the content of a small file.
    pub fn open(&self, caller: Caller, node: NodeId, how: OpenHow) -> FsResult<Opened> {
        let has_looked = self.retries.is_second_try(caller.pid, node);
        self.open_named(caller, node, how, has_looked)
    }

    /// Opens a file on the primary and creates its handle. If `has_looked`, the lookup was part of
    /// this same open, so the file is opened even if it has been unlinked or renamed since.
    pub(super) fn open_named(
        &self,
        caller: Caller,
        node: NodeId,
        how: OpenHow,
        has_looked: bool,
    ) -> FsResult<Opened> {
        let OpenHow { flags, kill } = how;
        let gfid = self.inodes.gfid(node)?;
        let truncate = flags & libc::O_TRUNC != 0;
        if truncate && flags & libc::O_ACCMODE == libc::O_RDONLY {
            self.refuse_executed(gfid)?;
        }
        let unnamed = has_looked || self.inodes.is_unnamed_here(node);
        let session = self.session_of(gfid)?;
        let waiting = session.patience(&caller);
        let go_on = || session.may_go_on(&waiting);
        let registration = session.holdings().begin_open(gfid, &go_on)?;
        let (first, effect) = if truncate || registration == Registration::Needed {
            let kill_suidgid = truncate && kill.judged(|| is_ordinary(&caller));
            let open = Open {
                gfid: Some(gfid),
                truncate,
                kill_suidgid,
                unnamed,
            };
            let effect = match truncate {
                true => Effect::Overwrites,
                false => Effect::Repeatable,
            };
            (op::Op::Open(open), effect)
        } else {
            let get = GetAttr {
                gfid: Some(gfid),
                for_open: true,
                by_name: !unnamed,
                held: false,
            };
            (op::Op::Getattr(get), Effect::Read)
        };
        let mut ops = vec![first];
        if self.wants_head(node, flags) {
            ops.push(op::Op::Read(Read {
                gfid: Some(gfid),
                offset: 0,
                len: HEAD_BYTES_MAX,
            }));
        }
        let needs = match flags & libc::O_ACCMODE {
            libc::O_RDONLY => NeededLocks::of(&[], effect),
            _ => NeededLocks::OfProcess(&[]),
        };
        let session_losses = self.path_retries.session_losses();
        let answer = self.ask_fenced(needs, caller, ops, &[], effect);
        let answer = answer.and_then(|mut answer| {
            let object = answer
                .take(0)
                .and_then(|result| own_object(&result).cloned())?;
            // If another mount removed the last link, the kernel used a stale dentry. On ESTALE it
            // repeats the lookup.
            let there = self.router.session_with(answer.set)?;
            there.holdings().registered(gfid);
            self.reopen_if_evicted(caller, gfid, session_losses)?;
            if object.nlink == 0 && !unnamed {
                return Err(FsError::Stale);
            }
            Ok((answer, object))
        });
        let (answer, object) =
            answer.map_err(|error| self.open_failed(&session, caller, gfid, error))?;
        let attrs = self
            .inodes
            .learn(&object, answer.sent_at)
            .ok_or(FsError::Io)?;
        let head = head_of(&answer, &attrs);
        Ok(self.opened(&session, (node, gfid), &attrs, flags, head))
    }

    /// Registers the open of `gfid` on the primary again if a session was lost during the open.
    /// `session_losses` is the number of lost sessions before the open was sent.
    ///
    /// A new session reopens only files that are marked as registered, so it misses one whose reply
    /// is still being processed. Call this after marking the file: later sessions then reopen it
    /// themselves.
    pub(super) fn reopen_if_evicted(
        &self,
        caller: Caller,
        gfid: Gfid,
        session_losses: u64,
    ) -> FsResult<()> {
        if self.path_retries.session_losses() == session_losses {
            return Ok(());
        }
        let open = op::Op::Open(Open {
            gfid: Some(gfid),
            unnamed: true,
            ..Default::default()
        });
        self.change_op(caller, open, Effect::Repeatable).map(drop)
    }

    /// Fails with ETXTBSY if the file is still executing on this mount after a short wait. Needed
    /// for O_RDONLY with O_TRUNC, where the kernel checks this only after the reply, when the
    /// content is already gone. For a writable open it checks beforehand.
    fn refuse_executed(&self, gfid: Gfid) -> FsResult<()> {
        let began = Instant::now();
        while self.handles.is_executed(gfid) {
            if began.elapsed() > END_OF_EXECUTION_WITHIN {
                return Err(FsError::TextBusy);
            }
            std::thread::sleep(END_OF_EXECUTION_POLL);
        }
        Ok(())
    }

    fn open_failed(
        &self,
        session: &Session,
        caller: Caller,
        gfid: Gfid,
        error: FsError,
    ) -> FsError {
        if is_uncertain(error) {
            // The open may have been registered, so it must be released like any other.
            session.holdings().registered(gfid);
        }
        session.holdings().close(gfid);
        if error == FsError::Stale {
            self.retries.refused(caller.pid);
        }
        error
    }

    /// Registers the handle of a file that was just opened or created, and decides how it uses the
    /// page cache and what must be invalidated before the reply.
    pub(super) fn opened(
        &self,
        session: &Session,
        (node, gfid): (NodeId, Gfid),
        attrs: &Attrs,
        flags: i32,
        head: Option<Head>,
    ) -> Opened {
        let direct = self.is_direct(flags);
        let cached = match direct && flags & libc::O_ACCMODE == libc::O_WRONLY {
            // The handle cannot read, so the kernel may keep its cached pages for other handles.
            true => Cached::Nothing,
            false => self.inodes.validate(node, attrs.data_counter),
        };
        // With O_TRUNC the kernel invalidates the cached content itself.
        let truncated = flags & libc::O_TRUNC != 0;
        let is_behind = self.inodes.kernel_is_behind(node, attrs.data_counter);
        let first = match (cached, is_behind) {
            _ if truncated => DropFirst::Nothing,
            (Cached::Stale, _) => DropFirst::Pages {
                data_counter: attrs.data_counter,
            },
            (Cached::Nothing | Cached::Current, true) => DropFirst::Attributes,
            (Cached::Nothing | Cached::Current, false) => DropFirst::Nothing,
        };
        let pages = match cached {
            _ if direct => PageUse::Direct,
            Cached::Current => PageUse::Kept,
            Cached::Nothing | Cached::Stale => PageUse::Fresh,
        };
        let head = head.filter(|_| !direct);
        let reads = match flags & libc::O_DIRECT {
            0 => pages,
            _ => PageUse::Direct,
        };
        let mut file = File::new(gfid, reads, head, session.losses());
        file.purpose = Purpose::of(flags);
        let handle = self.handles.add_file(file, attrs.size);
        Opened {
            handle,
            pages,
            first,
        }
    }

    /// Records that the kernel has invalidated a file's cached pages, so pages read from now on
    /// have the content version `data_counter` or a newer one.
    pub fn pages_dropped(&self, node: NodeId, data_counter: u64) {
        self.inodes.dropped(node, data_counter);
    }

    /// Handles the close(2) of one descriptor by releasing the POSIX locks of `owner` on the file,
    /// if any. The client buffers no data, so there is nothing else to flush.
    pub fn flush(&self, caller: Caller, handle: u64, owner: u64) -> FsResult<()> {
        let file = self.handles.file(handle)?;
        let session = self.session_of(file.gfid)?;
        let holdings = session.holdings();
        let life = session.life_number();
        // Remove the local records before the locks are released; see `Fs::unlock`.
        let taken = holdings.take_locks_of(file.gfid, owner, LockKind::LockPosix);
        // Lifts the fence for a lost POSIX lock. Other kinds have another owner and last until
        // RELEASE.
        self.router.held().suspects().closed(handle, owner);
        if !taken.is_empty() {
            let release = ReleaseOwner {
                gfid: Some(file.gfid),
                owner,
                kind: LockKind::LockPosix.into(),
                ..Default::default()
            };
            let outcome = self.release_locks(caller, release);
            if outcome.is_err() {
                holdings.put_back(file.gfid, taken, life);
            }
            outcome?;
        }
        file.usable()
    }

    fn release_locks(&self, caller: Caller, release: ReleaseOwner) -> FsResult<()> {
        let op = op::Op::ReleaseOwner(release);
        match self.change_op(to_the_end(caller), op, Effect::Repeatable) {
            // The file was deleted, and its locks with it.
            Ok(_) | Err(FsError::Stale) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Closes a file handle after its last descriptor is closed, and releases all locks taken
    /// through it. The open on the primary is released in the background.
    pub fn release(&self, caller: Caller, handle: u64) -> FsResult<()> {
        let file = self.handles.remove_file(handle).ok_or(FsError::BadHandle)?;
        let session = self.session_of(file.gfid)?;
        let holdings = session.holdings();
        let mut outcome = Ok(());
        if !holdings.take_locks_through(file.gfid, handle).is_empty() {
            let release = ReleaseOwner {
                gfid: Some(file.gfid),
                handle,
                whole_handle: true,
                ..Default::default()
            };
            // If this fails, the locks end when the primary learns that the file is no longer open.
            outcome = self.release_locks(caller, release);
            self.closes.unlocked();
        }
        holdings.close(file.gfid);
        outcome
    }

    /// Returns whether a file opened with `flags` must bypass the page cache, because of a mount
    /// option or O_APPEND. For an append the primary chooses the offset, so the kernel cannot know
    /// which page was written.
    fn is_direct(&self, flags: i32) -> bool {
        flags & libc::O_APPEND != 0 || self.settings.page_cache == PageCache::Bypassed
    }

    /// Returns whether an open should prefetch the file's content: the file is small, is opened for
    /// buffered reading, and is not already in the page cache.
    fn wants_head(&self, node: NodeId, flags: i32) -> bool {
        if flags & libc::O_ACCMODE == libc::O_WRONLY
            || flags & (libc::O_TRUNC | libc::O_DIRECT) != 0
            || self.is_direct(flags)
        {
            return false;
        }
        self.inodes.last(node).is_some_and(|attrs| {
            attrs.kind() == libc::S_IFREG
                && (1..=u64::from(HEAD_BYTES_MAX)).contains(&attrs.size)
                && !self.inodes.has_pages(node, attrs.data_counter)
        })
    }
}

/// Extracts the prefetched file data from the reply to an open. Returns `None` if no read was
/// included or it failed.
fn head_of(answer: &Answer, attrs: &Attrs) -> Option<Head> {
    let read = answer.results.get(1).filter(|read| read.errno == 0)?;
    let Some(result::Ok::PayloadLen(len)) = read.ok else {
        return None;
    };
    let len = len as usize;
    if answer.payload.len() < len {
        return None;
    }
    let data_counter = read
        .objects
        .first()
        .map_or(attrs.data_counter, |it| it.data_counter);
    Some(Head {
        bytes: answer.payload.slice(..len),
        whole: len < HEAD_BYTES_MAX as usize,
        data_counter,
        sent_at: answer.sent_at,
    })
}
