//! Plans the migration of a file to another replica set. Its directory entry stays and becomes a
//! pointer.
//!
//! 1. A pointer is created under the file's name. It is hidden, because the local file takes
//!    precedence.
//! 2. The target set durably receives a copy of the file and the sessions that have it open or
//!    locked.
//! 3. The file is handed over (`handover.rs`). That ends with its unlink, which atomically reveals
//!    the pointer.
//!
//! If the directory entry is already in another set, a forwarding record takes the place of the
//! hidden pointer: see `forwarding.rs`.
//!
//! From the last part of step 2 until the commit, the file cannot be modified, opened or locked,
//! because `distribute/core/migration.rs` holds its conflict keys. If anything fails before the
//! commit, the pointer and the copy are removed.
//!
//! The layout still assigns the file to this set, so the pointer (`Pointer.home`) and the objects
//! in replies (`Object.home`) name its home explicitly. A request to this set for the file gets
//! ESTALE and the new home.

use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid, Pointer, SessionId};
use mortar_proto::data::change::Step;
use mortar_proto::data::{LockStep, OpenStep, Relocate, TakeOver};

use super::context::{METADATA_BYTES, S_IFMT, S_IFREG, is_file};
use super::handover::{Direction, hide_copy};
use super::remote::{Dentry, PointerEntry};
use super::{Context, PlanError, Planned, is_staged};
use crate::replica::clients::session_state::SessionStatus;

impl Context<'_> {
    /// Returns the hidden pointer or forwarding record that a migration of `file` would have.
    pub(super) fn migration_pointer(
        &self,
        file: Gfid,
        parent: Gfid,
        name: &[u8],
    ) -> Result<Option<PointerEntry>, PlanError> {
        match parent {
            Gfid::REMOTE => self.forwarding_record(file),
            _ => self.pointer_at(parent, name),
        }
    }
}

/// Plans the source side of migrating a file to another replica set. A migration takes two calls.
/// The first call records the file's future location, which clients do not see yet. The second
/// call, with `op.goes` set, commits the migration with a handover record.
///
/// Fails with EAGAIN if the file cannot migrate now, for example because it has several links.
/// Fails with ESTALE if `op.name` no longer refers to the file, and with EEXIST if the first call
/// is repeated.
pub(super) fn relocate(op: &Relocate, context: &Context<'_>) -> Result<Planned, PlanError> {
    let (parent, gfid) = (
        context.gfid_or_previous(op.parent)?,
        context.gfid_or_previous(op.gfid)?,
    );
    let pointer_id = context.gfid_or_previous(op.pointer)?;
    let (found, object) = match context.dentry(parent, &op.name)? {
        Dentry::Local(found, object) => (found, object),
        Dentry::Remote(_) | Dentry::Absent => return Err(FsError::Stale.into()),
    };
    if found != gfid || !is_file(&object) || is_staged(&object) {
        return Err(FsError::Stale.into());
    }
    context.check_no_pending_rename(gfid)?;
    let is_reclaiming = context.query_state(|sessions| sessions.holders(gfid).is_none());
    if is_reclaiming || object.nlink != 1 {
        return Err(FsError::Again.into());
    }
    let has_remote_entry = parent == Gfid::REMOTE;
    match (op.goes, context.migration_pointer(gfid, parent, &op.name)?) {
        (false, None) => {
            // No space check: a full set must be able to migrate files away. The pointer uses the
            // reserve until the file is unlinked.
            context.ensure_handover_dir()?;
            let pointer = Pointer {
                object: gfid,
                file_type: object.mode & S_IFMT,
                remote_name: op.away.to_vec(),
                home: SetIndex::from_home(op.home),
            };
            let (mut planned, dir) = match has_remote_entry {
                true => (
                    context.plan_forwarding_record(pointer_id, &pointer)?,
                    Gfid::FORWARDING,
                ),
                false => {
                    let planned =
                        context.plan_hidden_pointer((parent, &op.name), pointer_id, &pointer)?;
                    (planned, super::pointer_dir_of(parent))
                }
            };
            planned.dir_to_sync = Some(dir);
            Ok(planned.using_bytes(METADATA_BYTES).using_inodes(1))
        }
        (false, Some(_)) => Err(FsError::Exists.into()),
        (true, Some(at)) if at.pointer_id == pointer_id => {
            let outgoing = Direction::Outgoing {
                pointer_id,
                parent,
                name: op.name.clone(),
            };
            let record = context.handover_record_step(gfid, &op.away, &outgoing)?;
            Ok(Planned::disk(record, Vec::new()))
        }
        (true, _) => Err(FsError::Again.into()),
    }
}

/// Plans completing the copy of a migrating file, which already has the data. Sets its metadata and
/// replaces all its opens and locks with those in `op`. Fails with EAGAIN if the copy may have lost
/// writes or a session in `op` is unknown here, and with ENOSPC if its preallocated ranges do not fit.
pub(super) fn take_over(op: &TakeOver, context: &Context<'_>) -> Result<Planned, PlanError> {
    let step = op.object.as_ref().ok_or(FsError::Invalid)?;
    let wanted = step.object.ok_or(FsError::Invalid)?;
    let gfid = context.gfid_or_previous(wanted.gfid)?;
    let copy = context.file(gfid)?;
    // An older source names no copy, and sends no `Activate`.
    let is_handover = !op.away.is_empty();
    if is_handover && !context.query_state(|it| it.is_staged_copy_intact(gfid, &op.away)) {
        return Err(FsError::Again.into());
    }
    let to_reserve = match step.reserved.is_empty() {
        true => 0,
        false => wanted
            .blocks
            .saturating_sub(copy.blocks)
            .saturating_mul(512),
    };
    context.check_space(to_reserve, 0)?;
    if wanted.mode & S_IFMT != S_IFREG {
        return Err(FsError::Invalid.into());
    }
    let is_known = |session: &u64| {
        context.query_state(|session_table| {
            session_table.session_status(SessionId(*session)) == SessionStatus::Known
        })
    };
    if !op.sessions.iter().all(is_known) {
        return Err(FsError::Again.into());
    }
    if is_handover {
        hide_copy(gfid, &op.away, context)?;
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
