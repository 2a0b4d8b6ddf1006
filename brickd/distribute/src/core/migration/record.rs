//! Reads and changes the migration records of the local set.

use brickd_namespace::keys::Keys;
use brickd_namespace::plan::{INTERNAL_DIR_MODE, Member, pointer_dir_of, unseen_rename};
use brickd_replica::NotServed;
use brickd_store::brick::BrickError;
use bytes::Bytes;
use mortar_common::destruction::Site;
use mortar_common::history::HistoryName;
use mortar_common::migration::{MIGRATIONS_DIR, Phase, Record};
use mortar_common::{Gfid, pointer};
use mortar_proto::data::change::Step;
use mortar_proto::data::{CreateStep, Object, RenameStep, RmDirStep, UnlinkStep};

use super::super::{confirm, inspect, key_of, list_entries, list_objects, order_if, order_planned};
use super::SkipReason;
use crate::Distributor;

/// Lists the records of unfinished migrations on the local brick.
pub fn list_records(set: &Distributor) -> Result<Vec<Record>, BrickError> {
    let entries = list_entries(set, Gfid::MIGRATIONS, Gfid::MIGRATIONS)?;
    Ok(entries
        .iter()
        .filter_map(|it| Record::from_name(&it.name))
        .collect())
}

/// Reads the record of the migration `id` from the brick, or returns `None` if there is none. Locks
/// the record meanwhile, because a listing could miss it while a change of phase renames it.
pub(super) fn find(set: &Distributor, id: Gfid) -> Result<Option<Record>, BrickError> {
    let _guard = set.lock_keys(key_of(id));
    Ok(list_records(set)?.into_iter().find(|it| it.id == id))
}

/// Loads the table of migrating objects from the brick, once in each epoch. In a volume of several
/// replica sets, this must be called before any operation is planned.
///
/// # Errors
/// The status that makes a client retry, if this replica cannot serve.
pub fn load_table(set: &Distributor) -> Result<(), NotServed> {
    let epoch = set.epoch();
    if set.migrations.is_loaded(epoch) {
        return Ok(());
    }
    let not_ready = |why: &str| NotServed::not_ready(why).without_effect();
    if !set.is_current() {
        return Err(not_ready("the primary is taking over"));
    }
    let with_members = |record| Ok((record, members(set, record)?));
    let records = list_records(set).and_then(|all| all.into_iter().map(with_members).collect());
    let records = records.map_err(|failure: BrickError| not_ready(&failure.to_string()))?;
    set.migrations.load(epoch, records);
    Ok(())
}

/// Returns the objects of the migration `record`: those linked in its record directory, and the
/// files in the directories among them.
pub(super) fn members(set: &Distributor, record: Record) -> Result<Vec<Member>, BrickError> {
    let mut members = Vec::new();
    for (link, root) in list_objects(set, record.id)? {
        members.push(member(&root));
        members.extend(super::history::owner_of(&link));
        if root.is_dir() {
            let children = list_objects(set, root.gfid.unwrap_or_default())?;
            members.extend(children.iter().map(|(_, child)| member(child)));
        }
    }
    if record.moves_root && !matches!(record.phase, Phase::Copying | Phase::Active) {
        members.push(member(&set.store().object(Gfid::ROOT)?));
    }
    Ok(members)
}

pub(super) fn member(object: &Object) -> Member {
    Member {
        gfid: object.gfid.unwrap_or_default(),
        file_type: object.mode & libc::S_IFMT,
    }
}

/// Returns the number, derived from the migration `id`, that is part of the names of the hidden
/// hard links that this migration creates.
pub(super) fn name_tag(id: Gfid) -> u16 {
    (id.lo >> 32) as u16
}

/// Returns the name that the `link` of `object` gets in the target set of the migration `id`.
pub(super) fn name_in_target(id: Gfid, object: Gfid, link: &Bytes) -> Bytes {
    match pointer::pointer_to(object, link) {
        Some(_) => pointer::next_remote_name(link, name_tag(id)).into(),
        None => link.clone(),
    }
}

pub(super) fn create(set: &Distributor, record: Record) -> Result<(), SkipReason> {
    let step = Step::Create(CreateStep {
        parent: Some(Gfid::MIGRATIONS),
        name: record.to_string().into(),
        gfid: Some(record.id),
        mode: libc::S_IFDIR | INTERNAL_DIR_MODE,
        ..CreateStep::default()
    });
    Ok(order_planned(set, None, key_of(record.id), |context| {
        if !record.phase.is_outgoing() && set.migrations.is_draining() {
            return Err(mortar_common::FsError::SetDown.into());
        }
        context.ensure_pointers_subdir(MIGRATIONS_DIR, Gfid::MIGRATIONS)?;
        Ok(vec![step.clone()])
    })?)
}

/// Returns the step that advances the on-disk migration `record` to `phase`.
pub(super) fn phase_step(record: Record, phase: Phase) -> Step {
    Step::Rename(RenameStep {
        from_parent: Some(Gfid::MIGRATIONS),
        from_name: record.to_string().into(),
        gfid: Some(record.id),
        to_parent: Some(Gfid::MIGRATIONS),
        to_name: record.in_phase(phase).to_string().into(),
        ..RenameStep::default()
    })
}

/// Advances the on-disk migration `record` to `phase`, and returns the updated record. Does not
/// make the change durable.
pub(super) fn advance(
    set: &Distributor,
    record: Record,
    phase: Phase,
) -> Result<Record, SkipReason> {
    order_entry(
        set,
        Gfid::MIGRATIONS,
        &record.to_string().into(),
        record.id,
        phase_step(record, phase),
    )?;
    set.migrations.enter(record.in_phase(phase), &[]);
    Ok(record.in_phase(phase))
}

