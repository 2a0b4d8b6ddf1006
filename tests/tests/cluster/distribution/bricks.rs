//! Online brick changes under load: replacing, adding and removing bricks, and rebalancing.

mod concurrent_commands;
mod large_directory;
mod large_files;
mod open_files;
mod rebalance;
mod rebuild;
mod replace;
mod replica_count;
mod round_trip;
mod shrink;
mod small_files;
mod verifying_workload;
mod writer;
