//! Prevents directory cycles when a directory changes its parent in a distributed volume.
//!
//! A directory must not become its own descendant. The local kernel checks this for the tree that
//! it has cached, and a replica set for the directories that it stores. Two mounts could still move
//! two directories into each other if their ancestors span several sets. So directory moves are
//! serialized by a lock on the volume's root directory, and the holder first verifies the cached
//! ancestors of the new parent.
//!
//! The lock costs two changes, and the verification one request to each replica set along the path.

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

/// The move of an object from one directory to another.
pub(in crate::fs) struct Move {
    /// The moved object; `None` = unknown.
    pub moved: Option<Gfid>,
    pub from: NodeId,
    pub to: NodeId,
}

/// A directory with its parent and its name in that parent.
struct Ancestor {
    directory: Gfid,
    parent: Gfid,
    name: Box<[u8]>,
}

/// Where a walk up the ancestors of a directory ended.
enum WalkEnd {
    /// At the root of the mount.
    Root,
    /// At the directory that is being moved, so the move would create a cycle.
    Moved,
}

/// Guard for the volume-wide lock that keeps other mounts from moving directories.
pub(in crate::fs) struct RenameLockGuard<'a> {
    fs: &'a Fs,
    caller: Caller,
    owner: u64,
}

impl Drop for RenameLockGuard<'_> {
    fn drop(&mut self) {
        let caller = uninterruptible(self.caller);
        let unlocked = self
            .fs
            .set_rename_lock(caller, self.owner, LockType::LockUnlock);
        if let Err(error) = unlocked {
            tracing::debug!(%error, "cannot release the volume-wide directory rename lock: will retry in the \
                 background");
            self.fs.unlock_later(caller, self.owner);
        }
    }
}

impl Fs {
    /// Takes the volume-wide directory rename lock and verifies that `moves` create no directory
    /// cycle. Waits for the lock until a signal interrupts the caller. Hold the guard until the
    /// rename completes. Returns `None` if no lock is needed: the volume has one replica set, or no
    /// directory changes its parent.
    pub(in crate::fs) fn lock_and_check_moves(
        &self,
        caller: Caller,
        moves: &[Move],
    ) -> FsResult<Option<RenameLockGuard<'_>>> {
        let may_be_directory = |moved: Option<Gfid>| {
            let attrs = moved.and_then(|gfid| self.inodes.last_attrs(self.inodes.node(gfid)));
            attrs.is_none_or(|attrs| attrs.file_type() == libc::S_IFDIR)
        };
        let needs_lock = |it: &Move| it.from != it.to && may_be_directory(it.moved);
        if self.router.layout().is_none() || !moves.iter().any(needs_lock) {
            return Ok(None);
        }
        self.retry_unlocks(caller, &self.session_of(Gfid::ROOT)?)?;
        let owner = LAST_OWNER.fetch_add(1, Ordering::Relaxed) + 1;
        while let Err(error) = self.set_rename_lock(caller, owner, LockType::LockWrite) {
            if error != FsError::Again {
                // The primary may have granted the lock.
                self.unlock_later(caller, owner);
                return Err(error);
            }
            if has_pending_signal(caller.pid) {
                return Err(FsError::Interrupted);
            }
        }
        let lock = RenameLockGuard {
            fs: self,
            caller,
            owner,
        };
        for it in moves {
            self.verify_ancestors(caller, it.moved, it.to)?;
        }
        Ok(Some(lock))
    }

    fn unlock_later(&self, caller: Caller, owner: u64) {
        let unlock = lock_op(caller, owner, LockType::LockUnlock);
        self.failed_unlocks.push(Gfid::ROOT, unlock);
    }

    fn set_rename_lock(&self, caller: Caller, owner: u64, how: LockType) -> FsResult<()> {
        self.change_op(caller, lock_op(caller, owner, how), Idempotency::Repeatable)
            .map(drop)
    }

    /// Checks that renaming the directory `moved` into `dir` creates no directory cycle. Fails with
    /// EINVAL if `moved` is `dir` or one of its ancestors. The ancestors come from this mount's
    /// cache and are verified on the bricks; fails with ESTALE if one has moved.
    fn verify_ancestors(&self, caller: Caller, moved: Option<Gfid>, dir: NodeId) -> FsResult<()> {
        let (path, end) = self.cached_ancestors(moved, dir)?;
        // Consecutive ancestors in one replica set are verified in one request.
        let same_set = |one: &Ancestor, other: &Ancestor| {
            self.router.home_of(one.parent) == self.router.home_of(other.parent)
        };
        for part in path.chunk_by(same_set) {
            for ancestors in part.chunks(LOOKUPS_MAX) {
                self.verify_ancestor_batch(caller, ancestors)?;
            }
        }
        match end {
            WalkEnd::Root => Ok(()),
            WalkEnd::Moved => Err(FsError::Invalid),
        }
    }

    /// Walks up from `dir`, a rename's target directory, to collect the cached ancestors for the
    /// directory cycle check. Returns them bottom up, starting with `dir`, and why the walk ended:
    /// it reached the mount's root, or `moved`, the directory being renamed. Neither of those two
    /// is included. Fails with ELOOP after 4096 levels.
    fn cached_ancestors(
        &self,
        moved: Option<Gfid>,
        mut dir: NodeId,
    ) -> FsResult<(Vec<Ancestor>, WalkEnd)> {
        let mut path = Vec::new();
        while path.len() < ANCESTORS_MAX {
            let directory = self.inodes.gfid(dir)?;
            if Some(directory) == moved {
                return Ok((path, WalkEnd::Moved));
            }
            let Some(place) = self.dir_locations.get(dir) else {
                return Ok((path, WalkEnd::Root));
            };
            path.push(Ancestor {
                directory,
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

fn lock_op(caller: Caller, owner: u64, how: LockType) -> op::Op {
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
        gfid: Some(Gfid::ROOT),
        lock: Some(lock),
        wait_ms: SERVER_WAIT.as_millis() as u32,
    };
    op::Op::Setlock(set)
}
