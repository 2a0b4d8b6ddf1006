//! Stores the changes that the mount has acknowledged by itself, so that a successor sends them.
//!
//! | rule | the failure that it prevents |
//! |---|---|
//! | A change is one record, with its FUSE request and its reply. | The replayed `O_EXCL` create finds its own file. |
//! | A batch is stored with its slot, and retransmitted as it was. | "Rename a to b, create a" is applied twice, and empties b. |
//! | Its arrival is stored before its changes are erased. | The retransmission lacks a part of its data. |
//! | Changes are sent only while their log or buffer has a `Resumable` record. | An older release has reported them as lost, and they arrive later. |
//! | A loss erases that record before the changes. | Some of the lost changes arrive, but not the earlier ones. |

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use mortar_client::records::{DATA_BYTES_MAX, Kept, Store};
use mortar_client::session::{Journal, Session};
use mortar_common::Gfid;
use mortar_common::placement::SetIndex;
use mortar_proto::data::Request;
use mortar_proto::data::op::Op;
use mortar_proto::mount::{self, Overflow, Unsent};
use mortar_proto::{UPDATE_BYTES_MAX, routing_target};
use mortar_sys::{Mutex, is_planted};

use crate::fs::InFlight;

const _: () = assert!(UPDATE_BYTES_MAX <= 2 * DATA_BYTES_MAX);

/// Who has made a change.
#[derive(Clone, Copy, Debug)]
pub(in crate::fs) struct Author {
    pub process: u32,
    pub user: u32,
}

/// Numbers and stores the unsent changes of a mount.
#[derive(Debug)]
pub(in crate::fs) struct UnsentChanges {
    store: Store,
    last_number: AtomicU64,
}

/// The records of one change. They last until its batch has ended, and the kernel has its reply.
#[derive(Clone, Debug)]
pub(in crate::fs) struct StoredChange {
    pub number: u64,
    pub user: u32,
    records: Arc<Mutex<Records>>,
}

#[derive(Debug)]
struct Records {
    change: Kept<Unsent>,
    overflow: Option<Kept<Overflow>>,
}

/// A change that a predecessor has left.
pub(in crate::fs) struct InheritedChange {
    pub unsent: Unsent,
    pub data: Vec<u8>,
    pub stored: StoredChange,
}

/// A batch that a predecessor may have sent.
#[derive(Debug)]
pub(in crate::fs) struct SentBatch {
    pub changes: mount::Batch,
    pub request: Request,
    pub journal: Journal,
}

/// The changes of one log or buffer, oldest first, and the batches that some of them are in.
#[derive(Default)]
pub(in crate::fs) struct Stream {
    pub changes: Vec<InheritedChange>,
    pub batches: Vec<SentBatch>,
}

/// A replica set, and the file if the changes are buffered.
type StreamId = (SetIndex, Option<Gfid>);

/// What a predecessor has left unsent. Dropping it erases the changes that nobody has taken.
pub(in crate::fs) struct Inheritance {
    streams: BTreeMap<StreamId, Stream>,
    /// By FUSE request.
    pub(super) requests: BTreeMap<u64, StoredChange>,
}

impl UnsentChanges {
    pub fn new(store: Store) -> Self {
        UnsentChanges {
            store,
            last_number: AtomicU64::new(0),
        }
    }

    /// Stores `change` and its `data` as the outcome of this thread's FUSE request. The caller must
    /// hold the lock of the log or buffer, and have checked [`InFlight::may_defer`].
    pub fn add(&self, change: Unsent, data: &[u8]) -> StoredChange {
        let request = InFlight::current().filter(|_| !is_planted("repeat-unsent-requests"));
        let number = self.last_number.fetch_add(1, Ordering::Relaxed) + 1;
        let (first, rest) = data.split_at(data.len().min(DATA_BYTES_MAX));
        let overflow =
            (!rest.is_empty()).then(|| self.store.keep_with_data(Overflow { number }, rest));
        let change = Unsent {
            number,
            fuse_request: request.as_ref().map_or(0, |it| it.journal.fuse_request()),
            ..change
        };
        let stored = StoredChange::new(self.store.keep_with_data(change, first), overflow);
        request.inspect(|it| _ = it.unsent.set(stored.clone()));
        stored
    }

