//! Plans setting and removing extended attributes and ACLs.

use brickd_store::xattr_size::{acl_entries, xattr_bytes};
use bytes::Bytes;
use mortar_common::labels::is_host_label;
use mortar_common::placement::policy::PlacementPolicy;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::change::Step;
use mortar_proto::data::{
    Object, Presence, RemoveXattr, RemoveXattrStep, SetXattr, SetXattrStep, SplitBrainWork,
};

use super::acl::{self, Acl};
use super::context::{METADATA_BYTES, S_ISGID, has_xattr_kind};
use super::{Context, PlanError, Planned};

/// The maximum length of an xattr name, in bytes.
const NAME_BYTES_MAX: usize = 255;
/// The maximum size of an xattr value, in bytes.
const VALUE_BYTES_MAX: usize = 65_536;

/// The class of an xattr name, which determines the rules that apply to it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum XattrClass {
    User,
    Plain,
    AclAccess,
    AclDefault,
}

pub(super) fn set(op: &SetXattr, context: &Context<'_>) -> Result<Box<Planned>, PlanError> {
    let gfid = context.gfid_or_previous(op.gfid)?;
    let class = classify(&op.name)?;
    if is_private(&op.name) {
        return Err(FsError::NotPermitted.into());
    }
    if op.value.len() > VALUE_BYTES_MAX {
        return Err(FsError::TooBig.into());
    }
    let (create, replace) = flags_of(op.flags)?;
    let object = context.object(gfid)?;
    let value = match class {
        XattrClass::AclAccess | XattrClass::AclDefault => match Acl::parse(&op.value)? {
            Some(acl) => return set_acl(op, class, &acl, gfid, &object, context),
            None => return remove_acl(&op.name, class, gfid, &object),
        },
        XattrClass::User if !object.is_file() && !object.is_dir() => {
            return Err(FsError::NotPermitted.into());
        }
        XattrClass::User | XattrClass::Plain => &op.value,
    };
    if op.name == "security.capability" && !is_valid_capability(value) {
        return Err(FsError::Invalid.into());
    }
    // A merge replays values that were already accepted.
    if op.name == PlacementPolicy::XATTR.as_bytes() && context.split == SplitBrainWork::None {
        check_placement_policy(&object, value)?;
    }
    let exists = xattr_value(gfid, &op.name, context)?.is_some();
    if create && exists {
        return Err(FsError::Exists.into());
    }
    if replace && !exists {
        return Err(FsError::NoAttribute.into());
    }
    step(gfid, &object, &op.name, value.clone(), None, context)
}

pub(super) fn remove(op: &RemoveXattr, context: &Context<'_>) -> Result<Box<Planned>, PlanError> {
    let gfid = context.gfid_or_previous(op.gfid)?;
    let class = classify(&op.name)?;
    let object = context.object(gfid)?;
    match class {
        XattrClass::AclAccess | XattrClass::AclDefault => {
            return remove_acl(&op.name, class, gfid, &object);
        }
        XattrClass::User if !object.is_file() && !object.is_dir() => {
            return Err(FsError::NotPermitted.into());
        }
        XattrClass::User | XattrClass::Plain => {}
    }
    if is_private(&op.name) || xattr_value(gfid, &op.name, context)?.is_none() {
        return Err(FsError::NoAttribute.into());
    }
    let step = RemoveXattrStep {
        gfid: Some(gfid),
        name: op.name.clone(),
    };
    Ok(Planned::disk(Step::Removexattr(step), vec![gfid]))
}

/// Validates a placement policy xattr. Fails with EINVAL unless `object` is a directory and `value`
/// is a known policy.
fn check_placement_policy(object: &Object, value: &[u8]) -> Result<(), FsError> {
    match PlacementPolicy::parse(value) {
        Some(_) if object.is_dir() => Ok(()),
        _ => Err(FsError::Invalid),
    }
}

/// Returns whether the xattr `name` is internal to the brick and hidden from clients.
pub(super) fn is_private(name: &[u8]) -> bool {
    brickd_store::brick::is_brick_xattr(name)
}

fn classify(name: &[u8]) -> Result<XattrClass, PlanError> {
    if name.is_empty() || name.len() > NAME_BYTES_MAX || name.contains(&0) {
        return Err(FsError::Range.into());
    }
    if is_host_label(name) {
        return Err(FsError::NotSupported.into());
    }
    if name == acl::ACCESS {
        return Ok(XattrClass::AclAccess);
    }
    if name == acl::DEFAULT {
        return Ok(XattrClass::AclDefault);
    }
    for (prefix, class) in [
        (&b"user."[..], XattrClass::User),
        (b"trusted.", XattrClass::Plain),
        (b"security.", XattrClass::Plain),
    ] {
        match name.strip_prefix(prefix) {
            Some([]) => return Err(FsError::Invalid.into()),
            Some(_) => return Ok(class),
            None => {}
        }
    }
    Err(FsError::NotSupported.into())
}

