//! Plans `copy_file_range`. Each brick copies the range locally, so no data crosses the network.

use mortar_common::FsError;
use mortar_proto::data::change::Step;
use mortar_proto::data::{CopyRange, CopyRangeStep, result};

use super::context::clear_privileges;
use super::{Context, PlanError, Planned};

/// The maximum number of bytes that one change copies, so that a busy replica is not mistaken for a
/// stalled one. Callers continue after a short count.
pub const COPY_RANGE_BYTES_MAX: u64 = 32 << 20;

pub(super) fn copy_range(op: &CopyRange, context: &Context<'_>) -> Result<Box<Planned>, PlanError> {
    let from = context.gfid_or_previous(op.from)?;
    let to = context.gfid_or_previous(op.to)?;
    let source = context.file(from)?;
    let target = context.file(to)?;
    for offset in [op.from_offset, op.to_offset] {
        offset.checked_add(op.len).ok_or(FsError::Overflow)?;
    }
    let max_size = context.file_bytes_max();
    if op.len > 0 && op.to_offset >= max_size {
        return Err(FsError::FileTooLarge.into());
    }
    let len = op
        .len
        .min(max_size.saturating_sub(op.to_offset))
        .min(source.size.saturating_sub(op.from_offset));
    if from == to && len > 0 && op.from_offset.abs_diff(op.to_offset) < len {
        return Err(FsError::Invalid.into());
    }
    let len = len.min(COPY_RANGE_BYTES_MAX);
    let touched = vec![to, from];
    if len == 0 {
        return Ok(Planned::nothing(touched).with_result(result::Ok::Count(0)));
    }
    let bytes = context.bytes_for_write(&target, op.to_offset, len)?;
    context.check_space(bytes, 0)?;
    let (new_mode, drop_capability) = if op.kill_suidgid {
        clear_privileges(&target, target.mode)
    } else {
        (None, false)
    };
    let step = CopyRangeStep {
        from: Some(from),
        from_offset: op.from_offset,
        to: Some(to),
        to_offset: op.to_offset,
        len,
        new_mode,
        drop_capability,
    };
    let planned = Planned::disk(Step::CopyRange(step), touched)
        .using_bytes(bytes)
        .extending(&target, op.to_offset + len);
    Ok(planned.with_result(result::Ok::Count(len)))
}
