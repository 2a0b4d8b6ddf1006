//! Decoders for namespace, attribute and xattr requests.

use super::{
    ACCESS, DecodeError, Fields, GETATTR, GETXATTR, Header, LINK, LISTXATTR, LOOKUP, MKDIR, MKNOD,
    READLINK, REMOVEXATTR, RENAME, RENAME2, RMDIR, SETATTR, SETXATTR, STATFS, SYMLINK, UNLINK,
};
use crate::cache::{NodeId, Timestamp};
use crate::fs::{AttrChange, KillSetId, TimeChange};
use crate::kernel::convert::device_from_kernel;
use crate::kernel::request::{Operation, Request};

/// `FUSE_GETATTR_FH` in `getattr_flags`.
const GETATTR_FH: u32 = 1;

/// Decodes a FUSE request on directory entries (such as lookup, mkdir or rename, but not CREATE),
/// attributes or xattrs, or a READLINK, STATFS or ACCESS. Returns `None`, without consuming any
/// field, for other opcodes.
pub(super) fn decode<'a>(
    opcode: u32,
    head: Header,
    fields: &mut Fields<'a>,
) -> Result<Option<Request<'a>>, DecodeError> {
    Ok(Some(head.request(match opcode {
        MKNOD => return mknod(head, fields).map(Some),
        MKDIR => return mkdir(head, fields).map(Some),
        LOOKUP => Operation::Lookup {
            name: fields.name()?,
        },
        GETATTR => Operation::GetAttr {
            has_handle: fields.u32()? & GETATTR_FH != 0,
        },
        SETATTR => Operation::SetAttr(attr_change(fields)?),
        READLINK => Operation::ReadLink,
        SYMLINK => Operation::Symlink {
            name: fields.name()?,
            target: fields.name()?,
        },
        UNLINK => Operation::Unlink {
            name: fields.name()?,
        },
        RMDIR => Operation::RmDir {
            name: fields.name()?,
        },
        RENAME | RENAME2 => rename(opcode, fields)?,
        LINK => Operation::Link {
            of: NodeId(fields.u64()?),
            name: fields.name()?,
        },
        STATFS => Operation::StatFs,
        SETXATTR => set_xattr(fields)?,
        GETXATTR => {
            let size = xattr_buffer_size(fields)?;
            let name = fields.name()?;
            Operation::GetXattr { name, size }
        }
        LISTXATTR => Operation::ListXattr {
            size: xattr_buffer_size(fields)?,
        },
        REMOVEXATTR => Operation::RemoveXattr {
            name: fields.name()?,
        },
        ACCESS => Operation::Access,
        _ => return Ok(None),
    })))
}

fn mknod<'a>(head: Header, fields: &mut Fields<'a>) -> Result<Request<'a>, DecodeError> {
    let (mode, rdev, umask) = (fields.u32()?, fields.u32()?, fields.u32()?);
    fields.u32()?;
    let op = Operation::MkNod {
        name: fields.name()?,
        mode,
        rdev: device_from_kernel(rdev),
    };
    Ok(head.with_umask(umask).request(op))
}

fn mkdir<'a>(head: Header, fields: &mut Fields<'a>) -> Result<Request<'a>, DecodeError> {
    let (mode, umask) = (fields.u32()?, fields.u32()?);
    let op = Operation::MkNod {
        name: fields.name()?,
        mode: libc::S_IFDIR | mode & !libc::S_IFMT,
        rdev: 0,
    };
    Ok(head.with_umask(umask).request(op))
}

fn rename<'a>(opcode: u32, fields: &mut Fields<'a>) -> Result<Operation<'a>, DecodeError> {
    let to = NodeId(fields.u64()?);
    let flags = if opcode == RENAME2 {
        let flags = fields.u32()?;
        fields.u32()?;
        flags
    } else {
        0
    };
    Ok(Operation::Rename {
        name: fields.name()?,
        to,
        to_name: fields.name()?,
        flags,
    })
}

/// Decodes a SETXATTR request in the extended layout (FUSE_SETXATTR_EXT) negotiated in INIT.
fn set_xattr<'a>(fields: &mut Fields<'a>) -> Result<Operation<'a>, DecodeError> {
    const ACL_KILL_SGID: u32 = 1 << 0;
    let (len, flags, setxattr_flags) = (fields.u32()?, fields.u32()?, fields.u32()?);
    fields.u32()?;
    Ok(Operation::SetXattr {
        name: fields.name()?,
        value: fields.bytes(len as usize)?,
        flags,
        kill_sgid: kill_setid(setxattr_flags & ACL_KILL_SGID != 0),
    })
}

fn xattr_buffer_size(fields: &mut Fields<'_>) -> Result<u32, DecodeError> {
    let size = fields.u32()?;
    fields.u32()?;
    Ok(size)
}

/// Decodes the arguments of SETATTR. The leading `valid` mask selects the attributes to change.
fn attr_change(fields: &mut Fields<'_>) -> Result<AttrChange, DecodeError> {
    const MODE: u32 = 1 << 0;
    const UID: u32 = 1 << 1;
    const GID: u32 = 1 << 2;
    const SIZE: u32 = 1 << 3;
    const ATIME: u32 = 1 << 4;
    const MTIME: u32 = 1 << 5;
    const HANDLE: u32 = 1 << 6;
    const ATIME_NOW: u32 = 1 << 7;
    const MTIME_NOW: u32 = 1 << 8;
    const KILL_SUIDGID: u32 = 1 << 11;
    let valid = fields.u32()?;
    fields.u32()?;
    let (handle, size, _lock_owner) = (fields.u64()?, fields.u64()?, fields.u64()?);
    let (atime, mtime, _ctime) = (fields.u64()?, fields.u64()?, fields.u64()?);
    let (atime_nanos, mtime_nanos, _ctime_nanos) = (fields.u32()?, fields.u32()?, fields.u32()?);
    let mode = fields.u32()?;
    fields.u32()?;
    let (uid, gid) = (fields.u32()?, fields.u32()?);
    let time = |set: u32, now: u32, secs: u64, nanos: u32| {
        if valid & set == 0 {
            None
        } else if valid & now != 0 {
            Some(TimeChange::Now)
        } else {
            Some(TimeChange::To(Timestamp {
                // Signed: times before 1970 are negative.
                secs: secs as i64,
                nanos: nanos.min(999_999_999),
            }))
        }
    };
    // With a size change, the kernel's flag says whether to clear setuid and setgid. It does not
    // say so for the empty SETATTR that precedes a write to a file with such bits or with file
    // capabilities.
    let kill = match valid {
        valid if valid & KILL_SUIDGID != 0 => KillSetId::Yes,
        valid if valid & SIZE != 0 => KillSetId::No,
        _ => KillSetId::Unspecified,
    };
    Ok(AttrChange {
        handle: (valid & HANDLE != 0).then_some(handle),
        mode: (valid & MODE != 0).then_some(mode),
        uid: (valid & UID != 0).then_some(uid),
        gid: (valid & GID != 0).then_some(gid),
        size: (valid & SIZE != 0).then_some(size),
        atime: time(ATIME, ATIME_NOW, atime, atime_nanos),
        mtime: time(MTIME, MTIME_NOW, mtime, mtime_nanos),
        kill,
    })
}

pub(super) fn kill_setid(requested: bool) -> KillSetId {
    match requested {
        true => KillSetId::Yes,
        false => KillSetId::No,
    }
}
