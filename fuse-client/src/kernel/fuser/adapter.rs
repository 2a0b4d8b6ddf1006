//! Translates fuser's callbacks to requests for the handler.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use fuser::{
    AccessFlags, CopyFileRangeFlags, Errno, FallocateFlags, FileHandle, FileType, Filesystem,
    INodeNo, IoctlFlags, KernelConfig, LockOwner, LockType, Mode, OpenFlags, Owner, PollEvents,
    PollNotifier, RenameFlags, ReplyAttr, ReplyBmap, ReplyCopyFileRange, ReplyCreate, ReplyData,
    ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLock, ReplyLseek,
    ReplyOpen, ReplyPoll, ReplyStatfs, ReplyWrite, ReplyXattr, SecurityContext, SetAttr, Whence,
    WriteFlags, XattrFlags,
};
use mortar_proto::data::Caller;

use super::convert::{caller_of, creator, lock_args, mode_of, open_args, time_change};
use super::responder::Form;
use crate::cache::NodeId;
use crate::fs::{AttrChange, KillSetId, ListingDetail, ReadTarget};
use crate::kernel::buffered_writes::BufferedWrites;
use crate::kernel::convert::{decode_write, device_from_kernel};
use crate::kernel::handler::{Handler, RequestHandler, serve_guarded};
use crate::kernel::reply::{Reply, Responder};
use crate::kernel::request::{Operation, Request};
use crate::options::ListingAttributes;

/// Implements fuser's `Filesystem` trait on top of the request handler.
pub struct Adapter {
    /// Serves the translated requests.
    pub handler: Handler,
    /// Whether to enable READDIRPLUS.
    pub listing: ListingAttributes,
    /// In-flight buffered writes, which overlapping reads must wait for.
    pub page_writes: BufferedWrites,
}

impl Adapter {
    fn serve(&self, caller: Caller, node: INodeNo, op: Operation<'_>, form: Form) {
        let node = NodeId(node.0);
        let request = Request { caller, node, op };
        let _page_write = self.page_writes.begin(&request);
        match self.page_writes.wait(&request) {
            Ok(()) => serve_guarded(&self.handler, request, form),
            Err(error) => form.complete(Reply::Error(error)),
        }
    }
}

impl Filesystem for Adapter {
    fn init(&mut self, _req: &fuser::Request, config: &mut KernelConfig) -> io::Result<()> {
        super::init::negotiate(config, self.listing);
        Ok(())
    }

    fn lookup(&self, req: &fuser::Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let name = name.as_bytes();
        let op = Operation::Lookup { name };
        self.serve(caller_of(req), parent, op, Form::Entry(reply));
    }

    fn forget(&self, _req: &fuser::Request, ino: INodeNo, nlookup: u64) {
        self.handler.forget(NodeId(ino.0), nlookup);
    }

    fn getattr(
        &self,
        req: &fuser::Request,
        ino: INodeNo,
        fh: Option<FileHandle>,
        reply: ReplyAttr,
    ) {
        let has_handle = fh.is_some();
        let op = Operation::GetAttr { has_handle };
        self.serve(caller_of(req), ino, op, Form::Attr(reply));
    }

    fn setattr(
        &self,
        req: &fuser::Request,
        ino: INodeNo,
        changes: SetAttr,
        fh: Option<FileHandle>,
        _kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let change = AttrChange {
            handle: fh.map(|handle| handle.0),
            mode: changes.mode.map(|mode| mode.bits().into()),
            uid: changes.uid,
            gid: changes.gid,
            size: changes.size,
            atime: changes.atime.map(time_change),
            mtime: changes.mtime.map(time_change),
            kill: KillSetId::Unspecified,
        };
        let op = Operation::SetAttr(change);
        self.serve(caller_of(req), ino, op, Form::Attr(reply));
    }

    fn readlink(&self, req: &fuser::Request, ino: INodeNo, reply: ReplyData) {
        self.serve(caller_of(req), ino, Operation::ReadLink, Form::Data(reply));
    }

    fn mknod(
        &self,
        req: &fuser::Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        umask: Mode,
        rdev: u32,
        _owner: Owner,
        _security_contexts: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let op = Operation::MkNod {
            name: name.as_bytes(),
            mode: mode_of(kind, mode),
            rdev: device_from_kernel(rdev),
        };
        self.serve(creator(req, umask), parent, op, Form::Entry(reply));
    }

    fn mkdir(
        &self,
        req: &fuser::Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        _owner: Owner,
        _security_contexts: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let op = Operation::MkNod {
            name: name.as_bytes(),
            mode: mode_of(FileType::Directory, mode),
            rdev: 0,
        };
        self.serve(creator(req, umask), parent, op, Form::Entry(reply));
    }

    fn symlink(
        &self,
        req: &fuser::Request,
        parent: INodeNo,
        link_name: &OsStr,
        target: &Path,
        _owner: Owner,
        _security_contexts: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let op = Operation::Symlink {
            name: link_name.as_bytes(),
            target: target.as_os_str().as_bytes(),
        };
        self.serve(caller_of(req), parent, op, Form::Entry(reply));
    }

