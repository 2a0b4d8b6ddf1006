//! Tracks the replica set that stores each object.
//!
//! A location in a reply is only a hint. It routes the requests for a closed object. An open file
//! stays bound to the set that has its opens and locks, until [`Homes::change_home`] moves it
//! with all its state.

use std::time::Instant;

use mortar_client::session::open_state::{OpenAtTarget, Registration, Transfer};
use mortar_client::session::{Call, CallReply, Idempotency};
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Caller, GetAttr, Object, Op, Open, op};

use super::Homes;
use crate::fs::{FsResult, may_have_been_applied};

/// An object in the replica set that stores it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Located {
    pub set: SetIndex,
    pub object: Object,
    pub open: OpenAtTarget,
    sent_at: Instant,
}

/// A replica set's reply to a [`probe`].
#[allow(clippy::large_enum_variant, reason = "it is only returned")]
pub(super) enum Presence {
    Here(Located),
    /// The set does not have the object. It may know where the object has migrated.
    Absent(Option<SetIndex>),
}

impl Homes<'_> {
    /// Returns the replica set to which requests for `gfid` go.
    pub(in crate::fs) fn home_of(self, gfid: Gfid) -> SetIndex {
        if self.is_surely_in_first_set(gfid) {
            return SetIndex::default();
        }
        let bound = self.fs.router.open_table().home(gfid);
        bound.unwrap_or_else(|| self.reported_home(gfid))
    }

    /// Returns `true` only if `gfid` is in the first replica set, whether it is open or not. With
    /// this fast path, a volume of one set need not lock the table of open files.
    fn is_surely_in_first_set(self, gfid: Gfid) -> bool {
        self.fs.router.uses_only_first_set() && self.reported_home(gfid) == SetIndex::default()
    }

    /// Returns the location of `gfid` that replies have reported, or else the one that the layout
    /// assigns.
    fn reported_home(self, gfid: Gfid) -> SetIndex {
        if gfid == Gfid::ROOT {
            return self.fs.router.home_of(gfid);
        }
        let home = self.fs.router.migrated_to(gfid);
        let home = home.or_else(|| SetIndex::from_home(self.fs.inodes.home(gfid)));
        home.unwrap_or_else(|| self.fs.router.home_of(gfid))
    }

    /// Moves this mount's state of the open file `gfid` to the replica set in which a reply has
    /// reported the file, if that set confirms it. The former set would report the migration too,
    /// but may be down.
    pub(in crate::fs) fn follow_reported_home(self, caller: Caller, gfid: Gfid) -> FsResult<()> {
        if self.is_surely_in_first_set(gfid) {
            return Ok(());
        }
        let Some(from) = self.fs.router.open_table().home(gfid) else {
            return Ok(());
        };
        let to = self.reported_home(gfid);
        if to == from {
            return Ok(());
        }
        let session = self.fs.router.session_with(to)?;
        let reply = session.call_unless_down(&probe(caller, gfid))?;
        match reply.map(presence_in).transpose()? {
            Some(Presence::Here(found)) => self.change_home(caller, gfid, from, &found),
            // The report may be outdated, so the set that has the file's state decides.
            Some(Presence::Absent(_)) | None => {
                let home = SetIndex::to_home(Some(self.home_of(gfid)));
                self.fs.router.cache_home(gfid, home);
                Ok(())
            }
        }
    }

    /// Asks the replica set `set` whether it stores `gfid`, and returns the object's location, or
    /// `None` if it is not there. Blocks while the set is down.
    pub(super) fn find_in(
        self,
        caller: Caller,
        gfid: Gfid,
        set: SetIndex,
    ) -> FsResult<Option<Located>> {
        let reply = self
            .fs
            .router
            .session_with(set)?
            .call(probe(caller, gfid))?;
        Ok(match presence_in(reply)? {
            Presence::Here(found) => Some(found),
            Presence::Absent(_) => None,
        })
    }

    /// Records that `gfid` has migrated out of the replica set `from`, and moves this mount's state
    /// of it. If the new set has not taken over an open file's state, the locks are lost and the
    /// file is reopened.
    pub(super) fn change_home(
        self,
        caller: Caller,
        gfid: Gfid,
        from: SetIndex,
        found: &Located,
    ) -> FsResult<()> {
        let old = self.fs.router.session_with(from)?;
        let new = self.fs.router.session_with(found.set)?;
        let table = self.fs.router.open_table();
        let home = SetIndex::to_home(Some(found.set));
        if found.open == OpenAtTarget::No {
            // Other threads use the new set before the file is reopened there.
            table.record_reopen(gfid, mortar_common::ProjectId(found.object.project));
        }
        self.fs.router.cache_home(gfid, home);
        let Some(transfer) = table.change_home(gfid, (from, found.set), found.open) else {
            return Ok(());
        };
        tracing::debug!(
            %gfid, set = found.set.0, ?transfer,
            "an open file has migrated to another replica set; its I/O now goes there"
        );
        self.fs.inodes.migrated(gfid, home);
        self.fs.inodes.update_attrs(&found.object, found.sent_at);
        let files = self.fs.handles.files_of(gfid);
        for file in &files {
            file.record
                .record_migration(old.loss_count(), new.loss_count());
        }
        if transfer == Transfer::Complete {
            self.fs.unsynced.record_transfer(gfid, &old);
        } else if files.iter().any(|it| it.check_locks().is_err()) {
            tracing::warn!(
                inode = gfid.ino(),
                "a locked file has migrated to another replica set while this client was evicted. \
                 Its locks are lost: it returns EIO until it is closed"
            );
            self.fs.invalidate_after_lock_loss(&[gfid]);
        }
        let opens = new.open_state();
        let Some(registration) = opens.share_open(gfid) else {
            return Ok(());
        };
        let outcome = match registration {
            Registration::AlreadyRegistered => Ok(()),
            Registration::Needed => new
                .call(reopen(caller, gfid))
                .and_then(|mut reply| reply.take(0).map(drop)),
        };
        match outcome {
            Ok(()) => opens.mark_registered(gfid),
            Err(error) if may_have_been_applied(error) => opens.mark_unconfirmed(gfid),
            Err(_) => {}
        }
        opens.close(gfid);
        match outcome {
            // The file has migrated again, which the caller's request finds out.
            Err(FsError::Stale) => Ok(()),
            outcome => outcome,
        }
    }
}

