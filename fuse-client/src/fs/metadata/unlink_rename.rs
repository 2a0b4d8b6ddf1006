//! UNLINK, RMDIR and RENAME. Each request carries the gfid that the entry was last seen to have. If
//! the brick finds a different one, the entry is looked up again.

use std::time::Instant;

use bytes::Bytes;
use mortar_common::directory_move::Move;
use mortar_common::name::check_entry_name;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{
    Caller, Lookup, Object, Release, Rename, RenameMode, Result as Answered, RmDir, Unlink, op,
};

use crate::cache::{NodeId, Place};
use crate::fs::InFlight;
use crate::fs::coherence::invalidations::Invalidation;
use crate::fs::coherence::syscall_retries::Cause;
use crate::fs::distribution::rename_lock::RenameLockGuard;
use crate::fs::{Fs, FsResult, target_object};
use mortar_client::session::Idempotency;

/// Maximum number of attempts to remove an entry that keeps being replaced.
const REMOVE_ATTEMPTS_MAX: usize = 4;

/// Maximum number of attempts with an expected rename target, after which the rename replaces any
/// target.
const TARGETS_FOLLOWED_MAX: usize = 4;
/// Maximum number of attempts to move an entry that other mounts keep replacing.
const PIN_ATTEMPTS_MAX: u32 = 64;

/// The renameat2(2) mode: how an existing target and the source entry are treated.
pub type RenameHow = RenameMode;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Removal {
    Unlink,
    RmDir,
}

impl Fs {
    /// Removes the directory entry of a non-directory.
    pub fn unlink(&self, caller: Caller, parent: NodeId, name: &[u8]) -> FsResult<()> {
        self.remove(caller, parent, name, Removal::Unlink)
    }

    /// Removes an empty directory.
    pub fn rmdir(&self, caller: Caller, parent: NodeId, name: &[u8]) -> FsResult<()> {
        self.remove(caller, parent, name, Removal::RmDir)
    }

    /// Renames the entry `from` to `to`, each given as (parent directory, name), and updates the
    /// dentry caches. Fails once with ESTALE if another mount has replaced the source, so that the
    /// kernel looks up both names again. Moving a directory in a volume of several replica sets
    /// takes locks against cycles.
    pub fn rename(
        &self,
        caller: Caller,
        from: (NodeId, &[u8]),
        to: (NodeId, &[u8]),
        how: RenameHow,
    ) -> FsResult<()> {
        check_entry_name(from.1)?;
        check_entry_name(to.1)?;
        let from_gfid = self.inodes.gfid(from.0)?;
        let to_gfid = self.inodes.gfid(to.0)?;
        let locked = [
            self.lock_name(from_gfid, from.1)?,
            self.lock_name(to_gfid, to.1)?,
        ];
        let mut moved = self.names.lock().gfid(from_gfid, from.1);
        let mut replaced = self.names.lock().gfid(to_gfid, to.1);
        if let Some(op::Op::Rename(sent)) = InFlight::replayed_change().as_deref() {
            (moved, replaced) = (sent.gfid, sent.to_gfid);
        } else {
            moved = moved.or_else(|| self.find_inherited(caller, from_gfid, from.1));
            if how == RenameMode::RenameExchange {
                replaced = replaced.or_else(|| self.find_inherited(caller, to_gfid, to.1));
            }
        }
        let leaves_whiteout = matches!(
            how,
            RenameMode::RenameWhiteout | RenameMode::RenameWhiteoutNoreplace
        );
        let layout = self.router.layout();
        let whiteout = leaves_whiteout.then(|| self.placer().colocated_gfid(from_gfid, from.1));
        let mut rename = Rename {
            from_parent: Some(from_gfid),
            from_name: Bytes::copy_from_slice(from.1),
            gfid: moved,
            to_parent: Some(to_gfid),
            to_name: Bytes::copy_from_slice(to.1),
            how: how.into(),
            whiteout,
            // Only for an exchange: in other modes the kernel looks up the target name as part of
            // the rename.
            to_gfid: replaced.filter(|_| how == RenameMode::RenameExchange),
            replaces: None,
            skips_root_lock: false,
            lock_owner: 0,
            to_home: SetIndex::to_home(layout.map(|_| self.homes().home_of(to_gfid))),
        };
        let checks_gfid = moved.is_some() || rename.to_gfid.is_some();
        let is_second_try = self.retries.take_estale(caller.pid, Cause::ReplacedName);
        let expected_target = replaced;
        let send = |rename: &Rename| {
            self.rename_under_locks(caller, rename, [from.0, to.0], expected_target)
        };
        let outcome = match send(&rename) {
            Err(FsError::Io) if self.is_cross_set_rename(&rename) => {
                self.resolve_lost_rename(caller, &rename, || send(&rename))
            }
            outcome => outcome,
        };
        let (result, _) = match outcome {
            // Another mount has replaced the object, and the kernel would attach the new name to
            // the stale inode. On ESTALE it looks up both names again.
            Err(FsError::Stale) if checks_gfid && !is_second_try => {
                self.names.lock().set_gfid(from_gfid, from.1, None);
                self.names.lock().set_gfid(to_gfid, to.1, None);
                self.retries.record_estale(caller.pid, Cause::ReplacedName);
                return Err(FsError::Stale);
            }
            // The entry changed again during the kernel's retry. Skip the gfid check, so that the
            // application sees no error.
            Err(FsError::Stale) if checks_gfid => {
                (rename.gfid, rename.to_gfid) = (None, None);
                (moved, replaced) = (None, None);
                send(&rename)?
            }
            outcome => outcome?,
        };
        let [at_from, at_to] = locked.map(|it| it.take_dentry());
        let at_to = at_to.filter(|_| how == RenameMode::RenameExchange);
        for (dentry, name) in [(at_from, (to_gfid, to.1)), (at_to, (from_gfid, from.1))] {
            if self.is_cross_set_rename(&rename) {
                self.session_of(name.0)?.lease_cache().drop_inexact(name.0);
            }
            dentry
                .into_iter()
                .for_each(|it| self.rename_leased_dentry(caller, it, name));
        }
        let was_guessed = moved.is_none();
        // A replayed reply may list the other object of an exchange, or the whiteout, first.
        let is_plain = !leaves_whiteout && how != RenameMode::RenameExchange;
        let reported = result.objects.first().filter(|_| is_plain);
        let moved = moved.or_else(|| reported?.gfid);
        let [source, target] = [(from, from_gfid, moved), (to, to_gfid, replaced)].map(
            |((node, name), parent, object)| {
                (
                    Place { node, parent, name },
                    object.map(|it| (it, self.inodes.node(it))),
                )
            },
        );
        let moves = [(source, target.0), (target, source.0)];
        let moves = &moves[..if how == RenameMode::RenameExchange {
            2
        } else {
            1
        }];
        self.names.lock().rename(moves, mortar_sys::now());
        // The kernel may now associate these names with the wrong inodes.
        if how == RenameMode::RenameExchange && replaced.is_none() {
            self.queue_dentry_invalidation(from);
        }
        if was_guessed {
            self.queue_dentry_invalidation(to);
        }
        if let Some(replaced) = replaced {
            self.inodes.expire(self.inodes.node(replaced));
        }
        // Only these objects can have lost their last link through the rename.
        result
            .objects
            .iter()
            .for_each(|object| self.record_link_removed(object));
        Ok(())
    }

