//! Bounds the orphans of a replica set, each of which has a marker in one directory of the brick.
//!
//! They are the files that are open without a name, and the removed pointers whose replica set has not replied yet.
//! The limit leaves room for the markers that cannot be refused, such as those of files that a snapshot keeps.

use mortar_common::FsError;
use mortar_proto::data::Op;
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;

use super::{Context, Planned};
use crate::session_state::SessionTable;

/// About a quarter of what an ext4 directory holds.
pub(super) const ORPHANS_MAX: usize = 1 << 21;

/// Fails with ENOSPC if `planned` would exceed the limit on orphans (unlinked but open files),
/// unless `op` has already taken effect in another replica set.
pub(super) fn check_limit(
    op: &Op,
    planned: &Planned,
    context: &Context<'_>,
) -> Result<(), FsError> {
    let can_fail = || {
        let is_local_rename =
            matches!(&op.op, Some(OpKind::Rename(it)) if context.destination_set(it).is_none());
        context.others.is_none_or(|it| it.replies.is_empty())
            && (is_local_rename || matches!(op.op, Some(OpKind::Create(_) | OpKind::Unlink(_))))
    };
    let is_refused = planned.steps().any(adds_orphan)
        && context.query_state(SessionTable::orphan_count) >= ORPHANS_MAX
        && can_fail();
    match is_refused {
        true => Err(FsError::NoSpace),
        false => Ok(()),
    }
}

fn adds_orphan(step: &Step) -> bool {
    matches!(step, Step::Create(it) if it.name.is_empty())
        || matches!(step, Step::Unlink(it) if it.orphan)
        || matches!(step, Step::Rename(it) if it.replaced_orphan)
}
