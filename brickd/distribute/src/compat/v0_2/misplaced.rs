//! Finds objects that clock skew has made unreachable, and records their location in the registry.
//!
//! Stored state: up to release 0.2.0, `add-brick` took the end time of the old layout from one
//! host's clock. An object whose gfid has a later timestamp may still have been created under the
//! old layout, so clients look for it in the wrong replica set.
//!
//! Tests: `files_hidden_by_a_backdated_layout_become_reachable_again` and
//! `misplaced_files_beyond_the_limit_are_recovered_as_the_log_says`.

use brickd_namespace::plan::is_internal;
use brickd_store::brick::BrickError;
use mortar_common::placement::Layout;
use mortar_common::{Gfid, Pointer};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::result::Ok as Answer;
use mortar_proto::data::{GetAttr, ReadLink};
use tracing::{debug, warn};

use crate::Distributor;
use crate::core::quarantine::{
    Coverage, Existence, PointerTarget, pointer_targets, query_existence, request_one_op,
};

impl Distributor {
    /// Finds the objects that clock skew during add-brick misplaced in this replica set, where
    /// clients do not look for them. Makes them reachable by recording their location in the
    /// cluster registry, up to the registry's capacity. Returns `Partial` if the work is incomplete
    /// and must be repeated.
    pub(crate) fn record_misplaced(&self) -> Result<Coverage, BrickError> {
        // Read the version first: if the layout changes in between, the registry rejects the stale
        // version.
        let version = self.layout_version();
        let Some(layout) = self.layout().filter(|layout| layout.has_changed()) else {
            return Ok(Coverage::Complete);
        };
        let (suspects, mut coverage) = self.misplaced_candidates(&layout)?;
        let mut misplaced = Vec::new();
        for gfid in suspects {
            // A set restored from a backup may hold a duplicate of the object.
            match query_existence(self, layout.home_of(gfid), &[gfid])[0] {
                Existence::Missing => misplaced.push(gfid),
                Existence::Exists => {}
                Existence::Unknown => return Ok(Coverage::Partial),
            }
            if misplaced.len() > layout.misplaced_capacity_left() {
                misplaced.pop();
                warn!(
                    set = self.index().0,
                    "clock skew during add-brick left objects in a replica set where clients do \
                     not look (placement depends on creation time), and the registry cannot \
                     record them all. To recover, copy the files that the mount cannot open: \
                     read them directly from a brick of this set, and write them to a new \
                     directory through a mount"
                );
                break;
            }
        }
        if !misplaced.is_empty() {
            match self.ports.record_misplaced(version, &misplaced) {
                Ok(()) => warn!(
                    count = misplaced.len(),
                    "clock skew during add-brick left objects in a replica set where clients did \
                     not look (placement depends on creation time). They are reachable again: \
                     the registry now records their location"
                ),
                Err(refusal) => {
                    debug!(
                        refusal,
                        "clock skew during add-brick left objects in a replica set where clients \
                         do not look (placement depends on creation time). Cannot record their \
                         location in the registry: they stay unreachable until a retry succeeds"
                    );
                    coverage = Coverage::Partial;
                }
            }
        }
        Ok(coverage)
    }

    fn misplaced_candidates(&self, layout: &Layout) -> Result<(Vec<Gfid>, Coverage), BrickError> {
        let this = self.index();
        let is_suspect = |gfid: Gfid| {
            !gfid.is_in_every_set() && !is_internal(gfid) && layout.may_be_misplaced(gfid, this)
        };
        // An object that may have migrated is located without the layout.
        let is_immobile =
            |is_directory| !layout.has_migrated() || is_directory && !layout.moves_directories();
        let needs_layout = |gfid: Gfid| {
            let object = self.store().object(gfid);
            object.is_ok_and(|it| is_immobile(it.is_dir()))
        };
        let mut suspects = Vec::new();
        self.store().each_handle(&|_| true, &mut |gfid| {
            if is_suspect(gfid) && needs_layout(gfid) {
                suspects.push(gfid);
            }
            !self.replica.is_stopped()
        })?;
        let mut coverage = Coverage::Complete;
        if layout.has_migrated() {
            let remotes = pointer_targets(self)?.into_iter();
            for file in remotes.filter(|it| !is_immobile(it.is_directory) && is_suspect(it.object))
            {
                match self.pointer_relies_on_layout(&file) {
                    Some(true) => suspects.push(file.object),
                    Some(false) => {}
                    None => coverage = Coverage::Partial,
                }
            }
        }
        suspects.sort_unstable();
        suspects.dedup();
        Ok((suspects, coverage))
    }

    /// Returns whether clients must compute the location of the local `file` from the volume's
    /// layout, and so could look in the wrong replica set. That is the case if the file's directory
    /// entry, which another set holds, does not record where the file is stored.
    ///
    /// Returns `Some(false)` if the entry is missing, and `None` if the entry's set does not reply.
    fn pointer_relies_on_layout(&self, file: &PointerTarget) -> Option<bool> {
        let set = file.pointer_set;
        let gfid = Some(file.pointer);
        let text = request_one_op(self, set, OpKind::Readlink(ReadLink { gfid }))?;
        let Some(Answer::Bytes(text)) = text.ok else {
            return Some(false);
        };
        if Pointer::from_text(&text).is_none_or(|pointer| pointer.home.is_some()) {
            return Some(false);
        }
        // If the file has migrated again, an xattr overrides the pointer's text.
        let get = GetAttr {
            gfid,
            ..GetAttr::default()
        };
        let found = request_one_op(self, set, OpKind::Getattr(get))?;
        Some(
            found
                .objects
                .first()
                .is_some_and(|pointer| pointer.presence == 0),
        )
    }
}
