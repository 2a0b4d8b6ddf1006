//! Staged copies: the copies of migrating files that have not replaced their originals.
//!
//! A staged copy has the file's gfid, but stale or missing data. Clients may still ask its set for
//! the file, because it was there before or a migration was announced. To them it does not exist.
//! The `TakeOver` step replaces the marks with the file's own attributes. From then on a handover
//! record hides the copy, and the planner sees it with the same marks.

use mortar_common::FsError;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{Object, SplitWork};

use super::Context;

/// The mode of a staged copy.
pub const STAGED_MODE: u32 = libc::S_IFREG | libc::S_ISVTX;
/// The group of a staged copy. The mode alone would also match a file after `chmod 1000`.
pub const STAGED_GID: u32 = 0xfffe_4d52;

/// Returns whether `object` is a staged copy.
pub fn is_staged(object: &Object) -> bool {
    object.mode == STAGED_MODE && object.gid == STAGED_GID
}

/// Fails with EINVAL if `op` would give a user's file the group of staged copies, so that a later
/// chmod could hide it. A split-brain merge may replay the creation of a staged copy.
pub(super) fn check_group_not_reserved(op: &OpKind, context: &Context<'_>) -> Result<(), FsError> {
    let is_reserved = matches!(op, OpKind::Setattr(set) if set.gid == Some(STAGED_GID))
        || (matches!(op, OpKind::Create(_)) && context.caller.gid == STAGED_GID);
    match is_reserved && context.split == SplitWork::SplitNone {
        true => Err(FsError::Invalid),
        false => Ok(()),
    }
}
