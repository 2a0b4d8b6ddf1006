//! What peers and commands ask of the bricks of a host.

use std::net::IpAddr;

use mortar_proto::control::{
    BrickState, CheckPage, CheckRequest, PrepareBrickReply, PrepareBrickRequest, RootNames,
    RootNamesRequest, VolumeHealReply, VolumeHealRequest,
};

/// See [`LocalBricks::refused_connections`].
#[derive(Clone, Copy, Default)]
pub struct RefusedConnections {
    /// Since the start of the process.
    pub total: u64,
    /// Whether there was one in the last minute.
    pub is_recent: bool,
}

/// What the control plane may ask of this host's bricks. Calls may block on the disk: call them
/// from a thread that may.
pub trait LocalBricks: Send + Sync {
    /// The state of this host's bricks of `volume` (empty = of all volumes).
    fn states(&self, volume: &str) -> Vec<BrickState>;
    /// Connections that the host has refused for lack of resources. Does not block.
    fn refused_connections(&self) -> RefusedConnections {
        RefusedConnections::default()
    }
    /// Checks, makes or undoes a brick folder for `volume create`.
    fn prepare(&self, request: &PrepareBrickRequest) -> PrepareBrickReply;
    /// Starts a heal, or reports on it, for this host's bricks of a volume.
    fn heal(&self, request: &VolumeHealRequest) -> VolumeHealReply;
    /// What a brick of this host holds, a page of it: for `volume check`.
    fn check(&self, request: &CheckRequest) -> CheckPage;
    /// The names in the root of a volume, as this host has seen them last; none for who may not mount it.
    /// `ends`: the addresses of the connection, of who asks and ours.
    fn root_names(&self, request: &RootNamesRequest, ends: Option<(IpAddr, IpAddr)>) -> RootNames;
}
