//! Plans `fallocate`: preallocation, zeroing of ranges and hole punching.

use mortar_common::FsError;
use mortar_proto::data::change::Step;
use mortar_proto::data::{Fallocate, FallocateStep};

use super::context::{bytes_allocated, clear_privileges};
use super::{Context, PlanError, Planned, Space};

const KEEP_SIZE: u32 = libc::FALLOC_FL_KEEP_SIZE as u32;
const PUNCH_HOLE: u32 = libc::FALLOC_FL_PUNCH_HOLE as u32;
const ZERO_RANGE: u32 = libc::FALLOC_FL_ZERO_RANGE as u32;

pub(super) fn fallocate(op: &Fallocate, context: &Context<'_>) -> Result<Box<Planned>, PlanError> {
    if op.len == 0 {
        return Err(FsError::Invalid.into());
    }
    let punches = op.mode == PUNCH_HOLE | KEEP_SIZE;
    if !punches && op.mode & !KEEP_SIZE != 0 && op.mode & !KEEP_SIZE != ZERO_RANGE {
        return Err(FsError::NotSupported.into());
    }
    let gfid = context.gfid_or_previous(op.gfid)?;
    let object = context.file(gfid)?;
    let end = op.offset.checked_add(op.len).ok_or(FsError::FileTooLarge)?;
    if end > context.file_bytes_max() {
        return Err(FsError::FileTooLarge.into());
    }
    if op.lose && (op.mode != KEEP_SIZE || end > object.size) {
        return Err(FsError::Invalid.into());
    }
    // A quota charges sizes, so it would miss blocks past the end of the file.
    if !punches && op.mode & KEEP_SIZE != 0 && end > object.size && context.has_byte_limit(&object)
    {
        return Err(FsError::NotSupported.into());
    }
    // Blocks past the end of the file may be this request's own reservation, from before a failover.
    let past_end = object
        .blocks
        .saturating_mul(512)
        .saturating_sub(object.size);
    let bytes = match bytes_allocated(&object, op.offset, op.len) {
        _ if punches || op.lose => 0,
        0 if op.mode & ZERO_RANGE != 0 => context.bytes_for_write(&object, op.offset, op.len)?,
        bytes if op.len > Space::UNRESERVED_BYTES_MAX => bytes.saturating_sub(past_end),
        bytes => bytes,
    };
    context.check_space(bytes, 0)?;
    let (new_mode, drop_capability) = if op.kill_suidgid {
        clear_privileges(&object, object.mode)
    } else {
        (None, false)
    };
    let step = FallocateStep {
        gfid: Some(gfid),
        mode: op.mode,
        offset: op.offset,
        len: op.len,
        new_mode,
        drop_capability,
        lose: op.lose,
        reserve: false,
    };
    let planned = Planned::disk(Step::Fallocate(step), vec![gfid]).using_bytes(bytes);
    Ok(match op.mode & KEEP_SIZE {
        0 => planned.extending(&object, end),
        _ => planned,
    })
}
