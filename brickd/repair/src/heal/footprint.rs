//! The footprint of an ordered change: the directory entries, objects and byte ranges that it
//! modifies, and the state that it depends on.

use std::ops::Range;

use brickd_store::steps::{Effect, StepKind, for_each_effect, kind_of};
use mortar_common::Gfid;
use mortar_proto::data::Change;

use super::links::EntryBinding;

pub use brickd_store::steps::END_OF_FILE;

/// The part of an object's metadata that is stale on a replica that missed a change.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum StaleMetadata {
    /// Only timestamps, link count and counters. Later changes can still be applied.
    Times,
    /// Existence, size, owner, mode or xattrs. No later change can be applied.
    Attributes,
}

/// One item that a change modifies or depends on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Footprint<'a> {
    /// Modifies the object's metadata.
    Object(Gfid, StaleMetadata),
    /// Creates, removes or replaces an entry in this directory.
    Name(Gfid, &'a [u8], EntryBinding),
    /// Modifies a byte range of the file.
    Bytes(Gfid, Range<u64>),
    /// Reads a byte range without modifying it (the source of a range copy).
    Reads(Gfid, Range<u64>),
    /// Requires the object to exist, without modifying it.
    Requires(Gfid),
    /// Removes a link to the object, possibly the last one, or frees the object. A directory must
    /// be empty.
    Unlinks(Gfid),
}

/// Calls `each` for every object, directory entry and byte range that `change` modifies or depends
/// on. Changes to in-memory state (sessions, opens, locks) and changes sent by a heal yield
/// nothing.
pub fn for_each_footprint<'a>(change: &'a Change, each: &mut dyn FnMut(Footprint<'a>)) {
    let Some(step) = &change.step else { return };
    if kind_of(step) == StepKind::Heal {
        return;
    }
    for_each_effect(step, |effect| match effect.clone() {
        Effect::Name {
            parent,
            name,
            before,
            after,
        } => {
            each(Footprint::Name(
                parent,
                name,
                EntryBinding::Known { before, after },
            ));
            each(Footprint::Object(parent, StaleMetadata::Times));
        }
        Effect::Creates(gfid) | Effect::Changes(gfid) => {
            each(Footprint::Object(gfid, StaleMetadata::Attributes));
        }
        Effect::Renames(gfid) | Effect::TouchesVisibleParent(gfid) => {
            each(Footprint::Object(gfid, StaleMetadata::Times))
        }
        Effect::Unlinks(gfid) | Effect::Removes(gfid) | Effect::Frees(gfid) => {
            each(Footprint::Object(gfid, StaleMetadata::Times));
            each(Footprint::Unlinks(gfid));
        }
        Effect::Writes(gfid, range) => each(Footprint::Bytes(gfid, range)),
        Effect::Reads(gfid, range) => each(Footprint::Reads(gfid, range)),
        Effect::Syncs(gfid) => each(Footprint::Requires(gfid)),
        Effect::Needs(_)
        | Effect::MovesDirectory
        | Effect::Opens(..)
        | Effect::OpensForRequester
        | Effect::Closes(..)
        | Effect::Locks(..)
        | Effect::Session(_) => {}
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use mortar_proto::data::change::Step;
    use mortar_proto::data::{RenameMode, RenameStep};

    #[test]
    fn rename_reports_the_old_and_new_object_of_each_entry() {
        let [moved, replaced, whiteout] = [5, 6, 7].map(|lo| Some(Gfid { hi: 0, lo }));
        let names = |how: RenameMode, whiteout| {
            let step = RenameStep {
                from_parent: Some(Gfid::ROOT),
                to_parent: Some(Gfid::ROOT),
                gfid: moved,
                replaced,
                whiteout,
                how: how.into(),
                ..Default::default()
            };
            let change = Change {
                step: Some(Step::Rename(step)),
                ..Default::default()
            };
            let mut names = Vec::new();
            for_each_footprint(&change, &mut |access| {
                if let Footprint::Name(_, _, EntryBinding::Known { before, after }) = access {
                    names.push((before, after));
                }
            });
            names
        };
        let over = names(RenameMode::RenameReplace, None);
        assert_eq!(over, [(moved, None), (replaced, moved)]);
        let with_whiteout = names(RenameMode::RenameReplace, whiteout);
        assert_eq!(with_whiteout, [(moved, whiteout), (replaced, moved)]);
        let exchange = names(RenameMode::RenameExchange, None);
        assert_eq!(exchange, [(moved, replaced), (replaced, moved)]);
    }
}
