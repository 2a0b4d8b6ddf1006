//! The protocols between replica sets, as state machines without threads, clock or network.
//!
//! Each state machine is written as an `async fn`. Every `await` issues one command to a
//! [`LocalSet`], and the command's result is the next event. Nothing else can suspend a procedure,
//! so the simulator can interleave procedures, or crash a primary, between any two commands.
//!
//! - [`operation`] executes a client's change, with the help of other sets if the planner needs it.
//! - [`invalidation`] tells a file's home set that its remote directory entry has changed.
//! - [`migration`] moves objects to another set, and [`selection`] chooses them.
//! - [`location`] tells clients where objects are.
//! - [`root_aliases`] keeps the names in the root visible on every brick.
//! - [`quarantine`] makes objects reachable that have lost their pointer.
//! - [`generation`] detects that a restored set has missed migrations, and [`reconcile`] repeats them.
//! - [`recovery`] settles the durable intents that any of these leaves behind.

pub mod generation;
pub mod invalidation;
pub mod location;
pub mod migration;
pub mod operation;
pub mod quarantine;
pub mod reconcile;
pub mod recovery;
pub mod root_aliases;
pub mod selection;
mod versions_dir;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mortar_common::placement::{Layout, SetIndex};
use mortar_common::{FsError, Gfid, SessionId};
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, DirEntry, Fsync, FsyncStep, GetAttr, Object, Op, ReadDir, Request};

use self::generation::Generation;
use self::recovery::Schedule;
use crate::brick::{BrickError, HealSource};
use crate::replica::clients::session_state::SessionTable;
use crate::replica::keys::{Key, Keys, Mode, keys_of, keys_of_all};
use crate::replica::primary::plan::{
    Context, Migrations, OtherSets, PlanError, Prerequisite, RemoteRequest, RemoteResult,
};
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
    /// Returns the id of the set's epoch. While it is unchanged, no other replica has been primary.
    fn epoch(&self) -> u64;
    /// Returns whether the local brick has every change of the set at this moment.
    fn is_current(&self) -> bool;
    /// Returns whether the set continues without a quorum, so that any change may cause a split-brain.
    fn is_standalone(&self) -> bool;
    /// Returns a monotonic time. It bounds waits, and never decides an outcome.
    fn now(&self) -> Duration;
    /// Returns the local brick, for reading.
    fn store(&self) -> &dyn HealSource;
    /// Calls `access` with the session state.
    fn sessions<T>(&self, access: impl FnOnce(&mut SessionTable) -> T) -> T;
    /// Returns the tracker of writes, which tracks exactly the objects that are being copied.
    fn writes(&self) -> &WriteTracker;
    /// Returns the table of migrating objects.
    fn migrations(&self) -> &Migrations;
    /// Returns what this primary knows of the set's generation.
    fn generation(&self) -> &Generation;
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
    /// Recalls the leases on `objects`, and grants none until the result is dropped. Responsive
    /// clients have registered their opens by then.
    async fn recall_leases(&self, objects: Vec<Gfid>) -> impl Sized;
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
    /// Has the registry record that set `to` stores the root directory instead of this one. Returns
    /// whether [`LocalSet::layout`] says so afterwards.
    async fn move_root(&self, to: SetIndex) -> bool;
    /// Has the registry record this set's `generation`, and returns whether it has.
    async fn raise_generation(&self, generation: u64) -> bool;
    /// Waits for `duration`.
    async fn sleep(&self, duration: Duration);
}

