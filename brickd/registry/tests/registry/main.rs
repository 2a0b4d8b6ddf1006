//! Several registries in one process, over gRPC on loopback ports.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod addresses;
mod faults;
mod fixture;
mod levels;
mod members;
mod recovered;
mod wiped;

use fixture::{Host, create, kill_all, leader, option, pool, slow, wait, wait_for_convergence};
