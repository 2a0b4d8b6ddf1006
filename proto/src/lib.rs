//! Mortar's wire: the messages of both planes and the frames of the data plane.
//!
//! The messages are the domain types too: no other crate holds a second copy of one.

pub mod frame;
mod latency;
pub mod layout;
mod results;
pub mod wire;

pub use greeting::Program;

/// What greetings of both planes share.
#[allow(missing_docs)] // Documented in proto/ids.proto.
mod greeting {
    tonic::include_proto!("mortar");
}

/// The data plane: requests, replies, ordered changes, links between peers.
#[allow(missing_docs)] // Documented in proto/data.proto, from which this is made.
pub mod data {
    tonic::include_proto!("mortar.data");
}

/// The registry's state and the changes to it.
#[allow(missing_docs)] // Documented in proto/registry.proto.
#[allow(clippy::large_enum_variant)] // Commands are rare, and never copied in bulk.
pub mod registry {
    tonic::include_proto!("mortar.registry");
}

/// The control plane's services.
#[allow(missing_docs)] // Documented in proto/control.proto.
pub mod control {
    tonic::include_proto!("mortar.control");
}

/// What a session gives as its mount point by which the replica sets of a volume ask one another.
pub const OF_REPLICA_SETS: &str = "replica sets";

/// Slots of a session: changes it can have under way at a time. Bricks keep the last result of each;
/// a change in a slot beyond them is refused, since nothing would tell that it came twice.
pub const SLOTS_PER_SESSION: u32 = 1024;
