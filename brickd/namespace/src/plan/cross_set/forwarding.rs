//! Redirects the pointers to a migrated object, and settles the forwarding records of release 0.2.0.
//!
//! That release wrote a record in [`Gfid::FORWARDING`] before it migrated a file whose directory entry
//! is in another set: a pointer to the copy, named after the file's gfid. It has no effect until the
//! file is gone. It is removed once the set that holds the entry has updated its pointer.

use bytes::Bytes;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid, Pointer, pointer};
use mortar_proto::data::change::Step;
use mortar_proto::data::{Repoint, SetXattrStep, UnlinkStep};

use super::remote::{PointerEntry, read_pointer};
use crate::plan::{Context, PlanError, Planned};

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

/// Plans updating a local directory entry whose object has migrated from one remote replica set to
/// another, so that the entry names the new set. Plans no change if the entry already reflects this
/// or a later migration.
pub(in crate::plan) fn repoint(op: &Repoint, context: &Context<'_>) -> Result<Planned, PlanError> {
    let pointer_id = context.gfid_or_previous(op.pointer)?;
    context.object(pointer_id)?;
    let home = SetIndex::from_home(op.home).ok_or(FsError::Invalid)?;
    if !pointer_id.is_pointer() {
        return Err(FsError::Invalid.into());
    }
    let pointer = read_pointer(context.store, pointer_id)?.ok_or(FsError::Invalid)?;
    if !pointer::is_later_name(&op.away, &pointer.remote_name) {
        // The object has migrated again, and that update arrived first.
        return Ok(Planned::nothing(Vec::new()));
    }
    let step = SetXattrStep {
        gfid: Some(pointer_id),
        name: Bytes::from_static(pointer::HOME_XATTR),
        value: Pointer::home_xattr_value(home, &op.away).into(),
        new_mode: None,
    };
    Ok(Planned::disk(Step::Setxattr(step), Vec::new()))
}
