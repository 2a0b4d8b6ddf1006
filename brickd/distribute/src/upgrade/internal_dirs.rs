//! Corrects the modes and the names of a brick's internal directories.
//!
//! Tests: `volumes_stored_by_every_release_open_intact` and
//! `a_pointer_directory_that_was_named_after_the_versions_directory_is_renamed`.

use brickd_namespace::keys::Keys;
use brickd_namespace::plan::{INTERNAL_DIR_MODE, unseen_rename};
use bytes::Bytes;
use mortar_common::Gfid;
use mortar_proto::data::SetAttrStep;
use mortar_proto::data::change::Step;

use super::{Outcome, UpgradeError, unless_absent};
use crate::Distributor;
use crate::core::{order_if, order_planned};

/// Makes [`Gfid::REMOTE`] and [`Gfid::POINTERS`] private. Releases up to 0.2.0 created them
/// world-readable.
pub(super) fn restrict_modes(set: &Distributor) -> Result<Outcome, UpgradeError> {
    let mut outcome = Outcome::Current;
    for gfid in [Gfid::REMOTE, Gfid::POINTERS] {
        let found = unless_absent(set.store().object(gfid))?;
        if found.is_none_or(|it| it.mode & 0o777 == INTERNAL_DIR_MODE) {
            continue;
        }
        let chmod = Step::Setattr(SetAttrStep {
            gfid: Some(gfid),
            mode: Some(INTERNAL_DIR_MODE),
            ..SetAttrStep::default()
        });
        // Neither directory is ever removed.
        order_if(set, chmod, || true)?;
        outcome = Outcome::Completed;
    }
    Ok(outcome)
}

/// Names the root's pointer directory after the root. Releases up to 0.3.0 named it after the
/// versions directory, if that got a pointer first.
pub(super) fn rename_root_pointer_dir(set: &Distributor) -> Result<Outcome, UpgradeError> {
    let wrong = Bytes::from(Gfid::SPLIT.to_string());
    let right = Bytes::from(Gfid::ROOT.to_string());
    let misnamed = || {
        let found = unless_absent(set.store().lookup(Gfid::POINTERS, &wrong));
        found.map(|it| it.filter(|it| it.gfid == Some(Gfid::ROOT.pointer_dir())))
    };
    if misnamed()?.is_none() {
        return Ok(Outcome::Current);
    }
    let rename = |it| unseen_rename(&it, (Gfid::POINTERS, &wrong), (Gfid::POINTERS, &right));
    order_planned(set, None, Keys::none(), |_| {
        Ok(Vec::from_iter(misnamed()?.map(rename)))
    })?;
    Ok(Outcome::Completed)
}
