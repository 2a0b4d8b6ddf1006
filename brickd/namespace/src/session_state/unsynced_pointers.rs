//! Tracks new pointers: directory entries whose object is in another replica set than their directory.
//!
//! Each set syncs its half by itself. On a local disk, an fsync of a new file keeps its name, and an fsync of the
//! directory keeps the object; a symlink can be synced in no other way. So either fsync must reach the other set too.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use brickd_store::steps::{Effect, for_each_effect};
use mortar_common::placement::SetIndex;
use mortar_common::{Gfid, pointer};
use mortar_proto::data::change::Step;
use mortar_proto::data::{Change, UnsyncedPointer};

/// Maximum number of pointers; the oldest are dropped first. A set syncs before it has created so many.
const POINTERS_MAX: usize = 1 << 17;
/// After this time, each other set or its kernel has synced what preceded a restart of this one.
const GAP_MS: u64 = 60_000;

/// What a table lacks that has not come from another replica: the pointers from before the start of this process.
#[derive(Debug, Default)]
struct Gap {
    /// When the first change was applied.
    since_ms: Option<u64>,
    /// The other sets that have synced since.
    synced: BTreeSet<SetIndex>,
    /// Up to [`POINTERS_MAX`] objects that were created since.
    created: BTreeSet<Gfid>,
}

#[derive(Debug)]
enum Coverage {
    Partial(Gap),
    Complete,
}

impl Default for Coverage {
    fn default() -> Self {
        Coverage::Partial(Gap::default())
    }
}

/// The pointers whose other half may not be durable. [`UnsyncedPointer::object`] is this set's half: the file that
/// the pointer leads to, or the pointer directory that contains it.
#[derive(Debug, Default)]
pub(super) struct UnsyncedPointers {
    /// By the pointer's own gfid, each with the time at which this replica learned of it.
    all: BTreeMap<Gfid, (UnsyncedPointer, u64)>,
    /// Each local half with its pointer.
    by_half: BTreeSet<(Gfid, Gfid)>,
    /// Each pointer with that time, oldest first. It may have been forgotten or added again since.
    ages: VecDeque<(Gfid, u64)>,
    /// The last reading of the monotonic clock.
    now_ms: u64,
    coverage: Coverage,
}

impl UnsyncedPointers {
    /// Returns an empty table of unsynced cross-set directory entries, ready to import those of
    /// another replica.
    pub fn for_import() -> Self {
        UnsyncedPointers {
            coverage: Coverage::Complete,
            ..UnsyncedPointers::default()
        }
    }

    /// Returns whether this table may have missed, as after a restart, that the local `object`
    /// depends on an unsynced directory entry or object in the replica set `set`.
    pub fn may_lack(&self, object: Gfid, set: SetIndex) -> bool {
        match &self.coverage {
            Coverage::Partial(gap) => !gap.synced.contains(&set) && !gap.created.contains(&object),
            Coverage::Complete => false,
        }
    }

    /// Records that the other replica set `set` has made all its changes durable.
    pub fn record_sync_of(&mut self, set: SetIndex) {
        if let Coverage::Partial(gap) = &mut self.coverage {
            gap.synced.insert(set);
        }
    }

    /// Updates this table of possibly unsynced cross-set directory entries with the entries and
    /// links that `change` creates, renames, removes or syncs.
    pub fn apply(&mut self, change: &Change) {
        let Some(step) = &change.step else { return };
        let record = |half: Gfid, pointer: Gfid, set: u32| UnsyncedPointer {
            object: Some(half),
            pointer: Some(pointer),
            set,
            since_secs: change.time.map_or(0, |time| time.secs),
        };
        for_each_effect(step, |effect| {
            if let Effect::Unlinks(pointer) = effect {
                self.forget(*pointer);
            }
            if let (Effect::Creates(object), Coverage::Partial(gap)) = (effect, &mut self.coverage)
                && gap.created.len() < POINTERS_MAX
            {
                gap.created.insert(*object);
            }
            let Effect::Name {
                parent,
                name,
                after: Some(object),
                ..
            } = effect
            else {
                return;
            };
            if parent.is_link_dir() {
                if let Some((pointer, set)) = pointer::pointer_to(*object, name) {
                    self.add(record(*object, pointer, set));
                }
            } else if parent.is_pointer()
                && (matches!(step, Step::Create(_))
                    || self.all.contains_key(object)
                    || self.is_older_than(*object, *parent))
            {
                self.add(record(*parent, *object, 0));
            }
        });
        // The other set syncs a pointer when it has synced the object.
        if let Step::Fsync(step) = step {
            self.forget(step.gfid.unwrap_or_default());
        }
    }

