//! The names and gfids in `.mortar-history`, where a replica set saves old states for its snapshots.
//!
//! That directory has one *folder* per snapshot, named by its number. A folder has up to two files per object.

use crate::Gfid;
use crate::placement::name_hash;

/// The name of [`Gfid::HISTORY`] in the root of a brick.
pub const DIRECTORY: &str = ".mortar-history";
const KEPT_SUFFIX: &str = ".kept";

impl Gfid {
    /// The directory [`DIRECTORY`].
    pub const HISTORY: Gfid = Gfid::folder(0);

    /// Returns the gfid of the folder of the snapshot `number`. It is the same in every replica set.
    pub const fn folder(number: u32) -> Gfid {
        Gfid {
            hi: 3,
            lo: 1 << 63 | (number as u64) << 2 | 1,
        }
    }

    /// Returns whether this is [`Gfid::HISTORY`] or a folder.
    pub fn is_history_dir(self) -> bool {
        self == Gfid::folder((self.lo >> 2) as u32)
    }
}

/// What a file in a folder holds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum FileKind {
    /// Those parts of an object that have changed since the snapshot.
    Version,
    /// The inode of a regular file that has been removed.
    Kept,
}

/// The place of a file in the history.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct HistoryName {
    /// The object whose old state it holds.
    pub owner: Gfid,
    /// The number of its folder.
    pub number: u32,
    /// What it holds.
    pub kind: FileKind,
}

impl HistoryName {
    /// Returns the directory that contains the file.
    pub fn folder(self) -> Gfid {
        Gfid::folder(self.number)
    }

    /// Returns its name in that directory.
    pub fn entry(self) -> String {
        match self.kind {
            FileKind::Version => self.owner.to_string(),
            FileKind::Kept => format!("{}{KEPT_SUFFIX}", self.owner),
        }
    }

    /// Parses an entry of the folder `number`.
    pub fn from_entry(number: u32, entry: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(entry).ok()?;
        let (owner, kind) = text
            .strip_suffix(KEPT_SUFFIX)
            .map_or((text, FileKind::Version), |it| (it, FileKind::Kept));
        Some(HistoryName {
            owner: owner.parse().ok()?,
            number,
            kind,
        })
    }

    /// Returns its name in the record of a migration.
    pub fn link(self) -> String {
        format!("{} {}", self.entry(), self.number)
    }

    /// Parses the result of [`HistoryName::link`].
    pub fn from_link(link: &[u8]) -> Option<Self> {
        let (entry, number) = std::str::from_utf8(link).ok()?.split_once(' ')?;
        Self::from_entry(number.parse().ok()?, entry.as_bytes())
    }

    /// Returns the gfid of a file that is created here. It keeps that gfid when it moves to an older folder.
    pub fn new_gfid(self) -> Gfid {
        self.owner
            .pointer(name_hash(Gfid::HISTORY, self.link().as_bytes()))
    }
}
