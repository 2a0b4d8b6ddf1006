//! Decoders for requests on open files and directories.

use mortar_proto::data::LockKind;

use super::namespace::kill_setid;
use super::{
    Body, COPY_FILE_RANGE, CREATE, DecodeError, DirBuffer, FALLOCATE, FLUSH, FSYNC, FSYNCDIR,
    Fields, GETLK, Header, IOCTL, LSEEK, OPEN, OPENDIR, READ, READDIRPLUS, RELEASE, RELEASEDIR,
    SETLK, SETLKW, TMPFILE, WRITE,
};
use crate::cache::NodeId;
use crate::fs::{ListingDetail, LockRange, LockRequest, OpenArgs, ReadTarget};
use crate::kernel::convert::{decode_write, lock_type_from_kernel};
use crate::kernel::request::{Operation, Request};

/// Decodes a FUSE request that opens a file or directory or operates on an open handle, except
/// READDIR and READDIRPLUS (see [`read_dir`]). Any other opcode yields [`Operation::Unsupported`].
pub(super) fn decode<'a>(
    opcode: u32,
    head: Header,
    fields: &mut Fields<'a>,
) -> Result<Request<'a>, DecodeError> {
    Ok(head.request(match opcode {
        CREATE => return create(head, fields),
        TMPFILE => return tmpfile(head, fields),
        OPEN => {
            let (flags, fuse_flags) = (fields.u32()?, fields.u32()?);
            Operation::Open(open_how(flags, fuse_flags))
        }
        READ => {
            let (handle, offset, len, target) = read_args(fields)?;
            Operation::Read {
                handle,
                offset,
                len,
                target,
            }
        }
        WRITE => write(fields)?,
        FLUSH => {
            let handle = fields.u64()?;
            fields.u64()?;
            let owner = fields.u64()?;
            Operation::Flush { handle, owner }
        }
        RELEASE => Operation::Release {
            handle: fields.u64()?,
        },
        FSYNC => {
            let (handle, data_only) = fsync(fields)?;
            Operation::Fsync { handle, data_only }
        }
        OPENDIR => Operation::OpenDir,
        RELEASEDIR => Operation::ReleaseDir {
            handle: fields.u64()?,
        },
        FSYNCDIR => {
            let (handle, data_only) = fsync(fields)?;
            Operation::FsyncDir { handle, data_only }
        }
        GETLK => Operation::GetLock(lock(head, fields)?),
        SETLK | SETLKW => Operation::SetLock {
            lock_request: lock(head, fields)?,
            may_wait: opcode == SETLKW,
        },
        FALLOCATE => {
            let (handle, offset, len) = (fields.u64()?, fields.u64()?, fields.u64()?);
            Operation::Fallocate {
                handle,
                mode: fields.u32()?,
                offset,
                len,
            }
        }
        LSEEK => Operation::Seek {
            handle: fields.u64()?,
            offset: fields.u64()? as i64,
            whence: fields.u32()? as i32,
        },
        COPY_FILE_RANGE => Operation::CopyRange {
            handle: fields.u64()?,
            offset: fields.u64()?,
            to: NodeId(fields.u64()?),
            to_handle: fields.u64()?,
            to_offset: fields.u64()?,
            len: fields.u64()?,
        },
        IOCTL => Operation::Ioctl,
        _ => Operation::Unsupported,
    }))
}

pub(super) fn read_dir<'a>(
    opcode: u32,
    head: Header,
    fields: &mut Fields<'a>,
) -> Result<Body<'a>, DecodeError> {
    let (handle, offset, bytes, _) = read_args(fields)?;
    let plus = opcode == READDIRPLUS;
    let detail = match plus {
        true => ListingDetail::Attributes,
        false => ListingDetail::Names,
    };
    let op = Operation::ReadDir {
        handle,
        offset,
        detail,
    };
    Ok(Body::ReadDir(head.request(op), DirBuffer { bytes, plus }))
}

fn create<'a>(head: Header, fields: &mut Fields<'a>) -> Result<Request<'a>, DecodeError> {
    let (flags, mode) = (fields.u32()?, fields.u32()?);
    let (umask, fuse_flags) = (fields.u32()?, fields.u32()?);
    let op = Operation::Create {
        name: fields.name()?,
        mode,
        how: open_how(flags, fuse_flags),
    };
    Ok(head.with_umask(umask).request(op))
}

/// Decodes a TMPFILE (O_TMPFILE) request. Its layout is that of CREATE, but the name is ignored.
fn tmpfile<'a>(head: Header, fields: &mut Fields<'a>) -> Result<Request<'a>, DecodeError> {
    let (flags, mode) = (fields.u32()?, fields.u32()?);
    let (umask, fuse_flags) = (fields.u32()?, fields.u32()?);
    let how = open_how(flags, fuse_flags);
    let op = Operation::TmpFile { mode, how };
    Ok(head.with_umask(umask).request(op))
}

fn write<'a>(fields: &mut Fields<'a>) -> Result<Operation<'a>, DecodeError> {
    let (handle, offset, len) = (fields.u64()?, fields.u64()?, fields.u32()?);
    let (write_flags, _lock_owner) = (fields.u32()?, fields.u64()?);
    let open_flags = fields.u32()?;
    fields.u32()?;
    Ok(Operation::Write {
        handle,
        offset,
        bytes: fields.bytes(len as usize)?,
        how: decode_write(write_flags, open_flags as i32),
    })
}

/// Decodes the arguments of READ or READDIR (`fuse_read_in`) and returns `(handle, offset,
/// length, target)`. The remaining fields are skipped.
fn read_args(fields: &mut Fields<'_>) -> Result<(u64, u64, u32, ReadTarget), DecodeError> {
    const LOCKOWNER: u32 = 1 << 1;
    let (handle, offset, len) = (fields.u64()?, fields.u64()?, fields.u32()?);
    let (read_flags, _lock_owner) = (fields.u32()?, fields.u64()?);
    let (_open_flags, _padding) = (fields.u32()?, fields.u32()?);
    let target = match read_flags & LOCKOWNER {
        0 => ReadTarget::PageCache,
        _ => ReadTarget::Application,
    };
    Ok((handle, offset, len, target))
}

fn fsync(fields: &mut Fields<'_>) -> Result<(u64, bool), DecodeError> {
    const DATA_ONLY: u32 = 1 << 0;
    let handle = fields.u64()?;
    Ok((handle, fields.u32()? & DATA_ONLY != 0))
}

fn lock(head: Header, fields: &mut Fields<'_>) -> Result<LockRequest, DecodeError> {
    const FLOCK: u32 = 1 << 0;
    let (handle, owner) = (fields.u64()?, fields.u64()?);
    let (start, end) = (fields.u64()?, fields.u64()?);
    let (typ, pid) = (fields.u32()? as i32, fields.u32()?);
    let kind = match fields.u32()? & FLOCK {
        0 => LockKind::LockPosix,
        _ => LockKind::LockFlock,
    };
    Ok(LockRequest {
        may_be_flock: false,
        node: head.node,
        handle,
        owner,
        pid,
        kind,
        range: LockRange { start, end },
        lock_type: lock_type_from_kernel(typ).map_err(|_| DecodeError::Field)?,
    })
}

fn open_how(flags: u32, fuse_flags: u32) -> OpenArgs {
    const KILL_SUIDGID: u32 = 1 << 0;
    OpenArgs {
        flags: flags as i32,
        kill: kill_setid(fuse_flags & KILL_SUIDGID != 0),
    }
}
