//! The interface through which the distribution layer uses the brickd process that hosts it.

use std::time::Duration;

use mortar_common::Gfid;
use mortar_common::placement::SetIndex;
use mortar_proto::data::{self, Op};

/// Access to the volume's other replica sets, and to the registry's records of them. Calls that
/// need a reply block.
pub trait VolumePorts: Send + Sync {
    /// Returns whether the registry lists every replica of replica set `set` as in sync.
    fn is_set_in_sync(&self, set: SetIndex) -> bool;
    /// Records in the registry that the objects `gfids` are stored in this replica set, although
    /// layout `layout_version` maps them to another. Returns the registry's reason if it refuses.
    fn record_misplaced(&self, layout_version: u64, gfids: &[Gfid]) -> Result<(), String>;
    /// Records in the registry that set `to` stores the root directory instead of this one.
    fn move_root(&self, to: SetIndex) -> Result<(), String>;
    /// Records in the registry that regular files may migrate.
    fn allow_file_moves(&self) -> Result<(), String>;
    /// Records in the registry that this set's bricks store a generation number of at least
    /// `generation`, so that a lower number reveals a restore from a backup.
    fn raise_generation(&self, generation: u64) -> Result<(), String>;
    /// Executes `ops` on replica set `set`, with `payload` as the data of their writes. Returns one
    /// result per operation up to the first failure, or `None` if the set does not reply within
    /// `timeout`.
    fn request_set(
        &self,
        set: SetIndex,
        ops: Vec<Op>,
        payload: &[u8],
        timeout: Duration,
    ) -> Option<Vec<data::Result>>;
}
