//! The objects that are migrating into or out of this set, and what requests may do with them.
//!
//! | phase of the object's record | a request |
//! |---|---|
//! | copying, committed, active | waits ([`PlanError::Frozen`]) |
//! | staging, sealed | gets ESTALE: the copy does not exist for anyone but its migration |
//! | sent | gets ESTALE and the new home |
//!
//! The table is in the primary's memory. `brickd/distribute/src/core/migration` restricts an object before it
//! changes the brick, and loads the table from the records in each new epoch.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use mortar_common::migration::{Phase, Record};
use mortar_common::placement::{Layout, SetIndex};
use mortar_common::{FsError, Gfid};
use mortar_proto::Requester;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{Object, Op};
use mortar_sys::{Mutex, MutexGuard};

use crate::plan::{Context, PlanError};

/// Maximum number of departed objects remembered. At the limit all are forgotten, and clients that
/// expect them here search the other sets.
const DEPARTED_MAX: usize = 1 << 17;

/// An object of a migration.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Member {
    /// The object.
    pub gfid: Gfid,
    /// Its `S_IFMT` bits, or 0 if only its history is known to migrate.
    pub file_type: u32,
}

/// A primary's table of migrating objects.
#[derive(Default)]
pub struct Migrations {
    table: Mutex<Table>,
    /// Whether any object is migrating. Lets requests skip the lock.
    has_members: AtomicBool,
    is_draining: AtomicBool,
    /// Whether the root directory may migrate, and this set has only a stand-in for it.
    lacks_root: AtomicBool,
    collapses: AtomicU64,
    ended: AtomicU64,
}

#[derive(Default)]
struct Table {
    /// The epoch for which the records were loaded.
    epoch: Option<u64>,
    records: HashMap<Gfid, Record>,
    /// The record and the file type of each object.
    members: HashMap<Gfid, (Gfid, u32)>,
    /// The outgoing migrations that a thread is working on.
    claimed: HashSet<Gfid>,
    /// The incoming migrations that began in this epoch, and so have lost no write, each with the
    /// number of its next message.
    intact: HashMap<Gfid, u64>,
    /// The new home and the file type of objects that have left.
    departed: HashMap<Gfid, (SetIndex, u32)>,
}

impl Migrations {
    /// Returns whether this table of running migrations has been loaded from the brick in `epoch`.
    pub fn is_loaded(&self, epoch: u64) -> bool {
        self.lock().epoch == Some(epoch)
    }

    /// Replaces this table of running migrations with the `records` read from the brick, unless
    /// another thread has done so in `epoch`. A migration that a thread currently controls keeps
    /// its objects.
    pub fn load(&self, epoch: u64, records: Vec<(Record, Vec<Member>)>) {
        self.change(|table| {
            if table.epoch.replace(epoch) == Some(epoch) {
                return;
            }
            table.intact.clear();
            table.records.retain(|id, _| table.claimed.contains(id));
            table.members.retain(|_, it| table.claimed.contains(&it.0));
            for (record, members) in records {
                table.enter(record, &members);
            }
        });
    }

    /// Stores the phase of the migration `record` in this table, and adds the objects `members` to
    /// that migration.
    pub fn enter(&self, record: Record, members: &[Member]) {
        self.change(|table| table.enter(record, members));
    }

    /// Removes the object `gfid` from the table of migrating objects, so that requests for it are
    /// no longer blocked or refused.
    pub fn release(&self, gfid: Gfid) {
        self.change(|table| table.members.remove(&gfid));
    }

    /// Removes the migration `id` from the table, so that requests for its objects are no longer
    /// blocked or refused.
    pub fn forget(&self, id: Gfid) {
        self.ended.fetch_add(1, Ordering::Relaxed);
        self.change(|table| {
            let sent = table
                .records
                .remove(&id)
                .filter(|it| it.phase == Phase::Sent);
            table.intact.remove(&id);
            if table.departed.len() >= DEPARTED_MAX {
                table.departed.clear();
            }
            for (gfid, (_, file_type)) in table.members.extract_if(|_, it| it.0 == id) {
                let home = sent.map(|record| (gfid, (record.peer, file_type)));
                table.departed.extend(home);
            }
        });
    }

    /// Returns a number that changes whenever a migration ends.
    pub fn ended(&self) -> u64 {
        self.ended.load(Ordering::Relaxed)
    }

    /// Returns the record of the migration that includes `gfid`.
    pub fn record_of(&self, gfid: Gfid) -> Option<Record> {
        if !self.has_members.load(Ordering::Acquire) {
            return None;
        }
        let table = self.lock();
        table.records.get(&table.members.get(&gfid)?.0).copied()
    }

