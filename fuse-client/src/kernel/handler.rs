//! Dispatches FUSE requests to [`Fs`] and converts the results to replies.
//!
//! The thread that read a request serves it to completion. Only a lock request that must block is
//! handed off, together with its responder.

mod admission;
mod durability;
mod ranges;
mod snapshots;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mortar_common::{FsError, cpu_latency};
use mortar_proto::data::Caller;

use self::durability::Durability;
use super::convert::rename_mode;
use super::reply::{Reply, Responder};
use super::reply_filter::ReplyFilter;
use super::request::{Operation, Request};
use super::stale::StaleFilter;
use super::user_namespace::{IdMap, is_acl};
use crate::cache::{AttrPurpose, Attrs, NodeId};
use crate::fs::InFlight;
use crate::fs::invalidations::{Invalidation, PageRange};
use crate::fs::{
    AddOutcome, DirSink, Entry, Fs, FsResult, InvalidateOnOpen, ListedEntry, LockRequest, LockWait,
    NewNode, OpenOutcome, PendingReleases, ReadOutcome, StalePages, WriteOutcome, XattrReply,
};
use crate::options::{InodeWidth, MountOptions, WritePolicy};

/// Serves FUSE requests, sending exactly one reply to each.
pub trait RequestHandler: Send + Sync + 'static {
    /// Executes one FUSE request and sends its reply through the given responder.
    fn serve(&self, request: Request<'_>, response: impl Responder);

    /// Returns `false` only if serving `request` waits neither for a brick nor for another request.
    fn may_block(&self, request: &Request<'_>) -> bool;

    /// Handles FUSE_FORGET: decrements the lookup count of `node` by `lookups`. No reply is sent.
    fn forget(&self, node: NodeId, lookups: u64);

    /// Returns the tracker of in-flight RELEASE requests. The FUSE loop must register each RELEASE
    /// there as soon as it is received.
    fn pending_releases(&self) -> &Arc<PendingReleases>;
}

/// Passes `request` to the handler `dest`. A panic in the handler is logged and fails only this
/// request, with EIO. Also increments the request counter from which the `cpu-latency` option
/// detects that the mount is busy.
pub fn serve_guarded(dest: &impl RequestHandler, request: Request<'_>, response: impl Responder) {
    let name = request.op.name();
    let node = request.node;
    let pid = request.caller.pid;
    cpu_latency::count_request();
    catch_panic(name, node, pid, || dest.serve(request, response));
}

thread_local! {
    static IS_CATCHING: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

/// Makes a panic outside a request handler abort the process, before unwinding can erase the state
/// saved for a client restart.
pub fn abort_on_other_panics() {
    let log = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        log(panic);
        if !IS_CATCHING.get() {
            crate::keeper::log_relay::flush();
            std::process::abort();
        }
    }));
}

/// Runs `work`, catching and logging any panic. `name` (the FUSE operation), `node` and `pid`
/// identify the request in the log.
pub fn catch_panic(name: &str, node: NodeId, pid: u32, work: impl FnOnce()) {
    IS_CATCHING.set(true);
    let outcome = catch_unwind(AssertUnwindSafe(work));
    IS_CATCHING.set(false);
    let Err(panic) = outcome else {
        return;
    };
    let message = panic
        .downcast_ref::<String>()
        .map(String::as_str)
        .or_else(|| panic.downcast_ref::<&str>().copied())
        .unwrap_or("no panic message");
    tracing::error!(
        "FUSE {name} from process {pid} on inode {} panicked and failed with EIO; this is a bug \
         in the client, please report it: {message}",
        node.0
    );
}

/// The request handler used by both FUSE loops; dispatches to [`Fs`].
pub struct Handler {
    fs: Arc<Fs>,
    write_policy: WritePolicy,
    durability: Durability,
    inode_width: InodeWidth,
    ids: Option<&'static IdMap>,
}

impl Handler {
    /// Creates a handler that dispatches FUSE requests to `fs`.
    pub fn new(fs: Arc<Fs>, options: &MountOptions) -> Self {
        Handler {
            fs,
            write_policy: options.write_policy,
            durability: Durability::of(options.mount_flags()),
            inode_width: options.inode_width,
            ids: None,
        }
    }

