//! Tracks the mean size of the most recently created files in each directory.
//!
//! Only the sizes of files in the directory's own replica set are known here. While large files are
//! spread over other sets, one in [`APART_MAX`] + 1 is therefore placed locally, to sample whether
//! new files are still large.

use std::collections::HashMap;

use mortar_common::Gfid;

/// Number of recent files per directory over which the mean size is taken.
const FILES: usize = 8;
/// Capacity of the table (about 200 bytes per directory). A new directory may evict another.
const DIRECTORIES_MAX: u64 = 1_024;
/// Minimum interval between two size samples of a directory's files.
const LOOKED_AT_EVERY_MS: u64 = 1_000;
/// Maximum number of consecutive files placed in other sets.
const APART_MAX: u32 = 8;

/// A direct-mapped table of per-directory statistics, indexed by the directory's gfid.
#[derive(Default)]
pub struct RecentFiles(HashMap<u64, Recent>);

struct Recent {
    directory: Gfid,
    /// Ring buffer of the latest files created in the directory's own set.
    files: [Gfid; FILES],
    /// Total number of files created in the directory's own set.
    made: usize,
    /// Number of files created in other sets since the last local one.
    apart: u32,
    looked_at_ms: Option<u64>,
    mean_bytes: u64,
}

impl RecentFiles {
    /// Returns the mean size of the files recently created in `directory`. Returns 0 if there are
    /// too few, or if the next file must be placed locally as a sample.
    pub fn mean_bytes(&self, directory: Gfid) -> u64 {
        let recent = self.of(directory).filter(|it| it.apart < APART_MAX);
        recent.map_or(0, |recent| recent.mean_bytes)
    }

    /// Returns the recent files of `directory` if their sizes are due to be sampled, or `None` if
    /// there are too few or the last sample is still fresh.
    pub fn to_look_at(&self, directory: Gfid, now_ms: u64) -> Option<[Gfid; FILES]> {
        let recent = self.of(directory).filter(|it| it.made >= FILES)?;
        let looked_at_ms = recent.looked_at_ms;
        let is_due = looked_at_ms.is_none_or(|last| now_ms >= last + LOOKED_AT_EVERY_MS);
        is_due.then_some(recent.files)
    }

    /// Updates the mean file size of `directory` from the sampled `sizes` of its recent files.
    pub fn looked_at(&mut self, directory: Gfid, sizes: [u64; FILES], now_ms: u64) {
        let recent = self.of_mut(directory);
        recent.looked_at_ms = Some(now_ms);
        recent.mean_bytes = sizes.map(|bytes| bytes / FILES as u64).iter().sum();
    }

    /// Records that `file` was created in the same replica set as its `directory`.
    pub fn made_here(&mut self, directory: Gfid, file: Gfid) {
        let recent = self.of_mut(directory);
        recent.files[recent.made % FILES] = file;
        recent.made += 1;
        recent.apart = 0;
    }

    /// Records that a file of `directory` was created in another replica set.
    pub fn made_apart(&mut self, directory: Gfid) {
        self.of_mut(directory).apart += 1;
    }

    fn of(&self, directory: Gfid) -> Option<&Recent> {
        let recent = self.0.get(&place_of(directory));
        recent.filter(|recent| recent.directory == directory)
    }

    fn of_mut(&mut self, directory: Gfid) -> &mut Recent {
        let new = || Recent {
            directory,
            files: [Gfid::default(); FILES],
            made: 0,
            apart: 0,
            looked_at_ms: None,
            mean_bytes: 0,
        };
        let recent = self.0.entry(place_of(directory)).or_insert_with(new);
        if recent.directory != directory {
            *recent = new();
        }
        recent
    }
}

/// Returns the table index of `directory`. Skips the low bits of the gfid, which encode its kind.
fn place_of(directory: Gfid) -> u64 {
    (directory.lo >> 8) % DIRECTORIES_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn gfid(number: u64) -> Gfid {
        Gfid {
            hi: 1,
            lo: number << 8,
        }
    }

    #[test]
    fn eight_files_count_and_one_shows_now_and_then_whether_they_are_big() {
        let (directory, mut recent) = (gfid(5), RecentFiles::default());
        for file in 0..FILES as u64 {
            assert_eq!(recent.to_look_at(directory, 0), None);
            recent.made_here(directory, gfid(file));
        }
        let files = recent.to_look_at(directory, 0).unwrap();
        assert_eq!(files[7], gfid(7));
        recent.looked_at(directory, [20 * MIB; FILES], 0);
        recent.made_here(directory, gfid(8));
        assert_eq!(recent.mean_bytes(directory), 20 * MIB);
        assert_eq!(recent.to_look_at(directory, LOOKED_AT_EVERY_MS - 1), None);
        for _ in 0..APART_MAX {
            assert_eq!(recent.mean_bytes(directory), 20 * MIB);
            recent.made_apart(directory);
        }
        assert_eq!(recent.mean_bytes(directory), 0);
        let files = recent.to_look_at(directory, LOOKED_AT_EVERY_MS).unwrap();
        assert_eq!((files[0], files[1]), (gfid(8), gfid(1)));
        recent.looked_at(directory, [0; FILES], LOOKED_AT_EVERY_MS);
        recent.made_here(directory, gfid(9));
        assert_eq!(recent.mean_bytes(directory), 0);
    }

    #[test]
    fn directories_are_bounded_and_not_mixed_up() {
        let mut recent = RecentFiles::default();
        for number in 0..3 * DIRECTORIES_MAX {
            recent.looked_at(gfid(number), [16 * MIB; FILES], 0);
        }
        assert_eq!(recent.0.len() as u64, DIRECTORIES_MAX);
        assert_eq!(recent.mean_bytes(gfid(7)), 0);
        assert_eq!(recent.mean_bytes(gfid(2 * DIRECTORIES_MAX + 7)), 16 * MIB);
    }
}
