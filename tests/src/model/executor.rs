//! Executes operations as system calls in one directory, on either the disk or the mount.

use std::ffi::{CString, OsString};
use std::fs::{self, File, Permissions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{
    AtFlags, CWD, FileType, Gid, Mode, OFlags, SeekFrom, Timespec, Timestamps, UTIME_NOW,
    UTIME_OMIT, Uid, XattrFlags, chmodat, chownat, copy_file_range, fallocate, fchmod, fchown,
    fsync, ftruncate, linkat, lremovexattr, lsetxattr, makedev, mkdirat, mknodat, open,
    renameat_with, rmdir, seek, setxattr, symlinkat, unlink, utimensat,
};
use rustix::io::{Errno, Result};

use super::op::{Acl, Action, NodeType, Op, OpenMode, RelPath, SLOTS, TimeArg, XattrMode};
use super::snapshot::explicit_mtime;
use crate::mapping::{Access, Mapping};

/// The return value or errno of an operation.
pub type Outcome = Result<ReturnValue>;

/// The value that a successful operation returned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReturnValue {
    /// No value.
    Done,
    /// The data that was read.
    Bytes(Vec<u8>),
    /// A byte count or an offset.
    Number(u64),
    /// The sorted names in a directory.
    Names(Vec<OsString>),
    /// Mode, link count, size, uid and gid, and the mtime if it was set explicitly.
    Stat(u32, u64, u64, (u32, u32), Option<(i64, i64)>),
}

/// A test directory and the files that are open in it.
#[derive(Debug)]
pub struct Executor {
    root: PathBuf,
    slots: [Option<File>; SLOTS],
}

impl Executor {
    /// Creates `root` as a world-writable directory in which to execute operations.
    ///
    /// # Panics
    /// Panics if the directory cannot be created.
    pub fn new(root: PathBuf) -> Self {
        fs::create_dir(&root).unwrap_or_else(|error| panic!("{}: {error}", root.display()));
        fs::set_permissions(&root, Permissions::from_mode(0o777))
            .expect("chmod the test directory");
        Executor {
            root,
            slots: [const { None }; SLOTS],
        }
    }

    /// Returns the path of the test directory.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Executes `op` with the credentials of its user.
    pub fn perform(&mut self, op: &Op) -> Outcome {
        if op.caller == super::op::Caller::Root {
            self.dispatch(&op.action)
        } else {
            op.caller.user().run(|| self.dispatch(&op.action))
        }
    }

    fn dispatch(&mut self, act: &Action) -> Outcome {
        match act {
            Action::Mkdir { .. }
            | Action::Mknod { .. }
            | Action::Symlink { .. }
            | Action::Link { .. }
            | Action::Rename { .. }
            | Action::Unlink { .. }
            | Action::Rmdir { .. }
            | Action::List { .. } => self.namespace_op(act),
            Action::Chmod { .. }
            | Action::Chown { .. }
            | Action::Utimens { .. }
            | Action::Resize { .. }
            | Action::SetXattr { .. }
            | Action::RemoveXattr { .. }
            | Action::SetAcl { .. } => self.attribute_op(act),
            Action::Open {
                slot,
                at,
                how,
                mode,
            } => self.open(*slot, at, *how, *mode),
            Action::Close { slot } => {
                self.slots[*slot].take().ok_or(Errno::BADF)?;
                Ok(ReturnValue::Done)
            }
            Action::Outage(_) => Ok(ReturnValue::Done),
            _ => self.descriptor_op(act),
        }
    }

