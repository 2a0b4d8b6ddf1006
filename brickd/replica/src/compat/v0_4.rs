//! What a replica needs for the clients of release 0.4.0 or earlier. Such a client cannot fence
//! the holder of a single broken lock.

use mortar_proto::data::KeepAlive;

/// Returns whether the keepalive `alive` comes from an older client, which cannot handle the loss
/// of a single file lock. Such a client can lose a lock only together with its whole session.
pub(crate) fn loses_locks_only_with_session(alive: &KeepAlive) -> bool {
    alive.fenced.is_none()
}
