//! The locks that keep a directory from becoming its own descendant in a distributed volume.
//!
//! The local kernel prevents cycles in the tree that it has cached, and a replica set among the
//! directories that it stores. Two mounts could still move two directories into each other if their
//! ancestors span several sets. So a mount locks the moved entry exclusively, and the entries of the new
//! parent and its ancestors below the common ancestor shared. Nothing can then move into the moved
//! subtree. The holder verifies both cached paths, bottom up.
//!
//! An entry's lock is one byte of its parent directory. So the set that receives the rename holds the
//! exclusive lock, and refuses a request that has outlived it.
//!
//! While a volume admits old clients, mounts of release 0.5.0 serialize all moves by a lock on the whole
//! root directory, and verify only one path. Every mount must then take that lock too.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use xxhash_rust::xxh3::xxh3_64;

use crate::Gfid;
use crate::placement::Layout;

/// A directory with its parent and its name in that parent.
#[derive(Clone, Debug)]
pub struct Ancestor {
    /// The directory.
    pub directory: Gfid,
    /// Its parent.
    pub parent: Gfid,
    /// Its name.
    pub name: Box<[u8]>,
}

/// The move of an object to another parent. An exchange consists of two.
pub struct Move {
    /// The object.
    pub moved: Gfid,
    /// Its old parent.
    pub parent: Gfid,
    /// The old parent and its ancestors, bottom up, without the mount's root.
    pub from: Vec<Ancestor>,
    /// The same for the new parent.
    pub to: Vec<Ancestor>,
}

/// What a lock covers. Locks are taken in this type's order, which prevents deadlock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum LockTarget {
    /// The whole root directory, while the volume admits old clients.
    WholeRoot,
    /// A directory entry.
    Entry {
        /// The directory that holds it.
        parent: Gfid,
        /// The object that it names.
        object: Gfid,
    },
}

impl LockTarget {
    /// Returns the directory and the byte range on which to take the POSIX lock for this lock
    /// target.
    pub fn range(self) -> (Gfid, RangeInclusive<u64>) {
        match self {
            LockTarget::WholeRoot => (Gfid::ROOT, 0..=i64::MAX as u64),
            LockTarget::Entry { parent, object } => {
                let offset = xxh3_64(&object.to_bytes()) >> 2;
                (parent, offset..=offset)
            }
        }
    }
}

/// The mode of a lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LockMode {
    /// Keeps an entry in its directory.
    Shared,
    /// Allows moving it.
    Exclusive,
}

/// What a mount does before it sends a rename that moves a directory.
#[derive(Default)]
pub struct Precautions {
    /// The locks to take, and to hold until the rename has returned.
    pub locks: BTreeMap<LockTarget, LockMode>,
    /// The cached paths to verify under the locks.
    pub paths: Vec<Vec<Ancestor>>,
    /// Whether the rename is invalid if these paths are current.
    pub makes_cycle: bool,
}

impl Precautions {
    /// Returns the locks to take and the ancestor paths to check so that `moves`, the directory
    /// moves of one rename, cannot create a cycle. `layout` says whether the root's lock is
    /// needed.
    pub fn of(moves: Vec<Move>, layout: &Layout) -> Self {
        let mut all = Precautions::default();
        for Move {
            moved,
            parent,
            mut from,
            mut to,
        } in moves
        {
            let top_down = from.iter().rev().zip(to.iter().rev());
            let common = top_down
                .take_while(|(one, other)| one.directory == other.directory)
                .count();
            all.makes_cycle |= to.iter().any(|ancestor| ancestor.directory == moved);
            for ancestor in &to[..to.len() - common] {
                let (parent, object) = (ancestor.parent, ancestor.directory);
                all.locks
                    .entry(LockTarget::Entry { parent, object })
                    .or_insert(LockMode::Shared);
            }
            all.locks.insert(
                LockTarget::Entry {
                    parent,
                    object: moved,
                },
                LockMode::Exclusive,
            );
            // Under the root's lock one path suffices.
            if !layout.admits_old_clients() {
                from.truncate(from.len() - common);
                to.truncate(to.len() - common);
                all.paths.push(from);
            }
            all.paths.push(to);
        }
        if layout.admits_old_clients() {
            all.locks.retain(|target, _| target.range().0 != Gfid::ROOT);
            all.locks.insert(LockTarget::WholeRoot, LockMode::Exclusive);
        }
        all
    }
}
