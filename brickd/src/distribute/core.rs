//! The protocols between replica sets, as state machines without threads, clock or network.
//!
//! Each state machine is written as an `async fn`. Every `await` issues one command to a
//! [`LocalSet`], and the command's result is the next event. Nothing else can suspend a procedure,
//! so the simulator can interleave procedures, or crash a primary, between any two commands.
//!
//! - [`operation`] executes a client's change, with the help of other sets if the planner needs it.
//! - [`invalidation`] tells a file's home set that its remote directory entry has changed.
//! - [`migration`] copies a file to another set, and [`handover`] makes that set its home.
//! - [`location`] tells clients where files are.
//! - [`recovery`] settles the durable intents that any of these leaves behind.

pub mod handover;
pub mod invalidation;
pub mod location;
pub mod migration;
pub mod operation;
pub mod recovery;

use std::sync::Arc;
use std::time::Duration;

use mortar_client::session::Requester;
use mortar_common::placement::{Layout, SetIndex};
use mortar_common::{Gfid, SessionId};
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{
    self, DirEntry, Fsync, FsyncStep, GetAttr, Op, ReadDir, Request, SplitWork,
};

use self::recovery::Schedule;
use crate::brick::{BrickError, HealSource};
use crate::replica::clients::session_state::SessionTable;
use crate::replica::keys::{Keys, keys_of};
use crate::replica::primary::plan::{Context, OtherSets, RemoteRequest, RemoteResult};
use crate::replica::write_tracker::WriteTracker;
use crate::replica::{Attempt, NotServed, Operation};

/// Page size for directory listings.
const PAGE_BYTES: u32 = 64 << 10;

/// The primary on which the protocols run. The plain methods read its state, and the `async`
/// methods are the commands.
#[expect(async_fn_in_trait, reason = "a procedure never leaves its thread")]
pub trait LocalSet {
    /// Holds conflict keys or object locks until it is dropped.
    type Guard<'a>
    where
        Self: 'a;

    /// Returns the index of this replica set.
    fn index(&self) -> SetIndex;
    /// Returns the volume's layout, or `None` if the volume has only one set.
    fn layout(&self) -> Option<Arc<Layout>>;
    /// Returns the pool level: see `LEVEL` in `proto/src/wire.rs`.
    fn pool_level(&self) -> u32;
    /// Returns whether this replica is still the primary.
    fn is_primary(&self) -> bool;
    /// Returns a monotonic time. It bounds waits, and never decides an outcome.
    fn now(&self) -> Duration;
    /// Returns the local brick, for reading.
    fn store(&self) -> &dyn HealSource;
    /// Calls `access` with the session state.
    fn sessions<T>(&self, access: impl FnOnce(&mut SessionTable) -> T) -> T;
    /// Returns the tracker of writes, which tracks exactly the files that are migrating.
    fn writes(&self) -> &WriteTracker;
    /// Returns the schedule of the recovery loop.
    fn recovery(&self) -> &Schedule;
    /// Calls `plan` with the planner's inputs for an internal operation that holds the keys `held`.
    fn with_planner<T>(
        &self,
        held: &Keys,
        others: Option<OtherSets<'_>>,
        plan: impl FnOnce(&Context<'_>) -> T,
    ) -> T;

    /// Plans a mutating operation under its conflict keys, and replicates it if the plan is complete.
    async fn attempt(
        &self,
        operation: &Operation<'_>,
        others: Option<OtherSets<'_>>,
    ) -> Result<Attempt, NotServed>;
    /// Acquires conflict keys.
    async fn lock_keys(&self, keys: Keys) -> Self::Guard<'_>;
    /// Acquires object locks. Unlike conflict keys, they may be held while another set is asked.
    async fn lock_objects(&self, objects: Keys) -> Self::Guard<'_>;
    /// Replicates an internal step, and waits until all in-sync replicas have applied it. Releases
    /// `guard` once the step is applied locally.
    async fn order(&self, step: Step, guard: Option<Self::Guard<'_>>) -> Result<(), NotServed>;
    /// Executes `ops` on replica set `set`, with `payload` as the data of their writes. Returns one
    /// result per operation up to the first failure. After `None` the request may still execute.
    async fn request(
        &self,
        set: SetIndex,
        ops: Vec<Op>,
        payload: &[u8],
        timeout: Duration,
    ) -> Option<Vec<data::Result>>;
    /// Tells the client of `session` that its open `file` may migrate to set `to`. Returns the
    /// client's session with that set, if it reports one.
    async fn announce_migration(
        &self,
        session: SessionId,
        file: Gfid,
        to: SetIndex,
    ) -> Option<SessionId>;
    /// Waits for `duration`.
    async fn sleep(&self, duration: Duration);
}

/// Collects the planner's inputs about the other sets, or `None` in a volume without a `layout`.
/// `replies` lists the requests that `operation` has already sent, each with its result.
pub fn other_sets<'a>(
    set: &impl LocalSet,
    layout: Option<&'a Layout>,
    operation: &Operation<'_>,
    replies: &'a [(RemoteRequest, RemoteResult)],
) -> Option<OtherSets<'a>> {
    let request = operation.request;
    let is_internal = operation.session() == SessionId(0)
        || request.for_set
        || request.split_work() != SplitWork::SplitNone;
    layout.map(|layout| OtherSets {
        this: set.index().0,
        layout,
        origin: operation.origin,
        requester: match is_internal {
            true => Requester::ReplicaSet,
            false => Requester::Client,
        },
        replies,
        level: set.pool_level(),
    })
}

