//! Protects file data from the kernel's writeback and truncation of stale cached state.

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
