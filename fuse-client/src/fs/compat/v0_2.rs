//! Serves bricks of release 0.2.0 and older. They do not hide the unfinished copy of a migrating
//! file, and cannot search for the object of an NFS file handle.

use mortar_client::router::Router;
use mortar_client::session::open_state::OpenAtTarget;
use mortar_common::FsError;
use mortar_proto::data::Object;

/// The mode that a copy has until its migration completes.
const UNFINISHED_COPY_MODE: u32 = libc::S_IFREG | libc::S_ISVTX;

/// Returns whether `object` is only the unfinished copy of a migrating file, which bricks of
/// release 0.2.0 and older do not hide. `open` says whether this mount has the file open in the
/// replica set that reported it. Always `false` once the volume migrates directories, because no
/// such brick is left then.
pub(in crate::fs) fn is_unfinished_copy(
    router: &Router,
    object: &Object,
    open: OpenAtTarget,
) -> bool {
    object.mode == UNFINISHED_COPY_MODE
        && open == OpenAtTarget::No
        && !router.layout().is_some_and(|it| it.moves_directories())
}

/// Returns whether `error`, from a search for an object, means that the brick runs an older release
/// that does not support searches. The object then counts as not found.
pub(in crate::fs) fn cannot_search(error: FsError) -> bool {
    error == FsError::Invalid
}
