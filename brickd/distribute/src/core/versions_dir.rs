//! Clears the versions directory, `/.split-brain`, out of a replica set that gives up the root.
//!
//! The directory never migrates: its entries must be in the same set as the files in conflict.

use brickd_store::brick::BrickError;
use mortar_common::Gfid;
use mortar_proto::data::RmDir;
use mortar_proto::data::op::Op as OpKind;

use super::migration::SkipReason;
use super::op;
use super::operation::execute_internal;
use crate::Distributor;

/// Removes `.split-brain`, the directory of conflicting file versions, if it is an entry of
/// `directory`, which is about to migrate. Fails if it is not empty, so emptying a replica set
/// waits until every conflict is resolved.
pub(super) fn remove_from(set: &Distributor, directory: Gfid) -> Result<(), SkipReason> {
    let store = set.store();
    // It may be in any directory, because older releases let users move it out of the root.
    match store.parent_of_dir(Gfid::SPLIT) {
        Ok(parent) if parent == directory => {}
        Ok(_) | Err(BrickError::Refused { .. }) => return Ok(()),
        Err(failure) => return Err(failure.into()),
    }
    if !store.is_empty_dir(Gfid::SPLIT)? {
        return Err(SkipReason::Versions);
    }
    let rmdir = op(OpKind::Rmdir(RmDir {
        parent: Some(directory),
        name: store.name_of_dir(Gfid::SPLIT)?,
        gfid: Some(Gfid::SPLIT),
    }));
    Ok(execute_internal(set, &rmdir)??)
}
