//! Live migration of a batch of objects to another replica set, even while applications use them.
//!
//! Each object of a batch is first *detached*: all its names become pointers, so that its links are
//! under [`Gfid::REMOTE`]. A directory takes its small files and its pointers along, and its other
//! entries are detached too. Both sets then keep a [`Record`], and each step is durable before the next:
//!
//! | step | source | target |
//! |---|---|---|
//! | 1. copy large files and directories while they are in use | copying | staging |
//! | 2. cutover: freeze the objects, copy the rest, check that no pointer is changing | copying | sealed |
//! | 3. commit | committed | sealed |
//! | 4. activate the copies | committed | active |
//! | 5. redirect requests, then the pointers in every set | sent | active |
//! | 6. remove the originals | | |
//!
//! A failure before step 3 aborts the migration. After it, every later primary repeats the remaining
//! steps, unless the target has lost the copies. Requests wait during steps 2 to 4, because the target
//! may be serving already. Recovery later collapses the pointers that have met their objects.
//!
//! Opens and locks move with their files, so that no other client can take a lock in between. Each
//! client that has a file open is first asked for its session with the target set. From then on it
//! knows that the file may be in either set, and anything that either set loses counts as lost.

mod copy;
mod cutover;
mod history;
mod messages;
mod prepare;
mod record;
mod source;
mod target;

use std::cell::Cell;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use brickd_namespace::keys::Keys;
use brickd_namespace::plan::{Context, PlanError};
use brickd_replica::{HistoryFailure, NotServed};
use brickd_store::brick::BrickError;
use bytes::Bytes;
use mortar_common::history::HistoryName;
use mortar_common::migration::{Phase, Record};
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid, SessionId};
use mortar_proto::data::change::Step;
use mortar_proto::data::migrate::Action;
use mortar_proto::data::{BeginMigration, Object};
use tracing::info;

use self::copy::Copier;
use super::recovery::IntentKind;
use super::{generation, key_of, order_planned, sync_bricks};
use crate::Distributor;

pub use self::copy::PIECE_BYTES;
pub use self::history::removed_objects;
pub use self::messages::receive;
pub(super) use self::messages::send;
pub use self::record::list_records;
pub use self::record::load_table;
pub(super) use self::record::unlink_step;

/// Timeout of a request to another replica set.
const REMOTE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of objects that one cutover copies. It bounds the pause of applications.
pub const BATCH_OBJECTS_MAX: u64 = 64;
/// Maximum size of the files that one cutover copies.
pub const BATCH_BYTES_MAX: u64 = 4 << 20;
/// A file up to this size is copied during the cutover, and may migrate with its directory.
pub const SMALL_FILE_BYTES: u64 = 256 << 10;

/// An object to migrate.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Unit {
    /// The object.
    pub object: Gfid,
    /// The directory and the name of each of its local links. The root directory has none, and
    /// neither has a file that is unlinked but open, or of which only history is left.
    pub links: Vec<(Gfid, Bytes)>,
}

/// A request to migrate local objects together.
pub struct Batch<'a> {
    /// The objects.
    pub units: &'a [Unit],
    /// The target replica set.
    pub to: SetIndex,
    /// A random number that distinguishes this attempt from all others.
    pub attempt: u64,
    /// A file or a list of pointers above this size is copied before the cutover.
    pub precopy_bytes: u64,
    /// Called with each regular file before it is copied. Fails if the file must stay.
    pub verify: &'a dyn Fn(Gfid) -> Result<(), SkipReason>,
    /// Called with the duration of each piece of work outside the cutover. It may pause, or fail to
    /// abort the migration.
    pub throttle: &'a dyn Fn(Duration) -> Result<(), SkipReason>,
}

/// The result of a migration.
#[derive(Debug, Default)]
pub struct Migrated {
    /// The objects that have migrated, including the files of directories.
    pub objects: Vec<Object>,
    /// The units that were left out of the batch.
    pub skipped: Vec<SkipReason>,
}

