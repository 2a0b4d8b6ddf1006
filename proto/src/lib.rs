//! Mortar's wire protocol: the messages of the control and data planes, and the data plane's
//! framing.
//!
//! The messages also serve as the domain types; no other crate duplicates them.

mod client;
pub mod delegation;
pub mod frame;
mod geo;
mod inventory;
mod latency;
pub mod layout;
pub mod lease;
mod limits;
mod listing;
pub mod locator;
mod op_class;
mod op_target;
mod ordered_ref;
pub mod quota;
mod rebalance;
mod restore_jobs;
pub mod restore_marks;
mod results;
pub mod security;
pub mod service_locks;
pub mod snapshots;
pub mod wire;

pub use client::Client;
pub use handshake::Program;
pub use op_class::OpClass;
pub use op_target::{cached_dentry_target, routing_target};
pub use ordered_ref::OrderedRef;

/// The kind of sender of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Requester {
    /// An ordinary client.
    #[default]
    Client,
    /// Another replica set of the volume, which may access objects that are hidden from clients.
    ReplicaSet,
    /// A restore or clone with this token. It has the rights of a replica set.
    Job(u64),
}

/// A request of a host to the primary of a replica set.
pub struct SetCall<'a> {
    /// The id of the volume.
    pub volume: mortar_common::VolumeId,
    /// The name of the volume.
    pub volume_name: &'a str,
    /// The replica set that is asked.
    pub set: mortar_common::placement::SetIndex,
    /// The operation to execute.
    pub op: data::Op,
    /// The data of a write.
    pub payload: &'a [u8],
    /// The token of the restore, clone or round of geo-replication that sends it.
    pub job_token: Option<u64>,
    /// How long to wait for the reply.
    pub timeout: std::time::Duration,
}

/// Handshake messages shared by both planes.
#[allow(missing_docs)] // Documented in proto/ids.proto.
mod handshake {
    tonic::include_proto!("mortar");
}

/// The data plane: requests, replies, ordered changes, links between peers.
#[allow(missing_docs)] // Generated from proto/data.proto and documented there.
pub mod data {
    tonic::include_proto!("mortar.data");
}

/// The registry's state and the commands that change it.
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

/// The state that outlives the client process of a mount.
#[allow(missing_docs)] // Documented in proto/mount.proto.
pub mod mount {
    tonic::include_proto!("mortar.mount");
}

/// The interface to Kubernetes.
#[allow(missing_docs)] // Documented in proto/csi.proto.
pub mod csi {
    tonic::include_proto!("csi.v1");
}

/// The encoded `FileDescriptorSet` of the messages and services on brickd's port.
pub const DESCRIPTORS: &[u8] = tonic::include_file_descriptor_set!("descriptors");

/// The mount point reported by sessions that one replica set opens with another.
pub const INTER_SET_MOUNT_POINT: &str = "replica sets";

/// The number of slots per session, which limits its changes in flight. Bricks cache the last reply
/// of each slot. A change in a higher slot is rejected, because its duplicates could not be
/// detected.
pub const SLOTS_PER_SESSION: u32 = 1024;

/// Maximum number of bricks in one replica set, with the outgoing ones.
pub const MEMBERS_MAX: usize = 6;

/// Maximum number of extents in an `Update`.
pub const UPDATE_EXTENTS_MAX: usize = 64;
/// Maximum number of bytes in an `Update`.
pub const UPDATE_BYTES_MAX: usize = 1 << 20;
