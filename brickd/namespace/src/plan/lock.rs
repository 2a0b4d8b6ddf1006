//! Plans acquiring and releasing POSIX locks and flocks.

use mortar_common::directory_move::LockTarget;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::change::Step;
use mortar_proto::data::{Lock, LockKind, LockStep, LockType, ReleaseOwner, SetLock};

use super::{Context, PlanError, Planned, PlannedReply};
use crate::session_state::{LockScope, normalize_lock};

/// The highest byte offset that a lock can cover.
const END_OF_FILE: u64 = i64::MAX as u64;

/// Plans acquiring or releasing a POSIX lock or flock; a request that changes nothing is not
/// replicated. A conflict fails with EAGAIN, or with EDEADLK if the request is blocking (`wait_ms`
/// is not 0) and would deadlock. A flock conversion that gets EAGAIN still drops the old lock, as
/// on Linux.
pub(super) fn set(op: &SetLock, context: &Context<'_>) -> Result<Box<Planned>, PlanError> {
    let gfid = context.gfid_or_previous(op.gfid)?;
    let lock = validated_lock(op.lock.as_ref(), context)?;
    context.check_session()?;
    if lock.r#type() == LockType::LockUnlock {
        if context.query_state(|sessions| sessions.holds_overlapping_lock(gfid, &lock)) {
            check_lock_limit(gfid, context)?;
            return Ok(plan_lock_step(gfid, lock));
        }
        // ESTALE if the file, and the lock with it, has migrated to another replica set.
        context.object(gfid)?;
        return Ok(Planned::nothing(vec![gfid]));
    }
    context.object(gfid)?;
    if context.query_state(|sessions| sessions.holds_lock(gfid, &lock)) {
        return Ok(Planned::nothing(vec![gfid]));
    }
    if context
        .query_state(|sessions| sessions.conflicting_lock(gfid, &lock))
        .is_some()
    {
        return plan_conflict(op, gfid, lock, context);
    }
    check_lock_limit(gfid, context)?;
    Ok(plan_lock_step(gfid, lock))
}

/// Plans releasing the session's locks on a file: those of one lock owner or, with
/// `op.whole_handle`, those taken through one file handle. Plans no change if there are none.
/// Releasing by handle 0 fails with EINVAL.
pub(super) fn release(op: &ReleaseOwner, context: &Context<'_>) -> Result<Box<Planned>, PlanError> {
    let gfid = context.gfid_or_previous(op.gfid)?;
    let kind = LockKind::try_from(op.kind).map_err(|_| FsError::Invalid)?;
    if op.whole_handle && op.handle == 0 {
        // Handle 0 is invalid: it would match every lock whose handle is unknown.
        return Err(FsError::Invalid.into());
    }
    let mut lock = Lock {
        start: 0,
        end: END_OF_FILE,
        owner: op.owner,
        handle: op.handle,
        session: context.session()?.0,
        ..Default::default()
    };
    lock.set_kind(kind);
    lock.set_type(LockType::LockUnlock);
    let whole = if op.whole_handle {
        LockScope::Handle
    } else {
        LockScope::Owner
    };
    if !context.query_state(|sessions| sessions.holds_any(gfid, &lock, whole)) {
        context.object(gfid)?;
        return Ok(Planned::nothing(vec![gfid]));
    }
    let step = LockStep {
        gfid: Some(gfid),
        lock: Some(lock),
        whole_owner: !op.whole_handle,
        whole_handle: op.whole_handle,
        is_broken: false,
    };
    Ok(Planned::memory(Step::Lock(step), vec![gfid]))
}

impl Context<'_> {
    /// Fails with ESTALE unless `owner` still has the exclusive lock that moving `object` out of
    /// `parent` needs. A delayed request can outlive its locks, and so can that of an evicted mount.
    /// Owner 0 needs no lock.
    pub(super) fn check_entry_locked(
        &self,
        parent: Gfid,
        object: Gfid,
        owner: u64,
    ) -> Result<(), FsError> {
        let (start, end) = LockTarget::Entry { parent, object }.range().1.into_inner();
        let probe = Lock {
            kind: LockKind::LockPosix.into(),
            r#type: LockType::LockRead.into(),
            start,
            end,
            ..Lock::default()
        };
        let holder = || self.query_state(|sessions| sessions.conflicting_lock(parent, &probe));
        match owner == 0 || holder().is_some_and(|it| it.owner == owner) {
            true => Ok(()),
            false => Err(FsError::Stale),
        }
    }
}

/// Validates a request's lock and returns it with the caller's session filled in. A flock is
/// widened to the whole file. Fails with EINVAL if the lock is missing or has an invalid kind, type
/// or range.
pub(super) fn validated_lock(
    lock: Option<&Lock>,
    context: &Context<'_>,
) -> Result<Lock, PlanError> {
    let lock = lock.ok_or(FsError::Invalid)?;
    LockKind::try_from(lock.kind).map_err(|_| FsError::Invalid)?;
    LockType::try_from(lock.r#type).map_err(|_| FsError::Invalid)?;
    let lock = normalize_lock(lock, context.session()?);
    if lock.start > lock.end || lock.end > END_OF_FILE {
        return Err(FsError::Invalid.into());
    }
    Ok(lock)
}

fn plan_conflict(
    op: &SetLock,
    gfid: Gfid,
    lock: Lock,
    context: &Context<'_>,
) -> Result<Box<Planned>, PlanError> {
    if op.wait_ms > 0 && context.query_state(|sessions| sessions.would_deadlock(gfid, &lock)) {
        return Err(FsError::Deadlock.into());
    }
    // As on any Linux file system, converting a flock drops the existing lock even if the new one
    // is not granted. Otherwise two owners that both upgrade from shared to exclusive would wait
    // forever.
    let is_conversion = lock.kind() == LockKind::LockFlock
        && context.query_state(|sessions| sessions.holds_overlapping_lock(gfid, &lock));
    if !is_conversion {
        return Err(FsError::Again.into());
    }
    let mut unlock = lock;
    unlock.set_type(LockType::LockUnlock);
    let step = LockStep {
        gfid: Some(gfid),
        lock: Some(unlock),
        ..Default::default()
    };
    let mut planned = Planned::memory(Step::Lock(step), vec![gfid]);
    planned.reply = PlannedReply::Refused(FsError::Again);
    Ok(planned)
}

fn check_lock_limit(gfid: Gfid, context: &Context<'_>) -> Result<(), PlanError> {
    if context.query_state(|sessions| sessions.can_add_lock(gfid)) {
        Ok(())
    } else {
        Err(FsError::NoLocks.into())
    }
}

fn plan_lock_step(gfid: Gfid, lock: Lock) -> Box<Planned> {
    let step = LockStep {
        gfid: Some(gfid),
        lock: Some(lock),
        ..Default::default()
    };
    Planned::memory(Step::Lock(step), vec![gfid])
}
