//! The rules for the versions directory, `/.split-brain`.
//!
//! A primary knows a conflict only by a local entry of that directory. So the directory, its entries
//! and the files in conflict are all stored in the replica set of the volume's root.

use mortar_common::{FsError, Gfid};

/// Fails with EXDEV if `directory` cannot have entries whose objects are in other replica sets.
pub(super) fn check_takes_pointers(directory: Gfid) -> Result<(), FsError> {
    match directory == Gfid::SPLIT {
        true => Err(FsError::CrossDevice),
        false => Ok(()),
    }
}
