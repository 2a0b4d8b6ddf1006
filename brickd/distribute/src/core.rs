//! The protocols between replica sets. They run on a primary, block their thread, and reach the
//! outside only through the methods in `local_set.rs`.
//!
//! - [`operation`] executes a client's change, with the help of other sets if the planner needs it.
//! - [`pending_links`] keeps recovery from undoing the link of an unnamed file too early.
//! - [`invalidation`] tells a file's home set that its remote directory entry has changed.
//! - [`remote_rmdir`] removes the entry of a directory in another set, also after a crash.
//! - [`migration`] moves objects to another set, and [`selection`] chooses them.
//! - [`location`] tells clients where objects are.
//! - [`quarantine`] makes objects reachable that have lost their pointer.
//! - [`generation`] detects that a restored set has missed migrations, and [`reconcile`] repeats them.
//! - [`recovery`] settles the durable intents that any of these leaves behind.

mod declined;
mod extended_sync;
pub mod generation;
pub mod invalidation;
pub mod location;
pub mod migration;
pub mod operation;
pub mod pending_links;
pub mod quarantine;
pub(crate) mod reconcile;
pub mod recovery;
pub mod remote_rmdir;
pub mod selection;
mod versions_dir;

use std::time::Duration;

use brickd_namespace::keys::{Key, Keys, Mode, keys_of, keys_of_all};
use brickd_namespace::plan::{
    Context, OtherSets, PlanError, Prerequisite, RemoteRequest, RemoteResult,
};
use brickd_replica::{NotServed, Operation};
use brickd_store::brick::BrickError;
use bytes::Bytes;
use mortar_common::destruction::Site;
use mortar_common::placement::{Layout, SetIndex};
use mortar_common::{FsError, Gfid};
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, DirEntry, FsyncStep, Object, Op, ReadDir, Request};

use crate::Distributor;

/// Collects the planner's inputs about the other sets, or `None` in a volume without a `layout`.
/// `replies` lists the requests that `operation` has already sent, each with its result.
pub fn other_sets<'a>(
    set: &'a Distributor,
    layout: Option<&'a Layout>,
    operation: &Operation<'_>,
    replies: &'a [(RemoteRequest, RemoteResult)],
) -> Option<OtherSets<'a>> {
    layout.map(|layout| OtherSets {
        this: set.index().0,
        layout,
        origin: operation.origin,
        attempt: 0,
        declined: None,
        migrations: &set.migrations,
        migration: None,
        replies,
        link_intent: None,
    })
}

