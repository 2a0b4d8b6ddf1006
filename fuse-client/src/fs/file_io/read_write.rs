//! READ, WRITE.

use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use mortar_common::FsError;
use mortar_proto::UPDATE_BYTES_MAX;
use mortar_proto::data::{Caller, Object, Read, Write, op, result};

use super::handles::{File, Readers};
use super::write_behind::Change;
use crate::cache::{Attrs, NodeId, WriteOrigin};
use crate::fs::InFlight;
use crate::fs::coherence::invalidations::{Invalidation, PageRange};
use crate::fs::locking::lock_fence::NeededLocks;
use crate::fs::page_cache::own_appends::RunningAppend;
use crate::fs::page_cache::range_set::RangeSet;
use crate::fs::page_cache::size_growth::Growth;
use crate::fs::{Fs, FsResult, PageCacheMode, object_of};
use mortar_client::session::Idempotency;

/// Maximum size of one read from a brick. The kernel is configured not to request more.
pub const READ_BYTES_MAX: u32 = 1 << 20;

/// Every brick supports files beyond this size, so that no batch fails with EFBIG.
const BUFFERED_OFFSET_MAX: u64 = 1 << 40;

/// Where the kernel puts the data of a READ.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadTarget {
    /// The page cache. Even a handle for direct I/O fills it, for a mapping.
    PageCache,
    /// The application's memory. Only such a request has a lock owner.
    Application,
}

/// The result of a successful read.
#[derive(Debug)]
pub struct ReadOutcome {
    /// The data.
    pub bytes: Bytes,
    /// The file's attributes, if `PageRefresher::refresh` must precede the reply.
    pub refresh: Option<Attrs>,
}

/// The flags of a WRITE request.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct WriteFlags {
    /// O_APPEND: the primary chooses the offset.
    pub append: bool,
    /// O_SYNC or O_DSYNC.
    pub sync: bool,
    /// Writeback of a shared mapping's page, which never extends the file.
    pub from_page_cache: bool,
    /// The write clears setuid, setgid and file capabilities.
    pub kill_suidgid: bool,
    /// Direct I/O from application memory, bypassing the page cache.
    pub direct: bool,
}

/// The result of a successful write.
#[derive(Debug)]
pub struct WriteOutcome {
    /// Number of bytes written.
    pub len: u32,
    /// What must happen before the reply.
    pub stale_pages: StalePages,
    /// Set for a direct append, or a direct write that acts like one. It must live until then.
    pub append: Option<RunningAppend>,
}

/// The pages that the kernel may have read during a direct write. The kernel itself invalidates
/// nothing when an asynchronous write completes.
#[derive(Debug)]
pub enum StalePages {
    /// There are none.
    None,
    /// They must be invalidated.
    Overwritten(PageRange),
    /// They must be invalidated, and the size raised.
    Extended(Growth),
}

impl Fs {
    /// Reads up to `len` bytes at `offset` from an open file, using the data prefetched at open if
    /// possible. Returns fewer only at EOF. Fails with EIO if a lock held through the handle was
    /// lost, or if more than 1 MiB would have to be fetched.
    pub fn read(
        &self,
        caller: Caller,
        node: NodeId,
        handle: u64,
        offset: u64,
        len: u32,
        target: ReadTarget,
    ) -> FsResult<ReadOutcome> {
        let file = self.handles.file(handle)?;
        let zeros = &file.eof_zeros;
        if target == ReadTarget::PageCache {
            zeros
                .last_page
                .record_read(caller.pid, || self.cached_pages().is_raise_blocked());
        }
        let (bytes, source) = self.read_from_handle(caller, node, &file, (offset, len), target)?;
        let mapping = &zeros.direct_mapping;
        let refresh = match target {
            ReadTarget::Application => source
                .filter(|(object, _)| mapping.take_if_outdated(object.data_counter))
                .and_then(|(object, sent_at)| self.inodes.update_attrs(&object, sent_at)),
            ReadTarget::PageCache => {
                let pages = offset..offset.saturating_add(len.into());
                zeros.record_read(pages, bytes.len() as u64);
                if let Some((object, _)) = source.filter(|_| file.pages == PageCacheMode::Direct) {
                    mapping.record_fault(object.data_counter);
                }
                None
            }
        };
        Ok(ReadOutcome { bytes, refresh })
    }

