//! Protects file data from the kernel's writeback and truncation of stale cached state.
//!
//! [`CachedPages`] tells whether the kernel's pages and size of a file are outdated, and
//! [`PageRefresher`] updates them. The state of each open file is in its handles.

mod direct_mapping;
pub(super) mod eof_zero_ranges;
pub(super) mod failed_direct_write;
mod foreign_writes;
pub(super) mod last_page;
pub(super) mod own_appends;
pub(super) mod range_changes;
pub(super) mod range_set;
pub(super) mod reader_progress;
pub(super) mod size_growth;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use super::Fs;

/// What the kernel's page cache supports, as negotiated when the volume is mounted.
#[derive(Debug, Default)]
pub(super) struct PageCacheSupport {
    /// Whether a file that is open for direct I/O can be mapped.
    can_map_direct_files: AtomicBool,
}

/// Tracks what the kernel's page cache holds of each file, and which size the kernel may be told.
#[derive(Clone, Copy)]
pub struct CachedPages<'a> {
    fs: &'a Fs,
}

impl Fs {
    /// Returns the accessor for what the client knows about the kernel's page cache.
    pub fn cached_pages(&self) -> CachedPages<'_> {
        CachedPages { fs: self }
    }
}

/// Drops the kernel's outdated pages of a file, and then raises the kernel's size of it. It holds
/// an `Arc`, because the work completes on the invalidation thread.
#[derive(Clone, Copy)]
pub(crate) struct PageRefresher<'a> {
    fs: &'a Arc<Fs>,
}

impl Fs {
    /// Returns the interface that updates the kernel's pages and file sizes.
    pub(crate) fn page_refresher(self: &Arc<Self>) -> PageRefresher<'_> {
        PageRefresher { fs: self }
    }
}
