//! A directory changes its parent, in a volume of several replica sets.
//!
//! A directory must not go below itself. The kernel of this mount sees to that as far as it knows the tree, and
//! a replica set for what lies in it. Two mounts could still put each of two directories into the other, when
//! what is above them lies in several sets. So one mount at a time moves directories, under a lock of the
//! volume's root, and first looks whether the new parent still lies where its kernel believes.
//!
//! The lock costs two changes, and the look one request to each set on the way up.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Caller, Lock, LockKind, LockType, Rename, SetLock, op};

use super::{Fs, FsResult, to_the_end};
use crate::cache::NodeId;
use mortar_client::session::{Effect, signal_waits};

/// The primary holds a request for the lock this long before it says "not yet".
const WAIT: Duration = Duration::from_millis(100);
/// Directories above another; more are taken for a damaged tree.
const ANCESTORS_MAX: usize = 1 << 12;
/// Names that are looked up in one request.
const LOOKUPS_MAX: usize = 64;

/// Tells the moves of this process from each other.
static LAST_OWNER: AtomicU64 = AtomicU64::new(0);

/// Something goes from one directory to another.
pub(super) struct Move {
    /// What; `None` = what is there.
    pub moved: Option<Gfid>,
    pub from: NodeId,
    pub to: NodeId,
}

/// A directory, and the name that its parent has for it.
struct Step {
    directory: Gfid,
    parent: Gfid,
    name: Box<[u8]>,
}

/// Where the way up from a directory ends.
enum End {
    /// The root of the mount.
    Root,
    /// The directory that is to move.
    Moved,
}

/// No other mount moves a directory while this is there.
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
            tracing::warn!(%error, "other mounts cannot move directories until this one ends");
        }
    }
}

impl Fs {
    /// Makes sure that directories may move as they are to. The lock is to be kept until they have; `None`:
    /// nobody else has to do with it.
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

    /// Whether a directory lies where the kernel knows it, and not below `moved`.
    fn look_above(&self, caller: Caller, moved: Option<Gfid>, below: NodeId) -> FsResult<()> {
        let (way, end) = self.way_up(moved, below)?;
        // What lies in one set is asked for at once.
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

    /// The directories from `below` upwards, as the kernel knows them.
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

    /// Whether each of these, whose parents live in one replica set, still has its name.
    ///
    /// A lookup would not do. An interrupted rename of an ancestor to another set outlives its
    /// caller's lock, and could close a cycle later. A rename to the same name settles it first.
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
                // The kernel looks the whole way up anew on ESTALE.
                Err(FsError::NotFound) => return Err(FsError::Stale),
                other => drop(other?),
            }
        }
        Ok(())
    }
}
