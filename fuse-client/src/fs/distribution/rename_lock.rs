//! Prevents directory cycles when a directory changes its parent in a distributed volume.
//!
//! A directory must not become its own descendant. The local kernel checks this for the tree that
//! it has cached, and a replica set for the directories that it stores. Two mounts could still move
//! two directories into each other if their ancestors span several sets. So a mount locks the
//! moved directory exclusively, and the new parent and its ancestors below the common ancestor shared.
//! Nothing can then move into the moved subtree. The holder verifies both cached paths, bottom up.
//!
//! Each lock costs two changes in the set of its directory. Older releases serialize all directory
//! moves by a lock on the volume's root instead. It is taken too if the volume admits such clients.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Caller, Lock, LockKind, LockType, Rename, SetLock, op};

use crate::cache::NodeId;
use crate::fs::{Fs, FsResult, uninterruptible};
use mortar_client::session::{Idempotency, has_pending_signal};

/// How long the primary may hold a request for the lock before it replies EAGAIN.
const SERVER_WAIT: Duration = Duration::from_millis(100);
/// Maximum number of ancestors of a directory. More indicate a corrupt tree.
const ANCESTORS_MAX: usize = 1 << 12;
/// Maximum number of entries verified in one request.
const LOOKUPS_MAX: usize = 64;

/// The last lock owner ID used. Each rename in this process gets its own.
static LAST_OWNER: AtomicU64 = AtomicU64::new(0);

/// The move of a directory to another parent.
pub(in crate::fs) struct Move {
    pub moved: Gfid,
    pub from: NodeId,
    pub to: NodeId,
}

/// A directory with its parent and its name in that parent.
struct Ancestor {
    directory: Gfid,
    parent: Gfid,
    name: Box<[u8]>,
}

/// Guard for the locks that keep other mounts from making conflicting moves.
pub(in crate::fs) struct RenameLockGuard<'a> {
    fs: &'a Fs,
    caller: Caller,
    owner: u64,
    locked: Vec<Gfid>,
}

impl Drop for RenameLockGuard<'_> {
    fn drop(&mut self) {
        let caller = uninterruptible(self.caller);
        for directory in self.locked.drain(..).rev() {
            let unlock = lock_op(caller, self.owner, directory, LockType::LockUnlock);
            if let Err(error) = self
                .fs
                .change_op(caller, unlock.clone(), Idempotency::Repeatable)
            {
                tracing::debug!(%error, "cannot release a directory rename lock: will retry in the background");
                self.fs.failed_unlocks.push(directory, unlock);
            }
        }
    }
}

impl RenameLockGuard<'_> {
    /// Returns whether the lock of older releases is not held.
    pub fn skips_root_lock(&self) -> bool {
        self.locked.first() != Some(&Gfid::ROOT)
    }

    /// Waits for the lock on `directory` until a signal interrupts the caller.
    fn acquire(&mut self, directory: Gfid, how: LockType) -> FsResult<()> {
        let (fs, caller) = (self.fs, self.caller);
        fs.retry_unlocks(caller, &fs.session_of(directory)?)?;
        let lock = |how| lock_op(caller, self.owner, directory, how);
        while let Err(error) = fs.change_op(caller, lock(how), Idempotency::Repeatable) {
            if error != FsError::Again {
                // The primary may have granted the lock.
                fs.failed_unlocks
                    .push(directory, lock(LockType::LockUnlock));
                return Err(error);
            }
            if has_pending_signal(caller.pid) {
                return Err(FsError::Interrupted);
            }
        }
        self.locked.push(directory);
        Ok(())
    }
}

