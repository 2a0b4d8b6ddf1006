//! Tracks the number of local entries of each directory, and the mean size of its newest files.
//!
//! Only the sizes of files in the directory's own replica set are known here. While large files are
//! spread over other sets, one in [`REMOTE_STREAK_MAX`] + 1 is therefore placed locally, to sample whether
//! new files are still large.

use std::collections::HashMap;

use mortar_common::Gfid;
use mortar_common::placement::policy::{LocalEntries, NewKind};

/// Number of recent files per directory over which the mean size is taken.
const SAMPLE_FILES: usize = 8;
/// Capacity of the table (about 200 bytes per directory). A new directory may evict another.
const DIRECTORIES_MAX: u64 = 1_024;
/// Minimum interval between two size samples of a directory's files.
const SAMPLE_INTERVAL_MS: u64 = 1_000;
/// Interval at which a wide directory is listed again while entries are created in it.
const LISTING_INTERVAL_MS: u64 = 10_000;
/// Maximum number of consecutive files placed in other sets.
const REMOTE_STREAK_MAX: u32 = 8;

/// A direct-mapped table of per-directory statistics, indexed by the directory's gfid.
#[derive(Default)]
pub struct DirectoryTable(HashMap<u64, DirectoryStats>);

struct DirectoryStats {
    directory: Gfid,
    /// The entries at the last listing, plus those created since. Removals are not tracked.
    entries: LocalEntries,
    listed_at_ms: Option<u64>,
    /// Ring buffer of the latest files created in the directory's own set.
    files: [Gfid; SAMPLE_FILES],
    /// Total number of files created in the directory's own set.
    local_count: usize,
    /// Number of files created in other sets since the last local one.
    remote_streak: u32,
    sampled_at_ms: Option<u64>,
    mean_bytes: u64,
}

impl DirectoryTable {
    /// Returns the count of those entries of `directory` whose objects this replica set stores. An
    /// unknown directory counts as empty.
    pub fn entries(&self, directory: Gfid) -> LocalEntries {
        self.get(directory).map(|it| it.entries).unwrap_or_default()
    }

    /// Counts a create in `directory`; `local` is the new object's kind if this replica set stores
    /// it. Returns `false` if the caller must list the directory to recount its entries: it was
    /// never listed, or its count has reached the limit for local placement and may be too high.
    pub fn count_entry(&mut self, directory: Gfid, local: Option<NewKind>, now_ms: u64) -> bool {
        let stats = self.get_or_reset(directory);
        let fullness =
            |it: LocalEntries| [NewKind::File, NewKind::Directory].map(|kind| it.is_full(kind));
        let before = fullness(stats.entries);
        local.into_iter().for_each(|kind| stats.entries.add(kind));
        let is_current = |at| !before.contains(&true) || now_ms < at + LISTING_INTERVAL_MS;
        stats.listed_at_ms.is_some_and(is_current) && fullness(stats.entries) == before
    }

    /// Records the `entries` that a listing of `directory` has found.
    pub fn record_listing(&mut self, directory: Gfid, entries: LocalEntries, now_ms: u64) {
        let stats = self.get_or_reset(directory);
        (stats.entries, stats.listed_at_ms) = (entries, Some(now_ms));
    }

    /// Estimates the size of the next file in `directory`, so that large files can be spread over
    /// replica sets. Returns the mean size of the directory's recent local files, or 0 if none was
    /// measured.
    ///
    /// Also returns 0 after `REMOTE_STREAK_MAX` consecutive files went to other sets. The next file
    /// is then placed here, where its size can be measured.
    pub fn mean_bytes(&self, directory: Gfid) -> u64 {
        let recent = self
            .get(directory)
            .filter(|it| it.remote_streak < REMOTE_STREAK_MAX);
        recent.map_or(0, |recent| recent.mean_bytes)
    }

    /// Returns the most recently created files of `directory` when it is time to measure their
    /// sizes again. Their mean size guides the placement of new files. Returns `None` if there are
    /// fewer than `SAMPLE_FILES` files or the last measurement is recent.
    pub fn files_to_sample(&self, directory: Gfid, now_ms: u64) -> Option<[Gfid; SAMPLE_FILES]> {
        let recent = self
            .get(directory)
            .filter(|it| it.local_count >= SAMPLE_FILES)?;
        let sampled_at_ms = recent.sampled_at_ms;
        let is_due = sampled_at_ms.is_none_or(|last| now_ms >= last + SAMPLE_INTERVAL_MS);
        is_due.then_some(recent.files)
    }

    /// Updates the mean file size of `directory`, which guides the placement of its new files.
    /// `sizes` holds the sizes of its most recently created files, measured at `now_ms`. May evict
    /// another directory's statistics from the table.
    pub fn record_sample(&mut self, directory: Gfid, sizes: [u64; SAMPLE_FILES], now_ms: u64) {
        let recent = self.get_or_reset(directory);
        recent.sampled_at_ms = Some(now_ms);
        recent.mean_bytes = sizes.map(|bytes| bytes / SAMPLE_FILES as u64).iter().sum();
    }

