//! Plans `write` and `fsync`.

use mortar_common::FsError;
use mortar_proto::data::change::Step;
use mortar_proto::data::{Fsync, FsyncStep, Write, WriteStep, result};

use super::context::clear_privileges;
use super::{Context, PlanError, Planned};

pub(super) fn write(op: &Write, context: &Context<'_>) -> Result<Box<Planned>, PlanError> {
    let gfid = context.gfid_or_previous(op.gfid)?;
    let object = context.file(gfid)?;
    let requested = u64::from(op.len);
    let offset = if op.append { object.size } else { op.offset };
    let result_of = |count| {
        if op.append {
            result::Ok::Offset(offset)
        } else {
            result::Ok::Count(count)
        }
    };
    let max_size = context.file_bytes_max();
    let len = if op.from_page_cache {
        // The kernel writes back mapped pages whole; bytes beyond EOF are not data.
        requested.min(object.size.saturating_sub(offset))
    } else if op.append {
        // An append is all or nothing.
        if requested > max_size.saturating_sub(offset) {
            return Err(FsError::FileTooLarge.into());
        }
        requested
    } else {
        if requested > 0 && offset >= max_size {
            return Err(FsError::FileTooLarge.into());
        }
        requested.min(max_size.saturating_sub(offset))
    };
    if len == 0 {
        return Ok(Planned::nothing(vec![gfid]).with_result(result_of(requested)));
    }
    let bytes = context.bytes_for_write(&object, offset, len)?;
    context.check_space(bytes, 0)?;
    let (new_mode, drop_capability) = if op.kill_suidgid {
        clear_privileges(&object, object.mode)
    } else {
        (None, false)
    };
    // At most op.len, so the cast cannot truncate.
    let len = len as u32;
    let step = WriteStep {
        gfid: Some(gfid),
        offset,
        len,
        new_mode,
        drop_capability,
        sync: op.sync,
    };
    let count = if op.from_page_cache {
        requested
    } else {
        u64::from(len)
    };
    let mut planned = Planned::disk(Step::Write(step), vec![gfid])
        .using_bytes(bytes)
        .extending(&object, offset + u64::from(len));
    planned.payload_bytes = len;
    Ok(planned.with_result(result_of(count)))
}

pub(super) fn fsync(op: &Fsync, context: &Context<'_>) -> Result<Box<Planned>, PlanError> {
    let gfid = context.gfid_or_previous(op.gfid)?;
    // Any type will do: other replica sets sync pointers, and a mount with `dirsync` syncs all that it creates.
    context.object(gfid)?;
    let step = FsyncStep {
        gfid: Some(gfid),
        data_only: op.data_only,
        whole_brick: false,
    };
    Ok(Planned::disk(Step::Fsync(step), vec![gfid]))
}
