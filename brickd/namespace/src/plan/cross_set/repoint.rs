//! Plans redirecting a pointer to the new home of a migrated object.

use bytes::Bytes;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Pointer, pointer};
use mortar_proto::data::change::Step;
use mortar_proto::data::{Repoint, SetXattrStep};

use super::remote::read_pointer;
use crate::plan::{Context, PlanError, Planned};

/// Plans updating a local directory entry whose object has migrated from one remote replica set to
/// another, so that the entry names the new set. Plans no change if the entry already reflects this
/// or a later migration.
pub(in crate::plan) fn repoint(
    op: &Repoint,
    context: &Context<'_>,
) -> Result<Box<Planned>, PlanError> {
    let pointer_id = context.gfid_or_previous(op.pointer)?;
    context.object(pointer_id)?;
    let home = SetIndex::from_home(op.home).ok_or(FsError::Invalid)?;
    if !pointer_id.is_pointer() {
        return Err(FsError::Invalid.into());
    }
    let pointer = read_pointer(context.store, pointer_id)?.ok_or(FsError::Invalid)?;
    if !pointer::is_later_name(&op.away, &pointer.remote_name) {
        // The object has migrated again, and that update arrived first.
        return Ok(Planned::nothing(Vec::new()));
    }
    let step = SetXattrStep {
        gfid: Some(pointer_id),
        name: Bytes::from_static(pointer::HOME_XATTR),
        value: Pointer::home_xattr_value(home, &op.away).into(),
        new_mode: None,
    };
    Ok(Planned::disk(Step::Setxattr(step), Vec::new()))
}
