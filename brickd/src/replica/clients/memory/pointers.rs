//! Tracks recent activity of pointers: directory entries whose object is in another replica set.
//!
//! A recently created pointer to a local file may not be durable yet, so an fsync of the file also
//! syncs that pointer. Older pointers are covered by their set's periodic sync.
//!
//! The module also tracks pending deferred unlinks, and files that were migrated to another set
//! while their directory entry stays here.

use std::collections::{HashMap, VecDeque};

use mortar_common::placement::SetIndex;
use mortar_common::{Gfid, Pointer, pointer};
use mortar_proto::data::change::Step;
use mortar_proto::data::{Change, CreateStep};

use crate::steps::{Effect, facts};

/// Age after which a pointer is assumed durable. Replicas sync every 30 s, so by then each replica
/// of its set has either synced it or been evicted.
const YOUNG_SECS: i64 = 300;
/// Maximum number of unsynced pointers tracked; the oldest are dropped first. A set that creates
/// more within that time has synced in between.
const YOUNG_MAX: usize = 1 << 17;

/// A link whose deferred unlink has not completed after this time is counted again: the set that
/// removed the pointer may have lost power and got the pointer back.
const LEAVES_WITHIN_MS: u64 = 120_000;

/// Number of completed deferred unlinks remembered. A reply that predates all of them has its link
/// counts recomputed.
const WENT_MAX: usize = 256;

/// A pointer in another replica set to a local object, which may not be durable yet.
#[derive(Clone, Copy, Debug)]
struct Young {
    since_secs: i64,
    object: Gfid,
    pointer: Gfid,
    set: SetIndex,
}

/// Maximum number of migrated files tracked. At the limit all are forgotten, and clients that
/// expected them here repeat the lookup.
const GONE_MAX: usize = 1 << 17;

/// The new home sets of migrated files whose directory entries are in this set.
#[derive(Debug, Default)]
struct Gone {
    /// Maps a pointer's gfid to the file and its home set.
    pointers: HashMap<Gfid, (Gfid, SetIndex)>,
    files: HashMap<Gfid, Gfid>,
}

impl Gone {
    fn apply(&mut self, step: &Step) {
        if let Step::Create(step) = step {
            self.pointer_made(step);
        } else if self.pointers.is_empty() {
            // No tracked pointer can be affected.
        } else if let Step::Setxattr(step) = step {
            let home = (step.name == pointer::HOME_XATTR)
                .then(|| Pointer::default().moved(&step.value)?.home)
                .flatten();
            let known = self.pointers.get_mut(&step.gfid.unwrap_or_default());
            if let (Some(home), Some((_, known))) = (home, known) {
                *known = home;
            }
        } else {
            for effect in facts(step).effects() {
                if let Effect::Unlinks(number) | Effect::Removes(number) = effect
                    && let Some((file, _)) = self.pointers.remove(number)
                {
                    self.files.remove(&file);
                }
            }
        }
    }

    fn pointer_made(&mut self, step: &CreateStep) {
        if let Some(number) = step.gfid.filter(|gfid| gfid.is_pointer())
            && let Some(leads_to) = Pointer::from_text(&step.target)
            && let Some(home) = leads_to.home
        {
            if self.files.len() >= GONE_MAX {
                *self = Gone::default();
            }
            self.files.insert(leads_to.object, number);
            self.pointers.insert(number, (leads_to.object, home));
        }
    }
}

/// Unsynced pointers, pending and completed deferred unlinks, and migrated files.
#[derive(Debug, Default)]
pub(super) struct Pointers {
    /// Pointers that may not be durable yet, oldest first.
    young: VecDeque<Young>,
    /// For each file, the local entries whose pointer was removed, with the time at which this
    /// replica learned of it.
    leaving: HashMap<Gfid, HashMap<Vec<u8>, u64>>,
    /// The objects of the most recently completed deferred unlinks, oldest first.
    went: VecDeque<Gfid>,
    /// The total number of completed deferred unlinks.
    went_count: u64,
    gone: Gone,
}

