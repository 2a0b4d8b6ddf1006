//! The interface through which peers and admin commands reach this host's bricks.

use std::net::IpAddr;

use mortar_proto::control::{
    BrickState, CheckPage, CheckRequest, LocalDiskReply, LocalDiskRequest, PrepareBrickReply,
    PrepareBrickRequest, RootNames, RootNamesRequest, SessionsReply, SessionsRequest,
    VolumeHealReply, VolumeHealRequest,
};
use mortar_proto::{SetCall, data};

/// Statistics returned by [`LocalBricks::refused_connections`].
#[derive(Clone, Copy, Default)]
pub struct RefusedConnections {
    /// Connections refused since the process started.
    pub total: u64,
    /// Whether a connection was refused in the last minute.
    pub is_recent: bool,
}

/// Control-plane operations on this host's bricks. Calls may block on disk I/O, so make them from a
/// thread that is allowed to block.
pub trait LocalBricks: Send + Sync {
    /// Returns the state of this host's bricks of `volume`, or of all volumes if `volume` is empty.
    fn states(&self, volume: &str) -> Vec<BrickState>;
    /// Returns statistics on connections that this host refused for lack of resources. Does not
    /// block.
    fn refused_connections(&self) -> RefusedConnections {
        RefusedConnections::default()
    }
    /// Executes one step of provisioning a brick directory, such as validating it, initializing it
    /// or reverting the initialization.
    fn prepare(&self, request: &PrepareBrickRequest) -> PrepareBrickReply;
    /// Reports on this host's disks, marks one, or deletes a former brick.
    fn disks(&self, _request: &LocalDiskRequest) -> LocalDiskReply {
        LocalDiskReply::default()
    }
    /// Executes a `volume heal` request on this host: starts a heal, reports heal status or
    /// resolves a split-brain.
    fn heal(&self, request: &VolumeHealRequest) -> VolumeHealReply;
    /// Lists the file locks of the primary bricks on this host, or runs one step of a client's
    /// eviction on them.
    fn sessions(&self, _request: &SessionsRequest) -> SessionsReply {
        SessionsReply::default()
    }

    /// Returns one page of the listing of a local brick's objects, for the consistency check
    /// `volume check`.
    fn check(&self, request: &CheckRequest) -> CheckPage;
    /// Returns this host's cached listing of a volume's root directory, or an empty listing if the
    /// caller may not mount the volume. `ends` holds the connection's remote and local address.
    fn root_names(&self, request: &RootNamesRequest, ends: Option<(IpAddr, IpAddr)>) -> RootNames;
    /// Sends `call` to the primary of a replica set, on any host. Returns its result with the payload, or
    /// `None` without a reply.
    fn call_set(&self, _call: SetCall<'_>) -> Option<(data::Result, bytes::Bytes)> {
        None
    }
}
