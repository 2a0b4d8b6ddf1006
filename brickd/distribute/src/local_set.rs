//! What the protocols in [`super::core`] may ask of the local replica, the other replica sets and the
//! registry.

use std::sync::Arc;
use std::time::Duration;

use brickd_namespace::keys::Keys;
use brickd_namespace::plan::{Context, OtherSets};
use brickd_namespace::session_state::SessionTable;
use brickd_namespace::write_tracker::WriteTracker;
use brickd_replica::core::Role;
use brickd_replica::primary::conflict_scheduler::KeyGuard;
use brickd_replica::{Attempt, HistoryFailure, NotServed, Operation, SilentHolder};
use brickd_store::brick::HealSource;
use mortar_common::history::HistoryName;
use mortar_common::placement::{Layout, SetIndex};
use mortar_common::{FsError, Gfid, ProjectId, SessionId};
use mortar_proto::data::change::Step;
use mortar_proto::data::{self, Op};

use super::Distributor;

impl Distributor {
    /// Returns the index of this replica set.
    pub fn index(&self) -> SetIndex {
        SetIndex(self.replica.setting().set)
    }

    /// Returns the volume's layout, or `None` if the volume has only one set.
    pub(crate) fn layout(&self) -> Option<Arc<Layout>> {
        self.layout.get()
    }

    /// Returns whether this replica is still the primary.
    pub(crate) fn is_primary(&self) -> bool {
        !self.replica.is_stopped() && self.replica.role().0 == Role::Primary
    }

    /// Returns the id of the set's epoch. While it is unchanged, no other replica has been primary.
    pub(crate) fn epoch(&self) -> u64 {
        self.replica.epoch_id()
    }

    /// Returns whether the local brick has every change of the set at this moment.
    pub(crate) fn is_current(&self) -> bool {
        self.replica.may_read()
    }

    /// Returns whether the set continues without a quorum, so that any change may cause a split-brain.
    pub(crate) fn is_standalone(&self) -> bool {
        self.replica.is_standalone()
    }

    /// Returns the current time of the monotonic clock that the session table uses. It serves only
    /// for timeouts; correctness never depends on it.
    pub(crate) fn now(&self) -> Duration {
        mortar_sys::since_boot()
    }

    /// Returns [`Self::now`] in milliseconds.
    pub(crate) fn uptime_ms(&self) -> u64 {
        self.now().as_millis() as u64
    }

    /// Returns the local brick, for reading.
    pub(crate) fn store(&self) -> &dyn HealSource {
        &**self.replica.store()
    }

    /// Calls `access` with the session state.
    pub(crate) fn sessions<T>(&self, access: impl FnOnce(&mut SessionTable) -> T) -> T {
        access(&mut self.replica.lock_session_state())
    }

    /// Returns the tracker that records writes to the objects being migrated, so that the changes
    /// are copied too.
    pub(crate) fn writes(&self) -> &WriteTracker {
        self.replica.write_tracker()
    }

    /// Calls `plan` with a planning context for an operation that no client has requested, and
    /// returns the result. `held` are the locks that the caller holds.
    pub(crate) fn with_planner<T>(
        &self,
        held: &Keys,
        others: Option<OtherSets<'_>>,
        plan: impl FnOnce(&Context<'_>) -> T,
    ) -> T {
        self.replica.with_internal_context(held, others, plan)
    }

    /// Plans a mutating operation under its conflict keys, and replicates it if the plan is complete.
    pub(crate) fn attempt(
        &self,
        operation: &Operation<'_>,
        others: Option<OtherSets<'_>>,
    ) -> Result<Attempt, NotServed> {
        self.replica.attempt_change(operation, others, self)
    }

    /// Acquires `keys`, the locks on objects and names that order conflicting changes.
    pub(crate) fn lock_keys(&self, keys: Keys) -> KeyGuard<'_> {
        self.replica.lock_keys(keys)
    }

