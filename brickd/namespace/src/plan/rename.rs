//! Plans renames, including `RENAME_NOREPLACE`, `RENAME_EXCHANGE` and `RENAME_WHITEOUT`.

use mortar_common::name::check_entry_name;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::change::Step;
use mortar_proto::data::{Object, Rename, RenameMode, RenameStep, SplitBrainWork};

use super::context::check_name;
use super::cross_set::remote::{Dentry, PointerEntry};
use super::cross_set::rename_pointer::{check_replaced, move_pointer};
use super::cross_set::rename_source::plan_source;
use super::rename_exchange::{End, exchange};
use super::unlink::{check_empty, without_links};
use super::whiteout::Whiteout;
use super::{Context, Plan, PlanError, Planned};
use crate::keys::{Key, Keys, Mode};

/// The maximum directory depth. A longer chain of ancestors is treated as a corrupt tree.
const ANCESTORS_MAX: usize = 1 << 16;

/// A rename whose directories, source and target have been looked up.
struct ResolvedRename<'a> {
    op: &'a Rename,
    how: RenameMode,
    from_parent: Gfid,
    to_parent: Gfid,
    to_directory: Object,
    gfid: Gfid,
    source: Object,
    target: Option<(Gfid, Object)>,
    /// The destination entry, if it is a pointer to a remote object.
    pointer: Option<PointerEntry>,
}

pub(super) fn rename(op: &Rename, context: &Context<'_>) -> Result<Plan, PlanError> {
    context.check_versions_dir_stays(op)?;
    context.check_rename_project(op)?;
    if context.others.is_some()
        && let Some(plan) = plan_cross_set(op, context)?
    {
        return Ok(plan);
    }
    let resolved = resolve(op, context)?;
    if let Some(old) = &resolved.pointer {
        // Fail before a replaced directory is removed.
        Whiteout::of(op, resolved.from_parent, context)?;
        check_replaced(op, resolved.how, old, resolved.source.is_dir(), context)?;
    }
    resolved.plan(context)
}

/// Plans the rename `op` of a local object to a name held by an entry for an object in another
/// replica set. That entry stays on the brick, hidden by the renamed object.
pub(super) fn rename_onto_pointer(op: &Rename, context: &Context<'_>) -> Result<Plan, PlanError> {
    let resolved = ResolvedRename {
        pointer: None,
        ..resolve(op, context)?
    };
    resolved.plan(context)
}

/// Plans a rename whose source object or destination directory is in another replica set. Returns
/// `None` for any other rename, which the caller then plans locally.
///
/// Returns a `Prerequisite` error if an unfinished rename or a leftover directory entry is in the
/// way, even of a local rename. The caller must clear that obstacle and plan again.
fn plan_cross_set(op: &Rename, context: &Context<'_>) -> Result<Option<Plan>, PlanError> {
    let how = RenameMode::try_from(op.how).map_err(|_| FsError::Invalid)?;
    let from_parent = context.gfid_or_previous(op.from_parent)?;
    let to_parent = context.gfid_or_previous(op.to_parent)?;
    check_name(from_parent, &op.from_name)?;
    check_entry_name(&op.to_name)?;
    context.directory(from_parent)?;
    check_move_locks(op, from_parent, context)?;
    if context.destination_set(op).is_some() {
        return plan_source(op, context).map(Some);
    }
    context.check_new_name(to_parent, &op.to_name)?;
    context.directory(to_parent)?;
    let dentry = context.dentry(from_parent, &op.from_name)?;
    let target = context.dentry(to_parent, &op.to_name)?;
    for dentry in [&dentry, &target] {
        dentry
            .object()
            .map_or(Ok(()), |it| context.check_no_pending_rename(it))?;
    }
    if how == RenameMode::RenameExchange {
        let end = |parent, name, dentry| End {
            parent,
            name,
            dentry,
        };
        let from = end(from_parent, &op.from_name, &dentry);
        let to = end(to_parent, &op.to_name, &target);
        if let Some(plan) = exchange(op, &from, &to, context)? {
            return Ok(Some(plan));
        }
    }
    match dentry {
        // A client renames an entry onto itself to verify it. That must not block on the home set.
        Dentry::Remote(at) if is_same_entry(op) && how == RenameMode::RenameReplace => {
            match op.gfid.is_none_or(|expected| expected == at.pointer.object) {
                true => Ok(Some(Planned::nothing(Vec::new()).into())),
                false => Err(FsError::Stale.into()),
            }
        }
        Dentry::Remote(at) => {
            if at.is_dir() {
                context.clear_if_dangling(&at, &op.from_name)?;
            }
            let parents = (from_parent, to_parent);
            move_pointer(op, how, parents, &at, context).map(Some)
        }
        Dentry::Local(..) => {
            context.clear_hidden_pointer(from_parent, &op.from_name)?;
            if let Dentry::Local(..) = target {
                context.clear_hidden_pointer(to_parent, &op.to_name)?;
            }
            Ok(None)
        }
        Dentry::Absent => Ok(None),
    }
}

