//! What a replica needs for the peers and clients of release 0.4.0 or earlier:
//!
//! - Such a peer keeps no checksums, and does not know the request for blocks (`FetchBlocks`).
//! - Such a client cannot fence the holder of a single broken lock.

use mortar_proto::data::KeepAlive;
use mortar_proto::wire::LEVEL_DIGESTS;

/// Returns whether, at the pool level `level`, a replica that returns no blocks may just not know
/// the request. It then counts as one that cannot verify them.
pub(crate) fn may_not_serve_blocks(level: u32) -> bool {
    level < LEVEL_DIGESTS
}

/// Returns whether the client that resumes its session with `alive` can lose a lock only together
/// with that session.
pub(crate) fn loses_locks_only_with_session(alive: &KeepAlive) -> bool {
    alive.fenced.is_none()
}