    /// Returns whether the cross-set entry `pointer` may predate this table's records, as after a
    /// restart, whereas `directory` is known to have been created since.
    fn is_older_than(&self, pointer: Gfid, directory: Gfid) -> bool {
        match &self.coverage {
            Coverage::Partial(gap) => {
                gap.created.contains(&directory) && !gap.created.contains(&pointer)
            }
            Coverage::Complete => false,
        }
    }

    /// Forgets the cross-set entries that are old enough at `now_ms` for the other replica set's
    /// periodic sync to have made them durable.
    pub fn expire(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
        if let Coverage::Partial(gap) = &mut self.coverage
            && now_ms > *gap.since_ms.get_or_insert(now_ms) + GAP_MS
        {
            self.coverage = Coverage::Complete;
        }
        while let Some(&(pointer, since_ms)) = self.ages.front()
            && (self.ages.len() > POINTERS_MAX
                || Duration::from_millis(now_ms.saturating_sub(since_ms)) > pointer::SYNCED_AFTER)
        {
            self.ages.pop_front();
            if self.all.get(&pointer).is_some_and(|it| it.1 == since_ms) {
                self.forget(pointer);
            }
        }
    }

    /// Adds `record`, a new cross-set directory entry that may not be durable yet. An empty
    /// `record` means that the exporting replica's table was incomplete, and marks this one as
    /// incomplete too.
    pub fn add(&mut self, record: UnsyncedPointer) {
        let (Some(half), Some(pointer)) = (record.object, record.pointer) else {
            self.coverage = Coverage::default();
            return;
        };
        self.forget(pointer);
        self.all.insert(pointer, (record, self.now_ms));
        self.by_half.insert((half, pointer));
        self.ages.push_back((pointer, self.now_ms));
    }

    pub fn forget(&mut self, pointer: Gfid) {
        if let Some((record, _)) = self.all.remove(&pointer) {
            self.by_half
                .remove(&(record.object.unwrap_or_default(), pointer));
        }
    }

    pub fn contains(&self, pointer: Gfid) -> bool {
        self.all.contains_key(&pointer)
    }

    /// Returns the possibly unsynced cross-set entries, with their gfids, that an fsync of `half`
    /// must cover. `half` is their local end: the file that they point to, or the directory that
    /// holds them.
    pub fn of(&self, half: Gfid) -> impl Iterator<Item = (Gfid, &UnsyncedPointer)> {
        let pairs = self.by_half.range((half, Gfid::default())..);
        let pairs = pairs.take_while(move |it| it.0 == half);
        pairs.filter_map(|it| Some((it.1, &self.all.get(&it.1)?.0)))
    }

    /// Returns all directory entries in this table, oldest first. Each links two replica sets and
    /// may not be durable yet.
    pub fn export(&self) -> Vec<UnsyncedPointer> {
        let mut all = Vec::from_iter(self.all.values());
        all.sort_by_key(|it| it.1);
        let gap = matches!(self.coverage, Coverage::Partial(_)).then(UnsyncedPointer::default);
        Vec::from_iter(all.iter().map(|it| it.0).chain(gap))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mortar_common::link_dir::LinkDir;
    use mortar_proto::data::{CreateStep, Time};

    #[test]
    fn a_pointer_expires_by_the_monotonic_clock_alone() {
        let mut table = UnsyncedPointers::default();
        let file = |lo| Gfid { hi: 9, lo };
        for (lo, secs) in [(4, 1_000), (8, 1_000_000)] {
            let name = pointer::build_remote_name(b"name", file(lo).pointer(lo), 3, LinkDir::Top);
            let step = CreateStep {
                parent: Some(Gfid::REMOTE),
                name: name.into(),
                gfid: Some(file(lo)),
                ..CreateStep::default()
            };
            table.expire(lo);
            table.apply(&Change {
                time: Some(Time { secs, nanos: 0 }),
                step: Some(Step::Create(step)),
                ..Change::default()
            });
        }
        let counts = |table: &UnsyncedPointers| [4, 8].map(|lo| table.of(file(lo)).count());
        assert_eq!(counts(&table), [1, 1]);
        table.expire(5 + pointer::SYNCED_AFTER.as_millis() as u64);
        assert_eq!(counts(&table), [0, 1]);
        table.forget(file(8).pointer(8));
        assert_eq!(counts(&table), [0, 0]);
    }
}
