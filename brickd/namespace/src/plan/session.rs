//! Plans opening and closing sessions and files.
//!
//! A session is opened by an ordered change on the data plane rather than a gRPC call, because
//! every replica needs to know about it anyway.

use mortar_common::FsError;
use mortar_proto::data::change::Step;
use mortar_proto::data::{
    Open, OpenStep, Release, ReleaseStep, SessionEndStep, SessionOpen, SessionOpenStep,
};

use super::context::object_of;
use super::setattr::truncate_and_open;
use super::{Context, PlanError, Planned};
use crate::session_state::SessionStatus;

pub(super) fn begin(op: &SessionOpen, context: &Context<'_>) -> Result<Box<Planned>, PlanError> {
    let session = context.session()?;
    let status = context.query_state(|sessions| Some(sessions.session_status(session)));
    if status == Some(SessionStatus::Ended) {
        return Err(FsError::NotConnected.into());
    }
    if status == Some(SessionStatus::Known) {
        return Ok(Planned::nothing(Vec::new()));
    }
    if !context.query_state(|sessions| sessions.can_add_session()) {
        return Err(FsError::Busy.into());
    }
    let step = SessionOpenStep {
        session: session.0,
        host: op.host.clone(),
        pid: op.pid,
        mount_point: op.mount_point.clone(),
        mount: op.mount,
    };
    Ok(Planned::memory(Step::SessionOpen(step), Vec::new()))
}

pub(super) fn close(context: &Context<'_>) -> Result<Box<Planned>, PlanError> {
    let step = SessionEndStep {
        session: context.session()?.0,
    };
    Ok(Planned::memory(Step::SessionEnd(step), Vec::new()))
}

pub(super) fn open(op: &Open, context: &Context<'_>) -> Result<Box<Planned>, PlanError> {
    let gfid = context.gfid_or_previous(op.gfid)?;
    // A mount reopens a migrating file in both sets. Its new session must not wait for the cutover.
    let object = match op.unnamed && !op.truncate && context.is_handed_over(gfid) {
        true => object_of(context.store, gfid)?,
        false => context.object(gfid)?,
    };
    if object.is_symlink() {
        return Err(FsError::Loop.into());
    }
    if object.is_dir() {
        // Directory opens are not tracked, since there is no data to keep after a removal.
        return if op.truncate {
            Err(FsError::IsDirectory.into())
        } else {
            Ok(Planned::nothing(vec![gfid]))
        };
    }
    if !object.is_file() {
        return Err(FsError::NoDevice.into());
    }
    context.check_open()?;
    if object.nlink == 0 && !op.unnamed {
        // An unlinked file exists only for its current openers. An open through a stale dentry
        // fails.
        return Err(FsError::Stale.into());
    }
    if op.truncate {
        return truncate_and_open(&object, op.kill_suidgid, context);
    }
    if context.has_open(gfid) {
        return Ok(Planned::nothing(vec![gfid]));
    }
    let step = OpenStep {
        session: context.session()?.0,
        gfid: Some(gfid),
    };
    Ok(Planned::memory(Step::Open(step), vec![gfid]))
}

pub(super) fn release(op: &Release, context: &Context<'_>) -> Result<Box<Planned>, PlanError> {
    let gfid = context.gfid_or_previous(op.gfid)?;
    if !context.has_open(gfid) {
        // ESTALE if the file, and the open with it, has migrated to another replica set.
        context.object(gfid)?;
        return Ok(Planned::nothing(vec![gfid]));
    }
    let step = ReleaseStep {
        session: context.session()?.0,
        gfid: Some(gfid),
    };
    // No client uses the attributes of a file that it has closed.
    Ok(Planned::memory(Step::Release(step), Vec::new()))
}
