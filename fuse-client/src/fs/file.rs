//! READ, WRITE, FSYNC, FSYNCDIR.

use std::ops::Range;

use bytes::Bytes;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Caller, Fsync, Read, Write, op, result};

use super::fence::NeededLocks;
use super::handles::File;
use super::notes::{Note, PageRange};
use super::ranges::Ranges;
use super::{Fs, FsResult, PageUse, object_of};
use crate::cache::{NodeId, Wrote};
use mortar_client::session::Effect;

/// Maximum size of one read from a brick. The kernel is configured not to request more.
pub const READ_BYTES_MAX: u32 = 1 << 20;

/// The flags of a WRITE request.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct WriteHow {
    /// O_APPEND: the primary chooses the offset.
    pub append: bool,
    /// O_SYNC or O_DSYNC.
    pub sync: bool,
    /// Writeback of a shared mapping's page, which never extends the file.
    pub from_page_cache: bool,
    /// The write clears setuid, setgid and file capabilities.
    pub kill_suidgid: bool,
    /// Direct I/O from application memory, bypassing the page cache.
    pub past_page_cache: bool,
}

/// The result of a successful write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Written {
    /// Number of bytes written.
    pub len: u32,
    /// The range that the kernel may have read into its page cache during a direct write. It must
    /// be invalidated before the reply, because the kernel invalidates nothing when an asynchronous
    /// write completes.
    pub read_meanwhile: Option<PageRange>,
}

impl Fs {
    /// Reads up to `len` bytes at `offset` from an open file. Returns fewer only at EOF.
    pub fn read(
        &self,
        caller: Caller,
        node: NodeId,
        handle: u64,
        offset: u64,
        len: u32,
    ) -> FsResult<Bytes> {
        let file = self.handles.file(handle)?;
        let bytes = self.read_through(caller, node, &file, offset, len)?;
        if file.pages != PageUse::Direct {
            let pages = offset..offset.saturating_add(u64::from(len));
            file.blanks.filled(pages, bytes.len() as u64);
        }
        Ok(bytes)
    }

    fn read_through(
        &self,
        caller: Caller,
        node: NodeId,
        file: &File,
        offset: u64,
        len: u32,
    ) -> FsResult<Bytes> {
        file.usable()?;
        let counter = self.inodes.last(node).map_or(0, |attrs| attrs.data_counter);
        let believed = self.settings.attribute_timeout;
        if let Some(bytes) = file.head(offset, len, counter, believed) {
            return Ok(bytes);
        }
        if len > READ_BYTES_MAX {
            // The reply would be short, which the kernel would interpret as EOF.
            return Err(FsError::Io);
        }
        let read = Read {
            gfid: Some(file.gfid),
            offset,
            len,
        };
        let ops = vec![op::Op::Read(read)];
        let mut answer = self.ask_through(&[file], caller, ops, &[], Effect::Read)?;
        let (result, payload) = (answer.take(0)?, answer.payload);
        match result.ok {
            Some(result::Ok::PayloadLen(got)) if got <= len && got as usize <= payload.len() => {
                Ok(payload.slice(..got as usize))
            }
            _ => Err(FsError::Io),
        }
    }

    /// Writes `bytes` to an open file at `offset`, or at EOF for an append. Returns the number of
    /// bytes written and any page range to invalidate before replying.
    pub fn write(
        &self,
        caller: Caller,
        node: NodeId,
        handle: u64,
        offset: u64,
        bytes: &[u8],
        how: WriteHow,
    ) -> FsResult<Written> {
        let file = self.handles.file(handle)?;
        let readers = || self.handles.readers(file.gfid);
        // After an append, the kernel revalidates the file's times itself.
        let readers_before = (how.past_page_cache && !how.append).then(readers);
        let outcome = match how.from_page_cache {
            true => self.write_pages(caller, node, &file, offset, bytes, how),
            false => {
                if !how.past_page_cache {
                    let end = offset.saturating_add(bytes.len() as u64);
                    file.blanks.written(offset..end);
                } else if how.append {
                    file.blanks.appended(offset, caller.pid);
                }
                let wrote = match how.append {
                    true => Wrote::ByAppend,
                    false => Wrote::ByCall,
                };
                self.write_through(caller, node, &file, (offset, bytes), how, wrote)
            }
        };
        self.note_outcome(node, &file, (offset, bytes.len()), how, &outcome);
        if !how.past_page_cache && !how.from_page_cache {
            let accepted = outcome.map_or(0, u64::from);
            let end = offset.saturating_add(bytes.len() as u64);
            self.drop_refused_bytes(caller, node, &file, offset.saturating_add(accepted)..end);
        }
        let len = outcome?;
        let were_there = readers_before.is_some_and(|before| !readers().none_since(before));
        let range = PageRange {
            offset,
            len: u64::from(len),
        };
        let read_meanwhile = (were_there && len > 0).then_some(range);
        Ok(Written {
            len,
            read_meanwhile,
        })
    }

