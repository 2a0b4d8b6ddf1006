//! Enforces the volume option `features.read-only`.

use std::sync::atomic::Ordering;

use brickd_namespace::session_state::CacheLookup;
use brickd_options::Access;
use brickd_replica::Operation;
use mortar_proto::OpClass;
use mortar_proto::data::SplitBrainWork;
use mortar_proto::data::op::Op;

use super::Distributor;

impl Distributor {
    /// Applies the volume option `features.read-only`: sets whether clients' changes fail with
    /// EROFS.
    pub fn set_access(&self, access: Access) {
        let is_read_only = access == Access::ReadOnly;
        self.is_read_only.store(is_read_only, Ordering::SeqCst);
    }

    /// Returns whether the reply cache has the outcome of `operation`.
    pub(super) fn was_executed(&self, operation: &Operation<'_>) -> bool {
        let (state, origin) = (self.replica.lock_session_state(), operation.origin);
        let cached = |it| state.cached_result(it, origin.slot, origin.seq, origin.index);
        matches!(
            operation.requester().map(cached),
            Some(CacheLookup::Done(_))
        )
    }

    /// Returns whether `operation` must fail with EROFS because the volume is read-only. Requests
    /// of other replica sets and of split-brain merges are exempt, because they complete earlier
    /// changes. A retransmission gets its first outcome. An operation that may already have changed
    /// another set is completed, because EROFS must mean "no effect".
    pub(super) fn is_write_protected(&self, operation: &Operation<'_>) -> bool {
        let request = operation.request;
        self.is_read_only.load(Ordering::SeqCst)
            && !request.for_set
            && request.split_brain_work() == SplitBrainWork::None
            // Buffered changes were acknowledged under a write lease, which the option revokes.
            && operation.op.op.as_ref().map(OpClass::of) == Some(OpClass::Change)
            && !self.was_executed(operation)
            && !self.replica.has_lost_piece(operation)
            && !(request.again && self.layout.get().is_some() && changes_names(operation))
    }
}

fn changes_names(operation: &Operation<'_>) -> bool {
    matches!(
        operation.op.op,
        Some(Op::Create(_) | Op::Link(_) | Op::Unlink(_) | Op::Rmdir(_) | Op::Rename(_))
    )
}
