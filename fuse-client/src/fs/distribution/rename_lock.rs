//! Takes the locks of a directory move in a distributed volume, and verifies its cached paths.
//! [`mortar_common::directory_move`] has the rules.

use std::time::Duration;

use bytes::Bytes;
use mortar_common::directory_move::{Ancestor, LockMode, LockTarget, Move, Precautions};
use mortar_common::placement::Layout;
use mortar_common::{FsError, ids};
use mortar_proto::data::{Caller, Lock, LockKind, LockType, Rename, SetLock, op};

use crate::cache::NodeId;
use crate::fs::{Fs, FsResult, uninterruptible};
use mortar_client::records::Kept;
use mortar_client::session::{Idempotency, has_pending_signal};
use mortar_proto::mount::Unlock;

/// How long the primary may hold a request for the lock before it replies EAGAIN.
const SERVER_WAIT: Duration = Duration::from_millis(100);
/// Maximum number of ancestors of a directory. More indicate a corrupt tree.
const ANCESTORS_MAX: usize = 1 << 12;
/// Maximum number of entries verified in one request.
const LOOKUPS_MAX: usize = 64;

/// Guard for the locks that keep other mounts from making conflicting moves.
pub(in crate::fs) struct RenameLockGuard<'a> {
    fs: &'a Fs,
    caller: Caller,
    owner: u64,
    locked: Vec<(LockTarget, Kept<Unlock>)>,
}

impl Drop for RenameLockGuard<'_> {
    fn drop(&mut self) {
        let caller = uninterruptible(self.caller);
        for (_, unlock) in self.locked.drain(..).rev() {
            self.fs.file_locker().unlock_or_queue(caller, unlock);
        }
    }
}

impl<'a> RenameLockGuard<'a> {
    /// Locks the directories of `moves`, and verifies that they create no directory cycle. Hold the
    /// guard until the rename completes. Fails with EINVAL for a cycle, and with ESTALE if a cached
    /// ancestor has moved.
    pub(in crate::fs) fn lock_and_check(
        fs: &'a Fs,
        caller: Caller,
        moves: Vec<Move>,
        layout: &Layout,
    ) -> FsResult<Self> {
        let Precautions {
            locks,
            paths,
            makes_cycle,
        } = Precautions::of(moves, layout);
        let mut guard = RenameLockGuard {
            fs,
            caller,
            // A primary identifies the locks by their owner alone.
            owner: ids::random_id(),
            locked: Vec::new(),
        };
        for (target, mode) in locks {
            guard.acquire(target, mode)?;
        }
        paths
            .iter()
            .try_for_each(|path| guard.verify_ancestors(path))?;
        match makes_cycle {
            true => Err(FsError::Invalid),
            false => Ok(guard),
        }
    }

    /// Fills in the fields of the request `rename` that tell the primary which rename locks are
    /// held.
    pub fn protect(&self, rename: &mut Rename) {
        rename.lock_owner = self.owner;
        rename.skips_root_lock = self.locked.first().map(|it| it.0) != Some(LockTarget::WholeRoot);
    }

    /// Waits for the lock on `target` until a signal interrupts the caller.
    fn acquire(&mut self, target: LockTarget, mode: LockMode) -> FsResult<()> {
        let fs = self.fs;
        let caller = self.caller;
        let directory = target.range().0;
        let how = match mode {
            LockMode::Shared => LockType::LockRead,
            LockMode::Exclusive => LockType::LockWrite,
        };
        fs.file_locker()
            .retry_unlocks(caller, &fs.session_of(directory)?)?;
        let lock = |how| lock_op(caller, self.owner, target, how);
        let unlock = fs
            .file_locker()
            .owed_unlock(directory, lock(LockType::LockUnlock));
        while let Err(error) = fs.change_op(caller, lock(how), Idempotency::Repeatable) {
            if error != FsError::Again {
                // The primary may have granted the lock.
                fs.lock_requests.queue_unlock(unlock);
                return Err(error);
            }
            if has_pending_signal(caller.pid) {
                return Err(FsError::Interrupted);
            }
        }
        self.locked.push((target, unlock));
        Ok(())
    }

    /// Verifies that each directory in `path` still has its cached parent and name.
    fn verify_ancestors(&self, path: &[Ancestor]) -> FsResult<()> {
        // Consecutive ancestors in one replica set are verified in one request.
        let same_set = |one: &Ancestor, other: &Ancestor| {
            self.fs.homes().home_of(one.parent) == self.fs.homes().home_of(other.parent)
        };
        for ancestors in path
            .chunk_by(same_set)
            .flat_map(|part| part.chunks(LOOKUPS_MAX))
        {
            match self.verify_ancestor_batch(ancestors) {
                // A parent may have migrated.
                Err(FsError::Stale) if ancestors.len() > 1 => {
                    ancestors
                        .chunks(1)
                        .try_for_each(|one| self.verify_ancestor_batch(one))?;
                }
                verified => verified?,
            }
        }
        Ok(())
    }

    /// Verifies that each given directory still has its recorded parent and name, and fails with
    /// ESTALE otherwise. All parents must be in one replica set.
    ///
    /// Renames each entry to itself instead of looking it up, which forces any interrupted
    /// cross-set rename of the entry to finish first. Such a rename could otherwise complete later,
    /// without the rename lock, and create a directory cycle.
    fn verify_ancestor_batch(&self, ancestors: &[Ancestor]) -> FsResult<()> {
        let self_rename = |ancestor: &Ancestor| {
            let name = Bytes::copy_from_slice(&ancestor.name);
            op::Op::Rename(Rename {
                from_parent: Some(ancestor.parent),
                from_name: name.clone(),
                gfid: Some(ancestor.directory),
                to_parent: Some(ancestor.parent),
                to_name: name,
                ..Rename::default()
            })
        };
        let self_renames = ancestors.iter().map(self_rename).collect();
        let mut reply =
            self.fs
                .send_ops(self.caller, self_renames, &[], Idempotency::Repeatable)?;
        for at in 0..ancestors.len() {
            match reply.take(at) {
                // On ESTALE the kernel resolves the whole path again.
                Err(FsError::NotFound) => return Err(FsError::Stale),
                other => drop(other?),
            }
        }
        Ok(())
    }
}

impl Fs {
    /// Returns `dir` and its cached ancestors, bottom up, without the mount's root. Fails with
    /// ELOOP after 4096 levels.
    pub(in crate::fs) fn cached_ancestors(&self, mut dir: NodeId) -> FsResult<Vec<Ancestor>> {
        let mut path = Vec::new();
        while path.len() < ANCESTORS_MAX {
            let Some(place) = self.names.lock().location(dir) else {
                return Ok(path);
            };
            path.push(Ancestor {
                directory: self.inodes.gfid(dir)?,
                parent: self.inodes.gfid(place.parent)?,
                name: place.name,
            });
            dir = place.parent;
        }
        Err(FsError::Loop)
    }
}

fn lock_op(caller: Caller, owner: u64, target: LockTarget, how: LockType) -> op::Op {
    let (directory, range) = target.range();
    let lock = Lock {
        kind: LockKind::LockPosix.into(),
        r#type: how.into(),
        start: *range.start(),
        end: *range.end(),
        owner,
        pid: caller.pid,
        ..Lock::default()
    };
    let set = SetLock {
        gfid: Some(directory),
        lock: Some(lock),
        wait_ms: SERVER_WAIT.as_millis() as u32,
        will_wait: false,
    };
    op::Op::Setlock(set)
}
