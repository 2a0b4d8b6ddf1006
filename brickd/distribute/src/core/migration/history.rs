//! Migrates an object's *history*, the files that snapshots have saved for it, together with the
//! object, and by itself once the object is gone.
//!
//! The files are copied and linked in the migration record like further objects. Their owner counts
//! as a member of the batch for as long as one of them is there, so nobody uses a partial history.

use std::collections::BTreeMap;

use brickd_namespace::keys::Keys;
use brickd_namespace::plan::{Member, unseen_rename};
use brickd_snapshots::files_in;
use brickd_store::brick::BrickError;
use bytes::Bytes;
use mortar_common::history::HistoryName;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{Object, SnapshotAction, SnapshotOrder};

use super::copy::Copier;
use super::{BATCH_BYTES_MAX, BATCH_OBJECTS_MAX, Run, SkipReason, Unit, record};
use crate::Distributor;
use crate::core::{op, order_planned, request_one};

/// Maximum number of passes that copy saved snapshot files before a migration's cutover.
const CATCH_UPS_MAX: u32 = 12;
/// The cutover starts when no more than this many saved snapshot files are left to copy.
const CUTOVER_FILES: u64 = 16;
/// For each saved snapshot file, the cutover's deadline is extended by this multiple of the time
/// that moving it into the migration record took.
const STEPS_PER_FILE: u32 = 4;

/// Returns the batch member for the object whose saved snapshot file has the name `link` in a
/// migration record. Returns `None` if `link` names any other file.
pub(super) fn owner_of(link: &[u8]) -> Option<Member> {
    HistoryName::from_link(link).map(|it| Member {
        gfid: it.owner,
        file_type: 0,
    })
}

/// Returns a migration batch of objects that have been removed, but whose saved snapshot files are
/// still in this replica set.
pub fn removed_objects(set: &Distributor) -> Result<Vec<Unit>, SkipReason> {
    let mut units = Vec::new();
    for number in set.catalog()?.numbers(..) {
        for file in files_in(set.store(), number) {
            let owner = Some(file?.0.owner).filter(|it| is_removed(set, *it));
            let unit = owner
                .map(|object| Unit {
                    object,
                    links: Vec::new(),
                })
                .filter(|it| !units.contains(it));
            units.extend(unit);
            if units.len() as u64 == BATCH_OBJECTS_MAX {
                return Ok(units);
            }
        }
    }
    Ok(units)
}

pub(super) fn is_removed(set: &Distributor, gfid: Gfid) -> bool {
    set.store()
        .object(gfid)
        .is_err_and(|it| it.fs_error() == FsError::NotFound)
}

/// Moves `file`, which a snapshot has saved as `name`, out of the directory of the migration `id`
/// and into that snapshot's directory in this replica set.
pub(super) fn release(
    set: &Distributor,
    id: Gfid,
    name: HistoryName,
    file: &Object,
) -> Result<(), SkipReason> {
    set.edit_catalog(|it| it.ensure(name.number))?;
    let (link, entry, store) = (
        Bytes::from(name.link()),
        Bytes::from(name.entry()),
        set.store(),
    );
    let place = set.place_in_history(name)?;
    order_planned(set, Some(id), Keys::none(), |_| {
        // The folder of a deleted snapshot may have been removed again, and so may its group.
        store.object(name.folder())?;
        store.lookup(id, &link)?;
        if directory_of(set, name).is_ok() {
            // This set was restored from a backup, so its folder is damaged.
            let gfid = file.gfid.unwrap_or_default();
            return Ok(vec![record::unlink_step(id, &link, gfid, false)]);
        }
        let mut steps = match store.object(place.directory) {
            Ok(_) => Vec::new(),
            Err(_) if !place.steps.is_empty() => place.steps.clone(),
            Err(missing) => return Err(missing.into()),
        };
        steps.push(unseen_rename(file, (id, &link), (place.directory, &entry)));
        Ok(steps)
    })?;
    set.trim_later(name, file);
    Ok(())
}

/// Returns the directory on the brick that contains `name`, a file saved for a snapshot: that
/// snapshot's directory or one of its subdirectories. Fails if the file is in neither.
fn directory_of(set: &Distributor, name: HistoryName) -> Result<Gfid, BrickError> {
    let find = |directory| {
        let found = set.store().lookup(directory, name.entry().as_bytes());
        found.map(|_| directory)
    };
    find(name.group()).or_else(|_| find(name.folder()))
}

