//! Pure decision logic of the split-brain merge: maps the state of one directory entry on both
//! replicas to an action. The surviving replica checks for conflicts with its own changes when the
//! request arrives.

use brickd_options::FavoriteChildPolicy;
use mortar_common::Gfid;
use mortar_proto::data::Object;

/// The version that a policy or command selects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Winner {
    /// The surviving replica's version.
    Survivor,
    /// The fenced replica's version.
    Fenced,
    /// Neither: the versions tie, or no policy is set.
    Undecided,
}

/// Returns which version of a file in split-brain wins under `cluster.favorite-child-policy`, if
/// either does: the surviving replica's or the fenced replica's.
pub fn pick_winner(policy: FavoriteChildPolicy, survivor: &Object, fenced: &Object) -> Winner {
    let time = |time: Option<mortar_proto::data::Time>| time.map(|it| (it.secs, it.nanos));
    let order = match policy {
        FavoriteChildPolicy::None | FavoriteChildPolicy::Majority => std::cmp::Ordering::Equal,
        FavoriteChildPolicy::Size => fenced.size.cmp(&survivor.size),
        FavoriteChildPolicy::Ctime => time(fenced.ctime).cmp(&time(survivor.ctime)),
        FavoriteChildPolicy::Mtime => time(fenced.mtime).cmp(&time(survivor.mtime)),
    };
    match order {
        std::cmp::Ordering::Less => Winner::Survivor,
        std::cmp::Ordering::Greater => Winner::Fenced,
        std::cmp::Ordering::Equal => Winner::Undecided,
    }
}

/// Object at a directory entry on the surviving replica.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum SurvivorEntry {
    /// The entry does not exist.
    Missing,
    /// A directory with this gfid.
    Directory(Gfid),
    /// A non-directory with this gfid.
    File(Gfid),
}

impl SurvivorEntry {
    /// Classifies a lookup result as missing, a directory or a non-directory.
    pub fn of(found: Option<&Object>) -> SurvivorEntry {
        let Some(gfid) = found.and_then(|object| object.gfid) else {
            return SurvivorEntry::Missing;
        };
        match found.is_some_and(|object| object.is_dir()) {
            true => SurvivorEntry::Directory(gfid),
            false => SurvivorEntry::File(gfid),
        }
    }
}

/// A directory entry on the fenced replica, and which parts of it changed while standalone.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct FencedEntry {
    /// Object that the entry refers to.
    pub gfid: Gfid,
    /// Whether the entry was created or renamed into place while standalone.
    pub name: Divergence,
    /// Whether the object's data, owner, mode or xattrs changed while standalone.
    pub object: Divergence,
}

/// Whether an entry or object changed while its replica was standalone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Divergence {
    /// Changed while standalone.
    Changed,
    /// Unchanged since the replicas were last in sync.
    Unchanged,
}

/// Merge action for a non-directory entry of the fenced replica.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum MergeAction {
    /// Do nothing: the entry is already merged, or the survivor's state takes precedence.
    Skip,
    /// The survivor has the object under another name: link it or rename it here.
    LinkOrRename,
    /// The survivor has no such entry: copy the whole file.
    CopyFile,
    /// The survivor has this file at the entry: replace it, unless the survivor changed it too.
    Replace(Gfid),
    /// The survivor has this directory at the entry: save the file as a conflict version.
    SaveAsConflict(Gfid),
}

