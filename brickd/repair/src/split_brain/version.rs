//! Entry names in the versions directory (`/.split-brain`), which holds the conflicting versions of
//! files.

use mortar_common::name::SPLIT_BRAIN_TEMP_SUFFIX;
use mortar_common::{BrickId, Gfid};
use mortar_proto::data::{DirEntry, Object, ReadDir, ReadDirPage};

/// Suffix of a directory that is parked until its rename destination is free.
pub(super) const PARKED_SUFFIX: &[u8] = b".aside";
/// Xattr on a conflict version that stores the file's path for administrators.
pub const PATH_XATTR: &[u8] = b"trusted.split-brain.path";

/// Identifies one conflict version of a file and determines its name in the versions directory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Version {
    /// Gfid of the file on the surviving replica.
    pub survivor: Gfid,
    /// Brick that the version came from.
    pub brick: BrickId,
    /// Gfid of the file on that brick.
    pub other: Gfid,
}

impl Version {
    /// Returns the file name under which this conflicting version of a file is kept in
    /// `/.split-brain`. The name has three parts joined by dots: the file's gfid on the replica
    /// that survived the split-brain, the ID of the brick that the version came from, and the
    /// file's gfid on that brick.
    pub fn name(&self) -> Vec<u8> {
        format!("{}.{}.{}", self.survivor, self.brick, self.other).into_bytes()
    }

    /// Returns the temporary name (suffix `.part`) of this saved version of a file in split-brain
    /// conflict, used while the version is being copied.
    pub fn temp_name(&self) -> Vec<u8> {
        [&self.name()[..], SPLIT_BRAIN_TEMP_SUFFIX].concat()
    }

    /// Returns whether `file` is a regular file with several hard links and this conflict version
    /// is the other replica's copy of the same gfid. Renaming the version over one of the links
    /// would then leave the old content under the other links.
    pub fn would_split_links_of(&self, file: &Object) -> bool {
        file.is_file()
            && file.nlink > 1
            && file.gfid == Some(self.survivor)
            && self.other == self.survivor
    }

    /// Parses the name of an entry in `/.split-brain`. Returns `None` if it does not name a
    /// conflict version.
    pub fn parse(name: &[u8]) -> Option<Version> {
        let mut parts = std::str::from_utf8(name).ok()?.split('.');
        let (survivor, brick, other) = (parts.next()?, parts.next()?, parts.next()?);
        if parts.next().is_some() || brick.len() != 16 {
            return None;
        }
        Some(Version {
            survivor: survivor.parse().ok()?,
            brick: BrickId(u64::from_str_radix(brick, 16).ok()?),
            other: other.parse().ok()?,
        })
    }
}

/// Lists all conflict versions in `/.split-brain`. `read_dir` fetches one page of entries, and
/// returns `None` if the directory does not exist.
///
/// # Errors
/// Propagates errors from `read_dir`.
pub fn list<Error>(
    read_dir: impl FnMut(&ReadDir) -> Result<Option<ReadDirPage>, Error>,
) -> Result<Vec<Version>, Error> {
    select(read_dir, |entry| Version::parse(&entry.name))
}

/// Lists the gfids of the temporary files in `/.split-brain`. `read_dir` fetches one page of
/// entries, and returns `None` if the directory does not exist.
///
/// # Errors
/// Propagates errors from `read_dir`.
pub fn list_temporary<Error>(
    read_dir: impl FnMut(&ReadDir) -> Result<Option<ReadDirPage>, Error>,
) -> Result<Vec<Gfid>, Error> {
    select(read_dir, |entry| {
        entry
            .gfid
            .filter(|_| entry.name.ends_with(SPLIT_BRAIN_TEMP_SUFFIX))
    })
}

fn select<Item, Error>(
    mut read_dir: impl FnMut(&ReadDir) -> Result<Option<ReadDirPage>, Error>,
    item_of: impl Fn(&DirEntry) -> Option<Item>,
) -> Result<Vec<Item>, Error> {
    let entries = ReadDir::first(Gfid::SPLIT).entries(|it| Ok(read_dir(it)?.unwrap_or_default()));
    entries
        .filter_map(|it| it.map(|it| item_of(&it)).transpose())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_reads_all_pages_and_tolerates_a_missing_directory() {
        let version = |lo| Version {
            survivor: Gfid { hi: 1, lo },
            brick: BrickId(7),
            other: Gfid { hi: 3, lo: 9 },
        };
        let page = |from: u64| ReadDirPage {
            entries: [version(from).name(), version(from).temp_name()]
                .map(|name| DirEntry {
                    name: name.into(),
                    hash: from,
                    ..Default::default()
                })
                .into(),
            end: from == 3,
        };
        let listed = list(|request| Ok::<_, ()>(Some(page(request.after_hash + 1))));
        assert_eq!(listed, Ok([1, 2, 3].map(version).into()));
        assert_eq!(list(|_| Ok::<_, ()>(None)), Ok(Vec::new()));
        assert_eq!(list(|_| Err("disk")), Err("disk"));
    }

    #[test]
    fn version_names_round_trip_and_other_names_are_rejected() {
        let version = Version {
            survivor: Gfid {
                hi: 1,
                lo: u64::MAX,
            },
            brick: BrickId(7),
            other: Gfid { hi: 3, lo: 9 },
        };
        assert_eq!(Version::parse(&version.name()), Some(version));
        assert!(version.temp_name().len() < mortar_common::name::NAME_BYTES_MAX);
        for other in [
            &version.temp_name()[..],
            b"",
            b"a.b.c",
            b"\xff",
            b"notes.txt",
        ] {
            assert_eq!(Version::parse(other), None);
        }
    }
}