/// Fails with ESTALE if the rename `op` moves a directory without holding a lock that keeps
/// concurrent renames from creating a directory cycle.
fn check_move_locks(op: &Rename, parent: Gfid, context: &Context<'_>) -> Result<(), FsError> {
    if op.skips_root_lock
        && context
            .others
            .is_some_and(|it| it.layout.admits_old_clients())
    {
        return Err(FsError::Stale);
    }
    context.check_entry_locked(parent, op.gfid.unwrap_or_default(), op.lock_owner)
}

pub(super) fn is_same_entry(op: &Rename) -> bool {
    (op.from_parent, &op.from_name) == (op.to_parent, &op.to_name)
}

fn resolve<'a>(op: &'a Rename, context: &Context<'_>) -> Result<ResolvedRename<'a>, PlanError> {
    let how = RenameMode::try_from(op.how).map_err(|_| FsError::Invalid)?;
    let from_parent = context.gfid_or_previous(op.from_parent)?;
    let to_parent = context.gfid_or_previous(op.to_parent)?;
    check_name(from_parent, &op.from_name)?;
    context.check_new_name(to_parent, &op.to_name)?;
    if from_parent != to_parent {
        context.directory(from_parent)?;
    }
    let to_directory = context.directory(to_parent)?;
    let (gfid, source) = context.local_entry(from_parent, &op.from_name, op.gfid)?;
    let (target, pointer) = match context.dentry(to_parent, &op.to_name)? {
        Dentry::Local(gfid, object) => (Some((gfid, object)), None),
        Dentry::Remote(at) => (None, Some(at)),
        Dentry::Absent => (None, None),
    };
    let found = target.as_ref().map(|(gfid, _)| *gfid);
    if op.to_gfid.is_some() && found.is_some() && op.to_gfid != found {
        return Err(FsError::Stale.into());
    }
    Ok(ResolvedRename {
        op,
        how,
        from_parent,
        to_parent,
        to_directory,
        gfid,
        source,
        target,
        pointer,
    })
}

