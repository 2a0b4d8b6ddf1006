//! Reads forwarding records, and plans how each is settled.
//!
//! A record in [`Gfid::FORWARDING`] is a pointer to the copy of a migrating file, named after the
//! file's gfid. It has no effect until the file is gone. Nothing creates such records, but a set
//! serves before `brickd/distribute/src/upgrade/forwarding.rs` has settled the stored ones.

use bytes::Bytes;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid, pointer};
use mortar_proto::data::change::Step;
use mortar_proto::data::{Repoint, UnlinkStep};

use super::remote::{PointerEntry, Prerequisite};
use crate::plan::{Context, PlanError};

/// The action that resolves a forwarding record.
#[derive(Clone, Debug, PartialEq)]
pub enum ForwardingAction {
    /// The object has not migrated. The step removes the record, and with it the copy that the
    /// record points to.
    Abort(Box<Step>),
    /// The object has migrated, and the set that holds its directory entry must be notified.
    Redirect(Box<Redirect>),
}

/// The update of a migrated object's directory entry, and the removal of its forwarding record.
#[derive(Clone, Debug, PartialEq)]
pub struct Redirect {
    /// The replica set that holds the directory entry.
    pub entry_set: SetIndex,
    /// The request that redirects that set's pointer to the new home.
    pub repoint: Repoint,
    /// The step that removes the record.
    pub removal: Step,
}

impl Context<'_> {
    /// Returns the record that names the replica set to which `object` is migrating or has
    /// migrated, or `None` if there is none. Only objects whose directory entry is in another set
    /// get such a record.
    pub(in crate::plan) fn forwarding_record(
        &self,
        object: Gfid,
    ) -> Result<Option<PointerEntry>, PlanError> {
        self.pointer_in(Gfid::FORWARDING, object.to_string().as_bytes())
    }

    /// Checks that `object` has no forwarding record, which names the replica set to which it is
    /// migrating. If it has one, returns a `Prerequisite` error, which makes the caller abort that
    /// migration first. Otherwise a later deletion of the object would look like a completed
    /// migration.
    pub(in crate::plan) fn abort_forwarding_first(&self, object: Gfid) -> Result<(), PlanError> {
        let Some(record) = self.forwarding_record(object)? else {
            return Ok(());
        };
        let removal = record.hidden_unlink_step(&object.to_string().into());
        Err(Prerequisite::Local(vec![removal]).into())
    }

    /// Returns the action that finishes or aborts a migration of `object` out of this replica set,
    /// or `None` if no migration is recorded. Applies to objects whose directory entry is in
    /// another set.
    ///
    /// If the object has already left this set, the action updates its directory entry with the new
    /// location. Otherwise the action aborts the migration.
    ///
    /// # Errors
    /// Any error from the brick.
    pub fn forwarding_action(&self, object: Gfid) -> Result<Option<ForwardingAction>, PlanError> {
        let Some(at) = self.forwarding_record(object)? else {
            return Ok(None);
        };
        let name = Bytes::from(object.to_string());
        let removal = at.hidden_unlink_step(&name);
        if self.store.object(object).is_ok() {
            return Ok(Some(ForwardingAction::Abort(Box::new(removal))));
        }
        let by = pointer::pointer_to(object, &at.pointer.remote_name);
        let (pointer_id, set) = by.ok_or(FsError::Io)?;
        let done = UnlinkStep {
            parent: Some(Gfid::FORWARDING),
            name,
            gfid: Some(at.pointer_id),
            orphan: false,
            ..Default::default()
        };
        Ok(Some(ForwardingAction::Redirect(Box::new(Redirect {
            entry_set: SetIndex(set),
            repoint: Repoint {
                pointer: Some(pointer_id),
                home: SetIndex::to_home(at.pointer.home),
                away: at.pointer.remote_name.into(),
            },
            removal: Step::Unlink(done),
        }))))
    }
}
