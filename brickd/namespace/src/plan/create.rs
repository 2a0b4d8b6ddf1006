//! Plans the creation of files, directories, symlinks and special files.

use brickd_store::xattr_size::xattr_bytes;
use bytes::Bytes;
use mortar_common::name::{QUARANTINE_DIR, check_entry_name};
use mortar_common::placement::policy::PlacementPolicy;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::change::Step;
use mortar_proto::data::{Create, CreateStep, Object, OpenStep, Presence, SplitBrainWork};
use mortar_proto::registry::Limits;

use super::acl::{self, Acl, Inherited};
use super::context::{
    DIRECTORY_OBJECTS, METADATA_BYTES, PERMISSIONS, S_IFDIR, S_IFLNK, S_IFMT, S_IFREG,
    has_xattr_kind,
};
use super::cross_set::remote::{Dentry, PointerEntry};
use super::cross_set::versions_dir::check_takes_pointers;
use super::xattr::xattr_value;
use super::{Context, PlanError, Planned};

pub(super) fn create(op: &Create, context: &Context<'_>) -> Result<Box<Planned>, PlanError> {
    let parent_gfid = context.gfid_or_previous(op.parent)?;
    let gfid = op.gfid.ok_or(FsError::Invalid)?;
    let has_name = !op.name.is_empty();
    if has_name {
        let is_quarantine = op.name.starts_with(QUARANTINE_DIR.as_bytes())
            && context.session_is(|sessions, it| sessions.is_inter_set_session(it));
        match is_quarantine {
            true => check_entry_name(&op.name)?,
            false => context.check_new_name(parent_gfid, &op.name)?,
        }
    } else if !op.open || with_type(op.mode)? & S_IFMT != S_IFREG {
        return Err(FsError::Invalid.into());
    }
    let parent = context.directory(parent_gfid)?;
    if op.open {
        context.check_open()?;
    }
    let found = match has_name {
        true => match context.dentry(parent_gfid, &op.name)? {
            Dentry::Absent => None,
            Dentry::Local(_, found) => Some(found),
            Dentry::Remote(at) => return plan_existing_remote(op, context, parent_gfid, &at),
        },
        false => existing_unnamed_file(gfid, context)?,
    };
    if let Some(found) = found {
        return plan_existing_local(op, context, parent_gfid, &found);
    }
    let mode = with_type(op.mode)?;
    check_target(mode, &op.target, context.limits)?;
    context.check_new_gfid((gfid, op.home), parent_gfid, &op.name)?;
    if mode & S_IFMT == S_IFDIR {
        context.check_links(&parent)?;
    }
    let inherited = inherit(mode, &parent, parent_gfid, context)?;
    let placement = match mode & S_IFMT {
        S_IFDIR => inherited_placement(&parent, parent_gfid, context)?,
        _ => Bytes::new(),
    };
    let xattrs = [
        ("system.posix_acl_access", inherited.access.len()),
        ("system.posix_acl_default", inherited.default.len()),
        (PlacementPolicy::XATTR, placement.len()),
    ];
    let present = xattrs.iter().filter(|(_, len)| *len != 0);
    let total: usize = present
        .map(|(name, len)| xattr_bytes(name.as_bytes(), *len))
        .sum();
    if context.limits.xattr_bytes != 0 && total > context.limits.xattr_bytes as usize {
        return Err(FsError::NoSpace.into());
    }
    let bytes = METADATA_BYTES + op.target.len() as u64;
    let objects = match mode & S_IFMT {
        S_IFDIR => DIRECTORY_OBJECTS,
        _ => 1,
    };
    // A client that names no second session expects an unnamed file in the set of its directory.
    let is_local = !has_name && op.session_there == 0 || context.has_home_here(gfid, op.home);
    match is_local {
        true => context.check_space(bytes, objects)?,
        false => {
            // The client has passed over this set because it is full or being removed.
            check_takes_pointers(parent_gfid).map_err(|_| FsError::NoSpace)?;
            context.check_space_for_pointer()?;
        }
    }
    let is_device = matches!(mode & S_IFMT, libc::S_IFCHR | libc::S_IFBLK);
    let step = CreateStep {
        parent: Some(parent_gfid),
        name: op.name.clone(),
        gfid: Some(gfid),
        mode: inherited.mode,
        uid: context.caller.uid,
        gid: parent.group_of_child(context.caller),
        rdev: if is_device { op.rdev } else { 0 },
        target: if mode & S_IFMT == S_IFLNK {
            op.target.clone()
        } else {
            Bytes::new()
        },
        acl_access: inherited.access.into(),
        acl_default: inherited.default.into(),
        open: op.open,
        opened_by: 0,
        born: 0,
        project: match op.home != 0
            || parent_gfid == Gfid::SPLIT && context.split != SplitBrainWork::None
        {
            true => op.project,
            false => parent.project,
        },
        placement,
        ..Default::default()
    };
    if !is_local {
        return context.create_remote(step, op);
    }
    let mut touched = vec![gfid];
    touched.extend(has_name.then_some(parent_gfid));
    let planned = Planned::disk(Step::Create(step), touched);
    Ok(planned.created().using_bytes(bytes).using_inodes(objects))
}

