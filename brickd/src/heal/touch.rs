//! The footprint of an ordered change: the directory entries, objects and byte ranges that it
//! modifies, and the state that it depends on.

use std::ops::Range;

use mortar_common::Gfid;
use mortar_proto::data::Change;

use super::links::Held;
use crate::steps::{Effect, StepKind, facts};

pub use crate::steps::TO_THE_END;

/// The part of an object's metadata that is stale on a replica that missed a change.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Lacks {
    /// Only timestamps, link count and counters. Later changes can still be applied.
    Times,
    /// Existence, size, owner, mode or xattrs. No later change can be applied.
    Attributes,
}

/// One item that a change modifies or depends on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Touch<'a> {
    /// Modifies the object's metadata.
    Object(Gfid, Lacks),
    /// Creates, removes or replaces an entry in this directory.
    Name(Gfid, &'a [u8], Held),
    /// Modifies a byte range of the file.
    Bytes(Gfid, Range<u64>),
    /// Reads a byte range without modifying it (the source of a range copy).
    Reads(Gfid, Range<u64>),
    /// Requires the object to exist, without modifying it.
    Finds(Gfid),
    /// Removes a link to the object, possibly the last one, or frees the object. A directory must
    /// be empty.
    Takes(Gfid),
}

/// Calls `each` for every object, directory entry and byte range that `change` modifies or depends
/// on. In-memory state (sessions, opens, locks) and heal steps yield nothing.
pub fn each_touch<'a>(change: &'a Change, each: &mut dyn FnMut(Touch<'a>)) {
    let Some(step) = &change.step else { return };
    let facts = facts(step);
    if facts.kind == StepKind::Heal {
        return;
    }
    for effect in facts.effects() {
        match effect.clone() {
            Effect::Name {
                parent,
                name,
                before,
                after,
            } => {
                each(Touch::Name(parent, name, Held::Known { before, after }));
                each(Touch::Object(parent, Lacks::Times));
            }
            Effect::Makes(gfid) | Effect::Changes(gfid) => {
                each(Touch::Object(gfid, Lacks::Attributes));
            }
            Effect::Renames(gfid) | Effect::Shows(gfid) => each(Touch::Object(gfid, Lacks::Times)),
            Effect::Unlinks(gfid) | Effect::Removes(gfid) | Effect::Frees(gfid) => {
                each(Touch::Object(gfid, Lacks::Times));
                each(Touch::Takes(gfid));
            }
            Effect::Writes(gfid, range) => each(Touch::Bytes(gfid, range)),
            Effect::Reads(gfid, range) => each(Touch::Reads(gfid, range)),
            Effect::Syncs(gfid) => each(Touch::Finds(gfid)),
            Effect::Needs(_)
            | Effect::MovesDirectory
            | Effect::Opens(..)
            | Effect::OpensForItself
            | Effect::Closes(..)
            | Effect::Locks(..)
            | Effect::Session(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mortar_proto::data::change::Step;
    use mortar_proto::data::{RenameMode, RenameStep};

    #[test]
    fn a_rename_says_what_each_name_held_and_holds() {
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
            each_touch(&change, &mut |touch| {
                if let Touch::Name(_, _, Held::Known { before, after }) = touch {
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
