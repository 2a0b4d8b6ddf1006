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

/// Bytes a brick reads at once; the kernel is told to ask for no more.
pub const READ_BYTES_MAX: u32 = 1 << 20;

/// What the kernel says of a write besides its bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct WriteHow {
    /// O_APPEND: the primary picks the offset.
    pub append: bool,
    /// O_SYNC or O_DSYNC.
    pub sync: bool,
    /// A page of a shared mapping: never extends the file.
    pub from_page_cache: bool,
    /// Clears setuid, setgid and capabilities.
    pub kill_suidgid: bool,
    /// From a program's memory past the page cache.
    pub past_page_cache: bool,
}

/// Bytes that were written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Written {
    /// How many.
    pub len: u32,
    /// What the kernel may have read into its page cache while they went past it, and is to drop
    /// before it is answered. It drops nothing itself when an asynchronous write ends.
    pub read_meanwhile: Option<PageRange>,
}

impl Fs {
    /// Up to `len` bytes from `offset`; fewer only at the end of the file.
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
            // The answer would be short, and the kernel would take that for the end of the file.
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

    /// Writes all of `bytes`, or fails; returns how many were written.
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
        // After an append the kernel looks at the file's times again.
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

    /// Invalidates the part of a buffered write that the bricks did not accept.
    ///
    /// The kernel copies the bytes into the page cache before it sends the write, and some versions keep
    /// the pages valid after an error. Reads would return those bytes, and writeback would store them.
    /// The write holds a page lock, so it cannot wait for the invalidation. Opens and locks do.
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

    /// Writes back what a program has stored to a mapping, without the zeros that stand for bytes the
    /// kernel has not read yet, and without what a brick is changing.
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
        // The kernel writes a page through any handle that may write, whoever changed it: one that
        // a lock was lost on holds up them all.
        let all = match how.from_page_cache {
            true => self.handles.of(file.gfid),
            false => Vec::new(),
        };
        let mut through: Vec<&File> = all.iter().map(|one| &**one).collect();
        through.push(file);
        let needs = match how.from_page_cache {
            // Writeback has no calling process, and the page may hold the stores of any.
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
                // The kernel thinks the bytes lie elsewhere than they do.
                self.notes.push(Note::DropPages { node, then: None });
                Ok(len)
            }
            Some(result::Ok::Count(count)) => Ok(u32::try_from(count).unwrap_or(len).min(len)),
            _ => Ok(len),
        }
    }

    /// Makes a file or directory durable on every in-sync copy.
    pub fn fsync(&self, caller: Caller, gfid: Gfid, data_only: bool) -> FsResult<()> {
        self.change_op(caller, fsync_of(gfid, data_only), Effect::Repeatable)
            .map(|_| ())
    }

    /// [`Fs::fsync`] of an open file.
    pub fn fsync_file(&self, caller: Caller, handle: u64, data_only: bool) -> FsResult<()> {
        let file = self.handles.file(handle)?;
        let ops = vec![fsync_of(file.gfid, data_only)];
        let answer = self.ask_through(&[&file], caller, ops, &[], Effect::Repeatable);
        // Also when it came to pass meanwhile: the sync was made of what was left.
        file.durable.tell(self.session_of(file.gfid)?.losses())?;
        answer?.take(0).map(|_| ())
    }

    /// [`Fs::fsync`] of an open directory.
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