    /// Makes the handler translate uids and gids with `ids`, the maps of a user namespace. `None`
    /// leaves them unchanged.
    pub(super) fn translating(self, ids: Option<&'static IdMap>) -> Self {
        Handler { ids, ..self }
    }

    /// Executes `op` on `node` and returns its reply. For operations whose reply can be sent at
    /// once, without a cache invalidation or other follow-up.
    fn execute(&self, caller: Caller, node: NodeId, op: &Operation<'_>) -> Reply {
        let fs = &self.fs;
        let new = |mode, rdev, target| NewNode { mode, rdev, target };
        match *op {
            Operation::Lookup { name } => match fs.lookup(caller, node, name) {
                Err(FsError::NotFound) if !fs.negative_timeout().is_zero() => {
                    Reply::NegativeEntry(fs.negative_timeout())
                }
                outcome => or_error(outcome, Reply::Entry),
            },
            Operation::ReadLink => or_error(fs.readlink(caller, node), Reply::Data),
            Operation::Symlink { name, target } => {
                let new = new(libc::S_IFLNK | 0o777, 0, target);
                or_error(fs.create_node(caller, node, name, new), Reply::Entry)
            }
            Operation::MkNod { name, mode, rdev } => or_error(
                fs.create_node(caller, node, name, new(mode, rdev, &[])),
                Reply::Entry,
            ),
            Operation::Unlink { name } => done(fs.unlink(caller, node, name)),
            Operation::RmDir { name } => done(fs.rmdir(caller, node, name)),
            Operation::Rename {
                name,
                to: dest,
                to_name,
                flags,
            } => done(
                rename_mode(flags)
                    .and_then(|how| fs.rename(caller, (node, name), (dest, to_name), how)),
            ),
            Operation::Link { of, name } => or_error(fs.link(caller, of, node, name), Reply::Entry),
            _ => self.file_op(caller, node, op),
        }
    }

    fn file_op(&self, caller: Caller, node: NodeId, op: &Operation<'_>) -> Reply {
        let fs = &self.fs;
        match *op {
            Operation::Create { name, mode, how } => {
                or_error(fs.create(caller, node, name, mode, how), created_reply)
            }
            Operation::TmpFile { mode, how } => {
                or_error(fs.create_tmpfile(caller, node, mode, how), created_reply)
            }
            Operation::Flush { handle, owner } => done(fs.flush(caller, handle, owner)),
            Operation::Release { handle } => done(fs.release(caller, handle)),
            Operation::Fsync { handle, data_only } => {
                done(fs.fsync_file(caller, handle, data_only))
            }
            Operation::GetLock(ask) => or_error(fs.getlk(caller, ask), Reply::Lock),
            _ => self.other_op(caller, node, op),
        }
    }

    fn other_op(&self, caller: Caller, node: NodeId, op: &Operation<'_>) -> Reply {
        let fs = &self.fs;
        match *op {
            Operation::GetAttr { .. } => or_error(fs.getattr(caller, node), |(attrs, timeout)| {
                Reply::Attrs(attrs, timeout)
            }),
            Operation::SetAttr(change) => {
                or_error(fs.setattr(caller, node, change), |(attrs, timeout)| {
                    Reply::Attrs(attrs, timeout)
                })
            }
            Operation::OpenDir => or_error(fs.opendir(caller, node), |handle| Reply::DirOpened {
                handle,
            }),
            Operation::ReleaseDir { handle } => {
                fs.releasedir(handle);
                Reply::Done
            }
            Operation::FsyncDir { handle, data_only } => {
                done(fs.fsync_dir(caller, handle, data_only))
            }
            Operation::StatFs => or_error(fs.statfs(caller, node), Reply::StatFs),
            Operation::SetXattr {
                name,
                value,
                flags,
                kill_sgid,
            } => done(fs.setxattr(caller, node, name, value, flags, kill_sgid)),
            Operation::GetXattr { name, size: space } => {
                match (fs.getxattr(caller, node, name, space), self.ids) {
                    (Ok(XattrReply::Bytes(acl)), Some(ids)) if is_acl(name) => {
                        Reply::Data(ids.show_acl(&acl).into())
                    }
                    (outcome, _) => or_error(outcome, xattr_reply),
                }
            }
            Operation::ListXattr { size: space } => {
                or_error(fs.listxattr(caller, node, space), xattr_reply)
            }
            Operation::RemoveXattr { name } => done(fs.removexattr(caller, node, name)),
            // The kernel checks permissions itself (default_permissions).
            Operation::Access => Reply::Done,
            Operation::Ioctl => Reply::NoIoctl,
            _ => Reply::Error(FsError::NotImplemented),
        }
    }

