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
use mortar_common::placement::{Layout, MISPLACED_MAX};
use mortar_common::{Gfid, Pointer};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::result::Ok as Answer;
use mortar_proto::data::{GetAttr, ReadLink};
use tracing::{debug, warn};

use super::{Outcome, UpgradeError, unless_absent};
use crate::Distributor;
use crate::core::quarantine::{
    Coverage, Existence, PointerTarget, pointer_targets, query_existence, request_one_op,
};

/// Finds the objects that clock skew during add-brick misplaced in this replica set, where
/// clients do not look for them. Makes them reachable by recording their location in the
/// cluster registry, up to the registry's capacity.
pub(super) fn record(set: &Distributor) -> Result<Outcome, UpgradeError> {
    // Read the version first: if the layout changes in between, the registry rejects the stale
    // version.
    let version = set.layout_version();
    let Some(layout) = set.layout().filter(|layout| layout.has_changed()) else {
        return Ok(Outcome::Current);
    };
    let (suspects, coverage) = candidates(set, &layout)?;
    let mut outcome = match coverage {
        Coverage::Complete => Outcome::Completed,
        Coverage::Partial => Outcome::Postponed,
    };
    let mut misplaced = Vec::new();
    for gfid in suspects {
        // A set restored from a backup may hold a duplicate of the object.
        match query_existence(set, layout.home_of(gfid), &[gfid])[0] {
            Existence::Missing => misplaced.push(gfid),
            Existence::Exists => {}
            Existence::Unknown => return Ok(Outcome::Postponed),
        }
        if misplaced.len() > layout.misplaced_capacity_left() {
            misplaced.pop();
            warn!(
                set = set.index().0,
                "clock skew during add-brick left objects in a replica set where clients do \
                 not look (placement depends on creation time), and the registry cannot \
                 record them all. To recover, copy the files that the mount cannot open: \
                 read them directly from a brick of this set, and write them to a new \
                 directory through a mount"
            );
            outcome = outcome.max(Outcome::Stuck);
            break;
        }
    }
    if !misplaced.is_empty() {
        match set.ports.record_misplaced(version, &misplaced) {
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
                outcome = Outcome::Postponed;
            }
        }
    }
    if !misplaced.is_empty() || layout.misplaced_capacity_left() < MISPLACED_MAX {
        outcome = outcome.max(Outcome::Registered);
    }
    Ok(outcome)
}

fn candidates(set: &Distributor, layout: &Layout) -> Result<(Vec<Gfid>, Coverage), BrickError> {
    let this = set.index();
    let is_suspect = |gfid: Gfid| {
        !gfid.is_in_every_set() && !is_internal(gfid) && layout.may_be_misplaced(gfid, this)
    };
    // An object that may have migrated is located without the layout.
    let is_immobile =
        |is_directory| !layout.has_migrated() || is_directory && !layout.moves_directories();
    let (mut suspects, mut coverage) = (Vec::new(), Coverage::Complete);
    set.store().each_handle(&|_| true, &mut |gfid| {
        if is_suspect(gfid) {
            match unless_absent(set.store().object(gfid)) {
                Ok(Some(object)) if is_immobile(object.is_dir()) => suspects.push(gfid),
                Ok(_) => {}
                Err(_) => coverage = Coverage::Partial,
            }
        }
        !set.replica.is_stopped()
    })?;
    if set.replica.is_stopped() {
        coverage = Coverage::Partial;
    }
    if layout.has_migrated() {
        let remotes = pointer_targets(set)?.into_iter();
        for file in remotes.filter(|it| !is_immobile(it.is_directory) && is_suspect(it.object)) {
            match pointer_relies_on_layout(set, &file) {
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
/// Returns `Some(false)` if the entry is missing, and `None` if the entry's set cannot tell.
fn pointer_relies_on_layout(set: &Distributor, file: &PointerTarget) -> Option<bool> {
    let gfid = Some(file.pointer);
    let ask = |op| {
        let result = request_one_op(set, file.pointer_set, op);
        result.filter(|it| matches!(it.errno, 0 | libc::ENOENT | libc::ESTALE))
    };
    let text = ask(OpKind::Readlink(ReadLink { gfid }))?;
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
    let found = ask(OpKind::Getattr(get))?;
    Some(
        found
            .objects
            .first()
            .is_some_and(|pointer| pointer.presence == 0),
    )
}
