//! Ends an operation whose step in this replica set a disk has refused, after another set has done its part.

use brickd_namespace::plan::{RemoteRequest, RemoteResult};
use brickd_replica::{NotServed, Operation};
use mortar_common::placement::{Layout, SetIndex};
use mortar_common::{FsError, Pointer};
use mortar_proto::data::SettledStep;
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;

use super::operation::ask_other_set;
use crate::Distributor;

/// Returns whether `operation` must not fail any more, because it is part of a rename between
/// replica sets that the destination set has answered or is about to answer. `replies` lists the
/// requests that `operation` has sent to other sets.
pub(super) fn must_complete(
    operation: &Operation<'_>,
    replies: &[(RemoteRequest, RemoteResult)],
) -> bool {
    let mut sent = replies.iter().map(|it| &it.0);
    matches!(
        operation.op.op,
        Some(OpKind::Arrive(_) | OpKind::EndMove(_))
    ) || sent.any(|it| matches!(it, RemoteRequest::Rename(..)))
}

/// Undoes the half of a create or link that another replica set has completed, after the local
/// directory entry was refused with `error`. First caches `error` for retransmissions. If the other
/// set does not reply, the leftover object or link is quarantined later.
pub(super) fn remove_remote_part(
    set: &Distributor,
    layout: Option<&Layout>,
    operation: &Operation<'_>,
    replies: &[(RemoteRequest, RemoteResult)],
    error: FsError,
) -> Result<(), NotServed> {
    let mut granted = replies.iter().filter(|it| it.1.is_ok());
    let Some(removal) = granted.find_map(|it| removal_of(&it.0)) else {
        return Ok(());
    };
    // A rename may find such a link from an earlier attempt, which is not its own to remove.
    let adds_name = matches!(operation.op.op, Some(OpKind::Create(_) | OpKind::Link(_)));
    if !adds_name || operation.requester().is_none() || mortar_sys::is_planted("keep-remote-part") {
        return Ok(());
    }
    // A retransmission must fail too. It would reuse the link, which a delayed removal then destroys.
    let settled = Step::Settled(SettledStep {
        errno: error.errno(),
        ..SettledStep::default()
    });
    set.replica().order_step(settled, operation.origin, None)?;
    let _ = ask_other_set(set, layout, &removal);
    Ok(())
}

fn removal_of(request: &RemoteRequest) -> Option<RemoteRequest> {
    match request {
        RemoteRequest::Create(create) => {
            let step = create.step.as_ref()?;
            let pointer = Pointer {
                object: step.gfid?,
                file_type: step.mode & libc::S_IFMT,
                remote_name: step.name.to_vec(),
                home: SetIndex::from_home(create.home),
            };
            Some(match pointer.file_type {
                libc::S_IFDIR => RemoteRequest::RemoveDirectory(pointer),
                _ => RemoteRequest::Unlink(pointer),
            })
        }
        RemoteRequest::Link { target, away, .. } => Some(RemoteRequest::Unlink(Pointer {
            object: target.object,
            file_type: libc::S_IFREG,
            remote_name: away.to_vec(),
            home: target.home,
        })),
        RemoteRequest::Stat(..)
        | RemoteRequest::Rename(..)
        | RemoteRequest::RemoveDirectory(_)
        | RemoteRequest::Unlink(_) => None,
    }
}