    /// Sends a rename between the directories `parents`. In a volume of several replica sets, first
    /// takes the locks that keep a moved directory out of a cycle.
    fn rename_under_locks(
        &self,
        caller: Caller,
        rename: &Rename,
        [from, to]: [NodeId; 2],
        target: Option<Gfid>,
    ) -> FsResult<(Answered, Instant)> {
        if let Some(sent) = InFlight::replayed_change() {
            return self.change_op(caller, *sent, Idempotency::NonIdempotent);
        }
        let Some(layout) = self.router.layout().filter(|_| from != to) else {
            return self.send_rename(caller, rename.clone(), target);
        };
        let is_exchange = rename.how() == RenameMode::RenameExchange;
        let mut attempts = 1..PIN_ATTEMPTS_MAX;
        let is_pinned = rename.gfid.is_some() && (!is_exchange || rename.to_gfid.is_some());
        loop {
            let mut pinned = rename.clone();
            let mut moves = Vec::new();
            let mut moves_directory = false;
            let source = (&mut pinned.gfid, &rename.from_name, from, to);
            let other = is_exchange.then_some((&mut pinned.to_gfid, &rename.to_name, to, from));
            for (gfid, name, from, to) in [source].into_iter().chain(other) {
                let cached = gfid
                    .and_then(|it| Some((it, self.inodes.last_attrs(self.inodes.node(it))?.mode)));
                let (moved, mode) = match cached {
                    Some(known) => known,
                    None => self.lookup_entry(caller, self.inodes.gfid(from)?, name)?,
                };
                if *gfid.get_or_insert(moved) != moved {
                    return Err(FsError::Stale);
                }
                moves_directory |= mode & libc::S_IFMT == libc::S_IFDIR;
                moves.push((moved, from, to));
            }
            let with_paths = |(moved, from, to)| {
                Ok(Move {
                    moved,
                    parent: self.inodes.gfid(from)?,
                    from: self.cached_ancestors(from)?,
                    to: self.cached_ancestors(to)?,
                })
            };
            let moves = moves.into_iter().map(with_paths);
            let locks = moves_directory
                .then(|| {
                    RenameLockGuard::lock_and_check(
                        self,
                        caller,
                        moves.collect::<FsResult<_>>()?,
                        &layout,
                    )
                })
                .transpose()?;
            locks.iter().for_each(|it| it.protect(&mut pinned));
            match self.send_rename(caller, pinned, target) {
                Err(FsError::Stale) if !is_pinned && attempts.next().is_some() => {}
                outcome => return outcome,
            }
        }
    }

