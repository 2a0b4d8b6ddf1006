//! Leases, which keep the caches of all mounts coherent.
//!
//! A reply *grants* keys for the [facts](mortar_proto::lease::facts) that it states. The client answers from them while the
//! lease of its session runs. Before a change, the primary *recalls* the affected keys, and waits
//! for each holder's acknowledgement or the end of its lease. Nothing is replicated or stored.
//!
//! | rule | the failure that it prevents |
//! |---|---|
//! | A lease runs from the sending of the request. | A delayed reply outlives the primary's wait. |
//! | Every reply repeats the recalls that the client has not seen. | A renewal revives a recalled key. |
//! | A grant is void if a later recall arrived first. | A delayed reply restores the old value. |
//! | A session's own changes are recalled too, without a wait. | An abandoned request changes a cached key. |
//! | The kernel caches for no longer than the lease. | The kernel of a stopped client keeps answering. |
//!
//! This module has no threads or I/O, and takes the time as an argument. The primary's side is
//! `brickd/namespace/src/lease_table.rs`.

mod backup_reads;
mod cache;
mod directory;
mod kernel;
mod local_opens;
mod overlay;

pub use backup_reads::{BackupReads, DataChange, ReadPermit};
pub use cache::{DirTimes, KeyTenure, LeaseCache, Ticket};
pub use kernel::{KernelAction, KernelDentry, KernelTask, KernelView};
pub use local_opens::{LocalOpenId, LocalOpens, OpenFilter};
pub use overlay::{Overlay, Pending};
