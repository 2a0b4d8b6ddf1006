//! Plans changes of mode, owner, size and timestamps, and the clearing of setuid, setgid and
//! capabilities that they entail.

use mortar_common::FsError;
use mortar_proto::data::change::Step;
use mortar_proto::data::{Object, SetAttr, SetAttrStep, SetTime, Time, set_time};

use super::context::{PERMISSIONS, S_IFMT, S_ISGID, clear_privileges};
use super::{Context, PlanError, Planned, Stamp};

const NANOS_PER_SECOND: u32 = 1_000_000_000;

pub(super) fn setattr(op: &SetAttr, context: &Context<'_>) -> Result<Box<Planned>, PlanError> {
    let gfid = context.gfid_or_previous(op.gfid)?;
    let object = context.object(gfid)?;
    if op.mode.is_some() && object.is_symlink() {
        return Err(FsError::NotSupported.into());
    }
    check_size(op.size, &object, context)?;
    let (atime, stamp_atime) = time_of(op.atime.as_ref())?;
    let (mtime, stamp_mtime) = time_of(op.mtime.as_ref())?;
    // A chown clears setuid, setgid and capabilities, even for root and even if the owner is
    // unchanged.
    let chowned = op.uid.is_some() || op.gid.is_some();
    let (after_kill, drop_capability) = if op.kill_suidgid || chowned {
        clear_privileges(&object, object.mode)
    } else {
        (
            None,
            op.drop_capability && clear_privileges(&object, object.mode).1,
        )
    };
    let requested_mode = op
        .mode
        .map(|mode| object.mode & S_IFMT | mode & PERMISSIONS);
    let step = SetAttrStep {
        project: 0,
        gfid: Some(gfid),
        mode: match (requested_mode, op.kill_suidgid) {
            (Some(mode), true) => Some(clear_privileges(&object, mode).0.unwrap_or(mode)),
            (Some(mode), false) => Some(mode),
            (None, _) if op.kill_sgid_of == Some(object.gid) && object.mode & S_ISGID != 0 => {
                Some(after_kill.unwrap_or(object.mode) & !S_ISGID)
            }
            (None, _) => after_kill,
        },
        uid: op.uid,
        gid: op.gid,
        size: op.size,
        atime: atime.map(|it| context.limits.clamp_time(it)),
        mtime: mtime.map(|it| context.limits.clamp_time(it)),
        drop_capability,
        open: false,
    };
    let stamp = Stamp {
        atime: stamp_atime,
        mtime: stamp_mtime || (op.size.is_some() && mtime.is_none()),
    };
    let changes_nothing = step.mode.is_none()
        && !chowned
        && step.size.is_none()
        && step.atime.is_none()
        && step.mtime.is_none()
        && !drop_capability
        && stamp == Stamp::default();
    if changes_nothing {
        return Ok(Planned::nothing(vec![gfid]));
    }
    let mut planned = Planned::disk(Step::Setattr(step), vec![gfid]);
    planned.stamp = stamp;
    Ok(planned.extending(&object, op.size.unwrap_or(0)))
}

/// Plans an open with `O_TRUNC` as one step that truncates the file, updates its mtime and
/// registers the open. With `kill_suidgid`, also clears setuid, setgid and file capabilities.
pub(super) fn truncate_and_open(
    object: &Object,
    kill_suidgid: bool,
    context: &Context<'_>,
) -> Result<Box<Planned>, PlanError> {
    check_size(Some(0), object, context)?;
    let gfid = super::context::gfid_of(object)?;
    let (mode, drop_capability) = if kill_suidgid {
        clear_privileges(object, object.mode)
    } else {
        (None, false)
    };
    let step = SetAttrStep {
        gfid: Some(gfid),
        mode,
        size: Some(0),
        drop_capability,
        open: true,
        ..Default::default()
    };
    let mut planned = Planned::disk(Step::Setattr(step), vec![gfid]);
    planned.stamp = Stamp {
        atime: false,
        mtime: true,
    };
    Ok(planned)
}

fn check_size(size: Option<u64>, object: &Object, context: &Context<'_>) -> Result<(), PlanError> {
    let Some(size) = size else { return Ok(()) };
    if object.is_dir() {
        return Err(FsError::IsDirectory.into());
    }
    if !object.is_file() {
        return Err(FsError::Invalid.into());
    }
    if size > context.file_bytes_max() {
        return Err(FsError::FileTooLarge.into());
    }
    Ok(())
}

/// Decodes a requested timestamp update. Returns the explicit time, if any, and whether to use the
/// current time instead (`UTIME_NOW`). Fails with EINVAL if the nanoseconds are out of range.
fn time_of(requested: Option<&SetTime>) -> Result<(Option<Time>, bool), PlanError> {
    match requested.and_then(|requested| requested.when.as_ref()) {
        None | Some(set_time::When::Now(false)) => Ok((None, false)),
        Some(set_time::When::Now(true)) => Ok((None, true)),
        Some(set_time::When::At(time)) if time.nanos < NANOS_PER_SECOND => Ok((Some(*time), false)),
        Some(set_time::When::At(_)) => Err(FsError::Invalid.into()),
    }
}
