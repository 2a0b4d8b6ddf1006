//! The backup role: applies the primary's changes in order and acknowledges them, and serves nearby
//! readers.

mod apply_pool;
pub(crate) mod follow;
mod reads;
mod standby;