/// Why an object was not migrated.
#[derive(Debug, thiserror::Error)]
pub enum SkipReason {
    /// The object is in use or has changed. It may be migrated later.
    #[error("{0}")]
    Transient(FsError),
    /// No directory entry leads to one of the object's links.
    #[error(
        "cannot migrate an object that has lost a directory entry: it must be quarantined \
        first (moved to /.mortar-quarantine-SET, like lost+found)"
    )]
    Unreferenced,
    /// The file is damaged or in conflict.
    #[error("a file is damaged or in conflict: see 'mortar volume heal VOLUME info'")]
    Damaged,
    /// The migration would free the replica that may be right.
    #[error(
        "the replicas of a file differ in size: run 'mortar volume heal VOLUME full', and see \
         'mortar volume heal VOLUME info'"
    )]
    SizesDiffer,
    /// The directory contains the versions directory, which is not empty.
    #[error(
        "/.split-brain is not empty: resolve the conflicts that 'mortar volume heal VOLUME info \
         split-brain' lists, and move or remove its other entries"
    )]
    Versions,
    /// The target set cannot accept any object at present.
    #[error("a replica set that the migration needs is full or unavailable: {0}")]
    TargetUnavailable(FsError),
    /// The registry cannot record the set's generation.
    #[error("a migration needs a registry quorum: see 'mortar registry status'")]
    NoQuorum,
    /// The local brick failed.
    #[error(transparent)]
    Brick(BrickError),
}

impl From<FsError> for SkipReason {
    fn from(error: FsError) -> Self {
        SkipReason::Transient(error)
    }
}

impl From<PlanError> for SkipReason {
    fn from(error: PlanError) -> Self {
        match error {
            PlanError::Brick(failure) => SkipReason::Brick(failure),
            PlanError::Refused(error) => SkipReason::Transient(error),
            PlanError::Prerequisite(_) | PlanError::Frozen(_) => FsError::Again.into(),
        }
    }
}

impl From<BrickError> for SkipReason {
    fn from(error: BrickError) -> Self {
        PlanError::from(error).into()
    }
}

impl From<NotServed> for SkipReason {
    fn from(_: NotServed) -> Self {
        FsError::Again.into()
    }
}

impl From<HistoryFailure> for SkipReason {
    fn from(failure: HistoryFailure) -> Self {
        match failure {
            HistoryFailure::Refused(error) => error.into(),
            HistoryFailure::NotServed(status) => status.into(),
        }
    }
}

/// A detached object of a running migration.
struct Root {
    gfid: Gfid,
    /// Its attributes when it was detached.
    object: Object,
    /// Its links under [`Gfid::REMOTE`].
    links: Vec<Bytes>,
    /// For a directory: the files that it takes along.
    children: Vec<(Bytes, Gfid)>,
    /// Whether its copy is created before the cutover.
    is_precopied: bool,
}

/// The source side of a migration, up to its commit.
struct Run<'a> {
    set: &'a Distributor,
    batch: &'a Batch<'a>,
    record: Record,
    /// The epoch in which it began. Writes are tracked only while this replica is primary.
    epoch: u64,
    roots: Vec<Root>,
    /// The removed objects whose history migrates.
    removed: Vec<Gfid>,
    copied_history: BTreeMap<HistoryName, Gfid>,
    tracked: Vec<Gfid>,
    has_detached: Cell<bool>,
    /// For each local session and file that it has open: the same client's session with the target.
    announced: HashMap<(SessionId, Gfid), Option<SessionId>>,
    skipped: Vec<SkipReason>,
}

