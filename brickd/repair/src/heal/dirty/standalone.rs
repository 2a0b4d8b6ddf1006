//! Queries and exports the heal log of the changes that a replica made without quorum (standalone).
//! A split-brain merge must not overwrite those changes. The replica also sends this log to the
//! replica that heals it.

use brickd_store::brick::store::handle_bucket;
use brickd_store::steps::{Effect, has_effect, moves_out_of};
use mortar_common::Gfid;
use mortar_proto::data::change::Step;

use super::super::footprint::{Footprint, StaleMetadata};
use super::super::record::{DirtyBatch, DirtyEntry, DirtyRange};
use super::{CompareScope, DirtyRecords, EntryBinding, RECORDS_PER_BATCH, Span};

/// A directory with more dirty entries than this is exported as dirty as a whole.
const ENTRIES_EXPORTED_MAX: usize = 16_384;

/// Whether an unlink removes the last link of an object.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Link {
    /// The last link: the object is deleted with it.
    Last,
    /// Other links remain.
    OneOfMany,
}

impl DirtyRecords {
    /// Returns whether [`DirtyRecords::set_dirty_spans`] still has to be called.
    ///
    /// A heal log can lose records, for example in a crash. Dirty spans (ranges of file creation
    /// times) then narrow down which files may have unlogged changes. They are not needed if the
    /// log is complete, already has them, or requires a comparison of all files.
    pub fn needs_dirty_spans(&self) -> bool {
        self.comparison_generation.is_some()
            && self.scope == CompareScope::DirtySpans
            && self.within.is_none()
    }

    /// Narrows down which objects may have changes that are missing from this incomplete heal log.
    /// Without this call, all objects are assumed to have some.
    ///
    /// Each span is a range of object creation times. `spans` must cover every object that this
    /// replica has modified since the replicas were last identical.
    pub fn set_dirty_spans(&mut self, spans: Vec<Span>) {
        self.within = Some(spans);
    }

    /// Returns whether the file or directory `gfid` may have a change that is missing from this
    /// heal log. Always `false` if the log is complete. Otherwise `true`, unless
    /// [`DirtyRecords::set_dirty_spans`] has ruled the object out.
    fn may_have_changed(&self, gfid: Gfid) -> bool {
        let holds = |spans: &Vec<Span>| {
            let bucket = handle_bucket(gfid);
            spans.iter().any(|span| span.contains(bucket))
        };
        self.comparison_generation.is_some() && self.within.as_ref().is_none_or(holds)
    }

    /// Returns whether this heal log records a change to the data, owner, mode or xattrs of `gfid`.
    /// Also `true` if the log is incomplete and may have missed one. Logged changes to timestamps
    /// alone do not count.
    pub fn has_changed(&self, gfid: Gfid) -> bool {
        self.may_have_changed(gfid)
            || self.objects.get(&gfid).is_some_and(|object| {
                !object.ranges.is_empty()
                    || matches!(object.attributes, Some((_, StaleMetadata::Attributes)))
            })
    }

    /// Returns whether this heal log records a change to the entry `name` in directory `parent`, or
    /// to that directory as a whole. Also `true` if the log is incomplete and may have missed one.
    pub(crate) fn is_entry_dirty(&self, parent: Gfid, name: &[u8]) -> bool {
        self.may_have_changed(parent)
            || self
                .objects
                .get(&parent)
                .is_some_and(|object| object.listing.is_some() || object.names.contains_key(name))
    }

    /// Returns the gfids of all objects in this heal log, provided that it records only changed
    /// timestamps, as it does for freed objects. Returns `None` if it records any other change or
    /// is incomplete.
    pub fn objects_if_unmodified(&self) -> Option<Vec<Gfid>> {
        let is_unmodified = |(gfid, it): (&Gfid, &super::ObjectRecords)| {
            it.listing.is_none() && it.names.is_empty() && !self.has_changed(*gfid)
        };
        (self.comparison_generation.is_none() && self.objects.iter().all(is_unmodified))
            .then(|| self.objects.keys().copied().collect())
    }