    /// Sends a rename to the bricks. `target` is the object expected at the destination name, or
    /// `None` if the name should be free.
    ///
    /// A rename between replica sets can complete late and overwrite a newer file. To prevent that,
    /// the bricks reject the rename if the destination is not `target`. After a rejection, looks up
    /// the destination and retries with the object found. The last of a few attempts omits the
    /// check.
    fn send_rename(
        &self,
        caller: Caller,
        mut rename: Rename,
        mut target: Option<Gfid>,
    ) -> FsResult<(Answered, Instant)> {
        if !self.is_cross_set_rename(&rename) {
            return self.change_op(caller, op::Op::Rename(rename), Idempotency::NonIdempotent);
        }
        for _ in 0..TARGETS_FOLLOWED_MAX {
            rename.replaces = Some(target.unwrap_or_default());
            match self.change_op(
                caller,
                op::Op::Rename(rename.clone()),
                Idempotency::NonIdempotent,
            ) {
                Err(FsError::Stale) => {}
                outcome => return outcome,
            }
            let parent = rename.to_parent.unwrap_or_default();
            let now = match self.lookup_gfid(caller, parent, &rename.to_name) {
                Err(FsError::NotFound) => None,
                other => Some(other?),
            };
            // The target is unchanged, so the source is stale, or a target appeared and
            // disappeared.
            if std::mem::replace(&mut target, now) == now {
                break;
            }
        }
        rename.replaces = None;
        self.change_op(caller, op::Op::Rename(rename), Idempotency::NonIdempotent)
    }

    /// Returns whether the source and target directories of `rename` are in different replica sets.
    fn is_cross_set_rename(&self, rename: &Rename) -> bool {
        let home_of = |directory: Option<Gfid>| directory.map(|it| self.homes().home_of(it));
        home_of(rename.from_parent) != home_of(rename.to_parent)
    }

    /// Completes a rename between replica sets whose outcome is unknown because the session was
    /// lost. If left half done, the rename could later overwrite a newer file.
    ///
    /// First renames the source name to itself, which makes the bricks finish the interrupted
    /// rename, if any. Then retries the original rename by calling `resend`. If the source name is
    /// gone, looks up the destination name: succeeds if it refers to the renamed object, and
    /// otherwise fails with EIO.
    fn resolve_lost_rename(
        &self,
        caller: Caller,
        rename: &Rename,
        resend: impl Fn() -> FsResult<(Answered, Instant)>,
    ) -> FsResult<(Answered, Instant)> {
        let self_rename = Rename {
            to_parent: rename.from_parent,
            to_name: rename.from_name.clone(),
            how: RenameMode::RenameReplace.into(),
            whiteout: None,
            to_gfid: None,
            to_home: 0,
            ..rename.clone()
        };
        let settled = self.change_op(caller, op::Op::Rename(self_rename), Idempotency::Repeatable);
        match settled.and_then(|_| resend()) {
            Err(FsError::NotFound | FsError::Stale) => {}
            outcome => return outcome,
        }
        let lookup = Lookup {
            parent: rename.to_parent,
            name: rename.to_name.clone(),
        };
        let (found, _, sent_at) = self
            .read_op(caller, op::Op::Lookup(lookup))
            .map_err(|_| FsError::Io)?;
        match target_object(&found)?.gfid {
            there if there == rename.gfid => Ok((found, sent_at)),
            _ => Err(FsError::Io),
        }
    }

    pub(in crate::fs) fn queue_dentry_invalidation(&self, (parent, name): (NodeId, &[u8])) {
        let name = name.into();
        let then = None;
        self.dentry_invalidations
            .push(Invalidation::Dentry { parent, name, then });
    }

