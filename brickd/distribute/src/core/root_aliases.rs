//! Shows the entries of the volume's root at the top of the bricks that store their objects.
//!
//! Only one set has the root directory. Every other set keeps an *alias* for each entry that it stores:
//! a relative symlink with the entry's current name. Aliases are for people who read a brick. Their
//! gfids are internal, so they are never directory entries, and nothing depends on them.

use std::collections::BTreeMap;

use brickd_namespace::keys::Keys;
use brickd_namespace::plan::{PlanError, is_internal, pointer_dir_of};
use brickd_store::brick::offline::handle_path;
use bytes::Bytes;
use mortar_common::Gfid;
use mortar_common::placement::name_hash;
use mortar_proto::data::change::Step;
use mortar_proto::data::{CreateStep, DirEntry, UnlinkStep};

use super::migration::list_records;
use super::{key_of, list_entries, order_planned};
use crate::Distributor;

/// Maximum number of directory entries read to find the targets of new aliases.
const SEARCH_ENTRIES_MAX: usize = 50_000;
/// The disk space of an alias.
const ALIAS_BYTES: u64 = 4096;

/// Makes this brick's root aliases (symlinks to the objects of the volume's root directory that it
/// stores) match `root`, a recent listing of that directory.
///
/// # Errors
/// If the brick is full or has failed, or this replica is no longer primary.
pub fn update(set: &Distributor, root: &[DirEntry]) -> Result<(), PlanError> {
    // An incoming migration of the root directory takes this lock to remove the aliases.
    let _lock = set.lock_objects(key_of(Gfid::MIGRATIONS));
    let (store, mut wanted) = (set.store(), BTreeMap::new());
    let is_stand_in = set
        .layout()
        .is_some_and(|it| it.home_of(Gfid::ROOT) != set.index() && !it.is_draining(set.index()))
        && store.object(pointer_dir_of(Gfid::ROOT)).is_err()
        && !list_records(set)?.iter().any(|it| it.moves_root);
    if !is_stand_in {
        return remove_except(set, |_, _| false);
    }
    for entry in root {
        let stored = entry
            .gfid
            .filter(|it| !it.is_in_every_set() && store.object(*it).is_ok());
        wanted.extend(stored.map(|object| (entry.name.clone(), object)));
    }
    remove_except(set, |name, alias| {
        wanted
            .get(name)
            .is_some_and(|object| alias == alias_of(*object, name) && leads_to(set, alias, *object))
    })?;
    wanted.retain(|name, _| store.lookup(Gfid::ROOT, name).is_err());
    if wanted.is_empty() {
        return Ok(());
    }
    let paths = store.find_paths(
        &Vec::from_iter(wanted.values().copied()),
        SEARCH_ENTRIES_MAX,
    );
    for (name, object) in wanted {
        let path = paths
            .get(&object)
            .filter(|it| is_remote_link(set, it.as_bytes(), object));
        let path = path.cloned().unwrap_or_else(|| handle_path(object));
        let create = Step::Create(CreateStep {
            parent: Some(Gfid::ROOT),
            gfid: Some(alias_of(object, &name)),
            mode: libc::S_IFLNK | 0o777,
            target: path.trim_start_matches('/').to_owned().into(),
            name: name.clone(),
            ..CreateStep::default()
        });
        order_planned(set, None, Keys::for_entry(Gfid::ROOT, &name), |context| {
            context.check_space(ALIAS_BYTES, 1)?;
            let is_free = store.lookup(Gfid::ROOT, &name).is_err()
                && store.object(alias_of(object, &name)).is_err();
            Ok(Vec::from_iter(is_free.then(|| create.clone())))
        })?;
    }
    Ok(())
}

/// Removes this brick's root aliases (symlinks to the objects of the volume's root directory that
/// it stores), except those for whose name and gfid `keeps` returns `true`.
pub(super) fn remove_except(
    set: &Distributor,
    keeps: impl Fn(&Bytes, Gfid) -> bool,
) -> Result<(), PlanError> {
    for DirEntry {
        name, gfid, r#type, ..
    } in list_entries(set, Gfid::ROOT, Gfid::ROOT)?
    {
        if r#type << 12 != libc::S_IFLNK
            || !gfid.is_some_and(|it| is_internal(it) && !keeps(&name, it))
        {
            continue;
        }
        let unlink = Step::Unlink(UnlinkStep {
            parent: Some(Gfid::ROOT),
            name: name.clone(),
            gfid,
            unseen: true,
            ..UnlinkStep::default()
        });
        order_planned(set, None, Keys::for_entry(Gfid::ROOT, &name), |_| {
            let exists = set
                .store()
                .lookup(Gfid::ROOT, &name)
                .is_ok_and(|it| it.gfid == gfid);
            Ok(Vec::from_iter(exists.then(|| unlink.clone())))
        })?;
    }
    Ok(())
}

fn alias_of(object: Gfid, name: &[u8]) -> Gfid {
    object.pointer(name_hash(Gfid::REMOTE, name))
}

fn leads_to(set: &Distributor, alias: Gfid, object: Gfid) -> bool {
    let target = set.store().read_link(alias).unwrap_or_default();
    target == handle_path(object).as_bytes()[1..] || is_remote_link(set, &target, object)
}

/// Returns whether `path` ends with the name of a link of `object` under [`Gfid::REMOTE`].
fn is_remote_link(set: &Distributor, path: &[u8], object: Gfid) -> bool {
    let name = path.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
    set.store()
        .lookup(Gfid::link_dir_of(name), name)
        .is_ok_and(|it| it.gfid == Some(object))
}
