//! The rules for the versions directory, `/.split-brain`.
//!
//! A primary knows a conflict only by a local entry of that directory. So the directory, its entries
//! and the files in conflict are all stored in the replica set of the volume's root.

use mortar_common::name::SPLIT_BRAIN_DIR;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Rename, RenameMode};

use crate::plan::context::lookup;
use crate::plan::rename::is_same_entry;
use crate::plan::{Context, PlanError};

/// Fails with EXDEV if `directory` cannot have entries whose objects are in other replica sets.
pub(in crate::plan) fn check_takes_pointers(directory: Gfid) -> Result<(), FsError> {
    match directory == Gfid::SPLIT {
        true => Err(FsError::CrossDevice),
        false => Ok(()),
    }
}

impl Context<'_> {
    /// Fails with EPERM if `op` would rename `/.split-brain`, the directory of conflicting file
    /// versions. Under another name or parent, no merge or scrub could find it or create it again.
    pub(in crate::plan) fn check_versions_dir_stays(&self, op: &Rename) -> Result<(), PlanError> {
        let is_versions_dir = |parent: Option<Gfid>, name: &[u8]| {
            let is_named =
                parent.or(self.previous) == Some(Gfid::ROOT) && name == SPLIT_BRAIN_DIR.as_bytes();
            let found = is_named.then(|| lookup(self.store, Gfid::ROOT, name));
            Ok::<_, PlanError>(
                found.transpose()?.flatten().and_then(|it| it.gfid) == Some(Gfid::SPLIT),
            )
        };
        let moves = is_versions_dir(op.from_parent, &op.from_name)?
            || op.how() == RenameMode::RenameExchange
                && (op.to_gfid == Some(Gfid::SPLIT) || is_versions_dir(op.to_parent, &op.to_name)?);
        // A client renames an entry onto itself to verify it.
        match moves && !is_same_entry(op) {
            true => Err(FsError::NotPermitted.into()),
            false => Ok(()),
        }
    }
}
