//! Finds the object behind an NFS file handle, and the parent of a directory.
//!
//! The results only tell the client where to look. It then fetches the attributes with an ordinary
//! request, which applies the rules for hidden and migrating objects.

use brickd_store::brick::Freshness;
use mortar_common::link_dir::LinkDir;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid, pointer};
use mortar_proto::data::search::What;
use mortar_proto::data::{self, Object, Search, result};

use super::context::missing_as_stale;
use super::cross_set::remote::is_internal;
use super::{Context, PlanError};

pub(super) fn search(search: &Search, context: &Context<'_>) -> Result<data::Result, PlanError> {
    let store = context.store;
    let found = match search.what.ok_or(FsError::Invalid)? {
        What::Ino(ino) => store.find_inode(ino, Freshness::Current)?,
        What::IndexedIno(ino) => store.find_inode(ino, Freshness::Indexed)?,
        What::ParentOf(pointer) if pointer.is_pointer() => {
            let mut groups = LinkDir::all();
            let hint = groups
                .find(|it| it.gfid().lo == search.link_group)
                .unwrap_or(LinkDir::Top);
            Some(
                store
                    .directory_of_pointer(pointer, hint)
                    .map_err(missing_as_stale)?,
            )
        }
        What::ParentOf(directory) => {
            context.directory(directory)?;
            let parent = store.parent_of_dir(directory).map_err(missing_as_stale)?;
            if parent.is_link_dir() {
                return pointer_of(directory, parent, context);
            }
            Some(parent)
        }
    };
    let gfid = found.filter(|it| !is_internal(*it)).ok_or(FsError::Stale)?;
    let project = store.object(gfid).map_err(missing_as_stale)?.project;
    if context.confined_to.0 != 0 && !context.covers(context.confined_to, project) {
        return Err(FsError::Stale.into());
    }
    // A copy that is migrating here is not served yet.
    let home = context.others.filter(|_| context.object(gfid).is_ok());
    Ok(located(gfid, home.map(|it| SetIndex(it.this))))
}

/// Returns the gfid and replica set of the cross-set entry that points to the local `directory`.
/// `link_dir` is the hidden directory in which `directory` is linked on this brick.
fn pointer_of(
    directory: Gfid,
    link_dir: Gfid,
    context: &Context<'_>,
) -> Result<data::Result, PlanError> {
    let link = context
        .store
        .name_of_dir(directory)
        .map_err(missing_as_stale)?;
    let (pointer, set) = pointer::pointer_to(directory, &link).ok_or(FsError::Stale)?;
    Ok(data::Result {
        ok: Some(result::Ok::Count(link_dir.lo)),
        ..located(pointer, Some(SetIndex(set)))
    })
}

fn located(gfid: Gfid, home: Option<SetIndex>) -> data::Result {
    let object = Object {
        gfid: Some(gfid),
        elsewhere: true,
        home: SetIndex::to_home(home),
        ..Object::default()
    };
    data::Result {
        objects: vec![object],
        ..data::Result::default()
    }
}
