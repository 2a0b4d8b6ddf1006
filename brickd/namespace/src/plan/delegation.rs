//! Plans delegations, and the changes that a mount has logged under them.

use brickd_store::brick::store::Store;
use mortar_common::{FsError, Gfid};
use mortar_proto::UPDATE_BYTES_MAX;
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{
    self, Create, DefaultAcl, Delegate, DelegateStep, Logged, Op, Presence, RenameStep,
    SetAttrStep, SetTime, Time,
};
use mortar_proto::delegation::DELEGATIONS_MAX;
use mortar_sys::HashSet;

use super::acl::{self, Acl};
use super::context::{
    DIRECTORY_OBJECTS, PERMISSIONS, S_IFDIR, S_IFMT, S_IFREG, has_xattr_kind, object_of,
};
use super::update::write_steps;
use super::{Context, Plan, PlanError, Planned, check_keys, is_internal, plan_acknowledged};
use crate::session_state::SessionTable;

/// The most disk space that one entry needs.
const ENTRY_BYTES_MAX: u64 = 2 * UPDATE_BYTES_MAX as u64;
/// No create is logged under a larger default ACL. A new directory stores it twice, in a block of
/// 1 KiB at worst.
const LOGGED_ACL_BYTES_MAX: usize = 256;

pub(super) fn delegate(op: &Delegate, context: &Context<'_>) -> Result<Box<Planned>, PlanError> {
    context.check_session()?;
    if let Some(directory) = op.directory {
        context.directory(directory)?;
        // An unfinished rename may yet remove a name that the mount relies on.
        let is_renaming = match object_of(context.store, Gfid::RENAME_INTENTS) {
            Err(PlanError::Refused(FsError::Stale)) => false,
            found => found?.is_dir() && !context.store.is_empty_dir(Gfid::RENAME_INTENTS)?,
        };
        if is_renaming
            || [Gfid::ROOT, Gfid::SPLIT].contains(&directory)
            || is_internal(directory)
            || holds_more_than(DELEGATIONS_MAX, context)
        {
            return Err(FsError::Busy.into());
        }
    }
    let step = DelegateStep {
        session: context.session()?.0,
        op: Some(op.clone()),
    };
    Ok(Planned::memory(
        Step::Delegate(step),
        Vec::from_iter(op.directory),
    ))
}

/// Returns what the new objects in `directory` inherit from its default ACL. Returns `None` if it
/// has none, or one for which a brick may lack the room.
pub fn default_acl_of(directory: &data::Object, store: &dyn Store) -> Option<DefaultAcl> {
    let gfid = directory
        .gfid
        .filter(|_| has_xattr_kind(directory, Presence::AclDefault))?;
    let value = store.get_xattr(gfid, acl::DEFAULT).ok()?;
    let acl = Acl::parse(&value).ok()??;
    let inherited = acl.inherit(0o777, false);
    (value.len() <= LOGGED_ACL_BYTES_MAX).then_some(DefaultAcl {
        permissions: inherited.mode,
        is_extended: !inherited.access.is_empty(),
    })
}

fn holds_more_than(limit: usize, context: &Context<'_>) -> bool {
    context.session_is(|table, it| table.delegations.count(it) > limit)
}

/// Validates and plans `op`, a change that a mount has made locally while the directory was
/// delegated to it, and sends only now. The application has already seen it succeed, so it may use
/// part of the free space that the disk holds in reserve.
///
/// # Errors
/// Those of [`plan`], and EIO if the delegation has ended: another mount may have used the
/// directory since.
pub fn plan_logged(op: &Op, logged: &Logged, context: &Context<'_>) -> Result<Plan, PlanError> {
    let directory = logged.directory.unwrap_or_default();
    if !context.session_is(|table, it| table.delegations.holder(directory) == Some(it))
        || holds_more_than(2 * DELEGATIONS_MAX, context)
    {
        return Err(FsError::Io.into());
    }
    let set = logged.attributes.unwrap_or_default();
    let times = [
        logged.time,
        logged.amended,
        set.atime.and_then(SetTime::explicit),
        set.mtime.and_then(SetTime::explicit),
    ];
    if times
        .iter()
        .flatten()
        .any(|it| Time::from_ns(it.as_ns()) != *it)
    {
        return Err(FsError::Invalid.into());
    }
    let mut context = context.clone();
    if context
        .check_space(ENTRY_BYTES_MAX, DIRECTORY_OBJECTS)
        .is_err()
        && context.check_space_for_pointer().is_ok()
    {
        (context.space.bytes_left, context.space.objects_left) =
            (ENTRY_BYTES_MAX, DIRECTORY_OBJECTS);
    }
    match &op.op {
        Some(OpKind::Create(create))
            if create.exclusive && create.gfid.is_some_and(|it| context.has_home_here(it, 0)) =>
        {
            // The size of a log bounds its excess over the limit of open files.
            let is_at_limit = create.open && !context.session_is(SessionTable::can_add_open);
            let unopened = is_at_limit.then(|| {
                Op::from(OpKind::Create(Create {
                    open: false,
                    ..create.clone()
                }))
            });
            match plan_acknowledged(unopened.as_ref().unwrap_or(op), &context)? {
                Plan::Ready(planned) => Ok(check_keys(
                    amend(&planned, create, logged, &context)?,
                    &context,
                )),
                other => Ok(other),
            }
        }
        Some(OpKind::Write(write)) if write.len as usize <= UPDATE_BYTES_MAX && !write.sync => {
            plan_acknowledged(op, &context)
        }
        Some(OpKind::Link(link))
            if link
                .gfid
                .is_some_and(|it| context.has_home_here(it, link.home)) =>
        {
            plan_acknowledged(op, &context)
        }
        Some(OpKind::Setattr(_) | OpKind::Unlink(_) | OpKind::Rmdir(_) | OpKind::Rename(_)) => {
            plan_acknowledged(op, &context)
        }
        _ => Err(FsError::Invalid.into()),
    }
}

