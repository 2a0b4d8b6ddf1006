//! Tracks the files that clients must not access because of a split-brain: those in conflict, and
//! those that a merge has not finished copying.

use std::collections::HashSet;

use brickd_repair::split_brain::version::{self, Version};
use brickd_store::brick::{BrickError, Store};
use brickd_store::steps::changes_entry_in;
use mortar_common::Gfid;
use mortar_proto::data::change::Step;
use mortar_proto::data::{Change, ReadDir, ReadDirPage};
use mortar_sys::{MayBeEmpty, OftenEmpty};

/// A cache of the `.split-brain` directory, which holds the fenced replica's version of each file in
/// conflict. That directory is the only record of conflicts, and is replicated like any other.
#[derive(Default)]
pub struct Conflicts {
    known: OftenEmpty<Known>,
}

/// `None` if the directory has not been read since it last changed.
#[derive(Default)]
struct Known(Option<Listing>);

impl MayBeEmpty for Known {
    fn is_empty(&self) -> bool {
        let listing = self.0.as_ref();
        listing.is_some_and(|it| it.in_conflict.is_empty() && it.staged.is_empty())
    }
}

struct Listing {
    in_conflict: HashSet<Gfid>,
    /// Files whose only link is a temporary name.
    staged: HashSet<Gfid>,
}

impl Conflicts {
    /// Invalidates the cached list of files in split-brain conflict, so that the next query reloads
    /// it.
    pub fn invalidate(&self) {
        self.known.lock().0 = None;
    }

    /// Returns `true` only if it is known that no file has a split-brain conflict or is an
    /// unfinished copy made by a split-brain merge.
    pub fn are_none(&self) -> bool {
        let known = self.known.lock_unless_empty();
        known.is_none_or(|known| known.is_empty())
    }

    /// Invalidates the cache if the applied `change` modifies entries of the `.split-brain`
    /// directory.
    pub fn on_change_applied(&self, change: &Change) {
        let in_split_brain_dir = |step: &Step| changes_entry_in(step, Gfid::SPLIT);
        if change.step.as_ref().is_some_and(in_split_brain_dir) {
            self.invalidate();
        }
    }

    /// Returns whether file `gfid` has an unresolved conflict because both replicas of a
    /// split-brain changed it. Reloads the cache from `store` if needed.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn contains(&self, store: &dyn Store, gfid: Gfid) -> Result<bool, BrickError> {
        self.query(store, |listing| listing.in_conflict.contains(&gfid))
    }

    /// Returns whether file `gfid` is staged: a split-brain merge has copied it from the fenced
    /// replica, but not yet moved it into place. Such a copy may be incomplete, and may still be
    /// overwritten or discarded. It has the original's gfid, so clients' open descriptors can reach
    /// it.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn is_staged(&self, store: &dyn Store, gfid: Gfid) -> Result<bool, BrickError> {
        self.query(store, |listing| listing.staged.contains(&gfid))
    }

    fn query(
        &self,
        store: &dyn Store,
        test: impl FnOnce(&Listing) -> bool,
    ) -> Result<bool, BrickError> {
        let Some(mut known) = self.known.lock_unless_empty() else {
            return Ok(false);
        };
        Ok(test(match &mut known.0 {
            Some(listing) => listing,
            unknown => unknown.insert(Listing::read(store)?),
        }))
    }
}

impl Listing {
    fn read(store: &dyn Store) -> Result<Listing, BrickError> {
        let mut staged = HashSet::new();
        for gfid in version::list_temporary(|page| read_page(store, page))? {
            match store.object(gfid) {
                Ok(object) if object.nlink == 1 => drop(staged.insert(gfid)),
                Ok(_) | Err(BrickError::Refused { .. }) => {}
                Err(failure) => return Err(failure),
            }
        }
        let in_conflict = versions(store)?.iter().map(|it| it.survivor).collect();
        Ok(Listing {
            in_conflict,
            staged,
        })
    }
}

/// Lists the conflicting file versions in this brick's `.split-brain` directory; the list is empty
/// if the directory does not exist.
///
/// # Errors
/// Fails on a disk error.
pub fn versions(store: &dyn Store) -> Result<Vec<Version>, BrickError> {
    version::list(|page| read_page(store, page))
}

fn read_page(store: &dyn Store, page: &ReadDir) -> Result<Option<ReadDirPage>, BrickError> {
    match store.read_dir(page) {
        Ok(listed) => Ok(Some(listed)),
        Err(BrickError::Refused { .. }) => Ok(None),
        Err(failure) => Err(failure),
    }
}
