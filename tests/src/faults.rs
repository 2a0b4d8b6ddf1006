//! The cluster fault suite. Workloads on several mounts record each operation and its result, while
//! a seeded nemesis kills, freezes, restarts and partitions the hosts. A checker then verifies the
//! history.
//!
//! - [`history`] records the operations. [`check`] verifies them; it is pure, and is itself tested
//!   with invalid histories.
//! - [`plan`] derives the fault schedule from the seed.
//! - `nemesis` injects the faults, `workload` runs the workloads, and [`Rig::round`] drives one
//!   round.
//! - With [`Features::Combined`], the volume has write-behind and a quota, `maintenance` scrubs and
//!   drains it, and clients are evicted while they hold locks and open files (`holds`).

pub mod check;
pub mod history;
pub mod plan;

mod clients;
mod counts;
mod holds;
mod maintenance;
mod nemesis;
mod quota;
mod round;
mod stall_watch;
mod summary;
mod workload;

pub use counts::Counts;
pub use round::{Features, Rig, RoundFailed};
pub use summary::Summary;
pub(crate) use workload::holder_process;
