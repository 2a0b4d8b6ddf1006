//! Tracks which objects may have a different link count on the heal target than on the source.
//!
//! Removing a link that is the last one on only one of the two would free an object that is still
//! needed, or leak one. Such a change is therefore not applied on the target while a pending
//! directory entry involves the object.

use std::collections::HashMap;

use mortar_common::Gfid;

/// The objects that a dirty directory entry refers to on the target and on the source.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EntryBinding {
    /// Unknown: any object may be involved.
    Unknown,
    /// The entry's object before the first change that dirtied it, and after the last.
    Known {
        /// The object that the entry still refers to on the target; `None` if the entry is absent.
        before: Option<Gfid>,
        /// The object that the entry refers to on the source; `None` if the entry is absent.
        after: Option<Gfid>,
    },
}

impl EntryBinding {
    /// Merges two successive changes of a directory entry, `self` and then `later`, into one
    /// change. The result holds the object that the entry referred to before both changes, and the
    /// object after both. Returns `Unknown` if either input is `Unknown`.
    pub fn then(self, later: EntryBinding) -> EntryBinding {
        match (self, later) {
            (EntryBinding::Known { before, .. }, EntryBinding::Known { after, .. }) => {
                EntryBinding::Known { before, after }
            }
            _ => EntryBinding::Unknown,
        }
    }

    fn objects(self) -> impl Iterator<Item = Gfid> {
        let (before, after) = match self {
            EntryBinding::Unknown => (None, None),
            EntryBinding::Known { before, after } => (before, after),
        };
        before.into_iter().chain(after)
    }
}

/// Counts the pending directory entries that involve each object.
#[derive(Clone, Debug, Default)]
pub struct PendingLinks {
    objects: HashMap<Gfid, u32>,
    unknown: usize,
}

impl PendingLinks {
    /// Records that an unhealed directory entry may make link counts differ between heal source and
    /// target. `binding` names the affected objects: those that the entry refers to on each
    /// replica. An unknown binding affects every object.
    pub fn add(&mut self, binding: EntryBinding) {
        self.unknown += usize::from(binding == EntryBinding::Unknown);
        for gfid in binding.objects() {
            *self.objects.entry(gfid).or_default() += 1;
        }
    }

    /// Stops tracking a directory entry that no longer needs healing. The entry then no longer
    /// marks its objects as having different link counts on heal source and target. `binding` lists
    /// those objects, and must be the value given to [`PendingLinks::add`].
    pub fn remove(&mut self, binding: EntryBinding) {
        self.unknown -= usize::from(binding == EntryBinding::Unknown);
        for gfid in binding.objects() {
            if let Some(count) = self.objects.get_mut(&gfid) {
                *count -= 1;
                if *count == 0 {
                    self.objects.remove(&gfid);
                }
            }
        }
    }

    /// Returns whether the object's link count may differ between heal source and target. That is
    /// so if an unhealed directory entry refers to this object, or to an unknown one.
    pub fn may_differ(&self, gfid: Gfid) -> bool {
        self.unknown > 0 || self.objects.contains_key(&gfid)
    }
}
