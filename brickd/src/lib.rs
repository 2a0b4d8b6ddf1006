//! Mortar's storage server. It assembles the crates beside this one: see `ARCHITECTURE.md`.
//!
//! [`daemon`] starts the process and accepts connections. `host` runs this host's bricks.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod daemon;
mod host;
