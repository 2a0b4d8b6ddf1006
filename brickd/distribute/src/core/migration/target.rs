//! The target side of a migration. Each message runs under the object lock of the record.

use brickd_namespace::keys::Keys;
use brickd_namespace::plan::{Context, Member, OtherSets, PlanError, is_internal, pointer_dir_of};
use brickd_replica::primary::conflict_scheduler::KeyGuard;
use brickd_replica::{Attempt, Operation};
use bytes::Bytes;
use mortar_common::migration::{Phase, Record};
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid, name, pointer};
use mortar_proto::data::change::Step;
use mortar_proto::data::migrate::Action;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::staged_item::Item;
use mortar_proto::data::{BeginMigration, CreateStep, LinkStep, Repoint, Request, StagedItems};
use tracing::debug;

use super::super::quarantine::pointer_targets;
use super::super::reconcile::holdings;
use super::super::recovery::IntentKind;
use super::super::{
    generation, key_of, list_entries, list_objects, make_durable, op, order_planned, other_sets,
    sync_bricks,
};
use super::{REMOTE_TIMEOUT, SkipReason, messages, record, source};
use crate::Distributor;
use crate::upgrade::root_aliases;

/// The space that a new object needs at least.
const OBJECT_BYTES: u64 = 8192;
/// Maximum number of copies that are synced one by one. For more, the whole brick is synced.
const SINGLE_FSYNCS_MAX: usize = 4;

/// The id of a migration, and its object lock.
type Locked<'a> = (Gfid, KeyGuard<'a>);

pub(super) fn begin(
    set: &Distributor,
    (id, _lock): Locked<'_>,
    begin: &BeginMigration,
) -> Result<(), SkipReason> {
    if set.migrations.is_draining() {
        return Err(SkipReason::TargetUnavailable(FsError::SetDown));
    }
    if set.store().object(id).is_ok() {
        return Err(FsError::Exists.into());
    }
    let record = Record {
        id,
        phase: Phase::Staging,
        peer: SetIndex(begin.source),
        moves_root: begin.moves_root,
    };
    let _root_lock = match record.moves_root {
        true => Some(clear_root(set, record)?),
        false => None,
    };
    set.migrations.mark_intact(id);
    let created = record::create(set, record);
    // A pass that began earlier would miss the record, and the source may never send more.
    set.recovery.request(IntentKind::Migration);
    created?;
    set.migrations.enter(record, &record::members(set, record)?);
    // This leaves little for the sync of the cutover.
    Ok(sync_bricks(set)?)
}

/// Empties this replica set's placeholder for the root directory, so that the real root can migrate
/// here. Returns the lock that reserves the placeholder.
fn clear_root(set: &Distributor, record: Record) -> Result<KeyGuard<'_>, SkipReason> {
    let lock = set.lock_objects(key_of(Gfid::MIGRATIONS));
    let home = set.layout().map(|it| it.home_of(Gfid::ROOT));
    if home != Some(record.peer) || record::list_records(set)?.iter().any(|it| it.moves_root) {
        return Err(FsError::Again.into());
    }
    let entries = list_entries(set, Gfid::ROOT, Gfid::ROOT)?;
    if !entries.iter().all(|it| it.gfid.is_some_and(is_internal)) {
        return Err(FsError::NotEmpty.into());
    }
    record::remove_root_pointers(set)?;
    root_aliases::remove_all(set)?;
    Ok(lock)
}

/// Returns the record of the incoming migration `id`. Fails with EAGAIN unless the migration is
/// still copying, and its copies have lost no writes.
fn staging(set: &Distributor, id: Gfid) -> Result<Record, SkipReason> {
    let found = record::find(set, id)?;
    let intact = found.filter(|it| it.phase == Phase::Staging && set.migrations.is_intact(id));
    Ok(intact.ok_or(FsError::Again)?)
}

