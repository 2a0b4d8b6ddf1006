//! Tests of healing between two bricks, mostly in memory.

mod changes;
mod dirty_ranges;
mod dirty_records;
mod disk_rig;
mod every_change;
mod generators;
mod low_space;
pub(crate) mod mem_brick;
mod model;
mod rig;
mod scenarios;
pub(crate) mod tree;
