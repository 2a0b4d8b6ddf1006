//! Queues the removed files that are kept for snapshots, and that may have blocks which no snapshot
//! shows.

use std::collections::BTreeSet;

use mortar_common::history::{FileKind, HistoryName};
use mortar_proto::data::Object;
use mortar_sys::Mutex;

use crate::version::PAGE_BYTES;

/// Maximum number of queued files. Further ones are dropped, and found later by a search of the
/// snapshot folders.
const FILES_MAX: usize = 1 << 16;

/// The files that wait for [`crate::History::trim`] to free their unneeded blocks. The queue is in
/// memory only, so a new primary searches the snapshot folders.
#[derive(Default)]
pub struct TrimQueue(Mutex<State>);

#[derive(Default)]
struct State {
    waiting: BTreeSet<HistoryName>,
    /// The files whose last trim has failed.
    postponed: BTreeSet<HistoryName>,
    /// Whether the last file that was taken is still being trimmed.
    is_running: bool,
    /// Whether the snapshot folders have been searched, and no file has been dropped from the queue
    /// since.
    is_complete: bool,
}

impl State {
    fn has_room(&mut self) -> bool {
        let has_room = self.waiting.len() + self.postponed.len() < FILES_MAX;
        self.is_complete &= has_room;
        has_room
    }
}

impl TrimQueue {
    /// Queues `name` for trimming (freeing the blocks that no snapshot shows), if it is a deleted
    /// file kept for snapshots. Skips it unless its attributes `file` show more than one allocated
    /// page.
    pub fn add(&self, name: HistoryName, file: &Object) {
        if name.kind == FileKind::Kept && file.blocks * 512 > PAGE_BYTES {
            let mut state = self.0.lock();
            if state.has_room() {
                state.waiting.insert(name);
            }
        }
    }

    /// Removes and returns the next file to trim, if any. The caller must have finished or
    /// postponed the previous one.
    pub fn take(&self) -> Option<HistoryName> {
        let mut state = self.0.lock();
        let next = state.waiting.pop_first();
        state.is_running = next.is_some();
        next
    }

    /// Sets aside the saved file `name` until [`TrimQueue::retry`], because freeing its unneeded
    /// blocks has failed.
    pub fn postpone(&self, name: HistoryName) {
        let mut state = self.0.lock();
        if state.has_room() {
            state.postponed.insert(name);
        }
    }

    /// Queues the postponed files again. Returns whether the queue may lack files, so that the
    /// caller must search the snapshot folders.
    pub fn retry(&self) -> bool {
        let state = &mut *self.0.lock();
        state.waiting.append(&mut state.postponed);
        !std::mem::replace(&mut state.is_complete, true)
    }

    /// Records that a search of the snapshot folders has failed, so that [`TrimQueue::retry`]
    /// requests another.
    pub fn search_again(&self) {
        self.0.lock().is_complete = false;
    }

    /// Returns whether a deleted file is queued to have its unneeded blocks freed, or is being
    /// processed now.
    pub fn is_busy(&self) -> bool {
        let state = self.0.lock();
        state.is_running || !state.waiting.is_empty()
    }
}
