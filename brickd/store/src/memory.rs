//! An in-memory brick for the tests of the planner and of heal. The server does not use it.

pub mod mem_brick;
pub mod tree;
