//! The backup role: applies the primary's changes in order and acknowledges them.

pub mod apply_pool;
pub mod follow;
