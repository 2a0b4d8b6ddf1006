//! Types and helpers shared by all of Mortar: ids, placement, names, errors, logging, and
//! process-level host settings.
//!
//! This crate accesses neither the network nor bricks. It reads a clock only in [`ids::GfidGenerator`],
//! [`busy_poll`] and [`cpu_latency`].

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod backoff;
pub mod busy_poll;
pub mod cancellation;
pub mod cpu_latency;
pub mod destruction;
pub mod directory_move;
pub mod errors;
pub mod events;
mod fingerprint;
pub mod history;
pub mod ids;
pub mod labels;
pub mod latency;
pub mod link_dir;
pub mod logging;
pub mod migration;
pub mod name;
pub mod nss;
pub mod placement;
pub mod pointer;
pub mod private;
pub mod values;

pub use backoff::Backoff;
pub use cancellation::StillWanted;
pub use cpu_latency::CpuLatency;
pub use errors::FsError;
pub use fingerprint::Fingerprint;
pub use ids::{BrickId, Gfid, Incarnation, PeerId, PoolId, ProjectId, SessionId, VolumeId};
pub use pointer::Pointer;