    /// Acquires the locks on `objects`. Unlike conflict keys (the locks that order changes), these
    /// may be held during a request to another replica set.
    pub(crate) fn lock_objects(&self, objects: Keys) -> KeyGuard<'_> {
        self.object_locks.acquire(objects)
    }

    /// Acquires the locks on `objects`, which may be held while another replica set is asked.
    /// Returns `None` instead of blocking if one is taken.
    pub(crate) fn try_lock_objects(&self, objects: Keys) -> Option<KeyGuard<'_>> {
        self.object_locks.try_acquire(objects)
    }

    /// Recalls the leases on `objects`, and grants none until the result is dropped. Responsive
    /// clients have registered their opens by then.
    pub(crate) fn recall_leases(&self, objects: Vec<Gfid>) -> impl Sized {
        self.replica.leases().recall_for_migration(&objects)
    }

    /// Recalls the clients' delegations of `objects`, and waits for their return. Fails with EBUSY
    /// if that fails. An unresponsive holder is evicted only while this replica set is being
    /// emptied.
    pub(crate) fn recall_delegations(&self, objects: &[Gfid]) -> Result<(), FsError> {
        if mortar_sys::is_planted("migrate-without-recall") {
            return Ok(());
        }
        let silent = if self.migrations.is_draining() {
            SilentHolder::Evict
        } else {
            SilentHolder::Spare
        };
        self.replica
            .delegations()
            .recall(objects, silent)
            .map_err(|_| FsError::Busy)
    }

    /// Replicates an internal step, and waits until all in-sync replicas have applied it. Releases
    /// `guard` once the step is applied locally.
    pub(crate) fn order(&self, step: Step, guard: Option<KeyGuard<'_>>) -> Result<(), NotServed> {
        self.replica.order_step(step, Default::default(), guard)
    }

    /// Executes `ops` on replica set `set`, with `payload` as the data of their writes. Returns one
    /// result per operation up to the first failure. After `None` the request may still execute.
    pub(crate) fn request(
        &self,
        set: SetIndex,
        ops: Vec<Op>,
        payload: &[u8],
        timeout: Duration,
    ) -> Option<Vec<data::Result>> {
        self.ports.request_set(set, ops, payload, timeout)
    }

    /// Tells the client of `session` that its open `file` may migrate to set `to`. Returns the
    /// client's session with that set, if it reports one.
    pub(crate) fn announce_migration(
        &self,
        session: SessionId,
        file: Gfid,
        to: SetIndex,
    ) -> Option<SessionId> {
        if !self.replica.lock_session_state().is_silent(session) {
            return self.replica.notify_client_of_migration(session, file, to);
        }
        if self.migrations.is_draining() {
            // The next attempt migrates the file.
            let _ = self
                .replica
                .silent_sessions()
                .end(session, brickd_namespace::session_state::Need::Drain);
        }
        None
    }

    /// Has the registry record that set `to` stores the root directory instead of this one. Returns
    /// whether [`Self::layout`] says so afterwards.
    pub(crate) fn move_root(&self, to: SetIndex) -> bool {
        if let Err(refusal) = self.ports.move_root(to) {
            tracing::debug!(
                refusal,
                "the registry has not recorded the migration of the root directory to another \
                 replica set, so the migration cannot complete yet"
            );
        }
        self.layout
            .wait_for(|it| it.home_of(Gfid::ROOT) != self.index())
    }

    /// Asks the registry to record this replica set's `generation` number, which reveals a restore
    /// from a backup. Returns whether it was recorded.
    pub(crate) fn raise_generation(&self, generation: u64) -> bool {
        self.ports.raise_generation(generation).is_ok()
    }

    /// Returns the catalog of the directories in which this replica set saves data for each
    /// snapshot. The caller must hold no conflict key.
    pub(crate) fn catalog(&self) -> Result<Arc<brickd_snapshots::Catalog>, HistoryFailure> {
        self.replica.snapshots().catalog()
    }

    /// Returns the files in which snapshots have saved earlier states of the object `owner`.
    pub(crate) fn history_of(
        &self,
        owner: Gfid,
    ) -> Result<Vec<(HistoryName, data::Object)>, HistoryFailure> {
        self.replica
            .snapshots()
            .read_history(None, ProjectId::NONE, |it| it.files_of(owner))
    }

    /// Returns the directory in which to store `name`, a file saved for a snapshot that has
    /// migrated to this replica set.
    pub(crate) fn place_in_history(
        &self,
        name: HistoryName,
    ) -> Result<brickd_snapshots::Place, HistoryFailure> {
        self.replica
            .snapshots()
            .read_history(None, ProjectId::NONE, |it| it.place(name))
    }

    /// If `file` is a removed file that a snapshot keeps as `name`, queues it for a background pass
    /// that frees the blocks that no snapshot shows.
    pub(crate) fn trim_later(&self, name: HistoryName, file: &data::Object) {
        if let Some(cache) = self.replica.snapshots().cache() {
            cache.trims.add(name, file);
        }
    }

    /// Marks all snapshots as damaged in this set.
    pub(crate) fn damage_snapshots(&self) -> Result<(), HistoryFailure> {
        self.replica.snapshots().damage_folders()
    }

    /// Waits for `duration`.
    pub(crate) fn sleep(&self, duration: Duration) {
        mortar_sys::sleep(duration);
    }
}
