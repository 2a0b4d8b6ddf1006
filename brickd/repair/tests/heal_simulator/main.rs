//! Heals one brick from another, mostly in memory, under random changes and target failures.

mod changes;
mod dirty_ranges;
mod dirty_records;
mod disk_rig;
mod every_change;
mod generators;
mod low_space;
mod model;
mod rig;
mod scenarios;