/// Decodes setxattr flags into `(XATTR_CREATE, XATTR_REPLACE)`. Fails with EINVAL if both or
/// unknown flags are set.
fn flags_of(flags: u32) -> Result<(bool, bool), PlanError> {
    match flags as i32 {
        0 => Ok((false, false)),
        libc::XATTR_CREATE => Ok((true, false)),
        libc::XATTR_REPLACE => Ok((false, true)),
        _ => Err(FsError::Invalid.into()),
    }
}

/// Returns the value of the xattr `name` of the object `gfid`, or `None` if it is not set.
pub(super) fn xattr_value(
    gfid: Gfid,
    name: &[u8],
    context: &Context<'_>,
) -> Result<Option<Bytes>, PlanError> {
    match context.store.get_xattr(gfid, name).map_err(PlanError::from) {
        Ok(value) => Ok(Some(value)),
        Err(PlanError::Refused(FsError::NoAttribute)) => Ok(None),
        Err(error) => Err(error),
    }
}

fn set_acl(
    op: &SetXattr,
    class: XattrClass,
    acl: &Acl,
    gfid: Gfid,
    object: &Object,
    context: &Context<'_>,
) -> Result<Box<Planned>, PlanError> {
    if object.is_symlink() || !context.store.supports_acls() {
        return Err(FsError::NotSupported.into());
    }
    if class == XattrClass::AclDefault {
        if !object.is_dir() {
            return Err(FsError::Access.into());
        }
        return step(gfid, object, &op.name, acl.to_bytes().into(), None, context);
    }
    let (mut mode, _) = acl.mode_of(object.mode);
    if op.kill_sgid {
        mode &= !S_ISGID;
    }
    let new_mode = (mode != object.mode).then_some(mode);
    step(
        gfid,
        object,
        &op.name,
        acl.to_bytes().into(),
        new_mode,
        context,
    )
}

/// Plans removing an access or default ACL, leaving the mode unchanged. Removing a missing ACL
/// succeeds. Fails with EOPNOTSUPP on a symlink.
fn remove_acl(
    name: &Bytes,
    class: XattrClass,
    gfid: Gfid,
    object: &Object,
) -> Result<Box<Planned>, PlanError> {
    if object.is_symlink() {
        return Err(FsError::NotSupported.into());
    }
    let bit = match class {
        XattrClass::AclAccess => Presence::AclAccess,
        _ => Presence::AclDefault,
    };
    if !has_xattr_kind(object, bit) {
        return Ok(Planned::nothing(vec![gfid]));
    }
    let step = RemoveXattrStep {
        gfid: Some(gfid),
        name: name.clone(),
    };
    Ok(Planned::disk(Step::Removexattr(step), vec![gfid]))
}

fn step(
    gfid: Gfid,
    object: &Object,
    name: &Bytes,
    value: Bytes,
    new_mode: Option<u32>,
    context: &Context<'_>,
) -> Result<Box<Planned>, PlanError> {
    check_total_size(gfid, object, name, value.len(), context)?;
    if (1..acl_entries(name, value.len())).contains(&(context.limits.acl_entries as usize)) {
        return Err(FsError::TooBig.into());
    }
    context.check_space(METADATA_BYTES, 0)?;
    let step = SetXattrStep {
        gfid: Some(gfid),
        name: name.clone(),
        value,
        new_mode,
    };
    let planned = Planned::disk(Step::Setxattr(step), vec![gfid]).using_bytes(METADATA_BYTES);
    Ok(planned)
}

/// Fails with ENOSPC if setting the xattr `name` to a value of `value_bytes` bytes would take the
/// object's total xattr size above the volume's limit. A limit of 0 disables the check.
fn check_total_size(
    gfid: Gfid,
    object: &Object,
    name: &[u8],
    value_bytes: usize,
    context: &Context<'_>,
) -> Result<(), PlanError> {
    let max = context.limits.xattr_bytes as usize;
    if max == 0 {
        return Ok(());
    }
    let mut total = xattr_bytes(name, value_bytes);
    if object.presence != 0 && total <= max {
        let names = context.store.list_xattr(gfid)?;
        for other in names.split(|byte| *byte == 0) {
            if !other.is_empty() && other != name {
                let bytes = xattr_value(gfid, other, context)?.map_or(0, |value| value.len());
                total += xattr_bytes(other, bytes);
            }
        }
    }
    if total > max {
        Err(FsError::NoSpace.into())
    } else {
        Ok(())
    }
}

/// Returns whether the kernel accepts `value` as a file capability of revision 2 or 3.
fn is_valid_capability(value: &[u8]) -> bool {
    match value.as_chunks() {
        ([[0 | 1, 0, 0, 2], _, _, _, _], []) => true,
        ([[0 | 1, 0, 0, 3], _, _, _, _, root_id], []) => u32::from_le_bytes(*root_id) != u32::MAX,
        _ => false,
    }
}