impl ResolvedRename<'_> {
    fn plan(&self, context: &Context<'_>) -> Result<Plan, PlanError> {
        let touched = vec![self.gfid, self.from_parent, self.to_parent];
        let points_to_source = |old: &PointerEntry| old.pointer.object == self.gfid;
        if self.pointer.as_ref().is_some_and(points_to_source) {
            return Ok(Planned::nothing(touched).into());
        }
        let target = self.target.as_ref();
        match (self.how, target) {
            (RenameMode::RenameNoreplace | RenameMode::RenameWhiteoutNoreplace, Some(_)) => {
                return Err(FsError::Exists.into());
            }
            (RenameMode::RenameExchange, None) => return Err(FsError::NotFound.into()),
            _ => {}
        }
        if self.moves_directory() {
            let mut tree = Keys::none();
            tree.add(Key::Tree, Mode::Change);
            if !context.held_keys.covers(&tree) {
                return Ok(Plan::MoreKeys(context.held_keys.clone().union(&tree)));
            }
        }
        self.check_ancestors(context)?;
        if target.is_some_and(|(gfid, _)| *gfid == self.gfid) {
            // Both names link to the same object: POSIX requires a no-op.
            return Ok(Planned::nothing(touched).into());
        }
        self.check_types(context)?;
        self.build_plan(touched, context)
    }

    /// Returns whether the rename moves a directory to a different parent. In an exchange, the
    /// directory may be the source or the target.
    fn moves_directory(&self) -> bool {
        let target_moves = self.how == RenameMode::RenameExchange
            && self
                .target
                .as_ref()
                .is_some_and(|(_, target)| target.is_dir());
        self.from_parent != self.to_parent && (self.source.is_dir() || target_moves)
    }

    /// Rejects a rename that would move a directory into its own subtree or replace an ancestor of
    /// the source.
    fn check_ancestors(&self, context: &Context<'_>) -> Result<(), PlanError> {
        if self.from_parent == self.to_parent {
            return Ok(());
        }
        if self.source.is_dir() && is_in_subtree(self.to_parent, self.gfid, context)? {
            return Err(FsError::Invalid.into());
        }
        if let Some((gfid, target)) = &self.target
            && target.is_dir()
            && is_in_subtree(self.from_parent, *gfid, context)?
        {
            return Err(match self.how {
                RenameMode::RenameExchange => FsError::Invalid.into(),
                _ => FsError::NotEmpty.into(),
            });
        }
        Ok(())
    }

    /// Checks that the source and target file types are compatible, that a replaced directory is
    /// empty, and that no parent exceeds the link limit. For an exchange, checks only the link
    /// limit.
    fn check_types(&self, context: &Context<'_>) -> Result<(), PlanError> {
        let source_is_dir = self.source.is_dir();
        let target_is_dir = self.target.as_ref().map(|(_, target)| target.is_dir());
        if self.how == RenameMode::RenameExchange {
            if self.from_parent != self.to_parent && source_is_dir && target_is_dir == Some(false) {
                context.check_links(&self.to_directory)?;
            }
            if self.from_parent != self.to_parent && !source_is_dir && target_is_dir == Some(true) {
                context.check_links(&context.directory(self.from_parent)?)?;
            }
            return Ok(());
        }
        match (source_is_dir, target_is_dir) {
            (true, Some(false)) => return Err(FsError::NotDirectory.into()),
            (false, Some(true)) => return Err(FsError::IsDirectory.into()),
            (true, None) if self.from_parent != self.to_parent => {
                context.check_links(&self.to_directory)?;
            }
            _ => {}
        }
        if let (Some((gfid, _)), Some(true)) = (&self.target, target_is_dir) {
            check_empty(*gfid, context)?;
        }
        Ok(())
    }

    fn build_plan(&self, mut touched: Vec<Gfid>, context: &Context<'_>) -> Result<Plan, PlanError> {
        let whiteout = Whiteout::of(self.op, self.from_parent, context)?;
        let mut freed = None;
        let (mut replaced_orphan, mut replaced_keeps_links) = (false, false);
        if let Some((gfid, target)) = self.target
            && self.how != RenameMode::RenameExchange
        {
            let is_last = target.is_dir() || target.nlink <= 1;
            // A merge frees the replaced file even if it is open, so that applications cannot keep
            // writing to an old version that nobody sees.
            let is_kept = context.split == SplitBrainWork::None && context.is_open(gfid);
            replaced_orphan = is_last && !target.is_dir() && is_kept;
            replaced_keeps_links = !is_last;
            freed = (is_last && !replaced_orphan).then(|| without_links(target));
        }
        let replaced = self.target.as_ref().map(|(gfid, _)| *gfid);
        touched.extend(replaced);
        let mut step = RenameStep {
            from_parent: Some(self.from_parent),
            from_name: self.op.from_name.clone(),
            gfid: Some(self.gfid),
            to_parent: Some(self.to_parent),
            to_name: self.op.to_name.clone(),
            replaced,
            replaced_orphan,
            replaced_keeps_links,
            how: self.how.into(),
            moves_directory: self.moves_directory(),
            ..Default::default()
        };
        if let Some(whiteout) = &whiteout {
            whiteout.add_to(&mut step);
        }
        let planned = Planned::disk(Step::Rename(step), touched);
        let mut planned = planned.using_space_of(whiteout.as_ref());
        planned.freed = freed;
        // The renamed object now hides the replaced pointer. The pointer's target is unlinked once
        // its removal is durable.
        let removal = self
            .pointer
            .as_ref()
            .map(|old| old.unlink_step(&self.op.to_name));
        planned.next_steps.extend(removal);
        planned.removed_pointers.extend(
            self.pointer
                .as_ref()
                .and_then(PointerEntry::deferred_unlink),
        );
        Ok(planned.into())
    }
}

/// Returns whether the directory `below` is `above` or one of its descendants, by following parents
/// on this brick. Fails with ELOOP after `ANCESTORS_MAX` levels.
pub(super) fn is_in_subtree(
    below: Gfid,
    above: Gfid,
    context: &Context<'_>,
) -> Result<bool, PlanError> {
    let mut at = below;
    for _ in 0..ANCESTORS_MAX {
        if at == above {
            return Ok(true);
        }
        if at == Gfid::ROOT {
            return Ok(false);
        }
        at = context
            .store
            .parent_of_dir(at)
            .map_err(super::context::missing_as_stale)?;
    }
    Err(FsError::Loop.into())
}
