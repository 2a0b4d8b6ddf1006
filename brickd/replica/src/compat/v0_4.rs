//! What a replica needs for the clients of release 0.4.0 or earlier. Such a client cannot fence
//! the holder of a single broken lock.

use mortar_proto::data::KeepAlive;

/// Returns whether the client that resumes its session with `alive` can lose a lock only together
/// with that session.
pub(crate) fn loses_locks_only_with_session(alive: &KeepAlive) -> bool {
    alive.fenced.is_none()
}
