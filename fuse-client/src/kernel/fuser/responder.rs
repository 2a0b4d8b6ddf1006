//! Sends replies through fuser's typed reply objects.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fuser::{
    Errno, FileAttr, FileHandle, FileType, FopenFlags, Generation, INodeNo, ReplyAttr,
    ReplyCopyFileRange, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty,
    ReplyEntry, ReplyIoctl, ReplyLock, ReplyLseek, ReplyOpen, ReplyStatfs, ReplyWrite, ReplyXattr,
};
use mortar_common::FsError;
use mortar_common::name::NAME_BYTES_MAX;
use mortar_proto::data::{Lock, LockType, StatFs};

use crate::cache::{Attrs, NodeId, Timestamp};
use crate::fs::{AddOutcome, DirSink, Entry, Interrupt, ListedEntry, PageCacheMode};
use crate::kernel::convert::device_to_kernel;
use crate::kernel::reply::{BLOCK_BYTES, GENERATION, Reply, Responder};

/// The typed reply object that fuser supplied with a request.
pub enum Form {
    Attr(ReplyAttr),
    Copy(ReplyCopyFileRange),
    Create(ReplyCreate),
    Data(ReplyData),
    Directory(ReplyDirectory),
    DirectoryPlus(ReplyDirectoryPlus),
    Empty(ReplyEmpty),
    Entry(ReplyEntry),
    Ioctl(ReplyIoctl),
    Lock(ReplyLock),
    Lseek(ReplyLseek),
    Open(ReplyOpen),
    Statfs(ReplyStatfs),
    Write(ReplyWrite),
    Xattr(ReplyXattr),
}

impl Responder for Form {
    fn dir_buffer(&mut self) -> &mut dyn DirSink {
        self
    }

    fn interrupt_flag(&mut self) -> Option<Arc<Interrupt>> {
        None
    }

    fn complete(self, reply: Reply) {
        let generation = Generation(GENERATION);
        match (self, reply) {
            (form, Reply::Error(error)) => form.fail(errno(error)),
            (form, Reply::NoIoctl) => form.fail(Errno::ENOTTY),
            (Form::Empty(to), Reply::Done) => to.ok(),
            (Form::Entry(to), Reply::Entry(entry)) => to.entry_with_ttls(
                &entry.attr_timeout,
                &entry.entry_timeout,
                &file_attr(entry.node, &entry.attrs),
                generation,
            ),
            (Form::Entry(to), Reply::NegativeEntry(timeout)) => {
                let negative = file_attr(NodeId(0), &Attrs::default());
                to.entry_with_ttls(&Duration::ZERO, &timeout, &negative, generation);
            }
            (Form::Attr(to), Reply::Attrs(attrs, timeout)) => {
                to.attr(&timeout, &file_attr(NodeId(attrs.ino), &attrs));
            }
            (Form::Data(to), Reply::Data(bytes)) => to.data(&bytes),
            (Form::Xattr(to), Reply::Data(bytes)) => to.data(&bytes),
            (Form::Xattr(to), Reply::Len(len)) => to.size(len),
            (Form::Write(to), Reply::Written(bytes)) => to.written(bytes),
            (Form::Copy(to), Reply::Written(bytes)) => to.copied(bytes.into()),
            (Form::Lseek(to), Reply::Offset(offset)) => to.offset(offset as u64),
            (Form::Open(to), Reply::Opened { handle, pages }) => {
                to.opened(FileHandle(handle), page_flags(pages));
            }
            (Form::Open(to), Reply::DirOpened { handle }) => {
                to.opened(FileHandle(handle), FopenFlags::empty());
            }
            (
                Form::Create(to),
                Reply::Created {
                    entry,
                    handle,
                    pages,
                },
            ) => reply_created(to, &entry, FileHandle(handle), page_flags(pages)),
            (Form::Statfs(to), Reply::StatFs(sizes)) => reply_statfs(to, &sizes),
            (Form::Lock(to), Reply::Lock(lock)) => reply_lock(to, &lock),
            (Form::Directory(to), Reply::Listing) => to.ok(),
            (Form::DirectoryPlus(to), Reply::Listing) => to.ok(),
            (form, reply) => {
                tracing::error!(
                    "internal error: reply type does not match the FUSE request; returning EIO: \
                     {reply:?}"
                );
                form.fail(Errno::EIO);
            }
        }
    }
}

