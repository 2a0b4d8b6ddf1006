//! The interface through which a replica uses the brickd process that hosts it.

use std::time::SystemTime;

use mortar_common::{BrickId, StillWanted};
use mortar_net::Socket;
use mortar_proto::data::{EpochRef, Hello, ServiceLockRef, link_message};
use mortar_proto::frame::FrameError;
use mortar_proto::registry::Epoch;
use mortar_proto::service_locks::ServiceLockStanding;

use super::core::{ProposalOutcome, RegistryView, Siblings};

/// A replica's access to the registry and to its partner replicas. Calls that need a reply block.
pub trait Ports: Send + Sync {
    /// Replaces the replica set's epoch in the registry with `next` if it is still `expect`
    /// (compare-and-set), and blocks for the outcome. No attempt is started once `wanted` returns
    /// `false`.
    ///
    /// `unregistered_ancestors` are the ancestors of `next` that the registry has not seen, such as
    /// epochs created without quorum.
    fn propose(
        &self,
        expect: EpochRef,
        next: &Epoch,
        unregistered_ancestors: &[Epoch],
        wanted: StillWanted,
    ) -> ProposalOutcome;
    /// Reads the replica set's state from the registry linearizably. Returns `None` without quorum.
    fn read_registry(&self) -> Option<RegistryView>;
    /// Opens a data connection to the peer that hosts brick `to`, and returns it with that peer's
    /// handshake.
    ///
    /// # Errors
    /// As [`crate::link::open`].
    fn connect(&self, to: BrickId, hello: Hello) -> Result<(Socket, Hello), FrameError>;
    /// Sends a control message, such as a heartbeat, to the peer that hosts brick `to`, without
    /// blocking.
    fn send(&self, to: BrickId, message: link_message::What);
    /// Returns the newest epoch below number `before` that is known to list `brick` as in sync.
    fn last_in_sync(&self, brick: BrickId, before: u64) -> Option<EpochRef>;
    /// Returns the ids of all bricks in the replica set, including this one.
    fn bricks(&self) -> Vec<BrickId>;
    /// Returns how many of those bricks have a successor among the others.
    fn outgoing_count(&self) -> usize {
        0
    }
    /// Returns the display name (`HOST:/path`) of `brick`.
    fn name_of(&self, brick: BrickId) -> String;
    /// Returns the status of `service_lock`, a cluster-wide lock kept in the registry: whether it
    /// is still held.
    fn standing_of(&self, service_lock: ServiceLockRef) -> ServiceLockStanding;
    /// Returns what the wall clocks of some other peers show as this call returns, or `None` if the
    /// pool has no other peer. Peers that do not reply are left out.
    fn wall_clocks_of_peers(&self) -> Option<Vec<SystemTime>>;
    /// Returns whether the volume resolves a split-brain automatically, by merging the changes of
    /// both replicas.
    fn auto_merges_split_brain(&self) -> bool;
    /// Returns a summary of the replication state of this host's replicas in the volume's other
    /// replica sets. It lets all sets pick the same side of a network partition.
    fn siblings(&self) -> Siblings;
    /// Tells the volume's other replicas on this host to re-read each other's replication state,
    /// because this replica's role has changed.
    fn notify_siblings(&self);
}
