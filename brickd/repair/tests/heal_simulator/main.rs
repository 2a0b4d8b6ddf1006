//! Heals one brick from another, mostly in memory, under random changes and target failures.

mod changes;
mod dirty_ranges;
mod dirty_records;
mod disk_rig;
mod every_change;
mod generators;
mod low_space;
#[path = "../../src/heal/fixture/mem_brick.rs"]
#[allow(dead_code, reason = "shared with the unit tests")]
mod mem_brick;
mod model;
mod rig;
mod scenarios;
#[path = "../../src/heal/fixture/tree.rs"]
mod tree;

// The shared files refer to `crate::brick`.
use brickd::brick;
