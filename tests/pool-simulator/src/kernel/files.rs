//! The system calls on an open file, and the page cache.

mod owners;

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use fuse_client::cache::{Attrs, Timestamp};
use fuse_client::fs::{
    AttrChange, KillSetId, LockRange, LockRequest, PageCacheMode, ReadTarget, TimeChange,
    WriteFlags,
};
use fuse_client::kernel::{Operation, Reply};
use mortar_common::FsError;
use mortar_proto::data::{LockKind, LockType};

use super::inode::{Inode, PAGE_BYTES, pages_of};
use super::{App, Failed};

const WRITE_BYTES_MAX: usize = 1 << 20;
const READ_AHEAD_PAGES: u64 = 4;
const DIRECT_READ_BYTES: u32 = 1 << 20;

/// A descriptor. Dropping it closes it, and ignores the error.
pub struct File {
    pub app: App,
    pub opened_at: Duration,
    pub path: String,
    pub name: String,
    /// `None` once closed.
    inode: Option<Arc<Inode>>,
    pub(super) handle: u64,
    flags: i32,
    is_direct: bool,
}

impl File {
    /// Completes an open, given the reply to OPEN or CREATE.
    pub(super) fn new(
        app: &App,
        inode: Arc<Inode>,
        (path, flags, opened_at): (&str, i32, Duration),
        reply: &Reply,
    ) -> File {
        let (Reply::Opened { handle, pages } | Reply::Created { handle, pages, .. }) = *reply
        else {
            panic!("an open returned {reply:?}");
        };
        if flags & libc::O_TRUNC != 0 {
            inode.modify(|attrs| attrs.size = 0);
        }
        if flags & libc::O_TRUNC != 0 || pages == PageCacheMode::Discard {
            inode.drop_pages(0..u64::MAX);
        }
        File {
            app: app.clone(),
            opened_at,
            path: path.to_owned(),
            name: format!("{path}#{handle}"),
            inode: Some(inode),
            handle,
            flags,
            is_direct: pages == PageCacheMode::Direct || flags & libc::O_DIRECT != 0,
        }
    }

    pub(super) fn syscall<T>(
        &self,
        call: &str,
        body: impl FnOnce(&Inode) -> Result<T, FsError>,
    ) -> Result<T, Failed> {
        let inode = self.inode.as_ref().expect("the file is open");
        self.app
            .syscall(format!("{call} {}", self.name), self.opened_at, || {
                body(inode)
            })
    }

    /// Returns the size that a mapping or a read in progress would see.
    pub fn cached_size(&self) -> u64 {
        self.inode.as_ref().expect("the file is open").size()
    }

    pub fn is_writable(&self) -> bool {
        self.flags & libc::O_ACCMODE != libc::O_RDONLY
    }

    fn request_data(
        &self,
        inode: &Inode,
        offset: u64,
        len: u32,
        target: ReadTarget,
    ) -> Result<Vec<u8>, FsError> {
        match self.app.request(
            inode.node,
            Operation::Read {
                handle: self.handle,
                offset,
                len,
                target,
            },
        )? {
            Reply::Data(data) => Ok(data.to_vec()),
            other => panic!("READ returned {other:?}"),
        }
    }

    /// Reads the page `index` and some after it into the cache. A short read lowers the size.
    pub(super) fn read_ahead(&self, inode: &Inode, index: u64) -> Result<(), FsError> {
        let end = inode
            .size()
            .div_ceil(PAGE_BYTES)
            .clamp(index + 1, index + READ_AHEAD_PAGES);
        let _locked = inode.lock_pages(index..end);
        let (version, len) = (self.app.attr_version(), (end - index) * PAGE_BYTES);
        let mut data =
            self.request_data(inode, index * PAGE_BYTES, len as u32, ReadTarget::PageCache)?;
        let (mut state, eof) = (inode.state(), index * PAGE_BYTES + data.len() as u64);
        if (data.len() as u64) < len
            && state.attr_version <= version
            && !state.is_size_unstable
            && eof < state.attrs.size
        {
            state.attr_version = self.app.mount.connection.next_attr_version();
            state.attrs.size = eof;
        }
        data.resize(len as usize, 0);
        for (index, page) in (index..).zip(data.chunks(PAGE_BYTES as usize)) {
            state.pages.entry(index).or_insert_with(|| page.to_vec());
        }
        Ok(())
    }

    /// Reads the whole file in one call.
    pub fn read(&self) -> Result<Vec<u8>, Failed> {
        self.syscall("read", |inode| {
            if self.is_direct {
                return self.read_directly(inode);
            }
            self.app.attributes(inode, true)?;
            if !self.app.read_delay.is_zero() {
                crate::os::scheduler::sleep(self.app.read_delay);
            }
            self.read_pages(inode)
        })
    }