    fn remove(
        &self,
        caller: Caller,
        parent: NodeId,
        name: &[u8],
        removal: Removal,
    ) -> FsResult<()> {
        check_entry_name(name)?;
        let parent_gfid = self.inodes.gfid(parent)?;
        let locked = self.lock_name(parent_gfid, name)?;
        let mut cached = self.names.lock().gfid(parent_gfid, name);
        for _ in 0..REMOVE_ATTEMPTS_MAX {
            let removed = match self.replayed_reply(caller) {
                Some(reply) => reply
                    .and_then(|mut it| it.take(it.ops.len() - 1))
                    .map(|it| {
                        it.objects
                            .iter()
                            .take(1)
                            .for_each(|it| self.record_link_removed(it))
                    }),
                None => {
                    let gfid = cached
                        .take()
                        .map_or_else(|| self.lookup_gfid(caller, parent_gfid, name), Ok)?;
                    self.remove_entry(caller, parent_gfid, name, gfid, removal)
                }
            };
            match removed {
                // The entry is gone or refers to another object. Only a new lookup can tell which.
                Err(FsError::NotFound | FsError::Stale) => {}
                outcome => {
                    if outcome.is_ok() {
                        locked.take_dentry();
                        self.names.lock().remove(Place {
                            node: parent,
                            parent: parent_gfid,
                            name,
                        });
                    }
                    return outcome;
                }
            }
        }
        Err(FsError::Stale)
    }

    pub(in crate::fs) fn lookup_gfid(
        &self,
        caller: Caller,
        parent: Gfid,
        name: &[u8],
    ) -> FsResult<Gfid> {
        Ok(self.lookup_entry(caller, parent, name)?.0)
    }

    /// Returns the gfid and the file type of the entry `name` in `parent`.
    fn lookup_entry(&self, caller: Caller, parent: Gfid, name: &[u8]) -> FsResult<(Gfid, u32)> {
        let lookup = Lookup {
            parent: Some(parent),
            name: Bytes::copy_from_slice(name),
        };
        let (result, _, _) = self.read_op(caller, op::Op::Lookup(lookup))?;
        let object = target_object(&result)?;
        Ok((object.gfid.ok_or(FsError::Io)?, object.mode))
    }

    /// Sends an unlink or rmdir of the entry `name` in `parent`. The removal succeeds only if the
    /// entry refers to `gfid`.
    ///
    /// If this mount has closed the file but not yet told the primary, the close is sent in the
    /// same request, so that the file can be freed at once. This requires the file and `parent` to
    /// be in the same replica set.
    fn remove_entry(
        &self,
        caller: Caller,
        parent: Gfid,
        name: &[u8],
        gfid: Gfid,
        removal: Removal,
    ) -> FsResult<()> {
        let parent = Some(parent);
        let expected_gfid = Some(gfid);
        let name = Bytes::copy_from_slice(name);
        let op = match removal {
            Removal::Unlink => op::Op::Unlink(Unlink {
                parent,
                name,
                gfid: expected_gfid,
            }),
            Removal::RmDir => op::Op::Rmdir(RmDir {
                parent,
                name,
                gfid: expected_gfid,
            }),
        };
        let session = self.session_of(gfid)?;
        let opens = session.open_state();
        let waiting = session.wait_policy(&caller);
        let go_on = || session.check_wait(&waiting);
        // The release can be combined with the unlink only if both go to the same replica set.
        let is_remote =
            parent.is_some_and(|it| self.homes().home_of(it) != self.homes().home_of(gfid));
        if removal == Removal::RmDir
            || is_remote
            || parent.is_some_and(|it| self.change_logger().is_delegated(&session, it))
            || !opens.take_if_idle(gfid, &go_on)?
        {
            return self.send_removal(caller, op);
        }
        let release = op::Op::Release(Release {
            gfid: expected_gfid,
        });
        let reply = self.send_ops(
            caller,
            vec![release, op.clone()],
            &[],
            Idempotency::NonIdempotent,
        );
        let mut reply = match reply {
            Ok(reply) => reply,
            Err(error) => {
                opens.abort_release(&[gfid]);
                return Err(error);
            }
        };
        if reply.take(0).is_err() {
            // The primary had no record of the open, so the removal was not executed.
            self.homes()
                .follow_migration(caller, gfid)
                .inspect_err(|_| opens.abort_release(&[gfid]))?;
            opens.finish_release(&[gfid]);
            return self.send_removal(caller, op);
        }
        opens.finish_release(&[gfid]);
        if let Some(object) = reply.take(1)?.objects.first() {
            self.record_link_removed(object);
        }
        Ok(())
    }

    fn send_removal(&self, caller: Caller, op: op::Op) -> FsResult<()> {
        let (result, _) = self.change_op(caller, op, Idempotency::NonIdempotent)?;
        if let Some(object) = result.objects.first() {
            self.record_link_removed(object);
        }
        Ok(())
    }

    /// Updates the inode table after an unlink, rmdir or rename removed a link to `object`. If the
    /// object is in another replica set than the removed entry, expires its cached attributes
    /// instead, so that the link count is fetched again.
    fn record_link_removed(&self, object: &Object) {
        match object.gfid.filter(|_| object.elsewhere) {
            Some(gfid) => self.inodes.expire(self.inodes.node(gfid)),
            None => self.inodes.record_unlink(object),
        }
    }
}
