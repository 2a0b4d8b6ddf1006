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

use super::{Fs, FsResult, to_the_end};
use crate::cache::NodeId;
use mortar_client::session::{Effect, signal_waits};

/// How long the primary may hold a request for the lock before it replies EAGAIN.
const WAIT: Duration = Duration::from_millis(100);
/// Maximum number of ancestors of a directory. More indicate a corrupt tree.
const ANCESTORS_MAX: usize = 1 << 12;
/// Maximum number of entries verified in one request.
const LOOKUPS_MAX: usize = 64;

/// The last lock owner ID used. Each rename in this process gets its own.
static LAST_OWNER: AtomicU64 = AtomicU64::new(0);

/// The move of an object from one directory to another.
pub(super) struct Move {
    /// The moved object; `None` = unknown.
    pub moved: Option<Gfid>,
    pub from: NodeId,
    pub to: NodeId,
}

/// A directory with its parent and its name in that parent.
struct Step {
    directory: Gfid,
    parent: Gfid,
    name: Box<[u8]>,
}

/// Where a walk up the ancestors of a directory ended.
enum End {
    /// At the root of the mount.
    Root,
    /// At the directory that is being moved, so the move would create a cycle.
    Moved,
}

/// Guard for the volume-wide lock that keeps other mounts from moving directories.
pub(super) struct TreeLock<'a> {
    fs: &'a Fs,
    caller: Caller,
    owner: u64,
}

impl Drop for TreeLock<'_> {
    fn drop(&mut self) {
        let caller = to_the_end(self.caller);
        let unlocked = self.fs.lock_tree(caller, self.owner, LockType::LockUnlock);
        if let Err(error) = unlocked {
            tracing::warn!(%error, "cannot release the directory rename lock: other mounts cannot move directories \
                 until this mount ends");
        }
    }
}

impl Fs {
    /// Takes the volume-wide directory rename lock and verifies that `moves` create no cycle. Hold
    /// the guard until the rename completes. Returns `None` if no lock is needed: the volume has
    /// one replica set, or no directory changes its parent.
    pub(super) fn may_move(
        &self,
        caller: Caller,
        moves: &[Move],
    ) -> FsResult<Option<TreeLock<'_>>> {
        let may_be_directory = |moved: Option<Gfid>| {
            let attrs = moved.and_then(|gfid| self.inodes.last(self.inodes.node(gfid)));
            attrs.is_none_or(|attrs| attrs.kind() == libc::S_IFDIR)
        };
        let concerns_others = |it: &Move| it.from != it.to && may_be_directory(it.moved);
        if self.router.layout().is_none() || !moves.iter().any(concerns_others) {
            return Ok(None);
        }
        let owner = LAST_OWNER.fetch_add(1, Ordering::Relaxed) + 1;
        while let Err(error) = self.lock_tree(caller, owner, LockType::LockWrite) {
            if error != FsError::Again {
                return Err(error);
            }
            if signal_waits(caller.pid) {
                return Err(FsError::Interrupted);
            }
        }
        let lock = TreeLock {
            fs: self,
            caller,
            owner,
        };
        for it in moves {
            self.look_above(caller, it.moved, it.to)?;
        }
        Ok(Some(lock))
    }

    fn lock_tree(&self, caller: Caller, owner: u64, how: LockType) -> FsResult<()> {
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
            wait_ms: WAIT.as_millis() as u32,
        };
        self.change_op(caller, op::Op::Setlock(set), Effect::Repeatable)
            .map(drop)
    }

    /// Verifies the cached ancestors of a rename's target directory on the bricks. Fails with
    /// ESTALE if one has moved, and with EINVAL if the path passes through the directory `moved`.
    fn look_above(&self, caller: Caller, moved: Option<Gfid>, below: NodeId) -> FsResult<()> {
        let (way, end) = self.way_up(moved, below)?;
        // Consecutive ancestors in one replica set are verified in one request.
        let same_set = |one: &Step, other: &Step| {
            self.router.home_of(one.parent) == self.router.home_of(other.parent)
        };
        for part in way.chunk_by(same_set) {
            for steps in part.chunks(LOOKUPS_MAX) {
                self.look_at(caller, steps)?;
            }
        }
        match end {
            End::Root => Ok(()),
            End::Moved => Err(FsError::Invalid),
        }
    }

    /// Returns the cached path from a directory upwards, and whether it ends at the mount's root or
    /// at the directory `moved`.
    fn way_up(&self, moved: Option<Gfid>, mut below: NodeId) -> FsResult<(Vec<Step>, End)> {
        let mut way = Vec::new();
        while way.len() < ANCESTORS_MAX {
            let directory = self.inodes.gfid(below)?;
            if Some(directory) == moved {
                return Ok((way, End::Moved));
            }
            let Some(place) = self.places.of(below) else {
                return Ok((way, End::Root));
            };
            way.push(Step {
                directory,
                parent: self.inodes.gfid(place.parent)?,
                name: place.name,
            });
            below = place.parent;
        }
        Err(FsError::Loop)
    }

    /// Verifies that each given directory still has its recorded parent and name, and fails with
    /// ESTALE otherwise. All parents must be in one replica set.
    ///
    /// A lookup is not enough: an interrupted rename of an ancestor to another set outlives its
    /// caller's lock, and could close a cycle later. Renaming each entry to itself settles such a
    /// rename first.
    fn look_at(&self, caller: Caller, steps: &[Step]) -> FsResult<()> {
        let stay = |step: &Step| {
            let name = Bytes::copy_from_slice(&step.name);
            op::Op::Rename(Rename {
                from_parent: Some(step.parent),
                from_name: name.clone(),
                gfid: Some(step.directory),
                to_parent: Some(step.parent),
                to_name: name,
                ..Rename::default()
            })
        };
        let stays = steps.iter().map(stay).collect();
        let mut answer = self.ask(caller, stays, &[], Effect::Repeatable)?;
        for at in 0..steps.len() {
            match answer.take(at) {
                // On ESTALE the kernel resolves the whole path again.
                Err(FsError::NotFound) => return Err(FsError::Stale),
                other => drop(other?),
            }
        }
        Ok(())
    }
}