impl Form {
    fn fail(self, errno: Errno) {
        match self {
            Form::Attr(to) => to.error(errno),
            Form::Copy(to) => to.error(errno),
            Form::Create(to) => to.error(errno),
            Form::Data(to) => to.error(errno),
            Form::Directory(to) => to.error(errno),
            Form::DirectoryPlus(to) => to.error(errno),
            Form::Empty(to) => to.error(errno),
            Form::Entry(to) => to.error(errno),
            Form::Ioctl(to) => to.error(errno),
            Form::Lock(to) => to.error(errno),
            Form::Lseek(to) => to.error(errno),
            Form::Open(to) => to.error(errno),
            Form::Statfs(to) => to.error(errno),
            Form::Write(to) => to.error(errno),
            Form::Xattr(to) => to.error(errno),
        }
    }
}

impl DirSink for Form {
    fn add(&mut self, entry: ListedEntry<'_>) -> AddOutcome {
        let (ino, cookie) = (INodeNo(entry.ino), entry.cookie);
        let name = OsStr::from_bytes(entry.name);
        let full = match (self, entry.plus) {
            (Form::Directory(to), _) => to.add(ino, cookie, file_type(entry.kind), name),
            (Form::DirectoryPlus(to), Some((node, attrs))) => {
                let (attr, generation) = (file_attr(node, &attrs), Generation(GENERATION));
                to.add(cookie, name, &entry.timeout, &attr, generation)
            }
            (Form::DirectoryPlus(to), None) => {
                to.add_without_attr(ino, cookie, file_type(entry.kind), name)
            }
            _ => true,
        };
        match full {
            true => AddOutcome::Full,
            false => AddOutcome::Added,
        }
    }
}

/// Sends the reply to a CREATE request.
fn reply_created(to: ReplyCreate, entry: &Entry, handle: FileHandle, flags: FopenFlags) {
    to.created_with_ttls(
        &entry.attr_timeout,
        &entry.entry_timeout,
        &file_attr(entry.node, &entry.attrs),
        Generation(GENERATION),
        handle,
        flags,
    );
}

fn reply_statfs(to: ReplyStatfs, sizes: &StatFs) {
    let block_bytes = u32::try_from(sizes.block_size).unwrap_or(4096);
    to.statfs(
        sizes.blocks,
        sizes.blocks_free,
        sizes.blocks_available,
        sizes.files,
        sizes.files_free,
        block_bytes,
        NAME_BYTES_MAX as u32,
        block_bytes,
    );
}

fn reply_lock(to: ReplyLock, lock: &Lock) {
    let lock_type = match lock.r#type() {
        LockType::LockRead => fuser::LockType::Read,
        LockType::LockWrite => fuser::LockType::Write,
        LockType::LockUnlock => fuser::LockType::Unlock,
    };
    to.locked(lock.start, lock.end, lock_type, lock.pid);
}

fn page_flags(pages: PageCacheMode) -> FopenFlags {
    match pages {
        PageCacheMode::Discard => FopenFlags::empty(),
        PageCacheMode::Keep => FopenFlags::FOPEN_KEEP_CACHE,
        PageCacheMode::Direct => FopenFlags::FOPEN_DIRECT_IO,
    }
}

fn errno(error: FsError) -> Errno {
    Errno::from_i32(error.errno())
}

/// Converts `attrs` to fuser's attribute type. `node` becomes both the FUSE node ID and `st_ino`
/// (see [`NodeId`]).
fn file_attr(node: NodeId, attrs: &Attrs) -> FileAttr {
    FileAttr {
        ino: INodeNo(node.0),
        size: attrs.size,
        blocks: attrs.blocks,
        atime: system_time(attrs.atime),
        mtime: system_time(attrs.mtime),
        ctime: system_time(attrs.ctime),
        crtime: UNIX_EPOCH,
        kind: file_type(attrs.mode),
        perm: (attrs.mode & 0o7777) as u16,
        nlink: attrs.nlink,
        uid: attrs.uid,
        gid: attrs.gid,
        rdev: device_to_kernel(attrs.rdev),
        blksize: BLOCK_BYTES,
        flags: 0,
    }
}

fn file_type(mode: u32) -> FileType {
    match mode & libc::S_IFMT {
        libc::S_IFDIR => FileType::Directory,
        libc::S_IFLNK => FileType::Symlink,
        libc::S_IFIFO => FileType::NamedPipe,
        libc::S_IFSOCK => FileType::Socket,
        libc::S_IFCHR => FileType::CharDevice,
        libc::S_IFBLK => FileType::BlockDevice,
        _ => FileType::RegularFile,
    }
}

pub(super) fn system_time(time: Timestamp) -> SystemTime {
    let whole = Duration::from_secs(time.secs.unsigned_abs());
    let second = if time.secs < 0 {
        UNIX_EPOCH.checked_sub(whole)
    } else {
        UNIX_EPOCH.checked_add(whole)
    };
    second
        .and_then(|second| second.checked_add(Duration::from_nanos(u64::from(time.nanos))))
        .unwrap_or(UNIX_EPOCH)
}
