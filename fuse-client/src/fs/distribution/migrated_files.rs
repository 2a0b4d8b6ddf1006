//! Follows files that migrate to another replica set while this mount has them open.
//!
//! The primary announces a possible migration in advance (`callbacks.rs`). After the migration, the
//! old set replies ESTALE. The client then asks the new set whether this mount has the file open
//! there. If so, it resends the operation to that set; the old set did not apply it.
//!
//! For a file that was not open, the old set reports the new location for a while.

use std::time::Instant;

use mortar_client::routing_target;
use mortar_client::session::{Call, CallReply, Idempotency};
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Caller, GetAttr, Object, Op, op};

use crate::fs::{Fs, FsResult, target_object};

impl Fs {
    /// Checks `reply` for files that have migrated to another replica set, and updates their cached
    /// locations. Returns `true` if the request failed with ESTALE because of a migration and must
    /// be resent to the new set. Also fetches, from the new set, any attributes that `reply` lacks
    /// because of a migration.
    ///
    /// A `copy_file_range` request is not resent: this function fails with `NotSupported` if its
    /// source or destination has migrated.
    pub(in crate::fs) fn needs_resend_after_migration(
        &self,
        caller: Caller,
        reply: &mut CallReply,
    ) -> FsResult<bool> {
        let queried_set = reply.set;
        let refused = reply.results.last().filter(|it| it.errno == libc::ESTALE);
        let forwarding = refused.and_then(|refused| refused.objects.first().copied());
        let is_refused = refused.is_some();
        let objects = reply.results.iter_mut().flat_map(|it| &mut it.objects);
        for object in objects.filter(|object| object.mode == 0) {
            // The object was still in this set when the operation was applied.
            let gfid = object.gfid.unwrap_or_default();
            let mut migrated = self.follow_migration(caller, gfid)?;
            if migrated.is_none() && self.has_migrated_from(gfid, queried_set) {
                let found = self.getattr_if_open_in(caller, gfid, self.home_of(gfid))?;
                migrated = found.map(|(object, _)| object);
            }
            *object = migrated.unwrap_or(*object);
        }
        if !is_refused {
            return Ok(false);
        }
        let ops = reply.ops.iter().filter_map(|op| op.op.as_ref());
        let mut files = ops.map(target_files);
        let Some([Some(file), other]) = files.next() else {
            return Ok(false);
        };
        if files.any(|files| files != [Some(file), None]) {
            return Ok(false);
        }
        if self.follow_migration(caller, file)?.is_none() {
            // The file migrated after this mount closed it, so use its last reported location.
            self.router.open_table().forget_location(file, queried_set);
            if let Some(gone) = forwarding.filter(|it| it.elsewhere && it.gfid == Some(file)) {
                self.router.cache_home(file, gone.home);
            }
        }
        // Another thread may have detected the migration first.
        let has_moved = self.home_of(file) != queried_set;
        let Some(other) = other else {
            return Ok(has_moved);
        };
        // The source and target of the copy may now be in different replica sets.
        match self.follow_migration(caller, other)?.is_some()
            || has_moved
            || self.has_migrated_from(other, queried_set)
        {
            true => Err(FsError::NotSupported),
            false => Ok(false),
        }
    }

    /// Returns whether a file that this mount holds open is now stored in a replica set other than
    /// `set`.
    fn has_migrated_from(&self, file: Gfid, set: SetIndex) -> bool {
        let home = self.router.open_table().home(file);
        home.is_some_and(|home| home != set)
    }

    /// Redirects this mount's I/O on the open file `gfid` to the replica set that the file has
    /// migrated to, and returns its attributes from there. The old set's primary announces the
    /// destination before a migration. Returns `None`, and changes nothing, if no migration was
    /// announced or the file has not arrived yet.
    pub(in crate::fs) fn follow_migration(
        &self,
        caller: Caller,
        gfid: Gfid,
    ) -> FsResult<Option<Object>> {
        let Some(to) = self.router.open_table().migration_target(gfid) else {
            return Ok(None);
        };
        let Some((object, sent_at)) = self.getattr_if_open_in(caller, gfid, to)? else {
            return Ok(None);
        };
        let before = self.session_of(gfid)?.loss_count();
        let after = self.router.session_with(to)?.loss_count();
        for file in self.handles.files_of(gfid) {
            file.loss_tracker.record_migration(before, after);
        }
        let home = SetIndex::to_home(Some(to));
        self.inodes.migrated(gfid, home);
        self.router.cache_home(gfid, home);
        self.router.open_table().record_migrated(gfid, to);
        self.inodes.update_attrs(&object, sent_at);
        tracing::debug!(%gfid, set = to.0, "an open file has migrated to another replica set");
        Ok(Some(object))
    }

    /// Fetches a file's attributes from the replica set `set`, with the request's send time.
    /// Returns `None` unless this mount has the file open in that set.
    fn getattr_if_open_in(
        &self,
        caller: Caller,
        gfid: Gfid,
        set: SetIndex,
    ) -> FsResult<Option<(Object, Instant)>> {
        let get = GetAttr {
            gfid: Some(gfid),
            held: true,
            ..GetAttr::default()
        };
        let mut reply = self.router.session_with(set)?.call(Call::new(
            caller,
            vec![Op {
                op: Some(op::Op::Getattr(get)),
            }],
            Idempotency::Read,
        ))?;
        match reply.take(0).and_then(|it| target_object(&it).copied()) {
            Ok(object) => Ok(Some((object, reply.sent_at))),
            Err(FsError::Stale) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Returns the files that `op` targets: source and destination for a range copy, otherwise at most
/// one. Operations on directory entries, such as create, link or lookup, target none.
fn target_files(op: &op::Op) -> [Option<Gfid>; 2] {
    match op {
        op::Op::CopyRange(copy) => [copy.from, copy.to],
        // These target a directory, and directories do not migrate.
        op::Op::Create(_)
        | op::Op::Link(_)
        | op::Op::Unlink(_)
        | op::Op::Rmdir(_)
        | op::Op::Rename(_)
        | op::Op::Lookup(_)
        | op::Op::Readdir(_) => [None, None],
        other => [routing_target(other), None],
    }
}