    /// Reads some bytes past the page cache.
    pub fn read_at(&self, offset: u64, len: u32) -> Result<Vec<u8>, Failed> {
        self.syscall("pread", |inode| {
            self.request_data(inode, offset, len, ReadTarget::Application)
        })
    }

    fn read_directly(&self, inode: &Inode) -> Result<Vec<u8>, FsError> {
        let mut data = Vec::new();
        loop {
            let piece = self.request_data(
                inode,
                data.len() as u64,
                DIRECT_READ_BYTES,
                ReadTarget::Application,
            )?;
            data.extend(&piece);
            if (piece.len() as u64) < u64::from(DIRECT_READ_BYTES) {
                return Ok(data);
            }
        }
    }

    fn read_pages(&self, inode: &Inode) -> Result<Vec<u8>, FsError> {
        let mut data = Vec::new();
        while (data.len() as u64) < inode.size() && (data.len() as u64).is_multiple_of(PAGE_BYTES) {
            let at = data.len() as u64;
            let state = inode.state();
            let (page, size) = (
                state.pages.get(&(at / PAGE_BYTES)).cloned(),
                state.attrs.size,
            );
            drop(state);
            match page {
                Some(page) => {
                    data.extend(&page[..size.saturating_sub(at).min(PAGE_BYTES) as usize])
                }
                None => self.read_ahead(inode, at / PAGE_BYTES)?,
            }
        }
        Ok(data)
    }

    /// Calls copy_file_range(2) for the whole file. `to_offset` must be within a page, so that the client
    /// refuses. The kernel then copies its cached pages.
    pub fn copy_unaligned(&self, to: &File, to_offset: u64) -> Result<(), Failed> {
        let target = to.syscall("copy target", |inode| Ok(inode.node))?;
        let data = self.syscall("copy_file_range", |inode| {
            let op = Operation::CopyRange {
                handle: self.handle,
                offset: 0,
                to: target,
                to_handle: to.handle,
                to_offset,
                len: inode.size(),
            };
            match self.app.request(inode.node, op).unwrap_err() {
                FsError::NotSupported => self.read_pages(inode),
                error => Err(error),
            }
        })?;
        to.write(to_offset, &data)
    }

    /// Calls copy_file_range(2) for the start of the file, into the empty file `to`. The bricks copy the data.
    pub fn copy_on_bricks(&self, to: &File, len: u64) -> Result<(), Failed> {
        let target = to.syscall("copy target", |inode| Ok(inode.node))?;
        self.syscall("copy_file_range", |inode| {
            let op = Operation::CopyRange {
                handle: self.handle,
                offset: 0,
                to: target,
                to_handle: to.handle,
                to_offset: 0,
                len,
            };
            self.app.request(inode.node, op).map(drop)
        })
    }

