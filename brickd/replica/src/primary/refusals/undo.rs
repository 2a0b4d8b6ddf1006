//! Builds the step that undoes a change which only some replicas have applied. It succeeds on those that have
//! declined the change too, and leaves all with the same timestamps.

use brickd_namespace::plan::Planned;
use brickd_store::brick::{BrickError, Store};
use bytes::Bytes;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::change::Step;
use mortar_proto::data::{
    Change, FreeStep, LinkStep, ReleaseStep, RemoveXattrStep, RenameMode, RenameStep, RmDirStep,
    SetAttrStep, SetXattrStep, UnlinkStep, WriteStep,
};
use mortar_sys::is_planted;

use crate::primary::streams::OrderedChange;

/// The xattr value of an ACL without entries. Setting it removes the ACL.
const NO_ACL: Bytes = Bytes::from_static(&[2, 0, 0, 0]);

/// Returns the step that undoes the replicated change `numbered`, or `None` if it cannot be undone.
pub(in crate::primary) fn undo_step(numbered: &OrderedChange) -> Option<Step> {
    let change = &numbered.change;
    // A logged change has been acknowledged, and later entries of its log are already in flight.
    if change.logged.is_some() && !is_planted("undo-logged-changes") || change.revocation.is_some()
    {
        return None;
    }
    match &numbered.restore {
        Some(step) => Some((**step).clone()),
        None => undo_new_name(change),
    }
}

/// Returns whether `parent` is one of the internal directories that record renames between replica
/// sets. Other sets act on those records as soon as they see them, so they cannot be undone.
fn is_record(parent: Option<Gfid>) -> bool {
    matches!(parent, Some(Gfid::RENAME_INTENTS | Gfid::DECISIONS))
}

/// Returns the step that undoes `change`, if `change` is a create, a link, or a rename that
/// replaces nothing. Returns `None` for other changes, and for those that cannot be undone.
fn undo_new_name(change: &Change) -> Option<Step> {
    if let Some(Step::Rename(step)) = &change.step {
        return undo_rename(step);
    }
    if let Some(Step::Link(step)) = &change.step {
        return (!is_record(step.parent)).then(|| {
            Step::Unlink(UnlinkStep {
                parent: step.parent,
                name: step.name.clone(),
                gfid: step.gfid,
                orphan: step.orphan,
                shown_in: step.shown_in,
                ..UnlinkStep::default()
            })
        });
    }
    let Some(Step::Create(step)) = &change.step else {
        return None;
    };
    let (parent, name, gfid) = (step.parent, step.name.clone(), step.gfid);
    (!is_record(parent)).then(|| match step.mode & libc::S_IFMT {
        _ if name.is_empty() => Step::Free(FreeStep {
            gfid,
            lost_path: None,
        }),
        libc::S_IFDIR => Step::Rmdir(RmDirStep { parent, name, gfid }),
        _ => Step::Unlink(UnlinkStep {
            parent,
            name,
            gfid,
            shown_in: step.shown_in,
            ..UnlinkStep::default()
        }),
    })
}

fn undo_rename(step: &RenameStep) -> Option<Step> {
    let is_detach = step.to_parent.is_some_and(Gfid::is_link_dir);
    let is_plain = step.replaced.is_none() && (!step.unseen || is_detach);
    let is_phase = step.to_parent == Some(Gfid::MIGRATIONS);
    (is_plain && !is_phase && !is_record(step.to_parent)).then(|| {
        Step::Rename(RenameStep {
            gfid: step.gfid,
            from_parent: step.to_parent,
            from_name: step.to_name.clone(),
            from_shown_in: step.to_shown_in,
            to_parent: step.from_parent,
            to_name: step.from_name.clone(),
            to_shown_in: step.from_shown_in,
            how: RenameMode::RenameReplace.into(),
            replaced: step.whiteout,
            moves_directory: step.moves_directory,
            unseen: step.unseen,
            ..RenameStep::default()
        })
    })
}

