//! Removes root aliases.
//!
//! Stored state: releases 0.3.0 to 0.5.0 kept symlinks at the top of each brick that lacks the
//! volume's root, one for each entry of the root whose object the brick stores. They were meant for
//! people who read a brick, and would mislead them once they are outdated. Their gfids are
//! internal, so no client sees them.
//!
//! Test: `volumes_stored_by_every_release_open_intact`.

use brickd_namespace::keys::Keys;
use brickd_namespace::plan::{PlanError, is_internal};
use mortar_common::Gfid;
use mortar_proto::data::UnlinkStep;
use mortar_proto::data::change::Step;

use super::{Outcome, UpgradeError};
use crate::Distributor;
use crate::core::{list_entries, order_planned};

pub(super) fn upgrade(set: &Distributor) -> Result<Outcome, UpgradeError> {
    Ok(match remove_all(set)? {
        0 => Outcome::Current,
        _ => Outcome::Completed,
    })
}

/// Removes the root aliases of this replica set, and returns their number.
///
/// # Errors
/// If the brick has failed, or this replica is no longer primary.
pub fn remove_all(set: &Distributor) -> Result<usize, PlanError> {
    let layout = set.layout();
    if layout.is_none_or(|it| it.home_of(Gfid::ROOT) == set.index()) {
        // The aliases were removed before the root arrived.
        return Ok(0);
    }
    let mut aliases = list_entries(set, Gfid::ROOT, Gfid::ROOT)?;
    aliases.retain(|it| it.r#type << 12 == libc::S_IFLNK && it.gfid.is_some_and(is_internal));
    for alias in &aliases {
        let unlink = Step::Unlink(UnlinkStep {
            parent: Some(Gfid::ROOT),
            name: alias.name.clone(),
            gfid: alias.gfid,
            unseen: true,
            ..UnlinkStep::default()
        });
        order_planned(set, None, Keys::for_entry(Gfid::ROOT, &alias.name), |_| {
            let found = set.store().lookup(Gfid::ROOT, &alias.name);
            let exists = found.is_ok_and(|it| it.gfid == alias.gfid);
            Ok(Vec::from_iter(exists.then(|| unlink.clone())))
        })?;
    }
    Ok(aliases.len())
}
