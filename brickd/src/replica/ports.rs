//! What a replica needs of the process around it.

use std::net::TcpStream;
use std::time::Duration;

use mortar_common::placement::SetIndex;
use mortar_common::{BrickId, Gfid, StillWanted};
use mortar_proto::data::{self, EpochRef, Hello, Op, link_message};
use mortar_proto::frame::FrameError;
use mortar_proto::registry::Epoch;

use super::core::{Proposed, RegistryView, Siblings};

/// The registry, the other replicas and the other sets. Calls that need an answer from them block.
pub trait Ports: Send + Sync {
    /// Compare-and-set of the set's epoch in the registry. Not begun any more once `wanted` says no.
    fn propose(
        &self,
        expect: EpochRef,
        next: &Epoch,
        lone: &[Epoch],
        wanted: StillWanted,
    ) -> Proposed;
    /// A linearizable read of the set; `None` without quorum.
    fn read_registry(&self) -> Option<RegistryView>;
    /// Opens a data connection to another copy's peer.
    ///
    /// # Errors
    /// As [`crate::link::open`].
    fn connect(&self, to: BrickId, hello: Hello) -> Result<(TcpStream, Hello), FrameError>;
    /// Sends a link message to another copy's peer, without waiting.
    fn send(&self, to: BrickId, message: link_message::What);
    /// The newest epoch known to list this copy as in sync.
    fn last_in_sync(&self, brick: BrickId) -> Option<EpochRef>;
    /// Every brick of the set.
    fn bricks(&self) -> Vec<BrickId>;
    /// `HOST:/path` of a copy, for people to read.
    fn name_of(&self, brick: BrickId) -> String;
    /// Whether the registry lists every copy of a replica set of the volume as in sync.
    fn is_whole(&self, set: SetIndex) -> bool;
    /// Records in the registry that these objects live in this set, or returns its refusal.
    fn record_misplaced(&self, layout_version: u64, gfids: &[Gfid]) -> Result<(), String>;
    /// What every other peer of the pool can do: see `LEVEL` in `proto/src/wire.rs`.
    fn level_of_others(&self) -> u32;
    /// Whether two sides that both went on alone merge by themselves.
    fn merges_splits(&self) -> bool;
    /// What this host's copies of the volume's other replica sets say.
    fn siblings(&self) -> Siblings;
    /// Has this host's copies of the volume's other replica sets ask for that again.
    fn tell_siblings(&self);
    /// Has operations done by another replica set of the volume: a result for each up to the first that
    /// failed. `None`: that set did not answer in time.
    fn ask(&self, set: SetIndex, ops: Vec<Op>, patience: Duration) -> Option<Vec<data::Result>> {
        self.ask_with(set, ops, &[], patience)
    }
    /// The same, with the bytes of writes among them.
    fn ask_with(
        &self,
        set: SetIndex,
        ops: Vec<Op>,
        payload: &[u8],
        patience: Duration,
    ) -> Option<Vec<data::Result>>;
}