    /// Replies to an OPEN request with `outcome`. If the kernel's cached attributes or pages of
    /// `node` are stale, the reply is deferred: the invalidation thread sends it after invalidating
    /// them. Otherwise a read through the new handle could stop at an outdated file size.
    fn finish_open(&self, node: NodeId, outcome: FsResult<OpenOutcome>, response: impl Responder) {
        let OpenOutcome {
            handle,
            pages,
            invalidate: first,
        } = match outcome {
            Ok(opened) => opened,
            Err(error) => return response.complete(Reply::Error(error)),
        };
        let mut reply = Reply::Opened { handle, pages };
        let note = match first {
            InvalidateOnOpen::Nothing => return response.complete_and_return(&mut reply),
            InvalidateOnOpen::Attributes => Invalidation::Attributes {
                node,
                then: Box::new(move || response.complete(reply)),
            },
            InvalidateOnOpen::Pages { data_counter, size } => {
                return self
                    .fs
                    .page_refresher()
                    .refresh(node, data_counter, size, || response.complete(reply));
            }
        };
        self.fs.invalidations().push(note);
    }

    fn finish_write<R: Responder>(
        &self,
        node: NodeId,
        outcome: FsResult<WriteOutcome>,
        response: R,
    ) {
        let WriteOutcome {
            len,
            stale_pages,
            append,
        } = match outcome {
            Ok(outcome) => outcome,
            Err(error) => return response.complete_and_return(&mut Reply::Error(error)),
        };
        let then = |response: R, append| {
            Box::new(move || {
                drop(append);
                response.complete(Reply::Written(len));
            })
        };
        match stale_pages {
            StalePages::None => {
                drop(append);
                response.complete_and_return(&mut Reply::Written(len));
            }
            StalePages::Overwritten(range) => {
                let then = then(response, append);
                self.fs
                    .invalidations()
                    .push(Invalidation::Range { node, range, then });
            }
            StalePages::Extended(growth) => {
                self.fs
                    .page_refresher()
                    .grow(node, growth, then(response, append))
            }
        }
    }

    fn set_lock(
        &self,
        caller: Caller,
        ask: LockRequest,
        may_wait: bool,
        mut response: impl Responder,
    ) {
        let wait = match may_wait {
            false => LockWait::No,
            true => match response.interrupt_flag() {
                Some(interrupt) => LockWait::UntilInterrupt(interrupt),
                None => LockWait::UntilSignal,
            },
        };
        let response = Box::new(move |outcome| response.complete(done(outcome)));
        self.fs.setlk(caller, ask, wait, response);
    }
}

impl RequestHandler for Handler {
    fn serve(&self, request: Request<'_>, response: impl Responder) {
        let kind = request.op.kind();
        let began = mortar_sys::now();
        let in_flight = response.in_flight();
        let response = ReplyFilter {
            ids: self.ids,
            inner: response,
            width: self.inode_width,
        };
        let response = StaleFilter::new(response, self.fs.retries(), &request);
        let mut acl = Vec::new();
        let mut request = request;
        request.node = self.node_of(&request);
        let translated = self
            .ids
            .map_or(Ok(()), |it| it.translate(&mut request, &mut acl));
        match translated.and_then(|()| self.admit(&mut request, in_flight.as_deref())) {
            Ok(()) if request.is_for_snapshots() => self.serve_snapshots(&request, response),
            Ok(()) => InFlight::serve(in_flight, || self.dispatch(&request, response)),
            Err(error) => response.complete(Reply::Error(error)),
        }
        if let Some(kind) = kind {
            self.fs.router().latencies().record(kind, began.elapsed());
        }
    }