    /// Invalidates the cached pages of `range`, the part of a buffered write that the bricks did
    /// not accept.
    ///
    /// The kernel copies the bytes into the page cache before it sends the write, and some versions
    /// keep the pages valid after an error. Reads would return those bytes, and writeback would
    /// store them. The write holds a page lock, so it cannot wait for the invalidation. Opens and
    /// locks do.
    fn drop_refused_bytes(&self, caller: Caller, node: NodeId, file: &File, range: Range<u64>) {
        if range.is_empty() {
            return;
        }
        self.inodes.distrust_pages(node);
        self.notes
            .push(match file.range_changes.begin(range, caller.pid) {
                Ok(change) => Note::DropRefused { node, change },
                Err(_killed) => Note::DropPages { node, then: None },
            });
    }

    /// Writes back pages dirtied through a shared mapping. Skips zeros that are only EOF padding,
    /// and ranges that a concurrent fallocate or copy is changing on the bricks.
    fn write_pages(
        &self,
        caller: Caller,
        node: NodeId,
        file: &File,
        offset: u64,
        bytes: &[u8],
        how: WriteHow,
    ) -> FsResult<u32> {
        let len = u32::try_from(bytes.len()).map_err(|_| FsError::Invalid)?;
        let all = offset..offset.saturating_add(u64::from(len));
        let write_back = file.range_changes.write_back(all.clone());
        let mut stored = Ranges(file.blanks.stored(offset, bytes));
        for changing in &write_back.changing {
            stored.remove(changing.clone());
        }
        let wrote = match stored == Ranges::of_one(all) {
            true => Wrote::FromPageCache,
            false => Wrote::FromOldPage,
        };
        for range in stored.0 {
            let of_range = &bytes[(range.start - offset) as usize..(range.end - offset) as usize];
            let place = (range.start, of_range);
            self.write_through(caller, node, file, place, how, wrote)?;
        }
        Ok(len)
    }

    fn write_through(
        &self,
        caller: Caller,
        node: NodeId,
        file: &File,
        (offset, bytes): (u64, &[u8]),
        how: WriteHow,
        wrote: Wrote,
    ) -> FsResult<u32> {
        let len = u32::try_from(bytes.len()).map_err(|_| FsError::Invalid)?;
        let caller_thread = caller.pid;
        let write = Write {
            gfid: Some(file.gfid),
            offset,
            len,
            append: how.append,
            kill_suidgid: how.kill_suidgid,
            from_page_cache: how.from_page_cache,
            sync: how.sync,
        };
        let effect = if how.append {
            Effect::Once
        } else {
            Effect::Overwrites
        };
        let ops = vec![op::Op::Write(write)];
        // The kernel uses any writable handle for writeback, regardless of who dirtied the page. So
        // a lost lock on one handle fails writeback for all of them.
        let all = match how.from_page_cache {
            true => self.handles.of(file.gfid),
            false => Vec::new(),
        };
        let mut through: Vec<&File> = all.iter().map(|one| &**one).collect();
        through.push(file);
        let needs = match how.from_page_cache {
            // Writeback has no calling process, and any process may have dirtied the page.
            true => NeededLocks::OfHandles(&through),
            false => NeededLocks::OfProcess(&through),
        };
        let mut answer = self.ask_fenced(needs, caller, ops, bytes, effect)?;
        let result = answer.take(0)?;
        if let Some(object) = object_of(&result, file.gfid) {
            self.inodes.wrote(node, object.data_counter, wrote);
        }
        match result.ok {
            Some(result::Ok::Offset(chosen)) if chosen != offset => {
                if how.past_page_cache {
                    file.blanks.appended(chosen, caller_thread);
                }
                // The data was written at a different offset than the kernel assumes.
                self.notes.push(Note::DropPages { node, then: None });
                Ok(len)
            }
            Some(result::Ok::Count(count)) => Ok(u32::try_from(count).unwrap_or(len).min(len)),
            _ => Ok(len),
        }
    }

    /// Flushes a file or directory to stable storage on every in-sync replica.
    pub fn fsync(&self, caller: Caller, gfid: Gfid, data_only: bool) -> FsResult<()> {
        self.change_op(caller, fsync_of(gfid, data_only), Effect::Repeatable)
            .map(|_| ())
    }

    /// Flushes an open file to stable storage on every in-sync replica. Fails once with EIO if
    /// unsynced data may have been lost since the file was opened.
    pub fn fsync_file(&self, caller: Caller, handle: u64, data_only: bool) -> FsResult<()> {
        let file = self.handles.file(handle)?;
        let ops = vec![fsync_of(file.gfid, data_only)];
        let answer = self.ask_through(&[&file], caller, ops, &[], Effect::Repeatable);
        // Checked after the sync, which covers only the data that survived a concurrent loss.
        file.durable.tell(self.session_of(file.gfid)?.losses())?;
        answer?.take(0).map(|_| ())
    }

    /// Flushes an open directory to stable storage on every in-sync replica. Fails once with EIO if
    /// unsynced changes may have been lost since the directory was opened.
    pub fn fsync_dir(&self, caller: Caller, handle: u64, data_only: bool) -> FsResult<()> {
        let dir = self.handles.dir(handle)?;
        let synced = self.fsync(caller, dir.gfid, data_only);
        dir.durable.tell(self.session_of(dir.gfid)?.losses())?;
        synced
    }
}

fn fsync_of(gfid: Gfid, data_only: bool) -> op::Op {
    op::Op::Fsync(Fsync {
        gfid: Some(gfid),
        data_only,
    })
}
