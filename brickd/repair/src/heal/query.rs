//! The queries that a heal or scrub sends to another replica, and their handlers on that replica.

use std::ops::Range;

use brickd_store::brick::{BrickError, HealSource};
use bytes::Bytes;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::op::Op as Ask;
use mortar_proto::data::result::Ok as Answer;
use mortar_proto::data::{
    self, HealObjectStep, HealStat, Object, Op, Orphans, ReadDir, Seek, SumRange, TouchedOp, Whence,
};
use prost::Message;
use xxhash_rust::xxh3::xxh3_64;

use super::dirty_spans::{Span, read_dirty_spans};

/// Maximum number of gfids in one reply to [`Orphans`].
const ORPHANS_PER_REPLY: usize = 4_096;

/// The offset returned when a file has no more data.
pub const NO_DATA: u64 = u64::MAX;

/// Serves one heal or scrub request from the local brick. All are reads, except those that store
/// checksums. Returns `None` if `op` is not such a request.
///
/// Failures are returned as an errno in the result. A stat of a missing object yields an empty
/// result instead. Blocks on disk I/O.
pub fn serve_query(brick: &dyn HealSource, op: &Op) -> Option<data::Result> {
    let served = match op.op.as_ref()? {
        Ask::HealStat(query) => stat(brick, query),
        Ask::SumRange(query) => sum_range(brick, query),
        Ask::Seek(query) => seek_data(brick, query),
        Ask::Readdir(query) => brick.read_dir(query).map(|page| data::Result {
            ok: Some(Answer::Readdir(page)),
            ..Default::default()
        }),
        Ask::Orphans(query) => orphans(brick, query),
        Ask::Touched(_) => dirty_spans(brick),
        Ask::StoreSums(sums) => {
            brick.store_checksums(sums);
            Ok(data::Result::default())
        }
        Ask::Cover(step) => brick.digests()?.cover(step).map(|end| data::Result {
            ok: Some(Answer::Offset(end)),
            ..Default::default()
        }),
        _ => return None,
    };
    Some(served.unwrap_or_else(|error| data::Result {
        errno: error.fs_error().errno(),
        ..Default::default()
    }))
}

/// Returns a checksum of an object's attributes, xattrs and symlink target, for comparing replicas
/// during a heal. Ignores the link count, block count, `presence` flags, a directory's size and the
/// order of xattrs.
pub fn object_sum(step: &HealObjectStep) -> u64 {
    let mut step = step.clone();
    step.replace = false;
    step.xattrs.sort_by(|a, b| a.name.cmp(&b.name));
    if let Some(object) = &mut step.object {
        // Link counts follow from the entries. Block counts and directory sizes depend on the local
        // file system.
        object.nlink = 0;
        object.blocks = 0;
        object.presence = 0;
        if file_type(object) == libc::S_IFDIR {
            object.size = 0;
        }
    }
    xxh3_64(&step.encode_to_vec())
}

/// Returns a checksum of the object metadata that must be identical on in-sync replicas. Like
/// [`object_sum`], but also ignores values that may lag on a replica that was killed: change
/// counters, atime, ctime and a directory's mtime.
pub fn scrub_sum(step: &HealObjectStep) -> u64 {
    let mut step = HealObjectStep {
        names: None,
        ..step.clone()
    };
    if let Some(object) = &mut step.object {
        (object.data_counter, object.attr_counter) = (0, 0);
        (object.atime, object.ctime) = (None, None);
        if file_type(object) == libc::S_IFDIR {
            object.mtime = None;
        }
    }
    object_sum(&step)
}

/// Returns the `S_IFMT` bits of an object's mode.
pub fn file_type(object: &Object) -> u32 {
    object.mode & libc::S_IFMT
}