    fn may_block(&self, request: &Request<'_>) -> bool {
        match request.op {
            Operation::Release { handle } => self.fs.release_may_unlock(handle),
            Operation::ReleaseDir { .. } => false,
            _ => true,
        }
    }

    fn forget(&self, node: NodeId, lookups: u64) {
        self.fs.forget(node, lookups);
    }

    fn pending_releases(&self) -> &Arc<PendingReleases> {
        self.fs.pending_releases()
    }
}

impl Handler {
    /// Finishes the ESTALE handling of a request. If `reply` is ESTALE, chooses between that and
    /// ENOENT for the deleted inode `node`. Otherwise records that the kernel's retry of the
    /// caller's system call has ended, unless `op` is a LOOKUP or GETATTR.
    fn settle(&self, caller: Caller, node: NodeId, op: &Operation<'_>, reply: &mut Reply) {
        if let Reply::Error(error @ FsError::Stale) = reply {
            *error = self.fs.deleted_object_error(caller, node);
        } else if !matches!(op, Operation::Lookup { .. } | Operation::GetAttr { .. }) {
            self.fs.clear_dir_retry(caller);
        }
    }

    fn dispatch(&self, request: &Request<'_>, mut response: impl Responder) {
        let Request {
            caller,
            node,
            ref op,
        } = *request;
        match *op {
            Operation::Open(how) => {
                self.finish_open(node, self.open_durably(caller, node, how), response)
            }
            Operation::Read {
                handle,
                offset,
                len,
                target,
            } => match self.fs.read(caller, node, handle, offset, len, target) {
                Ok(ReadOutcome {
                    bytes,
                    refresh: Some(attrs),
                }) => {
                    let then = || response.complete(Reply::Data(bytes));
                    self.fs.page_refresher().refresh(
                        node,
                        attrs.data_counter,
                        Some(attrs.size),
                        then,
                    );
                }
                outcome => {
                    let mut reply = or_error(outcome, |it| Reply::Data(it.bytes));
                    self.settle(caller, node, op, &mut reply);
                    response.complete_and_return(&mut reply);
                }
            },
            Operation::Write {
                handle,
                offset,
                bytes,
                how,
            } => {
                let outcome = self.fs.write(caller, node, handle, offset, bytes, how);
                self.finish_write(node, outcome, response);
            }
            Operation::Fallocate {
                handle,
                mode,
                offset,
                len,
            } => {
                let range = (offset, len);
                let outcome = self.fs.fallocate(caller, node, handle, mode, range);
                let outcome = self.sync_range_change(caller, node, outcome);
                self.finish_range_change(node, outcome, |()| Reply::Done, response);
            }
            Operation::CopyRange {
                handle,
                offset,
                to: dest,
                to_handle,
                to_offset,
                len,
            } => {
                let from = (handle, offset);
                let target = (dest, to_handle, to_offset);
                let outcome = self.fs.copy_range(caller, from, target, len);
                let outcome = self.sync_range_change(caller, dest, outcome);
                match outcome.as_ref().and_then(|it| it.result.as_ref()) {
                    Err(FsError::NotSupported | FsError::CrossDevice) => {
                        self.refuse_copy(caller, node, PageRange { offset, len }, response)
                    }
                    _ => self.finish_range_change(dest, outcome, Reply::Written, response),
                }
            }
            Operation::Seek {
                handle,
                offset,
                whence,
            } => self.seek(caller, node, (handle, offset, whence), response),
            Operation::SetLock {
                lock_request: ask,
                may_wait,
            } => self.set_lock(caller, ask, may_wait, response),
            Operation::ReadDir {
                handle,
                offset,
                detail,
            } => {
                let mut listing = CountingSink {
                    fs: &self.fs,
                    thread: caller.pid,
                    sink: response.dir_buffer(),
                    entries: 0,
                };
                let outcome = self
                    .fs
                    .readdir(caller, handle, offset, detail, &mut listing);
                let reply = match outcome {
                    // Entries already added have had their lookup counts incremented, so they must
                    // reach the kernel despite an error.
                    Err(error) if listing.entries == 0 => Reply::Error(error),
                    _ => Reply::Listing,
                };
                response.complete(reply);
            }
            _ => {
                let mut reply = match self.durability {
                    Durability::OnRequest => self.execute(caller, node, op),
                    _ => self.execute_durably(caller, node, op, || self.execute(caller, node, op)),
                };
                self.settle(caller, node, op, &mut reply);
                let reported = match (op, &mut reply) {
                    (Operation::GetAttr { .. }, Reply::Attrs(attrs, _)) => Some((node, attrs)),
                    (Operation::Lookup { .. }, Reply::Entry(entry)) => {
                        Some((entry.node, &mut entry.attrs))
                    }
                    _ => None,
                };
                // Only a regular file has pages that its size could contradict.
                let is_file = |(_, attrs): &(_, &mut Attrs)| attrs.file_type() == libc::S_IFREG;
                let Some((node, attrs)) = reported.filter(is_file) else {
                    return response.complete_and_return(&mut reply);
                };
                let ready_at = mortar_sys::now();
                self.fs.cached_pages().hide_running_appends(node, attrs);
                self.fs.cached_pages().record_size_query(caller.pid, node);
                let attrs = *attrs;
                let purpose = match op {
                    Operation::GetAttr { has_handle: true } => AttrPurpose::Io,
                    _ => AttrPurpose::Other,
                };
                if !self.fs.cached_pages().must_refresh(node, &attrs, purpose) {
                    return response.complete_and_return(&mut aged(reply, ready_at));
                }
                let then = move || response.complete(aged(reply, ready_at));
                self.fs
                    .page_refresher()
                    .refresh(node, attrs.data_counter, Some(attrs.size), then);
            }
        }
    }
}

