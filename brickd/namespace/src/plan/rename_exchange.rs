//! Plans `RENAME_EXCHANGE` within one replica set, if an entry is a pointer to a remote object.
//!
//! Two pointers are exchanged like any two files. A pointer and a local object take three steps, of
//! which clients see only the second:
//!
//! 1. Link the pointer under the object's name, where the object hides it.
//! 2. Rename the object to the pointer's name. That reveals the new link and hides the old one.
//! 3. Unlink the old link.
//!
//! A crash leaves at most a hidden pointer, which recovery deletes.

use bytes::Bytes;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::change::Step;
use mortar_proto::data::{Rename, RenameMode, RenameStep, UnlinkStep};

use super::cross_set::remote::{Dentry, PointerEntry};
use super::cross_set::remote_request::RemoteObject;
use super::rename::rename_onto_pointer;
use super::{Context, Plan, PlanError, Planned, Work};

/// One of the two directory entries of an exchange.
pub(super) struct End<'a> {
    pub parent: Gfid,
    pub name: &'a Bytes,
    pub dentry: &'a Dentry,
}

/// Plans a `RENAME_EXCHANGE` of the directory entries `from` and `to`. Returns `None` if neither is
/// a pointer (an entry whose object is in another replica set).
pub(super) fn exchange(
    op: &Rename,
    from: &End<'_>,
    to: &End<'_>,
    context: &Context<'_>,
) -> Result<Option<Plan>, PlanError> {
    let plan = match (from.dentry, to.dentry) {
        (Dentry::Absent, _) | (_, Dentry::Absent) => return Err(FsError::NotFound.into()),
        (Dentry::Local(..), Dentry::Local(..)) => return Ok(None),
        _ if is_stale(op.gfid, from) || is_stale(op.to_gfid, to) => {
            return Err(FsError::Stale.into());
        }
        // Both names link to the same object.
        _ if from.dentry.object() == to.dentry.object() => {
            return Ok(Some(Planned::nothing(Vec::new()).into()));
        }
        (Dentry::Remote(one), Dentry::Remote(other)) => {
            check_target_exists(one, from, context)?;
            check_target_exists(other, to, context)?;
            exchange_pointers((from, one), (to, other)).into()
        }
        (Dentry::Local(..), Dentry::Remote(at)) => exchange_with_local(from, (to, at), context)?,
        (Dentry::Remote(at), Dentry::Local(..)) => exchange_with_local(to, (from, at), context)?,
    };
    let Plan::Ready(mut planned) = plan else {
        return Ok(Some(plan));
    };
    for end in [from, to] {
        // The reply lists the source first.
        planned.remote_objects.extend(match end.dentry {
            Dentry::Remote(at) => Some(at.object()),
            Dentry::Local(_, object) => Some(*object),
            Dentry::Absent => None,
        });
        if let Dentry::Remote(at) = end.dentry
            && !at.is_dir()
        {
            planned.renamed.push(RemoteObject::of(&at.pointer));
        }
    }
    Ok(Some(Plan::Ready(planned)))
}

fn is_stale(expected: Option<Gfid>, end: &End<'_>) -> bool {
    expected.is_some() && expected != end.dentry.object()
}

/// If the entry `at` points to a directory in another replica set, checks that the directory still
/// exists: an rmdir removes it before its entry. Returns a `Prerequisite` error if the caller must
/// first query that set, or unlink the dangling entry.
fn check_target_exists(
    at: &PointerEntry,
    end: &End<'_>,
    context: &Context<'_>,
) -> Result<(), PlanError> {
    match at.is_dir() {
        true => context.clear_if_dangling(at, end.name),
        false => Ok(()),
    }
}

fn exchange_pointers(
    (from, one): (&End<'_>, &PointerEntry),
    (to, other): (&End<'_>, &PointerEntry),
) -> Box<Planned> {
    let step = RenameStep {
        from_parent: Some(one.dir),
        from_name: from.name.clone(),
        gfid: Some(one.pointer_id),
        to_parent: Some(other.dir),
        to_name: to.name.clone(),
        replaced: Some(other.pointer_id),
        how: RenameMode::RenameExchange.into(),
        from_shown_in: one.shown_in,
        to_shown_in: other.shown_in,
        ..RenameStep::default()
    };
    Planned::disk(Step::Rename(step), vec![from.parent, to.parent])
}

fn exchange_with_local(
    local: &End<'_>,
    (remote, at): (&End<'_>, &PointerEntry),
    context: &Context<'_>,
) -> Result<Plan, PlanError> {
    check_target_exists(at, remote, context)?;
    let rename = Rename {
        from_parent: Some(local.parent),
        from_name: local.name.clone(),
        to_parent: Some(remote.parent),
        to_name: remote.name.clone(),
        ..Rename::default()
    };
    let mut plan = rename_onto_pointer(&rename, context)?;
    if let Plan::Ready(planned) = &mut plan {
        planned.next_steps.push(Step::Unlink(UnlinkStep {
            parent: Some(at.dir),
            name: remote.name.clone(),
            gfid: Some(at.pointer_id),
            ..UnlinkStep::default()
        }));
        // The link is part of the plan, so that no other change sees the pointer with two links.
        if let Some(link) = context.missing_hidden_link(at, local.parent, local.name)?
            && let Work::Disk(first) = &mut planned.work
        {
            planned.next_steps.insert(0, std::mem::replace(first, link));
            planned.commit_step = 1;
        }
    }
    Ok(plan)
}