    fn link(
        &self,
        req: &fuser::Request,
        ino: INodeNo,
        newparent: INodeNo,
        newname: &OsStr,
        reply: ReplyEntry,
    ) {
        let op = Operation::Link {
            of: NodeId(ino.0),
            name: newname.as_bytes(),
        };
        self.serve(caller_of(req), newparent, op, Form::Entry(reply));
    }

    fn unlink(&self, req: &fuser::Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let name = name.as_bytes();
        let op = Operation::Unlink { name };
        self.serve(caller_of(req), parent, op, Form::Empty(reply));
    }

    fn rmdir(&self, req: &fuser::Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let name = name.as_bytes();
        let op = Operation::RmDir { name };
        self.serve(caller_of(req), parent, op, Form::Empty(reply));
    }

    fn rename(
        &self,
        req: &fuser::Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        flags: RenameFlags,
        _owner: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let op = Operation::Rename {
            name: name.as_bytes(),
            to: NodeId(newparent.0),
            to_name: newname.as_bytes(),
            flags: flags.bits(),
        };
        self.serve(caller_of(req), parent, op, Form::Empty(reply));
    }

    fn open(
        &self,
        req: &fuser::Request,
        ino: INodeNo,
        flags: OpenFlags,
        _kill_suid_gid: bool,
        reply: ReplyOpen,
    ) {
        let op = Operation::Open(open_args(flags.0));
        self.serve(caller_of(req), ino, op, Form::Open(reply));
    }

    fn create(
        &self,
        req: &fuser::Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        _kill_suid_gid: bool,
        _owner: Owner,
        _security_contexts: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let op = Operation::Create {
            name: name.as_bytes(),
            mode: mode_of(FileType::RegularFile, mode),
            how: open_args(flags.0),
        };
        self.serve(creator(req, umask), parent, op, Form::Create(reply));
    }

    fn read(
        &self,
        req: &fuser::Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        lock_owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let op = Operation::Read {
            handle: fh.0,
            offset,
            len: size,
            target: lock_owner.map_or(ReadTarget::PageCache, |_| ReadTarget::Application),
        };
        self.serve(caller_of(req), ino, op, Form::Data(reply));
    }

    fn write(
        &self,
        req: &fuser::Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        data: &[u8],
        write_flags: WriteFlags,
        flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let op = Operation::Write {
            handle: fh.0,
            offset,
            bytes: data,
            how: decode_write(write_flags.bits(), flags.0),
        };
        self.serve(caller_of(req), ino, op, Form::Write(reply));
    }

    fn flush(
        &self,
        req: &fuser::Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        reply: ReplyEmpty,
    ) {
        let op = Operation::Flush {
            handle: fh.0,
            owner: lock_owner.0,
        };
        self.serve(caller_of(req), ino, op, Form::Empty(reply));
    }

    fn release(
        &self,
        req: &fuser::Request,
        ino: INodeNo,
        fh: FileHandle,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        let _close = self.handler.pending_releases().begin();
        let op = Operation::Release { handle: fh.0 };
        self.serve(caller_of(req), ino, op, Form::Empty(reply));
    }

    fn fsync(
        &self,
        req: &fuser::Request,
        ino: INodeNo,
        fh: FileHandle,
        datasync: bool,
        reply: ReplyEmpty,
    ) {
        let op = Operation::Fsync {
            handle: fh.0,
            data_only: datasync,
        };
        self.serve(caller_of(req), ino, op, Form::Empty(reply));
    }

    fn opendir(&self, req: &fuser::Request, ino: INodeNo, _flags: OpenFlags, reply: ReplyOpen) {
        self.serve(caller_of(req), ino, Operation::OpenDir, Form::Open(reply));
    }

    fn readdir(
        &self,
        req: &fuser::Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        reply: ReplyDirectory,
    ) {
        let op = Operation::ReadDir {
            handle: fh.0,
            offset,
            detail: ListingDetail::Names,
        };
        self.serve(caller_of(req), ino, op, Form::Directory(reply));
    }

    fn readdirplus(
        &self,
        req: &fuser::Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        reply: ReplyDirectoryPlus,
    ) {
        let op = Operation::ReadDir {
            handle: fh.0,
            offset,
            detail: ListingDetail::Attributes,
        };
        self.serve(caller_of(req), ino, op, Form::DirectoryPlus(reply));
    }

    fn releasedir(
        &self,
        req: &fuser::Request,
        ino: INodeNo,
        fh: FileHandle,
        _flags: OpenFlags,
        reply: ReplyEmpty,
    ) {
        let op = Operation::ReleaseDir { handle: fh.0 };
        self.serve(caller_of(req), ino, op, Form::Empty(reply));
    }

