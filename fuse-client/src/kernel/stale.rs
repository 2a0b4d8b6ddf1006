//! Replaces ESTALE with EIO where the kernel will not resolve the path again.
//!
//! - A request through a file handle has no path to retry. Its file is gone because the session
//!   that held it open was lost, or because a split-brain merge replaced it.
//! - A path retry that spans the loss of a session gets no third attempt ([`SyscallRetries`]).
//!
//! fstat(2), fchmod(2) and similar calls arrive without a handle. They are indistinguishable from
//! path operations, which need ESTALE, so they still return ESTALE.

use std::sync::Arc;

use mortar_common::FsError;

use super::reply::{Reply, Responder};
use super::request::{Operation, Request};
use crate::cache::NodeId;
use crate::fs::{DirSink, Interrupt, SyscallRetries};

/// How a request addresses its inode.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Access {
    /// Through an open file handle.
    Handle,
    /// Possibly as part of path resolution: a lookup, a permission check or a readlink.
    Resolution,
    /// By path, as the final operation after path resolution.
    Resolved,
}

impl Access {
    fn of(op: &Operation<'_>) -> Self {
        match op {
            Operation::SetAttr(change) if change.handle.is_some() => Access::Handle,
            Operation::GetAttr { has_handle: true }
            | Operation::Read { .. }
            | Operation::Write { .. }
            | Operation::Flush { .. }
            | Operation::Fsync { .. }
            | Operation::GetLock(_)
            | Operation::SetLock { .. }
            | Operation::Fallocate { .. }
            | Operation::Seek { .. }
            | Operation::CopyRange { .. } => Access::Handle,
            Operation::Lookup { .. }
            | Operation::GetAttr { has_handle: false }
            | Operation::GetXattr { .. }
            | Operation::ReadLink => Access::Resolution,
            _ => Access::Resolved,
        }
    }
}

/// Wraps a responder and replaces ESTALE with EIO where the kernel cannot retry the request.
pub(super) struct StaleFilter<A> {
    inner: A,
    retries: Arc<SyscallRetries>,
    thread: u32,
    node: NodeId,
    access: Access,
    /// Number of sessions lost so far, sampled when the request arrived.
    session_losses: u64,
}

impl<A> StaleFilter<A> {
    pub(super) fn new(inner: A, retries: &Arc<SyscallRetries>, request: &Request<'_>) -> Self {
        let access = Access::of(&request.op);
        if access != Access::Handle {
            retries.begin_request(request.caller.pid);
        }
        StaleFilter {
            inner,
            retries: Arc::clone(retries),
            thread: request.caller.pid,
            node: request.node,
            access,
            session_losses: retries.session_losses(),
        }
    }
}

impl<A: Responder> Responder for StaleFilter<A> {
    fn dir_buffer(&mut self) -> &mut dyn DirSink {
        self.inner.dir_buffer()
    }

    fn announce_return(&self) {
        self.inner.announce_return();
    }

    fn interrupt_flag(&mut self) -> Option<Arc<Interrupt>> {
        self.inner.interrupt_flag()
    }

    fn complete(self, mut reply: Reply) {
        self.complete_in_place(&mut reply);
    }

    fn complete_in_place(self, reply: &mut Reply) {
        match (&mut *reply, self.access) {
            (Reply::Error(error), access) if *error == FsError::Stale => {
                *error = match access {
                    Access::Handle => FsError::Io,
                    Access::Resolution | Access::Resolved => {
                        let losses = self.retries.session_losses();
                        self.retries
                            .record(self.thread, |it, _| it.error_for_missing(self.node, losses))
                    }
                };
            }
            (Reply::Entry(_), Access::Resolution) => {
                self.retries
                    .with(self.thread, |it, _| it.looked_up(self.session_losses));
            }
            (Reply::Created { entry, .. }, _) => {
                self.retries.record(self.thread, |syscall, _| {
                    syscall.created(entry.node);
                    syscall.end_request();
                });
                return self.inner.complete_in_place(reply);
            }
            (_, Access::Resolution) => {}
            (_, Access::Handle | Access::Resolved) => {
                self.retries.with(self.thread, |it, _| it.resolved())
            }
        }
        if self.access != Access::Handle {
            self.retries.end_request(self.thread);
        }
        self.inner.complete_in_place(reply);
    }
}
