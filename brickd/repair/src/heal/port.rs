//! The interface that the healer needs from the driver of the replica set.

use brickd_store::brick::{BrickError, HealSource};
use bytes::Bytes;
use mortar_common::Gfid;
use mortar_proto::data::change::Step;
use mortar_proto::data::{self, Op};

use super::heal_log::HealLog;

/// A conflict key: changes that share a key are applied in order.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub enum Key {
    /// An object, by gfid.
    Object(Gfid),
    /// A directory entry, by parent gfid and name.
    Name(Gfid, Bytes),
}

/// The heal target is unreachable, or this replica may no longer heal it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "heal aborted: the target replica is unreachable or has failed, or this replica is no longer \
     its heal source"
)]
pub struct TargetLost;

/// The reason why a heal ended before the target was in sync.
#[derive(Debug, thiserror::Error)]
pub enum HealError {
    /// The target is no longer available.
    #[error(transparent)]
    TargetLost(#[from] TargetLost),
    /// The driver stopped the heal.
    #[error("the heal was stopped")]
    Stopped,
    /// The source's own brick failed, which takes the source out of the replica set.
    #[error("heal aborted by an error on the local brick (the heal source): {0}")]
    Source(#[from] BrickError),
    /// The target sent an invalid reply to a query.
    #[error("heal aborted by a failed query or an invalid reply from the target replica: {0}")]
    InvalidReply(String),
}

/// The replica set driver, as seen by the healer of one syncing replica (the target). Methods may
/// block; the healer has its own thread.
pub trait HealPort: Send + Sync {
    /// Returns the heal source, which is the primary's own brick.
    fn source(&self) -> &dyn HealSource;

    /// Returns the heal log, which records the changes that the heal target is missing. The healer
    /// shares this log with the primary's write path.
    fn heal_log(&self) -> &HealLog;

    /// Runs `work` while holding locks on `keys`, the objects and directory entries to heal. Client
    /// changes to them are blocked meanwhile, and earlier ones have been applied to the local
    /// brick. `work` should therefore be short: read from the heal source and send a few changes to
    /// the target.
    ///
    /// # Errors
    /// Returns [`TargetLost`] if the heal cannot continue; `work` is then not run.
    fn with_keys(&self, keys: &[Key], work: &mut dyn FnMut()) -> Result<(), TargetLost>;

    /// Assigns the next change number to a heal step (`HealObject`, `HealData`, `HealName`,
    /// `HealFile` or `Free`) and sends it to the target after all earlier changes. Returns the number without
    /// waiting for a reply.
    ///
    /// # Errors
    /// Returns [`TargetLost`] if the target is no longer available.
    fn send(&self, step: Step, payload: Vec<u8>) -> Result<u64, TargetLost>;

    /// Blocks until a heal change of `bytes` bytes may be sent: the target has acknowledged enough
    /// in-flight data and the throttle allows it. Must not be called inside
    /// [`HealPort::with_keys`], where it would stall client changes.
    ///
    /// # Errors
    /// Returns [`TargetLost`] if the target is no longer available.
    fn wait_for_window(&self, bytes: u64) -> Result<(), TargetLost>;

    /// Reserves `bytes` bytes and `objects` inodes on the heal target, against the free space that
    /// it last reported. Returns `false` if that would use the space that the target must keep
    /// free. Returns `true` without reserving if there is no recent report or the heal has stopped.
    /// Does not block.
    fn try_reserve_space(&self, bytes: u64, objects: u64) -> bool;

    /// Reports that all remaining heal work is waiting for free space on the target. Called
    /// repeatedly while that holds.
    fn report_waiting_for_space(&self);

    /// Sends read-only queries to the heal target, which serves them after applying every heal
    /// change sent before this call. Returns one result per query, up to and including the first
    /// that fails.
    ///
    /// # Errors
    /// Returns [`TargetLost`] if the target is no longer available.
    fn query_target(&self, ops: Vec<Op>) -> Result<Vec<data::Result>, TargetLost>;

    /// Sends read-only queries to the heal target, and runs `meanwhile` while the target works on
    /// them. Returns one result per query, up to and including the first that fails, as
    /// [`HealPort::query_target`] does.
    ///
    /// # Errors
    /// Returns [`TargetLost`] if the target is no longer available.
    fn query_target_during(
        &self,
        ops: Vec<Op>,
        meanwhile: &mut dyn FnMut(),
    ) -> Result<Vec<data::Result>, TargetLost> {
        meanwhile();
        self.query_target(ops)
    }

    /// Makes the heal target apply and sync all changes up to number `up_to` (0: all it has
    /// received), and waits for its confirmation.
    ///
    /// # Errors
    /// Returns [`TargetLost`] if the target is no longer available or failed to apply a heal change.
    fn sync_target(&self, up_to: u64) -> Result<(), TargetLost>;

    /// Reports a file range that the heal source cannot read, so that the primary repairs it from a
    /// third replica or reports the damage. Never called inside [`HealPort::with_keys`].
    fn report_unreadable(&self, _gfid: Gfid, _range: std::ops::Range<u64>) {}

    /// Checks a file range on the heal source for silent corruption, and repairs it, before the
    /// range is sent. Never called inside [`HealPort::with_keys`].
    ///
    /// # Errors
    /// Fails if the replica set has changed or the source has failed.
    fn verify(&self, _gfid: Gfid, _range: std::ops::Range<u64>) -> Result<(), HealError> {
        Ok(())
    }

    /// Returns whether the healer has been told to stop.
    fn stopped(&self) -> bool;

    /// Reports that nothing is left to heal, so that the primary can declare the target in sync.
    /// Called repeatedly while that holds; must not block for long.
    fn report_caught_up(&self);
}
