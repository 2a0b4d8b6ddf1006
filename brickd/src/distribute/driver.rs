//! Executes the commands of [`super::core`] on a real replica. Each command blocks its thread until
//! it has its result, so the core never suspends and no runtime is involved.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use mortar_common::placement::{Layout, SetIndex};
use mortar_common::{Gfid, SessionId};
use mortar_proto::data::change::Step;
use mortar_proto::data::{self, Op};

use super::Distributor;
use super::core::LocalSet;
use super::core::generation::Generation;
use super::core::recovery::Schedule;
use crate::brick::HealSource;
use crate::replica::clients::session_state::SessionTable;
use crate::replica::keys::Keys;
use crate::replica::primary::conflict_scheduler::KeyGuard;
use crate::replica::primary::plan::{Context, Migrations, OtherSets};
use crate::replica::write_tracker::WriteTracker;
use crate::replica::{Attempt, NotServed, Operation};

/// Runs a procedure of the core to completion on this thread.
pub(super) fn run<T>(procedure: impl Future<Output = T>) -> T {
    let mut context = std::task::Context::from_waker(Waker::noop());
    match pin!(procedure).poll(&mut context) {
        Poll::Ready(result) => result,
        Poll::Pending => unreachable!("the driver's commands block instead of suspending"),
    }
}

impl LocalSet for Distributor {
    type Guard<'a> = KeyGuard<'a>;

    fn index(&self) -> SetIndex {
        SetIndex(self.replica.setting().set)
    }

    fn layout(&self) -> Option<Arc<Layout>> {
        self.layout.get()
    }

    fn pool_level(&self) -> u32 {
        self.replica.min_peer_level()
    }

    fn is_primary(&self) -> bool {
        self.is_serving()
    }

    fn epoch(&self) -> u64 {
        self.replica.epoch_id()
    }

    fn is_current(&self) -> bool {
        self.replica.may_read()
    }

    fn is_standalone(&self) -> bool {
        self.replica.is_standalone()
    }

    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    fn store(&self) -> &dyn HealSource {
        &**self.replica.store()
    }

    fn sessions<T>(&self, access: impl FnOnce(&mut SessionTable) -> T) -> T {
        access(&mut self.replica.lock_session_state())
    }

    fn writes(&self) -> &WriteTracker {
        self.replica.write_tracker()
    }

    fn migrations(&self) -> &Migrations {
        &self.migrations
    }

    fn generation(&self) -> &Generation {
        &self.generation
    }

    fn recovery(&self) -> &Schedule {
        &self.recovery
    }

    fn with_planner<T>(
        &self,
        held: &Keys,
        others: Option<OtherSets<'_>>,
        plan: impl FnOnce(&Context<'_>) -> T,
    ) -> T {
        self.replica.with_internal_context(held, others, plan)
    }

    async fn attempt(
        &self,
        operation: &Operation<'_>,
        others: Option<OtherSets<'_>>,
    ) -> Result<Attempt, NotServed> {
        self.replica.attempt_change(operation, others)
    }

    async fn lock_keys(&self, keys: Keys) -> KeyGuard<'_> {
        self.replica.lock_keys(keys)
    }

    async fn lock_objects(&self, objects: Keys) -> KeyGuard<'_> {
        self.object_locks.acquire(objects)
    }

    async fn recall_leases(&self, objects: Vec<Gfid>) -> impl Sized {
        self.replica.recall_for_migration(&objects)
    }

    async fn order(&self, step: Step, guard: Option<Self::Guard<'_>>) -> Result<(), NotServed> {
        self.replica.order_step(step, Default::default(), guard)
    }

    async fn request(
        &self,
        set: SetIndex,
        ops: Vec<Op>,
        payload: &[u8],
        timeout: Duration,
    ) -> Option<Vec<data::Result>> {
        self.ports.request_set(set, ops, payload, timeout)
    }

    async fn announce_migration(
        &self,
        session: SessionId,
        file: Gfid,
        to: SetIndex,
    ) -> Option<SessionId> {
        self.replica.notify_client_of_migration(session, file, to)
    }

    async fn move_root(&self, to: SetIndex) -> bool {
        if let Err(refusal) = self.ports.move_root(to) {
            tracing::debug!(
                refusal,
                "the registry has not recorded the migration of the root directory"
            );
        }
        self.layout
            .wait_for(|it| it.home_of(Gfid::ROOT) != self.index())
    }

    async fn raise_generation(&self, generation: u64) -> bool {
        self.ports.raise_generation(generation).is_ok()
    }

    async fn sleep(&self, duration: Duration) {
        std::thread::sleep(duration);
    }
}
