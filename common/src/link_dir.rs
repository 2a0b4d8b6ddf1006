//! The directories in which a replica set links the objects whose entries are pointers.
//!
//! Entries of the volume's root are linked in [`Gfid::REMOTE`]. Deeper ones are linked in its
//! subdirectories, the *groups*, by a hash of their parent: one ext4 directory holds only some millions
//! of names. A link's name ends with its group, so the link stays there when its pointer moves.
//! A link that release 0.2.0 or older has stored is in no group.

use crate::Gfid;
use crate::placement::name_hash;

const GROUPS: u8 = 64;
/// The low half of the first group's gfid. The high half is 0.
const FIRST_GROUP: u64 = 256;

/// A directory of links.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LinkDir {
    /// [`Gfid::REMOTE`].
    Top,
    /// One of its subdirectories.
    Group(u8),
}

impl LinkDir {
    /// Returns all hidden directories in which a replica set links the objects whose directory
    /// entries are in other sets. Each is created when it is first needed, and never removed.
    pub fn all() -> impl Iterator<Item = LinkDir> {
        std::iter::once(LinkDir::Top).chain((0..GROUPS).map(LinkDir::Group))
    }

    /// Returns the hidden directory in which to link an object whose new directory entry is in
    /// `parent`, in another replica set than the object.
    pub fn for_entry_of(parent: Gfid) -> Self {
        match parent {
            Gfid::ROOT => LinkDir::Top,
            _ => LinkDir::Group((name_hash(parent, b"") % u64::from(GROUPS)) as u8),
        }
    }

    /// Returns the hidden directory that holds `link`, the internal name of an object whose entry
    /// is in another replica set. The name's suffix encodes the directory.
    pub fn of(link: &[u8]) -> Self {
        let group = match *link {
            [.., b'-', tens @ b'0'..=b'9', ones @ b'0'..=b'9'] => {
                (tens - b'0') * 10 + (ones - b'0')
            }
            _ => return LinkDir::Top,
        };
        LinkDir::Group(group % GROUPS)
    }

    /// Returns the directory's gfid, which is the same in every set.
    pub fn gfid(self) -> Gfid {
        match self {
            LinkDir::Top => Gfid::REMOTE,
            LinkDir::Group(group) => Gfid {
                hi: 0,
                lo: FIRST_GROUP + u64::from(group),
            },
        }
    }

    /// Returns this directory's name in [`Gfid::REMOTE`], or `None` if it is the top directory
    /// itself.
    pub fn group_name(self) -> Option<String> {
        match self {
            LinkDir::Top => None,
            LinkDir::Group(group) => Some(format!("{group:02}")),
        }
    }
}

impl Gfid {
    /// Returns the gfid of the hidden directory that holds `link`, the internal name of an object
    /// whose entry is in another replica set.
    pub fn link_dir_of(link: &[u8]) -> Gfid {
        LinkDir::of(link).gfid()
    }

    /// Returns whether this gfid names a [`LinkDir`], a hidden directory that links the objects
    /// whose entries are in other replica sets.
    pub fn is_link_dir(self) -> bool {
        self == Gfid::REMOTE
            || self.hi == 0 && self.lo.wrapping_sub(FIRST_GROUP) < u64::from(GROUPS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pointer::{build_remote_name, next_remote_name, pointer_to};

    #[test]
    fn a_link_keeps_its_directory_through_migrations() {
        let object = Gfid { hi: 7, lo: 8 };
        for dir in LinkDir::all() {
            let first = build_remote_name(&b"-17".repeat(85), object.pointer(5), 12, dir);
            for link in [next_remote_name(&first, 1), first] {
                assert_eq!(LinkDir::of(&link), dir);
                assert_eq!(pointer_to(object, &link), Some((object.pointer(5), 12)));
            }
            assert!(dir.gfid().is_link_dir() && dir.gfid().is_in_every_set());
        }
    }
}
