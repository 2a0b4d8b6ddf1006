//! The Raft state machine: applies changes, publishes views and builds snapshots.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::{Stream, TryStreamExt};
use mortar_proto::registry::{Outcome, View};
use mortar_sys::{Mutex, MutexGuard};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use tokio::sync::{oneshot, watch};

use super::disk::{Completion, Disk, Key, Put, Stored, from_json, to_json};
use super::service_locks::is_stale_expiry;
use super::state::State;
use super::types::{LogId, Snapshot, SnapshotMeta, StoredMembership, Types};
use super::upgrade::with_complete_limits;

/// The applied state, shared between Raft, which updates it, and its readers.
///
/// A stopped Raft instance may still be applying entries when its successor starts. Each has its
/// own state, and only the newest publishes views.
#[derive(Clone)]
pub struct AppliedState {
    state: Arc<Mutex<State>>,
    newest: Arc<AtomicBool>,
    views: watch::Sender<Arc<View>>,
}

impl Default for AppliedState {
    fn default() -> Self {
        AppliedState {
            state: Arc::default(),
            newest: Arc::new(AtomicBool::new(true)),
            views: watch::Sender::default(),
        }
    }
}

impl AppliedState {
    /// Locks and returns the registry state that results from the Raft entries applied so far. Hold
    /// the guard only briefly.
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Returns the most recently published snapshot of the registry contents.
    pub fn view(&self) -> Arc<View> {
        Arc::clone(&self.views.borrow())
    }

    /// Subscribes to snapshots of the registry contents, published after each change.
    pub fn subscribe(&self) -> watch::Receiver<Arc<View>> {
        self.views.subscribe()
    }

    /// Wakes the registry's subscribers although its contents are unchanged, so that they re-check
    /// related state, such as whether the pool was recovered without this peer.
    pub fn wake_subscribers(&self) {
        self.views.send_modify(|_same| {});
    }

    /// Creates the replacement for this in-memory registry state, for use by a new Raft node. The
    /// replacement starts from `state` and takes over the subscribers of `self`. Subscribers are
    /// notified if the registry contents have changed.
    pub fn successor(&self, state: State) -> Self {
        let next = AppliedState {
            state: Arc::new(Mutex::new(state)),
            newest: Arc::new(AtomicBool::new(true)),
            views: self.views.clone(),
        };
        // Switch under the channel's lock, so that the predecessor cannot publish afterwards.
        self.views.send_if_modified(|last| {
            self.newest.store(false, Ordering::SeqCst);
            let view = next.view_to_publish();
            let changed = **last != view;
            if changed {
                *last = Arc::new(view);
            }
            changed
        });
        next
    }

    fn replace(&self, state: State) {
        *self.state() = state;
        self.publish();
    }

    fn view_to_publish(&self) -> View {
        with_complete_limits(self.state().view.clone())
    }

    fn publish(&self) {
        let view = self.view_to_publish();
        self.views.send_if_modified(|last| {
            let changed = **last != view && self.newest.load(Ordering::SeqCst);
            if changed {
                *last = Arc::new(view);
            }
            changed
        });
    }
}

/// The state machine of one Raft node.
pub struct StateMachine {
    disk: Disk,
    applied: AppliedState,
    last: Option<LogId>,
    membership: StoredMembership,
    current: CurrentSnapshot,
}

/// The latest snapshot, shared with the builder that replaces it.
type CurrentSnapshot = Arc<Mutex<Option<(SnapshotMeta, Vec<u8>)>>>;

impl StateMachine {
    /// Creates the Raft state machine and loads the snapshot in `stored`, if any, into the shared
    /// registry state `applied`. Raft then replays the later entries. Fails if the snapshot cannot
    /// be decoded.
    pub fn new(disk: Disk, applied: AppliedState, stored: &mut Stored) -> io::Result<Self> {
        let mut machine = StateMachine {
            disk,
            applied,
            last: None,
            membership: StoredMembership::default(),
            current: Arc::default(),
        };
        if let Some((meta, bytes)) = stored.snapshot.take() {
            machine.load_snapshot(&meta, &bytes)?;
            *machine.current.lock() = Some((meta, bytes));
        }
        Ok(machine)
    }

    fn load_snapshot(&mut self, meta: &SnapshotMeta, bytes: &[u8]) -> io::Result<()> {
        let state: State = from_json(bytes)?;
        self.last = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.applied.replace(state);
        Ok(())
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.last, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        let mut replies = Vec::new();
        let mut changed = false;
        while let Some((entry, responder)) = entries.try_next().await? {
            let log_id = entry.log_id;
            let outcome = match entry.payload {
                EntryPayload::Blank => Outcome::default(),
                EntryPayload::Normal(change)
                    if is_stale_expiry(&change.command, log_id.leader_id.term) =>
                {
                    Outcome::default()
                }
                EntryPayload::Normal(change) => {
                    changed = true;
                    self.applied.state().apply(log_id.index, &change)
                }
                EntryPayload::Membership(membership) => {
                    self.membership = StoredMembership::new(Some(log_id), membership);
                    Outcome::default()
                }
            };
            self.last = Some(log_id);
            replies.extend(responder.map(|responder| (responder, outcome)));
        }
        // Publish before replying, so that a proposer finds its change in the view.
        if changed {
            self.applied.publish();
        }
        for (responder, outcome) in replies {
            responder.send(outcome);
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder {
            disk: self.disk.clone(),
            current: Arc::clone(&self.current),
            state: self.applied.state().clone(),
            meta: SnapshotMeta {
                last_log_id: self.last,
                last_membership: self.membership.clone(),
            },
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Vec<u8>,
    ) -> Result<(), io::Error> {
        self.load_snapshot(meta, &snapshot)?;
        save(&self.disk, &self.current, meta, &snapshot).await
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let current = self.current.lock();
        Ok(current
            .clone()
            .map(|(meta, snapshot)| Snapshot { meta, snapshot }))
    }
}

/// Builds one snapshot of the state as of the builder's creation.
pub struct SnapshotBuilder {
    disk: Disk,
    current: CurrentSnapshot,
    state: State,
    meta: SnapshotMeta,
}

impl RaftSnapshotBuilder<Types> for SnapshotBuilder {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let bytes = to_json(&self.state)?;
        save(&self.disk, &self.current, &self.meta, &bytes).await?;
        Ok(Snapshot {
            meta: self.meta.clone(),
            snapshot: bytes,
        })
    }
}

/// Makes a Raft snapshot the `current` one and waits until it is durable in the registry database.
/// Does nothing if the current snapshot is newer. The write is queued under the lock, so an older
/// snapshot never overwrites a newer one on disk.
async fn save(
    disk: &Disk,
    current: &CurrentSnapshot,
    meta: &SnapshotMeta,
    bytes: &[u8],
) -> io::Result<()> {
    let puts = vec![
        Put::Meta(Key::SnapshotMeta, to_json(meta)?),
        Put::Meta(Key::Snapshot, bytes.to_vec()),
    ];
    let (done, completion) = oneshot::channel();
    {
        let mut current = current.lock();
        if current
            .as_ref()
            .is_some_and(|(kept, _)| kept.last_log_id > meta.last_log_id)
        {
            return Ok(());
        }
        *current = Some((meta.clone(), bytes.to_vec()));
        disk.write(puts, Completion::Done(done));
    }
    completion
        .await
        .unwrap_or_else(|_| Err(io::Error::other("the registry database is closed")))
}