    /// Loads the changes of the previous client process. `batches` are its records of batches.
    pub(super) fn inherit(
        &self,
        batches: Vec<Kept<mount::Call>>,
        session_with: impl Fn(SetIndex) -> Option<Arc<Session>>,
    ) -> Inheritance {
        let overflows = self.store.inherit::<Overflow>();
        let mut overflows = BTreeMap::from_iter(overflows.map(|it| (it.number, it)));
        let mut changes = Vec::from_iter(self.store.inherit::<Unsent>());
        changes.sort_by_key(|it| it.number);
        let last_number = changes.last().map_or(0, |it| it.number);
        self.last_number.store(last_number, Ordering::Relaxed);
        let (sent, arrived): (Vec<_>, Vec<_>) =
            batches.into_iter().partition(|it| it.request.is_some());
        let mut streams = BTreeMap::<StreamId, Stream>::new();
        let mut requests = BTreeMap::new();
        for mut change in changes {
            if arrived.iter().any(|it| contains(it, &change)) {
                change.update(|it| it.has_arrived = true);
            }
            let unsent = Unsent::clone(&change);
            let stored = StoredChange::new(change, overflows.remove(&unsent.number));
            requests.insert(unsent.fuse_request, stored.clone());
            if !unsent.has_arrived {
                let stream = streams.entry(stream_of(&unsent)).or_default();
                stream.changes.push(InheritedChange {
                    data: stored.data(),
                    unsent,
                    stored,
                });
            }
        }
        for call in sent
            .into_iter()
            .filter(|_| !is_planted("send-batches-anew"))
        {
            let has_batch =
                |it: &&mut Stream| it.changes.iter().any(|it| contains(&call, &it.unsent));
            if let Some(stream) = streams.values_mut().find(has_batch) {
                let session = session_with(SetIndex(call.set));
                stream.batches.push(SentBatch {
                    changes: call.batch.unwrap_or_default(),
                    request: call.request.clone().unwrap_or_default(),
                    journal: Journal::inherit(call, session.as_deref()),
                });
            }
        }
        Inheritance { streams, requests }
    }

    /// Returns the journal of a new batch of `changes`, which are buffered for `file` or else logged.
    pub fn journal_of(&self, file: Option<Gfid>, changes: &[StoredChange]) -> Journal {
        let [first, last] =
            [changes.first(), changes.last()].map(|it| it.map_or(0, |it| it.number));
        Journal::of_batch(mount::Batch { file, first, last }, self.store)
    }
}

/// Erases the `changes` that have arrived in `set`. The `journal` of their batch must outlast this.
pub(in crate::fs) fn record_arrival(journal: &Journal, set: SetIndex, changes: &[StoredChange]) {
    if !is_planted("erase-changes-before-their-batch") {
        journal.record_arrival(set);
    }
    retire(changes);
}

/// Keeps any successor from sending `changes`, even if the kernel still waits for their replies.
pub(in crate::fs) fn retire<'a>(changes: impl IntoIterator<Item = &'a StoredChange>) {
    changes.into_iter().for_each(StoredChange::retire);
}

fn stream_of(change: &Unsent) -> StreamId {
    let op = change.op.as_ref().and_then(|it| it.op.as_ref());
    let file = op
        .filter(|_| change.logged.is_none())
        .and_then(routing_target);
    (SetIndex(change.set), file)
}

/// Returns whether the batch of `call` contains `change`. A buffered file may have migrated.
fn contains(call: &mount::Call, change: &Unsent) -> bool {
    let (set, file) = stream_of(change);
    call.batch.is_some_and(|it| {
        it.file == file
            && (file.is_some() || set.0 == call.set)
            && (it.first..=it.last).contains(&change.number)
    })
}

impl StoredChange {
    fn new(change: Kept<Unsent>, overflow: Option<Kept<Overflow>>) -> Self {
        StoredChange {
            number: change.number,
            user: change.user,
            records: Arc::new(Mutex::new(Records { change, overflow })),
        }
    }

    pub(super) fn load(&self) -> Unsent {
        self.records.lock().change.clone()
    }

    fn data(&self) -> Vec<u8> {
        let records = self.records.lock();
        let op = records.change.op.as_ref().and_then(|it| it.op.as_ref());
        let Some(Op::Write(write)) = op else {
            return Vec::new();
        };
        let len = write.len as usize;
        let mut data = records.change.data(len.min(DATA_BYTES_MAX));
        let rest = len - data.len();
        data.extend(records.overflow.iter().flat_map(|it| it.data(rest)));
        data
    }

    fn retire(&self) {
        let is_awaited = Arc::strong_count(&self.records) > 1;
        let mut records = self.records.lock();
        match is_awaited {
            true => records.change.update(|it| it.has_arrived = true),
            false => drop(records.change.take_record()),
        }
        records.overflow = None;
    }
}

impl Inheritance {
    /// Takes the changes that are buffered for `file` or, without one, logged for `set`.
    pub fn take(&mut self, set: SetIndex, file: Option<Gfid>) -> Stream {
        self.streams.remove(&(set, file)).unwrap_or_default()
    }
}