/// Migrates a batch of objects.
///
/// # Errors
/// The reason why all objects have stayed here. If this replica is no longer primary, or the target
/// set has stopped replying, they may migrate nevertheless.
pub fn migrate(set: &Distributor, batch: &Batch<'_>) -> Result<Migrated, SkipReason> {
    let (epoch, id) = (set.epoch(), Gfid::MIGRATIONS.pointer(batch.attempt));
    load_table(set)?;
    let mut run = Run {
        set,
        batch,
        record: Record {
            id,
            phase: Phase::Copying,
            peer: batch.to,
            moves_root: false,
        },
        epoch,
        roots: Vec::new(),
        removed: Vec::new(),
        copied_history: BTreeMap::new(),
        tracked: Vec::new(),
        has_detached: Cell::new(false),
        announced: HashMap::new(),
        skipped: Vec::new(),
    };
    set.migrations.claim(id);
    let result = run.copy_and_cut_over();
    run.tracked.iter().for_each(|it| set.writes().untrack(*it));
    if source::settle(set, id).is_err() {
        set.recovery.request(IntentKind::Migration);
    }
    set.migrations.unclaim(id);
    // A detached entry may have been renamed out of its directory before the cutover.
    let has_directory = run.roots.iter().any(|it| it.object.is_dir());
    if result.is_err() || !run.skipped.is_empty() || has_directory {
        set.recovery.request(IntentKind::Pointer);
    }
    for (session, file) in run.announced.into_keys() {
        // If it is uncertain that the file has stayed here, clients find out by themselves.
        let has_stayed = set.migrations.record_of(file).is_none();
        if has_stayed && set.epoch() == epoch && set.store().object(file).is_ok() {
            set.announce_migration(session, file, set.index());
        }
    }
    let skipped = run.skipped;
    result.map(|objects| Migrated { objects, skipped })
}

/// Finishes or aborts the migration in `record` after a failure of its source or target set.
/// Returns `true` if the record has been removed, and `false` if recovery must try again later.
pub(super) fn recover(set: &Distributor, record: Record) -> Result<bool, SkipReason> {
    if !record.phase.is_outgoing() {
        return target::settle(set, record.id);
    }
    if !set.migrations.claim(record.id) {
        return Ok(false);
    }
    let settled = source::settle(set, record.id);
    set.migrations.unclaim(record.id);
    settled.map(|()| true)
}

impl Run<'_> {
    fn copy_and_cut_over(&mut self) -> Result<Vec<Object>, SkipReason> {
        self.prepare()?;
        if self.roots.is_empty() && self.removed.is_empty() {
            return Ok(Vec::new());
        }
        let (set, moves_root) = (self.set, self.roots.iter().any(|it| it.gfid == Gfid::ROOT));
        self.record.moves_root = moves_root;
        record::create(set, self.record)?;
        // This also leaves little for the syncs of the cutover.
        sync_bricks(set)?;
        let mut copier = Copier::new(set, self.batch, self.record);
        let source = set.index().0;
        let begin = Action::Begin(BeginMigration { source, moves_root });
        copier.send(begin)?;
        self.precopy_history(&mut copier)?;
        for root in self.roots.iter().filter(|it| it.is_precopied) {
            copier.precopy(root)?;
        }
        // The history has grown meanwhile.
        self.precopy_history(&mut copier)?;
        generation::raise(set)?;
        let (_locks, objects) = self.cut_over(&mut copier)?;
        match source::decide(set, self.record.id) {
            Ok(Some(record)) if record.phase == Phase::Sent => Ok(objects),
            Ok(_) => Err(FsError::Again.into()),
            Err(reason) => {
                let to = self.batch.to.0;
                info!(to, %reason, "access to migrating objects is blocked until their target replica set replies");
                Err(reason)
            }
        }
    }

    /// Replicates the steps that `plan` returns, under the locks `keys`. Fails if the replica set's
    /// epoch has changed since the migration began.
    fn order(
        &self,
        keys: Keys,
        plan: impl Fn(&Context<'_>) -> Result<Vec<Step>, PlanError>,
    ) -> Result<(), SkipReason> {
        let in_epoch = |context: &Context<'_>| match self.set.epoch() == self.epoch {
            true => plan(context),
            false => Err(FsError::Again.into()),
        };
        Ok(order_planned(
            self.set,
            Some(self.record.id),
            keys,
            in_epoch,
        )?)
    }
}

/// Waits until the cutover of the migration `id` has ended, if one is running.
pub fn wait_for_cutover(set: &Distributor, id: Gfid) {
    drop(set.lock_objects(key_of(id)));
}
