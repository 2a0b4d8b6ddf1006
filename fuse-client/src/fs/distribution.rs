//! Support for volumes of several replica sets.
//!
//! [`Homes`] finds existing objects (`homes.rs`) and follows their migrations
//! (`migrated_files.rs`). [`placement::Placer`] chooses the set of a new object.

pub(super) mod dangling_pointers;
pub(super) mod homes;
pub(super) mod migrated_files;
pub(super) mod placement;
pub(super) mod rename_lock;
pub(super) mod root_fallback;

use super::Fs;

/// Finds the replica set that stores an object, and follows the object when it migrates.
#[derive(Clone, Copy)]
pub(super) struct Homes<'a> {
    fs: &'a Fs,
}

impl Fs {
    /// Returns the accessor that finds out which replica set stores a file or directory.
    pub(super) fn homes(&self) -> Homes<'_> {
        Homes { fs: self }
    }
}