impl Fs {
    /// Locks the directories of `moves`, and verifies that they create no directory cycle. Hold the
    /// guard until the rename completes. Fails with EINVAL for a cycle, and with ESTALE if a cached
    /// ancestor has moved.
    pub(in crate::fs) fn lock_and_check_moves(
        &self,
        caller: Caller,
        moves: &[Move],
    ) -> FsResult<RenameLockGuard<'_>> {
        let (mut wanted, mut paths, mut makes_cycle) = (BTreeMap::new(), Vec::new(), false);
        let has_old_clients = self
            .router
            .layout()
            .is_some_and(|it| it.admits_old_clients());
        for it in moves {
            let (mut from, mut to) = (
                self.cached_ancestors(it.from)?,
                self.cached_ancestors(it.to)?,
            );
            let is_common =
                |(one, other): &(&Ancestor, &Ancestor)| one.directory == other.directory;
            let common = from
                .iter()
                .rev()
                .zip(to.iter().rev())
                .take_while(is_common)
                .count();
            makes_cycle |= to.iter().any(|ancestor| ancestor.directory == it.moved);
            for ancestor in &to[..to.len() - common] {
                wanted
                    .entry(ancestor.directory)
                    .or_insert(LockType::LockRead);
            }
            wanted.insert(it.moved, LockType::LockWrite);
            // Older releases do not respect these locks, but under the root's lock one path suffices.
            if !has_old_clients {
                from.truncate(from.len() - common);
                to.truncate(to.len() - common);
                paths.push(from);
            }
            paths.push(to);
        }
        if has_old_clients {
            wanted.insert(Gfid::ROOT, LockType::LockWrite);
        }
        let mut guard = RenameLockGuard {
            fs: self,
            caller,
            owner: LAST_OWNER.fetch_add(1, Ordering::Relaxed) + 1,
            locked: Vec::new(),
        };
        // The order of gfids prevents deadlock.
        for (directory, how) in wanted {
            guard.acquire(directory, how)?;
        }
        paths
            .iter()
            .try_for_each(|path| self.verify_ancestors(caller, path))?;
        match makes_cycle {
            true => Err(FsError::Invalid),
            false => Ok(guard),
        }
    }

    fn verify_ancestors(&self, caller: Caller, path: &[Ancestor]) -> FsResult<()> {
        // Consecutive ancestors in one replica set are verified in one request.
        let same_set = |one: &Ancestor, other: &Ancestor| {
            self.home_of(one.parent) == self.home_of(other.parent)
        };
        for ancestors in path
            .chunk_by(same_set)
            .flat_map(|part| part.chunks(LOOKUPS_MAX))
        {
            match self.verify_ancestor_batch(caller, ancestors) {
                // A parent may have migrated.
                Err(FsError::Stale) if ancestors.len() > 1 => {
                    ancestors
                        .chunks(1)
                        .try_for_each(|one| self.verify_ancestor_batch(caller, one))?;
                }
                verified => verified?,
            }
        }
        Ok(())
    }

    /// Returns `dir` and its cached ancestors, bottom up, without the mount's root. Fails with ELOOP
    /// after 4096 levels.
    fn cached_ancestors(&self, mut dir: NodeId) -> FsResult<Vec<Ancestor>> {
        let mut path = Vec::new();
        while path.len() < ANCESTORS_MAX {
            let Some(place) = self.dir_locations.get(dir) else {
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

    /// Verifies that each given directory still has its recorded parent and name, and fails with
    /// ESTALE otherwise. All parents must be in one replica set.
    ///
    /// Renames each entry to itself instead of looking it up, which forces any interrupted
    /// cross-set rename of the entry to finish first. Such a rename could otherwise complete later,
    /// without the rename lock, and create a directory cycle.
    fn verify_ancestor_batch(&self, caller: Caller, ancestors: &[Ancestor]) -> FsResult<()> {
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
        let mut reply = self.send_ops(caller, self_renames, &[], Idempotency::Repeatable)?;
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

fn lock_op(caller: Caller, owner: u64, directory: Gfid, how: LockType) -> op::Op {
    let lock = Lock {
        kind: LockKind::LockPosix.into(),
        r#type: how.into(),
        start: 0,
        end: i64::MAX as u64,
        owner,
        pid: caller.pid,
        ..Lock::default()
    };
    let set = SetLock {
        gfid: Some(directory),
        lock: Some(lock),
        wait_ms: SERVER_WAIT.as_millis() as u32,
    };
    op::Op::Setlock(set)
}
