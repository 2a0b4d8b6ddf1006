//! Mortar's FUSE client, `mount.mortar`.
//!
//! [`kernel`] turns each FUSE request into a call to [`fs`], which sends it to the primary through
//! a `common/client` session and stores the results in [`cache`]. [`mount`] handles startup and
//! shutdown.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod cache;
pub mod fs;
mod fusermount;
pub mod keeper;
pub mod kernel;
pub mod mount;
pub mod mounts;
mod namespace;
pub mod options;