/// Wraps a readdir buffer, corrects the sizes, and counts the entries that it accepts.
struct CountingSink<'a> {
    fs: &'a Fs,
    thread: u32,
    sink: &'a mut dyn DirSink,
    entries: usize,
}

impl DirSink for CountingSink<'_> {
    fn add(&mut self, mut entry: ListedEntry<'_>) -> AddOutcome {
        let reported = entry.plus.as_mut().map(|(node, attrs)| {
            self.fs.cached_pages().hide_running_appends(*node, attrs);
            *node
        });
        let space = self.sink.add(entry);
        if let Some(node) = reported.filter(|_| space == AddOutcome::Added) {
            self.fs.cached_pages().record_size_query(self.thread, node);
        }
        self.entries += usize::from(space == AddOutcome::Added);
        space
    }
}

/// Deducts the time since `ready_at` from the timeouts in `reply`. The kernel counts them from its
/// arrival, and must not cache beyond the lease.
fn aged(mut reply: Reply, ready_at: Instant) -> Reply {
    let delay = ready_at.elapsed();
    let shorten = |timeout: &mut Duration| *timeout = timeout.saturating_sub(delay);
    match &mut reply {
        Reply::Attrs(_, timeout) => shorten(timeout),
        Reply::Entry(entry) | Reply::Created { entry, .. } => {
            shorten(&mut entry.entry_timeout);
            shorten(&mut entry.attr_timeout);
        }
        _ => {}
    }
    reply
}

fn or_error<T>(outcome: FsResult<T>, reply: impl FnOnce(T) -> Reply) -> Reply {
    outcome.map_or_else(Reply::Error, reply)
}

fn created_reply((entry, opened): (Entry, OpenOutcome)) -> Reply {
    Reply::Created {
        entry,
        handle: opened.handle,
        pages: opened.pages,
    }
}

fn done(outcome: FsResult<()>) -> Reply {
    or_error(outcome, |()| Reply::Done)
}

fn xattr_reply(response: XattrReply) -> Reply {
    match response {
        XattrReply::Len(len) => Reply::Len(len),
        XattrReply::Bytes(bytes) => Reply::Data(bytes),
    }
}