/// Returns the steps that release the opens made by the create `change`, one per session, for use
/// when that create is undone. Returns no steps for any other change.
pub(super) fn releases_of(change: &Change) -> Vec<Step> {
    let Some(Step::Create(step)) = &change.step else {
        return Vec::new();
    };
    let sessions = [if step.open { change.session } else { 0 }, step.opened_by];
    let (sessions, gfid) = (sessions.into_iter().filter(|it| *it != 0), step.gfid);
    Vec::from_iter(sessions.map(|session| Step::Release(ReleaseStep { session, gfid })))
}

/// Returns the step that would undo the first step of `planned`, built from the current state in
/// `store`. Returns `None` unless a disk might refuse that step and it can be undone. Call it with
/// the plan's locks held, before the plan is replicated.
pub(in crate::primary) fn restoring_step(store: &dyn Store, planned: &Planned) -> Option<Step> {
    if !planned.is_self_contained() || is_planted("restore-no-old-state") {
        return None;
    }
    let step = planned.step()?;
    if let Step::Setxattr(step) = step {
        restore_xattr(store, step)
    } else if let Step::Setattr(step) = step {
        restore_owner(store, step)
    } else if let Step::Write(step) = step {
        restore_size(store, step)
    } else if let Step::Unlink(step) = step {
        restore_name(step)
    } else {
        None
    }
}

fn restore_xattr(store: &dyn Store, step: &SetXattrStep) -> Option<Step> {
    let (gfid, name) = (step.gfid, step.name.clone());
    let value = match store.get_xattr(gfid?, &name) {
        Ok(value) => value,
        Err(BrickError::Refused {
            error: FsError::NoAttribute,
            ..
        }) => match step.new_mode {
            Some(_) => NO_ACL,
            None => return Some(Step::Removexattr(RemoveXattrStep { gfid, name })),
        },
        Err(_) => return None,
    };
    let new_mode = match step.new_mode {
        Some(_) => Some(store.object(gfid?).ok()?.mode),
        None => None,
    };
    Some(Step::Setxattr(SetXattrStep {
        gfid,
        name,
        value,
        new_mode,
    }))
}

/// Returns the step that undoes the chown `step` by restoring the object's present owner, mode and
/// times. A disk may refuse a chown, because its quota for the new owner is used up. Returns `None`
/// if `step` is no chown, also sets the size or drops capabilities, or the object cannot be read.
fn restore_owner(store: &dyn Store, step: &SetAttrStep) -> Option<Step> {
    if step.uid.or(step.gid).is_none() || step.size.is_some() || step.drop_capability {
        return None;
    }
    let old = store.object(step.gfid?).ok()?;
    Some(Step::Setattr(SetAttrStep {
        gfid: step.gfid,
        uid: Some(old.uid),
        gid: Some(old.gid),
        mode: Some(old.mode),
        atime: old.atime,
        mtime: old.mtime,
        ..SetAttrStep::default()
    }))
}

/// Returns the step that undoes the write `step` by restoring the file's present size and mtime.
/// That suffices only for a write that begins at or past EOF, which overwrites nothing. Returns
/// `None` for any other write, or one that drops capabilities.
fn restore_size(store: &dyn Store, step: &WriteStep) -> Option<Step> {
    let old = store.object(step.gfid?).ok()?;
    (old.size <= step.offset && !step.drop_capability).then(|| {
        Step::Setattr(SetAttrStep {
            gfid: step.gfid,
            size: Some(old.size),
            mode: step.new_mode.map(|_| old.mode),
            mtime: old.mtime,
            ..SetAttrStep::default()
        })
    })
}

/// Returns the step that undoes the unlink `step` by linking the file again, or `None` if that is
/// unnecessary or unsafe.
///
/// An undo is necessary only if the file is kept as an orphan (unlinked but not freed): recording
/// that takes space, so a disk can refuse it. It is unsafe if another replica set is involved,
/// because that set acts on the unlink at once.
fn restore_name(step: &UnlinkStep) -> Option<Step> {
    let is_local = !step.gfid?.is_pointer() && !step.parent?.is_link_dir();
    (step.orphan && !step.unseen && is_local).then(|| {
        Step::Link(LinkStep {
            gfid: step.gfid,
            parent: step.parent,
            name: step.name.clone(),
            orphan: true,
            shown_in: step.shown_in,
        })
    })
}
