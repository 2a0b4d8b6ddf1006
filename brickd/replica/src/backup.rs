//! The backup role: applies the primary's changes in order and acknowledges them.

mod apply_pool;
pub(crate) mod follow;
mod standby;