    /// Remembers the new `file`, so that its size can later be measured to estimate the size of
    /// future files in `directory`. The file must be stored in the same replica set as the
    /// directory. Resets the count of consecutive files created in other sets.
    pub fn record_local_create(&mut self, directory: Gfid, file: Gfid) {
        let recent = self.get_or_reset(directory);
        recent.files[recent.local_count % SAMPLE_FILES] = file;
        recent.local_count += 1;
        recent.remote_streak = 0;
    }

    /// Records that a file of `directory` was created in another replica set, where its size cannot
    /// be measured. After `REMOTE_STREAK_MAX` such files in a row, the next one is placed locally
    /// to refresh the directory's file size estimate.
    pub fn record_remote_create(&mut self, directory: Gfid) {
        self.get_or_reset(directory).remote_streak += 1;
    }

    fn get(&self, directory: Gfid) -> Option<&DirectoryStats> {
        let recent = self.0.get(&index_of(directory));
        recent.filter(|recent| recent.directory == directory)
    }

    fn get_or_reset(&mut self, directory: Gfid) -> &mut DirectoryStats {
        let new = || DirectoryStats {
            directory,
            entries: LocalEntries::default(),
            listed_at_ms: None,
            files: [Gfid::default(); SAMPLE_FILES],
            local_count: 0,
            remote_streak: 0,
            sampled_at_ms: None,
            mean_bytes: 0,
        };
        let recent = self.0.entry(index_of(directory)).or_insert_with(new);
        if recent.directory != directory {
            *recent = new();
        }
        recent
    }
}

/// Returns the index of `directory` in the statistics table. Ignores the gfid's low 8 bits, which
/// only encode the kind of gfid.
fn index_of(directory: Gfid) -> u64 {
    (directory.lo >> 8) % DIRECTORIES_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn directory_is_listed_before_it_counts_as_wide() {
        let (mut table, dir, kind) = (
            DirectoryTable::default(),
            Gfid::ROOT,
            Some(NewKind::Directory),
        );
        let entries = |directories| LocalEntries {
            directories,
            files: 0,
        };
        assert!(!table.count_entry(dir, kind, 0));
        table.record_listing(dir, entries(2), 0);
        assert!(table.count_entry(dir, kind, LISTING_INTERVAL_MS));
        assert_eq!(table.entries(dir), entries(3));
        assert!(!table.count_entry(dir, kind, 0));
        table.record_listing(dir, entries(4), 0);
        assert!(table.count_entry(dir, None, 1));
        assert!(!table.count_entry(dir, None, LISTING_INTERVAL_MS));
    }

    fn gfid(number: u64) -> Gfid {
        Gfid {
            hi: 1,
            lo: number << 8,
        }
    }

    #[test]
    fn mean_covers_eight_files_and_is_resampled_periodically() {
        let (directory, mut recent) = (gfid(5), DirectoryTable::default());
        for file in 0..SAMPLE_FILES as u64 {
            assert_eq!(recent.files_to_sample(directory, 0), None);
            recent.record_local_create(directory, gfid(file));
        }
        let files = recent.files_to_sample(directory, 0).unwrap();
        assert_eq!(files[7], gfid(7));
        recent.record_sample(directory, [20 * MIB; SAMPLE_FILES], 0);
        recent.record_local_create(directory, gfid(8));
        assert_eq!(recent.mean_bytes(directory), 20 * MIB);
        assert_eq!(
            recent.files_to_sample(directory, SAMPLE_INTERVAL_MS - 1),
            None
        );
        for _ in 0..REMOTE_STREAK_MAX {
            assert_eq!(recent.mean_bytes(directory), 20 * MIB);
            recent.record_remote_create(directory);
        }
        assert_eq!(recent.mean_bytes(directory), 0);
        let files = recent
            .files_to_sample(directory, SAMPLE_INTERVAL_MS)
            .unwrap();
        assert_eq!((files[0], files[1]), (gfid(8), gfid(1)));
        recent.record_sample(directory, [0; SAMPLE_FILES], SAMPLE_INTERVAL_MS);
        recent.record_local_create(directory, gfid(9));
        assert_eq!(recent.mean_bytes(directory), 0);
    }

    #[test]
    fn directories_are_bounded_and_not_mixed_up() {
        let mut recent = DirectoryTable::default();
        for number in 0..3 * DIRECTORIES_MAX {
            recent.record_sample(gfid(number), [16 * MIB; SAMPLE_FILES], 0);
        }
        assert_eq!(recent.0.len() as u64, DIRECTORIES_MAX);
        assert_eq!(recent.mean_bytes(gfid(7)), 0);
        assert_eq!(recent.mean_bytes(gfid(2 * DIRECTORIES_MAX + 7)), 16 * MIB);
    }
}
