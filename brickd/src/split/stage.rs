//! Copies and compares objects between the fenced and the surviving replica. A copy is staged in
//! the versions directory and made durable before it gets its final name.

use std::cmp::Ordering;

use bytes::Bytes;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::set_time::When;
use mortar_proto::data::{HealObjectStep, Object, SetAttr, SetTime, Time};

use super::base::{Hands, Place};
use super::merge::MergeError;
use crate::brick::HealSource;
use crate::replica::primary::plan::COPY_RANGE_BYTES_MAX;

/// Bytes copied or compared per request.
const PIECE_BYTES: u32 = 512 << 10;
/// Unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;
/// Files with more blocks than this (1 MiB) are copied only after checking the survivor's free
/// space.
const CHECKED_BLOCKS_MIN: u64 = 2_048;

/// Copies the object `source_gfid` (data and metadata) from the fenced brick `source` to the
/// surviving replica, as a new object `gfid` at `dentry`, and syncs it.
pub(super) fn stage(
    side: &dyn HealSource,
    base: Hands<'_>,
    of: Gfid,
    gfid: Gfid,
    place: &Place,
) -> Result<(), MergeError> {
    let whole = with_reservations(side, of)?;
    let object = whole.object.unwrap_or_default();
    if let Some(left) = base.lookup(place)?.and_then(|left| left.gfid) {
        // Left over from an interrupted attempt.
        base.unlink(place, left)?;
    }
    if object.blocks > CHECKED_BLOCKS_MIN && base.room()? < object.blocks * BLOCK_BYTES {
        // Starting anyway would use up the free space that clients need.
        return Err(FsError::NoSpace.into());
    }
    base.make(place, gfid, &object, &whole.target)?;
    if object.mode & libc::S_IFMT == libc::S_IFREG {
        content(side, base, of, gfid)?;
    }
    set_all(base, gfid, &whole)?;
    // Symlinks and devices cannot be fsynced directly: sync the parent directory.
    let synced = match object.mode & libc::S_IFMT {
        libc::S_IFREG | libc::S_IFDIR => gfid,
        _ => place.parent,
    };
    base.sync(synced)?;
    Ok(())
}

/// Overwrites the surviving replica's file `existing` in place with the data of the staged copy
/// `staged_gfid` and the fenced replica's metadata, so that open handles stay valid. Returns
/// `false` if the data cannot be replaced in one atomic change or the survivor changed the file
/// too.
pub(super) fn overwrite(
    side: &dyn HealSource,
    base: Hands<'_>,
    brought: Gfid,
    theirs: &Object,
) -> Result<bool, MergeError> {
    let gfid = theirs.gfid.unwrap_or_default();
    let whole = with_reservations(side, gfid)?;
    let object = whole.object.unwrap_or_default();
    let both_regular =
        [object.mode, theirs.mode].map(|mode| mode & libc::S_IFMT) == [libc::S_IFREG; 2];
    if !both_regular || object.size > COPY_RANGE_BYTES_MAX || theirs.presence != 0 {
        return Ok(false);
    }
    let copied = match object.size {
        0 => Ok(()),
        size => base.copy(brought, gfid, size),
    };
    let done = copied
        .map_err(MergeError::from)
        .and_then(|()| set_all(base, gfid, &whole))
        .and_then(|()| Ok(base.sync(gfid)?));
    match done {
        Err(MergeError::Base(FsError::ChangedByBoth)) => Ok(false),
        done => done.map(|()| true),
    }
}

fn with_reservations(side: &dyn HealSource, gfid: Gfid) -> Result<HealObjectStep, MergeError> {
    Ok(HealObjectStep {
        reserved: side.reserved(gfid)?,
        ..side.heal_object(gfid)?
    })
}