/// Decides how a split-brain merge transfers the fenced replica's file `entry` to the surviving
/// replica: skip, link, copy, replace or save as a conflict.
///
/// - `existing`: what the surviving replica has under the file's name.
/// - `copied_gfid`: the gfid that the merge gives its copy of the file, used to detect that the
///   file is already copied.
/// - `survivor_has_object`: whether the surviving replica has the file's original gfid under any
///   name.
pub fn action_for_file(
    entry: FencedEntry,
    existing: SurvivorEntry,
    copied_gfid: Gfid,
    survivor_has_object: bool,
) -> MergeAction {
    let changed = entry.object == Divergence::Changed;
    if entry.name == Divergence::Unchanged && !changed {
        return MergeAction::Skip;
    }
    match existing {
        SurvivorEntry::File(gfid) if gfid == copied_gfid => MergeAction::Skip,
        SurvivorEntry::File(gfid) if gfid == entry.gfid && !changed => MergeAction::Skip,
        SurvivorEntry::File(gfid) => MergeAction::Replace(gfid),
        SurvivorEntry::Directory(gfid) => MergeAction::SaveAsConflict(gfid),
        // If the entry itself is unchanged, the survivor removed it and this replica changed the
        // data.
        SurvivorEntry::Missing if changed || !survivor_has_object => MergeAction::CopyFile,
        SurvivorEntry::Missing => MergeAction::LinkOrRename,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Divergence::{Changed, Unchanged};

    const FENCED: Gfid = Gfid { hi: 9, lo: 1 };
    const OTHER: Gfid = Gfid { hi: 9, lo: 2 };
    const COPIED: Gfid = Gfid { hi: 9, lo: 3 };

    fn mine(name: Divergence, object: Divergence) -> FencedEntry {
        FencedEntry {
            gfid: FENCED,
            name,
            object,
        }
    }

    #[test]
    fn unchanged_entries_are_skipped() {
        for existing in [
            SurvivorEntry::Missing,
            SurvivorEntry::File(FENCED),
            SurvivorEntry::File(OTHER),
            SurvivorEntry::Directory(OTHER),
        ] {
            assert_eq!(
                action_for_file(mine(Unchanged, Unchanged), existing, COPIED, true),
                MergeAction::Skip
            );
        }
    }

    #[test]
    fn standalone_changes_are_copied_once() {
        let created = mine(Changed, Changed);
        assert_eq!(
            action_for_file(created, SurvivorEntry::Missing, COPIED, false),
            MergeAction::CopyFile
        );
        assert_eq!(
            action_for_file(created, SurvivorEntry::File(COPIED), COPIED, true),
            MergeAction::Skip
        );
        assert_eq!(
            action_for_file(created, SurvivorEntry::File(OTHER), COPIED, false),
            MergeAction::Replace(OTHER)
        );
        assert_eq!(
            action_for_file(created, SurvivorEntry::Directory(OTHER), COPIED, false),
            MergeAction::SaveAsConflict(OTHER)
        );
        let written = mine(Unchanged, Changed);
        assert_eq!(
            action_for_file(written, SurvivorEntry::File(FENCED), COPIED, true),
            MergeAction::Replace(FENCED)
        );
        assert_eq!(
            action_for_file(written, SurvivorEntry::Missing, COPIED, false),
            MergeAction::CopyFile
        );
        let linked = mine(Changed, Unchanged);
        assert_eq!(
            action_for_file(linked, SurvivorEntry::Missing, COPIED, true),
            MergeAction::LinkOrRename
        );
        assert_eq!(
            action_for_file(linked, SurvivorEntry::Missing, COPIED, false),
            MergeAction::CopyFile
        );
        assert_eq!(
            action_for_file(linked, SurvivorEntry::File(FENCED), COPIED, true),
            MergeAction::Skip
        );
        assert_eq!(
            action_for_file(linked, SurvivorEntry::File(OTHER), COPIED, true),
            MergeAction::Replace(OTHER)
        );
    }

    #[test]
    fn favorite_child_policy_picks_one_version_or_none() {
        let at = |secs, size| Object {
            mtime: Some(mortar_proto::data::Time { secs, nanos: 0 }),
            ctime: Some(mortar_proto::data::Time {
                secs: -secs,
                nanos: 0,
            }),
            size,
            ..Default::default()
        };
        let (old, new) = (at(1, 10), at(2, 5));
        assert_eq!(
            pick_winner(FavoriteChildPolicy::Mtime, &old, &new),
            Winner::Fenced
        );
        assert_eq!(
            pick_winner(FavoriteChildPolicy::Ctime, &old, &new),
            Winner::Survivor
        );
        assert_eq!(
            pick_winner(FavoriteChildPolicy::Size, &old, &new),
            Winner::Survivor
        );
        assert_eq!(
            pick_winner(FavoriteChildPolicy::Size, &new, &old),
            Winner::Fenced
        );
        assert_eq!(
            pick_winner(FavoriteChildPolicy::Mtime, &old, &old),
            Winner::Undecided
        );
        assert_eq!(
            pick_winner(FavoriteChildPolicy::None, &old, &new),
            Winner::Undecided
        );
        assert_eq!(
            pick_winner(FavoriteChildPolicy::Majority, &old, &new),
            Winner::Undecided
        );
    }
}
