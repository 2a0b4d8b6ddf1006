//! Plans hard links, to local and to remote objects.

use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid, Pointer};
use mortar_proto::data::change::Step;
use mortar_proto::data::{Link, LinkStep};

use super::context::{DIRECTORY_OBJECTS, METADATA_BYTES};
use super::cross_set::remote::{Dentry, pointer_dir_of};
use super::cross_set::remote_request::{RemoteObject, RemoteRequest};
use super::cross_set::versions_dir::check_takes_pointers;
use super::{Context, PlanError, Planned};

pub(super) fn link(op: &Link, context: &Context<'_>) -> Result<Box<Planned>, PlanError> {
    let gfid = context.gfid_or_previous(op.gfid)?;
    let parent = op.parent.or(context.previous).ok_or(FsError::Invalid)?;
    context.check_new_name(parent, &op.name)?;
    if parent.is_link_dir() {
        if context.store.object(parent).is_err() {
            context.check_space(METADATA_BYTES, DIRECTORY_OBJECTS)?;
            context.ensure_link_dir(&op.name)?;
        }
    } else {
        // Its recovery would take a new link under the old name for the old link.
        context.check_no_pending_rename(gfid)?;
    }
    let object = match context.has_home_here(gfid, op.home) {
        true => Some(context.object(gfid)?),
        false => None,
    };
    let directory = context.directory(parent)?;
    match context.dentry(parent, &op.name)? {
        Dentry::Absent => {}
        // A retried request from another replica set.
        Dentry::Local(existing, _) if parent.is_link_dir() && existing == gfid => {
            return Ok(Planned::nothing(vec![gfid, parent]));
        }
        Dentry::Local(..) => return Err(FsError::Exists.into()),
        Dentry::Remote(at) => {
            context.clear_if_dangling(&at, &op.name)?;
            return Err(FsError::Exists.into());
        }
    }
    context.check_link_project(op, object, &directory)?;
    let Some(object) = object else {
        return link_remote(op, gfid, parent, context);
    };
    if object.is_dir() {
        return Err(FsError::NotPermitted.into());
    }
    let orphan = object.nlink == 0;
    if orphan && !op.unnamed {
        return Err(FsError::NotFound.into());
    }
    context.check_links(&object)?;
    context.check_space(METADATA_BYTES, 0)?;
    let step = LinkStep {
        gfid: Some(gfid),
        parent: Some(parent),
        name: op.name.clone(),
        orphan,
        ..Default::default()
    };
    let planned = Planned::disk(Step::Link(step), vec![gfid, parent]);
    Ok(planned.using_bytes(METADATA_BYTES))
}

/// Plans a hard link in the local directory `parent` to an `object` stored in another replica set.
/// The other set must first add a link to the object. Until then, returns a `Prerequisite` error,
/// which tells the caller to request that link and call this function again.
///
/// The remote link and the local entry are both made durable before the client gets its reply,
/// because the client may remove the object's original name right afterwards.
fn link_remote(
    op: &Link,
    object: Gfid,
    parent: Gfid,
    context: &Context<'_>,
) -> Result<Box<Planned>, PlanError> {
    check_takes_pointers(parent)?;
    if let Some(intent) = context.others.and_then(|it| it.link_intent) {
        return context.link_unnamed_remote(op, (object, parent), intent);
    }
    context.check_space(METADATA_BYTES, 1)?;
    let (pointer_id, remote_name) = context.new_pointer_ids(object, parent, &op.name);
    let home = SetIndex::from_home(op.home).or(context.pointer_home(object));
    let linked = context.remote_reply(RemoteRequest::Link {
        target: RemoteObject { object, home },
        away: remote_name.clone(),
        unnamed: op.unnamed,
    })?;
    let kind = linked.objects.first().ok_or(FsError::Io)?.mode & libc::S_IFMT;
    let pointer = Pointer {
        object,
        file_type: kind,
        remote_name: remote_name.to_vec(),
        home,
    };
    let mut planned = context.plan_pointer((parent, &op.name), pointer_id, &pointer)?;
    planned.remote_objects = linked.objects;
    planned.dir_to_sync = Some(pointer_dir_of(parent));
    Ok(planned.using_bytes(METADATA_BYTES).using_inodes(1))
}