/// Preallocates in the surviving replica's file `existing` the extents that are preallocated in the
/// fenced replica's file, if that uses more blocks. Both files must have the same content.
pub(super) fn reserve_alike(
    side: &dyn HealSource,
    base: Hands<'_>,
    mine: Gfid,
    theirs: &Object,
) -> Result<(), MergeError> {
    if side.object(mine)?.blocks > theirs.blocks {
        let gfid = theirs.gfid.unwrap_or_default();
        base.deciding().reserve(gfid, &side.reserved(mine)?)?;
    }
    Ok(())
}

fn content(side: &dyn HealSource, base: Hands<'_>, of: Gfid, gfid: Gfid) -> Result<(), MergeError> {
    let mut at = 0;
    while let Some((offset, len, hole)) = side.next_extent(of, at)? {
        at = offset + len;
        let mut from = offset;
        while !hole && from < at {
            let mut piece = Vec::new();
            let wanted = u64::from(PIECE_BYTES).min(at - from) as u32;
            side.read(of, from, wanted, &mut piece)?;
            if piece.is_empty() {
                break;
            }
            base.write(gfid, from, &piece)?;
            from += piece.len() as u64;
        }
    }
    Ok(())
}

/// Applies the xattrs, owner, size, preallocated extents, mode and times in `metadata` to the
/// object `gfid` on the surviving replica, in an order in which no step undoes another.
///
/// # Errors
/// Returns the error of the first request that fails.
pub fn set_all(base: Hands<'_>, gfid: Gfid, whole: &HealObjectStep) -> Result<(), MergeError> {
    let object = whole.object.unwrap_or_default();
    for xattr in &whole.xattrs {
        base.set_xattr(gfid, &xattr.name, &xattr.value)?;
    }
    let regular = object.mode & libc::S_IFMT == libc::S_IFREG;
    let symlink = object.mode & libc::S_IFMT == libc::S_IFLNK;
    base.set(SetAttr {
        gfid: Some(gfid),
        mode: None,
        size: regular.then_some(object.size),
        ..owner(&object)
    })?;
    base.reserve(gfid, &whole.reserved)?;
    base.set(SetAttr {
        gfid: Some(gfid),
        mode: (!symlink).then_some(object.mode & 0o7777),
        atime: at(object.atime),
        mtime: at(object.mtime),
        ..Default::default()
    })?;
    Ok(())
}

/// Copies the xattrs, owner and mode of the fenced replica's directory `source_gfid` to the
/// directory `gfid` on the surviving replica.
pub(super) fn set_directory(
    side: &dyn HealSource,
    base: Hands<'_>,
    of: Gfid,
    gfid: Gfid,
) -> Result<(), MergeError> {
    let whole = side.heal_object(of)?;
    let object = whole.object.unwrap_or_default();
    for xattr in &whole.xattrs {
        base.set_xattr(gfid, &xattr.name, &xattr.value)?;
    }
    base.set(SetAttr {
        gfid: Some(gfid),
        ..owner(&object)
    })?;
    base.set(SetAttr {
        gfid: Some(gfid),
        mode: Some(object.mode & 0o7777),
        ..Default::default()
    })?;
    Ok(())
}

fn owner(object: &Object) -> SetAttr {
    SetAttr {
        uid: Some(object.uid),
        gid: Some(object.gid),
        ..Default::default()
    }
}

fn at(time: Option<Time>) -> Option<SetTime> {
    time.map(|time| SetTime {
        when: Some(When::At(time)),
    })
}

/// How the surviving replica's object compares with the fenced replica's.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Likeness {
    /// Identical in type, owner, mode and content.
    Same,
    /// The survivor's content is a proper prefix of the fenced replica's.
    Beginning,
    /// The fenced replica's content is a proper prefix of the survivor's.
    More,
    /// The objects differ in any other way.
    Other,
}

