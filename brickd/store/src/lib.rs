//! The storage of one replica. It knows nothing of peers, sessions or the network.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod brick;
#[allow(missing_docs, clippy::new_without_default)]
pub mod memory;
pub mod steps;
pub mod xattr_size;
