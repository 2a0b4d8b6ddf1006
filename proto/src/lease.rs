//! The keys of the lease protocol, on which clients and primaries must agree. The protocol is described
//! in `common/client/src/lease.rs`.

pub mod facts;

use mortar_common::Gfid;
use mortar_common::placement::name_hash;

use crate::data::Recall;

/// The duration of a lease. It is part of the wire protocol.
pub const TERM_MS: u64 = 500;

/// The unit of a grant and of a recall. Colliding keys cause only needless recalls.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct LeaseKey {
    /// Identifies an object.
    pub scope: u64,
    /// Identifies a part of it: see [`KeyKind`].
    pub item: u64,
}

/// What a key covers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyKind {
    /// Every key of the session.
    All = 0,
    /// Attributes, xattrs and content.
    Object = 1,
    /// A directory's listing, times, size and link count.
    Entries = 2,
    /// All `Name` keys of a directory, which are granted only together with this key.
    Names = 3,
    /// The right to buffer changes to a file. Any use of the file by another session recalls it.
    /// For a directory, its recall is that of the delegation. The root stands for all delegations.
    Write = 4,
    /// One name in a directory, present or absent.
    Name = 5,
}

impl LeaseKey {
    /// The key of kind [`KeyKind::All`].
    pub const ALL: LeaseKey = LeaseKey { scope: 0, item: 0 };

    /// Returns the lease key that covers the attributes, xattrs and content of `gfid`.
    pub fn object(gfid: Gfid) -> Self {
        // A directory shares its scope with its pointer directory.
        let scope = if gfid == Gfid::SPLIT {
            gfid.lo
        } else {
            gfid.pointer(0).lo
        };
        LeaseKey {
            scope,
            item: KeyKind::Object as u64,
        }
    }

    /// Returns the lease key that covers the listing, times, size and link count of `directory`.
    pub fn entries(directory: Gfid) -> Self {
        LeaseKey {
            item: KeyKind::Entries as u64,
            ..Self::object(directory)
        }
    }

    /// Returns the lease key that covers all names in `directory`. The key of a single name is
    /// granted only together with it.
    pub fn names(directory: Gfid) -> Self {
        LeaseKey {
            item: KeyKind::Names as u64,
            ..Self::object(directory)
        }
    }

    /// Returns the lease key for the right to buffer changes to `file`. For a directory, the key
    /// stands for its delegation.
    pub fn write(file: Gfid) -> Self {
        LeaseKey {
            item: KeyKind::Write as u64,
            ..Self::object(file)
        }
    }

    /// Returns the lease key that covers `name` in `directory`, whether the name is present or
    /// absent.
    pub fn name(directory: Gfid, name: &[u8]) -> Self {
        let item = name_hash(Gfid::ROOT, name).max(KeyKind::Name as u64);
        LeaseKey {
            item,
            ..Self::object(directory)
        }
    }

    /// Returns the lease key that `recall` names.
    pub fn of(recall: &Recall) -> Self {
        LeaseKey {
            scope: recall.scope,
            item: recall.item,
        }
    }

    /// Returns which kind of cached state this lease key covers, such as an object or a directory
    /// listing.
    pub fn kind(self) -> KeyKind {
        let fixed = [
            KeyKind::All,
            KeyKind::Object,
            KeyKind::Entries,
            KeyKind::Names,
            KeyKind::Write,
        ];
        fixed
            .into_iter()
            .find(|it| *it as u64 == self.item)
            .unwrap_or(KeyKind::Name)
    }

    /// Returns whether a recall of this lease key also recalls `other`.
    pub fn covers(self, other: LeaseKey) -> bool {
        self == other
            || self == Self::ALL
            || self.scope == other.scope
                && (self.kind(), other.kind()) == (KeyKind::Names, KeyKind::Name)
    }
}
