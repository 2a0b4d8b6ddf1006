//! Plans the completion of a migrating object's copy.

use brickd_store::xattr_size::xattr_bytes;
use mortar_common::labels::is_host_label;
use mortar_common::{FsError, Gfid, SessionId};
use mortar_proto::data::change::Step;
use mortar_proto::data::{LockStep, OpenStep, ReleaseStep, TakeOver};

use crate::plan::context::S_IFMT;
use crate::plan::{Context, PlanError, Planned};
use crate::session_state::SessionStatus;

/// Plans setting the metadata of a migrating file's local copy, which already has its data, and
/// replacing all its opens and locks with those in `op`. Fails with EAGAIN if a session in `op` is
/// unknown here, and with ENOSPC if the preallocated ranges or the xattrs do not fit.
pub(in crate::plan) fn take_over(
    op: &TakeOver,
    context: &Context<'_>,
) -> Result<Box<Planned>, PlanError> {
    let step = op.object.as_ref().ok_or(FsError::Invalid)?;
    let wanted = step.object.ok_or(FsError::Invalid)?;
    let gfid = context.gfid_or_previous(wanted.gfid)?;
    let copy = context.object(gfid)?;
    if wanted.mode & S_IFMT != copy.mode & S_IFMT {
        return Err(FsError::Invalid.into());
    }
    // The step sets many attributes, so a disk could not refuse it as a whole.
    let xattrs = step.xattrs.iter().filter(|it| !is_host_label(&it.name));
    let total = xattrs.map(|it| xattr_bytes(&it.name, it.value.len())).sum();
    if (1..total).contains(&(context.limits.xattr_bytes as usize)) {
        return Err(FsError::NoSpace.into());
    }
    if wanted.is_file() && wanted.size > context.file_bytes_max() {
        return Err(FsError::FileTooLarge.into());
    }
    let missing_blocks = wanted.blocks.saturating_sub(copy.blocks);
    let to_reserve = match step.reserved.is_empty() {
        true => 0,
        false => missing_blocks.saturating_mul(512),
    };
    context.check_space(to_reserve, 0)?;
    let is_known = |session: &u64| {
        context
            .query_state(|table| table.session_status(SessionId(*session)) == SessionStatus::Known)
    };
    if !op.sessions.iter().all(is_known) {
        return Err(FsError::Again.into());
    }
    let opens = op.sessions.iter().map(|session| {
        Step::Open(OpenStep {
            session: *session,
            gfid: Some(gfid),
        })
    });
    let locks = op.locks.iter().map(|lock| {
        Step::Lock(LockStep {
            gfid: Some(gfid),
            lock: Some(*lock),
            ..LockStep::default()
        })
    });
    let mut planned = Planned::disk(Step::TakeOver(step.clone()), vec![gfid]);
    let releases = context.releases(gfid).into_iter();
    planned.next_steps = releases.chain(opens).chain(locks).collect();
    // After a failover, a retransmission must transfer the remaining opens and locks.
    planned.commit_step = planned.next_steps.len();
    Ok(planned.using_bytes(to_reserve))
}

impl Context<'_> {
    /// Returns the steps that close `file` for every session, which also releases its locks.
    pub fn releases(&self, file: Gfid) -> Vec<Step> {
        let release = |session: SessionId| {
            Step::Release(ReleaseStep {
                session: session.0,
                gfid: Some(file),
            })
        };
        let sessions = self.query_state(|sessions| sessions.openers(file));
        sessions.into_iter().map(release).collect()
    }
}
