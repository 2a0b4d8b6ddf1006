//! Client library shared by FUSE mounts and by hosts that merge two replicas after a split-brain.
//!
//! A [`session`] sends requests to the primary over a [`connection`] and retries them under the
//! same sequence number until it gets a reply. A [`router`] holds one session per replica set.
//! [`view`] watches the registry and provides the addresses of the bricks. A mount caches replies
//! under a [`lease`].

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod connection;
pub mod lease;
pub mod records;
pub mod router;
pub mod session;
pub mod view;