    /// Reads up to `len` bytes at `offset` from `file`. Returns the data and, if the primary has
    /// just sent it, the file's attributes with the time at which they were requested.
    fn read_from_handle(
        &self,
        caller: Caller,
        node: NodeId,
        file: &File,
        (offset, len): (u64, u32),
        target: ReadTarget,
    ) -> FsResult<(Bytes, Option<(Object, Instant)>)> {
        self.lock_checker().check_handle(file)?;
        self.write_buffers.flush_file(caller, file.gfid)?;
        let counter = self
            .inodes
            .last_attrs(node)
            .map_or(0, |attrs| attrs.data_counter);
        let ttl = self.settings.attribute_timeout;
        // During an append, a brick reports the new size with the old version.
        if !file.eof_zeros.last_page.has_appends()
            && let Some(bytes) = file.prefetched(offset, len, counter, ttl)
        {
            return Ok((bytes, None));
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
        let is_plain = target == ReadTarget::PageCache
            && file.pages != PageCacheMode::Direct
            && !file.eof_zeros.last_page.has_appends();
        if is_plain && let Some(bytes) = self.small_file_reader().take_read_ahead(&read) {
            return Ok((bytes, None));
        }
        let with_neighbours = match is_plain {
            true => self
                .small_file_reader()
                .read_with_neighbours(caller, file, read)?,
            false => None,
        };
        // The mapping of a handle for direct I/O depends on the versions that the primary reports.
        let may_use_backup = match target {
            ReadTarget::PageCache => is_plain,
            ReadTarget::Application => !file.eof_zeros.direct_mapping.has_faults(),
        };
        if with_neighbours.is_none()
            && may_use_backup
            && let Some(bytes) = self.session_of(file.gfid)?.read_nearby(caller, read)?
        {
            self.lock_checker().check_handle(file)?;
            return Ok((bytes, None));
        }
        let mut reply = match with_neighbours {
            Some(reply) => reply,
            None => self.send_ops_for_files(
                &[file],
                caller,
                vec![op::Op::Read(read)],
                &[],
                Idempotency::Read,
            )?,
        };
        let result = reply.take(0)?;
        let payload = reply.payload;
        let source = result.objects.first().map(|it| (*it, reply.sent_at));
        match result.ok {
            Some(result::Ok::PayloadLen(got)) if got <= len && got as usize <= payload.len() => {
                Ok((payload.slice(..got as usize), source))
            }
            _ => Err(FsError::Io),
        }
    }

    /// Handles a FUSE WRITE: writes `bytes` to an open file at `offset`, or at EOF for an append.
    /// Returns the number of bytes written.
    ///
    /// If concurrent readers may have cached old data during a direct write, also returns the page
    /// range that the caller must invalidate before replying. If a buffered write fails or is
    /// short, schedules the invalidation of the cached pages that were not written.
    pub fn write(
        self: &Arc<Self>,
        caller: Caller,
        node: NodeId,
        handle: u64,
        offset: u64,
        bytes: &[u8],
        flags: WriteFlags,
    ) -> FsResult<WriteOutcome> {
        let file = self.handles.file(handle)?;
        let readers = || self.handles.readers(file.gfid);
        let readers_before = (flags.direct && !flags.append).then(readers);
        let has_cached_readers = readers_before.is_some_and(Readers::exist);
        let may_be_mapped = !(flags.from_page_cache || flags.append)
            && (file.eof_zeros.is_padded_page_mapped()
                || has_cached_readers && self.cached_pages().can_be_dirtied(file.gfid));
        // Set if this write extends a page that may be mapped.
        let old_size = may_be_mapped
            .then(|| self.buffer_writer().buffered_size(node, file.gfid))
            .filter(|it| *it < offset.saturating_add(bytes.len() as u64));
        let from = old_size.unwrap_or(offset);
        if flags.direct && flags.append {
            file.eof_zeros.last_page.mark_appended();
        }
        let append = (flags.direct && (flags.append || old_size.is_some()))
            .then(|| RunningAppend::begin(&file, from));
        let outcome = match flags.from_page_cache {
            true => self.write_back_pages(caller, node, &file, offset, bytes, flags),
            false => {
                if !flags.direct {
                    let end = offset.saturating_add(bytes.len() as u64);
                    file.eof_zeros.record_buffered_write(offset..end);
                }
                let origin = match flags.append {
                    true => WriteOrigin::Append,
                    false => WriteOrigin::Syscall,
                };
                self.buffer_write(caller, node, &file, (offset, bytes), flags)
                    .and_then(|is_buffered| match is_buffered {
                        true => Ok(bytes.len() as u32),
                        false => {
                            self.send_write(caller, node, &file, (offset, bytes), flags, origin)
                        }
                    })
            }
        };
        self.cached_pages().record_write_outcome(
            node,
            &file,
            (offset, bytes.len()),
            flags,
            &outcome,
        );
        if !flags.direct && !flags.from_page_cache {
            let accepted = outcome.map_or(0, u64::from);
            let end = offset.saturating_add(bytes.len() as u64);
            self.invalidate_failed_write(caller, node, &file, offset.saturating_add(accepted)..end);
        }
        if outcome.is_err() {
            // The write may be partly applied.
            self.handles.discard_prefetched(file.gfid);
        }
        if flags.from_page_cache && outcome.is_err() {
            // The kernel marks the pages clean, although the bricks lack their data.
            self.inodes.mark_pages_stale(node);
            self.invalidations
                .push(Invalidation::Pages { node, then: None });
        }
        let len = outcome?;
        let end = offset.saturating_add(len.into());
        self.inodes.record_write_end(node, end);
        if let Some(old_size) = old_size.filter(|_| !flags.direct) {
            self.page_refresher()
                .grow_buffered(node, &file, old_size, end);
        }
        let extended = |pages| {
            StalePages::Extended(Growth {
                pages,
                from,
                to: end,
            })
        };
        let stale_pages = if append.is_none() {
            let had_readers = readers_before.is_some_and(|before| !readers().none_since(before));
            let len = u64::from(len);
            match had_readers && len > 0 {
                true => StalePages::Overwritten(PageRange { offset, len }),
                false => StalePages::None,
            }
        } else if self.inodes.last_attrs(node).is_some_and(|it| it.size < end) {
            // Another mount has truncated the file. An invalidation after this reply could make the
            // kernel discard the attributes that correct its size.
            extended(PageRange::ALL)
        } else if (file.eof_zeros.last_page.take_cached()
            || self.cached_pages().can_be_dirtied(file.gfid))
            && self.inodes.may_have_pages(node)
        {
            extended(PageRange {
                offset: from.min(offset),
                len: 0,
            })
        } else {
            StalePages::None
        };
        Ok(WriteOutcome {
            len,
            stale_pages,
            append,
        })
    }

    /// Buffers a write if that is allowed, and returns whether it has.
    fn buffer_write(
        self: &Arc<Self>,
        caller: Caller,
        node: NodeId,
        file: &File,
        (offset, bytes): (u64, &[u8]),
        flags: WriteFlags,
    ) -> FsResult<bool> {
        self.lock_checker().check_handle(file)?;
        file.check_writes()?;
        let is_plain = !(flags.direct || flags.append || flags.sync)
            && offset < BUFFERED_OFFSET_MAX
            && (1..=UPDATE_BYTES_MAX).contains(&bytes.len());
        if flags.direct {
            self.change_logger().stop_logging_to(file.gfid);
        }
        // A hole counts towards a quota, which cannot refuse a buffered write.
        let may_exceed_quota = || {
            self.router.has_quotas() && offset > self.buffer_writer().buffered_size(node, file.gfid)
        };
        if is_plain
            && !may_exceed_quota()
            && file.service_locks.is_empty()
            && !self.callers.is_under_service_lock(caller)
            && self
                .buffer_writer()
                .add(caller, file.gfid, Change::Write(offset, bytes))?
        {
            return Ok(true);
        }
        self.write_buffers.flush_file(caller, file.gfid)?;
        file.check_writes().map(|()| false)
    }

    /// Queues the invalidation of the cached pages of `range`, the part of a buffered write that
    /// the bricks did not accept.
    ///
    /// Some kernels keep the rejected bytes in the page cache, where reads would return them and
    /// writeback would store them. The failed write holds a page lock and cannot wait for the
    /// invalidation, so the next open or lock request waits instead.
    fn invalidate_failed_write(
        &self,
        caller: Caller,
        node: NodeId,
        file: &File,
        range: Range<u64>,
    ) {
        if range.is_empty() {
            return;
        }
        self.inodes.mark_pages_stale(node);
        self.invalidations
            .push(match file.range_changes.begin(range, caller.pid) {
                Ok(change) => Invalidation::FailedWrite { node, change },
                Err(_killed) => Invalidation::Pages { node, then: None },
            });
    }

    /// Sends pages that were modified through a shared mmap to the bricks. Returns the full length
    /// of `bytes`, even if parts are skipped.
    ///
    /// Two kinds of ranges are skipped, because they could overwrite newer data: the zeros with
    /// which the kernel padded a page beyond EOF, and ranges that a concurrent fallocate or
    /// copy_file_range is changing.
    fn write_back_pages(
        &self,
        caller: Caller,
        node: NodeId,
        file: &File,
        offset: u64,
        bytes: &[u8],
        flags: WriteFlags,
    ) -> FsResult<u32> {
        let len = u32::try_from(bytes.len()).map_err(|_| FsError::Invalid)?;
        let all = offset..offset.saturating_add(u64::from(len));
        let write_back = file.range_changes.begin_writeback(all.clone());
        let mut stored = RangeSet(file.eof_zeros.filter_writeback(offset, bytes));
        for changing in &write_back.changing {
            stored.remove(changing.clone());
        }
        if let Some(op::Op::Write(sent)) = InFlight::replayed_change().map(|it| *it) {
            // A predecessor has sent the ranges up to this one.
            stored.remove(0..sent.offset + u64::from(sent.len));
            self.change_op(caller, op::Op::Write(sent), Idempotency::Overwrites)?;
        }
        let origin = match stored == RangeSet::from_range(all) {
            true => WriteOrigin::Writeback,
            false => WriteOrigin::StaleWriteback,
        };
        for range in stored.0 {
            let of_range = &bytes[(range.start - offset) as usize..(range.end - offset) as usize];
            let place = (range.start, of_range);
            self.send_write(caller, node, file, place, flags, origin)?;
        }
        Ok(len)
    }

    fn send_write(
        &self,
        caller: Caller,
        node: NodeId,
        file: &File,
        (offset, bytes): (u64, &[u8]),
        flags: WriteFlags,
        origin: WriteOrigin,
    ) -> FsResult<u32> {
        let len = u32::try_from(bytes.len()).map_err(|_| FsError::Invalid)?;
        let write = Write {
            gfid: Some(file.gfid),
            offset,
            len,
            append: flags.append,
            kill_suidgid: flags.kill_suidgid,
            from_page_cache: flags.from_page_cache,
            sync: flags.sync,
        };
        let effect = if flags.append {
            Idempotency::NonIdempotent
        } else {
            Idempotency::Overwrites
        };
        let ops = vec![op::Op::Write(write)];
        // The kernel uses any writable handle for writeback, regardless of who dirtied the page. So
        // a lost lock on one handle fails writeback for all of them.
        let all = match flags.from_page_cache {
            true => self.handles.files_of(file.gfid),
            false => Vec::new(),
        };
        let mut through: Vec<&File> = all.iter().map(|one| &**one).collect();
        // One that a restore has invalidated matters only if it can have a writable mapping.
        through.retain(|it| {
            it.purpose == super::handles::OpenPurpose::ReadWrite
                || self.lock_checker().check_handle(it).is_ok()
                || it.check_locks().is_err()
        });
        through.push(file);
        let needs = match flags.from_page_cache {
            // Writeback has no calling process, and any process may have dirtied the page.
            true => NeededLocks::ForPages(&through),
            false => NeededLocks::OfProcess(&through),
        };
        let mut reply = self.send_ops_under_locks(needs, caller, ops, bytes, effect)?;
        let result = reply.take(0)?;
        if let Some(object) = object_of(&result, file.gfid) {
            self.inodes.record_write(node, object.data_counter, origin);
        }
        match result.ok {
            Some(result::Ok::Offset(chosen)) if chosen != offset => {
                // The data was written at a different offset than the kernel assumes, so the
                // kernel's size will not include it.
                if let Ok(session) = self.session_of(file.gfid) {
                    session.lease_cache().disturb(file.gfid);
                }
                self.invalidations
                    .push(Invalidation::Pages { node, then: None });
                Ok(len)
            }
            Some(result::Ok::Count(count)) => Ok(u32::try_from(count).unwrap_or(len).min(len)),
            _ => Ok(len),
        }
    }
}
