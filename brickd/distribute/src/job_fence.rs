//! Enforces the fences of restores, clones and geo-replication secondaries. A *fence* reserves a
//! volume, or some of its quotas, for the latest attempt of one job.
//!
//! | rule | the failure that it prevents |
//! |---|---|
//! | Changes of mounts fail with EROFS, and merges wait. | The job erases a write that its safety snapshot lacks. |
//! | Reads of mounts fail with EBUSY. | A program sees a mix of two states. |
//! | A request of the job needs the token of its latest attempt. | A stalled host, or a registry that was rolled back, erases later writes. |

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;

use brickd_replica::{HistoryFailure, NotServed, Operation};
use mortar_common::FsError;
use mortar_proto::OpClass;
use mortar_proto::data::SplitBrainWork;
use mortar_proto::data::op::Op;
use mortar_sys::now_ms;

use crate::Distributor;

const DRAIN_MS_MAX: u64 = 3_000;
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Counts the changes in flight, so that a job that has raised a fence can wait for those that
/// missed it. Two counters alternate, so that new changes cannot starve that wait.
#[derive(Default)]
pub struct Gate {
    turn: AtomicUsize,
    running: [AtomicUsize; 2],
    /// Whether all mounts are kept out, because the volume runs only for a restore. That job may
    /// have no fence yet.
    pub is_closed: AtomicBool,
    /// Whether the volume is a secondary of geo-replication.
    pub is_secondary: AtomicBool,
}

/// Counts one change as in flight, until it is dropped.
pub struct Passage<'a>(&'a AtomicUsize);

impl Drop for Passage<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}

impl Gate {
    /// Counts `operation` as in flight until the result is dropped. Returns `None` unless it is a
    /// mutating operation. Must be called before checking whether a restore, a clone or
    /// geo-replication has reserved the operation's object.
    pub fn enter(&self, operation: &Operation<'_>) -> Option<Passage<'_>> {
        operation
            .op
            .op
            .as_ref()
            .filter(|it| OpClass::of(it) == OpClass::Change)?;
        let count = &self.running[self.turn.load(SeqCst) % 2];
        count.fetch_add(1, SeqCst);
        Some(Passage(count))
    }

    /// Waits until the changes that are in flight now have finished. Fails with EAGAIN after a
    /// timeout.
    pub fn drain(&self) -> Result<(), FsError> {
        let until_ms = now_ms() + DRAIN_MS_MAX;
        for (turn, count) in self.running.iter().enumerate() {
            self.turn.store(turn + 1, SeqCst);
            while count.load(SeqCst) > 0 {
                if now_ms() > until_ms {
                    return Err(FsError::Again);
                }
                mortar_sys::sleep(DRAIN_POLL_INTERVAL);
            }
        }
        Ok(())
    }
}

impl Distributor {
    pub(crate) fn is_secondary(&self) -> bool {
        self.gate.is_secondary.load(SeqCst)
    }

    /// Returns the error with which `operation` must fail because a restore, a clone or
    /// geo-replication has reserved its object, or because it comes from a superseded attempt of
    /// such a job. Returns `None` if it may proceed.
    pub(super) fn fence_refusal(
        &self,
        operation: &Operation<'_>,
    ) -> Result<Option<FsError>, NotServed> {
        let (request, Some(op)) = (operation.request, &operation.op.op) else {
            return Ok(None);
        };
        let is_change = OpClass::of(op) == OpClass::Change;
        let is_checked = match request.for_set {
            true => is_change && request.job_token != 0,
            false => is_change || self.knows_snapshots() && shows_content(op),
        };
        let is_closed = || self.gate.is_closed.load(SeqCst) || self.is_secondary();
        if !is_checked
            || !request.for_set && self.replica.snapshots().has_no_fence() && !is_closed()
        {
            return Ok(None);
        }
        let catalog = match self.replica.snapshots().catalog() {
            Ok(catalog) => catalog,
            Err(HistoryFailure::NotServed(status)) => return Err(status),
            Err(HistoryFailure::Refused(error)) => return Ok(Some(error)),
        };
        let fences = &catalog.fences.raised;
        let is_closed = is_closed();
        if request.for_set {
            let is_current =
                fences.iter().any(|it| it.token() == request.job_token) && !self.is_standalone();
            return Ok((!is_current).then_some(FsError::Interrupted));
        }
        if fences.is_empty() && !is_closed {
            return Ok(None);
        }
        let second = if let Op::CopyRange(copy) = op {
            copy.from
        } else if let Op::Rmdir(rmdir) = op {
            rmdir.gfid
        } else {
            None
        };
        let mut objects = [
            mortar_proto::routing_target(op).or(operation.previous),
            second,
        ]
        .into_iter()
        .flatten()
        .flat_map(|it| self.store().object(it));
        // Mount points and their parents need the attributes of directories.
        let is_inside = objects.any(|object| {
            !(object.is_dir() && matches!(op, Op::Getattr(_)))
                && (is_closed || fences.iter().any(|it| it.excludes(object.project)))
        });
        Ok(match is_inside && !self.was_executed(operation) {
            false => None,
            true if request.split_brain_work() == SplitBrainWork::Merge => {
                return Err(NotServed::not_ready("a snapshot is being restored"));
            }
            true if !is_change => Some(FsError::Busy),
            // EROFS means "no effect", but an earlier transmission may have changed another set.
            true if request.again => Some(FsError::Io),
            true => Some(FsError::ReadOnly),
        })
    }
}

/// Returns whether `op` reads state that a restore may be changing. Reporting an unlinked file that
/// is already open does not count, so that the job always learns of such a file.
fn shows_content(op: &Op) -> bool {
    matches!(
        op,
        Op::Lookup(_)
            | Op::Getattr(_)
            | Op::Readlink(_)
            | Op::Read(_)
            | Op::Readdir(_)
            | Op::Seek(_)
    ) || matches!(op, Op::Open(open) if !open.unnamed)
}