/// Returns the unnamed (`O_TMPFILE`) file `gfid` if an earlier attempt of this create already
/// created it, or `None` if the gfid is unused. Fails with EINVAL if another object has that gfid.
fn existing_unnamed_file(gfid: Gfid, context: &Context<'_>) -> Result<Option<Object>, PlanError> {
    match context.object(gfid) {
        Ok(found) if found.is_file() && found.nlink == 0 => Ok(Some(found)),
        Ok(_) => Err(FsError::Invalid.into()),
        Err(PlanError::Refused(FsError::Stale)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Plans a create whose name already refers to the local object `found`, and opens it if requested.
///
/// Succeeds for a retry of the create that made `found`, or for a non-exclusive create of an
/// existing regular file. Otherwise fails with EEXIST, EISDIR or, for a symlink or special file,
/// ESTALE.
fn plan_existing_local(
    op: &Create,
    context: &Context<'_>,
    parent: Gfid,
    found: &Object,
) -> Result<Box<Planned>, PlanError> {
    let gfid = super::context::gfid_of(found)?;
    let is_retry = Some(gfid) == op.gfid;
    if !is_retry {
        let wants_file = matches!(op.mode & S_IFMT, 0 | S_IFREG);
        if op.exclusive || !wants_file {
            return Err(FsError::Exists.into());
        }
        if found.is_dir() {
            return Err(FsError::IsDirectory.into());
        }
        if !found.is_file() {
            // A symlink or special file has appeared meanwhile. ESTALE makes the kernel look it up
            // again and handle it.
            return Err(FsError::Stale.into());
        }
    }
    let touched = vec![gfid, parent];
    let planned = if op.open && !context.has_open(gfid) {
        let step = OpenStep {
            session: context.session()?.0,
            gfid: Some(gfid),
        };
        Planned::memory(Step::Open(step), touched)
    } else {
        Planned::nothing(touched)
    };
    Ok(if is_retry { planned.created() } else { planned })
}

/// Plans a create whose name already exists as the directory entry `at`, which points to an object
/// in another replica set.
///
/// Succeeds, without opening the object, for a retry of the create that made the entry or for a
/// non-exclusive create of a regular file. Otherwise fails, usually with EEXIST. If the object no
/// longer exists, the error tells the caller to remove the entry and retry.
fn plan_existing_remote(
    op: &Create,
    context: &Context<'_>,
    parent: Gfid,
    at: &PointerEntry,
) -> Result<Box<Planned>, PlanError> {
    let is_retry = Some(at.pointer.object) == op.gfid;
    if !is_retry {
        context.clear_if_dangling(at, &op.name)?;
        let wants_file = matches!(op.mode & S_IFMT, 0 | S_IFREG);
        if op.exclusive || !wants_file {
            return Err(FsError::Exists.into());
        }
        if at.is_dir() {
            return Err(FsError::IsDirectory.into());
        }
        if at.pointer.file_type != S_IFREG {
            return Err(FsError::Stale.into());
        }
    }
    let mut planned = Planned::nothing(vec![parent]);
    planned.remote_objects = vec![at.object()];
    Ok(if is_retry { planned.created() } else { planned })
}

/// Returns `mode` with only its file type and permission bits; a missing type becomes a regular
/// file. Fails with EINVAL for an unknown type.
fn with_type(mode: u32) -> Result<u32, PlanError> {
    let kind = match mode & S_IFMT {
        0 => S_IFREG,
        kind @ (S_IFREG
        | S_IFDIR
        | S_IFLNK
        | libc::S_IFIFO
        | libc::S_IFSOCK
        | libc::S_IFCHR
        | libc::S_IFBLK) => kind,
        _ => return Err(FsError::Invalid.into()),
    };
    Ok(kind | mode & PERMISSIONS)
}

fn check_target(mode: u32, target: &[u8], limits: Limits) -> Result<(), PlanError> {
    if mode & S_IFMT != S_IFLNK {
        return Ok(());
    }
    if target.is_empty() {
        return Err(FsError::NotFound.into());
    }
    let bytes_max = match limits.symlink_bytes {
        0 => Limits::SYMLINK_BYTES_MAX,
        known => known,
    };
    if target.len() > bytes_max as usize {
        return Err(FsError::NameTooLong.into());
    }
    if target.contains(&0) {
        return Err(FsError::Invalid.into());
    }
    Ok(())
}

/// Returns the placement policy xattr that a new subdirectory inherits from `parent`. The policy
/// selects the replica set of new objects. Returns an empty value if `parent` has no valid policy,
/// or the volume has only one replica set.
fn inherited_placement(
    parent: &Object,
    parent_gfid: Gfid,
    context: &Context<'_>,
) -> Result<Bytes, PlanError> {
    if context.others.is_none() || !has_xattr_kind(parent, Presence::User) {
        return Ok(Bytes::new());
    }
    let value = xattr_value(parent_gfid, PlacementPolicy::XATTR.as_bytes(), context)?;
    let policy = value.filter(|value| PlacementPolicy::parse(value).is_some());
    Ok(policy.unwrap_or_default())
}

/// Computes a new object's mode and ACLs from the parent's default ACL or, without one, from the
/// umask. A subdirectory of a setgid directory is setgid too. A symlink always gets mode 0777 and
/// no ACL.
fn inherit(
    mode: u32,
    parent: &Object,
    parent_gfid: Gfid,
    context: &Context<'_>,
) -> Result<Inherited, PlanError> {
    let default = match mode & S_IFMT != S_IFLNK && has_xattr_kind(parent, Presence::AclDefault) {
        true => Acl::parse(&context.store.get_xattr(parent_gfid, acl::DEFAULT)?)?,
        false => None,
    };
    let (inherited, umask) = match default {
        Some(default) => (default.inherit(mode, mode & S_IFMT == S_IFDIR), 0),
        None => (
            Inherited {
                mode,
                access: Vec::new(),
                default: Vec::new(),
            },
            context.caller.umask,
        ),
    };
    Ok(Inherited {
        mode: parent.mode_of_child(inherited.mode, umask),
        ..inherited
    })
}
