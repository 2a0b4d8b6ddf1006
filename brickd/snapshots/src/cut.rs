//! The files whose state on the brick differs from what mounts saw when a snapshot was taken.

use mortar_common::Gfid;
use mortar_sys::{HashMap, Mutex, is_planted};

/// What a primary has noted for its snapshots. Each snapshot replaces the notes, so they are bounded by the open
/// files and the deferred unlinks.
#[derive(Default)]
pub struct CutNotes {
    /// For an open file without a name, the first snapshot that lacks it. Without the note, the file is saved needlessly.
    unnamed: Mutex<HashMap<Gfid, u32>>,
    removed_links: Mutex<RemovedLinks>,
}

/// The links that were on the brick at a snapshot, although another replica set had removed their entries.
#[derive(Default)]
struct RemovedLinks {
    number: u32,
    counts: HashMap<Gfid, u32>,
}

impl CutNotes {
    /// Records that `files` had no name before the snapshot `number`, which must not be cut yet.
    pub fn set_unnamed(&self, number: u32, files: Vec<Gfid>) {
        let mut unnamed = self.unnamed.lock();
        let since = |file| (file, unnamed.get(&file).copied().unwrap_or(number));
        *unnamed = files.into_iter().map(since).collect();
    }

    /// Returns the first of the snapshots that lack `file`, which has no name now.
    pub(crate) fn unnamed_since(&self, file: Gfid) -> Option<u32> {
        let since = self.unnamed.lock().get(&file).copied();
        since.filter(|_| !is_planted("keep-unnamed-files"))
    }

    /// Must be called before `file` loses a name, because it may have got that after it was noted.
    pub(crate) fn forget_unnamed(&self, file: Gfid) {
        self.unnamed.lock().remove(&file);
    }

    /// Records how many links of each file the snapshot `number` must not count.
    pub fn set_removed_links(&self, number: u32, counts: Vec<(Gfid, u32)>) {
        let counts = counts.into_iter().collect();
        *self.removed_links.lock() = RemovedLinks { number, counts };
    }

    /// Returns the files with links that the snapshot `number` must not count.
    pub fn files_with_removed_links(&self, number: u32) -> Vec<Gfid> {
        let removed = self.removed_links.lock();
        let files = removed.counts.keys().filter(|_| removed.number == number);
        files.copied().collect()
    }

    pub(crate) fn removed_links(&self, file: Gfid, number: u32) -> u32 {
        let removed = self.removed_links.lock();
        let count = removed
            .counts
            .get(&file)
            .filter(|_| removed.number == number && !is_planted("count-removed-links"));
        count.copied().unwrap_or(0)
    }
}
