//! Moves directories under the locks that a mount takes.

use bytes::Bytes;
use mortar_common::FsError;
use mortar_common::directory_move::{Ancestor, LockMode, LockTarget, Move, Precautions};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, Lock, LockKind, LockType, Lookup, Rename, RenameMode, SetLock};

use super::Bug;
use super::client::{Client, NEVER_KILLED};
use super::model::{Tree, split};

impl Client {
    /// Executes `rename`, which moves a directory between the paths `from` and `to` of `tree`.
    pub async fn move_directory(
        &mut self,
        mut rename: Rename,
        (from, to): (&str, &str),
        tree: &Tree,
    ) -> Result<data::Result, FsError> {
        let move_of = |from: &str, to: &str| Move {
            moved: tree.0[from].gfid,
            parent: tree.parent_of(from),
            from: ancestors(from, tree),
            to: ancestors(to, tree),
        };
        let mut moves = vec![move_of(from, to)];
        moves.extend((rename.how() == RenameMode::RenameExchange).then(|| move_of(to, from)));
        let mut precautions = Precautions::of(moves, &self.world.layout());
        let owner = self.world.clock_ms.get();
        match self.world.bug {
            Some(Bug::NoMoveLocks) => precautions.locks.clear(),
            Some(Bug::LocksEndWithCaller) => {}
            Some(_) | None => rename.lock_owner = owner,
        }
        // Only a caller that dies after it has sent the rename is of interest.
        let patience_ms =
            std::mem::replace(&mut self.killed_at_ms, NEVER_KILLED).saturating_sub(owner);
        let mut result = Err(FsError::Stale);
        if self.take(&precautions, owner).await? {
            self.killed_at_ms = self.world.clock_ms.get() + patience_ms;
            result = self
                .call_in(tree.parent_of(from), OpKind::Rename(rename))
                .await;
            self.killed_at_ms = NEVER_KILLED;
        }
        for target in precautions.locks.into_keys().rev() {
            self.set_lock(target, owner, LockType::LockUnlock).await?;
        }
        result
    }

    /// Takes the locks, and returns whether the paths are current.
    async fn take(&mut self, precautions: &Precautions, owner: u64) -> Result<bool, FsError> {
        for (target, mode) in &precautions.locks {
            let how = match mode {
                LockMode::Shared => LockType::LockRead,
                LockMode::Exclusive => LockType::LockWrite,
            };
            if !self.set_lock(*target, owner, how).await? {
                return Ok(false);
            }
        }
        for ancestor in precautions.paths.iter().flatten() {
            let (parent, name) = (
                Some(ancestor.parent),
                Bytes::copy_from_slice(&ancestor.name),
            );
            let check = match self.world.bug {
                Some(Bug::LocksEndWithCaller) => OpKind::Lookup(Lookup { parent, name }),
                Some(_) | None => OpKind::Rename(Rename {
                    from_parent: parent,
                    from_name: name.clone(),
                    gfid: Some(ancestor.directory),
                    to_parent: parent,
                    to_name: name,
                    ..Rename::default()
                }),
            };
            let found = self.call_in(ancestor.parent, check).await?;
            if found.errno != 0
                || found
                    .objects
                    .first()
                    .is_some_and(|it| it.gfid != Some(ancestor.directory))
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn set_lock(
        &mut self,
        target: LockTarget,
        owner: u64,
        how: LockType,
    ) -> Result<bool, FsError> {
        let (directory, range) = target.range();
        let lock = Lock {
            kind: LockKind::LockPosix.into(),
            r#type: how.into(),
            start: *range.start(),
            end: *range.end(),
            owner,
            ..Lock::default()
        };
        let set = SetLock {
            gfid: Some(directory),
            lock: Some(lock),
            wait_ms: 0,
        };
        loop {
            match self.call_in(directory, OpKind::Setlock(set)).await?.errno {
                libc::EAGAIN => {}
                errno => return Ok(errno == 0),
            }
        }
    }
}

/// Returns the directories above `path`, bottom up.
fn ancestors(path: &str, tree: &Tree) -> Vec<Ancestor> {
    let paths = std::iter::successors(Some(path), |it| {
        Some(split(it).0).filter(|it| !it.is_empty())
    });
    let ancestor = |path: &str| Ancestor {
        directory: tree.0[path].gfid,
        parent: tree.parent_of(path),
        name: split(path).1.as_bytes().into(),
    };
    paths.skip(1).map(ancestor).collect()
}
