//! Resolves the conflict of a file with several hard links in favor of a saved version.
//!
//! A rename of the version would replace one name only, and leave the rejected content under the
//! others. So the version is copied into the file, which returns EIO until the version is removed.

use bytes::Bytes;
use mortar_common::destruction::Site;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{HealObjectStep, Object, SetAttr, Xattr};

use super::merge::MergeError;
use super::stage::{CHUNK_BYTES, apply_metadata};
use super::survivor::SurvivorOps;
use super::version::PATH_XATTR;

/// Marks a version whose copy has begun. The file is then incomplete, so no other choice is possible.
const CHOSEN_XATTR: &[u8] = b"trusted.split-brain.chosen";

/// Returns whether `version`, a saved version of a file in split-brain conflict, has the xattr that
/// identifies it as the administrator's choice. If so, an earlier attempt to resolve the conflict
/// has begun to copy this version over the file.
pub(super) fn is_chosen(survivor: SurvivorOps<'_>, version: &Object) -> Result<bool, FsError> {
    let mark = survivor.xattr(version.gfid.unwrap_or_default(), CHOSEN_XATTR)?;
    Ok(mark.is_some())
}

/// Resolves a split-brain conflict in place: durably overwrites the content and attributes of
/// `file` with those of `version`, a conflicting copy saved in `/.split-brain`. Idempotent.
pub(super) fn overwrite(
    survivor: SurvivorOps<'_>,
    file: Gfid,
    version: &Object,
) -> Result<(), FsError> {
    let source = version.gfid.unwrap_or_default();
    survivor.set_xattr(source, CHOSEN_XATTR, &Bytes::new())?;
    survivor.sync(source)?;
    Site::LinkedConflict.confirm(is_chosen(survivor, version)?, file)?;
    survivor.setattr(SetAttr {
        gfid: Some(file),
        size: Some(0),
        ..SetAttr::default()
    })?;
    for offset in (0..version.size).step_by(CHUNK_BYTES as usize) {
        let chunk = survivor.read(source, offset, CHUNK_BYTES)?;
        if chunk.iter().any(|byte| *byte != 0) {
            survivor.write(file, offset, &chunk)?;
        }
    }
    for name in xattr_names(survivor, file)? {
        survivor.remove_xattr(file, &name)?;
    }
    let mut metadata = HealObjectStep {
        object: Some(*version),
        ..HealObjectStep::default()
    };
    for name in xattr_names(survivor, source)? {
        let value = survivor.xattr(source, &name)?;
        metadata
            .xattrs
            .extend(value.map(|value| Xattr { name, value }));
    }
    apply_metadata(survivor, file, &metadata).map_err(|error| match error {
        MergeError::Survivor(error) => error,
        MergeError::LocalBrick(_) | MergeError::Contended(_) => FsError::Io,
    })?;
    survivor.sync(file)
}

/// Returns the xattr names of `gfid` on the surviving replica. Omits the two that Mortar sets on a
/// saved split-brain version: its original path and the marker of the administrator's choice.
fn xattr_names(survivor: SurvivorOps<'_>, gfid: Gfid) -> Result<Vec<Bytes>, FsError> {
    let list = survivor.xattr_names(gfid)?;
    let names = list.split(|byte| *byte == 0);
    let names = names.filter(|it| !it.is_empty() && ![PATH_XATTR, CHOSEN_XATTR].contains(it));
    Ok(names.map(Bytes::copy_from_slice).collect())
}
