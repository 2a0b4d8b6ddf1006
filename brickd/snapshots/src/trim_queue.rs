//! The kept files that may have blocks that no snapshot shows.

use std::collections::BTreeSet;

use mortar_common::history::{FileKind, HistoryName};
use mortar_proto::data::Object;
use mortar_sys::Mutex;

use crate::version::PAGE_BYTES;

/// With more files waiting, the folders are searched instead.
const FILES_MAX: usize = 1 << 16;

/// The files that wait for [`crate::History::trim`]. It is in memory only, so a new primary searches the folders.
#[derive(Default)]
pub struct TrimQueue(Mutex<State>);

#[derive(Default)]
struct State {
    waiting: BTreeSet<HistoryName>,
    /// Their last attempt has failed.
    postponed: BTreeSet<HistoryName>,
    /// The last file that was taken is being trimmed.
    is_running: bool,
    /// The folders have been searched, and no file has been dropped since.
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
    /// Adds `name`, if it is a kept `file` that could become smaller.
    pub fn add(&self, name: HistoryName, file: &Object) {
        if name.kind == FileKind::Kept && file.blocks * 512 > PAGE_BYTES {
            let mut state = self.0.lock();
            if state.has_room() {
                state.waiting.insert(name);
            }
        }
    }

    /// Takes the next file. The previous one is done, or has been postponed.
    pub fn take(&self) -> Option<HistoryName> {
        let mut state = self.0.lock();
        let next = state.waiting.pop_first();
        state.is_running = next.is_some();
        next
    }

    /// Keeps `name` until [`TrimQueue::retry`].
    pub fn postpone(&self, name: HistoryName) {
        let mut state = self.0.lock();
        if state.has_room() {
            state.postponed.insert(name);
        }
    }

    /// Lets the postponed files be taken again. Returns whether the caller must search the folders for more.
    pub fn retry(&self) -> bool {
        let state = &mut *self.0.lock();
        state.waiting.append(&mut state.postponed);
        !std::mem::replace(&mut state.is_complete, true)
    }

    /// Records that a search of the folders has failed.
    pub fn search_again(&self) {
        self.0.lock().is_complete = false;
    }

    /// Returns whether a file is waiting, or being trimmed.
    pub fn is_busy(&self) -> bool {
        let state = self.0.lock();
        state.is_running || !state.waiting.is_empty()
    }
}