pub(super) fn stage(
    set: &Distributor,
    (id, _lock): Locked<'_>,
    items: &StagedItems,
    mut payload: Bytes,
) -> Result<(), SkipReason> {
    let record = staging(set, id)?;
    if !set.migrations.accept_message(id, items.number) {
        return Err(FsError::Again.into());
    }
    for item in &items.items {
        let (kind, len) = match item.item.clone().ok_or(FsError::Invalid)? {
            Item::Create(step) => {
                let keys = key_of(step.gfid.unwrap_or_default());
                order_planned(set, Some(id), keys, |it| create(set, record, &step, it))?;
                continue;
            }
            Item::Link(step) => {
                order_planned(set, Some(id), Keys::none(), |it| link(set, id, &step, it))?;
                continue;
            }
            Item::Unlink(step) => {
                let dir = pointer_dir_of(copy_of(set, id, step.shown_in)?);
                let pointer = step.gfid.unwrap_or_default();
                let unlink = record::unlink_step(dir, &step.name, pointer, false);
                record::order_entry(set, dir, &step.name, pointer, unlink)?;
                continue;
            }
            Item::Sync(file) => {
                make_durable(set, copy_of(set, id, Some(file))?)?;
                continue;
            }
            Item::Write(write) => (OpKind::Write(write), write.len as usize),
            Item::Lose(lose) => {
                order_planned(set, Some(id), Keys::none(), |_| {
                    copy_of(set, id, lose.gfid)?;
                    Ok(vec![Step::Fallocate(lose)])
                })?;
                continue;
            }
            Item::Punch(punch) => (OpKind::Fallocate(punch), 0),
            Item::Truncate(truncate) => (OpKind::Setattr(truncate), 0),
            Item::TakeOver(take_over) => (OpKind::TakeOver(take_over), 0),
        };
        if len > payload.len() {
            return Err(FsError::Invalid.into());
        }
        change_copy(set, id, kind, payload.split_to(len))?;
    }
    Ok(())
}

/// Returns `gfid` if it names a copy that belongs to the incoming migration `id`. Otherwise fails
/// with EAGAIN.
fn copy_of(set: &Distributor, id: Gfid, gfid: Option<Gfid>) -> Result<Gfid, FsError> {
    let is_copy = |gfid: &Gfid| {
        set.migrations
            .record_of(*gfid)
            .is_some_and(|it| it.id == id)
    };
    gfid.filter(is_copy).ok_or(FsError::Again)
}

/// Returns the steps that create the copy of a migrating object, as `step` describes it. Registers
/// the copy with the migration `record`, which hides it from clients.
fn create(
    set: &Distributor,
    record: Record,
    step: &CreateStep,
    context: &Context<'_>,
) -> Result<Vec<Step>, PlanError> {
    let gfid = step.gfid.ok_or(FsError::Invalid)?;
    name::check_entry_name(&step.name)?;
    let parent = match step.shown_in {
        Some(_) => context.ensure_pointer_dir(copy_of(set, record.id, step.shown_in)?)?,
        None if step.parent == Some(record.id) => record.id,
        None => copy_of(set, record.id, step.parent)?,
    };
    // An earlier migration may not have removed its original yet.
    let is_other = set
        .migrations
        .record_of(gfid)
        .is_some_and(|it| it.id != record.id);
    let store = set.store();
    if is_other || store.object(gfid).is_ok() || store.lookup(parent, &step.name).is_ok() {
        return Err(FsError::Again.into());
    }
    context.check_space(OBJECT_BYTES, 2)?;
    if let Some(owner) = super::history::owner_of(&step.name).filter(|_| parent == record.id) {
        let is_free = set.migrations.record_of(owner.gfid).map_or_else(
            || store.object(owner.gfid).is_err(),
            |it| it.id == record.id,
        );
        is_free
            .then(|| set.migrations.enter(record, &[owner]))
            .ok_or(FsError::Again)?;
    }
    if parent == record.id {
        // The activation must not need space.
        context.ensure_link_dir(&step.name)?;
    }
    if step.shown_in.is_none() {
        let file_type = step.mode & libc::S_IFMT;
        set.migrations.enter(record, &[Member { gfid, file_type }]);
    }
    Ok(vec![Step::Create(CreateStep {
        parent: Some(parent),
        shown_in: None,
        ..step.clone()
    })])
}

