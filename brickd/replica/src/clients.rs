//! A replica's state about clients: their connections, and the sessions, opens, locks and reply
//! cache in [`session_state`], which are identical on every replica.

pub(crate) mod connections;
pub mod heartbeats;
pub mod invalidated_dentries;
pub(crate) mod page_caches;
pub mod privilege;
pub(crate) mod state_transfer;
pub(crate) mod usage;
