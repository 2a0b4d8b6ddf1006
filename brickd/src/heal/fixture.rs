//! An in-memory brick for unit tests and for `brickd/tests/heal_simulator`.

#![allow(dead_code, reason = "some methods are used only by the simulator")]

pub mod mem_brick;
pub mod tree;
