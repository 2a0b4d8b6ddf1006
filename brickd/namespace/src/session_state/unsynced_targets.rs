//! Tracks this set's new pointers: directory entries whose object is in another replica set.
//!
//! That object may not be durable yet. On a local disk, an fsync of the directory keeps it, and a symlink
//! can be synced in no other way. So that fsync must reach the other set too.

use std::collections::{BTreeMap, VecDeque};

use brickd_store::steps::{Effect, step_info};
use mortar_common::Gfid;
use mortar_proto::data::Change;
use mortar_proto::data::change::Step;

use super::pointers::{UNSYNCED_MAX, UNSYNCED_SECS};

/// The pointers whose objects may not be durable.
#[derive(Debug, Default)]
pub(super) struct UnsyncedTargets {
    /// For each pointer, the pointer directory that contains it.
    dirs: BTreeMap<Gfid, Gfid>,
    /// Each pointer with the time of its creation in seconds, oldest first.
    ages: VecDeque<(Gfid, i64)>,
}

impl UnsyncedTargets {
    /// Follows the pointers that `change` creates, renames, removes or syncs.
    pub fn apply(&mut self, change: &Change) {
        let Some(step) = &change.step else { return };
        let now_secs = change.time.map_or(0, |time| time.secs);
        // A migration belongs to no session, and makes its objects durable itself.
        let is_new = matches!(step, Step::Create(_)) && change.session != 0;
        for effect in step_info(step).effects() {
            match effect {
                Effect::Name {
                    parent,
                    after: Some(pointer),
                    ..
                } if parent.is_pointer() && (is_new || self.dirs.contains_key(pointer)) => {
                    self.dirs.insert(*pointer, *parent);
                    self.ages.extend(is_new.then_some((*pointer, now_secs)));
                }
                Effect::Unlinks(pointer) => self.forget(*pointer),
                _ => {}
            }
        }
        // The other set syncs a pointer when it has synced the object.
        if let Step::Fsync(step) = step {
            self.forget(step.gfid.unwrap_or_default());
        }
        while let Some(&(pointer, since_secs)) = self.ages.front()
            && (self.ages.len() > UNSYNCED_MAX || since_secs + UNSYNCED_SECS < now_secs)
        {
            self.ages.pop_front();
            self.forget(pointer);
        }
    }

    /// Returns those among the entries of `directory`.
    pub fn pointers_in(&self, directory: Gfid) -> Vec<Gfid> {
        let pointer_dir = directory.pointer_dir();
        let found = self.dirs.iter().filter(|it| *it.1 == pointer_dir);
        found.map(|it| *it.0).collect()
    }

    pub fn forget(&mut self, pointer: Gfid) {
        self.dirs.remove(&pointer);
    }
}