/// Moves the objects linked in the migration `record` to the hidden directory [`Gfid::REMOTE`], and
/// lets requests use them again.
pub(super) fn release_links(set: &Distributor, record: Record) -> Result<(), SkipReason> {
    for (name, object) in list_objects(set, record.id)? {
        let gfid = object.gfid.unwrap_or_default();
        if let Some(place) = HistoryName::from_link(&name) {
            super::history::release(set, record.id, place, &object)?;
            continue;
        }
        if object.is_dir() {
            set.expect_cached_names(gfid);
        }
        let step = match name == pointer::orphan_link_name(gfid) {
            true => unlink_step(record.id, &name, gfid, true),
            false => unseen_rename(
                &object,
                (record.id, &name),
                (Gfid::link_dir_of(&name), &name),
            ),
        };
        order_entry(set, record.id, &name, gfid, step)?;
    }
    set.migrations.forget(record.id);
    Ok(())
}

/// Deletes the objects linked in the migration `record`, and then the record. They are the
/// originals of a completed outgoing migration, or the copies of an aborted incoming one.
pub(super) fn destroy(set: &Distributor, record: Record) -> Result<(), SkipReason> {
    // In any other phase, the record may hold the only copies.
    let (site, phase) = match record.phase.is_outgoing() {
        true => (Site::MigratedOriginals, Phase::Sent),
        false => (Site::AbortedCopies, Phase::Staging),
    };
    let name = record.in_phase(phase).to_string();
    let is_in_phase = set
        .store()
        .lookup(Gfid::MIGRATIONS, name.as_bytes())
        .is_ok();
    confirm(set, site, is_in_phase, record.id)?;
    if record.moves_root {
        remove_root_pointers(set)?;
    }
    for (name, root) in list_objects(set, record.id)? {
        if let Some(directory) = root.gfid.filter(|_| root.is_dir()) {
            remove_pointers(set, directory)?;
            for (name, child) in list_objects(set, directory)? {
                remove_link(set, directory, &name, &child)?;
            }
        }
        remove_link(set, record.id, &name, &root)?;
    }
    remove(set, record)
}

/// Removes the on-disk directory of the migration `record`, which must be empty.
pub(super) fn remove(set: &Distributor, record: Record) -> Result<(), SkipReason> {
    let name = record.to_string().into();
    remove_link(
        set,
        Gfid::MIGRATIONS,
        &name,
        &set.store().object(record.id)?,
    )?;
    set.migrations.forget(record.id);
    Ok(())
}

/// Removes the cross-set entries (pointers) from this replica set's placeholder for the volume's
/// root directory. Does nothing if this set stores the real root.
pub(super) fn remove_root_pointers(set: &Distributor) -> Result<(), SkipReason> {
    let layout = set.layout();
    match layout.is_some_and(|it| it.home_of(Gfid::ROOT) != set.index()) {
        true => remove_pointers(set, Gfid::ROOT),
        false => Ok(()),
    }
}

/// Removes those entries of `directory` that point to objects in other replica sets. Leaves the
/// objects untouched.
fn remove_pointers(set: &Distributor, directory: Gfid) -> Result<(), SkipReason> {
    let pointer_dir = pointer_dir_of(directory);
    for entry in list_entries(set, pointer_dir, directory)? {
        let id = entry.gfid.unwrap_or_default();
        let step = unlink_step(pointer_dir, &entry.name, id, false);
        order_entry(set, pointer_dir, &entry.name, id, step)?;
    }
    Ok(order_planned(set, None, Keys::none(), |context| {
        Ok(Vec::from_iter(context.pointer_dir_removal(directory)?))
    })?)
}

/// Closes `file` for every session.
pub(super) fn close(set: &Distributor, file: Gfid) -> Result<(), SkipReason> {
    for step in inspect(set, &Keys::none(), |context| context.releases(file)) {
        order_if(set, step, || true)?;
    }
    Ok(())
}

fn remove_link(
    set: &Distributor,
    parent: Gfid,
    name: &Bytes,
    object: &Object,
) -> Result<(), SkipReason> {
    let gfid = object.gfid.unwrap_or_default();
    close(set, gfid)?;
    let step = match object.is_dir() {
        true => Step::Rmdir(RmDirStep {
            parent: Some(parent),
            name: name.clone(),
            gfid: Some(gfid),
        }),
        false => unlink_step(parent, name, gfid, false),
    };
    order_entry(set, parent, name, gfid, step)
}

pub fn unlink_step(parent: Gfid, name: &Bytes, gfid: Gfid, orphan: bool) -> Step {
    Step::Unlink(UnlinkStep {
        parent: Some(parent),
        name: name.clone(),
        gfid: Some(gfid),
        orphan,
        unseen: true,
        ..UnlinkStep::default()
    })
}

/// Replicates `step`, which removes or renames the entry `name` in `parent`. Fails unless that
/// entry refers to `object`, because another primary may have changed it.
pub(super) fn order_entry(
    set: &Distributor,
    parent: Gfid,
    name: &Bytes,
    object: Gfid,
    step: Step,
) -> Result<(), SkipReason> {
    let keys = brickd_namespace::keys::keys_of(&step);
    let guard = set.lock_keys(keys);
    match set.store().lookup(parent, name)?.gfid == Some(object) {
        true => Ok(set.order(step, Some(guard))?),
        false => Err(mortar_common::FsError::Stale.into()),
    }
}
