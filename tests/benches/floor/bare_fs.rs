//! A FUSE file system of one directory, which keeps names in memory and sends changes to bare replicas.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, UNIX_EPOCH};

use fuser::{
    Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, InitFlags,
    KernelConfig, LockOwner, Mode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate,
    ReplyData, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyWrite, ReplyXattr, Request, SecurityContext,
    SetAttr, WriteFlags,
};

use crate::bare_replica::{BLOCK, Change};

const TTL: Duration = Duration::from_millis(500);

pub struct BareFs(Mutex<State>);

struct State {
    primary: TcpStream,
    names: HashMap<OsString, u64>,
    last_inode: u64,
    batch_max: usize,
    /// Starts with room for its length.
    frame: Vec<u8>,
    batched: usize,
    in_flight: usize,
}

impl BareFs {
    /// With a `batch_max` above 1, changes of an open file are awaited only by its close.
    pub fn new(primary: TcpStream, batch_max: usize) -> Self {
        BareFs(Mutex::new(State {
            primary,
            names: HashMap::new(),
            last_inode: 1,
            batch_max,
            frame: vec![0; 4],
            batched: 0,
            in_flight: 0,
        }))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no request has panicked")
    }
}

impl State {
    fn change(&mut self, change: Change, number: u64, data: &[u8]) {
        self.frame.push(change as u8);
        self.frame.extend(number.to_le_bytes());
        self.frame.extend(data);
        self.batched += 1;
        if self.batch_max == 1 || !matches!(change, Change::Write | Change::SetAttr) {
            self.flush();
        } else if self.batched == self.batch_max {
            self.send();
        }
    }

    fn send(&mut self) {
        if std::mem::take(&mut self.batched) > 0 {
            let len = self.frame.len() as u32;
            self.frame[..4].copy_from_slice(&len.to_le_bytes());
            self.primary.write_all(&self.frame).expect("send a request");
            self.frame.truncate(4);
            self.in_flight += 1;
        }
    }

    fn flush(&mut self) {
        self.send();
        self.primary
            .read_exact(&mut vec![0; std::mem::take(&mut self.in_flight)])
            .expect("read the replies");
    }

    fn create(&mut self, change: Change, name: &OsStr) -> FileAttr {
        self.last_inode += 1;
        let ino = self.last_inode * 2 + u64::from(change == Change::MkDir);
        self.names.insert(name.to_owned(), ino);
        self.change(change, ino, &[]);
        attributes(ino)
    }
}

/// Directories have odd numbers.
fn attributes(ino: u64) -> FileAttr {
    FileAttr {
        ino: INodeNo(ino),
        size: BLOCK.len() as u64,
        blocks: 0,
        atime: UNIX_EPOCH,
        mtime: UNIX_EPOCH,
        ctime: UNIX_EPOCH,
        crtime: UNIX_EPOCH,
        kind: if ino % 2 == 1 {
            FileType::Directory
        } else {
            FileType::RegularFile
        },
        perm: 0o755,
        nlink: 1,
        uid: 0,
        gid: 0,
        rdev: 0,
        blksize: 4096,
        flags: 0,
    }
}

impl Filesystem for BareFs {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        config
            .add_capabilities(InitFlags::FUSE_HANDLE_KILLPRIV_V2)
            .expect("Linux 5.13 or later");
        Ok(())
    }

    fn lookup(&self, _: &Request, _: INodeNo, name: &OsStr, reply: ReplyEntry) {
        match self.lock().names.get(name) {
            Some(ino) => reply.entry(&TTL, &attributes(*ino), Generation(0)),
            None => reply.error(Errno::ENOENT),
        }
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        reply.attr(&TTL, &attributes(ino.0));
    }

    fn getxattr(&self, _: &Request, _: INodeNo, _: &OsStr, _: u32, reply: ReplyXattr) {
        reply.error(Errno::ENODATA);
    }

    fn setattr(
        &self,
        _: &Request,
        ino: INodeNo,
        changes: SetAttr,
        _: Option<FileHandle>,
        _: bool,
        reply: ReplyAttr,
    ) {
        // tar sets the mode last, and one change carries all attributes.
        if changes.mode.is_some() {
            self.lock().change(Change::SetAttr, ino.0, &[]);
        }
        reply.attr(&TTL, &attributes(ino.0));
    }

    fn create(
        &self,
        _: &Request,
        _: INodeNo,
        name: &OsStr,
        _: Mode,
        _: Mode,
        _: OpenFlags,
        _: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let created = self.lock().create(Change::Create, name);
        reply.created(
            &TTL,
            &created,
            Generation(0),
            FileHandle(0),
            FopenFlags::empty(),
        );
    }

    fn mkdir(
        &self,
        _: &Request,
        _: INodeNo,
        name: &OsStr,
        _: Mode,
        _: Mode,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        reply.entry(
            &TTL,
            &self.lock().create(Change::MkDir, name),
            Generation(0),
        );
    }

    fn rename(
        &self,
        _: &Request,
        _: INodeNo,
        from: &OsStr,
        _: INodeNo,
        to: &OsStr,
        _: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let mut state = self.lock();
        let ino = state
            .names
            .remove(from)
            .expect("the kernel has looked it up");
        state.names.insert(to.to_owned(), ino);
        state.change(Change::Rename, ino, &[]);
        reply.ok();
    }

    fn unlink(&self, _: &Request, _: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let mut state = self.lock();
        let ino = state
            .names
            .remove(name)
            .expect("the kernel has looked it up");
        state.change(Change::Unlink, ino, &[]);
        reply.ok();
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        self.lock().change(Change::Write, offset, data);
        reply.written(data.len() as u32);
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::FOPEN_KEEP_CACHE);
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        _: u64,
        _: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        reply.data(&BLOCK);
    }

    fn fsync(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        self.lock().change(Change::Fsync, ino.0, &[]);
        reply.ok();
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        self.lock().flush();
        reply.ok();
    }
}
