//! Dispatches FUSE requests to [`Fs`] and converts the results to replies.
//!
//! The thread that read a request serves it to completion. Only a lock request that must block is
//! handed off, together with its responder.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Instant;

use mortar_common::{FsError, cpu_latency};
use mortar_proto::data::Caller;

use super::convert::rename_how;
use super::reply::{Answerer, Reply};
use super::request::{Operation, Request};
use super::squash::squash;
use super::stale::StaleFilter;
use crate::cache::NodeId;
use crate::fs::notes::{Note, PageRange, Then};
use crate::fs::{
    Closes, DirSink, DropFirst, Entry, Fs, FsResult, Listed, LockAsk, LockWait, NewNode, Opened,
    RangeChange, Room, Written, XattrAnswer,
};

/// Serves FUSE requests, sending exactly one reply to each.
pub trait Serve: Send + Sync + 'static {
    /// Executes one FUSE request and sends its reply through the given responder.
    fn serve(&self, request: Request<'_>, answer: impl Answerer);

    /// Handles FUSE_FORGET: decrements the lookup count of `node` by `lookups`. No reply is sent.
    fn forget(&self, node: NodeId, lookups: u64);

    /// Returns the tracker of in-flight RELEASE requests. The loop must register each RELEASE there
    /// as soon as it is received.
    fn closes(&self) -> &Arc<Closes>;
}

/// Passes `request` to the handler, catching panics: a panic fails only this request, with EIO.
pub fn serve_whatever_comes(to: &impl Serve, request: Request<'_>, answer: impl Answerer) {
    let (name, node, pid) = (request.op.name(), request.node, request.caller.pid);
    cpu_latency::request_came();
    guarded(name, node, pid, || to.serve(request, answer));
}

/// Runs `work`, catching and logging any panic. `name` (the FUSE operation), `node` and `pid`
/// identify the request in the log.
pub fn guarded(name: &str, node: NodeId, pid: u32, work: impl FnOnce()) {
    let Err(panic) = catch_unwind(AssertUnwindSafe(work)) else {
        return;
    };
    let words = panic
        .downcast_ref::<String>()
        .map(String::as_str)
        .or_else(|| panic.downcast_ref::<&str>().copied())
        .unwrap_or("no panic message");
    tracing::error!(
        "FUSE {name} from process {pid} on inode {} panicked and failed with EIO; this is a bug \
         in the client, please report it: {words}",
        node.0
    );
}

/// The request handler used by both FUSE loops; dispatches to [`Fs`].
pub struct Handler {
    fs: Arc<Fs>,
}

impl Handler {
    /// Creates a handler that dispatches FUSE requests to `fs`.
    pub fn new(fs: Arc<Fs>) -> Self {
        Handler { fs }
    }

    fn names(&self, caller: Caller, node: NodeId, op: &Operation<'_>) -> Option<Reply> {
        let fs = &self.fs;
        let new = |mode, rdev, target| NewNode { mode, rdev, target };
        Some(match *op {
            Operation::Lookup { name } => match fs.lookup(caller, node, name) {
                Err(FsError::NotFound) if !fs.absence_timeout().is_zero() => {
                    Reply::Absent(fs.absence_timeout())
                }
                outcome => or_error(outcome, Reply::Entry),
            },
            Operation::ReadLink => or_error(fs.readlink(caller, node), Reply::Data),
            Operation::Symlink { name, target } => {
                let new = new(libc::S_IFLNK | 0o777, 0, target);
                or_error(fs.make(caller, node, name, new), Reply::Entry)
            }
            Operation::MkNod { name, mode, rdev } => or_error(
                fs.make(caller, node, name, new(mode, rdev, &[])),
                Reply::Entry,
            ),
            Operation::Unlink { name } => done(fs.unlink(caller, node, name)),
            Operation::RmDir { name } => done(fs.rmdir(caller, node, name)),
            Operation::Rename {
                name,
                to,
                to_name,
                flags,
            } => done(
                rename_how(flags)
                    .and_then(|how| fs.rename(caller, (node, name), (to, to_name), how)),
            ),
            Operation::Link { of, name } => or_error(fs.link(caller, of, node, name), Reply::Entry),
            _ => return None,
        })
    }

    fn files(&self, caller: Caller, node: NodeId, op: &Operation<'_>) -> Option<Reply> {
        let fs = &self.fs;
        Some(match *op {
            Operation::Create { name, mode, how } => {
                or_error(fs.create(caller, node, name, mode, how), created)
            }
            Operation::CreateUnnamed { mode, how } => {
                or_error(fs.create_unnamed(caller, node, mode, how), created)
            }
            Operation::Read {
                handle,
                offset,
                len,
            } => or_error(fs.read(caller, node, handle, offset, len), Reply::Data),
            Operation::Flush { handle, owner } => done(fs.flush(caller, handle, owner)),
            Operation::Release { handle } => done(fs.release(caller, handle)),
            Operation::Fsync { handle, data_only } => {
                done(fs.fsync_file(caller, handle, data_only))
            }
            Operation::GetLock(ask) => or_error(fs.getlk(caller, ask), Reply::Lock),
            _ => return None,
        })
    }

