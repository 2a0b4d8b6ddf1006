//! The administration of a pool: its commands, its keys, the status page and the metrics. It reaches
//! bricks only through [`brickd_registry::LocalBricks`].

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod adapters;
pub mod commands;
pub mod security;
pub mod web;
