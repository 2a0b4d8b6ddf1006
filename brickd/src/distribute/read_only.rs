//! Enforces the volume option `features.read-only`.

use std::sync::atomic::Ordering;

use mortar_proto::data::SplitWork;
use mortar_proto::data::op::Op;

use super::Distributor;
use crate::options::Access;
use crate::replica::Operation;
use crate::replica::clients::session_state::CacheLookup;

impl Distributor {
    /// Applies the volume option.
    pub fn set_access(&self, access: Access) {
        let is_read_only = access == Access::ReadOnly;
        self.is_read_only.store(is_read_only, Ordering::SeqCst);
    }

    /// Returns whether `operation` fails with EROFS. Other replica sets and split-brain merges
    /// complete changes that began earlier, and a retransmission gets its first outcome. One that may
    /// have changed another set already is completed, because EROFS must mean "no effect".
    pub(super) fn is_write_protected(&self, operation: &Operation<'_>) -> bool {
        let (request, origin) = (operation.request, operation.origin);
        let was_executed = || {
            let state = self.replica.lock_session_state();
            let cached =
                state.cached_result(operation.session(), origin.slot, origin.seq, origin.index);
            matches!(cached, CacheLookup::Done(_))
        };
        self.is_read_only.load(Ordering::SeqCst)
            && !request.for_set
            && request.split_work() == SplitWork::SplitNone
            && operation.op.op.as_ref().is_some_and(begins_a_change)
            && !was_executed()
            && !(request.again && self.layout.get().is_some() && changes_names(operation))
    }
}

fn changes_names(operation: &Operation<'_>) -> bool {
    matches!(
        operation.op.op,
        Some(Op::Create(_) | Op::Link(_) | Op::Unlink(_) | Op::Rmdir(_) | Op::Rename(_))
    )
}

fn begins_a_change(op: &Op) -> bool {
    match op {
        Op::Create(_)
        | Op::Link(_)
        | Op::Unlink(_)
        | Op::Rmdir(_)
        | Op::Rename(_)
        | Op::Setattr(_)
        | Op::Write(_)
        | Op::Fallocate(_)
        | Op::CopyRange(_)
        | Op::Setxattr(_)
        | Op::Removexattr(_) => true,
        Op::Open(open) => open.truncate,
        // These writes were acknowledged under a write lease, which the option revokes.
        Op::Update(_) => false,
        Op::Lookup(_)
        | Op::Getattr(_)
        | Op::Readlink(_)
        | Op::Read(_)
        | Op::Readdir(_)
        | Op::Statfs(_)
        | Op::Getxattr(_)
        | Op::Listxattr(_)
        | Op::Seek(_)
        | Op::Getlock(_)
        | Op::SumRange(_)
        | Op::HealStat(_)
        | Op::Orphans(_)
        | Op::LeaveAway(_)
        | Op::AloneMarks(_)
        | Op::Touched(_)
        | Op::StoreSums(_)
        | Op::Fsync(_)
        | Op::SessionOpen(_)
        | Op::SessionClose(_)
        | Op::Release(_)
        | Op::Setlock(_)
        | Op::ReleaseOwner(_)
        | Op::Keepalive(_)
        | Op::MergeEnd(_)
        | Op::MakeAway(_)
        | Op::Arrive(_)
        | Op::EndMove(_)
        | Op::TakeOver(_)
        | Op::Repoint(_)
        | Op::GetQuota(_)
        | Op::SetProject(_)
        | Op::SyncBricks(_)
        | Op::ListUsage(_)
        | Op::Migrate(_) => false,
    }
}
