//! The request-path side of migration: reports the home set of files to clients, and executes the
//! steps that move a file out of this set.

use std::sync::Arc;

use bytes::Bytes;
use mortar_common::placement::{Layout, SetIndex};
use mortar_common::{FsError, Gfid, SessionId};
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, Caller, FsyncStep, Op, Relocate, Request};

use super::{NotServed, RequestContext, error_of};
use crate::replica::Replica;
use crate::replica::keys::keys_of_op;
use crate::replica::primary::order::Origin;
use crate::replica::primary::plan::{self, Plan, Planned};

impl Replica {
    /// Tells the client which replica set stores each object in a reply, because a migrated file is
    /// no longer where the volume's layout says. Sets the location field `home` of every local
    /// object in `results`, and leaves other sets' objects unchanged. If the last operation failed
    /// because its object has migrated, adds the new location to that result.
    pub(super) fn attach_home_sets(
        &self,
        layout: &Layout,
        ops: &[Op],
        results: &mut [data::Result],
    ) {
        if let Some(last) = results.len().checked_sub(1)
            && matches!(results[last].errno, libc::ESTALE | libc::ENOENT)
        {
            let gone = self.with_internal_context(|context| context.migrated_location(&ops[last]));
            results[last].objects.extend(gone);
        }
        let set = SetIndex(self.setting().set);
        for object in results.iter_mut().flat_map(|result| result.objects_mut()) {
            if needs_home_field(set, layout, object, |gfid| self.store.object(gfid).is_ok()) {
                object.home = SetIndex::to_home(Some(set));
            }
        }
    }

    /// Durably records the future location of a file that is about to migrate to another replica
    /// set. The record takes effect when the local file is unlinked.
    ///
    /// # Errors
    /// The planner's errno if the file cannot migrate now, or [`FsError::Again`] if this replica
    /// cannot replicate changes.
    pub(in crate::replica::primary) fn prepare_migration(
        self: &Arc<Self>,
        relocate: Relocate,
    ) -> Result<(), FsError> {
        let op = Op {
            op: Some(OpKind::Relocate(relocate)),
        };
        let (request, no_origin) = (Request::default(), Origin::default());
        let done = self.plan_and_execute(
            &op,
            no_origin,
            None,
            &Bytes::new(),
            &internal_request(&request),
        );
        match done {
            Ok((result, _)) if result.errno == 0 => Ok(()),
            Ok((result, _)) => Err(FsError::from_errno(result.errno)),
            Err(_) => Err(FsError::Again),
        }
    }

    /// Performs the cutover of a migration: runs `finish_copy` to complete the target set's copy,
    /// then redirects the file's directory entry to that copy.
    ///
    /// Blocks all changes, opens, locks and renames of the file throughout. Calling the target set
    /// meanwhile cannot deadlock, because no client knows of the copy yet.
    ///
    /// # Errors
    /// The errors of planning and of `finish_copy`. [`FsError::Again`] if the file cannot migrate
    /// now or replicating the redirect fails.
    pub(in crate::replica::primary) fn cut_over_file<E: From<FsError>>(
        self: &Arc<Self>,
        relocate: &Relocate,
        finish_copy: impl FnOnce() -> Result<(), E>,
    ) -> Result<(), E> {
        let op = Op {
            op: Some(OpKind::Relocate(relocate.clone())),
        };
        let (request, layout) = (Request::default(), self.layout());
        let req = internal_request(&request);
        let mut held = keys_of_op(&op, req.session, None);
        loop {
            let guard = self.scheduler.acquire(held.clone());
            let others = self.other_sets(layout.as_deref(), Origin::default(), &[]);
            let planned = match plan::plan(&op, &self.plan_context(&req, None, &held, others)) {
                Ok(Plan::Ready(planned)) => planned,
                Ok(Plan::MoreKeys(keys)) => {
                    held = keys;
                    continue;
                }
                Ok(Plan::Prerequisite(_)) => return Err(FsError::Again.into()),
                Err(error) => return Err(error_of(&error).into()),
            };
            finish_copy()?;
            let committed = self.commit_migration(&planned);
            drop(guard);
            return committed.map_err(|_| FsError::Again.into());
        }
    }

    /// Commits a file migration by running the steps in `planned` on all in-sync replicas. The
    /// steps durably redirect the file's directory entry to the target replica set. Clients may
    /// modify the target's copy only after that.
    fn commit_migration(self: &Arc<Self>, planned: &Planned) -> Result<(), NotServed> {
        let fsync = planned.dir_to_sync.map(|parent| {
            Step::Fsync(FsyncStep {
                gfid: Some(parent),
                data_only: false,
            })
        });
        let steps = planned
            .step()
            .into_iter()
            .chain(&fsync)
            .chain(&planned.next_steps);
        for step in steps {
            self.order_step(step.clone(), Origin::default(), None)?;
        }
        Ok(())
    }
}

/// Returns whether `object`, part of a reply to a client, is stored in this replica set (`set`) but
/// does not say so yet in its `home` field. `is_stored` tests whether a gfid exists on the local
/// brick; it detects files that migrated here although `layout` assigns them to another set.
fn needs_home_field(
    set: SetIndex,
    layout: &Layout,
    object: &data::Object,
    is_stored: impl FnOnce(Gfid) -> bool,
) -> bool {
    let may_be_here = object.home == 0 && !object.elsewhere && object.mode != 0;
    object.gfid.filter(|_| may_be_here).is_some_and(|gfid| {
        layout.home_of(gfid) == set || (!gfid.is_in_every_set() && is_stored(gfid))
    })
}

/// Wraps `request` as an internal request, with no client session and default credentials.
fn internal_request(request: &Request) -> RequestContext<'_> {
    RequestContext {
        request,
        session: SessionId(0),
        caller: Caller::default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remote_file_without_a_home_field_is_not_reported_as_local() {
        let layout = Layout::even(2);
        let gfid = Gfid { hi: 7, lo: 7 };
        let home = layout.home_of(gfid);
        let other = SetIndex(1 - home.0);
        let object = data::Object {
            gfid: Some(gfid),
            mode: libc::S_IFREG,
            ..data::Object::default()
        };
        assert!(needs_home_field(home, &layout, &object, |_| false));
        assert!(
            !needs_home_field(other, &layout, &object, |_| false),
            "a file just created in the other set"
        );
        assert!(
            needs_home_field(other, &layout, &object, |_| true),
            "a file that has migrated here"
        );
        let root = data::Object {
            gfid: Some(Gfid::ROOT),
            ..object
        };
        assert!(needs_home_field(SetIndex(0), &layout, &root, |_| true));
        assert!(!needs_home_field(SetIndex(1), &layout, &root, |_| true));
        let with_home = data::Object { home: 2, ..object };
        assert!(!needs_home_field(home, &layout, &with_home, |_| true));
    }
}