impl Pointers {
    /// Updates the unsynced pointers, pending deferred unlinks and migrated files from an applied
    /// `change`, and expires old unsynced pointers.
    pub fn apply(&mut self, change: &Change) {
        let since_secs = change.time.map_or(0, |time| time.secs);
        let Some(step) = &change.step else { return };
        self.gone.apply(step);
        for effect in facts(step).effects() {
            if let Effect::Name {
                parent: Gfid::AWAY,
                name,
                before: Some(object),
                ..
            } = effect
                && let Some(leaving) = self.leaving.get_mut(object)
            {
                let went = leaving.remove(*name).is_some();
                if leaving.is_empty() {
                    self.leaving.remove(object);
                }
                if went {
                    self.went_count += 1;
                    self.went.push_back(*object);
                    if self.went.len() > WENT_MAX {
                        self.went.pop_front();
                    }
                }
            }
            if let Effect::Name {
                parent: Gfid::AWAY,
                name,
                after: Some(object),
                ..
            } = effect
                && let Some((pointer, set)) = pointer::pointer_to(*object, name)
            {
                self.young.push_back(Young {
                    since_secs,
                    object: *object,
                    pointer,
                    set: SetIndex(set),
                });
            }
        }
        while self.young.front().is_some_and(|first| {
            self.young.len() > YOUNG_MAX || first.since_secs + YOUNG_SECS < since_secs
        }) {
            self.young.pop_front();
        }
    }

    /// Returns the replica set to which `file` was migrated, if its directory entry is in this set
    /// and the migration is still remembered.
    pub fn gone_to(&self, file: Gfid) -> Option<SetIndex> {
        let number = self.gone.files.get(&file)?;
        self.gone.pointers.get(number).map(|(_, home)| *home)
    }

    pub fn leaves(&mut self, object: Gfid, name: &[u8], now_ms: u64) {
        let leaving = self.leaving.entry(object).or_default();
        leaving.insert(name.to_vec(), now_ms);
    }

    /// Returns the number of links of `object` with a pending deferred unlink that has not timed
    /// out.
    pub fn leaving(&self, object: Gfid, now_ms: u64) -> u32 {
        let leaving = self.leaving.get(&object);
        let leaves = |since_ms: &&u64| now_ms < *since_ms + LEAVES_WITHIN_MS;
        leaving.map_or(0, |names| names.values().filter(leaves).count() as u32)
    }

    /// Returns the total number of completed deferred unlinks, as a snapshot to pass to
    /// [`Self::went_since`].
    pub fn went_count(&self) -> u64 {
        self.went_count
    }

    /// Returns whether a deferred unlink of `object` may have completed since the total was
    /// `count`. Also `true` if the history does not reach back that far.
    pub fn went_since(&self, object: Gfid, count: u64) -> bool {
        // A replica that has rejoined counts from 0 again; the difference then wraps and the result
        // is `true`.
        let since = self.went_count.wrapping_sub(count) as usize;
        since > self.went.len() || self.went.iter().rev().take(since).any(|it| *it == object)
    }

    pub fn of(&self, object: Gfid) -> Vec<(Gfid, SetIndex)> {
        let young = self.young.iter().filter(|young| young.object == object);
        young.map(|young| (young.pointer, young.set)).collect()
    }

