//! Serves peers of release 0.4.0 and older. They sync only files and directories, and create an
//! unnamed file only in the replica set of its directory.

use mortar_common::FsError;

/// Returns whether a sync has failed with `error` because the primary cannot sync a symlink or a
/// special file. The sync then counts as done.
pub(in crate::fs) fn cannot_sync_special_file(error: FsError) -> bool {
    error == FsError::Invalid
}

/// Returns whether `error`, from the create of an unnamed file (O_TMPFILE), means that a peer of
/// release 0.4.0 or older has joined since the directory's attributes were read. The caller must
/// then create the file in the directory's replica set.
pub(in crate::fs) fn cannot_place_unnamed_file(error: FsError) -> bool {
    error == FsError::NotSupported
}
