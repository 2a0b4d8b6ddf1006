//! Volumes of several replica sets: placement, cross-set operations, rebalance and brick changes.

mod bricks;
mod clocks;
mod forwarding;
mod habits;
mod hidden_names;
mod late_renames;
mod lost_set;
mod placement;
mod quarantine;
mod set_down;
mod sets_cost;
mod several_sets;
mod two_sets;
