//! The request-path side of migration: reports the home set of files to clients, and executes the
//! steps that move a file out of this set.

use std::sync::Arc;

use bytes::Bytes;
use mortar_common::placement::{Layout, SetIndex};
use mortar_common::{FsError, Gfid, SessionId};
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, Caller, FsyncStep, Op, Relocate, Request};

use super::{Asked, Unanswered, error_of};
use crate::replica::Replica;
use crate::replica::keys::keys_of_op;
use crate::replica::primary::order::Origin;
use crate::replica::primary::plan::{self, Plan, Planned};

impl Replica {
    /// Sets the `home` field of every object in `results` that is stored in this replica set. If
    /// the last operation failed because its object has migrated, adds the new home to that result.
    ///
    /// Other sets fill in `home` for their own objects, unless they do not yet know that files may
    /// migrate. In that case the layout is still correct.
    pub(super) fn tell_homes(&self, layout: &Layout, ops: &[Op], results: &mut [data::Result]) {
        if let Some(last) = results.len().checked_sub(1)
            && matches!(results[last].errno, libc::ESTALE | libc::ENOENT)
        {
            let gone = self.with_context(|context| context.gone_to(&ops[last]));
            results[last].objects.extend(gone);
        }
        let set = SetIndex(self.setting().set);
        for object in results.iter_mut().flat_map(|result| result.objects_mut()) {
            if is_of(set, layout, object, |gfid| self.store.object(gfid).is_ok()) {
                object.home = SetIndex::to_home(Some(set));
            }
        }
    }

    /// Creates the pointer or forwarding record that will lead to a file after its migration.
    ///
    /// # Errors
    /// [`FsError::Again`] if the file cannot migrate now, or if this replica cannot order changes.
    pub(in crate::replica::primary) fn prepare_to_leave(
        self: &Arc<Self>,
        relocate: Relocate,
    ) -> Result<(), FsError> {
        let op = Op {
            op: Some(OpKind::Relocate(relocate)),
        };
        let (request, nobody) = (Request::default(), Origin::default());
        let done = self.carry_out_op(&op, nobody, None, &Bytes::new(), &housekeeping(&request));
        match done {
            Ok((result, _)) if result.errno == 0 => Ok(()),
            Ok((result, _)) => Err(FsError::from_errno(result.errno)),
            Err(_) => Err(FsError::Again),
        }
    }

    /// Performs the cutover of a migration: runs `last_part` to complete the target set's copy,
    /// then redirects the file's directory entry to that copy.
    ///
    /// Holds the conflict keys throughout, so no client can change, open, lock or rename the file.
    /// Calling the target set under these keys cannot deadlock, because no client knows of the copy
    /// yet.
    ///
    /// # Errors
    /// The errors of `last_part`, or [`FsError::Again`] if the file cannot migrate now.
    pub(in crate::replica::primary) fn leave<E: From<FsError>>(
        self: &Arc<Self>,
        relocate: &Relocate,
        last_part: impl FnOnce() -> Result<(), E>,
    ) -> Result<(), E> {
        let op = Op {
            op: Some(OpKind::Relocate(relocate.clone())),
        };
        let (request, layout) = (Request::default(), self.layout());
        let asked = housekeeping(&request);
        let mut held = keys_of_op(&op, asked.session, None);
        loop {
            let pass = self.gate.enter(held.clone());
            let others = self.other_sets(layout.as_deref(), Origin::default(), &[]);
            let planned = match plan::plan(&op, &self.context(&asked, None, &held, others)) {
                Ok(Plan::Ready(planned)) => planned,
                Ok(Plan::MoreKeys(keys)) => {
                    held = keys;
                    continue;
                }
                Ok(Plan::First(_)) => return Err(FsError::Again.into()),
                Err(error) => return Err(error_of(&error).into()),
            };
            last_part()?;
            let left = self.leave_for_good(&planned);
            drop(pass);
            return left.map_err(|_| FsError::Again.into());
        }
    }

    /// Orders the `planned` steps that durably redirect a migrated file's directory entry to the
    /// target set. Clients may modify the target copy only after that.
    fn leave_for_good(self: &Arc<Self>, planned: &Planned) -> Result<(), Unanswered> {
        let fsync = planned.synced.map(|parent| {
            Step::Fsync(FsyncStep {
                gfid: Some(parent),
                data_only: false,
            })
        });
        let steps = planned
            .step()
            .into_iter()
            .chain(&fsync)
            .chain(&planned.then);
        for step in steps {
            self.order_step(step.clone(), Origin::default(), None)?;
        }
        Ok(())
    }
}

/// Returns whether `object` in a reply is stored in `set` and its `home` field is still unset.
/// `is_stored` tests whether a gfid exists on the local brick.
fn is_of(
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
fn housekeeping(request: &Request) -> Asked<'_> {
    Asked {
        request,
        session: SessionId(0),
        caller: Caller::default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_of_a_set_that_does_not_say_so_is_not_taken_for_our_own() {
        let layout = Layout::even(2);
        let gfid = Gfid { hi: 7, lo: 7 };
        let home = layout.home_of(gfid);
        let other = SetIndex(1 - home.0);
        let object = data::Object {
            gfid: Some(gfid),
            mode: libc::S_IFREG,
            ..data::Object::default()
        };
        assert!(is_of(home, &layout, &object, |_| false));
        assert!(
            !is_of(other, &layout, &object, |_| false),
            "a file just created in the other set"
        );
        assert!(
            is_of(other, &layout, &object, |_| true),
            "a file that has migrated here"
        );
        let root = data::Object {
            gfid: Some(Gfid::ROOT),
            ..object
        };
        assert!(is_of(SetIndex(0), &layout, &root, |_| true));
        assert!(!is_of(SetIndex(1), &layout, &root, |_| true));
        let told = data::Object { home: 2, ..object };
        assert!(!is_of(home, &layout, &told, |_| true));
    }
}