/// Collects the planner's inputs about the other sets, or `None` in a volume without a `layout`.
/// `replies` lists the requests that `operation` has already sent, each with its result.
pub fn other_sets<'a>(
    set: &'a impl LocalSet,
    layout: Option<&'a Layout>,
    operation: &Operation<'_>,
    replies: &'a [(RemoteRequest, RemoteResult)],
) -> Option<OtherSets<'a>> {
    layout.map(|layout| OtherSets {
        this: set.index().0,
        layout,
        origin: operation.origin,
        attempt: 0,
        migrations: set.migrations(),
        migration: None,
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

/// Replicates the steps that `plan` returns while it holds their conflict keys, and at least `keys`.
/// `migration` is the migration whose objects it may use. Fails with EAGAIN if this replica cannot
/// serve, or if `plan` needs another set.
async fn order_planned(
    set: &impl LocalSet,
    migration: Option<Gfid>,
    mut keys: Keys,
    plan: impl Fn(&Context<'_>) -> Result<Vec<Step>, PlanError>,
) -> Result<(), PlanError> {
    loop {
        let _guard = set.lock_keys(keys.clone()).await;
        let planned = inspect(set, &keys, |context| {
            let others = context.others.map(|it| OtherSets { migration, ..it });
            plan(&Context {
                others,
                ..context.clone()
            })
        });
        let (steps, is_last) = match planned {
            Ok(steps) => (steps, true),
            Err(PlanError::Prerequisite(first)) => match *first {
                Prerequisite::Local(steps) => (steps, false),
                Prerequisite::Remote(_) | Prerequisite::CompleteRename(_) => {
                    return Err(FsError::Again.into());
                }
            },
            Err(error) => return Err(error),
        };
        let needed = keys_of_all(&steps, SessionId(0));
        if !keys.covers(&needed) {
            keys = keys.union(&needed);
            continue;
        }
        for step in steps {
            if matches!(&step, Step::Unlink(it) if it.gfid.is_some_and(Gfid::is_pointer)) {
                set.migrations().count_collapse();
            }
            set.order(step, None).await.map_err(|_| FsError::Again)?;
        }
        if is_last {
            return Ok(());
        }
    }
}

/// Creates the directory for the link that has the name `link`, unless it exists.
async fn ensure_link_dir(set: &impl LocalSet, link: &[u8]) -> Result<(), PlanError> {
    order_planned(set, None, Keys::none(), |it| {
        it.ensure_link_dir(link).map(|_| Vec::new())
    })
    .await
}

/// Returns the key, or the object lock, that excludes every other use of `object`.
pub fn key_of(object: Gfid) -> Keys {
    let mut keys = Keys::none();
    keys.add(Key::Object(object), Mode::Change);
    keys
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

/// Makes every applied change durable on all in-sync replicas.
pub(super) async fn sync_bricks(set: &impl LocalSet) -> Result<(), NotServed> {
    let sync = FsyncStep {
        gfid: Some(Gfid::POINTERS),
        data_only: false,
        whole_brick: true,
    };
    order_if(set, Step::Fsync(sync), || true).await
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
    let page = ReadDir {
        gfid: Some(directory),
        named_as: Some(order_of),
        ..ReadDir::default()
    };
    let mut entries = Vec::new();
    each_entry(set, page, |entry| entries.push(entry))?;
    Ok(entries)
}

/// Calls `each` with every entry of the local directory that `page` names, until it is removed.
fn each_entry(
    set: &impl LocalSet,
    mut page: ReadDir,
    mut each: impl FnMut(DirEntry),
) -> Result<(), BrickError> {
    page.max_bytes = PAGE_BYTES;
    loop {
        let listed = match set.store().read_dir(&page) {
            Err(BrickError::Refused { .. }) => return Ok(()),
            other => other?,
        };
        if let Some(last) = listed.entries.last() {
            (page.after_hash, page.after_name) = (last.hash, last.name.clone());
        }
        listed.entries.into_iter().for_each(&mut each);
        if listed.end {
            return Ok(());
        }
    }
}

/// Calls `each` with the name and the attributes of every entry of the local `directory`.
fn each_object(
    set: &impl LocalSet,
    directory: Gfid,
    mut each: impl FnMut(Bytes, Object),
) -> Result<(), BrickError> {
    let page = ReadDir {
        gfid: Some(directory),
        plus: true,
        ..ReadDir::default()
    };
    each_entry(set, page, |entry| {
        if let Some(object) = entry.object {
            each(entry.name, object);
        }
    })
}

/// Lists the names and the attributes of the entries of the local `directory`.
fn list_objects(set: &impl LocalSet, directory: Gfid) -> Result<Vec<(Bytes, Object)>, BrickError> {
    let mut objects = Vec::new();
    each_object(set, directory, |name, object| objects.push((name, object)))?;
    Ok(objects)
}

fn is_dir(object: &Object) -> bool {
    object.mode & libc::S_IFMT == libc::S_IFDIR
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
        whole_brick: false,
    })
}
