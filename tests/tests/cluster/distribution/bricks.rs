//! Online brick changes under load: replacing, adding and removing bricks, and rebalancing.

mod big_folder;
mod copies;
mod grow_and_shrink;
mod names;
mod open_files;
mod rebalance;
mod replace;
mod sets;
mod shrink;
mod to_and_fro;
mod two_commands;
mod writer;
