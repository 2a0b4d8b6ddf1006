//! What a replica needs while another replica of its set runs release 0.1.0. That release:
//!
//! - reports and reads only the free bytes of a disk in a heartbeat reply;
//! - includes its host's security labels in the checksum of an object's attributes;
//! - names no incarnation at the end of a split-brain merge.
//!
//! Its clients never poll for callbacks, which needs no code.

use brickd_repair::heal::query::{scrub_sum, with_labels};
use brickd_store::brick::{BrickError, HealSource};
use mortar_proto::data::{BeaconAnswer, HealObjectStep, MergeEnd, StatFs};

/// Builds the `statfs` figures of a replica whose heartbeat reply `answer` reports only its free
/// bytes.
pub(crate) fn disk_from_free_bytes(answer: &BeaconAnswer) -> StatFs {
    StatFs {
        block_size: 1,
        blocks_available: answer.free_bytes,
        ..StatFs::default()
    }
}

/// Returns the available bytes of `disk`. They fill the `free_bytes` field of a heartbeat reply,
/// for an old primary that ignores the reply's `disk` field.
pub(crate) fn free_bytes_of(disk: &StatFs) -> u64 {
    disk.blocks_available.saturating_mul(disk.block_size)
}

/// Returns the checksum that release 0.1.0 computes for the attributes of `object`, which is on the
/// brick `store`. A replica that reports it has the same attributes.
pub(crate) fn attribute_sum(
    store: &dyn HealSource,
    object: Option<&HealObjectStep>,
) -> Result<Option<u64>, BrickError> {
    let labelled = object.map(|it| with_labels(store, it.clone()));
    Ok(labelled.transpose()?.as_ref().map(scrub_sum))
}

/// Returns whether `end`, the request that completes a split-brain merge, omits the incarnation (id
/// of one run) of the surviving replica. Any incarnation accepts such a request.
pub(crate) fn names_no_incarnation(end: &MergeEnd) -> bool {
    end.incarnation == 0
}