/// Extends the plan `create` with what the mount has since done to the new object under its
/// delegation, as recorded in `logged`, such as writes, new attributes and a rename. After an
/// interrupted attempt the object exists, and only the other steps are repeated.
fn amend(
    create: &Planned,
    op: &Create,
    logged: &Logged,
    context: &Context<'_>,
) -> Result<Box<Planned>, PlanError> {
    let (parent, gfid) = op.parent.zip(op.gfid).ok_or(FsError::Invalid)?;
    let len_max = if op.mode & S_IFMT == S_IFREG {
        UPDATE_BYTES_MAX
    } else {
        0
    };
    if logged.len as usize > len_max || op.name.is_empty() || !create.remote_objects.is_empty() {
        return Err(FsError::Invalid.into());
    }
    let mode = |it: u32| op.mode & S_IFMT | it & PERMISSIONS;
    let mut steps = Vec::from_iter(create.step().cloned());
    if let [Step::Create(step)] = &mut steps[..] {
        (step.mode, step.uid, step.gid) = (
            step.mode & S_IFMT | op.mode & PERMISSIONS,
            logged.uid,
            logged.gid,
        );
        // Only the last step has the session as its origin.
        step.open = false;
        if op.open {
            step.opened_by = context.session()?.0;
        }
    }
    steps.extend(write_steps(gfid, 0, logged.len.into()));
    let stored = |time: Option<SetTime>| Some(context.limits.clamp_time(time?.explicit()?));
    steps.extend(logged.attributes.map(|it| {
        Step::Setattr(SetAttrStep {
            gfid: op.gfid,
            mode: it.mode.map(mode),
            uid: it.uid,
            gid: it.gid,
            atime: stored(it.atime),
            mtime: stored(it.mtime),
            ..SetAttrStep::default()
        })
    }));
    if !logged.renamed_to.is_empty() {
        context.check_new_name(parent, &logged.renamed_to)?;
        if op.mode & S_IFMT == S_IFDIR
            || logged.renamed_to == op.name
            || context
                .dentry(parent, &logged.renamed_to)?
                .object()
                .is_some()
        {
            return Err(FsError::Exists.into());
        }
        steps.push(Step::Rename(RenameStep {
            from_parent: op.parent,
            from_name: op.name.clone(),
            gfid: op.gfid,
            to_parent: op.parent,
            to_name: logged.renamed_to.clone(),
            ..RenameStep::default()
        }));
    }
    let bytes = create.space_bytes + u64::from(logged.len);
    context.check_space(bytes, create.space_objects)?;
    Ok(Planned::of_steps(steps, vec![gfid, parent])
        .created()
        .using_bytes(bytes)
        .using_inodes(create.space_objects))
}

/// Adds current attributes from `store` to the `results` of the batch `ops`. Each object's
/// attributes appear only once, in the first successful result that concerns the object.
pub fn describe_batch(ops: &[Op], results: &mut [data::Result], store: &dyn Store) {
    let mut described = HashSet::default();
    for (op, result) in ops
        .iter()
        .flat_map(|it| &it.op)
        .zip(results)
        .filter(|it| it.1.errno == 0)
    {
        let created = if let OpKind::Create(it) = op {
            it.gfid
        } else {
            None
        };
        let named = if let OpKind::Rename(it) = op {
            [it.gfid, it.to_parent]
        } else if let OpKind::Link(it) = op {
            [it.gfid, it.parent]
        } else {
            [None; 2]
        };
        let concerned = [created, mortar_proto::routing_target(op)]
            .into_iter()
            .chain(named)
            .flatten();
        result.objects = concerned
            .filter(|it| described.insert(*it))
            .flat_map(|it| store.object(it))
            .collect();
        result.created = result.objects.first().is_some_and(|it| it.gfid == created);
    }
}