/// Calls `query` with a planning context, its view of this replica set's state, and returns the
/// result. `held` are the locks that the caller holds.
pub fn inspect<T>(set: &Distributor, held: &Keys, query: impl FnOnce(&Context<'_>) -> T) -> T {
    let layout = set.layout();
    let (op, request) = (Op::default(), Request::default());
    let operation = Operation::internal(&op, &request);
    let others = other_sets(set, layout.as_deref(), &operation, &[]);
    set.with_planner(held, others, query)
}

/// Replicates the steps that `plan` returns while it holds their conflict keys, and at least `keys`.
/// `migration` is the migration whose objects it may use. Fails with EAGAIN if this replica cannot
/// serve, or if `plan` needs another set.
pub(super) fn order_planned(
    set: &Distributor,
    migration: Option<Gfid>,
    mut keys: Keys,
    plan: impl Fn(&Context<'_>) -> Result<Vec<Step>, PlanError>,
) -> Result<(), PlanError> {
    loop {
        let _guard = set.lock_keys(keys.clone());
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
        let needed = keys_of_all(&steps, None);
        if !keys.covers(&needed) {
            keys = keys.union(&needed);
            continue;
        }
        for step in steps {
            if matches!(&step, Step::Unlink(it) if it.gfid.is_some_and(Gfid::is_pointer)) {
                set.migrations.count_collapse();
            }
            set.order(step, None).map_err(|_| FsError::Again)?;
        }
        if is_last {
            return Ok(());
        }
    }
}

/// Fails unless `holds`, the precondition for destroying `subject`, is true, and reports a
/// violation as a bug at `site`. A deposed primary only fails with EAGAIN: its successor may have
/// changed the brick.
fn confirm(set: &Distributor, site: Site, holds: bool, subject: Gfid) -> Result<(), FsError> {
    match holds || set.is_current() {
        true => site.confirm(holds, subject),
        false => Err(FsError::Again),
    }
}

/// Creates, if it is missing, the hidden directory that must hold `link`: the internal name of a
/// local object whose directory entry is in another replica set.
fn ensure_link_dir(set: &Distributor, link: &[u8]) -> Result<(), PlanError> {
    order_planned(set, None, Keys::none(), |it| {
        it.ensure_link_dir(link).map(|_| Vec::new())
    })
}

/// Returns the exclusive lock on `object`, for use as a conflict key or as an object lock.
pub fn key_of(object: Gfid) -> Keys {
    let mut keys = Keys::none();
    keys.add(Key::Object(object), Mode::Change);
    keys
}

/// Replicates `step`, a change that no client has requested, under the locks that it needs. Skips
/// it if `is_needed` returns `false` once they are held.
pub(super) fn order_if(
    set: &Distributor,
    step: Step,
    is_needed: impl FnOnce() -> bool,
) -> Result<(), NotServed> {
    let guard = set.lock_keys(keys_of(&step));
    match is_needed() {
        true => set.order(step, Some(guard)),
        false => Ok(()),
    }
}

/// Fsyncs object `gfid` on all in-sync replicas, unless it has been deleted. An fsync of a deleted
/// object would fail on every replica, and each would treat that as its own failure.
fn make_durable(set: &Distributor, gfid: Gfid) -> Result<(), NotServed> {
    let exists = || !matches!(set.store().object(gfid), Err(BrickError::Refused { .. }));
    order_if(set, fsync_step(gfid), exists)
}

/// Makes every applied change durable on all in-sync replicas.
pub(super) fn sync_bricks(set: &Distributor) -> Result<(), NotServed> {
    let sync = FsyncStep {
        gfid: Some(Gfid::POINTERS),
        data_only: false,
        whole_brick: true,
    };
    order_if(set, Step::Fsync(sync), || true)
}

/// Executes one operation on replica set `to`. Returns `None` if that set does not reply.
pub fn request_one(
    set: &Distributor,
    to: SetIndex,
    op: Op,
    timeout: Duration,
) -> Option<data::Result> {
    let results = set.request(to, vec![op], &[], timeout)?;
    results.into_iter().next()
}

/// Returns whether the failed `result` says that its object has migrated out of the queried set.
fn has_migrated(result: &data::Result) -> bool {
    result.errno != 0 && result.objects.first().is_some_and(|it| it.elsewhere)
}

/// Lists all entries of the local `directory`, sorted by the name hash of the directory `order_of`.
/// For a hidden directory of cross-set entries, `order_of` is the visible directory that they
/// belong to. Returns the entries read so far if the directory is removed meanwhile.
pub fn list_entries(
    set: &Distributor,
    directory: Gfid,
    order_of: Gfid,
) -> Result<Vec<DirEntry>, BrickError> {
    let page = ReadDir {
        named_as: Some(order_of),
        ..ReadDir::first(directory)
    };
    let mut entries = Vec::new();
    each_entry(set, page, |entry| entries.push(entry))?;
    Ok(entries)
}

/// Calls `each` with every entry of the local directory that the readdir request `page` names.
/// Stops early if the directory is removed.
fn each_entry(
    set: &Distributor,
    page: ReadDir,
    mut each: impl FnMut(DirEntry),
) -> Result<(), BrickError> {
    for entry in page.entries(|page| set.store().read_dir(page)) {
        match entry {
            Err(BrickError::Refused { .. }) => break,
            entry => each(entry?),
        }
    }
    Ok(())
}

/// Calls `each` with the name and the attributes of every entry of the local `directory`.
pub fn each_object(
    set: &Distributor,
    directory: Gfid,
    mut each: impl FnMut(Bytes, Object),
) -> Result<(), BrickError> {
    each_entry(set, ReadDir::first(directory).with_attributes(), |entry| {
        if let Some(object) = entry.object {
            each(entry.name, object);
        }
    })
}

/// Lists the names and the attributes of the entries of the local `directory`.
fn list_objects(set: &Distributor, directory: Gfid) -> Result<Vec<(Bytes, Object)>, BrickError> {
    let mut objects = Vec::new();
    each_object(set, directory, |name, object| objects.push((name, object)))?;
    Ok(objects)
}

/// Wraps an operation for the wire.
pub fn op(kind: OpKind) -> Op {
    Op { op: Some(kind) }
}

fn fsync_step(gfid: Gfid) -> Step {
    Step::Fsync(FsyncStep {
        gfid: Some(gfid),
        data_only: false,
        whole_brick: false,
    })
}