    fn rest(&self, caller: Caller, node: NodeId, op: &Operation<'_>) -> Reply {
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
            Operation::StatFs => or_error(fs.statfs(caller), Reply::StatFs),
            Operation::SetXattr {
                name,
                value,
                flags,
                kill_sgid,
            } => done(fs.setxattr(caller, node, name, value, flags, kill_sgid)),
            Operation::GetXattr { name, room } => {
                or_error(fs.getxattr(caller, node, name, room), xattr)
            }
            Operation::ListXattr { room } => or_error(fs.listxattr(caller, node, room), xattr),
            Operation::RemoveXattr { name } => done(fs.removexattr(caller, node, name)),
            // The kernel checks permissions itself (default_permissions).
            Operation::Access => Reply::Done,
            Operation::Control => Reply::NoControl,
            _ => Reply::Error(FsError::NotImplemented),
        }
    }

    /// Replies to an OPEN request. If the kernel's cached attributes or pages of `node` are stale,
    /// the invalidation thread invalidates them first and then sends the reply, so that a read
    /// through the new handle cannot stop at an outdated file size.
    fn opened(&self, node: NodeId, outcome: FsResult<Opened>, answer: impl Answerer) {
        let Opened {
            handle,
            pages,
            first,
        } = match outcome {
            Ok(opened) => opened,
            Err(error) => return answer.answer(Reply::Error(error)),
        };
        let reply = Reply::Opened { handle, pages };
        let note = match first {
            DropFirst::Nothing => return answer.answer(reply),
            DropFirst::Attributes => Note::DropAttributes {
                node,
                then: Box::new(move || answer.answer(reply)),
            },
            DropFirst::Pages { data_counter } => {
                let fs = self.fs.clone();
                let then: Then = Box::new(move || {
                    fs.pages_dropped(node, data_counter);
                    answer.answer(reply);
                });
                let then = Some(then);
                Note::DropPages { node, then }
            }
        };
        self.fs.notes().push(note);
    }

    fn written(&self, node: NodeId, outcome: FsResult<Written>, answer: impl Answerer) {
        match outcome {
            Ok(Written {
                len,
                read_meanwhile: Some(range),
            }) => {
                let then = Box::new(move || answer.answer(Reply::Written(len)));
                self.fs.notes().push(Note::DropRange { node, range, then });
            }
            outcome => answer.answer(or_error(outcome, |it| Reply::Written(it.len))),
        }
    }

    /// Replies to a request that modified a file range on the server (fallocate, copy_file_range).
    /// The kernel's cached pages of that range, if any is given, are invalidated before the reply.
    fn changed(
        &self,
        node: NodeId,
        outcome: FsResult<(Reply, Option<RangeChange>)>,
        answer: impl Answerer,
    ) {
        let (reply, change) = match outcome {
            Ok(changed) => changed,
            Err(error) => return answer.answer(Reply::Error(error)),
        };
        let Some(change) = change else {
            return answer.answer(reply);
        };
        let range = change.pages();
        let then = Box::new(move || {
            drop(change);
            answer.answer(reply);
        });
        self.fs.notes().push(Note::DropRange { node, range, then });
    }

    /// Serves an LSEEK request (SEEK_DATA, SEEK_HOLE); `seek` is `(handle, offset, whence)`. If the
    /// file may have dirty mmap pages, they are first written back by invalidating the page cache
    /// from `offset` on, and the reply is deferred until then.
    fn seek(&self, caller: Caller, node: NodeId, seek: (u64, i64, i32), answer: impl Answerer) {
        let (handle, offset, whence) = seek;
        let fs = Arc::clone(&self.fs);
        let answers = move || {
            answer.answer(or_error(
                fs.lseek(caller, handle, offset, whence),
                Reply::Offset,
            ))
        };
        if !self.fs.may_have_stores(handle) {
            return answers();
        }
        let range = PageRange {
            offset: u64::try_from(offset).unwrap_or(0),
            len: 0,
        };
        let then = Box::new(move || {
            // The invalidation thread must not block on a brick. If the spawn fails, the dropped
            // responder replies EIO.
            let thread = std::thread::Builder::new().name("seek".to_owned());
            if let Err(error) = thread.spawn(answers) {
                tracing::warn!(%error, "cannot spawn a thread for lseek (SEEK_DATA/SEEK_HOLE); returning EIO");
            }
        });
        self.fs.notes().push(Note::DropRange { node, range, then });
    }

    fn set_lock(&self, caller: Caller, ask: LockAsk, may_wait: bool, mut answer: impl Answerer) {
        let wait = match may_wait {
            false => LockWait::No,
            true => match answer.interrupt() {
                Some(interrupt) => LockWait::UntilInterrupt(interrupt),
                None => LockWait::UntilSignal,
            },
        };
        let answer = Box::new(move |outcome| answer.answer(done(outcome)));
        self.fs.setlk(caller, ask, wait, answer);
    }
}

