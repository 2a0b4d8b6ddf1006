//! Copies and compares objects between the fenced and the surviving replica. A copy is staged in
//! the versions directory and made durable before it gets its final name.

use std::cmp::Ordering;

use brickd_namespace::plan::COPY_RANGE_BYTES_MAX;
use brickd_store::brick::HealSource;
use bytes::Bytes;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::set_time::When;
use mortar_proto::data::{HealObjectStep, Object, SetAttr, SetTime, Time};

use super::merge::MergeError;
use super::survivor::{Dentry, SurvivorOps};

/// Bytes copied or compared per request.
pub(super) const CHUNK_BYTES: u32 = 512 << 10;
/// Unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;
/// Files with more blocks than this (1 MiB) are copied only after checking the survivor's free
/// space.
const SPACE_CHECK_BLOCKS_MIN: u64 = 2_048;
/// What such a file leaves free for clients, and for the checksums that are not written back yet.
const SPARE_BYTES: u64 = 4 << 20;

/// Copies the object `source_gfid` (data and metadata) from the fenced brick `source` to the
/// surviving replica, as a new object `gfid` at `dentry`, and syncs it. First unlinks any leftover
/// at `dentry`. Fails early with ENOSPC if a file above 1 MiB does not fit.
pub(super) fn stage_object(
    source: &dyn HealSource,
    survivor: SurvivorOps<'_>,
    source_gfid: Gfid,
    gfid: Gfid,
    dentry: &Dentry,
) -> Result<(), MergeError> {
    let metadata = metadata_with_preallocation(source, source_gfid)?;
    let object = metadata.object.unwrap_or_default();
    if let Some(leftover) = survivor.lookup(dentry)?.and_then(|leftover| leftover.gfid) {
        // Left over from an interrupted attempt.
        survivor.unlink(dentry, leftover)?;
    }
    if object.blocks >= SPACE_CHECK_BLOCKS_MIN
        && survivor.free_space()? < object.blocks * BLOCK_BYTES + SPARE_BYTES
    {
        // Starting anyway would use up the free space that clients need.
        return Err(FsError::NoSpace.into());
    }
    survivor.create(dentry, gfid, &object, &metadata.target)?;
    if object.is_file() {
        copy_data(source, survivor, source_gfid, gfid)?;
    }
    apply_metadata(survivor, gfid, &metadata)?;
    // Symlinks and devices cannot be fsynced directly: sync the parent directory.
    let synced = match object.mode & libc::S_IFMT {
        libc::S_IFREG | libc::S_IFDIR => gfid,
        _ => dentry.parent,
    };
    survivor.sync(synced)?;
    Ok(())
}

/// Overwrites the surviving replica's file `existing` in place, so that open handles stay valid.
/// The data comes from the temporary copy `staged_gfid`, the metadata from the fenced replica.
/// Returns `false` if the file is not regular, is too large for one atomic copy, has xattrs, or was
/// also changed on the surviving replica.
pub(super) fn overwrite_in_place(
    source: &dyn HealSource,
    survivor: SurvivorOps<'_>,
    staged_gfid: Gfid,
    existing: &Object,
) -> Result<bool, MergeError> {
    let gfid = existing.gfid.unwrap_or_default();
    let metadata = metadata_with_preallocation(source, gfid)?;
    let object = metadata.object.unwrap_or_default();
    let both_regular =
        [object.mode, existing.mode].map(|mode| mode & libc::S_IFMT) == [libc::S_IFREG; 2];
    if !both_regular || object.size > COPY_RANGE_BYTES_MAX || existing.presence != 0 {
        return Ok(false);
    }
    let copied = match object.size {
        0 => Ok(()),
        size => survivor.copy(staged_gfid, gfid, size),
    };
    let done = copied
        .map_err(MergeError::from)
        .and_then(|()| apply_metadata(survivor, gfid, &metadata))
        .and_then(|()| Ok(survivor.sync(gfid)?));
    match done {
        Err(MergeError::Survivor(FsError::ChangedByBoth)) => Ok(false),
        done => done.map(|()| true),
    }
}

fn metadata_with_preallocation(
    source: &dyn HealSource,
    gfid: Gfid,
) -> Result<HealObjectStep, MergeError> {
    Ok(HealObjectStep {
        reserved: source.preallocated_ranges(gfid)?,
        ..source.heal_object(gfid)?
    })
}

/// Copies the `fallocate` preallocation of the fenced replica's file to the surviving replica's
/// file `existing`, which must have the same content. Does nothing unless the fenced replica's file
/// uses more blocks.
pub(super) fn copy_preallocation(
    source: &dyn HealSource,
    survivor: SurvivorOps<'_>,
    fenced_gfid: Gfid,
    existing: &Object,
) -> Result<(), MergeError> {
    if source.object(fenced_gfid)?.blocks > existing.blocks {
        let gfid = existing.gfid.unwrap_or_default();
        survivor
            .for_resolution()
            .preallocate(gfid, &source.preallocated_ranges(fenced_gfid)?)?;
    }
    Ok(())
}