    pub fn forget(&mut self, object: Gfid) {
        self.young.retain(|young| young.object != object);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mortar_proto::data::{SetXattrStep, Time, UnlinkStep};

    #[test]
    fn it_is_known_where_a_file_has_gone_while_its_name_is_there() {
        let mut pointers = Pointers::default();
        let file = Gfid { hi: 9, lo: 4 };
        let number = file.pointer(7);
        let mut apply = |step| {
            pointers.apply(&Change {
                step: Some(step),
                ..Change::default()
            });
            pointers.gone_to(file)
        };
        let leads_to = Pointer {
            object: file,
            file_type: libc::S_IFREG,
            away: b"name".to_vec(),
            home: Some(SetIndex(2)),
        };
        let create = CreateStep {
            gfid: Some(number),
            target: leads_to.to_text().into(),
            ..CreateStep::default()
        };
        assert_eq!(apply(Step::Create(create)), Some(SetIndex(2)));
        let moved_on = SetXattrStep {
            gfid: Some(number),
            name: pointer::HOME_XATTR.into(),
            value: Pointer::moved_text(SetIndex(5), b"name").into(),
            new_mode: None,
        };
        assert_eq!(apply(Step::Setxattr(moved_on)), Some(SetIndex(5)));
        let unlink = UnlinkStep {
            gfid: Some(number),
            ..UnlinkStep::default()
        };
        assert_eq!(apply(Step::Unlink(unlink)), None);
    }

    #[test]
    fn a_file_is_young_until_all_copies_have_synced() {
        let mut pointers = Pointers::default();
        let object = |lo| Gfid { hi: 9, lo };
        let mut make = |secs, lo: u64| {
            let object = object(lo);
            let name = pointer::away_name(b"name", object.pointer(lo), 3);
            let step = CreateStep {
                parent: Some(Gfid::AWAY),
                name: name.into(),
                gfid: Some(object),
                ..CreateStep::default()
            };
            pointers.apply(&Change {
                time: Some(Time { secs, nanos: 0 }),
                step: Some(Step::Create(step)),
                ..Change::default()
            });
            pointers.young.len()
        };
        assert_eq!((make(1_000, 4), make(1_001, 8)), (1, 2));
        assert_eq!(make(1_000 + YOUNG_SECS + 1, 12), 2);
        assert!(pointers.of(object(4)).is_empty());
        let expected = (object(8).pointer(8), SetIndex(3));
        assert_eq!(pointers.of(object(8)), [expected]);
        pointers.forget(object(8));
        assert!(pointers.of(object(8)).is_empty());
    }

    #[test]
    fn a_name_that_is_about_to_go_does_not_count_for_a_while() {
        let mut pointers = Pointers::default();
        let file = Gfid { hi: 9, lo: 4 };
        let links = |pointers: &Pointers, now_ms| 2 - pointers.leaving(file, now_ms);
        assert_eq!(links(&pointers, 0), 2);
        pointers.leaves(file, b"name", 10);
        pointers.leaves(file, b"name", 10);
        assert_eq!(links(&pointers, 20), 1);
        assert_eq!(links(&pointers, 10 + LEAVES_WITHIN_MS), 2, "the link counts again after the TTL");
        let unlink = mortar_proto::data::UnlinkStep {
            parent: Some(Gfid::AWAY),
            name: "name".into(),
            gfid: Some(file),
            orphan: false,
            ..Default::default()
        };
        pointers.apply(&Change {
            step: Some(Step::Unlink(unlink)),
            ..Change::default()
        });
        assert_eq!(links(&pointers, 20), 2, "the unlink is no longer pending");
        assert!(pointers.went_since(file, 0) && !pointers.went_since(file, 1));
        assert!(!pointers.went_since(Gfid { hi: 9, lo: 8 }, 0));
    }

    #[test]
    fn who_has_asked_for_long_takes_any_name_to_have_gone() {
        let mut pointers = Pointers::default();
        let other = Gfid { hi: 9, lo: 8 };
        for number in 0..=WENT_MAX {
            let name = format!("name{number}");
            pointers.leaves(other, name.as_bytes(), 10);
            let unlink = UnlinkStep {
                parent: Some(Gfid::AWAY),
                name: name.into(),
                gfid: Some(other),
                ..UnlinkStep::default()
            };
            pointers.apply(&Change {
                step: Some(Step::Unlink(unlink)),
                ..Change::default()
            });
        }
        let file = Gfid { hi: 9, lo: 4 };
        assert!(pointers.went_since(file, 0) && !pointers.went_since(file, 1));
    }
}