fn link(
    set: &Distributor,
    id: Gfid,
    step: &LinkStep,
    context: &Context<'_>,
) -> Result<Vec<Step>, PlanError> {
    name::check_entry_name(&step.name)?;
    if set.store().lookup(id, &step.name).is_ok() {
        return Err(FsError::Exists.into());
    }
    context.ensure_link_dir(&step.name)?;
    Ok(vec![Step::Link(LinkStep {
        gfid: Some(copy_of(set, id, step.gfid)?),
        parent: Some(id),
        name: step.name.clone(),
        ..LinkStep::default()
    })])
}

/// Executes the file operation `kind` on an object that the incoming migration `id` is copying to
/// this replica set.
fn change_copy(
    set: &Distributor,
    id: Gfid,
    kind: OpKind,
    payload: Bytes,
) -> Result<(), SkipReason> {
    copy_of(set, id, mortar_proto::routing_target(&kind))?;
    let (op, request, layout) = (op(kind), Request::default(), set.layout());
    let operation = Operation {
        payload,
        ..Operation::internal(&op, &request)
    };
    let others = other_sets(set, layout.as_deref(), &operation, &[]);
    let migration = Some(id);
    match set.attempt(&operation, others.map(|it| OtherSets { migration, ..it }))? {
        Attempt::Applied(..) => Ok(()),
        Attempt::Refused(error) | Attempt::Declined(error) => Err(error.into()),
        Attempt::Cached(_) | Attempt::NeedsReply(_) | Attempt::NeedsRename(_) => {
            Err(FsError::Invalid.into())
        }
    }
}

/// Makes the copies of the incoming migration `id` durable, and advances its record to the phase
/// `Sealed`. If a power loss undoes that phase change, the copies count as lost.
pub(super) fn seal(set: &Distributor, (id, _lock): Locked<'_>) -> Result<(), SkipReason> {
    let record = staging(set, id)?;
    let members = record::members(set, record)?;
    if members.len() <= SINGLE_FSYNCS_MAX && members.iter().all(|it| it.file_type == libc::S_IFREG)
    {
        for gfid in members.iter().map(|it| it.gfid).chain([id]) {
            make_durable(set, gfid)?;
        }
    } else {
        sync_bricks(set)?;
    }
    record::advance(set, staging(set, id)?, Phase::Sealed).map(drop)
}

/// Durably makes this replica set serve the objects that the incoming migration `id` has copied
/// here. `roots` are top-level objects among them. Idempotent.
pub(super) fn activate(
    set: &Distributor,
    (id, _lock): Locked<'_>,
    roots: &[Gfid],
) -> Result<(), SkipReason> {
    let is_served =
        |it: &Gfid| set.store().object(*it).is_ok() && set.migrations.record_of(*it).is_none();
    match record::find(set, id)? {
        Some(record) if record.phase != Phase::Staging => serve(set, record).map(drop),
        // The source was restored from a backup.
        None if roots.iter().any(is_served) => Ok(()),
        Some(_) | None => Err(SkipReason::Unreferenced),
    }
}

fn serve(set: &Distributor, mut record: Record) -> Result<Record, SkipReason> {
    if record.phase == Phase::Sealed {
        record = record::advance(set, record, Phase::Active)?;
    }
    if record.phase != Phase::Active {
        return Err(FsError::Invalid.into());
    }
    make_durable(set, Gfid::MIGRATIONS)?;
    record::release_links(set, record)?;
    Ok(record)
}

/// Ends the incoming migration `id`, which the source set has finished, and removes its record.
/// Copies still in the phase `Staging` are deleted; others are served. The caller must hold the
/// record's object lock.
pub(super) fn finish(set: &Distributor, id: Gfid) -> Result<(), SkipReason> {
    match record::find(set, id)? {
        // The source has aborted, or this set was restored from a backup without the objects.
        Some(record) if record.phase == Phase::Staging => record::destroy(set, record),
        Some(record) => {
            let active = serve(set, record)?;
            set.recovery.request(IntentKind::Pointer);
            record::remove(set, active)
        }
        None => Ok(()),
    }
}

