//! The control plane: the pool's registry, its keys, the admin commands and the status page. It
//! reaches bricks only through [`registry::LocalBricks`].

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod admin;
pub mod admin_adapters;
pub mod auth;
pub mod history;
pub mod registry;
pub mod security;
mod volume_tree;
pub mod web;

pub use volume_tree::claims::CLAIM_XATTR;
