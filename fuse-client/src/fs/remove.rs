//! UNLINK, RMDIR and RENAME. Each request carries the gfid that the entry was last seen to have. If
//! the brick finds a different one, the entry is looked up again.

use std::time::Instant;

use bytes::Bytes;
use mortar_common::name::check_entry_name;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{
    Caller, Lookup, Object, Release, Rename, RenameMode, Result as Answered, RmDir, Unlink, op,
};

use super::notes::Note;
use super::tree::Move;
use super::{Fs, FsResult, own_object};
use crate::cache::NodeId;
use mortar_client::session::Effect;

/// Maximum number of attempts to remove an entry that keeps being replaced.
const TRIES: usize = 4;

/// Maximum number of attempts with an expected rename target, after which the rename replaces any
/// target.
const TARGETS_FOLLOWED_MAX: usize = 4;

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
    /// dentry caches.
    pub fn rename(
        &self,
        caller: Caller,
        from: (NodeId, &[u8]),
        to: (NodeId, &[u8]),
        how: RenameHow,
    ) -> FsResult<()> {
        check_entry_name(from.1)?;
        check_entry_name(to.1)?;
        let (from_gfid, to_gfid) = (self.inodes.gfid(from.0)?, self.inodes.gfid(to.0)?);
        let mut moved = self.names.get(from_gfid, from.1);
        let mut replaced = self.names.get(to_gfid, to.1);
        let leaves_whiteout = matches!(
            how,
            RenameMode::RenameWhiteout | RenameMode::RenameWhiteoutNoreplace
        );
        let whiteout = leaves_whiteout.then(|| self.gfid_beside(from_gfid, from.1));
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
        };
        let is_sure = moved.is_some() || rename.to_gfid.is_some();
        let is_second_try = self.renames.was_refused(caller.pid);
        let mut moves = vec![Move {
            moved,
            from: from.0,
            to: to.0,
        }];
        if how == RenameMode::RenameExchange {
            moves.push(Move {
                moved: replaced,
                from: to.0,
                to: from.0,
            });
        }
        let seen_there = replaced;
        let ask = |rename: &Rename| {
            let _lock = self.may_move(caller, &moves)?;
            self.send_rename(caller, rename.clone(), seen_there)
        };
        let outcome = match ask(&rename) {
            Err(FsError::Io) if self.leaves_set(&rename) => {
                self.settle_move(caller, &rename, || ask(&rename))
            }
            outcome => outcome,
        };
        let (result, _) = match outcome {
            // Another mount has replaced the object, and the kernel would attach the new name to
            // the stale inode. On ESTALE it looks up both names again.
            Err(FsError::Stale) if is_sure && !is_second_try => {
                self.names.remove(from_gfid, from.1);
                self.names.remove(to_gfid, to.1);
                self.renames.refused(caller.pid);
                return Err(FsError::Stale);
            }
            // The entry changed again during the kernel's retry. Skip the gfid check, so that the
            // application sees no error.
            Err(FsError::Stale) if is_sure => {
                (rename.gfid, rename.to_gfid) = (None, None);
                (moved, replaced) = (None, None);
                ask(&rename)?
            }
            outcome => outcome?,
        };
        let was_guessed = moved.is_none();
        let moved = moved.or_else(|| result.objects.first().and_then(|object| object.gfid));
        self.names_moved((from_gfid, from.1), (to_gfid, to.1), how, moved, replaced);
        self.moved_to(moved, to);
        if how == RenameMode::RenameExchange {
            self.moved_to(replaced, from);
        }
        // The kernel may now associate these names with the wrong inodes.
        if how == RenameMode::RenameExchange && replaced.is_none() {
            self.drop_name(from);
        }
        if was_guessed {
            self.drop_name(to);
        }
        if let Some(replaced) = replaced {
            self.inodes.expire(self.inodes.node(replaced));
        }
        // Only these objects can have lost their last link through the rename.
        result
            .objects
            .iter()
            .for_each(|object| self.lost_name(object));
        Ok(())
    }

    /// Sends a rename. A rename across replica sets may complete after its caller is gone, so it
    /// carries the gfid of the `target` that it expects to replace. If other clients replace the
    /// target, retries with the new gfid a few times, and finally without the check.
    fn send_rename(
        &self,
        caller: Caller,
        mut rename: Rename,
        mut target: Option<Gfid>,
    ) -> FsResult<(Answered, Instant)> {
        if !self.leaves_set(&rename) {
            return self.change_op(caller, op::Op::Rename(rename), Effect::Once);
        }
        for _ in 0..TARGETS_FOLLOWED_MAX {
            rename.replaces = Some(target.unwrap_or_default());
            match self.change_op(caller, op::Op::Rename(rename.clone()), Effect::Once) {
                Err(FsError::Stale) => {}
                outcome => return outcome,
            }
            let parent = rename.to_parent.unwrap_or_default();
            let now = match self.look_again(caller, parent, &rename.to_name) {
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
        self.change_op(caller, op::Op::Rename(rename), Effect::Once)
    }

    /// Returns whether the source and target directories of `rename` are in different replica sets.
    fn leaves_set(&self, rename: &Rename) -> bool {
        let home_of = |directory: Option<Gfid>| directory.map(|it| self.router.home_of(it));
        home_of(rename.from_parent) != home_of(rename.to_parent)
    }

    /// Determines the outcome of a rename across replica sets whose request was lost together with
    /// all bricks that knew of it, and resends it if needed. Otherwise a started rename could
    /// complete later and overwrite newer data under the target name.
    ///
    /// Any change to the source entry completes a pending rename first, so the source is renamed to
    /// itself to force a definite outcome.
    fn settle_move(
        &self,
        caller: Caller,
        rename: &Rename,
        ask_again: impl Fn() -> FsResult<(Answered, Instant)>,
    ) -> FsResult<(Answered, Instant)> {
        let stay = Rename {
            to_parent: rename.from_parent,
            to_name: rename.from_name.clone(),
            how: RenameMode::RenameReplace.into(),
            whiteout: None,
            to_gfid: None,
            ..rename.clone()
        };
        let stayed = self.change_op(caller, op::Op::Rename(stay), Effect::Repeatable);
        match stayed.and_then(|_| ask_again()) {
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
        match own_object(&found)?.gfid {
            there if there == rename.gfid => Ok((found, sent_at)),
            _ => Err(FsError::Io),
        }
    }

    fn drop_name(&self, (parent, name): (NodeId, &[u8])) {
        let (name, then) = (name.into(), None);
        self.notes.push(Note::DropName { parent, name, then });
    }

    /// Updates the recorded location of the object `moved` after a rename, if it is a directory.
    fn moved_to(&self, moved: Option<Gfid>, (parent, name): (NodeId, &[u8])) {
        if let Some(moved) = moved {
            self.places.renamed(self.inodes.node(moved), parent, name);
        }
    }

    fn names_moved(
        &self,
        from: (Gfid, &[u8]),
        to: (Gfid, &[u8]),
        how: RenameHow,
        moved: Option<Gfid>,
        replaced: Option<Gfid>,
    ) {
        let [at_from, at_to] = [from, to].map(|(parent, name)| self.old_names.get(parent, name));
        let at_to = at_to.filter(|_| how == RenameMode::RenameExchange);
        self.old_names.set(from.0, from.1, at_to);
        self.old_names.set(to.0, to.1, at_from);
        match moved {
            Some(moved) => self.names.put(to.0, to.1, moved),
            None => self.names.remove(to.0, to.1),
        }
        match (how, replaced) {
            (RenameMode::RenameExchange, Some(replaced)) => {
                self.names.put(from.0, from.1, replaced);
            }
            _ => self.names.remove(from.0, from.1),
        }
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
        let mut remembered = self.names.get(parent_gfid, name);
        for _ in 0..TRIES {
            let gfid = match remembered.take() {
                Some(gfid) => gfid,
                None => self.look_again(caller, parent_gfid, name)?,
            };
            match self.remove_this(caller, parent_gfid, name, gfid, removal) {
                // The entry is gone or refers to another object. Only a new lookup can tell which.
                Err(FsError::NotFound | FsError::Stale) => {}
                outcome => {
                    if outcome.is_ok() {
                        self.names.remove(parent_gfid, name);
                        self.old_names.set(parent_gfid, name, None);
                    }
                    return outcome;
                }
            }
        }
        Err(FsError::Stale)
    }

    pub(super) fn look_again(&self, caller: Caller, parent: Gfid, name: &[u8]) -> FsResult<Gfid> {
        let lookup = Lookup {
            parent: Some(parent),
            name: Bytes::copy_from_slice(name),
        };
        let (result, _, _) = self.read_op(caller, op::Op::Lookup(lookup))?;
        own_object(&result)?.gfid.ok_or(FsError::Io)
    }

    /// Unlinks or removes the directory entry `name`, provided that it refers to `gfid`. A recently
    /// closed file is released in the same request, so that the primary need not keep it briefly as
    /// an orphan.
    fn remove_this(
        &self,
        caller: Caller,
        parent: Gfid,
        name: &[u8],
        gfid: Gfid,
        removal: Removal,
    ) -> FsResult<()> {
        let (parent, gfid_meant) = (Some(parent), Some(gfid));
        let name = Bytes::copy_from_slice(name);
        let op = match removal {
            Removal::Unlink => op::Op::Unlink(Unlink {
                parent,
                name,
                gfid: gfid_meant,
            }),
            Removal::RmDir => op::Op::Rmdir(RmDir {
                parent,
                name,
                gfid: gfid_meant,
            }),
        };
        let session = self.session_of(gfid)?;
        let holdings = session.holdings();
        let waiting = session.patience(&caller);
        let go_on = || session.may_go_on(&waiting);
        // The release can be combined with the unlink only if both go to the same replica set.
        let is_elsewhere = parent.is_some_and(|it| self.router.home_of(it) != self.home_of(gfid));
        if removal == Removal::RmDir || is_elsewhere || !holdings.take_if_idle(gfid, &go_on)? {
            return self.remove_alone(caller, op);
        }
        let release = op::Op::Release(Release { gfid: gfid_meant });
        let answer = self.ask(caller, vec![release, op.clone()], &[], Effect::Once);
        let mut answer = match answer {
            Ok(answer) => answer,
            Err(error) => {
                holdings.not_released(&[gfid]);
                return Err(error);
            }
        };
        if answer.take(0).is_err() {
            // The primary had no record of the open, so the removal was not executed.
            match self.follow(caller, gfid)? {
                Some(_) => holdings.not_released(&[gfid]),
                None => holdings.released(&[gfid]),
            }
            return self.remove_alone(caller, op);
        }
        holdings.released(&[gfid]);
        if let Some(object) = answer.take(1)?.objects.first() {
            self.lost_name(object);
        }
        Ok(())
    }

    fn remove_alone(&self, caller: Caller, op: op::Op) -> FsResult<()> {
        let (result, _) = self.change_op(caller, op, Effect::Once)?;
        if let Some(object) = result.objects.first() {
            self.lost_name(object);
        }
        Ok(())
    }

    /// Updates the inode table after `object` lost a link. If the object is stored in another
    /// replica set, expires its attributes, so that the link count is fetched again.
    fn lost_name(&self, object: &Object) {
        match object.gfid.filter(|_| object.elsewhere) {
            Some(gfid) => self.inodes.expire(self.inodes.node(gfid)),
            None => self.inodes.name_removed(object),
        }
    }
}
