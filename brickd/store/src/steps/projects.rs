//! The effects of a step on quota projects.

use mortar_common::{Gfid, ProjectId};
use mortar_proto::data::HealObjectStep;
use mortar_proto::data::change::Step;
use smallvec::SmallVec;

use super::{Effect, for_each_effect};

/// One value for each object whose charge a step may change. Only a rename has two.
pub type PerObject<T> = SmallVec<[T; 2]>;

/// Returns the quota project that `step` assigns to an object, or `ProjectId::NONE` if it assigns
/// none.
pub fn assigned_project(step: &Step) -> ProjectId {
    let of_healed = |step: &HealObjectStep| step.object.map_or(0, |it| it.project);
    ProjectId(match step {
        Step::Create(step) => step.project,
        Step::Rename(step) => step.whiteout_project,
        Step::Setattr(step) => step.project,
        Step::TakeOver(step) | Step::HealObject(step) => of_healed(step),
        Step::HealFile(step) => step.file.as_ref().map_or(0, of_healed),
        Step::Link(_)
        | Step::Unlink(_)
        | Step::Rmdir(_)
        | Step::Write(_)
        | Step::Fallocate(_)
        | Step::CopyRange(_)
        | Step::Setxattr(_)
        | Step::Removexattr(_)
        | Step::Fsync(_)
        | Step::Free(_)
        | Step::Keep(_)
        | Step::SessionOpen(_)
        | Step::SessionEnd(_)
        | Step::Silence(_)
        | Step::Delegate(_)
        | Step::Open(_)
        | Step::Release(_)
        | Step::Lock(_)
        | Step::Settled(_)
        | Step::HealData(_)
        | Step::HealName(_)
        | Step::Sync(_) => 0,
    })
}

/// Returns the objects whose quota usage `step` may change, without duplicates: those that it may
/// create, resize, assign to a quota project or free.
pub fn charged_objects(step: &Step) -> PerObject<Gfid> {
    let mut objects = PerObject::new();
    for_each_effect(step, |effect| match *effect {
        Effect::Creates(gfid)
        | Effect::Changes(gfid)
        | Effect::Unlinks(gfid)
        | Effect::Removes(gfid)
        | Effect::Frees(gfid) => objects.push(gfid),
        Effect::Name { .. }
        | Effect::Renames(_)
        | Effect::Writes(..)
        | Effect::Reads(..)
        | Effect::Syncs(_)
        | Effect::TouchesVisibleParent(_)
        | Effect::Needs(_)
        | Effect::MovesDirectory
        | Effect::Opens(..)
        | Effect::OpensForRequester
        | Effect::Closes(..)
        | Effect::Locks(..)
        | Effect::Session(_) => {}
    });
    objects.dedup();
    objects
}