fn copy_data(
    source: &dyn HealSource,
    survivor: SurvivorOps<'_>,
    source_gfid: Gfid,
    gfid: Gfid,
) -> Result<(), MergeError> {
    let mut at = 0;
    while let Some((offset, len, hole)) = source.next_extent(source_gfid, at)? {
        at = offset + len;
        let mut from = offset;
        while !hole && from < at {
            let mut chunk = Vec::new();
            let wanted = u64::from(CHUNK_BYTES).min(at - from) as u32;
            source.read(source_gfid, from, wanted, &mut chunk)?;
            if chunk.is_empty() {
                break;
            }
            survivor.write(gfid, from, &chunk)?;
            from += chunk.len() as u64;
        }
    }
    Ok(())
}

/// Applies the xattrs, owner, size, preallocated extents, mode and times in `metadata` to the
/// object `gfid` on the surviving replica, in an order in which no step undoes another.
///
/// # Errors
/// Returns the error of the first request that fails.
pub fn apply_metadata(
    survivor: SurvivorOps<'_>,
    gfid: Gfid,
    metadata: &HealObjectStep,
) -> Result<(), MergeError> {
    let object = metadata.object.unwrap_or_default();
    for xattr in &metadata.xattrs {
        survivor.set_xattr(gfid, &xattr.name, &xattr.value)?;
    }
    let regular = object.is_file();
    let symlink = object.is_symlink();
    survivor.setattr(SetAttr {
        gfid: Some(gfid),
        mode: None,
        size: regular.then_some(object.size),
        ..owner(&object)
    })?;
    survivor.preallocate(gfid, &metadata.reserved)?;
    survivor.setattr(SetAttr {
        gfid: Some(gfid),
        mode: (!symlink).then_some(object.mode & 0o7777),
        atime: set_time_to(object.atime),
        mtime: set_time_to(object.mtime),
        ..Default::default()
    })?;
    Ok(())
}

/// Copies the xattrs, owner and mode of the fenced replica's directory `source_gfid` to the
/// directory `gfid` on the surviving replica. If both are the same directory, also removes the
/// xattrs that the fenced replica has removed.
pub(super) fn copy_directory_attributes(
    source: &dyn HealSource,
    survivor: SurvivorOps<'_>,
    source_gfid: Gfid,
    gfid: Gfid,
) -> Result<(), MergeError> {
    let metadata = source.heal_object(source_gfid)?;
    let object = metadata.object.unwrap_or_default();
    if source_gfid == gfid {
        for name in survivor.xattr_names(gfid)?.split(|byte| *byte == 0) {
            if !name.is_empty() && metadata.xattrs.iter().all(|xattr| xattr.name != name) {
                survivor.remove_xattr(gfid, name)?;
            }
        }
    }
    // An xattr that grows may need the space that a later one frees.
    let mut postponed = Vec::new();
    for xattr in &metadata.xattrs {
        match survivor.set_xattr(gfid, &xattr.name, &xattr.value) {
            Err(FsError::NoSpace) => postponed.push(xattr),
            outcome => outcome?,
        }
    }
    for xattr in postponed {
        survivor.set_xattr(gfid, &xattr.name, &xattr.value)?;
    }
    survivor.setattr(SetAttr {
        gfid: Some(gfid),
        ..owner(&object)
    })?;
    survivor.setattr(SetAttr {
        gfid: Some(gfid),
        mode: Some(object.mode & 0o7777),
        ..Default::default()
    })?;
    Ok(())
}

/// Logs the owner, mode and xattr names of the fenced replica's directory `source_gfid`, if they
/// differ from those that the directory `gfid` keeps on the surviving replica.
pub(super) fn report_discarded_attributes(
    source: &dyn HealSource,
    survivor: SurvivorOps<'_>,
    source_gfid: Gfid,
    gfid: Gfid,
) -> Result<(), MergeError> {
    let metadata = source.heal_object(source_gfid)?;
    let ours = metadata.object.unwrap_or_default();
    let Some(theirs) = survivor.getattr(gfid)? else {
        return Ok(());
    };
    let names = survivor.xattr_names(gfid)?;
    let mut is_same = (ours.uid, ours.gid, ours.mode) == (theirs.uid, theirs.gid, theirs.mode)
        && names.iter().filter(|byte| **byte == 0).count() == metadata.xattrs.len();
    for xattr in &metadata.xattrs {
        is_same &= survivor.xattr(gfid, &xattr.name)?.as_ref() == Some(&xattr.value);
    }
    if !is_same {
        let xattrs = metadata.xattrs.iter().map(|xattr| &xattr.name);
        tracing::warn!(
            path = source.path_of(source_gfid),
            uid = ours.uid,
            gid = ours.gid,
            mode = format!("{:o}", ours.mode & 0o7777),
            xattrs = ?xattrs.collect::<Vec<_>>(),
            "split-brain merge: both replicas changed a directory's attributes, and the fenced \
             replica's values (logged here) are discarded; set them again if they are needed"
        );
    }
    Ok(())
}

fn owner(object: &Object) -> SetAttr {
    SetAttr {
        uid: Some(object.uid),
        gid: Some(object.gid),
        ..Default::default()
    }
}

