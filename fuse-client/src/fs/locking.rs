//! File locks, their release on close, and fencing after their loss.

pub(super) mod failed_unlocks;
pub(super) mod lock;
pub(super) mod lock_fence;
pub(super) mod pending_releases;