/// Returns the request that asks a replica set whether it stores `gfid`, and then whether this
/// mount has the file open there. In the reverse order, a file that migrates to the set between the
/// two questions would seem to lack its opens.
pub(in crate::fs) fn probe(caller: Caller, gfid: Gfid) -> Call<'static> {
    let ops = [false, true].map(|held| Op {
        op: Some(op::Op::Getattr(GetAttr {
            gfid: Some(gfid),
            held,
            ..GetAttr::default()
        })),
    });
    Call::new(caller, ops.into(), Idempotency::Read)
}

fn reopen(caller: Caller, gfid: Gfid) -> Call<'static> {
    let open = op::Op::Open(Open {
        gfid: Some(gfid),
        unnamed: true,
        ..Open::default()
    });
    Call::new(caller, vec![Op { op: Some(open) }], Idempotency::Repeatable)
}

/// Returns whether a replica set stores an object, and whether this mount has the object open
/// there, according to the set's `reply` to a [`probe`]. Fails if the reply has an error other
/// than ESTALE or ENOENT.
pub(super) fn presence_in(mut reply: CallReply) -> FsResult<Presence> {
    let first = reply.results.first().and_then(|it| it.objects.first());
    let object = first.copied().unwrap_or_default();
    if object.elsewhere {
        return Ok(Presence::Absent(SetIndex::from_home(object.home)));
    }
    match reply.take(0) {
        Ok(_) if object.mode != 0 => {}
        Ok(_) | Err(FsError::Stale | FsError::NotFound) => return Ok(Presence::Absent(None)),
        Err(error) => return Err(error),
    }
    let open = match reply.take(1) {
        Ok(_) => OpenAtTarget::Yes,
        Err(FsError::Stale | FsError::NotFound) => OpenAtTarget::No,
        Err(error) => return Err(error),
    };
    Ok(Presence::Here(Located {
        set: reply.set,
        object,
        open,
        sent_at: reply.sent_at,
    }))
}