/// Maps "not found", "stale" and "not a directory" errors to `None`. Other errors are passed on.
pub fn if_exists<T>(result: Result<T, BrickError>) -> Result<Option<T>, BrickError> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(BrickError::Refused {
            error: FsError::NotFound | FsError::Stale | FsError::NotDirectory,
            ..
        }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Builds a query for an object's attributes and metadata checksum on the heal target. The checksum
/// excludes host security labels, such as SELinux xattrs.
pub(super) fn stat_query(gfid: Gfid) -> Op {
    Op {
        op: Some(Ask::HealStat(HealStat {
            gfid: Some(gfid),
            plain: false,
            without_labels: true,
        })),
    }
}

/// Builds a scrub query for an object's attributes and its [`scrub_sum`] metadata checksum on an
/// in-sync replica.
pub fn scrub_stat_query(gfid: Gfid) -> Op {
    Op {
        op: Some(Ask::HealStat(HealStat {
            gfid: Some(gfid),
            plain: true,
            without_labels: true,
        })),
    }
}

/// Builds a query for the checksum of a file range as stored on disk, bypassing cached pages.
pub fn disk_sum_query(gfid: Gfid, offset: u64, len: u64) -> Op {
    Op {
        op: Some(Ask::SumRange(SumRange {
            gfid: Some(gfid),
            offset,
            len,
            from_disk: true,
        })),
    }
}

/// Builds a query for the checksum of a file range, which may be read from the page cache.
pub fn sum_query(gfid: Gfid, offset: u64, len: u64) -> Op {
    Op {
        op: Some(Ask::SumRange(SumRange {
            gfid: Some(gfid),
            offset,
            len,
            from_disk: false,
        })),
    }
}

/// Builds the query that makes a replica run `step`, one stage of adding checksums to objects that
/// have none. The reply is an offset: how far the object now has checksums.
pub fn cover_query(step: data::Cover) -> Op {
    Op {
        op: Some(Ask::Cover(step)),
    }
}

/// Builds a `SEEK_DATA` query for a file's first data at or after `offset`.
pub fn seek_data_query(gfid: Gfid, offset: u64) -> Op {
    Op {
        op: Some(Ask::Seek(Seek {
            gfid: Some(gfid),
            offset,
            whence: Whence::Data.into(),
        })),
    }
}

/// Extracts the offset from a reply to [`seek_data_query`]: [`NO_DATA`] if only holes follow, or
/// `None` if the reply has no offset.
pub fn parse_seek_reply(reply: &data::Result) -> Option<u64> {
    match reply.ok {
        Some(Answer::Offset(at)) => Some(at),
        _ => None,
    }
}

/// Returns the offset of a file's first data at or after `offset`, or [`NO_DATA`] if only holes
/// follow.
///
/// # Errors
/// Fails on a disk error or if the file does not exist.
fn next_data_offset(brick: &dyn HealSource, gfid: Gfid, offset: u64) -> Result<u64, BrickError> {
    let mut at = offset;
    loop {
        match brick.next_extent(gfid, at)? {
            None => return Ok(NO_DATA),
            Some((_, _, false)) => return Ok(at),
            Some((start, len, true)) => at = start.saturating_add(len),
        }
    }
}

/// Finds the first `step`-aligned chunk of a file's `range` in which any replica has data, so that
/// comparisons can skip holes. Returns its offset, but at least `range.start`; `None` if there is
/// no such chunk.
///
/// `query` sends a seek request to the other replicas. It is skipped if the local file has data at
/// `range.start`. A replica that returns no offset is assumed to have data there.
///
/// # Errors
/// Fails on a disk error or if `query` fails.
pub fn next_data_on_any_replica<Error: From<BrickError>>(
    brick: &dyn HealSource,
    gfid: Gfid,
    range: Range<u64>,
    step: u64,
    query: impl FnOnce(Op) -> Result<Vec<Option<u64>>, Error>,
) -> Result<Option<u64>, Error> {
    if range.is_empty() {
        return Ok(None);
    }
    let mine = if_exists(next_data_offset(brick, gfid, range.start))?.unwrap_or(NO_DATA);
    if mine <= range.start {
        return Ok(Some(range.start));
    }
    let offsets = query(seek_data_query(gfid, range.start))?;
    let offsets = offsets.into_iter().map(|at| at.unwrap_or(range.start));
    let first = offsets.fold(mine, u64::min);
    let start = (first / step * step).max(range.start);
    Ok((start < range.end).then_some(start))
}

/// Builds a query for one page of a directory's entries.
pub fn read_dir_query(page: &ReadDir) -> Op {
    Op {
        op: Some(Ask::Readdir(page.clone())),
    }
}

/// Builds a query for a replica's write-intent log, which tells the heal which objects were
/// modified recently and must be compared.
pub(super) fn dirty_spans_query() -> Op {
    Op {
        op: Some(Ask::Touched(TouchedOp {})),
    }
}

/// Decodes a replica's write-intent log from the reply to [`dirty_spans_query`]. Returns `None` if
/// the replica has no such log.
///
/// The log tracks modified objects in groups, by creation time. Each returned span is a range of
/// creation times: any object created in that range may have been modified recently.
pub(super) fn parse_dirty_spans(reply: &data::Result) -> Option<Vec<Span>> {
    let Some(Answer::Bytes(bytes)) = &reply.ok else {
        return None;
    };
    let codes = bytes.chunks_exact(4);
    let code = |bytes: &[u8]| u32::from_le_bytes(bytes.try_into().unwrap_or([u8::MAX; 4]));
    Some(codes.map(|bytes| Span::from_code(code(bytes))).collect())
}

/// Builds a query for a replica's orphans (unlinked objects) with gfids greater than `after`.
pub(super) fn orphans_query(after: Gfid) -> Op {
    Op {
        op: Some(Ask::Orphans(Orphans { after: Some(after) })),
    }
}

fn stat(brick: &dyn HealSource, query: &HealStat) -> Result<data::Result, BrickError> {
    let gfid = query.gfid.unwrap_or_default();
    let Some(step) = if_exists(brick.heal_object(gfid))? else {
        return Ok(data::Result::default());
    };
    let sum = match query.plain {
        true => scrub_sum(&step),
        false => object_sum(&step),
    };
    let mut objects: Vec<Object> = step.object.into_iter().collect();
    if objects
        .first()
        .is_some_and(|object| file_type(object) == libc::S_IFDIR)
    {
        // An unlinked directory has no parent to report.
        if let Ok(parent) = brick.parent_of_dir(gfid) {
            objects.push(Object {
                gfid: Some(parent),
                ..Default::default()
            });
        }
    }
    Ok(data::Result {
        objects,
        ok: Some(Answer::Sum(sum)),
        ..Default::default()
    })
}

fn sum_range(brick: &dyn HealSource, query: &SumRange) -> Result<data::Result, BrickError> {
    if query.from_disk {
        brick.drop_page_cache(query.gfid.unwrap_or_default(), query.offset, query.len);
    }
    let sum = brick.checksum(query.gfid.unwrap_or_default(), query.offset, query.len)?;
    Ok(data::Result {
        ok: Some(Answer::Sum(sum)),
        ..Default::default()
    })
}

fn seek_data(brick: &dyn HealSource, query: &Seek) -> Result<data::Result, BrickError> {
    let at = next_data_offset(brick, query.gfid.unwrap_or_default(), query.offset)?;
    Ok(data::Result {
        ok: Some(Answer::Offset(at)),
        ..Default::default()
    })
}

fn dirty_spans(brick: &dyn HealSource) -> Result<data::Result, BrickError> {
    let spans = read_dirty_spans(brick)?;
    let bytes = spans.map(|spans| {
        let codes = spans.iter().flat_map(|span| span.code().to_le_bytes());
        Answer::Bytes(Bytes::from(codes.collect::<Vec<u8>>()))
    });
    Ok(data::Result {
        ok: bytes,
        ..Default::default()
    })
}

fn orphans(brick: &dyn HealSource, query: &Orphans) -> Result<data::Result, BrickError> {
    let after = query.after.unwrap_or_default();
    let mut orphans = brick.orphans()?;
    orphans.retain(|gfid| *gfid > after);
    orphans.sort_unstable();
    orphans.truncate(ORPHANS_PER_REPLY);
    let bytes: Vec<u8> = orphans.iter().flat_map(|gfid| gfid.to_bytes()).collect();
    Ok(data::Result {
        ok: Some(Answer::Bytes(Bytes::from(bytes))),
        ..Default::default()
    })
}
