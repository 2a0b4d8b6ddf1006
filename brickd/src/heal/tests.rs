//! Tests of healing between two bricks, mostly in memory.

mod bricks;
mod bytes;
mod changes;
pub(crate) mod double;
mod every_change;
mod kinds;
mod marks;
mod model;
mod rig;
mod room;
mod scenarios;
pub(crate) mod tree;
