//! What a replica needs while a peer runs release 0.2.0 or earlier. Such a peer:
//!
//! - names its page cache only in its state message, not in the handshake of a stream;
//! - takes its brick offline if a write covers only a part of an unreadable block;
//! - cannot mark a range of a file as lost.

use brickd_store::steps::BLOCK_BYTES;
use mortar_common::{BrickId, Incarnation};
use mortar_proto::wire::LEVEL_INTEGRITY;

use crate::core::Core;

/// Returns the page cache id (a hash of boot id and mount id) in the last state message of `brick`,
/// or 0 if there is no such message from its run `incarnation`.
///
/// This fallback also applies to a brick of a later release, until that brick has had a replication
/// stream with the local replica.
pub(crate) fn page_cache_in_state(core: &Core, brick: BrickId, incarnation: Incarnation) -> u64 {
    core.state_of(brick)
        .filter(|state| state.incarnation == incarnation.0)
        .map_or(0, |state| state.page_cache)
}

/// Returns the minimum length of a write that repairs a bad disk block. That is a whole block if
/// `level`, the pool's feature level, admits old releases, and otherwise 0. A partial write reads
/// the block first, and an old release treats the resulting EIO as fatal.
pub(crate) fn repair_bytes_min(level: u32) -> u64 {
    match level >= LEVEL_INTEGRITY {
        true => 0,
        false => BLOCK_BYTES,
    }
}

/// Returns the advice for a file in `volume` whose replicas differ, if the differing ranges cannot
/// be marked as lost. It covers only this file, because the correct replica may differ from file to
/// file.
pub(crate) fn remedy_for_differing_file(volume: &str) -> String {
    format!(
        "copy the correct version from its brick to a temporary location, copy it from \
         there over the file in the mount, and run 'mortar volume heal {volume} full'"
    )
}
