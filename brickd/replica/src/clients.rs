//! A replica's state about clients: their connections, and the sessions, opens, locks and reply
//! cache in [`session_state`], which are identical on every replica.

pub mod connections;
pub mod heartbeats;
pub mod invalidated_dentries;
pub mod lease_table;
pub mod page_caches;
pub mod privilege;
pub mod session_state;
pub mod state_transfer;
pub mod usage;
