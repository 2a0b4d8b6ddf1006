//! The file system's semantics in one replica set, without threads, clocks or other replicas.
//!
//! [`plan`] turns a client operation into a change. [`keys`] says which changes must stay in order.
//! [`session_state`] and [`lease_table`] record what clients hold and cache.

pub mod keys;
pub mod lease_table;
mod origin;
pub mod plan;
pub mod session_state;
pub mod write_tracker;

pub use origin::Origin;
