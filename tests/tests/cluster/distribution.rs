//! Volumes of several replica sets: placement, cross-set operations, rebalance and brick changes.

mod bricks;
mod clock_skew;
mod conflicts;
mod cross_set;
mod fixture;
mod hidden_directories;
mod interrupted_migrations;
mod interrupted_renames;
mod lost_set;
mod operation_cost;
mod placement;
mod removed_set;
mod restored_set;
mod salvage;
mod set_down;
mod workload_cost;