    /// Returns all migrating objects, each with the phase of its migration.
    pub fn phases(&self) -> Vec<(Gfid, Phase)> {
        let table = self.lock();
        let members = table.members.iter();
        members
            .filter_map(|(gfid, it)| Some((*gfid, table.phase_of(it.0)?)))
            .collect()
    }

    /// Returns the objects that are leaving this set, other than those of the migration `except`.
    pub fn leaving(&self, except: Gfid) -> Vec<Gfid> {
        let table = self.lock();
        let is_leaving = |id| id != except && table.phase_of(id).is_some_and(Phase::is_outgoing);
        let members = table.members.iter().filter(|(_, it)| is_leaving(it.0));
        members.map(|(gfid, _)| *gfid).collect()
    }

    /// Gives the caller exclusive control of the outgoing migration `id`, unless another thread has it.
    pub fn claim(&self, id: Gfid) -> bool {
        self.lock().claimed.insert(id)
    }

    /// Gives up the exclusive control of the outgoing migration `id` that [`Migrations::claim`] has
    /// granted.
    pub fn unclaim(&self, id: Gfid) {
        self.lock().claimed.remove(&id);
    }

    /// Records that the incoming migration `id` begins, so that its copies have lost no writes so
    /// far.
    pub fn mark_intact(&self, id: Gfid) {
        self.lock().intact.insert(id, 0);
    }

    /// Records that the copies of the incoming migration `id` can no longer be trusted to be
    /// complete.
    pub fn mark_damaged(&self, id: Gfid) {
        self.lock().intact.remove(&id);
    }

    /// Returns whether `number` is the next expected message of the incoming migration `id`, and if
    /// so advances the count. Returns `false` if the migration's copies may have lost writes.
    pub fn accept_message(&self, id: Gfid, number: u64) -> bool {
        let mut table = self.lock();
        let next = table.intact.get_mut(&id).filter(|next| **next == number);
        next.map(|next| *next += 1).is_some()
    }

    /// Returns whether the copies of the migration `id` have every write that this set has
    /// acknowledged. Returns `false` in a new epoch, because unsynced writes may have been lost.
    pub fn is_intact(&self, id: Gfid) -> bool {
        self.lock().intact.contains_key(&id)
    }

    /// Stores what `layout` says about the replica set `this`, such as whether it is being emptied.
    /// A request keeps the layout with which it began, so it reads these facts here, where they are
    /// current while it holds its locks.
    pub fn adopt_layout(&self, layout: Option<&Layout>, this: SetIndex) {
        let is_draining = layout.is_some_and(|it| it.is_draining(this));
        let lacks_root =
            layout.is_some_and(|it| it.moves_directories() && it.home_of(Gfid::ROOT) != this);
        self.is_draining.store(is_draining, Ordering::SeqCst);
        self.lacks_root.store(lacks_root, Ordering::SeqCst);
    }

    /// Returns whether this replica set refuses objects from other sets.
    pub fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::SeqCst)
    }

    /// Counts one collapse: a pointer (cross-set entry) to a local object has been replaced by an
    /// ordinary entry, and is about to be unlinked.
    pub fn count_collapse(&self) {
        self.collapses.fetch_add(1, Ordering::SeqCst);
    }

    /// Returns how many pointers (cross-set entries) have been replaced by ordinary entries. If the
    /// number changes during a lookup, the lookup may have missed an existing name.
    pub fn collapses(&self) -> u64 {
        self.collapses.load(Ordering::SeqCst)
    }

    /// Returns the id of a migration because of which this replica set holds a duplicate of a
    /// directory's cross-set entries, or `None` if there is no such migration.
    fn copying_pointers(&self) -> Option<Gfid> {
        let table = self.lock();
        let is_copy = |id| table.phase_of(id).is_some_and(|it| !is_frozen(it));
        let mut directories = table.members.values().filter(|it| it.1 == libc::S_IFDIR);
        directories.find(|it| is_copy(it.0)).map(|it| it.0)
    }

    fn sent_to(&self, gfid: Gfid) -> Option<(SetIndex, u32)> {
        let table = self.lock();
        let (id, file_type) = table.members.get(&gfid)?;
        let record = table.records.get(id).filter(|it| it.phase == Phase::Sent)?;
        Some((record.peer, *file_type))
    }

    fn change<T>(&self, change: impl FnOnce(&mut Table) -> T) {
        let mut table = self.lock();
        change(&mut table);
        let has_members = !table.members.is_empty();
        self.has_members.store(has_members, Ordering::Release);
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.table.lock()
    }
}

