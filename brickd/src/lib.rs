//! Mortar's storage server.
//!
//! Layers, lowest first: [`steps`] (the effect of each kind of change), [`brick`] (one directory on
//! one disk), [`heal`], [`check`], [`replica`] (ordering, sessions, failover), [`split`]
//! (split-brain merge), [`distribute`] (operations between replica sets), [`link`] (peer messaging
//! and failure detection), [`auth`] (callers' identities),
//! [`registry`] (the pool's peers and volumes), [`options`] (volume
//! options), [`host`] (all bricks on this host), [`admin`] (commands),
//! [`security`] (the commands for TLS).

pub mod admin;
pub mod auth;
pub mod brick;
pub mod check;
pub mod daemon;
pub mod distribute;
pub mod heal;
pub mod host;
pub mod link;
pub mod options;
pub mod registry;
pub mod replica;
pub mod salvage;
pub mod security;
pub mod split;
pub mod steps;
pub mod web;
mod workers;
mod xattr_size;
