//! The link intents of running operations, which recovery must not undo yet.
//!
//! `brickd/namespace/src/plan/cross_set/unnamed.rs` describes the protocol.

use std::collections::BTreeSet;

use brickd_replica::Operation;
use mortar_common::Gfid;
use mortar_proto::data::op::Op as OpKind;
use mortar_sys::Mutex;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The gfids of the pointers that may still get their name. There is at most one per request thread.
#[derive(Default)]
pub struct PendingLinks(Mutex<BTreeSet<Gfid>>);

/// Keeps recovery away from one pointer until it is dropped.
pub(super) struct PendingLink<'a> {
    links: &'a PendingLinks,
    pub pointer_id: Gfid,
}

impl PendingLinks {
    /// Chooses the gfid of the cross-set entry that transmission number `attempt` of `operation`
    /// will create, and registers it until the result is dropped. Returns `None` unless `operation`
    /// is a client's link of an unnamed file.
    pub(super) fn begin(&self, operation: &Operation<'_>, attempt: u64) -> Option<PendingLink<'_>> {
        let Some(OpKind::Link(link)) = &operation.op.op else {
            return None;
        };
        let has_intent = link.unnamed && !operation.request.for_set;
        let object = link.gfid.filter(|_| has_intent)?;
        let number = xxh3_64_with_seed(&attempt.to_le_bytes(), operation.origin.stable_hash());
        // Number 0 is reserved for pointer directories.
        let pointer_id = object.pointer(number.max(1));
        self.0.lock().insert(pointer_id);
        Some(PendingLink {
            links: self,
            pointer_id,
        })
    }

    /// Returns whether a running link of an unnamed (`O_TMPFILE`) file may still create the
    /// cross-set directory entry with the gfid `id`.
    pub(super) fn contains(&self, id: Gfid) -> bool {
        self.0.lock().contains(&id)
    }
}

impl Drop for PendingLink<'_> {
    fn drop(&mut self) {
        self.links.0.lock().remove(&self.pointer_id);
    }
}
