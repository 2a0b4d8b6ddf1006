//! Bringing one object whole to the base: made in the folder of versions, durable before it is
//! named where it belongs.

use std::cmp::Ordering;

use bytes::Bytes;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::set_time::When;
use mortar_proto::data::{HealObjectStep, Object, SetAttr, SetTime, Time};

use super::base::{Hands, Place};
use super::merge::MergeError;
use crate::brick::HealSource;
use crate::replica::primary::plan::COPY_RANGE_BYTES_MAX;

/// Bytes brought, or compared, in one request.
const PIECE_BYTES: u32 = 512 << 10;
/// The unit in which a file's size on the disk is told.
const BLOCK_BYTES: u64 = 512;
/// For files above this the base is asked first whether it has room: 1 MiB.
const CHECKED_BLOCKS_MIN: u64 = 2_048;

/// Makes `gfid` at `place` on the base as `of` is on this side.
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
        // Of an attempt that was cut off.
        base.unlink(place, left)?;
    }
    if object.blocks > CHECKED_BLOCKS_MIN && base.room()? < object.blocks * BLOCK_BYTES {
        // Begun all the same, it would take what room is left from those who use the volume.
        return Err(FsError::NoSpace.into());
    }
    base.make(place, gfid, &object, &whole.target)?;
    if object.mode & libc::S_IFMT == libc::S_IFREG {
        content(side, base, of, gfid)?;
    }
    set_all(base, gfid, &whole)?;
    // A link or a device cannot be synced by itself: its directory takes it along.
    let synced = match object.mode & libc::S_IFMT {
        libc::S_IFREG | libc::S_IFDIR => gfid,
        _ => place.parent,
    };
    base.sync(synced)?;
    Ok(())
}

/// Puts what was brought as `brought` into the base's version: who has that open goes on with it. `false`: that
/// cannot be done at once, or the base has changed it too.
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

/// Reserves in the base's file what this side has reserved in its own, which has the same content.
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

/// xattrs, owner, mode, size, reserved space and times, in an order in which none undoes another.
///
/// # Errors
/// What the base answers.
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

/// Owner, mode and xattrs of a directory.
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

/// What the base has of an object, beside this side's version.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Likeness {
    /// The same: type, owner, mode, content.
    Same,
    /// All but its end.
    Beginning,
    /// All of it, and more behind it.
    More,
    /// Something else.
    Other,
}

/// Whether both sides hold the same under different circumstances.
pub(super) fn is_same(
    side: &dyn HealSource,
    base: Hands<'_>,
    mine: Gfid,
    theirs: &Object,
) -> Result<bool, MergeError> {
    let sizes_differ = side.object(mine)?.size != theirs.size;
    Ok(!sizes_differ && likeness(side, base, mine, theirs)? == Likeness::Same)
}

/// What the base's object is beside this side's.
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

/// Adds to the base's version what this side has behind it. Whoever has the file open there goes on with it.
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
        // Somebody has written behind it since: that time is newer.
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
