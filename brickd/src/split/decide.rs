//! Pure decision logic of the split-brain merge: maps the state of one directory entry on both
//! replicas to an action. The surviving replica checks for conflicts with its own changes when the
//! request arrives.

use mortar_common::Gfid;
use mortar_proto::data::Object;

/// Value of `cluster.favorite-child-policy`: selects automatically which version wins when both
/// replicas changed a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Favorite {
    /// No automatic choice: the file becomes a conflict.
    #[default]
    None,
    /// The larger version wins.
    Size,
    /// The version with the later ctime wins.
    Ctime,
    /// The version with the later mtime wins.
    Mtime,
    /// The version on most replicas wins. Two replicas never yield a majority.
    Majority,
}

/// Value of `cluster.split-unit`: the granularity at which a split-brain is resolved.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Unit {
    /// Each file is resolved separately.
    #[default]
    File,
    /// One replica wins for the whole volume; nothing is merged.
    Volume,
}

/// The version that a policy or command selects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Winner {
    /// The surviving replica's version.
    Base,
    /// The fenced replica's version.
    Other,
    /// Neither: the versions tie, or no policy is set.
    Nobody,
}

/// Applies `cluster.favorite-child-policy` to the surviving and the fenced replica's versions of a
/// file, and returns which one wins, if any.
pub fn favorite(favorite: Favorite, base: &Object, other: &Object) -> Winner {
    let time = |time: Option<mortar_proto::data::Time>| time.map(|it| (it.secs, it.nanos));
    let order = match favorite {
        Favorite::None | Favorite::Majority => std::cmp::Ordering::Equal,
        Favorite::Size => other.size.cmp(&base.size),
        Favorite::Ctime => time(other.ctime).cmp(&time(base.ctime)),
        Favorite::Mtime => time(other.mtime).cmp(&time(base.mtime)),
    };
    match order {
        std::cmp::Ordering::Less => Winner::Base,
        std::cmp::Ordering::Greater => Winner::Other,
        std::cmp::Ordering::Equal => Winner::Nobody,
    }
}

/// Object at a directory entry on the surviving replica.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Held {
    /// The entry does not exist.
    Nothing,
    /// A directory with this gfid.
    Directory(Gfid),
    /// A non-directory with this gfid.
    File(Gfid),
}

impl Held {
    /// Classifies a lookup result as missing, a directory or a non-directory.
    pub fn of(found: Option<&Object>) -> Held {
        let Some(gfid) = found.and_then(|object| object.gfid) else {
            return Held::Nothing;
        };
        match found.is_some_and(|object| object.mode & libc::S_IFMT == libc::S_IFDIR) {
            true => Held::Directory(gfid),
            false => Held::File(gfid),
        }
    }
}

/// A directory entry on the fenced replica, and which parts of it changed while standalone.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Mine {
    /// Object that the entry refers to.
    pub gfid: Gfid,
    /// Whether the entry was created or renamed into place while standalone.
    pub name: Change,
    /// Whether the object's data, owner, mode or xattrs changed while standalone.
    pub object: Change,
}

/// Whether an entry or object changed while its replica was standalone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Change {
    /// Changed while standalone.
    Alone,
    /// Unchanged since the replicas were last in sync.
    Common,
}

/// Merge action for a non-directory entry of the fenced replica.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Step {
    /// Do nothing: the entry is already merged, or the survivor's state takes precedence.
    Nothing,
    /// The survivor has the object under another name: link it or rename it here.
    Name,
    /// The survivor has no such entry: copy the whole file.
    Bring,
    /// The survivor has this file at the entry: replace it, unless the survivor changed it too.
    Replace(Gfid),
    /// The survivor has this directory at the entry: save the file as a conflict version.
    Keep(Gfid),
}

/// Chooses the split-brain merge action for a non-directory entry of the fenced replica, given the
/// object at the same entry on the surviving replica.
///
/// `copied_gfid` is the gfid of any copy already made on the survivor, for another hard link or in
/// an earlier attempt. `survivor_has_object` is whether the survivor has the original gfid.
pub fn file(mine: Mine, held: Held, brought: Gfid, known: bool) -> Step {
    let changed = mine.object == Change::Alone;
    if mine.name == Change::Common && !changed {
        return Step::Nothing;
    }
    match held {
        Held::File(gfid) if gfid == brought => Step::Nothing,
        Held::File(gfid) if gfid == mine.gfid && !changed => Step::Nothing,
        Held::File(gfid) => Step::Replace(gfid),
        Held::Directory(gfid) => Step::Keep(gfid),
        // If the entry itself is unchanged, the survivor removed it and this replica changed the
        // data.
        Held::Nothing if changed || !known => Step::Bring,
        Held::Nothing => Step::Name,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Change::{Alone, Common};

    const MINE: Gfid = Gfid { hi: 9, lo: 1 };
    const OTHER: Gfid = Gfid { hi: 9, lo: 2 };
    const BROUGHT: Gfid = Gfid { hi: 9, lo: 3 };

    fn mine(name: Change, object: Change) -> Mine {
        Mine {
            gfid: MINE,
            name,
            object,
        }
    }

    #[test]
    fn what_was_not_changed_alone_is_left_to_the_base() {
        for held in [
            Held::Nothing,
            Held::File(MINE),
            Held::File(OTHER),
            Held::Directory(OTHER),
        ] {
            assert_eq!(
                file(mine(Common, Common), held, BROUGHT, true),
                Step::Nothing
            );
        }
    }

    #[test]
    fn what_was_changed_alone_is_brought_once() {
        let made = mine(Alone, Alone);
        assert_eq!(file(made, Held::Nothing, BROUGHT, false), Step::Bring);
        assert_eq!(
            file(made, Held::File(BROUGHT), BROUGHT, true),
            Step::Nothing
        );
        assert_eq!(
            file(made, Held::File(OTHER), BROUGHT, false),
            Step::Replace(OTHER)
        );
        assert_eq!(
            file(made, Held::Directory(OTHER), BROUGHT, false),
            Step::Keep(OTHER)
        );
        let written = mine(Common, Alone);
        assert_eq!(
            file(written, Held::File(MINE), BROUGHT, true),
            Step::Replace(MINE)
        );
        assert_eq!(file(written, Held::Nothing, BROUGHT, false), Step::Bring);
        let linked = mine(Alone, Common);
        assert_eq!(file(linked, Held::Nothing, BROUGHT, true), Step::Name);
        assert_eq!(file(linked, Held::Nothing, BROUGHT, false), Step::Bring);
        assert_eq!(file(linked, Held::File(MINE), BROUGHT, true), Step::Nothing);
        assert_eq!(
            file(linked, Held::File(OTHER), BROUGHT, true),
            Step::Replace(OTHER)
        );
    }

    #[test]
    fn a_policy_takes_one_version_or_none() {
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
        assert_eq!(favorite(Favorite::Mtime, &old, &new), Winner::Other);
        assert_eq!(favorite(Favorite::Ctime, &old, &new), Winner::Base);
        assert_eq!(favorite(Favorite::Size, &old, &new), Winner::Base);
        assert_eq!(favorite(Favorite::Size, &new, &old), Winner::Other);
        assert_eq!(favorite(Favorite::Mtime, &old, &old), Winner::Nobody);
        assert_eq!(favorite(Favorite::None, &old, &new), Winner::Nobody);
        assert_eq!(favorite(Favorite::Majority, &old, &new), Winner::Nobody);
    }
}
