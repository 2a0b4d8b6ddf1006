//! Plans hard links, to local and to remote objects.

use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid, Pointer};
use mortar_proto::data::change::Step;
use mortar_proto::data::{Link, LinkStep};

use super::ask::{Ask, Target};
use super::context::{METADATA_BYTES, is_dir};
use super::elsewhere::{Held, folder_of};
use super::{Context, PlanError, Planned};

pub(super) fn link(op: &Link, context: &Context<'_>) -> Result<Planned, PlanError> {
    let gfid = context.named(op.gfid)?;
    let parent = op.parent.or(context.previous).ok_or(FsError::Invalid)?;
    context.check_new_name(parent, &op.name)?;
    if parent == Gfid::AWAY {
        context.away_folder()?;
    }
    let object = match context.lives_here(gfid, op.home) {
        true => Some(context.object(gfid)?),
        false => None,
    };
    context.directory(parent)?;
    match context.held(parent, &op.name)? {
        Held::Nothing => {}
        // A retried request from another replica set.
        Held::Here(there, _) if parent == Gfid::AWAY && there == gfid => {
            return Ok(Planned::nothing(vec![gfid, parent]));
        }
        Held::Here(..) => return Err(FsError::Exists.into()),
        Held::There(at) => {
            context.clear_if_gone(&at, &op.name)?;
            return Err(FsError::Exists.into());
        }
    }
    let Some(object) = object else {
        return link_there(op, gfid, parent, context);
    };
    if is_dir(&object) {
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
    Ok(planned.taking(METADATA_BYTES))
}

/// Plans a hard link to an object in another replica set: adds a link in its home set, then a
/// pointer here. Both are durable before the reply, because the object's other link may be removed
/// right afterwards.
fn link_there(
    op: &Link,
    object: Gfid,
    parent: Gfid,
    context: &Context<'_>,
) -> Result<Planned, PlanError> {
    context.check_space(METADATA_BYTES, 1)?;
    let (number, away) = context.new_pointer(object, &op.name);
    let home = SetIndex::of_home(op.home);
    let linked = context.told(Ask::Name {
        target: Target { object, home },
        away: away.clone(),
        unnamed: op.unnamed,
    })?;
    let kind = linked.objects.first().ok_or(FsError::Io)?.mode & libc::S_IFMT;
    let pointer = Pointer {
        object,
        file_type: kind,
        away: away.to_vec(),
        home,
    };
    let mut planned = context.point((parent, &op.name), number, &pointer)?;
    planned.told = linked.objects;
    planned.synced = Some(folder_of(parent));
    Ok(planned.taking(METADATA_BYTES).making(1))
}
