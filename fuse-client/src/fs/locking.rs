//! File locks, their release on close, and fencing after the loss of a file lock or a service lock.

pub(super) mod buffer_writers;
pub(super) mod failed_unlocks;
pub(super) mod lock;
pub(super) mod lock_fence;
mod lost_mappings;
pub(super) mod pending_releases;
mod processes;
pub(super) mod service_locks;
pub(super) mod takeovers;