impl Table {
    fn enter(&mut self, record: Record, members: &[Member]) {
        self.records.insert(record.id, record);
        for member in members {
            self.departed.remove(&member.gfid);
            let known = self.members.get(&member.gfid).map_or(0, |it| it.1);
            self.members
                .insert(member.gfid, (record.id, known.max(member.file_type)));
        }
    }

    fn phase_of(&self, id: Gfid) -> Option<Phase> {
        self.records.get(&id).map(|record| record.phase)
    }
}

fn is_frozen(phase: Phase) -> bool {
    match phase {
        Phase::Copying | Phase::Committed | Phase::Active => true,
        Phase::Sent | Phase::Staging | Phase::Sealed => false,
    }
}

impl Context<'_> {
    /// Checks that requests may use the local object `gfid`. Fails with ESTALE if it is an incoming
    /// migration's copy or has migrated away, and with [`PlanError::Frozen`] while it is being
    /// switched to its new replica set (cutover).
    pub fn check_not_migrating(&self, gfid: Gfid) -> Result<(), PlanError> {
        let Some(others) = &self.others else {
            return Ok(());
        };
        let is_stand_in = || others.migrations.lacks_root.load(Ordering::SeqCst);
        match others.migrations.record_of(gfid) {
            Some(record) if Some(record.id) == others.migration => Ok(()),
            Some(record) if is_frozen(record.phase) => Err(PlanError::Frozen(record.id)),
            Some(_) => Err(FsError::Stale.into()),
            None if gfid == Gfid::ROOT && is_stand_in() => Err(FsError::Stale.into()),
            None => Ok(()),
        }
    }

    /// Returns whether a migration is transferring the open state of `file` to another replica set,
    /// so that both sets must accept a mount that reopens the file.
    pub(in crate::plan) fn is_handed_over(&self, file: Gfid) -> bool {
        let record = self.others.and_then(|it| it.migrations.record_of(file));
        record.is_some_and(|record| match record.phase {
            Phase::Committed | Phase::Sealed | Phase::Active => true,
            Phase::Copying | Phase::Sent | Phase::Staging => false,
        })
    }

    /// Fails with [`PlanError::Frozen`] while a migration keeps duplicates of cross-set entries in
    /// this replica set. Finding such an entry here then does not prove that clients can see it.
    pub(in crate::plan) fn check_no_copied_pointers(&self) -> Result<(), PlanError> {
        match self.others.and_then(|it| it.migrations.copying_pointers()) {
            Some(migration) => Err(PlanError::Frozen(migration)),
            None => Ok(()),
        }
    }

    /// Returns the new location of the object that `op` addresses, if it has migrated out of this
    /// replica set. Returns `None` if the object is still here or its new home is unknown.
    pub fn migrated_location(&self, op: &Op, requester: Requester) -> Option<Object> {
        let expected_here =
            |object: Option<Gfid>, home| object.filter(|it| self.has_home_here(*it, home));
        let object = match op.op.as_ref()? {
            OpKind::Link(link) if link.parent.is_some_and(Gfid::is_link_dir) => link.gfid,
            OpKind::Arrive(arrive) => expected_here(arrive.gfid, arrive.home),
            OpKind::Unlink(unlink) if unlink.parent.is_some_and(Gfid::is_link_dir) => unlink.gfid,
            OpKind::Rmdir(rmdir) if rmdir.parent.is_some_and(Gfid::is_link_dir) => rmdir.gfid,
            op => mortar_proto::routing_target(op),
        }?;
        let migrations = self.others?.migrations;
        let mut found = migrations.sent_to(object);
        if found.is_none() && self.store.object(object).is_err() {
            if let Ok(Some(record)) = self.forwarding_record(object) {
                return Some(record.object());
            }
            // Another set retries until its pointer is redirected, which only a record ensures.
            let departed = migrations.lock().departed.get(&object).copied();
            found = departed.filter(|_| requester == Requester::Client);
        }
        found.filter(|it| it.1 != 0).map(|(home, mode)| Object {
            gfid: Some(object),
            mode,
            elsewhere: true,
            home: SetIndex::to_home(Some(home)),
            ..Object::default()
        })
    }
}

/// Fails like [`Context::check_not_migrating`] if `op` closes or unlocks a migrating file. The target
/// set has the file's opens and locks, so the operation must take effect there.
pub(in crate::plan) fn check_not_releasing(
    op: &OpKind,
    context: &Context<'_>,
) -> Result<(), PlanError> {
    let releases = matches!(
        op,
        OpKind::Release(_) | OpKind::Setlock(_) | OpKind::ReleaseOwner(_)
    );
    match mortar_proto::routing_target(op).or(context.previous) {
        Some(file) if releases => context.check_not_migrating(file),
        Some(_) | None => Ok(()),
    }
}