    /// Calls pwrite(2). With `O_APPEND`, it ignores `offset`.
    pub fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), Failed> {
        if bytes.len() > WRITE_BYTES_MAX {
            let (first, rest) = bytes.split_at(WRITE_BYTES_MAX);
            self.write(offset, first)?;
            return self.write(offset + first.len() as u64, rest);
        }
        self.syscall(&format!("write {offset}+{}", bytes.len()), |inode| {
            let _locked = inode.rwsem.lock();
            let append = self.flags & libc::O_APPEND != 0;
            let offset = if append { inode.size() } else { offset };
            let range = offset..offset + bytes.len() as u64;
            let pages = match self.is_direct {
                true => {
                    inode.drop_pages(range.clone());
                    None
                }
                false => Some(inode.lock_pages(pages_of(&range))),
            };
            if pages.is_some() {
                let mut state = inode.state();
                state.is_size_unstable = range.end > state.attrs.size;
                for (at, byte) in range.clone().zip(bytes) {
                    if let Some(page) = state.pages.get_mut(&(at / PAGE_BYTES)) {
                        page[(at % PAGE_BYTES) as usize] = *byte;
                    }
                }
            }
            // The kernel unlocks each page that is up to date. Only a mapping can tell.
            let is_mapped = inode.state().dirty.contains_key(&(offset / PAGE_BYTES));
            let pages = pages.filter(|_| !is_mapped);
            let how = WriteFlags {
                append,
                direct: self.is_direct,
                ..WriteFlags::default()
            };
            let reply = self.app.request(
                inode.node,
                Operation::Write {
                    handle: self.handle,
                    offset,
                    bytes,
                    how,
                },
            );
            drop(pages);
            match &reply {
                Ok(Reply::Written(len)) if *len as usize == bytes.len() => {
                    inode.record_write(range.end)
                }
                Ok(other) => panic!("WRITE returned {other:?}"),
                Err(_) => {
                    inode.drop_pages(range);
                    inode.record_write(0);
                }
            }
            inode.state().is_size_unstable = false;
            reply.map(drop)
        })
    }

    pub fn truncate(&self, size: u64) -> Result<(), Failed> {
        let change = AttrChange {
            handle: Some(self.handle),
            size: Some(size),
            kill: KillSetId::No,
            ..AttrChange::default()
        };
        self.set_attributes(&format!("truncate {size}"), change)
    }

    pub fn set_mtime(&self, mtime: Timestamp) -> Result<(), Failed> {
        let change = AttrChange {
            mtime: Some(TimeChange::To(mtime)),
            kill: KillSetId::No,
            ..AttrChange::default()
        };
        self.set_attributes("futimens", change)
    }

    pub fn set_mode(&self, mode: u32) -> Result<(), Failed> {
        let change = AttrChange {
            mode: Some(libc::S_IFREG | mode),
            kill: KillSetId::No,
            ..AttrChange::default()
        };
        self.set_attributes("fchmod", change)
    }

    fn set_attributes(&self, call: &str, change: AttrChange) -> Result<(), Failed> {
        self.syscall(call, |inode| self.app.set_attributes(inode, change))
    }

    pub fn fallocate(&self, mode: i32, offset: u64, len: u64) -> Result<(), Failed> {
        self.syscall(&format!("fallocate {mode} {offset}+{len}"), |inode| {
            let _locked = inode.rwsem.lock();
            let op = Operation::Fallocate {
                handle: self.handle,
                mode: mode as u32,
                offset,
                len,
            };
            self.app.request(inode.node, op)?;
            inode.record_write(if mode & libc::FALLOC_FL_KEEP_SIZE == 0 {
                offset + len
            } else {
                0
            });
            if mode & libc::FALLOC_FL_PUNCH_HOLE != 0 {
                inode.drop_pages(offset..offset + len);
            }
            Ok(())
        })
    }

    pub fn stat(&self) -> Result<Attrs, Failed> {
        self.syscall("fstat", |inode| self.app.attributes(inode, false))
    }

    pub fn fsync(&self) -> Result<(), Failed> {
        let op = Operation::Fsync {
            handle: self.handle,
            data_only: false,
        };
        self.syscall("fsync", |inode| self.app.request(inode.node, op).map(drop))
    }

    /// Waits for a POSIX lock on the whole file, or releases it.
    pub fn lock(&self, lock_type: LockType) -> Result<(), Failed> {
        self.lock_as(LockKind::LockPosix, lock_type)
    }

    /// Like [`File::lock`], for a lock of any kind.
    pub fn lock_as(&self, kind: LockKind, lock_type: LockType) -> Result<(), Failed> {
        let may_wait = lock_type != LockType::LockUnlock;
        self.set_lock((kind, lock_type), 0..=i64::MAX as u64, may_wait)
    }

    /// Sets or releases a POSIX lock on some `bytes`, or fails with EAGAIN.
    pub fn try_lock(&self, bytes: RangeInclusive<u64>, lock_type: LockType) -> Result<(), Failed> {
        self.set_lock((LockKind::LockPosix, lock_type), bytes, false)
    }

    fn set_lock(
        &self,
        (kind, lock_type): (LockKind, LockType),
        bytes: RangeInclusive<u64>,
        may_wait: bool,
    ) -> Result<(), Failed> {
        let owner = match kind {
            LockKind::LockPosix => self.app.pid.into(),
            LockKind::LockFlock => !self.handle,
        };
        self.syscall(&format!("{lock_type:?}"), |inode| {
            let lock_request = LockRequest {
                node: inode.node,
                handle: self.handle,
                owner,
                pid: self.app.pid,
                kind,
                may_be_flock: false,
                range: LockRange {
                    start: *bytes.start(),
                    end: *bytes.end(),
                },
                lock_type,
            };
            self.app
                .request(
                    inode.node,
                    Operation::SetLock {
                        lock_request,
                        may_wait,
                    },
                )
                .map(drop)
        })
    }

    pub fn close(mut self) -> Result<(), Failed> {
        self.flush_and_release()
    }

    fn flush_and_release(&mut self) -> Result<(), Failed> {
        let (app, handle, inode) = (self.app.clone(), self.handle, self.inode.take().unwrap());
        self.app
            .syscall(format!("close {}", self.name), self.opened_at, || {
                let flushed = app.request(
                    inode.node,
                    Operation::Flush {
                        handle,
                        owner: app.pid.into(),
                    },
                );
                app.mount.connection.client.queue_release(handle);
                std::thread::spawn(move || {
                    // The kernel ignores the result.
                    let _ = app.request(inode.node, Operation::Release { handle });
                });
                flushed.map(drop)
            })
    }
}

impl Drop for File {
    fn drop(&mut self) {
        if self.inode.is_some() {
            let _ = self.flush_and_release();
        }
    }
}
