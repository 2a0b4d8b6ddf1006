//! Handles a backup from before the migration of the root directory. The root returns to its former
//! set if both sets were restored.

use brickd_namespace::plan::{is_internal, pointer_dir_of, unseen_rename};
use brickd_repair::heal::query::if_exists;
use brickd_store::brick::BrickError;
use mortar_common::link_dir::LinkDir;
use mortar_common::name::SPLIT_BRAIN_DIR;
use mortar_common::placement::{Layout, name_hash};
use mortar_common::{FsError, Gfid, pointer};
use mortar_proto::data::RmDirStep;
use mortar_proto::data::change::Step;

use super::super::migration::{SkipReason, list_records};
use super::super::{list_entries, list_objects};
use super::{Reconciler, holdings};
use crate::Distributor;

/// Returns whether the root directory on this brick, real or a placeholder, contains entries that
/// users have created.
pub(super) fn has_entries(set: &Distributor) -> Result<bool, BrickError> {
    let local = list_entries(set, Gfid::ROOT, Gfid::ROOT)?;
    Ok(local.iter().any(|it| !it.gfid.is_some_and(is_internal))
        || !list_entries(set, pointer_dir_of(Gfid::ROOT), Gfid::ROOT)?.is_empty())
}

/// Determines which replica set keeps the root directory after a restore from a backup. Fails with
/// EAGAIN until `layout` names that set.
///
/// Only the set to which the root is assigned may reassign it, and only while that set serves no
/// requests and its root is empty. So no entry is lost.
pub(super) fn settle(set: &Distributor, layout: &Layout) -> Result<(), SkipReason> {
    let home = layout.home_of(Gfid::ROOT);
    let must_wait = match (home == set.index(), has_entries(set)?) {
        (true, true) | (false, false) => false,
        (true, false) => !list_records(set)?.is_empty() || hand_back(set, layout)?,
        (false, true) => {
            let state = holdings::query(set, home, &[Gfid::ROOT])?;
            state.held.is_empty() || state.is_behind && !state.has_root_entries
        }
    };
    match must_wait {
        true => Err(FsError::Again.into()),
        false => Ok(()),
    }
}

/// Reassigns the root directory to the other replica set that has root entries and the latest
/// backup, unless that set has an unfinished migration. Returns whether any other set has root
/// entries.
fn hand_back(set: &Distributor, layout: &Layout) -> Result<bool, SkipReason> {
    let mut latest = None;
    for other in layout.sets().filter(|it| *it != set.index()) {
        let state = holdings::query(set, other, &[])?;
        if state.has_root_entries {
            latest = latest.max(Some((
                state.generation,
                other,
                state.migrates_with.is_empty(),
            )));
        }
    }
    // The recovery of a migration may still remove those entries.
    if let Some((_, former, true)) = latest {
        set.move_root(former);
    }
    Ok(latest.is_some())
}

impl Reconciler<'_> {
    /// Removes `.split-brain` from this replica set's placeholder for the root directory, where no
    /// client or command can reach it. The objects in it lose their directory entries, and are
    /// later moved to the quarantine (`lost+found`).
    pub(super) fn dissolve_versions_dir(&self) -> Result<(), SkipReason> {
        let found = if_exists(
            self.set
                .store()
                .lookup(Gfid::ROOT, SPLIT_BRAIN_DIR.as_bytes()),
        )?;
        if holdings::has_root(self.set) || found.and_then(|it| it.gfid) != Some(Gfid::SPLIT) {
            return Ok(());
        }
        for (name, version) in list_objects(self.set, Gfid::SPLIT)? {
            let id = version
                .gfid
                .unwrap_or_default()
                .pointer(name_hash(Gfid::SPLIT, &name));
            let link = pointer::build_remote_name(&name, id, self.set.index().0, LinkDir::Top);
            let link = bytes::Bytes::from(link);
            self.order_planned(|it| {
                let to = (it.ensure_link_dir(&link)?, &link);
                Ok(vec![unseen_rename(&version, (Gfid::SPLIT, &name), to)])
            })?;
        }
        self.order(Step::Rmdir(RmDirStep {
            parent: Some(Gfid::ROOT),
            name: SPLIT_BRAIN_DIR.into(),
            gfid: Some(Gfid::SPLIT),
        }))
    }
}
