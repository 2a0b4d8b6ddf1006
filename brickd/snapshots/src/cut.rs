//! Tracks the files whose links on the brick differ from what mounts saw at a snapshot's point in
//! time, the *cut*.

use mortar_common::Gfid;
use mortar_sys::{HashMap, Mutex, is_planted};

/// A primary's notes on the files that were open without a name, or had a deferred unlink, when a
/// snapshot was taken. Each snapshot replaces the notes, so their size is bounded by the number of
/// such files.
#[derive(Default)]
pub struct CutNotes {
    /// For each open file without a name, the number of the first snapshot that lacks it. Without
    /// this note, the file is saved needlessly.
    unnamed: Mutex<HashMap<Gfid, u32>>,
    removed_links: Mutex<RemovedLinks>,
}

/// For each file, how many of its links were still on the brick at the snapshot `number`, although
/// another replica set had removed their entries.
#[derive(Default)]
struct RemovedLinks {
    number: u32,
    counts: HashMap<Gfid, u32>,
}

impl CutNotes {
    /// Records that the open `files` have no name, so the snapshot `number` lacks them. Must be
    /// called before that snapshot's point in time is fixed.
    pub fn set_unnamed(&self, number: u32, files: Vec<Gfid>) {
        let mut unnamed = self.unnamed.lock();
        let since = |file| (file, unnamed.get(&file).copied().unwrap_or(number));
        *unnamed = files.into_iter().map(since).collect();
    }

    /// Returns the number of the first snapshot that was taken while the open `file` was already
    /// unlinked, and so does not contain it. Returns `None` if none is recorded.
    pub(crate) fn unnamed_since(&self, file: Gfid) -> Option<u32> {
        let since = self.unnamed.lock().get(&file).copied();
        since.filter(|_| !is_planted("keep-unnamed-files"))
    }

    /// Drops the record that `file` was already unlinked when a snapshot was taken. Call it before
    /// each unlink of `file`, because the file may have been linked again since, which makes the
    /// record outdated.
    pub(crate) fn forget_unnamed(&self, file: Gfid) {
        self.unnamed.lock().remove(&file);
    }

    /// Records for each file how many of its links the snapshot `number` must not count, because
    /// their removal was only deferred.
    pub fn set_removed_links(&self, number: u32, counts: Vec<(Gfid, u32)>) {
        let counts = counts.into_iter().collect();
        *self.removed_links.lock() = RemovedLinks { number, counts };
    }

    /// Returns the files for which the snapshot `number` must show fewer links than the brick had.
    pub fn files_with_removed_links(&self, number: u32) -> Vec<Gfid> {
        let removed = self.removed_links.lock();
        let files = removed.counts.keys().filter(|_| removed.number == number);
        files.copied().collect()
    }

    /// Returns how many links of `file` to subtract from its link count in snapshot `number`. Those
    /// links were already removed, but their deletion from the brick was deferred.
    pub(crate) fn removed_links(&self, file: Gfid, number: u32) -> u32 {
        let removed = self.removed_links.lock();
        let count = removed
            .counts
            .get(&file)
            .filter(|_| removed.number == number && !is_planted("count-removed-links"));
        count.copied().unwrap_or(0)
    }
}
