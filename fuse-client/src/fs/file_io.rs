//! Open handles and the operations on file data.

pub(super) mod data_losses;
pub(super) mod deferred_release;
mod fsync;
pub(super) mod handle_record;
pub(super) mod handles;
pub(super) mod open;
pub(super) mod range_ops;
pub(super) mod read_write;
pub(super) mod small_files;
pub(super) mod write_behind;