impl Run<'_> {
    /// Returns the saved snapshot files of all objects in the batch, with their attributes.
    fn list_history(&self) -> Result<BTreeMap<HistoryName, Object>, SkipReason> {
        let live = self
            .roots
            .iter()
            .flat_map(|root| root.children.iter().map(|it| it.1).chain([root.gfid]));
        let mut files = BTreeMap::new();
        for owner in live.chain(self.removed.iter().copied()) {
            files.extend(self.set.history_of(owner)?);
        }
        Ok(files)
    }

    /// Verifies the batch's saved snapshot files, and copies them to the target set until the rest
    /// is small enough for the cutover.
    pub(super) fn precopy_history(&mut self, copier: &mut Copier<'_>) -> Result<(), SkipReason> {
        for _ in 0..CATCH_UPS_MAX {
            let (mut files, mut left) = (self.list_history()?, (0, 0));
            for gfid in files.values().flat_map(|it| it.gfid) {
                if !self.tracked.contains(&gfid) {
                    self.track(gfid)?;
                }
            }
            // A child that is open at the cutover stays behind, so a copy of its history would
            // abort every attempt.
            files.retain(|name, _| {
                self.roots
                    .iter()
                    .flat_map(|it| &it.children)
                    .all(|it| it.1 != name.owner)
            });
            for (name, file) in &files {
                let gfid = file.gfid.unwrap_or_default();
                let dirty = self.set.writes().take(gfid);
                left = match self.copied_history.contains_key(name) {
                    true => (left.0, left.1 + dirty.bytes(file.size)),
                    false => (left.0 + 1, left.1 + file.blocks * 512),
                };
                self.set.writes().put_back(gfid, dirty);
            }
            if left.0 <= CUTOVER_FILES && left.1 <= BATCH_BYTES_MAX {
                break;
            }
            self.copy_history(copier, &files)?;
            files.values().try_for_each(|it| copier.sync_if_large(it))?;
            copier.flush()?;
        }
        Ok(())
    }

    fn copy_history(
        &mut self,
        copier: &mut Copier<'_>,
        files: &BTreeMap<HistoryName, Object>,
    ) -> Result<(), SkipReason> {
        // A copy cannot be taken back, as when its owner has been left out of the batch.
        if !self
            .copied_history
            .iter()
            .all(|(name, gfid)| files.get(name).is_some_and(|it| it.gfid == Some(*gfid)))
        {
            return Err(FsError::Again.into());
        }
        for (name, file) in files {
            let gfid = file.gfid.unwrap_or_default();
            let dirty = self.set.writes().take(gfid);
            match self.copied_history.insert(*name, gfid) {
                Some(_) => copier.copy_dirty_ranges(gfid, &dirty)?,
                None => copier.copy_object(gfid, self.record.id, name.link().into())?,
            }
        }
        Ok(())
    }

    /// During the cutover, completes the copies of the batch's saved snapshot files, and moves the
    /// originals into the migration record.
    pub(super) fn hand_over_history(&mut self, copier: &mut Copier<'_>) -> Result<(), SkipReason> {
        let folders = self.set.catalog()?.list(self.set.index().0);
        if folders.highest == 0 && folders.folders.is_empty() && !self.set.knows_snapshots() {
            return Ok(());
        }
        let arrive = SnapshotOrder {
            action: SnapshotAction::SnapshotArrive.into(),
            folders: Some(folders),
            ..SnapshotOrder::default()
        };
        let reply = request_one(
            self.set,
            self.batch.to,
            op(OpKind::SnapshotOrder(Box::new(arrive))),
            copier.timeout()?,
        );
        reply
            .filter(|it| it.errno == 0 && self.removed.iter().all(|it| is_removed(self.set, *it)))
            .ok_or(FsError::Busy)?;
        let files = self.list_history()?;
        self.copy_history(copier, &files)?;
        for (name, file) in files {
            copier.take_over(self.take_over(file.gfid.unwrap_or_default())?)?;
            let began = self.set.now();
            let (set, record) = (self.set, self.record.id);
            self.order(Keys::none(), |_| {
                Ok(vec![unseen_rename(
                    &file,
                    (directory_of(set, name)?, &name.entry().into()),
                    (record, &name.link().into()),
                )])
            })?;
            copier.allow_for_link((self.set.now() - began) * STEPS_PER_FILE);
        }
        Ok(())
    }
}