impl Serve for Handler {
    fn serve(&self, mut request: Request<'_>, answer: impl Answerer) {
        let (kind, began) = (request.op.kind(), Instant::now());
        let answer = StaleFilter::new(answer, self.fs.path_retries(), &request);
        let may = match self.fs.squashes_root() {
            true => squash(&self.fs, &mut request),
            false => Ok(()),
        };
        match may {
            Ok(()) => self.answer(request, answer),
            Err(error) => answer.answer(Reply::Error(error)),
        }
        if let Some(kind) = kind {
            self.fs.router().latencies().note(kind, began.elapsed());
        }
    }

    fn forget(&self, node: NodeId, lookups: u64) {
        self.fs.forget(node, lookups);
    }

    fn closes(&self) -> &Arc<Closes> {
        self.fs.closes()
    }
}

impl Handler {
    fn answer(&self, request: Request<'_>, mut answer: impl Answerer) {
        let Request { caller, node, op } = request;
        match op {
            Operation::Open(how) => self.opened(node, self.fs.open(caller, node, how), answer),
            Operation::Write {
                handle,
                offset,
                bytes,
                how,
            } => {
                let outcome = self.fs.write(caller, node, handle, offset, bytes, how);
                self.written(node, outcome, answer);
            }
            Operation::Fallocate {
                handle,
                mode,
                offset,
                len,
            } => {
                let range = (offset, len);
                let outcome = self.fs.fallocate(caller, node, handle, mode, range);
                self.changed(node, outcome.map(|change| (Reply::Done, change)), answer);
            }
            Operation::CopyRange {
                handle,
                offset,
                to,
                to_handle,
                to_offset,
                len,
            } => {
                let (from, target) = ((handle, offset), (to, to_handle, to_offset));
                let outcome = self.fs.copy_range(caller, from, target, len);
                let outcome = outcome.map(|(len, change)| (Reply::Written(len), Some(change)));
                self.changed(to, outcome, answer);
            }
            Operation::Seek {
                handle,
                offset,
                whence,
            } => self.seek(caller, node, (handle, offset, whence), answer),
            Operation::SetLock { ask, may_wait } => self.set_lock(caller, ask, may_wait, answer),
            Operation::ReadDir {
                handle,
                offset,
                detail,
            } => {
                let mut listing = Counted {
                    sink: answer.listing(),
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
                answer.answer(reply);
            }
            ref op => {
                let reply = self
                    .names(caller, node, op)
                    .or_else(|| self.files(caller, node, op))
                    .unwrap_or_else(|| self.rest(caller, node, op));
                answer.answer(match reply {
                    Reply::Error(FsError::Stale) => Reply::Error(self.fs.went_away(caller, node)),
                    reply => {
                        if !matches!(op, Operation::Lookup { .. } | Operation::GetAttr { .. }) {
                            self.fs.went_well(caller);
                        }
                        reply
                    }
                });
            }
        }
    }
}

/// Wraps a readdir buffer and counts the entries that it accepts.
struct Counted<'a> {
    sink: &'a mut dyn DirSink,
    entries: usize,
}

impl DirSink for Counted<'_> {
    fn add(&mut self, entry: Listed<'_>) -> Room {
        let room = self.sink.add(entry);
        self.entries += usize::from(room == Room::Taken);
        room
    }
}

fn or_error<T>(outcome: FsResult<T>, reply: impl FnOnce(T) -> Reply) -> Reply {
    outcome.map_or_else(Reply::Error, reply)
}

fn created((entry, opened): (Entry, Opened)) -> Reply {
    Reply::Created {
        entry,
        handle: opened.handle,
        pages: opened.pages,
    }
}

fn done(outcome: FsResult<()>) -> Reply {
    or_error(outcome, |()| Reply::Done)
}

fn xattr(answer: XattrAnswer) -> Reply {
    match answer {
        XattrAnswer::Len(len) => Reply::Len(len),
        XattrAnswer::Bytes(bytes) => Reply::Data(bytes),
    }
}
