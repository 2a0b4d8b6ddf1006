//! What every client of a volume needs, whether it is a mount or a host that merges two copies.
//!
//! [`session`] sends requests to the primary, again and under the same number until they are
//! answered, over a [`connection`]; a [`router`] has one with each replica set; [`view`] follows the registry and says where the bricks are.

pub mod connection;
mod home;
pub mod router;
pub mod session;
pub mod view;

pub use home::{addressed_to, reached_by_name};
