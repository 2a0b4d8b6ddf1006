//! Keeps both versions of a file whose replicas differ, so that the administrator can choose.

#[cfg(test)]
mod tests;

use brickd_repair::split_brain::stage::apply_metadata;
use brickd_repair::split_brain::survivor::{Dentry, SurvivorOps};
use brickd_repair::split_brain::version::Version;
use bytes::Bytes;
use mortar_common::ids::GfidGenerator;
use mortar_common::placement::{Layout, SetIndex, name_slot};
use mortar_common::{BrickId, FsError, Gfid};
use mortar_proto::data::{Object, RenameMode};
use tracing::info;

use super::{DataMismatch, ScrubError, Scrubber};

/// Index of the replica whose version is saved. The scrub compares only that replica and the
/// primary.
const OTHER_REPLICA: usize = 1;
/// Bytes copied per request when saving a version.
const CHUNK_BYTES: u64 = 512 << 10;
/// Maximum number of attempts to copy a file that changes during the copy.
const ATTEMPTS_MAX: u32 = 5;

/// Saves the backup replica's version of a file under `/.split-brain`, after a scrub found that it
/// differs from the primary's. This marks the file as in conflict. Does nothing if that version is
/// already saved. Fails if space is short, and tries to remove a partial copy after an error.
pub fn save_backup_version(
    scrubber: &Scrubber<'_>,
    ops: SurvivorOps<'_>,
    differing: &DataMismatch,
    layout: &Layout,
) -> Result<(), ScrubError> {
    let gfid = differing.gfid;
    // Nobody could choose between two copies of a snapshot's file.
    if gfid.is_pointer() {
        return Err(ScrubError::NoVersions);
    }
    // The snapshots would keep the primary's version, whichever the administrator chooses.
    for range in &differing.ranges {
        let part = brickd_snapshots::Part::Suspect(range.clone());
        scrubber
            .replica()
            .snapshots()
            .run_rounds(None, |it, cursor| {
                it.save(gfid, &part, part.reserve(), cursor)
            })
            .map_err(|_| ScrubError::NoVersions)?;
    }
    let brick = scrubber.others().first().copied().unwrap_or(BrickId(0));
    let version = Version {
        survivor: gfid,
        brick,
        other: gfid,
    };
    let dentry = Dentry::in_versions_dir(version.name());
    let temp_dentry = Dentry::in_versions_dir(version.temp_name());
    if ops.lookup(&dentry)?.is_some() {
        return Ok(()); // Already saved by an interrupted scrub.
    }
    // Check before writing: a version that does not fit would use up the space that clients need.
    scrubber.check_free_space(OTHER_REPLICA, gfid)?;
    ops.ensure_versions_dir()?;
    let copied = copy_version(scrubber, ops, gfid, (&dentry, &temp_dentry), layout);
    if copied.is_err()
        && let Err(error) = discard_partial_version(ops, &temp_dentry)
    {
        info!(%gfid, %error, "scrub: cannot clean up /.split-brain after a failed copy of a conflicting file \
             version; a partial copy may remain until the next scrub");
    }
    copied
}

fn copy_version(
    scrubber: &Scrubber<'_>,
    ops: SurvivorOps<'_>,
    gfid: Gfid,
    (dentry, temp_dentry): (&Dentry, &Dentry),
    layout: &Layout,
) -> Result<(), ScrubError> {
    let store = scrubber.replica().store();
    for _ in 0..ATTEMPTS_MAX {
        unlink_if_exists(ops, temp_dentry)?;
        let whole = store.heal_object(gfid)?;
        let object = whole.object.unwrap_or_default();
        let target = new_gfid_for(temp_dentry, layout);
        ops.create(temp_dentry, target, &object, &Bytes::new())?;
        copy_version_data(scrubber, ops, &object, target)?;
        apply_metadata(ops, target, &whole)?;
        let path = store.path_of(gfid).unwrap_or_default();
        ops.record_path(target, path)?;
        ops.sync(target)?;
        ops.rename(temp_dentry, target, dentry, RenameMode::RenameNoreplace)?;
        ops.sync(Gfid::SPLIT)?;
        let now = store.object(gfid)?;
        if (now.data_counter, now.size) == (object.data_counter, object.size) {
            return Ok(());
        }
        // The file changed during the copy, so the saved version is stale.
        ops.unlink(dentry, target)?;
    }
    Err(FsError::Again.into())
}

/// Copies the backup replica's data of the file `object` into the new file `target`, skipping
/// holes.
fn copy_version_data(
    scrubber: &Scrubber<'_>,
    ops: SurvivorOps<'_>,
    object: &Object,
    target: Gfid,
) -> Result<(), ScrubError> {
    let gfid = object.gfid.unwrap_or_default();
    let mut at = 0;
    while at < object.size {
        let start = scrubber.seek_data(OTHER_REPLICA, gfid, at)?;
        if start >= object.size {
            break;
        }
        let chunk = start..(start + CHUNK_BYTES).min(object.size);
        let bytes = scrubber.read(OTHER_REPLICA, gfid, &chunk)?;
        if !bytes.is_empty() {
            ops.write(target, start, &bytes)?;
        }
        at = chunk.end;
    }
    Ok(())
}

fn discard_partial_version(ops: SurvivorOps<'_>, temp_dentry: &Dentry) -> Result<(), FsError> {
    unlink_if_exists(ops, temp_dentry)?;
    ops.remove_versions_dir_if_empty()
}

fn unlink_if_exists(ops: SurvivorOps<'_>, temp_dentry: &Dentry) -> Result<(), FsError> {
    match ops.lookup(temp_dentry)?.and_then(|left| left.gfid) {
        Some(left) => ops.unlink(temp_dentry, left),
        None => Ok(()),
    }
}

/// Generates the gfid for a conflict copy that will be created as `dentry`. The gfid is chosen so
/// that `layout` places the copy in the same replica set as the directory of conflict copies.
fn new_gfid_for(dentry: &Dentry, layout: &Layout) -> Gfid {
    let gfids = GfidGenerator::default();
    match layout.home_of(Gfid::SPLIT) {
        // This also holds in a volume of one set, and whatever the clocks and the layouts are.
        SetIndex(0) => gfids.generate(name_slot(dentry.parent, &dentry.name)),
        home => gfids.generate_in(layout, layout.slot_of(Gfid::SPLIT, home)),
    }
}