/// Returns whether the fenced replica's object and the surviving replica's object `existing` have
/// the same type, owner, mode and content. Objects with xattrs never count as identical.
pub(super) fn is_same(
    side: &dyn HealSource,
    base: Hands<'_>,
    mine: Gfid,
    theirs: &Object,
) -> Result<bool, MergeError> {
    let sizes_differ = side.object(mine)?.size != theirs.size;
    Ok(!sizes_differ && likeness(side, base, mine, theirs)? == Likeness::Same)
}

/// Compares the fenced replica's object with the surviving replica's object `existing`, and returns
/// whether they are identical, one is a prefix of the other, or they differ. Objects with xattrs
/// always count as different.
pub(super) fn likeness(
    side: &dyn HealSource,
    base: Hands<'_>,
    mine: Gfid,
    theirs: &Object,
) -> Result<Likeness, MergeError> {
    let whole = side.heal_object(mine)?;
    let object = whole.object.unwrap_or_default();
    let gfid = theirs.gfid.unwrap_or_default();
    let is_regular = object.mode & libc::S_IFMT == libc::S_IFREG;
    let alike = object.mode == theirs.mode
        && (object.uid, object.gid) == (theirs.uid, theirs.gid)
        && object.rdev == theirs.rdev
        && (is_regular || object.size == theirs.size)
        && whole.xattrs.is_empty()
        && theirs.presence == 0;
    let both = object.size.min(theirs.size);
    let is_same = alike
        && match object.mode & libc::S_IFMT {
            libc::S_IFREG => same_content(side, base, mine, gfid, both)?,
            libc::S_IFLNK => base.read_link(gfid)? == whole.target,
            _ => true,
        };
    Ok(match object.size.cmp(&theirs.size) {
        _ if !is_same => Likeness::Other,
        Ordering::Equal => Likeness::Same,
        Ordering::Greater => Likeness::Beginning,
        Ordering::Less => Likeness::More,
    })
}

/// Appends the data that the fenced replica's file `gfid` has beyond the size of the surviving
/// replica's file `existing`, then sets mtime and syncs. Open handles on the survivor stay valid.
pub(super) fn append(
    side: &dyn HealSource,
    base: Hands<'_>,
    gfid: Gfid,
    theirs: &Object,
) -> Result<(), MergeError> {
    let object = side.object(gfid)?;
    if (object.size - theirs.size) / BLOCK_BYTES > CHECKED_BLOCKS_MIN
        && base.room()? < object.size - theirs.size
    {
        return Err(FsError::NoSpace.into());
    }
    let mut from = theirs.size;
    while from < object.size {
        let mut piece = Vec::new();
        let wanted = u64::from(PIECE_BYTES).min(object.size - from) as u32;
        side.read(gfid, from, wanted, &mut piece)?;
        if piece.is_empty() {
            break;
        }
        base.write(gfid, from, &piece)?;
        from += piece.len() as u64;
    }
    reserve_alike(side, base, gfid, theirs)?;
    let timed = base.set(SetAttr {
        gfid: Some(gfid),
        mtime: at(object.mtime),
        ..Default::default()
    });
    match timed {
        // `ChangedByBoth`: a client has written since, so keep its newer mtime.
        Ok(()) | Err(FsError::ChangedByBoth) => Ok(base.sync(gfid)?),
        Err(error) => Err(error.into()),
    }
}

fn same_content(
    side: &dyn HealSource,
    base: Hands<'_>,
    mine: Gfid,
    theirs: Gfid,
    size: u64,
) -> Result<bool, MergeError> {
    let mut at = 0;
    while at < size {
        let mut piece = Vec::new();
        let wanted = u64::from(PIECE_BYTES).min(size - at) as u32;
        side.read(mine, at, wanted, &mut piece)?;
        let other = match base.read(theirs, at, wanted) {
            Ok(other) => other,
            Err(FsError::Stale | FsError::NotFound) => Bytes::new(),
            Err(error) => return Err(error.into()),
        };
        if piece.is_empty() || piece[..] != other[..] {
            return Ok(false);
        }
        at += piece.len() as u64;
    }
    Ok(true)
}
