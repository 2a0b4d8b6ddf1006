//! Leases, cached listings, kernel cache invalidation, and recovery from stale dentries.

pub(super) mod dentry_revalidation;
pub mod invalidations;
pub(super) mod kernel_timeouts;
pub(super) mod leased_reads;
pub(super) mod listing_cache;
pub(super) mod moved_dirs;
pub mod recalls;
pub(super) mod removed_dirs;
pub(super) mod syscall_retries;
