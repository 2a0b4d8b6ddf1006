//! End-to-end tests on real processes and mounts, one module per subject.
//!
//! In this binary, `#[test]` registers a test with [`tests::runner`], whose documentation lists the
//! attribute's options.

#![allow(
    unexpected_cfgs,
    reason = "inventory names targets that rustc 1.95 lacks"
)]

#[macro_use]
extern crate test_macros;

mod admin;
mod applications;
mod coherence;
mod csi;
mod disks;
mod distribution;
mod failover;
mod fault_suite;
mod geo;
mod harness;
mod heal;
mod manual;
mod mount;
mod packaging;
mod posix;
mod quota;
mod security;
mod snapshots;
mod two_peers;

fn main() -> std::process::ExitCode {
    tests::runner::main()
}