/// Durably deletes the objects that the incoming migration `id` has copied here, unless this
/// replica set already serves them.
pub(super) fn discard(set: &Distributor, (id, _lock): Locked<'_>) -> Result<(), SkipReason> {
    if let Some(mut record) = record::find(set, id)? {
        if record.phase == Phase::Sealed {
            record = record::advance(set, record, Phase::Staging)?;
        }
        if record.phase != Phase::Staging {
            return Err(FsError::Busy.into());
        }
        // Half of the copies must not be sealed.
        set.migrations.mark_damaged(id);
        record::destroy(set, record)?;
    }
    Ok(make_durable(set, Gfid::MIGRATIONS)?)
}

/// Completes or aborts the incoming migration `id` if its source replica set has stopped working on
/// it. Returns whether its record is gone.
pub(super) fn settle(set: &Distributor, id: Gfid) -> Result<bool, SkipReason> {
    let lock = set.lock_objects(key_of(id));
    let Some(record) = record::find(set, id)? else {
        return Ok(true);
    };
    if record.phase == Phase::Staging && !set.migrations.is_intact(id) {
        return discard(set, (id, lock)).map(|()| true);
    }
    if record.phase == Phase::Active && !set.store().is_empty_dir(id)? {
        serve(set, record)?;
    }
    drop(lock);
    let query = (Action::Query(true), &[][..]);
    match messages::send(set, (record.peer, id), query, REMOTE_TIMEOUT) {
        Err(SkipReason::Transient(FsError::NotFound | FsError::Stale)) => {}
        other => return other.map(|_| false),
    }
    // One of the sets was restored from a backup, or the source was lost.
    if record.phase == Phase::Sealed && is_served_elsewhere(set, record)? {
        debug!(%record, "an incoming migration stays unfinished: its copies are complete, but \
            the source replica set has no record of it, and another set serves the same \
            objects");
        return Ok(false);
    }
    let lock = set.lock_objects(key_of(id));
    if record::find(set, id)? != Some(record) {
        return Ok(false);
    }
    if record.phase == Phase::Staging {
        return finish(set, id).map(|()| true);
    }
    serve(set, record)?;
    if record.moves_root {
        // Unless the registry has recorded the migration, the root has stayed with the source.
        record::remove_root_pointers(set)?;
    }
    drop(lock);
    redirect_for_lost_source(set, id)?;
    let _lock = set.lock_objects(key_of(id));
    finish(set, id).map(|()| true)
}

/// Updates the directory entries, in all replica sets, of the objects that the migration `id` has
/// brought here, so that they point to this set. The source set may have left that undone.
fn redirect_for_lost_source(set: &Distributor, id: Gfid) -> Result<(), SkipReason> {
    // Its copies may be superseded. The reconciliation redirects the pointers to the others.
    if generation::is_behind(set) {
        return Ok(());
    }
    let mut links = pointer_targets(set)?;
    links.retain(|it| pointer::is_from_attempt(&it.name, record::name_tag(id)));
    let home = SetIndex::to_home(Some(set.index()));
    let pointers = Vec::from_iter(links.into_iter().map(|it| Repoint {
        pointer: Some(it.pointer),
        home,
        away: it.name,
    }));
    set.generation.outdate();
    // With its own id, the message would end the migration before all sets have replied.
    source::broadcast_redirects(set, Gfid::MIGRATIONS, &pointers, set.index())
}

/// Returns whether another up-to-date replica set owns an object of the incoming migration
/// `record`, so that serving the copies would create lasting duplicates. Returns `false` if this
/// set was restored from a backup, because its reconciliation removes duplicates.
fn is_served_elsewhere(set: &Distributor, record: Record) -> Result<bool, SkipReason> {
    if generation::is_behind(set) {
        return Ok(false);
    }
    let layout = set.layout().ok_or(FsError::Again)?;
    let roots = Vec::from_iter(
        list_objects(set, record.id)?
            .iter()
            .filter_map(|(_, it)| it.gfid),
    );
    for other in layout.sets().filter(|it| *it != set.index()) {
        let found = holdings::query(set, other, &roots)?;
        if !found.is_behind && !found.held.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}