    fn namespace_op(&self, act: &Action) -> Outcome {
        match act {
            Action::Mkdir { at, mode } => {
                mkdirat(CWD, self.full_path(at), Mode::from_raw_mode(*mode))?
            }
            Action::Mknod { at, special, mode } => {
                let (kind, device) = match special {
                    NodeType::Fifo => (FileType::Fifo, 0),
                    NodeType::Socket => (FileType::Socket, 0),
                    NodeType::Device => (FileType::CharacterDevice, makedev(1, 3)),
                    NodeType::Whiteout => (FileType::CharacterDevice, 0),
                    NodeType::File => (FileType::RegularFile, 0),
                };
                mknodat(
                    CWD,
                    self.full_path(at),
                    kind,
                    Mode::from_raw_mode(*mode),
                    device,
                )?;
            }
            Action::Symlink { at, target } => symlinkat(*target, CWD, self.full_path(at))?,
            Action::Link { from, to } => {
                linkat(
                    CWD,
                    self.full_path(from),
                    CWD,
                    self.full_path(to),
                    AtFlags::empty(),
                )?;
            }
            Action::Rename { from, to, flags } => {
                renameat_with(CWD, self.full_path(from), CWD, self.full_path(to), *flags)?;
            }
            Action::Unlink { at } => unlink(self.full_path(at))?,
            Action::Rmdir { at } => rmdir(self.full_path(at))?,
            Action::List { at } => return self.list(at),
            other => unreachable!("{other:?} is not a namespace operation"),
        }
        Ok(ReturnValue::Done)
    }

    fn list(&self, at: &RelPath) -> Outcome {
        let entries = io(fs::read_dir(self.full_path(at)))?;
        let names = entries.map(|entry| Ok(io(entry)?.file_name()));
        let mut names = names.collect::<Result<Vec<_>>>()?;
        names.sort();
        Ok(ReturnValue::Names(names))
    }

    fn attribute_op(&self, act: &Action) -> Outcome {
        match act {
            Action::Chmod { at, mode } => {
                let mode = Mode::from_raw_mode(*mode);
                chmodat(CWD, self.full_path(at), mode, AtFlags::empty())?;
            }
            Action::Chown { at, uid, gid } => {
                let (uid, gid) = (uid.map(Uid::from_raw), gid.map(Gid::from_raw));
                chownat(CWD, self.full_path(at), uid, gid, AtFlags::SYMLINK_NOFOLLOW)?;
            }
            Action::Utimens { at, mtime } => {
                let times = Timestamps {
                    last_access: timespec(TimeArg::Omit),
                    last_modification: timespec(*mtime),
                };
                utimensat(CWD, self.full_path(at), &times, AtFlags::SYMLINK_NOFOLLOW)?;
            }
            Action::Resize { at, len } => truncate(&self.full_path(at), *len)?,
            Action::SetXattr {
                at,
                name,
                len,
                flags,
            } => {
                let value = vec![b'v'; usize::from(*len)];
                let flags = match flags {
                    XattrMode::Set => XattrFlags::empty(),
                    XattrMode::Create => XattrFlags::CREATE,
                    XattrMode::Replace => XattrFlags::REPLACE,
                };
                lsetxattr(self.full_path(at), *name, &value, flags)?;
            }
            Action::RemoveXattr { at, name } => lremovexattr(self.full_path(at), *name)?,
            Action::SetAcl { at, name, acl } => {
                setxattr(
                    self.full_path(at),
                    *name,
                    &acl_bytes(*acl),
                    XattrFlags::empty(),
                )?;
            }
            other => unreachable!("{other:?} is not an attribute operation"),
        }
        Ok(ReturnValue::Done)
    }

