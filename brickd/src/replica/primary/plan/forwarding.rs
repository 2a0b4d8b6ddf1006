//! Forwarding records for migrating objects whose directory entry is in another replica set.
//!
//! The set that holds the entry cannot learn the new home atomically with the migration. The source
//! set therefore keeps a forwarding record in the directory [`Gfid::FORWARDING`]: a pointer to the
//! object, named after its gfid. The record is written before the object leaves and has no effect
//! until then. While it exists, requests for the object are redirected to the new home. It is
//! removed once the set that holds the entry has updated its pointer.

use bytes::Bytes;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid, Pointer, pointer};
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{CreateStep, Object, Op, Repoint, SetXattrStep, UnlinkStep};

use super::context::{S_IFLNK, S_IFREG};
use super::remote::{PointerEntry, read_pointer};
use super::staged::is_staged;
use super::{Context, PlanError, Planned, RemoteObject};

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
    /// The object in its new home.
    pub copy: RemoteObject,
    /// The step that removes the record.
    pub keep_copy: Step,
    /// The step that removes the record, and has the object unlinked in its new home.
    pub unlink_copy: Step,
}

impl Context<'_> {
    /// Returns the record that names the replica set to which `object` is migrating or has
    /// migrated, or `None` if there is none. Only objects whose directory entry is in another set
    /// get such a record.
    pub(super) fn forwarding_record(
        &self,
        object: Gfid,
    ) -> Result<Option<PointerEntry>, PlanError> {
        self.pointer_in(Gfid::FORWARDING, object.to_string().as_bytes())
    }

    /// Plans creating the record that redirects requests for an object once it has migrated to
    /// another replica set. `pointer` gives the object's new location, and `record_gfid` is the
    /// record's own gfid. If the records' directory is missing, a `Prerequisite` error has the
    /// caller create it first.
    pub(super) fn plan_forwarding_record(
        &self,
        record_gfid: Gfid,
        pointer: &Pointer,
    ) -> Result<Planned, PlanError> {
        self.ensure_pointers_subdir("given", Gfid::FORWARDING)?;
        let step = CreateStep {
            parent: Some(Gfid::FORWARDING),
            name: pointer.object.to_string().into(),
            gfid: Some(record_gfid),
            mode: S_IFLNK | 0o777,
            target: pointer.to_text().into(),
            ..CreateStep::default()
        };
        Ok(Planned::disk(Step::Create(step), vec![]))
    }

    /// Returns the action that finishes or aborts a migration of `object` out of this replica set,
    /// or `None` if no migration is recorded. Applies to objects whose directory entry is in
    /// another set.
    ///
    /// If the object has already left this set, the action updates its directory entry with the new
    /// location. Otherwise the action aborts the migration.
    ///
    /// # Errors
    /// [`PlanError::Frozen`] during the object's handover, and any error from the brick.
    pub fn forwarding_action(&self, object: Gfid) -> Result<Option<ForwardingAction>, PlanError> {
        let Some(at) = self.forwarding_record(object)? else {
            return Ok(None);
        };
        if self.handover_record(object)?.is_some() {
            return Err(PlanError::Frozen(object));
        }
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
            copy: RemoteObject::of(&at.pointer),
            repoint: Repoint {
                pointer: Some(pointer_id),
                home: SetIndex::to_home(at.pointer.home),
                away: at.pointer.remote_name.into(),
            },
            keep_copy: Step::Unlink(done),
            unlink_copy: removal,
        }))))
    }

    fn expected_here(&self, object: Option<Gfid>, home: u32) -> Option<Gfid> {
        object.filter(|object| self.has_home_here(*object, home))
    }

    /// Returns the new location of the object that `op` addresses, if it has migrated out of this
    /// replica set. Returns `None` if the object is still here or its new home is unknown.
    pub fn migrated_location(&self, op: &Op) -> Option<Object> {
        let (named, is_from_set) = match op.op.as_ref()? {
            // Only if the sender expects the object to be in this set.
            OpKind::Link(link) => (
                self.expected_here(link.gfid, link.home),
                link.parent == Some(Gfid::REMOTE),
            ),
            OpKind::Arrive(arrive) => (self.expected_here(arrive.gfid, arrive.home), true),
            OpKind::Unlink(unlink) if unlink.parent == Some(Gfid::REMOTE) => (unlink.gfid, true),
            op => (mortar_client::routing_target(op), false),
        };
        let is_here = |gfid| match self.object(gfid) {
            Ok(object) => !is_staged(&object),
            Err(error) => matches!(error, PlanError::Frozen(_)),
        };
        let object = named.filter(|named| !is_here(*named))?;
        // Another set retries until its pointer is redirected, which only a forwarding record ensures.
        if !is_from_set
            && let Some(home) = self.query_state(|sessions| sessions.migrated_to(object))
        {
            return Some(Object {
                gfid: Some(object),
                mode: S_IFREG,
                elsewhere: true,
                home: SetIndex::to_home(Some(home)),
                ..Object::default()
            });
        }
        Some(self.forwarding_record(object).ok()??.object())
    }
}

/// Plans updating a local directory entry whose object has migrated from one remote replica set to
/// another, so that the entry names the new set. Plans no change if the entry already reflects this
/// or a later migration.
pub(super) fn repoint(op: &Repoint, context: &Context<'_>) -> Result<Planned, PlanError> {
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
