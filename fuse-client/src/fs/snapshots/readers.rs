//! Shows the bricks which snapshots this mount's programs are reading, so that a deletion waits for
//! them.
//!
//! A backup program can pause for long between two requests. So it counts as a reader until it exits,
//! or has been idle for [`IDLE_MS_MAX`]. Meanwhile, a thread keeps reading its snapshot.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use mortar_proto::data::Caller;
use mortar_proto::data::snapshot_read::What;
use mortar_proto::snapshots::KEEP_ALIVE_MS;
use mortar_sys::{Mutex, now_ms};

use super::{SnapshotReader, find, read_of};
use crate::cache::NodeId;
use crate::fs::Fs;

const IDLE_MS_MAX: u64 = 600_000;
/// Maximum number of threads that are remembered for one snapshot.
const THREADS_MAX: usize = 64;
/// Stands for a caller whose exit cannot be seen: one in another PID namespace, or one that only an
/// earlier client process has served.
const UNKNOWN_THREAD: u32 = 0;

/// The threads that have used each snapshot.
#[derive(Debug, Default)]
pub(super) struct Readers(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// By the snapshot's id: when each thread has last used it.
    used_ms: BTreeMap<u64, BTreeMap<u32, u64>>,
    is_kept_alive: bool,
}

impl Readers {
    /// Forgets the threads that have ended or gone idle. Returns the ids of the snapshots that still
    /// have readers.
    fn prune(&self) -> Vec<u64> {
        let threads = Vec::from_iter(
            self.0
                .lock()
                .used_ms
                .values()
                .flat_map(BTreeMap::keys)
                .copied(),
        );
        let has_ended =
            |it: &u32| *it != UNKNOWN_THREAD && mortar_sys::start_of_process(*it).is_none();
        let ended = Vec::from_iter(threads.into_iter().filter(has_ended));
        let mut state = self.0.lock();
        state.used_ms.retain(|_, threads| {
            threads.retain(|it, used_ms| !ended.contains(it) && now_ms() < *used_ms + IDLE_MS_MAX);
            !threads.is_empty()
        });
        state.used_ms.keys().copied().collect()
    }
}

impl Fs {
    /// Assumes a reader in each snapshot of which this process has inherited an inode.
    pub(crate) fn inherit_snapshot_readers(self: &Arc<Self>) {
        let nodes = Vec::from_iter(self.snapshot_inodes.known.lock().keys().copied());
        let unknown = Caller {
            pid: UNKNOWN_THREAD,
            ..Caller::default()
        };
        for node in nodes {
            self.note_snapshot_reader(unknown, node);
        }
    }

    /// Records that `caller` uses `node`, an inode in a snapshot.
    pub(crate) fn note_snapshot_reader(self: &Arc<Self>, caller: Caller, node: NodeId) {
        let inode = self.snapshot_inodes.get(node).map(|it| it.0);
        // The rounds of a secondary expire by themselves.
        let Some(inode) = inode
            .ok()
            .filter(|it| it.number != 0 && it.anchor != super::secondary::ANCHOR)
        else {
            return;
        };
        let mut state = self.snapshot_inodes.readers.0.lock();
        let threads = state.used_ms.entry(inode.id).or_default();
        if threads.len() < THREADS_MAX || threads.contains_key(&caller.pid) {
            threads.insert(caller.pid, now_ms());
        }
        if !std::mem::replace(&mut state.is_kept_alive, true) {
            drop(state);
            let fs = Arc::downgrade(self);
            if mortar_sys::spawn("snapshot readers", move || keep_alive(&fs)).is_err() {
                self.snapshot_inodes.readers.0.lock().is_kept_alive = false;
            }
        }
    }
}

/// Reads each snapshot that has readers, at intervals, until none has.
fn keep_alive(fs: &Weak<Fs>) {
    loop {
        mortar_sys::sleep(Duration::from_millis(KEEP_ALIVE_MS));
        let Some(fs) = fs.upgrade() else { return };
        let readers = &fs.snapshot_inodes.readers;
        let ids = readers.prune();
        for snapshot in fs
            .router
            .snapshots()
            .iter()
            .filter(|it| ids.contains(&it.id))
        {
            let read = read_of(snapshot.folder(), Some(snapshot.root()), What::Header(true));
            // Only the request counts, not its result.
            let _ = find(&fs.router, Caller::default(), read, None);
        }
        let mut state = readers.0.lock();
        if state.used_ms.is_empty() {
            state.is_kept_alive = false;
            return;
        }
    }
}

impl SnapshotReader<'_> {
    /// Returns whether programs on this mount are reading the snapshot `id`.
    pub(super) fn has_readers(self, id: u64) -> bool {
        self.fs.snapshot_inodes.readers.prune().contains(&id)
    }
}
