//! The code that serves only the peers and clients of earlier releases. Each module is named after
//! the newest release that needs it.
//!
//! None of it reads stored state, so a module can go once its release may no longer share a pool
//! with this one. A check of the pool level that merely holds back a new feature stays with that
//! feature.

pub(crate) mod v0_1;
pub(crate) mod v0_2;
pub(crate) mod v0_4;