    /// Returns the (parent, name) of each changed directory entry that this heal log lists
    /// individually.
    pub fn dirty_entries(&self) -> Vec<(Gfid, Vec<u8>)> {
        let of_object = |(parent, object): (&Gfid, &super::ObjectRecords)| {
            let parent = *parent;
            let names = object.names.keys();
            names
                .map(|name| (parent, name.to_vec()))
                .collect::<Vec<_>>()
        };
        self.objects.iter().flat_map(of_object).collect()
    }

    /// Returns whether applying the operation `step` would overwrite or remove an entry or object
    /// that this replica has changed, or may have. Protects local changes during a split-brain
    /// merge. If `step` is an unlink, `link` says whether it removes the object's last hard link.
    pub fn would_lose(&self, step: &Step, link: Link) -> bool {
        // The merge itself put the entries in the split-brain versions directory. Moving one into
        // place loses nothing, even if everything counts as changed.
        let is_brought = moves_out_of(step, Gfid::SPLIT);
        has_effect(step, |effect| match effect {
            Effect::Name {
                parent,
                name,
                before: Some(_),
                ..
            } => !(is_brought && *parent == Gfid::SPLIT) && self.is_entry_dirty(*parent, name),
            Effect::Unlinks(gfid) => link == Link::Last && self.has_changed(*gfid),
            Effect::Changes(gfid) | Effect::Removes(gfid) | Effect::Writes(gfid, _) => {
                self.has_changed(*gfid)
            }
            // These effects only add state or leave it intact.
            Effect::Name { before: None, .. }
            | Effect::Creates(_)
            | Effect::Renames(_)
            | Effect::Reads(..)
            | Effect::Syncs(_)
            | Effect::Needs(_)
            | Effect::TouchesVisibleParent(_)
            | Effect::MovesDirectory => false,
            // The object is already unlinked.
            Effect::Frees(_) => false,
            Effect::Opens(..)
            | Effect::OpensForRequester
            | Effect::Closes(..)
            | Effect::Locks(..)
            | Effect::Session(_) => false,
        })
    }

    /// Returns the next page of this heal log and the cursor to pass as `after` next time, or
    /// `None` at the end. Pass `None` for the first page. The pages go to the replica that will
    /// heal this one.
    ///
    /// Only the first page says whether the log is incomplete. A directory with very many changed
    /// entries is exported as one record for the whole directory.
    pub fn batch_after(&self, after: Option<Gfid>) -> Option<(DirtyBatch, Gfid)> {
        use std::ops::Bound::{Excluded, Unbounded};
        let everything = after.is_none() && self.comparison_generation.is_some();
        let mut record = DirtyBatch {
            everything,
            touched_only: everything && self.scope == CompareScope::DirtySpans,
            ..Default::default()
        };
        let from = after.map_or(Unbounded, Excluded);
        let mut last = None;
        for (gfid, object) in self.objects.range((from, Unbounded)) {
            if record.len() >= RECORDS_PER_BATCH {
                break;
            }
            last = Some(*gfid);
            record.objects.extend(object.attributes.map(|_| *gfid));
            let whole = object.listing.is_some() || object.names.len() > ENTRIES_EXPORTED_MAX;
            record.listings.extend(whole.then_some(*gfid));
            record
                .ranges
                .extend(object.ranges.iter().map(|(range, _)| DirtyRange {
                    gfid: Some(*gfid),
                    start: range.start,
                    end: range.end,
                }));
            let names = object.names.keys().filter(|_| !whole);
            record.names.extend(names.map(|name| DirtyEntry {
                parent: Some(*gfid),
                name: name.to_vec(),
            }));
        }
        match last {
            Some(last) => Some((record, last)),
            None if record.everything => Some((record, Gfid::ROOT)),
            None => None,
        }
    }