    fn fsyncdir(
        &self,
        req: &fuser::Request,
        ino: INodeNo,
        fh: FileHandle,
        datasync: bool,
        reply: ReplyEmpty,
    ) {
        let op = Operation::FsyncDir {
            handle: fh.0,
            data_only: datasync,
        };
        self.serve(caller_of(req), ino, op, Form::Empty(reply));
    }

    fn statfs(&self, req: &fuser::Request, ino: INodeNo, reply: ReplyStatfs) {
        self.serve(caller_of(req), ino, Operation::StatFs, Form::Statfs(reply));
    }

    fn setxattr(
        &self,
        req: &fuser::Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: XattrFlags,
        _position: u32,
        _kill_sgid: bool,
        reply: ReplyEmpty,
    ) {
        let op = Operation::SetXattr {
            name: name.as_bytes(),
            value,
            flags: flags.bits() as u32,
            kill_sgid: KillSetId::Unspecified,
        };
        self.serve(caller_of(req), ino, op, Form::Empty(reply));
    }

    fn getxattr(
        &self,
        req: &fuser::Request,
        ino: INodeNo,
        name: &OsStr,
        size: u32,
        reply: ReplyXattr,
    ) {
        let op = Operation::GetXattr {
            name: name.as_bytes(),
            size,
        };
        self.serve(caller_of(req), ino, op, Form::Xattr(reply));
    }

    fn listxattr(&self, req: &fuser::Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let op = Operation::ListXattr { size };
        self.serve(caller_of(req), ino, op, Form::Xattr(reply));
    }

    fn removexattr(&self, req: &fuser::Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let name = name.as_bytes();
        let op = Operation::RemoveXattr { name };
        self.serve(caller_of(req), ino, op, Form::Empty(reply));
    }

    fn access(&self, req: &fuser::Request, ino: INodeNo, _mask: AccessFlags, reply: ReplyEmpty) {
        self.serve(caller_of(req), ino, Operation::Access, Form::Empty(reply));
    }

    fn getlk(
        &self,
        req: &fuser::Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        start: u64,
        end: u64,
        lock_type: LockType,
        reply: ReplyLock,
    ) {
        let op = Operation::GetLock(lock_args(ino, fh, lock_owner, (start, end), lock_type, 0));
        self.serve(caller_of(req), ino, op, Form::Lock(reply));
    }

    // fuser also passes flock requests here, with the range of the whole file.
    fn setlk(
        &self,
        req: &fuser::Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        start: u64,
        end: u64,
        lock_type: LockType,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let op = Operation::SetLock {
            lock_request: lock_args(ino, fh, lock_owner, (start, end), lock_type, pid),
            may_wait: sleep,
        };
        self.serve(caller_of(req), ino, op, Form::Empty(reply));
    }

    fn fallocate(
        &self,
        req: &fuser::Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let op = Operation::Fallocate {
            handle: fh.0,
            mode: mode.bits() as u32,
            offset,
            len: length,
        };
        self.serve(caller_of(req), ino, op, Form::Empty(reply));
    }

    fn lseek(
        &self,
        req: &fuser::Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        whence: Whence,
        reply: ReplyLseek,
    ) {
        let op = Operation::Seek {
            handle: fh.0,
            // fuser has refused the offsets that do not fit.
            offset: offset as i64,
            whence: match whence {
                Whence::Data => libc::SEEK_DATA,
                Whence::Hole => libc::SEEK_HOLE,
            },
        };
        self.serve(caller_of(req), ino, op, Form::Lseek(reply));
    }

    fn copy_file_range(
        &self,
        req: &fuser::Request,
        ino_in: INodeNo,
        fh_in: FileHandle,
        offset_in: u64,
        ino_out: INodeNo,
        fh_out: FileHandle,
        offset_out: u64,
        len: u64,
        _flags: CopyFileRangeFlags,
        reply: ReplyCopyFileRange,
    ) {
        let op = Operation::CopyRange {
            handle: fh_in.0,
            offset: offset_in,
            to: NodeId(ino_out.0),
            to_handle: fh_out.0,
            to_offset: offset_out,
            len,
        };
        self.serve(caller_of(req), ino_in, op, Form::Copy(reply));
    }

    fn bmap(&self, _req: &fuser::Request, _ino: INodeNo, _block: u32, _idx: u64, reply: ReplyBmap) {
        reply.error(Errno::ENOSYS);
    }

    fn ioctl(
        &self,
        req: &fuser::Request,
        ino: INodeNo,
        _fh: FileHandle,
        _flags: IoctlFlags,
        _cmd: u32,
        _in_data: &[u8],
        _out_size: u32,
        reply: ReplyIoctl,
    ) {
        self.serve(caller_of(req), ino, Operation::Ioctl, Form::Ioctl(reply));
    }

    fn poll(
        &self,
        _req: &fuser::Request,
        _ino: INodeNo,
        _fh: FileHandle,
        _events: PollEvents,
        _notifier: Option<PollNotifier>,
        reply: ReplyPoll,
    ) {
        // On ENOSYS the kernel treats all files as ready, which they are, and stops sending POLL.
        reply.error(Errno::ENOSYS);
    }
}
