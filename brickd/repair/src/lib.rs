//! Compares and repairs replicas. Each algorithm reaches other replicas through a port that its caller
//! provides.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

// A test fixture is also compiled into another crate.
#[cfg(test)]
extern crate self as brickd_repair;

pub mod check;
pub mod heal;
pub mod split_brain;