    fn open(&mut self, slot: usize, at: &RelPath, how: OpenMode, mode: u32) -> Outcome {
        let flags = match how {
            OpenMode::Read => OFlags::RDONLY,
            OpenMode::Write => OFlags::RDWR,
            OpenMode::Append => OFlags::RDWR | OFlags::APPEND | OFlags::CREATE,
            OpenMode::Create => OFlags::RDWR | OFlags::CREATE,
            OpenMode::CreateNew => OFlags::RDWR | OFlags::CREATE | OFlags::EXCL,
            OpenMode::Truncate => OFlags::RDWR | OFlags::TRUNC,
        };
        let flags = flags | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let path = self.full_path(at);
        // FIFOs and devices can be opened, but reading them blocks or bypasses the file system.
        let special = fs::metadata(&path)
            .is_ok_and(|meta| meta.mode() & 0o170_000 == 0o010_000 || meta.rdev() != 0);
        if special {
            return Err(Errno::NXIO);
        }
        let opened = File::from(open(path, flags, Mode::from_raw_mode(mode))?);
        self.slots[slot] = Some(opened);
        Ok(ReturnValue::Done)
    }

    fn descriptor_op(&self, act: &Action) -> Outcome {
        match act {
            Action::Stat { slot } => return self.stat(*slot),
            Action::Read { slot, offset, len } => {
                let mut bytes = vec![0; *len as usize];
                let count = io(self.file(*slot)?.read_at(&mut bytes, u64::from(*offset)))?;
                bytes.truncate(count);
                return Ok(ReturnValue::Bytes(bytes));
            }
            Action::Write {
                slot,
                offset,
                len,
                fill,
            } => {
                let bytes = vec![*fill; *len as usize];
                let count = io(self.file(*slot)?.write_at(&bytes, u64::from(*offset)))?;
                return Ok(ReturnValue::Number(count as u64));
            }
            Action::Store {
                slot,
                offset,
                len,
                fill,
            } => {
                return self.mmap_write(*slot, *offset, *len, *fill);
            }
            Action::Truncate { slot, len } => ftruncate(self.file(*slot)?, u64::from(*len))?,
            Action::Allocate {
                slot,
                flags,
                offset,
                len,
            } => {
                let (offset, len) = (u64::from(*offset), u64::from(*len));
                fallocate(self.file(*slot)?, *flags, offset, len)?;
            }
            Action::Copy {
                from,
                to,
                from_offset,
                to_offset,
                len,
            } => {
                let (mut at, mut into) = (u64::from(*from_offset), u64::from(*to_offset));
                let (from, to) = (self.file(*from)?, self.file(*to)?);
                let count =
                    copy_file_range(from, Some(&mut at), to, Some(&mut into), *len as usize)?;
                return Ok(ReturnValue::Number(count as u64));
            }
            Action::SeekData { slot, offset } => {
                return self.seek(*slot, SeekFrom::Data(u64::from(*offset)));
            }
            Action::SeekHole { slot, offset } => {
                return self.seek(*slot, SeekFrom::Hole(u64::from(*offset)));
            }
            Action::Sync { slot } => fsync(self.file(*slot)?)?,
            Action::Fchmod { slot, mode } => {
                fchmod(self.file(*slot)?, Mode::from_raw_mode(*mode))?;
            }
            Action::Fchown { slot, uid, gid } => {
                let (uid, gid) = (Uid::from_raw(*uid), Gid::from_raw(*gid));
                fchown(self.file(*slot)?, Some(uid), Some(gid))?;
            }
            other => unreachable!("{other:?} is not an operation on an open file"),
        }
        Ok(ReturnValue::Done)
    }

    fn stat(&self, slot: usize) -> Outcome {
        let meta = io(self.file(slot)?.metadata())?;
        let is_dir = meta.is_dir();
        let size = if is_dir { 0 } else { meta.size() };
        let owner = (meta.uid(), meta.gid());
        let time = explicit_mtime(&meta);
        Ok(ReturnValue::Stat(
            meta.mode(),
            meta.nlink(),
            size,
            owner,
            time,
        ))
    }

    /// Seeks to the next data or hole in the file open in `slot`. Syncs first, because the result
    /// is only reliable once written data has been allocated.
    fn seek(&self, slot: usize, to: SeekFrom) -> Outcome {
        let file = self.file(slot)?;
        if !io(file.metadata())?.is_file() {
            return Err(Errno::NXIO);
        }
        fsync(file)?;
        Ok(ReturnValue::Number(seek(file, to)?))
    }