    /// Adds the records in `from` to this in-memory heal log. Appends those that were not yet
    /// present to `new`, for the caller to write to disk. If `from` comes from an incomplete log,
    /// also schedules a scan of both replicas for differences.
    pub fn merge_batch(&mut self, from: &DirtyBatch, new: &mut DirtyBatch) {
        if from.everything {
            let scope = if from.touched_only {
                CompareScope::DirtySpans
            } else {
                CompareScope::All
            };
            self.require_comparison(scope, new);
        }
        for gfid in &from.objects {
            self.mark(Footprint::Object(*gfid, StaleMetadata::Attributes), new);
        }
        for gfid in &from.listings {
            self.mark_whole_dir(*gfid, new);
        }
        for DirtyEntry { parent, name } in &from.names {
            if let Some(parent) = parent {
                self.mark(Footprint::Name(*parent, name, EntryBinding::Unknown), new);
            }
        }
        for DirtyRange { gfid, start, end } in &from.ranges {
            if let Some(gfid) = gfid
                && start < end
            {
                self.mark(Footprint::Bytes(*gfid, *start..*end), new);
            }
        }
        self.merge_fates(from, new);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mortar_proto::data::{RenameStep, RmDirStep, SetAttrStep, UnlinkStep};

    /// A surviving replica whose process was restarted may not know in detail what it changed.
    /// Everything then counts as changed, and the merge must still complete.
    #[test]
    fn merge_can_add_new_files_when_everything_counts_as_changed() {
        let mut dirty = DirtyRecords::new();
        dirty.require_comparison(CompareScope::All, &mut DirtyBatch::default());
        let rename = |from, replaced| {
            Step::Rename(RenameStep {
                from_parent: Some(from),
                from_name: b"name".as_slice().into(),
                gfid: Some(Gfid { hi: 1, lo: 1 }),
                to_parent: Some(Gfid::ROOT),
                to_name: b"place".as_slice().into(),
                replaced,
                ..Default::default()
            })
        };
        let there = Some(Gfid { hi: 1, lo: 2 });
        assert!(!dirty.would_lose(&rename(Gfid::SPLIT, None), Link::OneOfMany));
        assert!(dirty.would_lose(&rename(Gfid::SPLIT, there), Link::OneOfMany));
        assert!(dirty.would_lose(&rename(Gfid::ROOT, None), Link::OneOfMany));
    }

    fn gfid(lo: u64) -> Option<Gfid> {
        Some(Gfid { hi: 0, lo })
    }

    /// Returns records with one dirty entry, and with dirty attributes, times and data for objects
    /// 5, 6 and 7 respectively.
    fn local_changes() -> DirtyRecords {
        let (mut dirty, new) = (DirtyRecords::new(), &mut DirtyBatch::default());
        let [object, times, bytes] = [5, 6, 7].map(|lo| Gfid { hi: 0, lo });
        dirty.mark(
            Footprint::Name(Gfid::ROOT, b"mine", EntryBinding::Unknown),
            new,
        );
        dirty.mark(Footprint::Object(object, StaleMetadata::Attributes), new);
        dirty.mark(Footprint::Object(times, StaleMetadata::Times), new);
        dirty.mark(Footprint::Bytes(bytes, 0..9), new);
        dirty
    }

    #[test]
    fn steps_that_would_lose_local_changes_are_detected() {
        let dirty = local_changes();
        let name = |name: &'static str| (Some(Gfid::ROOT), name.into());
        for (place, lo, link, loses) in [
            ("mine", 6, Link::OneOfMany, true),
            ("theirs", 5, Link::Last, true),
            ("theirs", 5, Link::OneOfMany, false),
            ("theirs", 6, Link::Last, false),
            ("theirs", 7, Link::Last, true),
        ] {
            let (parent, name) = name(place);
            let step = Step::Unlink(UnlinkStep {
                parent,
                name,
                gfid: gfid(lo),
                orphan: false,
                ..Default::default()
            });
            assert_eq!(dirty.would_lose(&step, link), loses, "{step:?}");
        }
        for (place, lo, loses) in [("mine", 6, true), ("theirs", 5, true), ("theirs", 6, false)] {
            let (parent, name) = name(place);
            let gfid = gfid(lo);
            let step = Step::Rmdir(RmDirStep { parent, name, gfid });
            assert_eq!(dirty.would_lose(&step, Link::Last), loses, "{step:?}");
        }
        for (from, to, replaced, loses) in [
            ("mine", "theirs", None, true),
            ("theirs", "mine", None, false),
            ("theirs", "mine", gfid(6), true),
            ("theirs", "other", gfid(5), true),
            ("theirs", "other", gfid(6), false),
        ] {
            let ((from_parent, from_name), (to_parent, to_name)) = (name(from), name(to));
            let step = Step::Rename(RenameStep {
                from_parent,
                from_name,
                gfid: gfid(9),
                to_parent,
                to_name,
                replaced,
                ..Default::default()
            });
            assert_eq!(dirty.would_lose(&step, Link::Last), loses, "{step:?}");
        }
        for (lo, loses) in [(5, true), (6, false), (7, true)] {
            let step = SetAttrStep {
                gfid: gfid(lo),
                ..Default::default()
            };
            let step = Step::Setattr(step);
            assert_eq!(dirty.would_lose(&step, Link::Last), loses, "{step:?}");
        }
        assert_eq!(dirty.dirty_entries(), [(Gfid::ROOT, b"mine".to_vec())]);
        let mut whole = local_changes();
        whole.mark_whole_dir(Gfid::ROOT, &mut DirtyBatch::default());
        assert!(
            whole.is_entry_dirty(Gfid::ROOT, b"theirs")
                && !dirty.is_entry_dirty(Gfid::ROOT, b"theirs")
        );
    }

    #[test]
    fn dirty_spans_are_needed_only_for_a_span_scoped_comparison() {
        let (mut dirty, new) = (DirtyRecords::new(), &mut DirtyBatch::default());
        assert!(!dirty.needs_dirty_spans());
        dirty.require_comparison(CompareScope::DirtySpans, new);
        assert!(dirty.needs_dirty_spans());
        dirty.set_dirty_spans(Vec::new());
        assert!(!dirty.needs_dirty_spans());
        dirty.require_comparison(CompareScope::All, new);
        assert!(!dirty.needs_dirty_spans());
    }

    #[test]
    fn export_in_batches_loses_no_record() {
        for scope in [
            None,
            Some(CompareScope::DirtySpans),
            Some(CompareScope::All),
        ] {
            let (mut dirty, new) = (DirtyRecords::new(), &mut DirtyBatch::default());
            if let Some(scope) = scope {
                dirty.require_comparison(scope, new);
            }
            for lo in 10..2_500 {
                dirty.mark(
                    Footprint::Object(Gfid { hi: 0, lo }, StaleMetadata::Times),
                    new,
                );
            }
            for (lo, names) in [
                (3, 5),
                (4, ENTRIES_EXPORTED_MAX),
                (5, ENTRIES_EXPORTED_MAX + 1),
            ] {
                for name in 0..names {
                    let (parent, name) = (Gfid { hi: 0, lo }, name.to_string());
                    dirty.mark(
                        Footprint::Name(parent, name.as_bytes(), EntryBinding::Unknown),
                        new,
                    );
                }
            }
            let (mut got, mut after, mut parts) = (DirtyRecords::new(), None, 0);
            while let Some((record, last)) = dirty.batch_after(after) {
                assert_eq!(record.everything, after.is_none() && scope.is_some());
                assert_eq!(
                    record.touched_only,
                    record.everything && scope == Some(CompareScope::DirtySpans)
                );
                got.merge_batch(&record, &mut DirtyBatch::default());
                (after, parts) = (Some(last), parts + 1);
            }
            assert!((3..10).contains(&parts), "{parts} parts");
            assert_eq!(got.objects(), dirty.objects());
            assert_eq!(got.comparison_generation().is_some(), scope.is_some());
            // A directory with very many dirty entries is exported as dirty as a whole.
            let whole = [3, 4, 5].map(|lo| got.pending_parts(Gfid { hi: 0, lo }).listing);
            assert_eq!(whole, [false, false, true]);
            assert_eq!(
                got.pending_entry_count(Gfid { hi: 0, lo: 4 }),
                ENTRIES_EXPORTED_MAX
            );
        }
        assert_eq!(DirtyRecords::new().batch_after(None), None);
        let mut all = DirtyRecords::new();
        all.require_comparison(CompareScope::All, &mut DirtyBatch::default());
        let (record, last) = all
            .batch_after(None)
            .expect("the first batch says that the records are incomplete");
        assert!(record.everything && all.batch_after(Some(last)).is_none());
    }
}