/// Calls `query` with the planner's inputs for an internal operation that holds the keys `held`.
fn inspect<T>(set: &impl LocalSet, held: &Keys, query: impl FnOnce(&Context<'_>) -> T) -> T {
    let layout = set.layout();
    let (op, request) = (Op::default(), Request::default());
    let operation = Operation::internal(&op, &request);
    let others = other_sets(set, layout.as_deref(), &operation, &[]);
    set.with_planner(held, others, query)
}

/// Replicates an internal step under its conflict keys, unless `is_needed` is false once they are
/// held.
async fn order_if(
    set: &impl LocalSet,
    step: Step,
    is_needed: impl FnOnce() -> bool,
) -> Result<(), NotServed> {
    let guard = set.lock_keys(keys_of(&step, SessionId(0))).await;
    match is_needed() {
        true => set.order(step, Some(guard)).await,
        false => Ok(()),
    }
}

/// Fsyncs object `gfid` on all in-sync replicas, unless it has been deleted. An fsync of a deleted
/// object would fail on every replica, and each would treat that as its own failure.
async fn make_durable(set: &impl LocalSet, gfid: Gfid) -> Result<(), NotServed> {
    let exists = || !matches!(set.store().object(gfid), Err(BrickError::Refused { .. }));
    order_if(set, fsync_step(gfid), exists).await
}

/// Executes one operation on replica set `to`. Returns `None` if that set does not reply.
pub async fn request_one(
    set: &impl LocalSet,
    to: SetIndex,
    op: Op,
    timeout: Duration,
) -> Option<data::Result> {
    let results = set.request(to, vec![op], &[], timeout).await?;
    results.into_iter().next()
}

/// Returns whether the failed `result` says that its object has migrated out of the queried set.
fn has_migrated(result: &data::Result) -> bool {
    result.errno != 0 && result.objects.first().is_some_and(|it| it.elsewhere)
}

/// Lists all entries of a local `directory`, in the hash order of the directory `order_of`. A
/// pointer directory has the order of the directory that it belongs to. Returns the entries read so
/// far if the directory is removed meanwhile.
pub fn list_entries(
    set: &impl LocalSet,
    directory: Gfid,
    order_of: Gfid,
) -> Result<Vec<DirEntry>, BrickError> {
    let mut entries = Vec::new();
    let mut page = ReadDir {
        gfid: Some(directory),
        max_bytes: PAGE_BYTES,
        named_as: Some(order_of),
        ..ReadDir::default()
    };
    loop {
        let listed = match set.store().read_dir(&page) {
            Err(BrickError::Refused { .. }) => return Ok(entries),
            other => other?,
        };
        if let Some(last) = listed.entries.last() {
            (page.after_hash, page.after_name) = (last.hash, last.name.clone());
        }
        entries.extend(listed.entries);
        if listed.end {
            return Ok(entries);
        }
    }
}

/// Wraps an operation for the wire.
pub fn op(kind: OpKind) -> Op {
    Op { op: Some(kind) }
}

/// Returns the operation that reads the attributes of `gfid`.
pub fn getattr_op(gfid: Gfid) -> Op {
    op(OpKind::Getattr(GetAttr {
        gfid: Some(gfid),
        ..GetAttr::default()
    }))
}

/// Returns the operation that fsyncs `gfid`.
pub fn fsync_op(gfid: Gfid) -> Op {
    op(OpKind::Fsync(Fsync {
        gfid: Some(gfid),
        data_only: false,
    }))
}

fn fsync_step(gfid: Gfid) -> Step {
    Step::Fsync(FsyncStep {
        gfid: Some(gfid),
        data_only: false,
    })
}