fn set_time_to(time: Option<Time>) -> Option<SetTime> {
    time.map(|time| SetTime {
        when: Some(When::At(time)),
    })
}

/// How the surviving replica's object compares with the fenced replica's.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Comparison {
    /// Identical in type, owner, mode and content.
    Identical,
    /// The survivor's content is a proper prefix of the fenced replica's.
    SurvivorIsPrefix,
    /// The fenced replica's content is a proper prefix of the survivor's.
    FencedIsPrefix,
    /// The objects differ in any other way.
    Different,
}

/// Returns whether the fenced replica's object and the surviving replica's object `existing` have
/// the same type, owner, mode and content. Objects with xattrs never count as identical.
pub(super) fn is_identical(
    source: &dyn HealSource,
    survivor: SurvivorOps<'_>,
    fenced_gfid: Gfid,
    existing: &Object,
) -> Result<bool, MergeError> {
    let sizes_differ = source.object(fenced_gfid)?.size != existing.size;
    Ok(!sizes_differ
        && compare_objects(source, survivor, fenced_gfid, existing)? == Comparison::Identical)
}

/// Compares the fenced replica's object with the surviving replica's object `existing`, and returns
/// whether they are identical, one is a prefix of the other, or they differ. Objects with xattrs
/// always count as different.
pub(super) fn compare_objects(
    source: &dyn HealSource,
    survivor: SurvivorOps<'_>,
    fenced_gfid: Gfid,
    existing: &Object,
) -> Result<Comparison, MergeError> {
    let metadata = source.heal_object(fenced_gfid)?;
    let object = metadata.object.unwrap_or_default();
    let gfid = existing.gfid.unwrap_or_default();
    let is_regular = object.is_file();
    let same_metadata = object.mode == existing.mode
        && (object.uid, object.gid) == (existing.uid, existing.gid)
        && object.rdev == existing.rdev
        && (is_regular || object.size == existing.size)
        && metadata.xattrs.is_empty()
        && existing.presence == 0;
    let both = object.size.min(existing.size);
    let is_same = same_metadata
        && match object.mode & libc::S_IFMT {
            libc::S_IFREG => same_content(source, survivor, fenced_gfid, gfid, both)?,
            libc::S_IFLNK => survivor.read_link(gfid)? == metadata.target,
            _ => true,
        };
    Ok(match object.size.cmp(&existing.size) {
        _ if !is_same => Comparison::Different,
        Ordering::Equal => Comparison::Identical,
        Ordering::Greater => Comparison::SurvivorIsPrefix,
        Ordering::Less => Comparison::FencedIsPrefix,
    })
}

/// Merges an append: copies the bytes of the fenced replica's file `gfid` that lie beyond the end
/// of the surviving replica's file `existing`. Then copies the preallocation and mtime, and syncs.
/// Open handles stay valid. Fails early with ENOSPC if more than 1 MiB must be copied and does not
/// fit.
pub(super) fn append_tail(
    source: &dyn HealSource,
    survivor: SurvivorOps<'_>,
    gfid: Gfid,
    existing: &Object,
) -> Result<(), MergeError> {
    let object = source.object(gfid)?;
    if (object.size - existing.size) / BLOCK_BYTES > SPACE_CHECK_BLOCKS_MIN
        && survivor.free_space()? < object.size - existing.size
    {
        return Err(FsError::NoSpace.into());
    }
    let mut from = existing.size;
    while from < object.size {
        let mut chunk = Vec::new();
        let wanted = u64::from(CHUNK_BYTES).min(object.size - from) as u32;
        source.read(gfid, from, wanted, &mut chunk)?;
        if chunk.is_empty() {
            break;
        }
        survivor.write(gfid, from, &chunk)?;
        from += chunk.len() as u64;
    }
    copy_preallocation(source, survivor, gfid, existing)?;
    let timed = survivor.setattr(SetAttr {
        gfid: Some(gfid),
        mtime: set_time_to(object.mtime),
        ..Default::default()
    });
    match timed {
        // `ChangedByBoth`: a client has written since, so keep its newer mtime.
        Ok(()) | Err(FsError::ChangedByBoth) => Ok(survivor.sync(gfid)?),
        Err(error) => Err(error.into()),
    }
}

fn same_content(
    source: &dyn HealSource,
    survivor: SurvivorOps<'_>,
    fenced_gfid: Gfid,
    existing: Gfid,
    size: u64,
) -> Result<bool, MergeError> {
    let mut at = 0;
    while at < size {
        let mut chunk = Vec::new();
        let wanted = u64::from(CHUNK_BYTES).min(size - at) as u32;
        source.read(fenced_gfid, at, wanted, &mut chunk)?;
        let other = match survivor.read(existing, at, wanted) {
            Ok(other) => other,
            Err(FsError::Stale | FsError::NotFound) => Bytes::new(),
            Err(error) => return Err(error.into()),
        };
        if chunk.is_empty() || chunk[..] != other[..] {
            return Ok(false);
        }
        at += chunk.len() as u64;
    }
    Ok(true)
}
