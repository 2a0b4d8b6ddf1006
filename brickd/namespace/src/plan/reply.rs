//! Builds the replies to completed mutating operations.

use brickd_store::brick::store::Store;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{Object, Op, Recorded, Result as Answered, result};

use super::context::object_of;
use super::cross_set::remote::read_pointer;
use super::{PlanError, Planned, PlannedReply};

/// Builds the reply to a planned operation after its change, if any, has been applied. The reply
/// carries the objects' current attributes (nlink 0 if deleted), or only the errno if the plan
/// refused the operation.
///
/// # Errors
/// [`PlanError::Brick`] if the brick fails. The change has been applied, and the next primary
/// replies to the retransmission.
pub fn build_reply(planned: &Planned, store: &dyn Store) -> Result<Answered, PlanError> {
    let (ok, created) = match &planned.reply {
        PlannedReply::Done { ok, created } => (ok.clone(), *created),
        PlannedReply::Refused(error) => return Ok(error_reply(*error)),
    };
    let mut objects = planned.remote_objects.clone();
    let remote = objects.len();
    objects.reserve(planned.touched.len());
    for gfid in &planned.touched {
        let mut known = planned.freed.iter().chain(&objects[remote..]);
        let object = match known.find(|it| it.gfid == Some(*gfid)) {
            Some(object) => *object,
            None => current_attributes(store, *gfid)?,
        };
        // Overwrite any attributes that another set reported before the step.
        match objects[..remote]
            .iter_mut()
            .find(|remote| remote.gfid == Some(*gfid))
        {
            Some(remote) => *remote = object,
            None => objects.push(object),
        }
    }
    Ok(Answered {
        errno: 0,
        objects,
        ok,
        created,
    })
}

/// Rebuilds the reply to a retransmitted operation from its reply cache entry `recorded`, with the
/// objects' current attributes. `previous` is the object returned by the request's preceding
/// operation.
///
/// # Errors
/// As for [`build_reply`].
pub fn rebuild_reply(
    op: &Op,
    previous: Option<Gfid>,
    recorded: &Recorded,
    store: &dyn Store,
) -> Result<Answered, PlanError> {
    let mut objects = Vec::new();
    for gfid in touched_by(op, previous, recorded) {
        objects.push(current_attributes(store, gfid)?);
    }
    let ok = match &op.op {
        Some(OpKind::Write(op)) if op.append => Some(result::Ok::Offset(recorded.offset)),
        Some(OpKind::Write(op)) if op.from_page_cache => Some(result::Ok::Count(u64::from(op.len))),
        Some(OpKind::Write(_) | OpKind::CopyRange(_)) => Some(result::Ok::Count(recorded.count)),
        _ => None,
    };
    Ok(Answered {
        errno: 0,
        objects,
        ok,
        created: recorded.created,
    })
}

/// Builds the reply to an operation that failed with `error`.
pub fn error_reply(error: FsError) -> Answered {
    Answered {
        errno: error.errno(),
        ..Default::default()
    }
}

/// Returns the gfid of the first object in a reply, which the request's next operation uses if it
/// omits its gfid.
pub fn returned_gfid(reply: &Answered) -> Option<Gfid> {
    reply.objects.first().and_then(|object| object.gfid)
}

/// Returns the objects whose attributes belong in the reply to the retransmitted operation `op`.
/// The first is the object named in its cached result, `recorded`. The parent directories, or the
/// source file of a copy, follow.
///
/// `previous` is the object returned by the request's preceding operation, and is used wherever
/// `op` omits a gfid.
fn touched_by(op: &Op, previous: Option<Gfid>, recorded: &Recorded) -> Vec<Gfid> {
    let mut touched = Vec::from_iter(recorded.gfid);
    match &op.op {
        Some(OpKind::Create(op)) => touched.extend(op.parent.or(previous)),
        Some(OpKind::Link(op)) => touched.extend(op.parent.or(previous)),
        Some(OpKind::Unlink(op)) => touched.extend(op.parent.or(previous)),
        Some(OpKind::Rmdir(op)) => touched.extend(op.parent.or(previous)),
        Some(OpKind::Rename(op)) => {
            touched.extend(op.from_parent.or(previous));
            touched.extend(op.to_parent.or(previous));
        }
        Some(OpKind::CopyRange(op)) => touched.extend(op.from.or(previous)),
        _ => {}
    }
    touched
}

fn current_attributes(store: &dyn Store, gfid: Gfid) -> Result<Object, PlanError> {
    if gfid.is_pointer() {
        // Report the pointer's target, not the pointer.
        let pointer = read_pointer(store, gfid).ok().flatten();
        return Ok(pointer.map_or_else(Object::default, |pointer| Object {
            gfid: Some(pointer.object),
            mode: pointer.file_type,
            elsewhere: true,
            home: SetIndex::to_home(pointer.home),
            ..Object::default()
        }));
    }
    match object_of(store, gfid) {
        Err(PlanError::Refused(FsError::Stale)) => Ok(Object {
            gfid: Some(gfid),
            ..Default::default()
        }),
        other => other,
    }
}
