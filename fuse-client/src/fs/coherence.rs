//! Cached listings, kernel cache invalidation, and recovery from stale dentries.

pub(super) mod dentry_revalidation;
pub(super) mod estale_retries;
pub mod invalidations;
pub(super) mod listing_cache;
pub(super) mod moved_dirs;
pub(super) mod path_retries;
pub(super) mod removed_dirs;