    /// Writes `len` bytes of `fill` at `offset` through a memory mapping, stopping at EOF. Returns
    /// the number of bytes written.
    fn mmap_write(&self, slot: usize, offset: u32, len: u32, fill: u8) -> Outcome {
        let file = self.file(slot)?;
        let meta = io(file.metadata())?;
        if !meta.is_file() {
            return Err(Errno::NODEV);
        }
        let end = u64::from(offset)
            .saturating_add(u64::from(len))
            .min(meta.len()) as usize;
        let from = offset as usize;
        if end <= from {
            return Ok(ReturnValue::Number(0));
        }
        let mapping = Mapping::new(file, end, Access::Write)?;
        mapping.store(from, &vec![fill; end - from]);
        mapping.sync()?;
        Ok(ReturnValue::Number((end - from) as u64))
    }

    fn full_path(&self, spot: &RelPath) -> PathBuf {
        self.root.join(spot.path())
    }

    fn file(&self, slot: usize) -> Result<&File> {
        self.slots[slot].as_ref().ok_or(Errno::BADF)
    }
}

fn io<T>(outcome: std::io::Result<T>) -> Result<T> {
    outcome.map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO))
}

fn timespec(when: TimeArg) -> Timespec {
    let (tv_sec, tv_nsec) = match when {
        TimeArg::Now => (0, UTIME_NOW),
        TimeArg::Omit => (0, UTIME_OMIT),
        TimeArg::At(secs, nanos) => (secs, nanos),
    };
    Timespec { tv_sec, tv_nsec }
}

fn truncate(path: &Path, len: u32) -> Result<()> {
    let path = CString::new(path.as_os_str().as_bytes()).map_err(|_| Errno::INVAL)?;
    // SAFETY: `path` is NUL-terminated and outlives the call.
    let done = unsafe { libc::truncate(path.as_ptr(), libc::off_t::from(len)) };
    if done == 0 {
        Ok(())
    } else {
        io(Err(std::io::Error::last_os_error()))
    }
}

/// Encodes `acl` in the kernel's xattr format: version 2, then the tag, permissions and id of each
/// entry.
fn acl_bytes(acl: Acl) -> Vec<u8> {
    const OWNER: u16 = 1;
    const USER: u16 = 2;
    const OWNING_GROUP: u16 = 4;
    const GROUP: u16 = 8;
    const MASK: u16 = 16;
    const OTHER: u16 = 32;
    const UNDEFINED_ID: u32 = u32::MAX;
    let entries: &[(u16, u16, u32)] = match acl {
        Acl::Minimal => &[
            (OWNER, 6, UNDEFINED_ID),
            (OWNING_GROUP, 4, UNDEFINED_ID),
            (OTHER, 0, UNDEFINED_ID),
        ],
        Acl::Bob => &[
            (OWNER, 7, UNDEFINED_ID),
            (USER, 6, 1002),
            (OWNING_GROUP, 5, UNDEFINED_ID),
            (MASK, 7, UNDEFINED_ID),
            (OTHER, 4, UNDEFINED_ID),
        ],
        Acl::Group => &[
            (OWNER, 7, UNDEFINED_ID),
            (OWNING_GROUP, 7, UNDEFINED_ID),
            (GROUP, 7, 1003),
            (MASK, 5, UNDEFINED_ID),
            (OTHER, 1, UNDEFINED_ID),
        ],
        Acl::Invalid => &[(OWNER, 7, UNDEFINED_ID), (GROUP, 7, 1003)],
    };
    let mut bytes = 2u32.to_le_bytes().to_vec();
    for (tag, permissions, id) in entries {
        bytes.extend(tag.to_le_bytes());
        bytes.extend(permissions.to_le_bytes());
        bytes.extend(id.to_le_bytes());
    }
    bytes
}
