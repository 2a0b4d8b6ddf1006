//! A replica's state about clients: their connections, and the sessions, opens, locks and reply
//! cache in [`memory`], which are identical on every replica.

pub mod connections;
pub mod lost_names;
pub mod memory;
pub mod page_caches;
pub mod table;
pub mod usage;
