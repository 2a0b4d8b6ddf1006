//! Files that are created without a name (`O_TMPFILE`) in another replica set than their directory.
//!
//! The directory's set plans the create, so the file inherits its group, default ACL and quota. The file's set
//! stores it as an orphan that the client's session has open. No pointer exists yet.
//!
//! Such a file has all its data before its first link. If that link were left without a pointer, the data would
//! stay in quarantine. So the link takes three steps, each durable before the next:
//!
//! 1. The directory's set creates the pointer without a name. This *link intent* equals a deleted pointer.
//! 2. The file's set adds the link.
//! 3. The pointer gets its name. This is the commit point.
//!
//! If step 3 is refused or interrupted, the deferred unlink of that pointer undoes step 2. Each transmission of the
//! request has its own pointer, so a late undo cannot remove the link of a later one.

use bytes::Bytes;
use mortar_common::link_dir::LinkDir;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid, Pointer, pointer};
use mortar_proto::data::change::Step;
use mortar_proto::data::{Create, CreateStep, Link, LinkStep, MakeAway};

use super::remote::{Prerequisite, pointer_dir_of};
use super::remote_request::{RemoteObject, RemoteRequest};
use crate::plan::context::METADATA_BYTES;
use crate::plan::{Context, PlanError, Planned};

/// The pointer with which one transmission of a request links an unnamed file.
#[derive(Clone, Copy)]
pub struct LinkIntent<'a> {
    /// The gfid of the pointer.
    pub pointer_id: Gfid,
    /// Returns whether no other replica can have been primary since the transmission arrived. Another
    /// primary would have begun to undo the link.
    pub is_valid: &'a dyn Fn() -> bool,
}

impl Context<'_> {
    /// Plans creating an unnamed file in another replica set. `step` describes the create `op` as if it
    /// were local.
    pub(in crate::plan) fn create_unnamed_remote(
        &self,
        step: CreateStep,
        op: &Create,
    ) -> Result<Box<Planned>, PlanError> {
        let create = MakeAway {
            step: Some(CreateStep {
                parent: None,
                open: false,
                ..step
            }),
            session: op.session_there,
            named_durably: false,
            home: op.home,
        };
        let created = self.remote_reply(RemoteRequest::Create(Box::new(create)))?;
        let mut planned = Planned::nothing(Vec::new()).created();
        planned.remote_objects = created.objects;
        Ok(planned)
    }

    /// Plans the first link of the unnamed (`O_TMPFILE`) file `object`, which another replica set
    /// stores, into the local directory `parent`. `intent` supplies the new entry's gfid; once it
    /// is invalid, the link fails with EAGAIN.
    pub(in crate::plan) fn link_unnamed_remote(
        &self,
        op: &Link,
        (object, parent): (Gfid, Gfid),
        intent: LinkIntent<'_>,
    ) -> Result<Box<Planned>, PlanError> {
        if !(intent.is_valid)() {
            return Err(FsError::Again.into());
        }
        self.check_space_for_pointer()?;
        let home = SetIndex::from_home(op.home).or(self.pointer_home(object));
        let target = RemoteObject { object, home };
        // Otherwise each retry would leave an intent for as long as the file's set is down.
        let found = self.remote_reply(RemoteRequest::Stat(target, Bytes::new()))?;
        if !found.objects.first().ok_or(FsError::Io)?.is_file() {
            return Err(FsError::NotPermitted.into());
        }
        let (id, this) = (intent.pointer_id, self.others.map_or(0, |it| it.this));
        let away = pointer::build_remote_name(&op.name, id, this, LinkDir::for_entry_of(parent));
        let pointer = Pointer {
            object,
            file_type: libc::S_IFREG,
            remote_name: away,
            home,
        };
        let nameless = self.pointer_step((parent, &Bytes::new()), id, &pointer)?;
        if !self.query_state(|sessions| sessions.is_orphan(id)) {
            return Err(Prerequisite::Local(vec![Step::Create(nameless)]).into());
        }
        let linked = self.remote_reply(RemoteRequest::Link {
            target,
            away: pointer.remote_name.into(),
            unnamed: true,
        })?;
        let commit = LinkStep {
            gfid: Some(id),
            parent: nameless.parent,
            name: op.name.clone(),
            orphan: true,
            shown_in: Some(parent),
        };
        let mut planned = Planned::disk(Step::Link(commit), vec![parent]);
        planned.remote_objects = linked.objects;
        planned.dir_to_sync = Some(pointer_dir_of(parent));
        Ok(planned.using_bytes(METADATA_BYTES).using_inodes(1))
    }
}
